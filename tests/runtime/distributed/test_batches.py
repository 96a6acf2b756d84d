"""``optimizer.batches`` on real ranks: steps, data, stops, records and mistakes."""

import logging
import multiprocessing
import random
import signal
import threading
import time
from collections import Counter
from contextlib import contextmanager
from unittest.mock import patch

import numpy as np
import psutil
import pytest
import torch
import torch.distributed as dist
from gossip_ranks import N, flatten, save_and_load
from script_loops import DILOCO, assert_same, compute_loss, make_model, train, wrap
from torch.distributed import all_reduce
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import offbeat

ASYNC = "async-diloco"
LATE = "async-allreduce"


def make_loader(samples, size=3, workers=0, ranks=N, **options):
    multiprocessing.current_process().daemon = False  # or a rank of the pool has no workers
    sampler = offbeat.SharedBatchSampler(range(samples), size, num_replicas=ranks, **options)
    context = "fork" if workers else None
    return DataLoader(
        range(samples), batch_sampler=sampler, num_workers=workers, multiprocessing_context=context
    )


@contextmanager
def collect_warnings():
    texts = []
    with patch.object(logging.getLogger("offbeat"), "warning", lambda t, *a: texts.append(t % a)):
        yield texts


def gather(value):
    values = [None] * N
    dist.all_gather_object(values, value)
    return values


class Script:
    """The last rank is slow."""

    def __init__(self, method=ASYNC, loader=range(9), model=None, **options):
        self.model = model or make_model()
        self.optimizer = wrap(self.model, method, **options)
        self.loader = loader
        self.batches = []

    def step(self, batch=None):
        self.batches.append(batch)
        time.sleep(0.05 if dist.get_rank() == N - 1 else 0.002)
        train(self.model, [self.optimizer], 1)

    def run_until(self, end):
        for _ in range(self.optimizer.run_step, end):
            for batch in self.optimizer.batches(self.loader):
                self.step(batch)
        return self

    def count_samples(self):
        return Counter(int(at) for own in gather(self.batches) for batch in own for at in batch)


# -- Any script ----------------------------------------------------------------------------------

METHODS = [ASYNC] * 3 + [f"{ASYNC}(compressor='topk(9)', warmup_steps=2)", "allreduce", DILOCO]
METHODS += [LATE, LATE, f"{LATE}(compressor=int8, overlap=true)", f"{LATE}(weights=equal)"]
EVENTS = {"": 20, "all-reduce": 3, "averaged": 2, "one evaluates": 2, "stop": 2, "stage": 1}
MAX_STEPS = 30


