"""DiLoCo in slices, in fragments and on the host; edits of a few rows; and gathered states."""

import copy
import io
import threading
import time
from contextlib import ExitStack
from unittest.mock import Mock, patch

import numpy as np
import psutil
import pytest
import torch
import torch.distributed as dist
from gossip_ranks import N, flatten, save_and_load
from script_loops import DILOCO, compute_loss, make_model, train
from strict_group import open_strict_group, simulate_cuda
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import offbeat
from offbeat.algorithms.compression import arrays, rotated
from offbeat.algorithms.gossip import ALGORITHMS
from offbeat.runtime.distributed.comm import transport
from offbeat.runtime.distributed.model import fragments
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.steppers.anchors import EditDetector
from offbeat.runtime.distributed.steppers.step_timer import CudaStepTimer
from offbeat.runtime.experiment.loop_memory import estimate_loop_memory
from offbeat.runtime.gossip.node import formulas

GPU = "cuda:1"
PAIRS = [[3, 2], [4, 0], [1, 1], [2, 3]]


def fix_counts(options=""):
    return f"async-diloco(step_counts={[[1, 1]] * N}, {options})"


def wrap(model, method, local_steps=6, **options):
    inner = torch.optim.AdamW(model.parameters(), lr=0.01, foreach=False)
    return offbeat.DistributedOptimizer(model, inner, method, local_steps=local_steps, **options)


def step_randomly(model, optimizer, steps):
    for step in steps:
        generator = torch.Generator().manual_seed(N * step + dist.get_rank())
        for p in model.parameters():
            p.grad = torch.randn(p.shape, generator=generator).to(p.device, p.dtype)
        optimizer.step()


# -- The results ---------------------------------------------------------------------------------


def train_mixed_model(method, count, device="cpu", resumes=False, **options):
    torch.manual_seed(0)
    convolution = torch.randn(5, 3, 2, 2).contiguous(memory_format=torch.channels_last)
    tensors = [torch.randn(99, 2).bfloat16(), convolution, torch.randn(()), torch.randn(9, 7).T]
    model = nn.ParameterList(tensor.to(device) for tensor in tensors)
    optimizer = wrap(model, method, 2 * count, fragments=count, **options)
    step_randomly(model, optimizer, range(9))
    if resumes:
        state = save_and_load(optimizer.state_dict())
        optimizer = wrap(model, method, 2 * count, fragments=count, **options)
        optimizer.load_state_dict(state)
    step_randomly(model, optimizer, range(9, 18))
    result = torch.cat([p.detach().cpu().float().reshape(-1) for p in model])
    optimizer.close()
    return result


def compare_layouts(rank, method, count):
    expected = train_mixed_model(method, count)
    with patch.object(fragments, "SLICE_ENTRIES", 29):
        assert train_mixed_model(method, count, resumes=True).equal(expected)
    with simulate_cuda(), open_strict_group("cuda") as group:
        for offload in [True] if "compressor" in method or "adam" in method else [True, False]:
            found = train_mixed_model(method, count, GPU, True, offload=offload, group=group)
            assert found.equal(expected)


COMPRESSORS = ["bf16", "int8", "topk(0.2)", "powersgd(1)"]
METHODS = [fix_counts(), DILOCO, "diloco(allreduce=ring, outer=adam)", fix_counts("warmup_steps=2")]
METHODS += [fix_counts(f"compressor='{one}'") for one in COMPRESSORS]


@pytest.mark.wide
@pytest.mark.parametrize("count", [3, 1])
@pytest.mark.parametrize("method", METHODS)
def test_slices_offloading_and_a_resume_change_no_bit(method, count, pool):
    pool.run(compare_layouts, method, count)


