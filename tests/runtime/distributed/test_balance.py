"""``balance="micro-batches"`` on real ranks, against DistributedDataParallel."""

import json
import multiprocessing
import socket
import time
from collections import Counter
from contextlib import contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import psutil
import pytest
import torch
import torch.distributed as dist
import transfers
from frameworks import collect_warnings
from gossip_ranks import N, flatten, save_and_load
from strict_group import Request, open_strict_group, simulate_cuda
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import offbeat
from offbeat.runtime.distributed.steppers import balancing, gradients, step_timer
from offbeat.runtime.report.machines import tabulate_machines

K = 4  # micro-batches per rank
SAMPLES = 150  # an epoch has 13 batches per rank, so steps span its end
GPU = "cuda:1"
FAST_S = 0.1


class Clock:
    """The time that a rank's micro-batches are said to take, so that no test depends on load."""

    now_s = 0.0

    @classmethod
    @contextmanager
    def installed(cls):
        event = lambda device: SimpleNamespace(  # noqa: E731
            at_s=(at_s := cls.now_s),
            synchronize=lambda: None,
            elapsed_time=lambda end: 1000 * (end.at_s - at_s),
        )
        with (
            patch.object(step_timer.SpanTimer, "_read_clock", lambda _: cls.now_s),
            patch.object(step_timer, "_record_event", event),
        ):
            yield


def slow_last(rank, step):
    return 4 if rank == N - 1 else 1


def slow_in_turn(rank, step):
    return 4 if rank == step // 6 % N else 1


def make_data(samples=SAMPLES, seed=1, dtype=torch.float64):
    generator = torch.Generator().manual_seed(seed)
    inputs, targets = torch.randn(2, samples, 5, generator=generator, dtype=dtype)
    return TensorDataset(inputs, 3 * targets[:, :2], torch.arange(samples))


def make_model(dtype=torch.float64):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 2)).to(dtype)


def make_loader(workers=0, dtype=torch.float64):
    multiprocessing.current_process().daemon = False  # or a rank of the pool has no workers
    data = make_data(dtype=dtype)
    options = {"num_workers": workers, "multiprocessing_context": "fork"} if workers else {}
    return DataLoader(data, batch_sampler=offbeat.SharedBatchSampler(data, 3), **options)


class Script:
    """The loop of the manual. ``slowdown`` gives a rank's time per micro-batch in a step."""

    def __init__(self, method="allreduce", slowdown=slow_last, loader=None, model=None, **options):
        self.model = make_model() if model is None else model
        inner = options.pop("inner", None) or torch.optim.AdamW(self.model.parameters(), 0.02)
        options = {"balance": "micro-batches"} | options
        self.optimizer = offbeat.DistributedOptimizer(self.model, inner, method, **options)
        self.loader = make_loader() if loader is None else loader
        self.slowdown = slowdown
        self.scaler = torch.amp.GradScaler("cpu", enabled=False)
        self.max_norm = 0.5 if method.startswith("allreduce") else None
        self.samples = []  # of each list of micro-batches
        self.steps = []  # of the run, to which those belong

    def spend(self, slowdown):
        Clock.now_s += FAST_S * slowdown

    def accumulate(self, micro_batches, step):
        self.optimizer.zero_grad()
        device = next(self.model.parameters()).device
        for index, (inputs, targets, _) in enumerate(micro_batches):
            with self.optimizer.no_sync() if index < len(micro_batches) - 1 else nullcontext():
                self.spend(self.slowdown(dist.get_rank(), step))
                loss = nn.functional.mse_loss(self.model(inputs.to(device)), targets.to(device))
                self.scaler.scale(loss / K).backward()

    def train(self, micro_batches, step):
        self.accumulate(micro_batches, step)
        if self.max_norm:
            self.scaler.unscale_(self.optimizer)
            nn.utils.clip_grad_norm_(self.model.parameters(), self.max_norm)
        self.scaler.step(self.optimizer)
        self.scaler.update()

    def run_until(self, end, clock=Clock.installed):
        with clock():
            for step in range(self.optimizer.run_step, end):
                for micro_batches in self.optimizer.batches(self.loader, accumulate=K):
                    self.samples.append([batch[2].tolist() for batch in micro_batches])
                    self.steps.append(step)
                    self.train(micro_batches, step)
        return self

    @property
    def counts(self):
        return list(map(len, self.samples))

    def save_on_first_rank(self):
        states = [save_and_load([self.model.state_dict(), self.optimizer.state_dict()])]
        dist.broadcast_object_list(states, 0)
        self.optimizer.close()
        return states[0]

    def load(self, states):
        self.model.load_state_dict(states[0])
        self.optimizer.load_state_dict(states[1])
        return self


