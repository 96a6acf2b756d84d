""" "async-allreduce" in training loops on real ranks, against DDP and against a plain loop."""

import copy
import logging
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.distributed as dist
from gossip_ranks import N, flatten, save_and_load
from script_loops import assert_same, make_model, train, wrap
from strict_group import open_strict_group, simulate_cuda
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.optim import SGD, AdamW, lr_scheduler
from torch.utils.data import DataLoader

import offbeat
from offbeat.runtime.allreduce import deadlines
from offbeat.runtime.allreduce.deadlines import FIRST_STEPS
from offbeat.runtime.distributed.rounds import mailbox

LATE = "async-allreduce"


def nobody_late():
    """However busy the machine is."""
    return patch.multiple(deadlines, NOISE_S=60.0, MIN_SLACK_S=60.0)


def watch_warnings():
    return patch.object(logging.getLogger("offbeat"), "warning")


def gather(value):
    values = [None] * N
    dist.all_gather_object(values, value)
    return values


def read(model):
    tensors = [p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters()]
    return torch.cat([one.detach().cpu().double().flatten() for one in tensors]).numpy()


def assert_one_model(model):
    own = read(model)
    assert np.isfinite(own).all()
    np.testing.assert_array_equal(gather(own), [own] * N)


# -- With nobody late ----------------------------------------------------------------------------


class Net(nn.Module):
    def __init__(self, is_sparse=False):
        super().__init__()
        self.embed = nn.Embedding(30, 6, sparse=is_sparse)
        self.norm = nn.BatchNorm1d(6)
        self.branch = nn.Linear(6, 6)
        self.last = nn.Linear(6, 2)

    def forward(self, tokens, uses_branch=True):
        x = self.norm(self.embed(tokens)).tanh()
        return self.last(self.branch(x) if uses_branch else x)


def train_like_ddp(rank, features, is_ddp):
    steps = 7
    dtype = torch.float32 if "scaler" in features else torch.float64
    torch.manual_seed(0)
    forward = model = Net("sparse" in features).to(torch.bfloat16 if "bf16" in features else dtype)
    make = partial(SGD, momentum=0.9) if "sgd" in features else partial(AdamW, eps=0.1)
    first, *rest = model.parameters()
    optimizers = [make(model.parameters())]
    if "two" in features:
        optimizers = [
            (torch.optim.SparseAdam if "sparse" in features else AdamW)([first]),
            make(rest),
        ]
    if is_ddp:
        forward = DDP(model, find_unused_parameters="unused" in features)
    else:
        method = f"{LATE}(max_grad_norm=0.1)" if "clip" in features else LATE
        optimizers = [wrap(model, method, one) for one in optimizers]
    schedulers = [lr_scheduler.OneCycleLR(one, 0.05, steps + 1) for one in optimizers]
    scaler = torch.amp.GradScaler("cpu", 256.0, enabled="scaler" in features)
    data = torch.randint(30, (N, steps, 8))[rank]

    def take_step(step):
        skips = "unused" in features and (step == 1 or (step == 4 and rank == 1))
        loss = (forward(data[step], not skips) - rank).square().mean()
        scaler.scale(
            loss * np.inf if scaler.is_enabled() and step == rank == 3 else loss
        ).backward()
        if is_ddp and "clip" in features:
            scaler.unscale_(optimizers[0])
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        for one in optimizers:
            scaler.step(one)
            one.zero_grad()
        scaler.update()

    loader = range(steps)
    with nobody_late():
        if "epoch" in features and not is_ddp:
            for step in optimizers[0].epoch(loader, scheduler=schedulers):
                take_step(step)
            return read(model)
        for step in loader:
            for batch in [step] if is_ddp or "plain" in features else optimizers[0].batches(loader):
                take_step(batch)
            for one in schedulers:
                one.step()
    found = read(model)
    for one in () if is_ddp else optimizers:
        one.close()
    return found


