"""Compiled stages against NumPy: forced on the CPU, and by default on a real GPU."""

import logging
import threading

import numpy as np
import pytest
import torch
from devices import GPU
from torch._dynamo.utils import counters

from offbeat.algorithms.compression import COMPRESSORS, decode, row_stages
from offbeat.algorithms.compression.partition import Partition, PartReducer
from offbeat.algorithms.compression.rehearsal import draw_values, rehearse_all_reduce
from offbeat.core import fused
from offbeat.core.errors import ConfigError
from offbeat.core.fast_paths import reference_path
from offbeat.core.tensors import to_numpy
from offbeat.runtime.gossip.node.formulas import Formula, compute_together, join_pieces

FLOAT32 = np.dtype(np.float32)
DEVICES = [
    pytest.param("cpu", marks=pytest.mark.wide),
    pytest.param("cuda:0", marks=[GPU, pytest.mark.gpu]),
]
SIZES = [130, 0, 9001, 128 * 300, 1]
NODES, ROUNDS = 3, 23


@pytest.fixture(autouse=True)
def force_fusing(monkeypatch):
    monkeypatch.setenv(fused.FUSED_VARIABLE, "1")
    monkeypatch.setattr(fused, "_failed_devices", set())
    monkeypatch.setattr(fused, "LOADING_CALLS", 1)
    with reference_path(False):
        yield


def count_graphs():
    return counters["stats"]["unique_graphs"]