def train_with_ddp(samples, max_norm=0.5, dtype=torch.float64):
    """Return the model of real DDP, whose ranks take the given micro-batches of each step."""
    model, data = DistributedDataParallel(make_model(dtype)), make_data(dtype=dtype)
    optimizer = torch.optim.AdamW(model.parameters(), 0.02)
    for micro_batches in samples:
        optimizer.zero_grad()
        for rows in micro_batches:
            inputs, targets, _ = data[rows]
            (nn.functional.mse_loss(model(inputs), targets) / K).backward()
        if max_norm:
            nn.utils.clip_grad_norm_(model.parameters(), max_norm)
        optimizer.step()
    return flatten(model)


def list_plain_samples(steps):
    return Script(balance=None).run_until(steps).samples


# -- The model is DDP's --------------------------------------------------------------------------


def follow_moving_straggler(rank, workers):
    first = Script(slowdown=slow_in_turn, loader=make_loader(workers)).run_until(11)
    states = first.save_on_first_rank()
    second = Script(slowdown=slow_in_turn, loader=make_loader(workers)).load(states).run_until(24)
    expected = train_with_ddp(list_plain_samples(24))
    np.testing.assert_allclose(flatten(second.model), expected, rtol=0, atol=1e-12)
    return first.counts + second.counts


@pytest.mark.each(2)
@pytest.mark.parametrize("workers", [0, 2])
def test_with_a_moving_straggler_and_a_resume_in_mid_epoch_the_model_is_ddps(workers, pool):
    by_step = np.transpose(pool.run(follow_moving_straggler, workers)).tolist()
    assert {sum(counts) for counts in by_step} == {N * K}
    assert by_step[:2] == [[K] * N] * 2
    for step in (2, 5, 8, 10, 14, 17, 20, 23):  # from the third step after each move
        assert by_step[step] == [1 if rank == step // 6 else 5 for rank in range(N)], step


def run_with_equal_ranks(rank):
    def jitter(rank, step):  # with one step in which a rank stalls
        return 10 if (rank, step) == (1, 5) else 1 + 0.1 * ((rank + step) % 3)

    with collect_warnings() as warnings:
        samples = Script(slowdown=jitter).run_until(12).samples
    return samples == list_plain_samples(12), warnings


def test_equal_ranks_get_the_batches_that_they_get_without_it(pool):
    assert pool.run(run_with_equal_ranks) == [(True, [])] * N


def run_with_real_times(rank):
    script = Script()
    script.spend = lambda slowdown: time.sleep(0.25 if slowdown > 1 else 0.002)
    return script.run_until(5, clock=nullcontext).counts


@pytest.mark.wide
def test_the_wait_for_a_slow_rank_does_not_count_as_work(pool):
    *fast, slow = pool.run(run_with_real_times)
    assert slow == [K, K, 1, 1, 1]
    assert np.sum(fast, axis=0).tolist() == [12, 12, 15, 15, 15]


def compare_with_unbalanced(rank, kind):
    def run(balance):
        dtype = torch.float32 if kind == "scaler" else torch.float64
        model = make_model(dtype)
        inner = torch.optim.LBFGS(model.parameters(), 0.1, 3) if kind == "closure" else None
        method = "allreduce(compressor=int8)" if kind == "int8" else "allreduce"
        loader = make_loader(dtype=dtype)
        script = Script(method, loader=loader, model=model, inner=inner, balance=balance)
        if kind == "scaler":  # its first steps overflow
            script.scaler = torch.amp.GradScaler("cpu", 2.0**127 * 1.9, backoff_factor=0.5)
        if kind == "closure":
            script.train = lambda *given: script.optimizer.step(
                lambda: script.accumulate(*given) or 1.0
            )
        return script.run_until(10)

    balanced, plain = run("micro-batches"), run(None)
    assert balanced.counts[-1] == (1 if rank == N - 1 else 5)
    assert balanced.scaler.get_scale() == plain.scaler.get_scale()
    start = flatten(make_model())
    gap = np.linalg.norm(flatten(balanced.model) - flatten(plain.model))
    return gap / np.linalg.norm(flatten(plain.model) - start)


@pytest.mark.wide
@pytest.mark.parametrize(("kind", "limit"), [("scaler", 1e-4), ("closure", 1e-9), ("int8", 0.01)])
def test_other_optimisers_and_compressors_work_as_without_it(kind, limit, pool):
    assert max(pool.run(compare_with_unbalanced, kind)) < limit


def run_islands(rank, kind, method):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("machines", "island"))
    model = make_model()
    if kind == "ddp":
        model = DistributedDataParallel(model, process_group=mesh.get_group("island"))
    else:
        fully_shard(model, mesh=mesh["island"])
    script = Script(method, model=model, loader=make_loader(workers=1))
    script.max_norm = None
    script.run_until(10).optimizer.close()
    tensors = [p.full_tensor() if kind == "fsdp" else p for p in model.parameters()]
    found = nn.utils.parameters_to_vector(tensors).detach().numpy()
    if method == "allreduce":
        expected = train_with_ddp(list_plain_samples(10), max_norm=None)
        np.testing.assert_allclose(found, expected, rtol=0, atol=1e-12)
    return script.counts, found