@pytest.mark.each(4)
@pytest.mark.parametrize(
    "features",
    [
        "adamw",
        "sgd",
        "clip unused",
        "epoch",
        "plain",
        "scaler clip",
        "two unused",
        "two sparse",
        "two scaler",
        "bf16 sgd",
    ],
)
def test_with_nobody_late_it_equals_ddp(features, pool):
    ours, theirs = (pool.run(train_like_ddp, features.split(), is_ddp) for is_ddp in (False, True))
    tolerance = 2**-6 if "bf16" in features else 1e-6 if "scaler" in features else 1e-12
    np.testing.assert_array_equal(ours, [ours[0]] * N)
    np.testing.assert_allclose(ours, theirs, rtol=0, atol=tolerance, equal_nan=False)


def train_gan(rank, method):
    torch.manual_seed(0)
    maker, judge = model = nn.ModuleList([nn.Linear(3, 3), nn.Linear(3, 1)]).double()
    making, judging = (wrap(model, method, AdamW(part.parameters(), 0.05)) for part in model)
    with nobody_late(), making, judging:
        for noise in making.epoch(torch.randn(N, 6, 8, 3, dtype=torch.float64)[rank]):
            judging.zero_grad()
            judge(maker(noise).detach()).sigmoid().mean().backward()
            judging.step()
            making.zero_grad()
            judge(maker(noise)).sigmoid().mean().neg().backward()
            making.step()
    return flatten(model)


@pytest.mark.wide
def test_the_second_pass_of_a_gan_sees_the_first_step(pool):
    np.testing.assert_allclose(
        pool.run(train_gan, LATE), pool.run(train_gan, "allreduce"), 0, 1e-12
    )


def resume(rank, method):
    def run(*ends):
        state = None
        for end in ends:
            model = make_model()
            with nobody_late(), wrap(model, method) as optimizer:
                if state:
                    optimizer.load_state_dict(state)
                for _ in range(optimizer.run_step, end):
                    for _ in optimizer.batches("batches"):
                        train(model, [optimizer], 1)
                state = gather(save_and_load(optimizer.gather_state_dict()))[0]
        return flatten(model)

    np.testing.assert_array_equal(run(4, 9), run(9))


@pytest.mark.each(2)
@pytest.mark.parametrize("method", [f"{LATE}(compressor=int4)", LATE])
def test_a_resumed_run_continues_bitwise(method, pool):
    pool.run(resume, method)


# -- With a straggler ----------------------------------------------------------------------------

STEPS = 40
SAMPLES = STEPS * N * 3 - 5  # one epoch, whose last batches are shorter


class Tagged(nn.Module):
    """The gradient of ``tags`` shows which samples a mean has."""

    def __init__(self, width=8):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(5, width), nn.Tanh(), nn.Linear(width, 1)).double()
        self.tags = nn.Parameter(torch.zeros(SAMPLES, dtype=torch.float64))
        self.register_buffer("inputs", torch.randn(SAMPLES, 5, dtype=torch.float64))

    def forward(self, rows):
        inputs = self.inputs[rows]
        return (self.net(inputs) - inputs[:, :1].sin()).square().mean() + self.tags[rows].mean()


def make_optimizer(model):
    """Like Prodigy, it has state in its groups."""

    def count_step(optimizer, *_):
        optimizer.param_groups[0]["weight_decay"] += 0.01

    optimizer = AdamW(model.parameters(), 0.01, eps=0.1)
    optimizer.register_step_post_hook(count_step)
    return optimizer


def scale_rate(step):
    return 1 - step / STEPS


