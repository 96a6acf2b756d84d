"""Whole runs on simulated GPUs in the strict group: their results, reads and waits."""

import logging
import os
import time
from datetime import timedelta
from unittest.mock import Mock, patch

import numpy as np
import pytest
import torch
import torch.distributed as dist
from gossip_ranks import METHODS, N, Trainer, flatten, make_problem, supports
from outer_reference import (
    LOCAL_STEPS,
    LR,
    SETTINGS,
    VARIANTS,
    assert_equals_plain_loop,
    make_task,
    record_events,
    replay_events,
)
from strict_group import HostClock, StrictGroup, open_strict_group, open_strict_world, simulate_cuda
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import offbeat
from offbeat.runtime.distributed.comm import transport
from offbeat.runtime.distributed.comm.groups import find_timeout
from offbeat.runtime.distributed.steppers import consistency
from offbeat.runtime.engines.torch import job
from offbeat.workers.work.optimizers.step_length import SAMPLED_ENTRIES

GPU = "cuda:1"
ENGINE = f"torch(device='{GPU}')"
log = logging.getLogger("offbeat")


@pytest.fixture
def own_pool(pool):
    """Ranks whose default group a test may replace."""
    pool.restart()
    yield pool
    pool.restart()


class Loop:
    """One rank's model and optimiser; DistributedDataParallel if the ``method`` is None."""

    def __init__(self, rank, method, device=GPU, **options):
        model, inputs, targets = make_problem()
        self.model = model.to(device) if method else DistributedDataParallel(model)
        self.batch = inputs[rank].to(device), targets[rank].to(device)
        inner = self.optimizer = torch.optim.AdamW(model.parameters(), lr=LR)
        if method:
            self.optimizer = offbeat.DistributedOptimizer(model, inner, method, **options)

    def compute_gradient(self, factor=1):
        self.optimizer.zero_grad()
        loss = factor * nn.functional.mse_loss(self.model(self.batch[0]), self.batch[1])
        loss.backward()
        return loss

    def run(self, steps):
        for _ in range(steps):
            self.compute_gradient()
            self.optimizer.step()


# -- Reads from the device -----------------------------------------------------------------------

# Per round. A compressed channel reads all that it receives at once. To encode its own message it
# reads once with top-k, and two or three times with other compressors.
READS = dict.fromkeys([name for name in METHODS if name != "custom"], 0)
READS |= {"choco": 2, "deepsqueeze": 2, "motef": 4, "motef-vr": 4}
READS |= {"motef, AdamW": 5}  # and the last step's sample, for the measured factor of the rate
READS |= {"cedas": 3, "sparta": 3, "choco, overlapped": 4, "beer": 6}
READS |= {"noloco": 1, "slowmo": 1, "diloco": 2, "relaysgd": 2}  # they look for loaded weights


def count_reads(rank, name):
    with simulate_cuda() as device, open_strict_group("cuda") as group:
        trainer = Trainer(rank, name, "ring" if supports(name, "ring") else None, group, GPU)
        trainer.run(6)
        device.synchronizations = device.stream_waits = 0
        trainer.run(3 * METHODS[name][2])
        return device.synchronizations / 3, device.stream_waits + device.device_waits


@pytest.mark.each(39)
@pytest.mark.parametrize("name", READS)
def test_a_round_reads_from_the_device_only_what_the_host_must_know(name, pool):
    for reads, waits in pool.run(count_reads, name):
        assert reads == READS[name]
        assert reads or not waits


def count_host_bytes(rank, compressor):
    with simulate_cuda() as device, open_strict_group("cuda") as group:
        model = nn.Linear(256, 256, bias=False).to(GPU)
        adamw, method = (
            torch.optim.AdamW(model.parameters()),
            f"motef-auto(compressor={compressor})",
        )
        optimizer = offbeat.DistributedOptimizer(model, adamw, method, "ring", group=group)
        for _ in range(5):
            device.bytes_to_host = 0
            optimizer.zero_grad()
            model(torch.randn(4, 256).to(GPU)).square().mean().backward()
            optimizer.step()
        return device.bytes_to_host


