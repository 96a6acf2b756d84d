"""``async-diloco`` and ``optimizer.epoch`` on real ranks."""

import logging
import time
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.distributed as dist
from gossip_ranks import N, flatten, make_problem, save_and_load
from outer_reference import (
    LOCAL_STEPS,
    LR,
    PAIRS,
    SETTINGS,
    VARIANTS,
    assert_equals_plain_loop,
    make_task,
    record_events,
    replay_events,
    train_by_hand,
)
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import offbeat


class Loop:
    """One rank's model and optimiser. The last rank is slow."""

    def __init__(self, rank, method="async-diloco", wrap=lambda model: model):
        model, inputs, targets = make_problem()
        self.model = wrap(model)
        self.batch = inputs[rank], targets[rank]
        self.pause_s = 0.06 if rank == N - 1 else 0.002
        inner = torch.optim.AdamW(self.model.parameters(), lr=LR)
        self.optimizer = offbeat.DistributedOptimizer(
            self.model, inner, method, local_steps=LOCAL_STEPS
        )
        self.steps = 0

    def compute_loss(self):
        return nn.functional.mse_loss(self.model(self.batch[0]), self.batch[1])

    def step(self, pauses=True):
        self.optimizer.zero_grad()
        self.compute_loss().backward()
        time.sleep(self.pause_s if pauses else 0)
        self.optimizer.step()
        self.steps += 1

    def read_mean(self):
        with self.optimizer.averaged():
            return flatten(self.model)

    def record_counts(self):
        """Return a list that gets the steps before and during each transfer."""
        stepper = self.optimizer._replica.stepper
        pacer, apply, counts = stepper.pacer, stepper.round.apply, []

        def record():
            counts.append([pacer.sent_steps - pacer.carried_steps, pacer.steps])
            return apply()

        stepper.round.apply = record
        return counts


def train_with_counts(rank, method, steps, save_after):
    loop = Loop(rank, method)
    for step in range(steps[rank]):
        if step == save_after:
            saved = save_and_load(loop.optimizer.state_dict())
            loop = Loop(rank, method)
            loop.optimizer.load_state_dict(saved)
        loop.step(pauses=False)
    return flatten(loop.model), loop.optimizer.bytes_sent


@pytest.mark.each(6)
@pytest.mark.parametrize("variant", VARIANTS)
def test_given_step_counts_equal_a_plain_loop(variant, pool):
    method, options, tolerance = VARIANTS[variant]
    pairs = [[LOCAL_STEPS, 0]] * N if variant == "diloco" else PAIRS
    if variant not in ("diloco", "bfloat16"):
        method = f"{method[:-1]} step_counts={pairs})"
    warmup = options.get("warmup", 0)
    steps = [warmup + 5 * sum(pair) for pair in pairs]
    models, nbytes = zip(*pool.run(train_with_counts, method, steps, None), strict=True)
    expected = train_by_hand([pairs] * (warmup + 5), **options)
    np.testing.assert_allclose(models, expected, rtol=0, atol=tolerance)
    if not warmup:
        simulated = offbeat.run(make_task(), method, N, stop={"steps": 5}, **SETTINGS)
        assert sum(nbytes) == simulated.facts["bytes"]


@pytest.mark.each(4)
@pytest.mark.parametrize("save_after", [9, 1, 2, 7])
def test_a_state_resumes_bitwise_during_a_transfer_or_the_warm_up(save_after, pool):
    method = f"{VARIANTS['top-k, warm-up'][0][:-1]} step_counts={[[2, 2]] * N})"
    whole, resumed = (
        pool.run(train_with_counts, method, [18] * N, at) for at in (None, save_after)
    )
    np.testing.assert_equal(resumed, whole)


def train_epochs(rank, variant):
    loop = Loop(rank, VARIANTS[variant][0])
    events = record_events(loop.optimizer)
    totals = []
    store = dist.PrefixStore(f"epochs {variant}", dist.group.WORLD.get_group_store())
    for _ in range(2):
        for _ in loop.optimizer.epoch(range(20)):
            if rank == N - 1 and loop.steps == 10:
                store.wait(["the others have exceeded their share"])
            loop.step()
            if rank < N - 1 and store.add("steps", 1) > 20 * (N - 1):
                store.set("the others have exceeded their share", "")
        totals.append(loop.steps)
    return events, totals, flatten(loop.model)