def run_job(rank, draw, method, samples, group, saved, log):
    """Train until a stop or the end, and return what to resume from."""
    size = group.size()
    accumulate = draw.choice([1, 1, 2, 3])
    loader = make_loader(samples, draw.randint(2, 4), draw.choice([0, 0, 1, 2]), size)
    pauses_s = draw.choices([0.001, 0.001, 0.01, 0.08], k=size)
    events = draw.choices([*EVENTS], EVENTS.values(), k=MAX_STEPS)
    model = make_model()
    optimizer = wrap(model, method, group=group)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / MAX_STEPS)
    for part, state in zip((model, optimizer, scheduler), saved, strict=False):
        part.load_state_dict(state)
    for step in range(optimizer.run_step, MAX_STEPS):
        for batches in optimizer.batches(loader, accumulate=accumulate):
            assert len(batches) == accumulate
            assert optimizer.param_groups[0]["lr"] == pytest.approx(0.01 * (1 - step / MAX_STEPS))
            log.append((step, size, torch.cat(batches).tolist()))
            time.sleep(pauses_s[(rank + step // 10) % size])
            train(model, [optimizer], 1)
        scheduler.step()
        if events[step] == "all-reduce":
            all_reduce(total := torch.tensor(step), group=group)
            assert total == size * step
        elif events[step] == "averaged":
            with optimizer.averaged():
                time.sleep(0.1 * (rank == 0))
        elif events[step] == "stage":
            optimizer = wrap(model, method, optimizer, group=group)
        elif events[step] == "one evaluates" and rank == step % size:
            time.sleep(0.1)
        elif events[step] == "stop" and rank == step % size:
            optimizer.request_stop()
        if optimizer.should_stop:
            break
    saved = save_and_load([part.state_dict() for part in (model, optimizer, scheduler)])
    optimizer.close()
    return saved, (optimizer.run_step, scheduler.last_epoch, flatten(model))


def run_jobs(rank, seeds):
    groups = {size: dist.new_group(list(range(size))) for size in range(2, N)}
    groups[N] = dist.group.WORLD
    jobs = 0
    for seed in seeds:
        draw = random.Random(seed)
        method, samples = draw.choice(METHODS), draw.randint(30, 200)
        step, saved, log = 0, (), []
        while step < MAX_STEPS:
            size, own = draw.choice([2, 3, N, N]), random.Random(draw.random())
            result = rank < size and run_job(rank, own, method, samples, groups[size], saved, log)
            states, ends = zip(*gather(result)[:size], strict=True)
            step, saved = ends[0][0], states[rank % size]
            np.testing.assert_equal(ends, [(step, step, ends[0][2])] * size, f"seed {seed}")
            jobs += 1
        rows = [row for theirs in gather(log) for row in theirs]
        counts = np.zeros(samples, int)
        for step in range(MAX_STEPS):
            _, sizes, batches = zip(*(row for row in rows if row[0] == step), strict=True)
            assert set(sizes) == {len(batches)}, f"seed {seed}"
            np.add.at(counts, np.concatenate(batches), 1)
            assert np.ptp(counts) <= 1, f"seed {seed}: a sample is an epoch ahead of another"
    return jobs


@pytest.mark.parametrize(
    "seeds",
    [
        range(2),
        *(pytest.param(range(at, at + 8), marks=pytest.mark.wide) for at in (2, 10)),
        *(pytest.param(range(at, at + 8), marks=pytest.mark.soak) for at in range(18, 98, 8)),
    ],
    ids=str,
)
def test_any_run_ends_with_its_schedule_and_uses_each_sample_once_per_epoch(seeds, pool):
    # The pool's limit for a hang applies to each call, and eight seeds exceed it under load.
    jobs = sum(pool.run(run_jobs, [seed])[0] for seed in seeds)
    assert jobs > len(seeds)  # some have resumed


def train_like_ddp(rank):
    right, model = make_model(), make_model()
    forward, plain = DDP(right), torch.optim.AdamW(right.parameters(), lr=0.01)
    data = torch.randn(48, 5, dtype=torch.float64)
    loader = DataLoader(data, 3, sampler=DistributedSampler(data))
    for epoch in range(3):
        loader.sampler.set_epoch(epoch)
        for index, batch in enumerate(loader):
            forward(batch).square().mean().backward()
            if index % 2:
                plain.step()
                plain.zero_grad()
    state = None
    for end in (3, 6):  # it resumes in the middle of the second epoch
        loader = DataLoader(data, 3, sampler=DistributedSampler(data))
        with wrap(model, "allreduce") as optimizer:
            if state:
                optimizer.load_state_dict(state)
            for _ in range(optimizer.run_step, end):
                for batches in optimizer.batches(loader, accumulate=2):
                    optimizer.zero_grad()
                    for batch in batches:
                        model(batch).square().mean().backward()
                    optimizer.step()
            state = save_and_load(optimizer.state_dict())
    assert_same(model, right)


def test_a_synchronous_method_equals_ddp_through_epochs_and_a_resume(pool):
    pool.run(train_like_ddp)


# -- Nobody waits --------------------------------------------------------------------------------


def outrun_absent_rank(rank, place):
    """Rank 0 goes on only once all others have ended their loop, so none can have waited."""
    store = dist.PrefixStore(place, dist.group.WORLD.get_group_store())
    script = Script(f"{ASYNC}(max_delay=1)", make_loader(120, workers=1))
    optimizer = script.optimizer

    def stay(here):
        if (rank, here) == (0, place):
            store.wait([str(other) for other in range(1, N)])

    for batch in optimizer.batches(script.loader):
        stay("in a batch")
        script.batches.append(batch)
        compute_loss(script.model).backward()
        optimizer.step(lambda: stay("in a closure"))
    stay("between steps")
    if place == "in averaged":
        with optimizer.averaged():
            stay(place)
            state = save_and_load(optimizer.state_dict())
    script.run_until(30)
    store.set(str(rank), "")
    optimizer.synchronize()
    assert optimizer._replica.stepper.pacer.rounds > 5
    assert script.count_samples() == dict.fromkeys(range(120), 3)
    if place == "in averaged":  # rank 0 has saved many rounds after the others
        optimizer.load_state_dict(state)
        script.run_until(5).optimizer.synchronize()
    anchors = gather(optimizer._replica.stepper.round.vectors.anchor)
    np.testing.assert_array_equal(anchors, [anchors[0]] * N)
    optimizer.close()


@pytest.mark.wide
@pytest.mark.parametrize("place", ["in averaged", "in a closure", "in a batch", "between steps"])
def test_rounds_and_epochs_go_on_without_a_rank_whose_script_is_elsewhere(place, pool):
    pool.run(outrun_absent_rank, place)


def load_between_steps(rank):
    """The slow rank gets to the load several rounds after the others."""
    script = Script()
    script.optimizer.param_groups[0]["lr"] = 0.0
    script.run_until(5).model.load_state_dict(make_model(7).state_dict())
    script.run_until(60).optimizer.close()
    assert_same(script.model, make_model(7))


@pytest.mark.wide
def test_a_late_rank_does_not_dilute_weights_that_are_loaded_between_steps(pool):
    pool.run(load_between_steps)


def train_islands(rank, is_sharded, method):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("job", "machine"))["machine"]
    model = make_model()
    model = (
        fully_shard(model, mesh=mesh) if is_sharded else DDP(model, process_group=mesh.get_group())
    )
    script = Script(method, make_loader(100, workers=1), model)
    for step in range(1, 200):
        script.run_until(step)
        if step % 10 == 0 and rank == step // 10 % N:
            time.sleep(0.3)
        if (rank, step) == (1, 45):
            script.optimizer.request_stop()
        if script.optimizer.should_stop:
            break
    script.optimizer.synchronize()
    counts = script.count_samples()
    assert np.ptp([counts[at] for at in range(100)]) <= 1
    own = None if is_sharded else flatten(model)
    script.optimizer.close()
    return step, len(script.batches), own


@pytest.mark.wide
@pytest.mark.parametrize("is_sharded", [False, True])
@pytest.mark.parametrize("method", [ASYNC, LATE, f"{LATE}(overlap=true, max_grad_norm=0.1)"])
def test_the_ranks_of_a_subgroup_keep_one_model_and_take_different_samples(
    method, is_sharded, pool
):
    found = pool.run(train_islands, is_sharded, method)
    np.testing.assert_equal(found[::2], found[1::2])
    assert found[0][0] == found[2][0] == (found[0][1] + found[2][1]) / 2 < 199


# -- Records, stops and states -------------------------------------------------------------------


def record_numbers(rank, method):
    threads = set(threading.enumerate())
    script, values = Script(method), []
    for step in range(12):
        for _ in script.optimizer.batches(script.loader):
            script.step()
            values.append(rank + step)
            script.optimizer.record(loss=torch.tensor(1.0, requires_grad=True) * values[-1])
        if rank == 1:
            assert 0 <= script.optimizer.stats().means["loss"] < N + 12
    with pytest.raises(offbeat.ConfigError, match="loss is not a single number"):
        script.optimizer.record(loss=torch.ones(2))
    script.optimizer.close()
    assert "offbeat" not in str(set(threading.enumerate()) - threads)
    return values, script.optimizer.stats()


@pytest.mark.each(2)
@pytest.mark.parametrize("method", [ASYNC, LATE, "allreduce"])
def test_any_rank_reads_the_mean_over_all_batches_and_each_ranks_steps(method, pool):
    values, stats = zip(*pool.run(record_numbers, method), strict=True)
    for one in stats:
        assert one.means == {"loss": pytest.approx(np.concatenate(values).mean())}
        assert (one.steps, one.counts) == ([*map(len, values)], {"loss": 12 * N})
        assert min(one.seconds_waited) > 0


def close_twice(rank, method):
    """A forked loader would crash if it collected gloo's connections as garbage."""
    scripts, counts = [], []
    for _ in range(2):
        scripts.append(Script(method).run_until(4))
        scripts[-1].optimizer.close()
        counts.append(len(psutil.Process().net_connections()))
    assert 0 < counts[1] <= counts[0]


@pytest.mark.each(3)
@pytest.mark.parametrize(
    "method", [LATE, f"{ASYNC}(compressor=int8)", "allreduce(compressor=int4)", DILOCO]
)
def test_a_closed_wrapper_keeps_no_connections(method, pool):
    pool.run(close_twice, method)


def stop_epoch_by_signal(rank, method, workers):
    state, batches, stops = (), [], 0
    for _ in range(2):
        script = Script(method, make_loader(600, workers=workers))
        script.batches, optimizer = batches, script.optimizer
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 50)
        signal.signal(signal.SIGUSR1, lambda *_, stop=optimizer.request_stop: stop())
        for part, saved in zip((optimizer, scheduler), state, strict=False):
            part.load_state_dict(saved)
        for batch in optimizer.epoch(script.loader, scheduler=scheduler):
            script.step(batch)
            if (rank, len(batches)) == (1, 5):
                signal.raise_signal(signal.SIGUSR1)
        stops += optimizer.should_stop and optimizer.run_step < 50
        state = save_and_load([optimizer.state_dict(), scheduler.state_dict()])
        optimizer.close()
    assert script.count_samples() == dict.fromkeys(range(600), 1)
    return stops, optimizer.run_step, scheduler.last_epoch


@pytest.mark.each(8)
@pytest.mark.parametrize(
    ("method", "workers"),
    [(ASYNC, 0), (ASYNC, 2), (f"{ASYNC}(warmup_steps=30)", 0), (DILOCO, 1), (LATE, 1)],
)
def test_one_ranks_signal_stops_an_epoch_which_then_resumes(method, workers, pool):
    assert pool.run(stop_epoch_by_signal, method, workers) == [(1, 50, 50)] * N


def save_on_first_rank(rank, following, method):
    script = Script(method, make_loader(120)).run_until(4)
    batches = list(script.batches)
    with collect_warnings() as warnings:
        state = save_and_load(script.optimizer.state_dict()) if rank == 0 else None
    assert ("gather_state_dict" in str(warnings)) == (rank == 0)
    {"barrier": dist.barrier, "step": lambda: script.run_until(6), "close": bool}[following]()
    script.optimizer.close()
    resumed = Script(method, make_loader(120))
    resumed.batches = batches
    resumed.optimizer.load_state_dict(gather(state)[0])
    resumed.run_until(10).optimizer.close()
    assert resumed.count_samples() == dict.fromkeys(range(120), 1)


@pytest.mark.each(6)
@pytest.mark.parametrize("following", ["barrier", "step", "close"])
@pytest.mark.parametrize("method", [ASYNC, f"{LATE}(compressor=int4)"])
def test_rank_0_may_save_alone_as_under_ddp(method, following, pool):
    pool.run(save_on_first_rank, following, method)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(5))


