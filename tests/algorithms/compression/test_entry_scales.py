"""Finer steps for small entries: what they learn, and that all nodes agree on them."""

import numpy as np
import pytest
import torch
from devices import DEVICES, count_transfers, simulate_named_device  # noqa: F401
from quantised_reference import run_round

from offbeat.algorithms.compression import COMPRESSORS
from offbeat.algorithms.compression.entry_scales import EAGER_ROUNDS, UPDATE_PERIOD
from offbeat.algorithms.compression.partition import HOST_PIECE, Partition, PartReducer
from offbeat.core.errors import PeerError, StorageError
from offbeat.core.tensors import to_numpy

EACH_COMPRESSOR = pytest.mark.parametrize("compressor", ["int8", "int4"])
SIZES = [130, 0, 256, 7, 384, 1]
ROUNDS = EAGER_ROUNDS + 2 * UPDATE_PERIOD


def make_reducer(compressor, sizes, n, node=None, dtype=np.float32, scales_entries=True):
    layout = COMPRESSORS.parse(compressor), sizes, np.dtype(dtype), n
    return PartReducer(Partition(*layout, scales_entries=scales_entries), node)


def make_nodes(compressor, n, sizes=SIZES, dtype=np.float32):
    return [make_reducer(compressor, sizes, n, i, dtype) for i in range(n)]


def draw_uneven(rounds, n, sizes=SIZES, dtype=np.float32):
    """Return values whose sizes span six decades. A tenth of the entries are mostly zero."""
    rng, d = np.random.default_rng(0), sum(sizes)
    values = rng.standard_normal((rounds, n, d)) * 10 ** rng.uniform(-6, 0, d)
    values[..., ::10] *= rng.random((rounds, n, 1)) < 0.1
    return values.astype(dtype)