@pytest.mark.each(4)
@pytest.mark.parametrize("variant", list(VARIANTS)[:3])
def test_timed_epochs_take_ddps_steps_together_and_equal_a_plain_loop(variant, pool):
    _, options, tolerance = VARIANTS[variant]
    events, totals, models = zip(*pool.run(train_epochs, variant), strict=True)
    assert np.sum(totals, axis=0).tolist() == [20 * N, 40 * N]
    assert totals[-1][0] < 20
    np.testing.assert_allclose(models, replay_events(events, **options), rtol=0, atol=tolerance)


def follow_schedule(rank, method, accumulated):
    loop = Loop(rank, method)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(loop.optimizer, LR, total_steps=24)
    positions = []
    for _ in range(2):
        batches = loop.optimizer.epoch(range(12 * accumulated), scheduler=scheduler)
        for index, _ in enumerate(batches, 1):
            if index % accumulated == 0:
                positions.append(scheduler.last_epoch)
                loop.step()
    return positions, scheduler.last_epoch


@pytest.mark.each(2)
@pytest.mark.parametrize("accumulated", [1, 3])
def test_every_rank_finishes_its_schedule(accumulated, pool):
    for positions, last in pool.run(follow_schedule, "async-diloco", accumulated):
        assert positions == sorted(positions)
        assert 12 <= positions[-1] < last == 24
    synchronous = pool.run(follow_schedule, "diloco(allreduce=ring)", accumulated)
    assert synchronous == [(list(range(24)), 24)] * N


def train_in_plain_loop(rank):
    loop = Loop(rank)
    counts = loop.record_counts()
    with patch.object(logging.getLogger("offbeat"), "warning") as warning:
        for _ in range(3 * LOCAL_STEPS):
            loop.step()
            total = torch.ones(1)
            dist.all_reduce(total)  # a log of the loss
            assert total == N
    return counts, loop.read_mean(), [call.args[0] for call in warning.call_args_list]


def test_a_plain_loop_is_correct_and_says_once_why_ranks_wait(pool):
    counts, means, warnings = zip(*pool.run(train_in_plain_loop), strict=True)
    expected = train_by_hand(np.swapaxes(counts, 0, 1)).mean(0)
    np.testing.assert_allclose(means, [expected] * N, rtol=0, atol=1e-10)
    (warning,) = [text for texts in warnings for text in texts]
    assert "optimizer.batches(loader)" in warning


def outrun_stuck_rank(rank):
    loop = Loop(rank, "async-diloco(max_delay=2, weights=equal)")
    counts = loop.record_counts()
    store = dist.group.WORLD.get_group_store()
    key = "at the limit"
    for _ in loop.optimizer.epoch(range(30)):
        if (rank, loop.steps) == (0, 1 + 2 * LOCAL_STEPS):
            store.set(key, "")
        if (rank, loop.steps) == (1, 1):
            store.wait([key])
            time.sleep(0.2)
        loop.step(pauses=False)
    return counts


@pytest.mark.wide
def test_with_equal_weights_the_others_keep_training_for_a_late_rank_up_to_the_limit(pool):
    assert max(counts[0] for counts in pool.run(outrun_stuck_rank)) == [2, 2 * LOCAL_STEPS]


def evaluate_inside_epochs(rank):
    loop = Loop(rank)
    means = []
    for _ in range(2):
        for _ in loop.optimizer.epoch(range(10)):
            loop.step()
            if loop.steps % 11 == 0:  # only the fast ranks get there by themselves
                means.append(loop.read_mean())
                saved = save_and_load(loop.optimizer.state_dict())
    resumed = Loop(rank)
    resumed.optimizer.load_state_dict(saved)
    np.testing.assert_array_equal(resumed.read_mean(), means[-1])
    for _ in resumed.optimizer.epoch(iter(range(1000)), steps=100):
        resumed.step()
        if resumed.steps == 6:
            break
    return [*means, resumed.read_mean()], resumed.steps


