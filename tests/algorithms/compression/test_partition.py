"""The arithmetic of the all-reduce by parts."""

import tracemalloc

import numpy as np
import pytest
import torch
from devices import DEVICES, count_transfers, simulate_named_device  # noqa: F401
from quantised_reference import PlainMean, run_round

import offbeat
from offbeat.algorithms.compression import COMPRESSORS
from offbeat.algorithms.compression.partition import HOST_PIECE, Partition, PartReducer
from offbeat.algorithms.compression.row_formats import Coding
from offbeat.core.tensors import to_numpy

EACH_COMPRESSOR = pytest.mark.parametrize("compressor", ["int8", "int4", "bf16"])
SIZES = [130, 0, 256, 7, 384, 1]
# The relative error of the first mean of normal values: that of one rounding, times sqrt(2).
ERRORS = {"int8": 0.0092, "int4": 0.167, "bf16": 0.0024}


def make_reducer(compressor, sizes, n, dtype=np.float32, node=None):
    return PartReducer(Partition(COMPRESSORS.parse(compressor), sizes, np.dtype(dtype), n), node)


def draw(*shape, dtype=np.float32):
    return np.random.default_rng(0).standard_normal(shape, dtype)


def measure_error(found, expected):
    return np.linalg.norm(found - expected) / np.linalg.norm(expected)


@EACH_COMPRESSOR
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize(
    ("sizes", "n"), [(SIZES, 1), (SIZES, 3), (SIZES, 13), ([1], 9), ([5, 3], 2)]
)
def test_separate_nodes_and_all_at_once_equal_the_plain_reference(compressor, dtype, sizes, n):
    plain = PlainMean(compressor, sizes)
    together = make_reducer(compressor, sizes, n, dtype)
    nodes = [make_reducer(compressor, sizes, n, dtype, i) for i in range(n)]
    for values in draw(3, n, sum(sizes), dtype=dtype):
        expected = plain(values)
        np.testing.assert_array_equal(together.average_all(values), expected)
        sent = np.stack([node.encode(row) for node, row in zip(nodes, values, strict=True)])
        pairs = zip(nodes, together.partition.parts, strict=True)
        gathered = np.concatenate([node.average_part(sent[:, at].flatten()) for node, at in pairs])
        np.testing.assert_array_equal([node.decode(gathered) for node in nodes], [expected] * n)


@EACH_COMPRESSOR
@pytest.mark.parametrize("name", DEVICES)
def test_a_device_gives_the_same_means_without_a_transfer(compressor, name):
    on_host, on_device = (make_reducer(compressor, SIZES, 2) for _ in range(2))
    steps = draw(5, 2, sum(SIZES))
    steps.view(np.int32)[2, 1, 5] = 0x7FFFFFFF  # the NaN of CUDA
    for values in steps:
        tensor = torch.tensor(values).to(name)
        with count_transfers() as moved:
            mean = on_device.average_all(tensor)
        assert moved.bytes_moved == moved.synchronizations == 0
        np.testing.assert_array_equal(mean.cpu().numpy(), on_host.average_all(values))


@EACH_COMPRESSOR
@pytest.mark.parametrize(
    ("n", "d"), [(1024, 5001), pytest.param(3, 4_000_037, marks=pytest.mark.wide)]
)
def test_the_error_does_not_grow_with_the_nodes_or_the_model(compressor, n, d):
    values = draw(n, d)
    mean = make_reducer(compressor, [d], n).average_all(values)
    assert measure_error(mean, values.mean(0, float)) == pytest.approx(ERRORS[compressor], rel=0.1)
    np.testing.assert_array_equal(mean, PlainMean(compressor, [d])(values))


@EACH_COMPRESSOR
def test_errors_do_not_add_up_over_the_steps(compressor):
    values = draw(4, 1000)
    reducer = make_reducer(compressor, [1000], 4)
    mean = np.mean([reducer.average_all(values) for _ in range(100)], axis=0, dtype=float)
    assert measure_error(mean, values.mean(0)) < 1.2 * ERRORS[compressor] / 100