class Script:
    """Records each batch, and the samples' weights in each step of the wrapped optimiser."""

    def __init__(self, method=LATE, model=None, pauses_s=(0.005,) * (N - 1) + (0.08,), **options):
        self.model = model or Tagged()
        self.inner = make_optimizer(self.model)
        self.inner.register_step_pre_hook(self._record_step)
        self.optimizer = wrap(self.model, method, self.inner, **options)
        self.scheduler = lr_scheduler.LambdaLR(self.optimizer, scale_rate)
        sampler = offbeat.SharedBatchSampler(range(SAMPLES), 3)
        self.loader = DataLoader(range(SAMPLES), batch_sampler=sampler)
        self.pause_s = pauses_s[dist.get_rank()]
        self.batches, self.weights = [], []

    def _record_step(self, *_):
        tags = getattr(self.model, "module", self.model).tags.grad
        tags = tags.full_tensor() if hasattr(tags, "full_tensor") else tags
        self.weights.append(tags.cpu().clone())

    def run_until(self, end, in_batch=bool, after_step=bool):
        for step in range(self.optimizer.run_step, end):
            for rows in self.optimizer.batches(self.loader):
                self.batches.append((rows.tolist(), len(self.weights), step))
                self.optimizer.zero_grad()
                self.model(rows).backward()
                time.sleep(self.pause_s)
                in_batch()
                self.optimizer.step()
                after_step()
            self.scheduler.step()
        return self

    def miss_rounds(self, count):
        """Hold the last rank's batch until the others have finished so many rounds without it."""
        if dist.get_rank() < N - 1 or len(self.batches) < FIRST_STEPS + 2:  # these wait for all
            return
        mailbox, end_s = self.optimizer._replica.stepper.rounds.mailbox, time.monotonic() + 120
        until = min(mailbox.rounds + count, STEPS - 2)  # later, the others may have no batch left
        while mailbox.rounds < until:
            assert time.monotonic() < end_s, "the others wait for this batch"
            time.sleep(0.005)

    def finish(self):
        """Return the batches of each step."""
        self.run_until(STEPS).optimizer.close()
        assert_one_model(self.model)
        batches = [batch for own in gather(self.batches) for batch in own]
        return [[one for one in batches if weights[one[0][0]]] for weights in self.weights]


def replay(rounds, look_ahead=0, max_norm=np.inf, width=8):
    """Return the model of a plain loop, given each step's samples and the models that they saw."""
    model, probe = Tagged(width), Tagged(width)
    optimizer = make_optimizer(model)
    history = [nn.utils.parameters_to_vector(model.parameters()).detach()]
    for batches in rounds:
        probe.zero_grad()
        for rows, version, _ in batches:
            x, before = history[version], history[max(version - 1, 0)]
            nn.utils.vector_to_parameters(x + look_ahead * (x - before), probe.parameters())
            (probe(rows) * len(rows) / sum(len(one[0]) for one in batches)).backward()
        for p, source in zip(model.parameters(), probe.parameters(), strict=True):
            p.grad = source.grad
        nn.utils.clip_grad_norm_(model.parameters(), max_norm)
        optimizer.param_groups[0]["lr"] = 0.01 * scale_rate(max(step for *_, step in batches))
        optimizer.step()
        history.append(nn.utils.parameters_to_vector(model.parameters()).detach())
    return model


def train_with_straggler(rank, options, reference):
    width = reference.get("width", 8)
    script = Script(f"{LATE}(max_delay=999, {options})", Tagged(width))
    rounds = script.run_until(STEPS, partial(script.miss_rounds, 3)).finish()
    used = [row for batches in rounds for rows, *_ in batches for row in rows]
    assert sorted(used) == list(range(SAMPLES))
    usual = "overlap" in options
    stale = [sum(k - one[1] > usual for one in batches) for k, batches in enumerate(rounds)]
    assert sum(stale) == sum(script.optimizer.stats().late) > 0
    for batches, count in zip(rounds[:-1], stale, strict=False):
        assert len(batches) >= max(N / 2, 2 * count)
    if rank == 0:
        assert_same(script.model, replay(rounds, **reference))


@pytest.mark.parametrize(
    ("options", "reference"),
    [
        ("max_grad_norm=0.3", {"max_norm": 0.3}),
        ("overlap=true", {"look_ahead": 2}),
        pytest.param(
            "max_grad_norm=0.01", {"max_norm": 0.01, "width": 300_000}, marks=pytest.mark.wide
        ),
    ],
)
def test_with_a_straggler_it_equals_a_plain_loop_over_the_same_rounds(options, reference, pool):
    pool.run(train_with_straggler, options, reference)


def train_islands(rank, is_sharded):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("job", "machine"))["machine"]
    model = Tagged()
    model = (
        fully_shard(model, mesh=mesh) if is_sharded else DDP(model, process_group=mesh.get_group())
    )
    script = Script(f"{LATE}(max_delay=999, max_grad_norm=0.3)", model, (0, 0, 0, 0.2))
    with patch.dict(globals(), STEPS=STEPS - 1):  # an island averages unequal batches as DDP does
        rounds = script.finish()
        np.testing.assert_allclose(read(model), flatten(replay(rounds, max_norm=0.3)), 0, 1e-10)
    assert script.optimizer.stats().late[-1]


