"""The all-reduce by parts on real ranks: alone, in a training loop, and on the torch engine."""

from contextlib import ExitStack
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.distributed as dist
from gossip_ranks import N, flatten, make_problem, save_and_load
from outer_reference import LOCAL_STEPS, LR
from quantised_reference import (
    CASES,
    PlainMean,
    assert_resumed_run_is_exact,
    train_allreduce,
    train_diloco,
    without_entry_scales,
)
from strict_group import open_strict_group, simulate_cuda
from torch import nn

import offbeat
from offbeat.algorithms.compression.contract import made
from offbeat.algorithms.compression.partition import Partition
from offbeat.runtime.allreduce import buckets
from offbeat.runtime.distributed.comm.partitioned import PartitionedMean
from offbeat.runtime.distributed.comm.transport import Transport
from offbeat.runtime.distributed.steppers import gradients

GPU = "cuda:1"
PLACES = ["host", "GPU with NCCL's rules", "GPU with gloo"]
OVERLAPPED = f"async-diloco(compressor=int4, step_counts={[[2, 2]] * N})"
ROTATED = "allreduce(compressor=rotated2)"


def open_place(stack, place):
    """Return the device and the group."""
    if place == "host":
        return "cpu", None
    stack.enter_context(simulate_cuda())
    return GPU, stack.enter_context(open_strict_group("cuda")) if "NCCL" in place else None


def average_vectors(rank, place, compressor, sizes):
    steps = torch.randn(3, N, sum(sizes), generator=torch.Generator().manual_seed(0))
    plain = PlainMean(compressor, sizes)
    expected = [rows.mean(0) if compressor == "identity" else plain(rows) for rows in steps]
    with ExitStack() as stack:
        device, group = open_place(stack, place)
        transport = Transport(group or dist.group.WORLD, torch.device(device), torch.float32)
        transport = transport.open_for_threads() if "gloo" in place else transport
        state = {}
        for step, rows in enumerate(steps):
            mean = PartitionedMean(transport, Partition(made(compressor), sizes, np.dtype("f4"), N))
            mean.restore(state)
            pending = mean.start(rows[rank].to(device), bytes([rank]) * step)
            found, headers = pending(), pending.headers
            state = mean.state()
            assert headers == [bytes([j]) * step for j in range(N)]
            assert found.device == torch.device(device)
            np.testing.assert_allclose(found.cpu().numpy(), expected[step], rtol=0, atol=1e-6)


@pytest.mark.each(4)
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(
    ("compressor", "sizes"),
    [("int4", [130, 7, 900]), ("int8", [3]), ("identity", [5]), ("bf16", [9])],
)
def test_all_ranks_get_the_plain_mean_and_all_headers(place, compressor, sizes, pool):
    pool.run(average_vectors, place, compressor, sizes)


@pytest.mark.wide
def test_millions_of_parameters(pool):
    pool.run(average_vectors, "host", "int4", [2_000_003, 10, 1_000_000])


class Loop:
    def __init__(self, rank, method, device="cpu", group=None, dtype=torch.float64):
        model, inputs, targets = make_problem()
        self.model = model.to(device, dtype)
        self.batch = inputs[rank].to(device, dtype), targets[rank].to(device, dtype)
        inner = torch.optim.AdamW(model.parameters(), lr=LR)
        steps = LOCAL_STEPS if "diloco" in method else 1
        with patch.object(gradients, "BUCKET_BYTES", 40):
            self.optimizer = offbeat.DistributedOptimizer(
                model, inner, method, local_steps=steps, group=group
            )

    def compute_loss(self):
        self.optimizer.zero_grad()
        return nn.functional.mse_loss(self.model(self.batch[0]), self.batch[1])

    def run(self, steps):
        for _ in range(steps):
            self.compute_loss().backward()
            self.optimizer.step()
        return (
            nn.utils.parameters_to_vector(self.model.parameters()).detach().cpu().double().numpy()
        )

    def save(self):
        return save_and_load([self.model.state_dict(), self.optimizer.state_dict()])

    def load(self, saved):
        self.model.load_state_dict(saved[0])
        self.optimizer.load_state_dict(saved[1])