@pytest.mark.wide
@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
@pytest.mark.parametrize("method", ["allreduce", "async-allreduce"])
def test_the_ranks_of_a_machine_get_equal_counts(kind, method, pool):
    counts, models = zip(*pool.run(run_islands, kind, method), strict=True)
    assert counts[0] == counts[1]
    assert counts[2] == counts[3]
    assert sum(counts[0]) + sum(counts[2]) == 10 * 2 * K
    np.testing.assert_array_equal(models, [models[0]] * N)
    if method == "allreduce":
        assert (counts[0][-1], counts[2][-1]) == (7, 1)


# -- Ranks with their own data ---------------------------------------------------------------------


def train_on_own_data(rank):
    """All batches of a rank are equal, so a smaller share at full weight changes nothing."""
    rows = list(range(3 * rank, 3 * rank + 3))
    script = Script(loader=[make_data()[rows]])
    script.run_until(8).optimizer.close()
    expected = train_with_ddp([[rows] * K] * 8, script.max_norm)
    np.testing.assert_allclose(flatten(script.model), expected, rtol=0, atol=1e-12)
    return script.counts[-1]


def test_a_rank_with_its_own_data_keeps_its_full_weight(pool):
    assert pool.run(train_on_own_data) == [5, 5, 5, 1]


def clip_own_gradient(rank, method):
    loader, models = [make_data()[list(range(3 * rank, 3 * rank + 3))]], []
    for balance in None, "micro-batches":
        script = Script(method, loader=loader, balance=balance, topology="ring")
        script.max_norm = 0.5
        script.run_until(8).optimizer.close()
        models.append(flatten(script.model))
    np.testing.assert_allclose(*models, rtol=0, atol=1e-10)
    return script.counts[-1]


@pytest.mark.wide
@pytest.mark.parametrize("method", ["dsgd", "motef-auto(compressor=identity)"])
def test_with_gossip_a_script_clips_the_gradient_at_its_full_weight(method, pool):
    assert pool.run(clip_own_gradient, method) == [5, 5, 5, 1]


def close_gossip_twice(rank):
    """A forked loader would hang or crash if it collected gloo's connections as garbage."""
    scripts, counts = [], []
    for _ in range(2):
        scripts.append(Script("dsgd", topology="ring").run_until(2))
        scripts[-1].optimizer.close()
        counts.append(len(psutil.Process().net_connections()))
    assert 0 < counts[1] <= counts[0]


def test_closed_gossip_keeps_no_connections(pool):
    pool.run(close_gossip_twice)


def weigh_own_tokens(rank, method, options):
    """Each rank repeats one batch of another size, so its share must not change the model."""

    def train(micro_batches, step):
        optimizer = script.optimizer
        optimizer.zero_grad()
        tokens = optimizer.weigh_batch(sum(len(batch[0]) for batch in micro_batches))
        for index, (inputs, targets, _) in enumerate(micro_batches):
            with optimizer.no_sync() if index < len(micro_batches) - 1 else nullcontext():
                script.spend(slow_last(rank, step))
                ((script.model(inputs) - targets).square().sum() / tokens).backward()
        optimizer.step()

    loader, models = [make_data()[list(range(10 * rank, 11 * rank + 2))]], []
    for balance in None, "micro-batches":
        script = Script(method, loader=loader, balance=balance, **options)
        script.train = train
        script.run_until(8, without_deadlines).optimizer.close()
        models.append(flatten(script.model))
    np.testing.assert_allclose(*models, rtol=0, atol=1e-12)
    return script.counts[-1]


