"""The all-reduce of ``rotated2`` and ``rotated1``: its rule, its noise, and its shared state."""

import numpy as np
import pytest
import torch
from devices import DEVICES, count_transfers, simulate_named_device  # noqa: F401
from plain_two_bits import PlainRotatedMean
from quantised_reference import run_round

import offbeat
from offbeat.algorithms.compression import COMPRESSORS
from offbeat.algorithms.compression.partition import Partition, PartReducer
from offbeat.core.errors import ConfigError, PeerError
from offbeat.core.tensors import to_numpy

BOTH = pytest.mark.parametrize("compressor", ["rotated2", "rotated1"])
SIZES = [130, 0, 256, 7, 384, 1]
ROUNDS = 24


def make_reducer(
    sizes, n, node=None, compressor="rotated2", dtype=np.float32, adapts=True, fed_back=()
):
    form = COMPRESSORS.parse(compressor), sizes, np.dtype(dtype), n
    return PartReducer(
        Partition(*form, scales_entries=adapts, list_fed_back=lambda: fed_back), node
    )


def make_nodes(compressor, n, dtype=np.float32):
    return [make_reducer(SIZES, n, i, compressor, dtype) for i in range(n)]


def draw_mixed(n, dtype=np.float32):
    """Return rounds with ordinary blocks, some of six decades, and some with rare entries."""
    rng = np.random.default_rng(0)
    values = rng.standard_normal((ROUNDS, n, sum(SIZES)))
    values[..., 130:300] *= 10 ** rng.uniform(-6, 0, 170)
    values[..., 500:700:3] *= rng.random((ROUNDS, n, 1)) < 0.2
    return values.astype(dtype)


@BOTH
def test_separate_nodes_and_all_at_once_equal_a_plain_loop(compressor):
    nodes, plain = make_nodes(compressor, 3, np.float64), PlainRotatedMean(compressor, SIZES, True)
    together, codes = make_reducer(SIZES, 3, None, compressor, np.float64), set()
    for values in draw_mixed(3, np.float64):
        codes.update(
            together.encode(values).reshape(-1, together.partition.format.nbytes)[:, -2] & 3
        )
        mean = together.average_all(values)
        np.testing.assert_allclose(mean, plain(values), rtol=1e-12)
        np.testing.assert_array_equal(run_round(nodes, values), [mean] * 3)
    assert codes == ({0, 1, 2} if compressor == "rotated2" else {0})
    assert {node.dump_scales() for node in nodes} == {together.dump_scales()}
    assert set(nodes[0].state()) == {"place", "scales"}


@pytest.mark.parametrize("adapts", [False, True])
def test_with_feedback_for_some_tensors_the_nodes_equal_a_plain_loop(adapts):
    fed_back = [True, False, False, True, True, False]
    nodes = [
        make_reducer(SIZES, 3, i, dtype="f8", adapts=adapts, fed_back=fed_back) for i in range(3)
    ]
    together = make_reducer(SIZES, 3, dtype="f8", adapts=adapts, fed_back=fed_back)
    plain = PlainRotatedMean("rotated2", SIZES, adapts, fed_back)
    for number, values in enumerate(draw_mixed(3, np.float64)):
        if number == 10:
            state, nodes[1] = nodes[1].state(), PartReducer(nodes[1].partition, 1)
            nodes[1].restore(state)
        mean = together.average_all(values)
        np.testing.assert_allclose(mean, plain(values), rtol=1e-12)
        np.testing.assert_array_equal(run_round(nodes, values), [mean] * 3)
    has_errors = nodes[0].state()["sender"].any(1)
    assert has_errors.tolist() == [True] * 2 + [False] * 2 + [True] * 4 + [False]


def test_with_feedback_the_errors_of_the_means_do_not_add_up():
    def measure(fed_back):
        reducer = make_reducer([1024], 4, adapts=False, fed_back=[fed_back])
        steps = np.random.default_rng(0).standard_normal((400, 4, 1024), np.float32)
        return np.linalg.norm(sum(reducer.average_all(one) - one.mean(0) for one in steps))

    assert measure(True) < measure(False) / 8  # without feedback they grow 20-fold


def test_with_feedback_an_entry_that_is_zero_on_all_nodes_stays_zero():
    rng, reducer = np.random.default_rng(0), make_reducer([512], 4, adapts=False, fed_back=[True])
    for _ in range(100):  # other entries in each round, which have errors left from earlier ones
        values = rng.standard_normal((4, 512), np.float32) * (rng.random((4, 512)) < 0.3)
        assert not reducer.average_all(values)[~values.any(0)].any()