def train_and_resume(rank, method, place, scales_entries=False):
    with ExitStack() as stack:
        if not scales_entries:
            stack.enter_context(without_entry_scales())
        arguments = rank, method, *open_place(stack, place)
        loop = Loop(*arguments)
        loop.run(7)
        saved = loop.save()
        whole = loop.run(9)
        loop = Loop(*arguments)
        loop.load(saved)
        np.testing.assert_array_equal(loop.run(9), whole)
        return whole


LOOPS = {
    "allreduce(compressor=int4)": lambda: train_allreduce("int4", 16, may_be_clipped=True),
    "diloco(allreduce=ring, momentum=0.5, compressor=int8, warmup_steps=4)": lambda: train_diloco(
        "int8", 7, [[4, 0]] * N, 4
    ),
    OVERLAPPED: lambda: train_diloco("int4", 4, [[2, 2]] * N),
    "allreduce(compressor=bf16)": lambda: train_allreduce("bf16", 16, may_be_clipped=True),
    ROTATED: lambda: train_allreduce("rotated2", 16),
    "allreduce(compressor=rotated1)": lambda: train_allreduce("rotated1", 16),
}


@pytest.mark.each(12)
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("method", LOOPS)
def test_a_loop_equals_the_plain_one_and_resumes_bitwise(method, place, pool):
    models = np.array(pool.run(train_and_resume, method, place))
    np.testing.assert_allclose(models.mean(0), LOOPS[method](), rtol=0, atol=1e-10)
    assert method == OVERLAPPED or (models == models[0]).all()


@pytest.mark.wide
def test_the_scales_of_small_entries_resume_bitwise_and_are_equal_on_all_devices(pool):
    method = "allreduce(compressor=int4)"
    models = np.array([pool.run(train_and_resume, method, place, True) for place in PLACES])
    assert (models == models[0, 0]).all()
    assert np.abs(models[0, 0] - LOOPS[method]()).max() > 1e-6


def resume_on_two_ranks(rank, method):
    loop = Loop(rank, method)
    loop.run(7)
    saved = loop.save()
    pair, _ = dist.new_subgroups(2)
    loop = Loop(rank, method, group=pair)
    loop.load(saved)
    before = loop.compute_loss().item()
    loop.run(9)
    return loop.compute_loss().item() - before


@pytest.mark.wide
@pytest.mark.parametrize("method", [*list(LOOPS)[:2], "async-diloco(compressor=int4)", ROTATED])
def test_a_state_loads_on_fewer_ranks(method, pool):
    assert sum(pool.run(resume_on_two_ranks, method)) < 0


def save_alone(rank, passes_group):
    loop = Loop(rank, OVERLAPPED, group=dist.group.WORLD if passes_group else None)
    for _ in range(8):
        loop.run(1)
        if rank == 0:
            loop.optimizer.state_dict()
        dist.barrier()
    loop.optimizer.close()
    return flatten(loop.model)


@pytest.mark.wide
@pytest.mark.parametrize("passes_group", [False, True])
def test_a_transfer_ends_while_the_other_scripts_wait_in_a_collective(passes_group, pool):
    expected = [train_diloco("int4", 2, [[2, 2]] * N)] * N
    np.testing.assert_allclose(pool.run(save_alone, passes_group), expected, rtol=0, atol=1e-10)


def train_by_the_clock(rank):
    loop = Loop(rank, "async-diloco(compressor=int4)")
    before = loop.compute_loss().item()
    loader = range(60)
    for _ in loader:
        for _ in loop.optimizer.batches(loader):
            loop.run(1)
    loop.optimizer.synchronize()
    anchor = loop.optimizer._replica.stepper.round.vectors.anchor
    loop.optimizer.close()
    return anchor, before, loop.compute_loss().item()