@pytest.mark.wide
@pytest.mark.parametrize("is_sharded", [False, True])
def test_subgroups_equal_that_plain_loop_too(is_sharded, pool):
    pool.run(train_islands, is_sharded)


def train_on_gpu(rank, compressor):
    with simulate_cuda(), open_strict_group("cuda") as group:
        model = Tagged().to("cuda:1")
        script = Script(f"{LATE}(compressor={compressor})", model, group=group)
        before = model(range(SAMPLES)).item()
        rounds = script.finish()
        assert model(range(SAMPLES)).item() < before / 2
        found = read(model)
    if compressor == "identity":
        np.testing.assert_allclose(found, flatten(replay(rounds)), 0, 1e-10)


@pytest.mark.wide
@pytest.mark.parametrize("compressor", ["identity", "int8"])
def test_it_trains_a_model_on_a_gpu_by_the_rules_of_nccl(compressor, pool):
    pool.run(train_on_gpu, compressor)


def measure_influence(rank, weights):
    script = Script(f"{LATE}(weights={weights})", pauses_s=(0.04,) * (N - 1) + (0.2,))
    script.run_until(STEPS, partial(script.miss_rounds, 3)).finish()
    total = sum(script.weights)
    share = sum(total[rows].sum() for rows, *_ in script.batches) / total.sum()
    return float(share), len(script.batches) / (STEPS * N)


@pytest.mark.wide
def test_equal_weights_give_a_straggler_the_influence_of_the_others(pool):
    influence, batches = pool.run(measure_influence, "samples")[-1]
    assert influence <= 1.2 * batches < 0.8 / N
    assert pool.run(measure_influence, "equal")[-1][0] == pytest.approx(1 / N, rel=0.2)