def train_fragments_by_hand(pair, rounds, momentum, is_equal):
    """Streaming DiLoCo on thirds of the model, with torch alone."""
    model = make_model()
    inner = torch.optim.AdamW(model.parameters(), lr=0.01)

    def advance(steps):
        train(model, [inner], steps)
        return parameters_to_vector(model.parameters()).detach()

    x = advance(0)
    parts = [slice(k * len(x) // 3, (k + 1) * len(x) // 3) for k in range(3)]
    anchors = [x[part].clone() for part in parts]
    outer = torch.optim.SGD(anchors, lr=0.7, momentum=momentum, nesterov=True)
    for k in range(rounds):
        part, anchor = parts[k % 3], anchors[k % 3]
        sent = advance(pair[0])[part]
        steps = min(k * sum(pair) + pair[0], 3 * sum(pair))
        weight = 1 / (steps - (k >= 3) * pair[1] / 2) if is_equal else steps
        update, total = weight * (anchor - sent), torch.tensor(steps)
        dist.all_reduce(update)
        dist.all_reduce(total)
        outer.zero_grad()
        anchor.grad = update * total / N**2 if is_equal else update / total
        outer.step()
        x = advance(pair[1])
        x[part] = anchor + (x[part] - sent) / 2
        vector_to_parameters(x, model.parameters())
    return flatten(model)


def compare_fragments(rank, weights):
    method = f"async-diloco(step_counts={PAIRS}, weights={weights})" if weights else DILOCO
    pair, momentum = (PAIRS[rank], 0.5) if weights else ([2, 0], 0.9)
    expected = train_fragments_by_hand(pair, 9, momentum, weights == "equal")
    model = make_model()
    optimizer = wrap(model, method, fragments=3)
    train(model, [optimizer], 9 * sum(pair))
    np.testing.assert_allclose(flatten(model), expected, rtol=0, atol=1e-10)
    assert weights or optimizer.bytes_sent == 3 * 2 * (N - 1) / N * expected.nbytes


@pytest.mark.each(3)
@pytest.mark.parametrize("weights", [None, "steps", "equal"])
def test_fragments_equal_a_plain_loop(weights, pool):
    pool.run(compare_fragments, weights)


def train_fragments_by_the_clock(rank, method):
    model, loader = make_model(), range(5)
    optimizer = wrap(model, method, fragments=3)

    def run(steps):
        for _ in range(steps):
            for _ in optimizer.batches(loader):
                time.sleep(0.002 if rank else 0.05)
                train(model, [optimizer], 1)
        with optimizer.averaged():
            return compute_loss(model).item()

    change = -run(0) + run(31)
    anchors = [one.vectors.anchor.copy() for one in optimizer._replica.stepper.round.fragments]
    model.load_state_dict(make_model(7).state_dict())
    optimizer.param_groups[0]["lr"] = 0.0
    run(20)
    np.testing.assert_allclose(flatten(model), flatten(make_model(7)), rtol=0, atol=1e-10)
    return change, anchors


@pytest.mark.wide
@pytest.mark.parametrize("method", ["async-diloco", DILOCO])
def test_fragments_keep_one_anchor_beside_a_straggler_and_follow_loaded_weights(method, pool):
    changes, anchors = zip(*pool.run(train_fragments_by_the_clock, method), strict=True)
    assert sum(changes) < 0
    np.testing.assert_equal(anchors, [anchors[0]] * N)


def make_mistakes(rank):
    for method, options, text in [
        (DILOCO, {"fragments": 4}, "multiple of 4"),
        (DILOCO, {"fragments": 0}, "at least 1"),
        (DILOCO, {"fragments": 99, "local_steps": 99}, "too few"),
        (DILOCO, {"offload": "cpu"}, "True, False or None"),
        (DILOCO, {"offload": rank == 0}, "offload is True on rank 0"),
        ("allreduce", {"offload": True, "local_steps": 1}, "no outer optimiser"),
    ]:
        with pytest.raises(offbeat.ConfigError, match=text):
            wrap(make_model(), method, **options)
    with simulate_cuda(), pytest.raises(offbeat.ConfigError, match="Leave offload out"):
        wrap(make_model().to(GPU), "async-diloco", offload=False)
    state = wrap(make_model(), DILOCO).state_dict()
    with pytest.raises(offbeat.ConfigError, match="fragments was 1"):
        wrap(make_model(), DILOCO, fragments=2).load_state_dict(state)


@pytest.mark.wide
def test_options_that_cannot_work_are_refused(pool):
    pool.run(make_mistakes)


def interrupt_round(rank):
    model = make_model()
    optimizer = wrap(model, DILOCO, 1)
    optimizer._replica.stepper.round.method.apply_global_mean = Mock(side_effect=KeyboardInterrupt)
    with pytest.raises(KeyboardInterrupt):
        train(model, [optimizer], 1)
    with pytest.raises(offbeat.ComputeError, match="middle of a round"):
        optimizer.state_dict()


@pytest.mark.wide
def test_a_half_applied_round_is_not_saved(pool):
    pool.run(interrupt_round)


# -- Memory --------------------------------------------------------------------------------------


def measure_peak(rank, method, options, dtype):
    with (
        simulate_cuda() as device,
        open_strict_group("cuda") as group,
        patch.object(fragments, "SLICE_ENTRIES", 2**14),
        patch.object(transport, "STAGED_ENTRIES", 2**14),
    ):
        model = nn.ParameterList([torch.ones(2**19, dtype=dtype, device=GPU)])
        model[0].grad = torch.ones_like(model[0])
        before = device.live_bytes
        inner = torch.optim.SGD(model.parameters(), foreach=False)
        optimizer = offbeat.DistributedOptimizer(
            model, inner, method, local_steps=4, group=group, **options
        )
        for _ in range(8):
            optimizer.step()
        if options["offload"]:
            with optimizer.averaged():
                state = optimizer.state_dict()
            optimizer.load_state_dict(state)
        peak = device.peak_bytes
        optimizer.close()
        return (peak - before) / 2**21, (device.live_bytes - before) / 2**21


@pytest.mark.each(10)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(
    ("method", "offload", "count", "models"),
    [
        (fix_counts(), False, 1, 4),
        (fix_counts(), False, 4, 3.25),
        (fix_counts(), True, 1, 0),
        (DILOCO, False, 1, 3),
        (DILOCO, True, 1, 0),
    ],
)
def test_the_gpu_holds_the_stated_models_and_a_few_slices(
    method, offload, count, models, dtype, pool
):
    options = {"offload": offload, "fragments": count}
    assert estimate_loop_memory(ALGORITHMS.parse(method), **options).gpu == models
    for peak, after_closing in pool.run(measure_peak, method, options, dtype):
        assert models <= peak < models + 10 / 32
        assert after_closing < 1 / 32


def measure_motef(rank, method, graph):
    """Return the models that MoTEF adds on the GPU between steps, and at its peak."""
    with (
        simulate_cuda() as device,
        open_strict_group() as group,
        patch.object(formulas, "DEVICE_SLICE_SIZE", 2**13),
        patch.object(arrays, "DEVICE_CHUNK", 2**13),
        patch.object(rotated, "DEVICE_PIECE", 2**13),
    ):
        model = nn.ParameterList(torch.ones(size, device=GPU) for size in (2**18 - 99, 99))
        for p in model:
            p.grad = torch.rand_like(p)
        before = device.live_bytes
        inner = torch.optim.SGD(model.parameters(), foreach=False)
        with offbeat.DistributedOptimizer(model, inner, method, graph, group=group) as optimizer:
            for _ in range(5):
                optimizer.step()
            return (device.live_bytes - before) / 2**20, (device.peak_bytes - before) / 2**20


@pytest.mark.each(4)
@pytest.mark.parametrize("method", ["motef-auto", "motef-auto(compressor=int1)"])
@pytest.mark.parametrize(("graph", "neighbours"), [("ring", 2), ("complete", 3)])
def test_motef_holds_eight_models_on_any_fixed_graph(method, graph, neighbours, pool):
    models = estimate_loop_memory(ALGORITHMS.parse(method), neighbours=neighbours).gpu
    assert models <= 10
    for held, peak in pool.run(measure_motef, method, graph):
        assert 8 <= held <= 8.75
        assert models - 0.75 <= peak <= models


@pytest.mark.parametrize(
    ("method", "graph", "vectors"),
    [("motef-pairs", None, 6), ("motef-auto(compressor=rotated1)", "one-peer-exponential", 15)],
)
def test_the_estimate_of_motefs_memory_follows_a_changing_graph(method, graph, vectors, pool):
    models = estimate_loop_memory(ALGORITHMS.parse(method), neighbours=2, is_fixed=False).gpu
    assert models == vectors + (1 if method == "motef-pairs" else 0.75)
    for _, peak in pool.run(measure_motef, method, graph):
        assert vectors <= peak <= models


def gather_state(rank, method, steps):
    def build():
        model = nn.ParameterList([torch.zeros(50_000), torch.zeros(50_000)])
        return model, wrap(model, method, steps)

    model, optimizer = build()
    for p in model:  # both get equal moments, which must stay separate tensors
        p.grad = torch.arange(50_000.0) - 1000 * rank
    for _ in range(3):
        optimizer.step()
    torch.save(optimizer.gather_state_dict(), file := io.BytesIO())
    dist.broadcast_object_list(saved := [file.getvalue()])
    fresh, resumed = build()
    resumed.load_state_dict(torch.load(io.BytesIO(saved[0])))
    step_randomly(model, optimizer, range(3))
    step_randomly(fresh, resumed, range(3))
    np.testing.assert_array_equal(flatten(fresh), flatten(model))
    return len(saved[0]) / 400_000


@pytest.mark.each(2)
@pytest.mark.parametrize(
    ("method", "steps", "models"), [(DILOCO, 2, 2 + 3 * N), ("async-allreduce", 1, 3)]
)
def test_a_gathered_state_has_once_what_the_ranks_share(method, steps, models, pool):
    assert models < pool.run(gather_state, method, steps)[0] < models + 0.5


def run_stages(rank, method, kind):
    machine, _ = dist.new_subgroups(2)
    closed, counts = [], []
    with ExitStack() as stack:
        if kind == "nccl":
            stack.enter_context(patch.object(dist, "get_backend_config", lambda _: "cpu:other"))
        for _ in range(3):
            model, loader = make_model(), range(5)
            if kind == "island":
                model = nn.parallel.DistributedDataParallel(model, process_group=machine)
            with wrap(model, method, 1, group=dist.group.WORLD) as optimizer:
                for _ in range(4):
                    for _ in optimizer.batches(loader):
                        train(model, [optimizer], 1)
            closed.append(optimizer)
            time.sleep(0.2)
            counts.append((psutil.Process().num_threads(), dist.get_pg_count()))
    assert threading.active_count() == 1
    assert counts == [counts[0]] * 3


@pytest.mark.wide
@pytest.mark.parametrize("kind", ["gloo", "nccl", "island"])
@pytest.mark.parametrize("method", ["async-diloco(compressor='topk(0.5)')", "async-allreduce"])
def test_closed_wrappers_add_no_group_and_no_thread(method, kind, pool):
    pool.restart()
    pool.run(run_stages, method, kind)


# -- Edits and clocks ----------------------------------------------------------------------------


def swap_and_restore(model, before):
    own = copy.deepcopy(model.state_dict())
    nn.init.zeros_(model[1])
    model.load_state_dict(own)


# Rows 1 to 8 have no sampled entry, and the last row fills no block.
EDITS = {
    "rows": (lambda model, _: nn.init.normal_(model[1][1:4]), {1}),
    "a row through .data": (lambda model, _: model[1].data[2].fill_(1), {1}),
    "exchanged rows": (lambda model, _: model[1].data[1:3].copy_(model[1].data[[2, 1]]), {1}),
    "the last entry": (lambda model, _: model[1].data[-1, -1].add_(1), {1}),
    "an entry of a bias": (lambda model, _: model[0].data[1].add_(1), {0}),
    "new memory": (lambda model, _: setattr(model[1], "data", 2 * model[1].data), {1}),
    "a tensor with gaps": (lambda model, _: model[2].data[0, 1].add_(1), {2}),
    "equal memory": (lambda model, _: setattr(model[1], "data", model[1].data.clone()), set()),
    "a swap": (swap_and_restore, set()),
    "rounding": (lambda model, _: model[1].data.mul_(1 + 1e-6), set()),
    "a step taken back": (lambda model, before: model[1].data[1:4].copy_(before[1:4]), set()),
}


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("name", EDITS)
def test_an_edit_of_any_entries_is_a_replacement_unless_it_is_part_of_a_step(name, dtype):
    torch.manual_seed(0)
    bias, rows, wide = (torch.randn(shape).to(dtype) for shape in (768, (5003, 96), (40, 40)))
    model = nn.ParameterList([bias, rows, wide[:, :30]])
    detector = EditDetector(LoopParameters(model))
    for _ in range(2):
        detector.begin_step()
        before = model[1].data.clone()
        for p in model:
            p.data.add_(torch.randn_like(p), alpha=0.01)
        detector.end_step()
    edit, replaced = EDITS[name]
    edit(model, before)
    assert detector.has_changed() or not replaced
    detector.begin_step()
    assert detector.take_replaced() == replaced


def test_the_host_does_not_wait_for_the_step_that_it_has_just_queued():
    ends_s, waited_s = [0, 50, 51, 53, 66, 70], iter([0, 0, 0, 0, 10, 10])
    events = [Mock(at=at, elapsed_time=lambda end, at=at: 1e3 * (end.at - at)) for at in ends_s]
    with patch.multiple(torch.cuda, Event=Mock(side_effect=events), current_stream=Mock()):
        timer = CudaStepTimer(waited_s.__next__, torch.device(GPU))
        found = [(timer.end_step(), event.synchronize.called) for event in events[1:]]
    assert found == [(50, True), (1, True), (1, False), (2, False), (3, False)]