@pytest.mark.wide
def test_a_loop_may_evaluate_save_and_break_by_its_own_step_count(pool):
    first, *others = pool.run(evaluate_inside_epochs)
    np.testing.assert_equal(others, [first] * (N - 1))


def make_mistake(rank, mistake):
    loop = Loop(rank)
    other = Loop(rank, "diloco(allreduce=ring)")
    scheduler = torch.optim.lr_scheduler.StepLR(loop.optimizer, 1)
    loader = iter(range(9)) if mistake == "no length" else range(9)
    actions = {
        "collective call": dist.barrier,
        "steps the scheduler": scheduler.step,
        "only some ranks": loop.read_mean if rank == 0 else bool,
        "second model": other.step,
    }

    def train():
        for _ in loop.optimizer.epoch(loader, scheduler=scheduler):
            loop.step(pauses=False)
            actions[mistake]()

    with pytest.raises(offbeat.ConfigError) as caught:
        train()
    return str(caught.value)


@pytest.mark.wide
@pytest.mark.parametrize(
    "mistake",
    ["collective call", "steps the scheduler", "only some ranks", "second model", "no length"],
)
def test_what_unequal_steps_rule_out_is_refused_on_all_ranks(mistake, pool):
    assert all(mistake in text for text in pool.run(make_mistake, mistake))
    pool.restart()


def train_islands(rank):
    machine, _ = dist.new_subgroups(2)

    def wrap(model):
        model.insert(1, nn.BatchNorm1d(6).double())
        return DistributedDataParallel(model, process_group=machine)

    loop = Loop(rank, "async-diloco(warmup_steps=2)", wrap)
    scaler = torch.amp.GradScaler("cpu")
    losses = []
    for _ in loop.optimizer.epoch(range(40)):
        loop.optimizer.zero_grad()
        loss = loop.compute_loss()
        losses.append(loss.item())
        scaler.scale(loss * (torch.inf if (rank, len(losses)) == (0, 5) else 1)).backward()
        time.sleep(loop.pause_s)
        scaler.step(loop.optimizer)
        scaler.update()
    own = flatten(loop.model)
    with loop.optimizer.averaged():
        statistics = loop.model.module[1].running_mean.numpy().copy()
        return len(losses), own, flatten(loop.model), statistics, losses[-1] - losses[0]


@pytest.mark.wide
def test_subgroups_decide_together_with_batch_norm_and_an_overflow(pool):
    steps, own, means, statistics, changes = zip(*pool.run(train_islands), strict=True)
    assert steps[0] == steps[1] > steps[2] == steps[3] == 80 - steps[0]
    np.testing.assert_array_equal(own[::2], own[1::2])
    np.testing.assert_array_equal(means, [means[0]] * N)
    np.testing.assert_array_equal(statistics[0], statistics[2])
    assert sum(changes) < 0


def run_on_engine(rank, method, folder, options):
    options = {**SETTINGS, **options, "engine": "torch", "folder": folder}
    offbeat.run(make_task(), method, stop={"steps": 5}, **options)
    offbeat.resume(folder, overrides=["stop.steps=8"], task=make_task(), progress=False)


@pytest.mark.wide
@pytest.mark.parametrize("variant", VARIANTS)
def test_the_torch_engine_equals_a_plain_loop_after_a_resume(variant, pool, tmp_path):
    method, _, tolerance = VARIANTS[variant]
    pool.run(run_on_engine, method, tmp_path / "run", {})
    result = offbeat.resume(tmp_path / "run", task=make_task())
    assert len(assert_equals_plain_loop(result, variant)) == 8
    replayed = offbeat.replay(tmp_path / "run", task=make_task())
    np.testing.assert_allclose(replayed.x, result.x, rtol=0, atol=tolerance)


@pytest.mark.wide
def test_a_replay_of_the_torch_engine_follows_its_schedule(pool, tmp_path):
    pool.run(run_on_engine, "async-diloco(warmup_steps=2)", tmp_path / "r", {"scheduler": "cosine"})
    found, expected = (
        f(tmp_path / "r", task=make_task()) for f in (offbeat.replay, offbeat.resume)
    )
    np.testing.assert_allclose(found.x, expected.x, rtol=0, atol=1e-10)