@pytest.mark.parametrize("n", [2, 7, 1024])
@pytest.mark.parametrize("sizes", [[100_003], [50257 * 96, *[96 * 96, 96, 10] * 12]])
@pytest.mark.parametrize(("compressor", "saving"), [("int8", 3.9), ("int4", 7.7), ("bf16", 2)])
def test_it_saves_as_much_at_any_number_of_nodes(compressor, saving, sizes, n):
    partition = make_reducer(compressor, sizes, n).partition
    assert saving * sum(map(partition.count_sent_bytes, range(n))) <= 2 * (n - 1) * 4 * sum(sizes)


def test_a_small_gradient_beside_a_large_one_keeps_its_precision():
    values = draw(4, 200)
    values[:, 150:] *= 1e-9
    mean = make_reducer("int4", [150, 50], 4).average_all(values)
    assert measure_error(mean[150:], values.mean(0)[150:]) < 0.25


@EACH_COMPRESSOR
def test_an_entry_that_is_zero_on_all_nodes_has_the_mean_zero(compressor):
    reducer = make_reducer(compressor, [500], 3)
    first, second = draw(2, 3, 500)
    reducer.average_all(100 * first)
    second[:, 100:300] = 0
    assert not reducer.average_all(second)[100:300].any()


@EACH_COMPRESSOR
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("bad", [np.nan, -np.nan, np.inf, -np.inf])
def test_an_overflow_reaches_the_mean_and_leaves_no_error(compressor, dtype, bad):
    reducer = make_reducer(compressor, SIZES, 3, dtype)
    first, second = draw(2, 3, sum(SIZES), dtype=dtype)
    first[1, 129] = bad
    assert not np.isfinite(reducer.average_all(2**16 * first)[129])
    np.testing.assert_array_equal(reducer.average_all(second), PlainMean(compressor, SIZES)(second))


@EACH_COMPRESSOR
@pytest.mark.parametrize("name", [None, *DEVICES])
@pytest.mark.parametrize("spike", [1e4, 1e9])
def test_a_spike_leaves_nothing_in_later_means_that_may_be_clipped(compressor, name, spike):
    form = COMPRESSORS.parse(compressor), SIZES, np.dtype("f4"), 3
    nodes = [PartReducer(Partition(*form, may_be_clipped=True), i) for i in range(3)]
    plain = PlainMean(compressor, SIZES, may_be_clipped=True)
    steps = draw(4, 3, sum(SIZES))
    steps[1, 2] *= spike
    steps[2, :, :386] = 0  # as for rare tokens, whose errors wait
    for values in steps:
        rows = values if name is None else torch.tensor(values).to(name)
        mean = to_numpy(run_round(nodes, rows)[0])
        np.testing.assert_array_equal(mean, plain(values))
        assert measure_error(mean, values.mean(0)) < 0.5


@pytest.mark.parametrize(("n", "node"), [(3, 0), (3, 1), (2, 0)])
def test_only_the_same_node_takes_over_saved_errors(n, node):
    values = draw(500)
    saved = make_reducer("int4", [500], 3, node=0)
    fresh = saved.encode(values)
    state = saved.state()
    continued = saved.encode(values)
    restored = make_reducer("int4", [500], n, node=node)
    restored.restore(state)
    np.testing.assert_array_equal(
        restored.encode(values), continued if (n, node) == (3, 0) else fresh
    )


@EACH_COMPRESSOR
@pytest.mark.parametrize("factor", [1.0, 0.3])
def test_tensors_that_straddle_the_pieces_equal_the_plain_reference(compressor, factor):
    sizes = [HOST_PIECE - 1, 3, 2 * HOST_PIECE, 5, HOST_PIECE + 77]
    plain = PlainMean(compressor, sizes)
    nodes = [make_reducer(compressor, sizes, 3, node=i) for i in range(3)]
    for values in draw(2, 3, sum(sizes)):
        values[:, 1000:2000:3] = 0
        values.flags.writeable = False
        expected = plain(factor * values)
        np.testing.assert_array_equal(run_round(nodes, values, factor), [expected] * 3)