@pytest.mark.each(2)
@pytest.mark.parametrize("method", ["allreduce", "async-allreduce", "dsgd"])
def test_a_rank_with_its_own_data_keeps_the_weight_of_its_tokens(method, pool):
    options = {"topology": "ring"} if method == "dsgd" else {}
    assert pool.run(weigh_own_tokens, method, options) == [5, 5, 5, 1]


def resume_own_data(rank, stored):
    def start():
        data = make_data(20 + 3 * rank)
        sampler = DistributedSampler(data, num_replicas=1, rank=0)
        return Script(loader=DataLoader(data, 3, sampler=sampler))

    first = start().run_until(7)
    states = first.save_on_first_rank()
    second = start().load(stored or states).run_until(12)
    found = [rows for group in first.samples + second.samples for rows in group]
    loader, expected = start().loader, []
    for epoch in range(10):
        loader.sampler.set_epoch(epoch)
        expected += [batch[2].tolist() for batch in loader]
    assert found == expected[: len(found)]
    return len(found), states


def test_the_state_of_one_rank_has_the_place_of_each_in_its_own_data(pool):
    assert [count for count, _ in pool.run(resume_own_data, None)] == [56, 56, 56, 24]


@pytest.mark.wide
def test_such_a_state_of_format_4_continues(pool):
    """The file has the ``states`` that ``resume_own_data`` returned when that format was new."""
    stored = torch.load(Path(__file__).parents[2] / "compat/optimizer_states/format-4-balance.pt")
    assert stored[1]["offbeat"]["format"] == 4
    assert [count for count, _ in pool.run(resume_own_data, stored)] == [56, 56, 56, 24]


# -- async-allreduce -----------------------------------------------------------------------------


@contextmanager
def without_deadlines():
    """No gradient is late, however busy the machine is."""
    with (
        Clock.installed(),
        patch("offbeat.runtime.allreduce.deadlines.FIRST_STEPS", 10**9),
    ):
        yield


def run_asynchronously(rank, is_shared):
    rows = list(range(3 * rank, 3 * rank + 3))
    data = make_data(N * K * 3 * 4)  # whole batches, which async-allreduce weights as DDP does
    sampler = offbeat.SharedBatchSampler(data, 3)
    loader = DataLoader(data, batch_sampler=sampler) if is_shared else [data[rows]]
    found = []
    for method, balance in ("async-allreduce", "micro-batches"), ("allreduce", None):
        script = Script(method, slow_in_turn, loader, balance=balance)
        script.max_norm = None
        script.run_until(12, without_deadlines).optimizer.close()
        found.append(script)
    np.testing.assert_allclose(*(flatten(one.model) for one in found), rtol=0, atol=1e-12)
    return found[0].counts


@pytest.mark.each(2)
@pytest.mark.parametrize("is_shared", [True, False])
def test_async_allreduce_with_nobody_late_takes_the_same_steps(is_shared, pool):
    by_step = np.transpose(pool.run(run_asynchronously, is_shared)).tolist()
    assert (by_step[5], by_step[11]) == ([1, 5, 5, 5], [5, 1, 5, 5])


def run_with_surprises(rank, workers):
    data = make_data(N * K * 3 * 10)
    multiprocessing.current_process().daemon = False
    options = {"num_workers": workers, "multiprocessing_context": "fork"} if workers else {}
    loader = DataLoader(data, batch_sampler=offbeat.SharedBatchSampler(data, 3), **options)

    def slowdown(rank, step):
        return 12 if (rank, step) == (0, 10) else slow_last(rank, step)

    script = Script("async-allreduce", slowdown, loader)
    script.spend = lambda slowdown: time.sleep(0.025 * slowdown)
    script.run_until(20, nullcontext).optimizer.synchronize()
    by_step = Counter()
    for step, count in zip(script.steps, script.counts, strict=True):
        by_step[step] += count
    used = Counter(row for group in script.samples for rows in group for row in rows)
    return by_step, used, flatten(script.model)