def weigh_unequal_batches(rank):
    script = Script()
    script.loader = DataLoader(range(10 * rank, 10 * rank + 5 + rank), 4 + rank // 2)
    with nobody_late():
        script.run_until(2).optimizer.close()
    for weights, samples in zip(script.weights, (4 + 4 + 5 + 5, 1 + 2 + 2 + 3), strict=True):
        np.testing.assert_allclose(weights[weights != 0], [1 / samples] * samples)


def test_batches_of_unequal_sizes_are_weighted_by_their_samples(pool):
    pool.run(weigh_unequal_batches)


def stall(rank, place):
    """Rank 0 goes on only once the others are far ahead, so they cannot have waited."""
    store = dist.PrefixStore(f"stall {place}", dist.group.WORLD.get_group_store())
    script = Script(f"{LATE}(max_delay=8)", pauses_s=[0.005] * N)
    with nobody_late():
        script.run_until(4).optimizer.synchronize()
    changed = script.optimizer._replica.stepper.rounds.mailbox.changed
    with changed:  # the thread may be asleep until a deadline of ``nobody_late``
        changed.notify_all()

    def stay(here):
        if (rank, here) == (0, place):
            store.wait([str(other) for other in range(1, N)])

    with watch_warnings() as warn:
        script.run_until(5, partial(stay, "in a batch"))
        stay("between steps")
        script.run_until(25)
        store.set(str(rank), "")
        dist.barrier()
        rounds = script.finish()
    dropped = script.optimizer.stats().dropped
    assert dropped[0] >= (place == "in a batch")
    assert sum(map(len, rounds)) + sum(dropped) == STEPS * N
    assert ("max_delay" in str(warn.mock_calls)) == bool(dropped[rank])
    assert_same(script.model, replay(rounds))


@pytest.mark.each(2)
@pytest.mark.parametrize("place", ["in a batch", "between steps"])
def test_a_stalled_rank_holds_up_nobody(place, pool):
    pool.run(stall, place)


def fill_queue(rank):
    with patch.object(mailbox, "MAX_QUEUE", 3), watch_warnings() as warn:
        script = Script().run_until(5)
        while rank == 0 and "no memory" not in str(warn.mock_calls):
            time.sleep(0.05)
        assert len(script.optimizer._replica.stepper.rounds.mailbox.outcomes) <= 3 + N
        for end in range(20, STEPS):
            script.run_until(end)
            dist.barrier()
        assert_same(script.model, replay(script.finish()))


@pytest.mark.wide
def test_a_rank_whose_queue_is_full_makes_the_others_wait(pool):
    pool.run(fill_queue)


def pause_all(rank):
    script = Script().run_until(10)
    dist.barrier()
    shared = script.optimizer._replica.stepper.rounds.mailbox
    before = shared.next_round
    time.sleep(1)
    assert shared.next_round <= before + 2
    dist.barrier()
    script.finish()


@pytest.mark.wide
def test_nothing_is_sent_while_all_ranks_evaluate(pool):
    pool.run(pause_all)


# -- Changes to the model ------------------------------------------------------------------------


def change_model(rank, change):
    script = Script()
    model, optimizer = script.model, script.optimizer
    if change == "clamp in a hook":
        script.inner.register_step_post_hook(lambda *_: model.tags.data.clamp_(min=-1e-3))
    if change == "add a group":
        added = optimizer.param_groups[0]["params"].pop()
        script.scheduler = lr_scheduler.ExponentialLR(optimizer, 0.99)
    first = copy.deepcopy(model)
    script.run_until(15)
    if change.startswith("load"):
        if rank == 0 or change == "load":
            model.load_state_dict(first.state_dict())
        optimizer.close()
        assert_same(model, first)
        return
    if change == "add a group":
        optimizer.add_param_group({"params": [added]})
    if change == "edit at the end":
        nn.init.zeros_(model.net[2].bias)
        optimizer.close()
        assert not model.net[2].bias.any()
        assert_one_model(model)
        return
    if change == "swap":
        optimizer.synchronize()
        trained = model.tags.data
        model.tags.data = torch.full_like(trained, rank)
        with optimizer.averaged():
            assert (model.tags == (N - 1) / 2).all()
        model.tags.data = trained
    if change == "freeze":
        model.net[0].requires_grad_(False)
    if change == "resume from DDP":
        optimizer.synchronize()
        step = optimizer.run_step
        optimizer.load_state_dict(save_and_load(script.inner.state_dict()))
        optimizer.resume_at(step)
    script.finish()


@pytest.mark.each(8)
@pytest.mark.parametrize(
    "change",
    [
        "load",
        "load on rank 0",
        "clamp in a hook",
        "add a group",
        "freeze",
        "swap",
        "edit at the end",
        "resume from DDP",
    ],
)
def test_the_replicas_stay_equal_through_a_change(change, pool):
    pool.run(change_model, change)


MISTAKES = {
    "decay by hand": "register_step_post_hook",
    "edit during overlap": "only an estimate",
    "prefetch on a thread": "Wrap the loader",
    "LBFGS": "steps on one gradient",
    "no optimiser": "steps on one gradient",
}


def make_mistake(rank, mistake):
    script = Script(f"{LATE}(overlap=true)" if "overlap" in mistake else LATE)
    model = script.model
    decay = partial(model.net[0].weight.data.mul_, 0.99)

    def run():
        if mistake == "decay by hand":
            script.scheduler = lr_scheduler.ExponentialLR(script.optimizer, 0.99)
            script.run_until(10**4, after_step=decay)
        elif mistake == "edit during overlap":
            script.run_until(STEPS, in_batch=decay)
        elif mistake == "prefetch on a thread":
            batches = script.optimizer.epoch(script.loader)
            ThreadPoolExecutor(1).submit(next, batches).result()
            script.optimizer.step()
        else:
            inner = torch.optim.LBFGS(model.parameters()) if mistake == "LBFGS" else None
            offbeat.DistributedOptimizer(model, inner, LATE)

    with pytest.raises(offbeat.ConfigError, match=MISTAKES[mistake]):
        run()


@pytest.mark.each(len(MISTAKES))
@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_mistake_is_an_error_on_all_ranks(mistake, pool):
    pool.run(make_mistake, mistake)
    pool.restart()


def clip_locally(rank):
    script = Script()
    with watch_warnings() as warn, nobody_late():
        script.run_until(2)
        assert not warn.called
        script.run_until(4, lambda: nn.utils.clip_grad_value_(script.model.parameters(), 0.1))
    script.optimizer.close()
    return str(warn.mock_calls)


def test_clipping_a_ranks_own_gradient_by_value_gets_a_warning(pool):
    assert "clip_grad_norm_" in pool.run(clip_locally)[0]