@pytest.mark.parametrize("compressor", ["identity", "bf16", "int4"])
@pytest.mark.parametrize("present", [[], [1], [0, 2]])
def test_a_missing_part_counts_as_zeros(compressor, present):
    first, second = (make_reducer(compressor, SIZES, 3, node=1) for _ in range(2))
    part = make_reducer(compressor, SIZES, 3).encode(draw(sum(SIZES)))[first.partition.parts[1]]
    zeros = np.concatenate([part if i in present else 0 * part for i in range(3)])
    found = first.average_parts([part if i in present else None for i in range(3)])
    np.testing.assert_array_equal(found, second.average_part(zeros))


@pytest.mark.parametrize("is_original_kept", [False, True])
def test_a_copy_rolls_a_round_back(is_original_kept):
    first, cancelled, second = draw(3, 2, sum(SIZES))
    plain = PlainMean("int4", SIZES)
    nodes = [make_reducer("int4", SIZES, 2, node=i) for i in range(2)]
    run_round(nodes, first)
    plain(first)
    kept, used = [node.copy() for node in nodes], nodes
    if is_original_kept:
        kept, used = used, kept
    run_round(used, cancelled)
    run_round(used, np.inf * cancelled)
    np.testing.assert_array_equal(run_round(kept, second)[0], plain(second))


@EACH_COMPRESSOR
@pytest.mark.parametrize("name", DEVICES)
def test_an_overflow_on_a_device_clears_the_errors_of_owners_on_the_host(compressor, name):
    first, second = draw(2, 3, sum(SIZES))
    first[1, 0] = np.inf
    nodes = [make_reducer(compressor, SIZES, 3, node=i) for i in range(3)]
    run_round(nodes, torch.tensor(first).to(name), device=name)
    assert not any(node.state()[role].any() for node in nodes for role in ("sender", "owner"))
    gathered = nodes[0].copy().encode(torch.tensor(second[0]).to(name))
    with count_transfers() as moved:
        nodes[0].copy().decode(gathered)
    assert moved.bytes_moved == moved.synchronizations == 0
    means = run_round(nodes, torch.tensor(second).to(name), device=name)
    np.testing.assert_array_equal(to_numpy(means[2]), PlainMean(compressor, SIZES)(second))


def test_a_round_allocates_little_besides_its_errors():
    sizes = [1021 * 1021, 1021] * 4
    values, out = draw(2, sum(sizes))
    reducer = make_reducer("int4", sizes, 4, node=0)
    reducer.encode(values)
    tracemalloc.start()
    try:
        reducer.decode(reducer.encode(values, 0.3), out)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 0.3 * values.nbytes  # the bytes are 0.13 of them


@pytest.mark.parametrize("name", ["bf16", "int8", "int4"])
def test_a_format_rounds_blocks_as_it_decodes_them(name):
    partition = Partition(COMPRESSORS.parse(name), [130, 7], np.dtype("f4"), 1)
    values = np.sin(np.arange(137, dtype="f4"))
    rows, rounded = partition.format.encode(partition.split_blocks(values), Coding())
    np.testing.assert_array_equal(rounded, partition.format.decode(rows, Coding()))
    reducer = PartReducer(partition, 0)
    mean = reducer.decode(reducer.encode(values))
    np.testing.assert_array_equal(rounded, partition.split_blocks(mean))


@pytest.mark.parametrize(
    ("method", "work"),
    [
        ("allreduce(lr=0.1, compressor=int4)", "local-steps(steps=1, clip=1.0)"),
        ("async-allreduce(lr=0.1, compressor=int4, max_grad_norm=1.0)", None),
    ],
)
def test_a_simulated_run_takes_one_clipped_step_for_a_spike(method, work):
    inputs, targets = torch.tensor(draw(64, 50)), torch.zeros(64, 1)
    targets[5] = 1e12
    model = torch.nn.Linear(50, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    data = torch.utils.data.TensorDataset(inputs / 100, targets)
    task = offbeat.TorchTask(model, torch.nn.functional.mse_loss, data, batch=2, sampling="passes")
    result = offbeat.run(task, method, 2, work=work, stop={"steps": 16}, progress=False)
    assert np.linalg.norm(result.x) == pytest.approx(0.1, rel=0.01)