@pytest.mark.wide
def test_timed_rounds_keep_one_anchor(pool):
    anchors, before, after = map(np.array, zip(*pool.run(train_by_the_clock), strict=True))
    assert (anchors == anchors[0]).all()
    assert after.sum() < 0.9 * before.sum()


def overflow_once(rank):
    with without_entry_scales():
        loop = Loop(rank, "allreduce(compressor=int4)")
    scaler = torch.amp.GradScaler("cpu", 2.0**20, backoff_factor=2.0**-10)
    hook = loop.model[2].bias.register_hook(lambda g: g * torch.inf if rank == 1 else g)
    for _ in range(4):
        scaler.scale(loop.compute_loss()).backward()
        scaler.step(loop.optimizer)
        scaler.update()
        hook.remove()
    return flatten(loop.model)


def test_an_overflow_in_one_bucket_of_one_rank_leaves_no_trace(pool):
    expected = [train_allreduce("int4", 3, may_be_clipped=True)] * N
    np.testing.assert_allclose(pool.run(overflow_once), expected, rtol=0, atol=1e-10)


def train_with_scaler(rank, scale, growth):
    loop = Loop(rank, ROTATED, dtype=torch.float32)
    scaler = torch.amp.GradScaler("cpu", scale, growth_interval=growth)
    for step in range(12):
        before = flatten(loop.model).copy()
        factor = torch.inf if (rank, step) == (1, 5) else 1
        with loop.model[2].bias.register_hook(lambda g, factor=factor: g * factor):
            scaler.scale(loop.compute_loss()).backward()
        scaler.step(loop.optimizer)
        scaler.update()
        assert (flatten(loop.model) == before).all() == (step == 5)
    return flatten(loop.model)


def test_with_two_bits_all_ranks_skip_an_overflow_and_the_loss_scale_changes_nothing(pool):
    models = pool.run(train_with_scaler, 1.0, 1000) + pool.run(train_with_scaler, 2.0**20, 2)
    np.testing.assert_array_equal(models, [models[0]] * 2 * N)


def list_large_means(rank, method):
    """Return the steps whose mean gradient is large. One rank has an outlier in step 5."""
    loop, norms = Loop(rank, method), []

    def clip(*_):
        norms.append(nn.utils.clip_grad_norm_(loop.model.parameters(), 10.0))

    loop.optimizer.optimizer.register_step_pre_hook(clip)
    for step in range(12):
        (loop.compute_loss() * (1e8 if (rank, step) == (1, 5) else 1)).backward()
        loop.optimizer.step()
    loop.optimizer.close()
    return [step for step, norm in enumerate(norms) if norm > 10]


@pytest.mark.wide
@pytest.mark.parametrize("compressor", ["int4", "int8", "bf16", "rotated2"])
@pytest.mark.parametrize("method", ["allreduce", "async-allreduce"])
def test_a_clipped_spike_spoils_one_step(method, compressor, pool):
    by_rank = pool.run(list_large_means, f"{method}(compressor={compressor})")
    assert list(map(len, by_rank)) == [1] * N


def freeze_a_layer(rank, method, dtype):
    loop = Loop(rank, method, dtype=dtype)
    before = loop.run(8)
    loop.model[2].requires_grad_(False)
    return loop.run(12) - before


@pytest.mark.wide
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("method", [*list(LOOPS)[:2], ROTATED])
def test_the_errors_do_not_move_a_frozen_layer(method, dtype, pool):
    changes = np.array(pool.run(freeze_a_layer, method, dtype))
    assert (changes == changes[0]).all()
    assert changes[0, :-14].any()
    assert not changes[0, -14:].any()