def test_only_the_messages_of_motef_cross_to_the_host(pool):
    message_bytes = 256**2 * (1 / 8 + 4 / 128)
    for count in pool.run(count_host_bytes, "int1"):
        messages = count - 2 * 4 * SAMPLED_ENTRIES  # of V and M, for the length of the step
        assert 1 <= messages / (6 * message_bytes) < 1.15  # X and V: its own, and two neighbours'


def test_messages_of_four_bits_stay_on_the_gpu(pool):
    for count in pool.run(count_host_bytes, "int4"):
        assert count - 2 * 4 * SAMPLED_ENTRIES == 2 * 4  # whether X and V were finite


def step_with_closure(rank):
    with simulate_cuda() as device, open_strict_group("cuda") as group:
        loop = Loop(rank, "allreduce", group=group)
        device.synchronizations = device.stream_waits = 0
        loss = loop.optimizer.step(loop.compute_gradient)
        return device.synchronizations + device.stream_waits, loss.item()


@pytest.mark.wide
def test_a_closure_gets_the_mean_loss_without_a_read(pool):
    model, inputs, targets = make_problem()
    expected = nn.functional.mse_loss(model(inputs), targets).item()
    assert pool.run(step_with_closure) == [(0, pytest.approx(expected))] * N


# -- The transport's clock, errors and end -------------------------------------------------------


def use_transport(rank):
    with simulate_cuda() as device, open_strict_group("cuda") as group:
        link = transport.Transport(group, torch.device(GPU), torch.float32)
        queued_s = 1e6
        HostClock.current.skip(queued_s)  # the rank's own kernels
        link.barrier()
        assert link.waited_s < queued_s

        with pytest.raises(RuntimeError, match="device-side assert"), link.waiting_for(None):
            raise RuntimeError("CUDA error: device-side assert triggered")
        with pytest.raises(offbeat.ComputeError, match="NCCL error"), link.waiting_for(None):
            raise dist.DistBackendError("NCCL error")

        link.post_dense({rank ^ 1: [torch.ones(3, device=GPU)]}, [rank ^ 1], [3])
        device.stream_waits = 0
        transport._drain_at_exit()
        return len(StrictGroup.in_flight), device.stream_waits


@pytest.mark.wide
def test_own_work_and_errors_are_not_the_transports_and_the_exit_waits_for_the_gpu(own_pool):
    assert own_pool.run(use_transport) == [(0, 1)] * N


# -- Groups --------------------------------------------------------------------------------------


def gossip_between_machines(rank):
    dist.Backend.register_backend("like_nccl", dist.ProcessGroupGloo, devices=["cpu"])
    timeout = timedelta(hours=2)
    everyone = dist.new_group(backend="like_nccl", timeout=timeout)
    machine, _ = dist.new_subgroups(2)
    overlapped = "dsgd(order=combine-then-adapt)"
    warnings = []
    for method, ordered in [("dsgd", "0"), (overlapped, "0"), (overlapped, "1")]:
        model = DistributedDataParallel(nn.Linear(2, 1), process_group=machine)
        with (
            patch.dict(os.environ, NCCL_LAUNCH_ORDER_IMPLICIT=ordered),
            patch.object(log, "warning") as warn,
        ):
            optimizer = offbeat.DistributedOptimizer(model, None, method, "ring", group=everyone)
        group = optimizer._replica.transport.group
        assert (dist.get_backend(group), find_timeout(group)) == ("like_nccl", timeout)
        warnings.append("NCCL_LAUNCH_ORDER_IMPLICIT=1" in str(warn.call_args_list))
    return warnings


@pytest.mark.wide
def test_subgroups_keep_their_settings_and_an_unordered_overlap_is_reported(own_pool):
    assert own_pool.run(gossip_between_machines)[0] == [False, True, False]