@pytest.mark.wide
@pytest.mark.parametrize("workers", [0, 1])
def test_with_async_allreduce_a_stall_loses_no_sample(workers, pool):
    by_step, used, models = zip(*pool.run(run_with_surprises, workers), strict=True)
    assert sum(by_step, Counter()) == dict.fromkeys(range(20), N * K)
    assert sum(used, Counter()) == dict.fromkeys(range(N * K * 3 * 10), 2)
    np.testing.assert_array_equal(models, [models[0]] * N)


def run_on_skipping_clock(rank):
    """A micro-batch moves the rank's clock so far ahead that the machine's delays do not count."""

    def spend(slowdown):
        Clock.now_s += 20 * slowdown
        time.sleep(0.01 * slowdown)  # a round that would not wait for it can now end

    with patch.object(time, "monotonic", lambda read_s=time.monotonic: read_s() + Clock.now_s):
        script = Script("async-allreduce")
        script.spend = spend
        script.run_until(16, nullcontext).optimizer.synchronize()
        stats = script.optimizer.stats()
        script.optimizer.close()
    return script.counts, stats.late


@pytest.mark.wide
def test_with_async_allreduce_a_slow_rank_gets_less_and_is_in_time(pool):
    counts, late = zip(*pool.run(run_on_skipping_clock), strict=True)
    assert np.transpose(counts).tolist() == [[K] * N] * 2 + [[5, 5, 5, 1]] * 14
    assert late[0] == [0] * N


# -- On a GPU --------------------------------------------------------------------------------------


def run_on_gpu(rank, balance):
    with (
        simulate_cuda() as device,
        open_strict_group("cuda") as group,
        transfers.ignore_queued_copies(),
    ):
        model = make_model().to(GPU)
        script = Script(slowdown=slow_in_turn, model=model, group=group, balance=balance)
        script.max_norm = None  # on the simulated device, torch's clipping reads the norm
        script.run_until(2)
        before = device.bytes_to_host, device.synchronizations
        device.stream_waits = device.device_waits = 0
        script.run_until(12)
        waits = device.synchronizations - before[1] + device.stream_waits + device.device_waits
        moved = device.bytes_to_host - before[0]
        return script.counts, waits, moved / 10, device.pinned_sizes, flatten(model)


def test_on_a_gpu_only_the_speeds_go_to_the_host_which_does_not_wait(pool):
    counts, waits, moved, pinned, models = zip(*pool.run(run_on_gpu, "micro-batches"), strict=True)
    table_bytes = 2 * N * 8
    assert (set(waits), set(moved)) == ({0}, {table_bytes})
    assert pinned[0] == [table_bytes] * 2
    by_step = np.transpose(counts).tolist()
    assert (by_step[8], by_step[9]) == ([1, 5, 5, 5], [5, 1, 5, 5])  # three steps after the move
    expected = pool.run(lambda _: train_with_ddp(list_plain_samples(12), max_norm=None))
    np.testing.assert_allclose(models, expected, rtol=0, atol=1e-12)


def wait_on_the_stream(rank, compressor):
    """As on NCCL, a fast rank's stream stands still in each wait for the slow one."""

    def wait(request, timeout=None, wait=Request.wait):
        Clock.now_s += 0 if rank == N - 1 else 3 * K * FAST_S
        return wait(request)

    with (
        simulate_cuda(),
        open_strict_group("cuda") as group,
        patch.object(Request, "wait", wait),
        patch.object(gradients, "BUCKET_BYTES", 40),
    ):
        method = f"allreduce(compressor={compressor})"
        return Script(method, model=make_model().to(GPU), group=group).run_until(7).counts[-1]


@pytest.mark.each(2)
@pytest.mark.parametrize("compressor", ["int4", "bf16"])
def test_on_a_gpu_the_wait_for_a_compressed_bucket_does_not_count_as_work(compressor, pool):
    assert pool.run(wait_on_the_stream, compressor) == [5, 5, 5, 1]


def test_the_host_waits_only_for_events_that_are_a_whole_step_old():
    waited = []

    class Event:
        def __init__(self, enable_timing=False):
            self.step = step

        def record(self, stream):
            pass

        def synchronize(self):
            waited.append(step - self.step)

        def elapsed_time(self, end):
            return 4000.0

    with simulate_cuda(), patch.object(torch.cuda, "Event", Event):
        timer, reader = step_timer.CudaSpanTimer(torch.device(GPU)), balancing.DelayedReader()
        found = []
        for step in range(4):
            values = reader.advance()
            timer.start(2)
            found.append((values, timer.stop()))
            reader.start(torch.tensor([float(step)], device=GPU))
    assert found == [(None, None), (None, 2.0), ([0.0], 2.0), ([1.0], 2.0)]
    assert waited == [1, 1, 2, 1, 1, 2, 1, 1]