def repeat_stream(rank):
    with collect_warnings() as warnings:
        script = Script("allreduce", DataLoader(Stream(), None)).run_until(5)
        assert not warnings
        assert script.run_until(7).batches == [0, 1, 2, 3, 4, 0, 1]
        assert "repeats it" in warnings.pop()
        script.optimizer.load_state_dict(script.optimizer.state_dict())
        script.run_until(8)
        assert "had taken 2 batches" in warnings.pop()


def test_a_stream_is_not_repeated_silently(pool):
    pool.run(repeat_stream)


# -- Mistakes ------------------------------------------------------------------------------------

MISTAKES = {
    "all-reduce inside": "makes a collective call",
    "barrier on a new group inside": "makes a collective call",
    "functional collective inside": "makes a collective call",
    "barrier in a closure": "makes a collective call",
    "averaged inside": "are collective calls",
    "averaged alone": "only some ranks",
    "break": "has not ended",
    "read ahead": "outside the loop",
    "ignored stop": "should_stop",
    "short iterator": "no more batches",
    "different seeds": "Use the same on all",
    "other ranks": f"num_replicas={N}",
    "wrapped loader": "must be that loader's batch_sampler",
}


def make_mistake(rank, mistake, method):
    from torch.distributed import _functional_collectives as functional

    group = dist.new_group()
    loaders = {
        "short iterator": iter(range(3 if rank == 1 else 10**6)),
        "different seeds": make_loader(50, seed=rank),
        "other ranks": make_loader(50, ranks=2),
        "wrapped loader": iter(make_loader(50)),
    }
    script = Script(method, loaders.get(mistake, range(9)))
    optimizer = script.optimizer
    inside = {
        "all-reduce inside": lambda: all_reduce(torch.ones(1)),
        "barrier on a new group inside": lambda: dist.barrier(group),
        "functional collective inside": lambda: functional.all_reduce(
            torch.ones(1), "sum", dist.group.WORLD
        ),
        "barrier in a closure": lambda: optimizer.step(dist.barrier),
        "averaged inside": optimizer.averaged().__enter__,
        "ignored stop": optimizer.request_stop,
    }

    def run():
        for step in range(10**4):
            share = optimizer.batches(script.loader)
            for _ in list(share) if mistake == "read ahead" else share:
                script.step()
                if (rank, len(script.batches)) == (1, 3):
                    inside.get(mistake, bool)()
                    if mistake == "break":
                        break
            if (mistake, rank, step) == ("averaged alone", 1, 3):
                optimizer.averaged().__enter__()

    with pytest.raises(offbeat.ConfigError) as caught:
        run()
    return str(caught.value)


@pytest.mark.each(len(MISTAKES))
@pytest.mark.parametrize("mistake", MISTAKES)
@pytest.mark.parametrize("method", [ASYNC, LATE])
def test_a_mistake_of_one_rank_is_an_error_on_all(method, mistake, pool):
    texts = pool.run(make_mistake, mistake, method)
    pool.restart()
    assert all(MISTAKES[mistake] in text for text in texts), texts