# -- async-diloco --------------------------------------------------------------------------------

ASYNC = {
    "dense": VARIANTS["plain"],
    "bfloat16": ("async-diloco(compressor=bf16)", VARIANTS["bfloat16"][1], 2e-2),
    "top-k": VARIANTS["top-k, warm-up"],
}


def train_epochs(rank, method):
    with open_strict_world() as device:
        loop = Loop(rank, method, local_steps=LOCAL_STEPS, group=dist.group.WORLD)
        replica = loop.optimizer._replica
        pacer, group = replica.stepper.pacer, replica.transport.group
        events = record_events(loop.optimizer)
        first, second = (loop.optimizer.epoch(range(length)) for length in (25, 5))

        def step_until(condition):
            while True:
                next(first)
                loop.run(1)
                if condition():
                    return

        step_until(lambda: not pacer.is_warming_up)
        with group.holding_back():
            step_until(lambda: pacer.is_sending)
            reads = device.synchronizations
            step_until(lambda: pacer.steps == 3)
            assert (device.synchronizations, device.device_waits) == (reads, 0)
            assert group in StrictGroup.in_flight.values()
        for batches in (first, second):
            for _ in batches:
                loop.run(1)
            dist.all_reduce(torch.ones(1, device=GPU))  # nothing is in flight between two epochs
        return events, flatten(loop.model)


@pytest.mark.wide
@pytest.mark.parametrize("variant", ASYNC)
def test_async_diloco_steps_while_its_transfer_is_held_and_equals_a_plain_loop(variant, own_pool):
    method, options, tolerance = ASYNC[variant]
    events, models = zip(*own_pool.run(train_epochs, method), strict=True)
    assert sum(one.count("step") for one in events) == (30 - options.get("warmup", 0)) * N
    np.testing.assert_allclose(models, replay_events(events, **options), rtol=0, atol=tolerance)