@pytest.mark.parametrize("bad", [np.inf, np.nan])
def test_with_feedback_an_overflow_clears_the_errors(bad):
    nodes = [make_reducer(SIZES, 3, i, fed_back=[True] * len(SIZES)) for i in range(3)]
    steps = draw_mixed(3)
    steps[5, 1, 3] = bad
    for values in steps[:6]:
        means = run_round(nodes, values)
    assert not np.isfinite(means[0][3])
    assert not any(node.state()[role].any() for node in nodes for role in ("sender", "owner"))
    assert np.isfinite(run_round(nodes, steps[6])).all()


def measure_misses(compressor, zeros, adapts):
    """Return the noise of one mean and the error of 400, relative to a constant exact mean."""
    values = np.random.default_rng(0).standard_normal((4, 8, 128), np.float32)
    values[..., :zeros] = 0
    values = values.reshape(4, -1)
    reducer, exact = make_reducer([1024], 4, None, compressor, adapts=adapts), values.mean(0)
    misses = np.array([reducer.average_all(values) for _ in range(420)])[20:] - exact
    norms = np.linalg.norm(misses) / 400**0.5, np.linalg.norm(misses.mean(0))
    return np.array(norms) / np.linalg.norm(exact)


@pytest.mark.parametrize(("compressor", "most"), [("rotated2", 0.7), ("rotated1", 1.6)])
def test_the_mean_is_unbiased_within_sampling_error(compressor, most):
    noise, error = measure_misses(compressor, 0, adapts=False)
    assert noise < most
    assert error < 1.2 * noise / 400**0.5


def test_a_block_of_few_entries_has_a_bias_far_below_its_noise():
    noise, error = measure_misses("rotated2", 96, adapts=False)
    assert noise < 0.8
    assert error < noise / 10


@pytest.mark.parametrize("zeros", [0, 96])
def test_the_sizes_do_not_run_away_if_the_nodes_values_cancel_in_some_entries(zeros):
    assert measure_misses("rotated2", zeros, adapts=True)[0] < 5  # 75,000 without their floor


@pytest.mark.each(2)
@pytest.mark.parametrize("small", [1e-4, 1e-2, 1e-6])
def test_adam_learns_small_rows_beside_large_ones(small):
    def train(average):
        rng, weights = np.random.default_rng(0), torch.zeros(8, 16)
        truth, factors = rng.standard_normal((8, 16)), np.array([[1], [small]] * 4)
        optimizer = torch.optim.Adam([weights], 0.03, eps=1e-16)
        for _ in range(200):
            x = rng.standard_normal((4, 32, 16))
            misses = x @ (weights.numpy() - truth).T + rng.normal(0, 0.5, (4, 32, 8))
            gradients = (misses.swapaxes(1, 2) @ x * factors).reshape(4, -1).astype(np.float32)
            weights.grad = torch.tensor(average(gradients)).view(8, 16)
            optimizer.step()
        return np.mean((weights.numpy() - truth)[1::2] ** 2)

    assert train(make_reducer([128], 4).average_all) < 3 * train(lambda values: values.mean(0))


@pytest.mark.parametrize("width", [8, 32, 100])
def test_a_rare_row_stays_zero_and_spoils_no_neighbour(width):
    def measure_noise(has_rare_rows):
        rng, reducer, misses = np.random.default_rng(0), make_reducer([8 * width], 4), []
        for _ in range(200):
            values = rng.standard_normal((4, 8, width), np.float32)
            values[:, 1:] *= (rng.random((4, 7, 1)) < 0.01) * has_rare_rows
            mean = reducer.average_all(values.reshape(4, -1)).reshape(8, width)
            assert not mean[~values.any(0)].any()
            misses.append(np.linalg.norm(mean[0] - values[:, 0].mean(0)))
        return np.linalg.norm(misses)

    assert measure_noise(True) < 1.3 * measure_noise(False)