# -- What the user sees --------------------------------------------------------------------------


def observe_run(rank, folder):
    with collect_warnings() as warnings:
        script = Script()
        script.optimizer.log_to(folder)
        script.run_until(10).optimizer.synchronize()
        stats = script.optimizer.stats()
        script.optimizer.close()
    return warnings, stats.shares, len(stats)


def test_the_log_names_the_slow_rank_once_and_the_statistics_have_the_shares(pool, tmp_path):
    warnings, shares, lengths = zip(*pool.run(observe_run, tmp_path), strict=True)
    assert warnings[0] == [
        f"balance: rank 3 on {socket.gethostname()} takes 4.0 times as long for a micro-batch as "
        "the fastest rank. It now gets 1 of a step's 16, in place of 4."
    ]
    assert not any(warnings[1:])
    assert list(shares) == [[0.3, 0.3, 0.3, 0.1]] * N
    assert set(lengths) == {7}  # as a script of 0.5.0 may unpack it
    table = tabulate_machines(tmp_path, 10)[0]
    assert table["columns"][-1][0] == "share of batches %"
    assert [row[-1] for row in table["rows"]] == [30, 30, 30, 10]
    assert json.loads((tmp_path / "machines.json").read_text())["rank 3"]["batches"] == 16


def make_mistake(rank, mistake):
    script = Script()
    optimizer = script.optimizer
    with pytest.raises(offbeat.ConfigError) as error:  # noqa: PT012
        for micro_batches in optimizer.batches(script.loader, accumulate=K):
            for index, (inputs, _, _) in enumerate(micro_batches):
                is_local = index < len(micro_batches) - 1 and mistake != "no no_sync"
                with optimizer.no_sync() if is_local else nullcontext():
                    script.model(inputs).sum().backward()
                if mistake == "collective":
                    dist.all_reduce(torch.ones(1))
                if mistake == "step":
                    optimizer.step()
    return str(error.value)


@pytest.mark.parametrize(
    ("mistake", "text"),
    [
        ("no no_sync", "inside optimizer.no_sync()"),
        ("collective", "a collective call between two micro-batches"),
        ("step", "step() was called twice"),
    ],
)
def test_what_unequal_counts_would_break_is_refused_in_the_first_step(mistake, text, pool):
    assert all(text in error for error in pool.run(make_mistake, mistake))


def call_once_per_step(rank):
    script = Script()
    train = script.train

    def train_between_calls(micro_batches, step):
        dist.all_reduce(total := torch.tensor(len(micro_batches)))
        train(micro_batches, step)
        dist.all_reduce(total)
        assert total == N * N * K

    script.train = train_between_calls
    return script.run_until(4).counts[-1]


def test_a_collective_before_or_behind_the_micro_batches_is_allowed(pool):
    assert pool.run(call_once_per_step) == [5, 5, 5, 1]


def check_arguments(rank):
    with pytest.raises(offbeat.ConfigError, match='must be "micro-batches" or None'):
        Script(balance="batch")
    with pytest.raises(offbeat.ConfigError, match="does not average the ranks' gradients"):
        Script("async-diloco")
    with pytest.raises(offbeat.ConfigError, match="balance is None on rank 0"):
        Script(balance="micro-batches" if rank else None)
    script = Script()
    whole = torch.utils.data.BatchSampler(range(9), 3, drop_last=True)
    with pytest.raises(offbeat.ConfigError, match="already gives slow ranks less"):
        offbeat.BalancedBatchSampler(whole, script.optimizer)
    with collect_warnings() as warnings:
        for batch in script.optimizer.batches(script.loader):
            script.train([batch], 0)
    return warnings


def test_wrong_arguments_are_refused_and_a_step_without_accumulation_is_warned_of(pool):
    (warning,) = pool.run(check_arguments)[0]
    assert "nothing to divide" in warning


@pytest.mark.parametrize("counts", [[4, 4, 4], [1, 1, 10], [6, 1, 5], [2, 3, 1, 2], [1, 1]])
def test_each_slot_goes_to_one_node(counts):
    slots = [balancing.assign_slots(counts, node) for node in range(len(counts))]
    assert list(map(len, slots)) == counts
    assert sorted(np.concatenate(slots)) == list(range(sum(counts)))