def train_linear(case, small, average):
    """Return the squared error that Adam leaves in the weights whose gradients are ``small``."""
    rng = np.random.default_rng(0)
    outputs, inputs = (8, 16) if case == "rows" else (16, 64)
    truth = torch.tensor(rng.standard_normal((outputs, inputs + 1)))  # the last column is the bias
    factors = torch.ones_like(truth)
    if case == "rows":
        factors *= torch.logspace(0, np.log10(small), outputs)[:, None]
        chosen = np.s_[-1, :-1]
    else:
        chosen = np.s_[::2, -1] if case == "bias" else np.s_[:, :8]
        factors[chosen] = small
    weights = torch.zeros_like(truth)
    optimizer = torch.optim.Adam([weights], lr=0.03, eps=1e-12)
    average = average([outputs * inputs, outputs])
    for step in range(200):
        x = rng.standard_normal((4, 32, inputs + 1))
        x[..., -1] = 1
        if case == "beside rare columns":
            x[..., 16:56] *= rng.random((4, 32, 40)) < 0.1 / 128
        x = torch.tensor(x)
        misses = x @ (weights - truth).T + torch.tensor(rng.normal(0, 0.5, (4, 32, outputs)))
        gradients = misses.mT @ x / 32 * factors
        scale = 2.0 ** (10 - step // 40 % 3) if case == "changing loss scale" else 1
        flat = torch.cat([gradients[..., :-1].flatten(1), gradients[..., -1]], 1)
        mean = torch.as_tensor(average((scale * flat).float().numpy())).double() / scale
        weights.grad = torch.cat([mean[:-outputs].view(outputs, -1), mean[-outputs:, None]], 1)
        optimizer.step()
    return (weights - truth)[chosen].square().mean().item()


@pytest.mark.each(21)
@EACH_COMPRESSOR
@pytest.mark.parametrize("small", [1e-4, 1e-6])
@pytest.mark.parametrize(
    "case", ["rows", "columns", "bias", "beside rare columns", "changing loss scale"]
)
def test_adam_learns_small_gradients_about_as_well_as_with_exact_means(compressor, small, case):
    def train(scales_entries):
        def make_average(sizes):
            return make_reducer(compressor, sizes, 4, scales_entries=scales_entries).average_all

        return train_linear(case, small, make_average)

    exact = train_linear(case, small, lambda sizes: lambda values: values.mean(0))
    assert train(True) < 3 * exact < train(False) / 30


@EACH_COMPRESSOR
def test_an_entry_that_wakes_up_is_not_clipped_and_coarsens_no_other(compressor):
    reducer = make_reducer(compressor, [1280], 1, 0)
    steps = draw_uneven(ROUNDS + 1, 1, [1280])[:, 0]
    for values in steps[:-1]:
        reducer.average_all(values)
    values = steps[-1]
    values[np.abs(steps).max(0).argsort()[:40]] = 1
    reducer.clear_errors()
    misses = np.abs(reducer.decode(reducer.encode(values)) - values).reshape(-1, 128)
    top = {"int8": 127, "int4": 7}[compressor]
    half_steps = np.abs(values).reshape(-1, 128).max(1) / top / 2
    assert (misses.max(1) <= 17 / 16 * half_steps).all()  # a step has four bits of mantissa


@EACH_COMPRESSOR
def test_errors_do_not_add_up_over_the_steps(compressor):
    values = np.random.default_rng(0).standard_normal((400, 4, 1000), np.float32)
    reducer = make_reducer(compressor, [1000], 4)
    misses = [reducer.average_all(one) - one.mean(0) for one in values]
    assert np.linalg.norm(np.sum(misses, 0)) < 2 * np.linalg.norm(misses[-1])  # 20 without feedback


@EACH_COMPRESSOR
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize(
    ("sizes", "n"),
    [
        (SIZES, 3),
        (SIZES, 13),
        ([1], 2),
        pytest.param([HOST_PIECE + 5, 300], 2, marks=pytest.mark.wide),
    ],
)
def test_separate_nodes_equal_all_at_once(compressor, dtype, sizes, n):
    nodes = make_nodes(compressor, n, sizes, dtype)
    together = make_reducer(compressor, sizes, n, None, dtype)
    for values in draw_uneven(ROUNDS, n, sizes, dtype):
        expected = together.average_all(values)
        np.testing.assert_array_equal(run_round(nodes, values), [expected] * n)
        assert not expected[~values.any(0)].any()
    assert {node.dump_scales() for node in nodes} == {together.dump_scales()}


@EACH_COMPRESSOR
@pytest.mark.parametrize("name", DEVICES)
def test_a_node_on_a_device_equals_one_on_the_host_and_moves_only_the_bytes(compressor, name):
    mixed, on_host = make_nodes(compressor, 2), make_nodes(compressor, 2)
    nbytes = make_reducer(compressor, SIZES, 2, scales_entries=False).partition.nbytes
    steps = draw_uneven(ROUNDS, 2)
    steps.view(np.int32)[5, 0, 5] = 0x7FFFFFFF  # the NaN of CUDA
    for values in steps:
        tensor = torch.tensor(values[0]).to(name)
        with count_transfers() as moved:
            means = run_round(mixed, [tensor, values[1]])
        assert (moved.bytes_to_host, moved.bytes_to_device) == (nbytes, nbytes)
        np.testing.assert_array_equal([*map(to_numpy, means)], run_round(on_host, values))
    assert len({node.dump_scales() for node in mixed + on_host}) == 1


@EACH_COMPRESSOR
@pytest.mark.parametrize("name", DEVICES)
def test_a_device_can_also_average_without_a_transfer(compressor, name):
    on_host, on_device = (make_reducer(compressor, SIZES, 2) for _ in range(2))
    for values in draw_uneven(ROUNDS, 2):
        tensor = torch.tensor(values).to(name)
        with count_transfers() as moved:
            mean = on_device.average_all(tensor)
        assert moved.bytes_moved == moved.synchronizations == 0
        np.testing.assert_array_equal(to_numpy(mean), on_host.average_all(values))


@EACH_COMPRESSOR
@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
def test_an_overflow_reaches_the_mean_and_leaves_no_error(compressor, bad):
    nodes, steps = make_nodes(compressor, 3), draw_uneven(12, 3)
    for values in steps[:10]:
        run_round(nodes, values)
    steps[10, 1, 129] = bad
    assert not np.isfinite(run_round(nodes, steps[10])[0][129])
    assert not any(node.state()[role].any() for node in nodes for role in ("sender", "owner"))
    assert np.isfinite(run_round(nodes, steps[11])).all()


@EACH_COMPRESSOR
@pytest.mark.parametrize("size", [1e-42, 1e-33, 1e36])
def test_it_rounds_values_at_both_ends_of_the_range(compressor, size):
    reducer = make_reducer(compressor, SIZES, 2)
    for index, values in enumerate(draw_uneven(ROUNDS, 2)):
        if index >= 12:
            values *= size
        if index == 12:
            reducer.clear_errors()
        miss = np.abs(reducer.average_all(values) - values.mean(0)).max()
        assert miss < max(np.abs(values).max(), 2.0**-125)


@EACH_COMPRESSOR
def test_a_missing_part_equals_zero_bytes_and_a_vector_of_zeros(compressor):
    nodes, steps = make_nodes(compressor, 2), draw_uneven(9, 2)
    for values in steps[:-1]:
        run_round(nodes, values)
    at = nodes[0].partition.parts[0]
    own, zeros = nodes[0].encode(steps[-1, 0])[at], nodes[1].encode(0 * steps[-1, 1])[at]
    means = [nodes[0].copy().average_parts([own, other]) for other in (None, 0 * zeros, zeros)]
    np.testing.assert_array_equal(means[1:], [means[0]] * 2)


@pytest.mark.each(4)
@pytest.mark.parametrize("name", [None, *DEVICES])
def test_copies_checkpoints_and_new_members_continue_exactly(name):
    def run(nodes, values):
        rows = values if name is None else torch.tensor(values).to(name)
        return [*map(to_numpy, run_round(nodes, rows))]

    steps = draw_uneven(ROUNDS, 3)
    straight, changed = make_nodes("int4", 3), make_nodes("int4", 3)
    for index, values in enumerate(steps):
        run([node.copy() for node in changed], values[::-1].copy())
        if index % 3 == 1:
            states, changed = [node.state() for node in changed], make_nodes("int4", 3)
            for node, state in zip(changed, states, strict=True):
                node.restore(state)
        np.testing.assert_array_equal(run(changed, values), run(straight, values))

    joined, fresh = make_nodes("int4", 2), make_nodes("int4", 2)
    for node in (joined[0], *fresh):
        node.load_scales(changed[0].dump_scales())
    joined[1] = changed[0].change_nodes(joined[0].partition, 1)
    joined[1].clear_errors()
    for values in steps[:5, :2]:
        np.testing.assert_array_equal(run(joined, values), run(fresh, values))


@pytest.mark.parametrize(("n", "has_scales"), [(3, True), (2, False), (4, False)])
def test_the_scales_of_a_state_fit_any_node_of_as_many(n, has_scales):
    nodes = make_nodes("int4", 3)
    assert nodes[0].dump_scales() == b""
    run_round(nodes, draw_uneven(1, 3)[0])
    restored = make_reducer("int4", SIZES, n, 1)
    restored.restore(nodes[0].state())
    assert restored.dump_scales() == (nodes[1].dump_scales() if has_scales else b"")
    nodes[0].restore({key: one for key, one in nodes[0].state().items() if key != "scales"})
    assert nodes[0].dump_scales() == b""


def test_invalid_scales_are_refused_and_change_nothing():
    reducer = make_reducer("int4", [1280], 1, 0)
    reducer.average_all(draw_uneven(1, 1, [1280])[0, 0])
    data = reducer.dump_scales()
    assert len(data) < 1.02 * 1280
    for bad in (data[:-1], data + b"0", data[:8] + b"\xff" * (len(data) - 8)):
        with pytest.raises(PeerError, match="scales"):
            reducer.load_scales(bad)
        with pytest.raises(StorageError, match="scales"):
            reducer.restore(reducer.state() | {"scales": np.frombuffer(bad, np.uint8)})
    assert reducer.dump_scales() == data
    with pytest.raises(PeerError, match="without scales"):
        make_reducer("int4", [1280], 1, 0, scales_entries=False).load_scales(data)