def count_traffic(rank):
    with simulate_cuda() as device, open_strict_group("cuda") as group:
        model = nn.Linear(256, 128).to(GPU)
        optimizer = offbeat.DistributedOptimizer(
            model, None, "allreduce(compressor=int8)", group=group
        )
        inputs = torch.ones(256, device=GPU)
        device.synchronizations = device.stream_waits = 0
        model(inputs).sum().backward()
        optimizer.step()
        assert device.synchronizations == device.stream_waits == 0
        return optimizer.bytes_sent


@pytest.mark.wide
def test_a_step_counts_its_bytes_and_never_waits_for_the_gpu(pool):
    assert sum(pool.run(count_traffic)) == 2 * (N - 1) * 257 * 130


def run_on_torch_engine(rank, method, folder):
    assert_resumed_run_is_exact(method, folder, "4 real", engine="torch")


@pytest.mark.wide
@pytest.mark.parametrize("method", CASES)
def test_the_torch_engine_equals_a_plain_loop(method, pool, tmp_path):
    pool.run(run_on_torch_engine, method, tmp_path)


def list_errors(optimizer):
    """Return what this rank has yet to send of each entry, in the units of a sender."""
    rounds = optimizer._replica.stepper.rounds
    owed = []
    for mean in reversed(rounds._gloo._transfers[0].means):
        state, partition = mean.state(), mean.reducer.partition
        blocks, part = state["sender"].clone(), partition.parts[dist.get_rank()]
        rows = slice(part.start // partition.format.nbytes, part.stop // partition.format.nbytes)
        blocks[rows] += N * state.get("owner", 0)
        owed.append(blocks)
    return torch.cat(owed).numpy()


def load_into_buckets(rank):
    """The state of one bucket has the form that 0.5.0 has stored for a model of any size."""
    loop = Loop(rank, "async-allreduce(compressor=int4)")
    loop.run(3)
    saved, before = loop.save(), list_errors(loop.optimizer)
    with patch.object(buckets, "BUCKET_BYTES", 40):
        loop = Loop(rank, "async-allreduce(compressor=int4)")
        assert len(loop.optimizer._replica.stepper.rounds._gloo._transfers[0].means) > 1
        loop.load(saved)
        assert np.abs(before).max() > 1e-4
        np.testing.assert_allclose(list_errors(loop.optimizer), before, rtol=0, atol=1e-15)
        loop.run(20)
        saved, expected = loop.save(), loop.run(9)
        loop = Loop(rank, "async-allreduce(compressor=int4)")
        loop.load(saved)
        np.testing.assert_array_equal(loop.run(9), expected)


def test_the_errors_of_a_state_without_buckets_load_whole_and_those_with_them_bitwise(pool):
    pool.run(load_into_buckets)


def load_states_of_different_steps(rank, method):
    with without_entry_scales() if method == ROTATED else ExitStack():  # it has scales for SGD too
        loop = Loop(rank, method)
    states = [(loop.run(12), loop.save())[1] for _ in range(2)]
    errors = [one[1]["param_groups"][0]["offbeat"][f"rank {rank}"][0] for one in states]
    assert any("scales" in one for one in errors[1]["errors"])
    errors[1]["errors"] = errors[rank % 2]["errors"]
    loop.load(states[1])
    return loop.run(3)


@pytest.mark.parametrize("method", ["allreduce(compressor=int4)", ROTATED])
def test_ranks_that_load_different_scales_still_decode_the_same_means(method, pool):
    models = pool.run(load_states_of_different_steps, method)
    np.testing.assert_array_equal(models, [models[0]] * N)


def add_short_tensors(rank):
    transport = Transport(dist.group.WORLD, torch.device("cpu"), torch.float32)
    return transport.start_short_sum(torch.tensor([1.0, 2.0**rank]))().tolist()


def test_a_short_sum_has_each_rank_once(pool):
    sums = pool.run(add_short_tensors)
    assert len(sums) > 2  # two ranks use the ring
    assert sums == [[len(sums), 2 ** len(sums) - 1]] * len(sums)