@pytest.mark.parametrize("step", [40, 41])  # with and without an update of the sizes
@pytest.mark.parametrize("entries", [1, 32, 100])
@pytest.mark.parametrize("spike", [1e4, 1e8, 1e25])
def test_a_spike_spoils_no_neighbour(spike, entries, step):
    steps = np.random.default_rng(0).standard_normal((60, 4, 128), np.float32)
    usual = np.array([*map(make_reducer([128], 4).average_all, steps)])
    steps[step, 1, :entries] *= spike
    reducer = make_reducer([128], 4)
    means, exact = np.array([reducer.average_all(values) for values in steps]), steps.mean(1)
    assert np.abs(means[step, entries:]).max() < max(5, 1e-8 * spike)
    assert np.abs(means[step, :entries]).max() > np.abs(exact[step]).max() / 3
    later = np.s_[step + 1 :, entries:]
    assert np.linalg.norm(means[later] - exact[later]) < 1.2 * np.linalg.norm(
        usual[later] - exact[later]
    )


@BOTH
def test_a_change_of_the_loss_scale_changes_only_the_exponents(compressor):
    fixed, scaled = (make_reducer(SIZES, 3, None, compressor) for _ in range(2))
    for number, values in enumerate(draw_mixed(3)):
        scale = 2.0 ** (7 * number % 40)
        expected = fixed.average_all(values) * scale
        np.testing.assert_array_equal(scaled.average_all(values * scale), expected)


@BOTH
@pytest.mark.parametrize("bad", [np.inf, -np.inf, np.nan])
def test_an_overflow_reaches_all_nodes_and_leaves_the_sizes_of_its_block(compressor, bad):
    nodes, steps = make_nodes(compressor, 3), draw_mixed(3)
    for values in steps[:5]:
        run_round(nodes, values)
    before = nodes[0].dump_scales()[8:136]
    steps[5, 1, 3] = bad
    for mean in run_round(nodes, steps[5]):
        assert not np.isfinite(mean[3])
        assert np.isfinite(mean[128:]).all()
    assert nodes[0].dump_scales()[8:136] == before
    assert np.isfinite(run_round(nodes, steps[6])).all()


@BOTH
@pytest.mark.parametrize("name", DEVICES)
def test_a_device_decodes_the_bits_of_the_host_and_moves_only_the_bytes(compressor, name):
    nodes, steps = make_nodes(compressor, 2), draw_mixed(2)
    steps.view(np.int32)[5, 0, 5] = 0x7FFFFFFF  # the NaN of CUDA
    for number, values in enumerate(steps):
        tensor = torch.tensor(values[0]).to(name)
        on_host = nodes[1].copy().encode(values[0])
        with count_transfers() as moved:
            on_device, mean = run_round(nodes, [tensor, values[1]])
        if number:  # the first round uploads the tables
            assert moved.bytes_to_host == moved.bytes_to_device == len(on_host)
        np.testing.assert_array_equal(to_numpy(on_device), mean)
        assert np.isfinite(mean).all() == (number != 5)
    assert nodes[0].dump_scales() == nodes[1].dump_scales()
    assert np.mean(to_numpy(nodes[0].encode(tensor)) == nodes[1].encode(values[0])) > 0.95


@BOTH
def test_a_node_that_joins_or_resumes_decodes_as_the_others(compressor):
    nodes, steps = make_nodes(compressor, 2), draw_mixed(3)
    for values in steps[:-1]:
        run_round(nodes, values[:2])
    resumed, joined = make_nodes(compressor, 2)[1], make_nodes(compressor, 3)[2]
    resumed.restore(nodes[1].state())
    joined.load_scales(nodes[0].dump_scales())
    larger = [node.change_nodes(joined.partition, i) for i, node in enumerate([nodes[0], resumed])]
    means = run_round([*larger, joined], steps[-1])
    together = make_reducer(SIZES, 3, None, compressor)
    together.load_scales(nodes[0].dump_scales())
    np.testing.assert_array_equal(means, [together.average_all(steps[-1])] * 3)
    with pytest.raises(PeerError, match="out of range"):
        joined.load_scales(bytes(8) + b"\xff" * (len(joined.dump_scales()) - 8))


@pytest.mark.parametrize(
    ("method", "options"),
    [
        ("choco", {"topology": "ring"}),
        ("asgrad", {}),
        ("async-diloco", {"work": "local-steps(steps=2)"}),
    ],
)
def test_other_methods_refuse_two_bits(method, options):
    with pytest.raises(ConfigError, match='rotated2 works only in "allreduce"'):
        offbeat.run(
            "quadratic(9)", f"{method}(compressor=rotated2)", 4, stop={"steps": 1}, **options
        )