def draw(rng, d):
    return draw_values(rng, -(-d // 128), 128, FLOAT32)[:d]


def assert_same_bits(actual, expected):
    actual, expected = (
        np.nan_to_num(to_numpy(one), nan=1, posinf=1, neginf=1) for one in (actual, expected)
    )
    np.testing.assert_array_equal(actual.view(np.int32), expected.view(np.int32))


def measure_error(decoded, values):
    """Return the squared error relative to each run of 128 entries, in the mean over those."""
    decoded, values = (
        np.resize(one, (len(one) // 128, 128)).astype(float) for one in (decoded, values)
    )
    norms = np.square(values).sum(1)
    return np.mean(np.square(decoded - values).sum(1)[norms > 1e-40] / norms[norms > 1e-40])


def run_mixed_rounds(partition, device):
    """Yield the values and all nodes' results. Only node 0 is on the device, and fused."""
    nodes = [PartReducer(partition, node) for node in range(NODES)]
    rng = np.random.default_rng(0)

    def call(node, method, data, *arguments):
        with reference_path(node > 0 or device is None):
            given = torch.tensor(data, device=device) if device and not node else data
            return to_numpy(getattr(nodes[node], method)(given, *arguments)).copy()

    for number in range(ROUNDS):
        values = [np.concatenate([draw(rng, size) for size in SIZES]) for _ in nodes]
        values[1][200] = np.inf if number == 18 else 0
        factor = 1 / (1 + number % 3)
        sent = [call(node, "encode", one, factor) for node, one in enumerate(values)]
        parts = [np.concatenate([data[part] for data in sent]) for part in partition.parts]
        gathered = np.concatenate([call(j, "average_part", one) for j, one in enumerate(parts)])
        yield np.array(values) * factor, [call(node, "decode", gathered) for node in range(NODES)]
        assert len({node.dump_scales() for node in nodes}) == 1


@pytest.mark.parametrize(
    ("compressor", "is_adaptive"),
    [
        ("int4", True),
        ("int4", False),
        ("int8", True),
        ("rotated2", True),
        ("rotated2", False),
        ("rotated1", False),
    ],
)
@pytest.mark.parametrize("device", DEVICES)
def test_a_fused_node_decodes_the_bits_of_the_others(device, compressor, is_adaptive):
    form = COMPRESSORS.parse(compressor), SIZES, FLOAT32, NODES
    partition = Partition(
        *form,
        scales_entries=is_adaptive,
        may_be_clipped=True,
        list_fed_back=lambda: [not is_adaptive] * 3 + [False] * 2,
    )
    rehearse_all_reduce(partition, torch.device(device), partition.d, NODES, True, not is_adaptive)
    graphs, errors = count_graphs(), []
    rounds = zip(
        run_mixed_rounds(partition, device), run_mixed_rounds(partition, None), strict=True
    )
    for (values, means), (_, (plain, *_)) in rounds:
        exact = values.mean(0)
        assert_same_bits(means[0], means[1])
        assert np.isfinite(means[0]).all() == np.isfinite(exact).all()
        if compressor.startswith("int"):
            assert_same_bits(means[0], plain)
        if np.isfinite(exact).all():
            assert compressor == "rotated1" or not means[0][~values.any(0)].any()
            *found, blocks = (
                partition.split_blocks(one).ravel() for one in (means[0], plain, exact)
            )
            errors.append([measure_error(one, blocks) for one in found])
    fused_error, plain_error = np.median(errors, 0)
    assert fused_error == pytest.approx(plain_error, rel=0.1)
    assert graphs > 0
    assert (count_graphs(), fused._failed_devices) == (graphs, set())


@pytest.mark.parametrize("compressor", ["int4", "int8", "rotated1"])
@pytest.mark.parametrize("device", DEVICES)
def test_a_fused_message_has_the_wire_format_and_its_bits(device, compressor):
    encoder, graphs = COMPRESSORS.parse(compressor), None
    for d in 128 * 40, 200_001, 128 * 33 + 5:
        x, h, total = (draw(np.random.default_rng(seed), d) for seed in range(3))
        there = [torch.tensor(one, device=device) for one in (x, h, total)]
        (frame,) = encoder._compress_difference(*there[:2], np.random.default_rng(0)).encode()
        received = decode([frame], d)
        values = received.dense(there[0].device)
        received.add_to(there[2], 0.3)
        with reference_path():
            plain = encoder._compress_difference(x, h, np.random.default_rng(0))
            assert_same_bits(values, received.dense())
            assert_same_bits(there[2], total + 0.3 * received.dense())
            errors = [measure_error(one.dense(), x - h) for one in (received, plain)]
        assert frame == plain.encode()[0] or compressor == "rotated1"
        assert errors[0] == pytest.approx(errors[1], rel=0.01)
        graphs = graphs or count_graphs()
    assert (count_graphs(), fused._failed_devices) == (graphs, set())


@pytest.mark.parametrize("device", DEVICES)
def test_fused_formulas_have_the_bits_of_plain_arithmetic(device):
    graphs = None
    for d, rate in (1001, 0.1), (2**21 + 77, 0.37):
        g, m, v = np.random.default_rng(0).standard_normal((3, d), np.float32)
        old = [torch.tensor(one, device=device) for one in (m, v)]
        gradient = join_pieces(torch.tensor(g, device=device).split(d // 3))
        new_m = (1 - rate) * Formula(old[0]) + rate * gradient
        compute_together({new_m: old[0], Formula(old[1]) + new_m - Formula(old[0]): old[1]})
        expected = (1 - rate) * m + rate * g
        assert_same_bits(old[0], expected)
        assert_same_bits(old[1], v + expected - m)
        graphs = graphs or count_graphs()
    assert (count_graphs(), fused._failed_devices) == (graphs, set())


def halve(values, factor):
    return (values * factor,)


@pytest.mark.parametrize("device", DEVICES)
def test_nothing_that_a_script_changes_compiles_a_stage_again(device):
    def run(blocks=5, offset=0):
        memory = torch.ones(offset + 4 * blocks, device=device)
        values, out = memory[offset:].view(blocks, 4), memory.clone()[offset:].view(blocks, 4)
        fused.run_stage(halve, (values, 0.5 + offset), (out,))
        assert out.eq(0.5 + offset).all()

    run()
    graphs = count_graphs()
    run(1000, offset=1)
    run(1)
    contexts = (
        torch.no_grad(),
        torch.autocast(device[:4]),
        torch.device(device),
    )
    for context in contexts:
        with context:
            run()
    thread = threading.Thread(target=run)
    thread.start()
    thread.join()
    assert count_graphs() == graphs
    with torch.compiler.set_stance("force_eager"):
        run()
    torch.compiler.reset()
    for blocks in range(2, 20):
        run(blocks)
    assert (count_graphs(), fused._failed_devices) == (graphs + 1, set())


def average_once(compressor):
    partition = Partition(COMPRESSORS.parse(compressor), SIZES, FLOAT32, 1, scales_entries=True)
    rehearse_all_reduce(partition, torch.device("cpu"), partition.d, 1, has_owners=True)
    values = torch.from_numpy(draw(np.random.default_rng(0), partition.d))
    return PartReducer(partition, 0).average_all(values)


def damage_stage(monkeypatch, damaged, damage):
    """Let the array code stand for the compiled graphs, and spoil the results of one stage."""

    def compile_stage(stage):
        def write_results(arguments, outputs):
            fused.store_results(stage(*arguments), outputs)
            if stage is damaged:
                damage(*outputs)

        return write_results

    monkeypatch.setattr(fused, "_graphs", {})
    monkeypatch.setattr(fused, "_compile", compile_stage)


def fail(*outputs):
    raise RuntimeError("no C++ compiler\nand a second line")


def flip_last_bit(values, *others):
    values.view(torch.int32)[0, 0] ^= 1


WRONG = "gives other results"


@pytest.mark.parametrize(
    ("compressor", "stage", "damage", "reason"),
    [
        ("int4", row_stages.encode_values, fail, "(RuntimeError: no C++ compiler)"),
        ("int4", row_stages.decode_and_check, flip_last_bit, WRONG),
        ("int4", row_stages.decode_and_check, lambda _, overflow: overflow.zero_(), WRONG),
        ("int4", row_stages.encode_values, lambda rows, _: rows[:, 3].zero_(), WRONG),
        ("int4", row_stages.average_rows, lambda _, errors: errors.mul_(0.5), WRONG),
        ("int4", row_stages.update_scales, lambda _, peaks: peaks.zero_(), WRONG),
        ("rotated2", row_stages.decode_rows, flip_last_bit, WRONG),
        ("rotated2", row_stages.encode_values, lambda rows, _: rows[:, :4].zero_(), WRONG),
        ("rotated2", row_stages.average_rows, lambda rows, _: rows[:, -1].add_(1), WRONG),
        ("rotated2", None, None, None),
    ],
)
def test_after_a_failed_check_the_array_code_runs_and_one_line_says_why(
    compressor, stage, damage, reason, monkeypatch, caplog
):
    with reference_path():
        expected = average_once(compressor)
    damage_stage(monkeypatch, stage, damage)
    with caplog.at_level(logging.WARNING, "offbeat"):
        for _ in range(2):
            assert_same_bits(average_once(compressor), expected)
    assert [reason in line for line in caplog.messages] == ([True] if reason else [])


@pytest.mark.parametrize(("setting", "fuses"), [("", False), ("0", False), ("1", True)])
def test_the_cpu_is_fused_only_on_request(setting, fuses, monkeypatch):
    monkeypatch.setenv(fused.FUSED_VARIABLE, setting)
    assert fused.may_fuse(torch.empty(0)) == fused.may_fuse(np.empty(0)) == fuses


def test_an_unknown_setting_is_refused(monkeypatch):
    monkeypatch.setenv(fused.FUSED_VARIABLE, "yes")
    with pytest.raises(ConfigError, match='OFFBEAT_FUSED: "yes" is not a setting'):
        average_once("int4")