def train_beside_nccl(rank, method):
    """The strict default group fails if another one has work in flight, or a thread uses it."""
    with open_strict_world(), patch.object(log, "warning") as warn:
        loop = Loop(rank, method, local_steps=LOCAL_STEPS)
        events, loader = record_events(loop.optimizer), range(7)
        for step in range(30):
            for _ in loop.optimizer.batches(loader):
                time.sleep(0.3 if rank == step // 10 else 0.002)
                loop.run(1)
            if step % 10 == 9:
                dist.all_reduce(torch.ones(1, device=GPU))
        loop.optimizer.synchronize()
        assert "NCCL_LAUNCH" not in str(warn.call_args_list)
        return events, flatten(loop.model)


@pytest.mark.wide
@pytest.mark.parametrize("variant", ["dense", "top-k"])
def test_by_default_the_rounds_go_through_the_host_beside_the_scripts_nccl(variant, own_pool):
    method, options, tolerance = ASYNC[variant]
    events, models = zip(*own_pool.run(train_beside_nccl, method), strict=True)
    np.testing.assert_allclose(models, replay_events(events, **options), rtol=0, atol=tolerance)


def record_on_device(rank):
    with simulate_cuda() as device, open_strict_group("cuda") as group:
        loop = Loop(rank, "dsgd", topology="ring", group=group)
        loader = range(7)
        for step in range(41):
            for _ in loop.optimizer.batches(loader):
                loop.run(1)
                loop.optimizer.record(loss=torch.full((), float(step), device=GPU))
            assert "loss" in loop.optimizer.stats().means
            if step == 0:
                device.synchronizations = 0
        reads = device.synchronizations
        loop.optimizer.synchronize()
        return reads, loop.optimizer.stats().means["loss"]


@pytest.mark.wide
def test_recorded_values_leave_the_device_once_in_ten_steps(pool):
    assert pool.run(record_on_device) == [(4, np.mean(range(21, 41)))] * N


def count_async_reads(rank, compressor):
    with simulate_cuda() as device, open_strict_group("cuda") as group:
        method = f"async-diloco(compressor='{compressor}', step_counts={[[2, 2]] * N})"
        loop = Loop(rank, method, local_steps=4, group=group)
        loop.run(4)
        reads = []
        for _ in range(4):
            device.synchronizations = 0
            loop.run(1)
            reads.append(device.synchronizations)
        return reads


@pytest.mark.wide
@pytest.mark.parametrize(
    ("compressor", "sending", "applying"), [("identity", 1, 2), ("bf16", 1, 2), ("topk(20)", 2, 2)]
)
def test_async_diloco_reads_only_when_it_sends_and_applies(compressor, sending, applying, pool):
    assert pool.run(count_async_reads, compressor) == [[0, sending, 0, applying]] * N


# -- What a GPU notices late ---------------------------------------------------------------------


def train_with_empty_batches(rank):
    """Rank 0 misses the clipping of its first empty batch, and DDP is made to do the same."""
    empty_steps = (30, consistency.INTERVAL + 2) if rank == 0 else ()
    reference = Loop(rank, None, "cpu")
    for step in range(consistency.INTERVAL + 4):
        reference.compute_gradient(0 if step in empty_steps else 1)
        if step not in empty_steps[:1]:
            nn.utils.clip_grad_norm_(reference.model.parameters(), 0.1)
        reference.optimizer.step()
        if step + 1 == consistency.INTERVAL:
            for p, state in reference.optimizer.state.items():
                for tensor in (p.data, *state.values()):
                    dist.broadcast(tensor, 1)

    with simulate_cuda(), open_strict_group("cuda") as group, patch.object(log, "warning") as warn:
        loop = Loop(rank, "allreduce", group=group)
        for step in range(consistency.INTERVAL + 4):
            loop.optimizer.zero_grad()
            if step not in empty_steps:
                loop.compute_gradient()
            nn.utils.clip_grad_norm_(loop.model.parameters(), 0.1, foreach=False)
            loop.optimizer.step()
        return flatten(loop.model), flatten(reference.model), warn.call_count


@pytest.mark.wide
def test_an_empty_batch_with_clipping_is_repaired_at_the_next_check_and_then_at_once(pool):
    found, expected, warnings = zip(*pool.run(train_with_empty_batches), strict=True)
    assert sum(warnings) == 1
    np.testing.assert_allclose(found, [expected[0]] * N, rtol=0, atol=1e-10)


def load_in_mid_run(rank, at):
    """Return the model after a round with a load, and the mean of that round's plain steps."""
    with simulate_cuda(), open_strict_group("cuda") as group:
        loop = Loop(rank, "diloco(allreduce=ring)", local_steps=3, group=group)
        loop.run(3 + at)
        loop.model.load_state_dict(make_problem(seed=7)[0].state_dict())
        stepped = []
        inner = loop.optimizer.optimizer
        inner.register_step_post_hook(lambda *_: stepped.append(flatten(loop.model)))
        loop.run(3 - at)
        after_round = flatten(loop.model)
        loop.run(3)
        return stepped[2 - at], after_round, stepped[-1], flatten(loop.model)


@pytest.mark.wide
@pytest.mark.parametrize("at", [0, 1])
def test_diloco_starts_again_from_weights_that_were_loaded_in_mid_run(at, pool):
    local, anchors, next_local, final = map(
        np.array, zip(*pool.run(load_in_mid_run, at), strict=True)
    )
    assert np.abs(anchors - flatten(make_problem(seed=7)[0])).max() < 5 * LR
    np.testing.assert_allclose(anchors, [local.mean(0)] * N, rtol=0, atol=1e-12)
    first_nesterov_step = 0.7 * (1 + 0.9) * (anchors - next_local.mean(0))
    np.testing.assert_allclose(final, anchors - first_nesterov_step, rtol=0, atol=1e-12)


# -- The torch engine ----------------------------------------------------------------------------


def run_strictly(rank, method, options):
    with open_strict_world(), patch.object(job, "RankNode", Mock(wraps=job.RankNode)) as make_node:
        result = offbeat.run(make_task(), method, N, engine=ENGINE, **options)
        assert isinstance(make_node.call_args.args[1], StrictGroup)
        return result.x


@pytest.mark.wide
@pytest.mark.parametrize("name", ["dsgd, overlapped", "motef", "allreduce"])
def test_the_torch_engine_equals_the_simulator(name, own_pool):
    method = METHODS[name][0]
    options = {"stop": {"steps": 6}, "topology": None if name == "allreduce" else "ring"}
    expected = offbeat.run(make_task(), method, N, **options).x
    found = own_pool.run(run_strictly, method, options)
    np.testing.assert_allclose(found, [expected] * N, rtol=0, atol=1e-10)


@pytest.mark.wide
@pytest.mark.parametrize("variant", ["plain", "bfloat16", "top-k, warm-up"])
def test_async_diloco_on_the_torch_engine_equals_a_plain_loop(variant, own_pool, tmp_path):
    options = SETTINGS | {"stop": {"steps": 5}, "folder": tmp_path / "run"}
    own_pool.run(run_strictly, VARIANTS[variant][0], options)
    assert (
        len(assert_equals_plain_loop(offbeat.resume(tmp_path / "run", task=make_task()), variant))
        == 5
    )


def make_straggling_task(rank):
    class Model(nn.Linear):
        def forward(self, inputs):
            if torch.is_grad_enabled() and rank == N - 1:
                time.sleep(0.005 * len(inputs))
            return super().forward(inputs)

    torch.manual_seed(0)
    data = torch.utils.data.TensorDataset(torch.randn(256, 4), torch.randn(256, 2))
    return offbeat.TorchTask(Model(4, 2), nn.MSELoss(), data, workers=N, batch=32)


def balance_strictly(rank):
    with open_strict_world():
        options = {"engine": ENGINE, "balance": "batch", "stop": {"steps": 30}}
        result = offbeat.run(make_straggling_task(rank), "allreduce", N, **options)
        return result.facts["worker_samples"]


@pytest.mark.wide
def test_balance_cuts_the_batches_of_the_slow_rank(own_pool):
    *fast, slow = own_pool.run(balance_strictly)[0]
    assert slow < 0.7 * min(fast)


def calibrate_strictly(rank, engine, path):
    with open_strict_world():
        task = make_straggling_task(rank)
        offbeat.calibrate(
            task, "allreduce", engine=engine, seconds=0.1, passes=1, out=path, progress=False
        )


@pytest.mark.wide
@pytest.mark.parametrize("engine", [ENGINE, "torch"])
def test_calibrate_finds_the_slow_rank_of_a_task_on_any_device(engine, own_pool, tmp_path):
    own_pool.run(calibrate_strictly, engine, tmp_path / "fleet.toml")
    means = (tmp_path / "fleet.toml").read_text().split("mean=[")[1].split("]")[0]
    *fast, slow = map(float, means.split(","))
    assert slow > 2 * max(fast)


def run_on_one_gpu(rank):
    with (
        open_strict_world(),
        patch("socket.gethostname", lambda: f"machine-{rank // 2}"),
        patch.object(job, "RankNode", Mock(wraps=job.RankNode)) as make_node,
    ):
        offbeat.run(make_task(), "allreduce", N, engine=ENGINE, stop={"steps": 2})
        group = make_node.call_args.args[1]
        return group.name(), find_timeout(group) == find_timeout(dist.group.WORLD)


@pytest.mark.wide
def test_ranks_that_share_a_gpu_use_gloo_with_the_users_timeout(own_pool):
    assert own_pool.run(run_on_one_gpu) == [("gloo", True)] * N
