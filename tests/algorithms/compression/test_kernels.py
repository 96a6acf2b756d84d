"""The compiled loops give the bits of the array code, and never leave their arrays."""

import os
import subprocess
import sys
from collections import Counter
from itertools import product

import numba
import numpy as np
import pytest

from offbeat.algorithms.compression import (
    compiled,
    entry_scales,
    kernels,
    rotated_rows,
    row_formats,
)
from offbeat.algorithms.compression.absmax import Reading, Rounding
from offbeat.algorithms.compression.contract import decode, made
from offbeat.algorithms.compression.partition import HOST_PIECE, Partition, PartReducer
from offbeat.core.errors import ConfigError, PeerError
from offbeat.core.fast_paths import reference_path

FLOAT32 = np.dtype(np.float32)
FAMILIES = "levels", "signs", "rotated", "rows", "rotated_rows"
LOOPS = [f"{verb}_{one}" for verb in ("encode", "decode") for one in FAMILIES] + ["advance_sizes"]
NAMES = ["int4", "int8", "int1", "rotated1", "absmax(4, 1024)", "absmax(8, 6)"]


def install_counted(patch, loops):
    """Use these loops for all rows of ``MIN_ENTRIES``, and return the counts of their calls."""
    calls = Counter()

    def count(name):
        def call(*arguments):
            calls[name.partition("_")[0]] += 1
            return loops[name](*arguments)

        return call

    patch.setattr(compiled, "_loaded", {name: count(name) for name in loops})
    return calls


@pytest.fixture
def calls(monkeypatch):
    with reference_path(False):
        size = compiled.LOADING_ENTRIES
        loops = {name: compiled.load_loop(name, size, FLOAT32) for name in LOOPS}
        yield install_counted(monkeypatch, loops)


def draw_awkward(rng, d):
    """Return values whose blocks are ordinary, zero, denormal, huge, tied or of mixed sizes."""
    x = rng.standard_normal((-(-d // 128), 128))
    kinds = np.arange(len(x)) % 9
    x[kinds == 1] = 0
    x[kinds == 2] *= 1e-42
    x[kinds == 3] *= 1e37
    x[kinds == 4] = rng.integers(-14, 15, x[kinds == 4].shape) / 2
    x[kinds == 5] *= 10.0 ** rng.uniform(-30, 5, x[kinds == 5].shape)
    x[kinds == 6] *= rng.random(x[kinds == 6].shape) < 0.2  # with zeros of both signs
    x[kinds == 7] *= 10.0 ** -(np.arange(128) % 7)
    return x.reshape(-1)[:d].astype(np.float32)


def assert_same_bits(actual, expected):
    """A NaN's sign and payload depend on the processor and the order of operands."""
    actual, expected = (np.where(np.isnan(one), np.nan, one) for one in (actual, expected))
    np.testing.assert_array_equal(actual.view(np.int32), expected.view(np.int32))


def test_the_constants_are_those_of_the_array_code():
    for module, names in (
        (row_formats, "MAGNITUDE SMALLEST_NORMAL INFINITY"),
        (entry_scales, "EXPONENT MAX_BOOST BOOST_MASK READY"),
        (compiled, "BLOCK"),
        (rotated_rows, "DENSE MASKED SPIKY OUTER_LEVEL SPIKE OFFSET SMALL MIN_SCALE"),
        (rotated_rows, "TIE DROPPED MAX_CHANGE MAX_EIGHTHS COLUMN_SHIFTS"),
    ):
        for name in names.split():
            assert getattr(kernels, name) == getattr(module, name)


@pytest.mark.parametrize("d", [4096, 4097, 5003, 2**17 + 255])
@pytest.mark.parametrize("name", NAMES)
def test_messages_have_the_bits_of_the_array_code(calls, name, d):
    rng = np.random.default_rng(d)
    x, h, target = (draw_awkward(rng, d) for _ in range(3))

    def run():
        compressor, frames, vectors = made(name), [], []
        for message in (
            compressor.compress(x, np.random.default_rng(0)),
            compressor._compress_difference(x, h, np.random.default_rng(1)),
            compressor.compress(np.stack([x, h]), np.random.default_rng(2)),
        ):
            frames.append(message.encode())
            for one in message, decode(message.encode(), d):
                vectors.append(one.dense())
                for scale in 1.0, -1 / 3, 0.0:
                    vectors.append(np.broadcast_to(target, one.dense().shape).copy())
                    one.add_to(vectors[-1], scale)
        return frames, vectors

    with reference_path():
        expected_frames, expected_vectors = run()
    assert not calls
    frames, vectors = run()
    assert calls["encode"] == 4
    assert calls["decode"] >= 24
    assert frames == expected_frames
    for actual, expected in zip(vectors, expected_vectors, strict=True):
        assert_same_bits(actual, expected)


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf, 3e38])
@pytest.mark.parametrize("place", [0, 2000, -1])
@pytest.mark.parametrize("name", NAMES[:4])
def test_both_paths_refuse_what_is_not_finite(calls, name, place, bad):
    x, h = np.ones((2, 5003), np.float32)
    x[place], h[place] = bad, -3e38
    for is_reference in False, True:
        with reference_path(is_reference), np.errstate(over="ignore"):
            with pytest.raises(ConfigError, match=f"{name}.* not finite"):
                made(name)._compress_difference(x, h, np.random.default_rng(0))
            with pytest.raises(ConfigError, match=f"{name}.* not finite"):
                made(name).compress(x - h, np.random.default_rng(0))
    assert calls["encode"]


def test_a_frame_that_is_encoded_and_read_in_pieces_uses_the_loops(calls):
    x = draw_awkward(np.random.default_rng(0), 2**18 + 77)
    with reference_path():
        expected = made("int4").compress(x)
        values = expected.dense()
    (frame,) = Rounding(made("int4"), x).encode()
    reading = Reading(memoryview(frame), len(x), x.dtype)
    reading.upto(len(frame))
    assert [frame] == expected.encode()
    assert_same_bits(reading.row, values)
    assert calls == {"encode": 2, "decode": 2}


def run_all_reduces(name, sizes, rounds, **options):
    """Return all bytes, means and states of three nodes, with spikes and overflows."""
    rng, n = np.random.default_rng(1), 3
    partition = Partition(made(name), sizes, FLOAT32, n, **options)
    nodes = [PartReducer(partition, node) for node in range(n)]
    sent, vectors = [], []
    for number in range(rounds):
        if number % 2:  # then the new errors must not overwrite the old ones
            nodes = [node.copy() for node in nodes]
        values = np.stack([draw_awkward(rng, partition.d) for _ in nodes]).clip(-1e30, 1e30)
        values[:, 5 : 3000 if "rotated" in name else None : 17] = 0
        values[0, :300] *= 1e4 if number == 3 else 1
        if number in (6, 17):
            values[1, [9, 700, 2000, -1]] = np.nan, np.inf, -np.inf, 3.4e38
        data = [node.encode(x, 1 / (1 + number % 3)) for node, x in zip(nodes, values, strict=True)]
        present = [None if number == 8 and not place else one for place, one in enumerate(data)]
        means = [
            node.average_parts([None if one is None else one[part] for one in present])
            for node, part in zip(nodes, partition.parts, strict=True)
        ]
        sent += [one.tobytes() for one in (*data, *means)]
        for node in nodes:
            vectors += [one for role, one in node.state().items() if role in ("sender", "owner")]
            vectors.append(node.decode(np.concatenate(means)))
            sent.append(node.dump_scales())
    return sent, vectors


@pytest.mark.parametrize(
    ("sizes", "rounds"), [([9001, 1, 128, 0, 4099], 22), ([3 * HOST_PIECE + 1000, 77], 2)]
)
@pytest.mark.parametrize(
    ("name", "scales_entries", "may_be_clipped"),
    [
        *product(["int4", "int8"], [False, True], [False, True]),
        *product(["rotated2", "rotated1"], [False, True], [True]),
    ],
)
def test_all_reduces_have_the_bits_of_the_array_code(
    calls, name, scales_entries, may_be_clipped, sizes, rounds
):
    options = {"scales_entries": scales_entries, "may_be_clipped": may_be_clipped}
    with reference_path():
        expected_bytes, expected_vectors = run_all_reduces(name, sizes, rounds, **options)
    assert not calls
    sent, vectors = run_all_reduces(name, sizes, rounds, **options)
    assert min(calls["encode"], calls["decode"]) >= 9 * rounds
    assert [a == b for a, b in zip(sent, expected_bytes, strict=True)] == [True] * len(sent)
    for actual, expected in zip(vectors, expected_vectors, strict=True):
        assert_same_bits(actual, expected)


@pytest.mark.parametrize("is_adaptive", [False, True])
def test_two_bits_with_feedback_have_the_bits_of_the_array_code(calls, is_adaptive):
    sizes, flags = [9001, 1, 128, 0, 4099], [True, False, True, True, False]
    options = {
        "scales_entries": is_adaptive,
        "may_be_clipped": True,
        "list_fed_back": lambda: flags,
    }
    with reference_path():
        expected_bytes, expected_vectors = run_all_reduces("rotated2", sizes, 22, **options)
    sent, vectors = run_all_reduces("rotated2", sizes, 22, **options)
    assert calls["encode"] >= 9 * 22
    assert [a == b for a, b in zip(sent, expected_bytes, strict=True)] == [True] * len(sent)
    for actual, expected in zip(vectors, expected_vectors, strict=True):
        assert_same_bits(actual, expected)


@pytest.mark.parametrize("name", ["int4", "int8"])
def test_a_simulated_all_reduce_has_the_bits_of_the_array_code(calls, name):
    def run():
        rng = np.random.default_rng(2)
        reducer = PartReducer(Partition(made(name), [9001, 30], FLOAT32, 3, 0, True), None)
        values = (np.stack([draw_awkward(rng, 9031) for _ in range(3)]) for _ in range(4))
        return np.stack([reducer.average_all(one) for one in values])

    with reference_path():
        expected = run()
    assert_same_bits(run(), expected)
    assert calls["encode"] == 8


# -- Peers' frames -------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def checked_loops():
    """The loops with bounds checks, which raise IndexError."""

    return {
        loop.__name__: numba.njit(signatures, boundscheck=True, error_model="numpy")(loop)
        for loop, signatures in kernels.SIGNATURES.items()
    }


@pytest.fixture
def checked_calls(monkeypatch, checked_loops):
    with reference_path(False):
        yield install_counted(monkeypatch, checked_loops)


def damage(frame, rng):
    """Return the frame with other bytes, mostly in its headers, or with another length."""
    frame = bytearray(frame)
    kind = rng.integers(5)
    if kind == 0:
        return bytes(frame[: rng.integers(len(frame))])
    if kind == 1:
        return bytes(frame) + rng.bytes(rng.integers(1, 70))
    for place in rng.integers(len(frame) if kind == 2 else 22, size=rng.integers(1, 3)):
        frame[place] = rng.choice([0, 1, 2, 4, 8, 127, 128, 255, rng.integers(256)])
    return bytes(frame)


@pytest.mark.wide
@pytest.mark.parametrize("name", NAMES)
def test_a_damaged_frame_is_refused_or_decoded_as_by_the_array_code(checked_calls, name):
    rng, outcomes = np.random.default_rng(3), Counter()
    for d, count in (4097, 1500), (2**17 + 3, 100):
        (valid,) = made(name).compress(draw_awkward(rng, d), rng).encode()
        for _ in range(count):
            try:
                message = decode([damage(valid, rng)], d)
            except PeerError:
                outcomes["refused"] += 1
                continue
            outcomes["decoded"] += 1
            with reference_path():
                expected = message.dense()
            total = np.ones(d, message.dtype)
            message.add_to(total)
            assert_same_bits(message.dense(), expected)
            assert_same_bits(total, 1 + expected)
    assert min(outcomes["refused"], outcomes["decoded"], checked_calls["decode"]) > 200


@pytest.mark.wide
@pytest.mark.parametrize("scales_entries", [False, True])
@pytest.mark.parametrize("name", ["int4", "int8"])
def test_random_rows_are_averaged_and_decoded_as_by_the_array_code(
    checked_calls, name, scales_entries
):
    partition = Partition(made(name), [9001, 3], FLOAT32, 2, scales_entries=scales_entries)

    def run():
        rng, node, results = np.random.default_rng(4), PartReducer(partition, 1), []
        for _ in range(40):
            data = rng.integers(256, size=(3, partition.nbytes), dtype=np.uint8)
            part = node.average_parts(list(data[:2, partition.parts[1]]))
            results.append((part, node.decode(data[2])))
        return results

    with reference_path():
        expected = run()
    for (part, mean), (expected_part, expected_mean) in zip(run(), expected, strict=True):
        np.testing.assert_array_equal(part, expected_part)
        assert_same_bits(mean, expected_mean)
    assert checked_calls["encode"] == 40


@pytest.mark.wide
@pytest.mark.parametrize("name", [*LOOPS, "run_program"])
def test_a_loop_refuses_arrays_of_other_sizes_before_it_reads_them(checked_loops, name):
    loop, rng = checked_loops[name], np.random.default_rng(5)
    x, most, words = np.ones(256, np.float32), np.ones(2, np.float32), np.ones(8, np.uint32)
    codes, entries, rows = np.ones(128, np.uint8), np.ones(256, np.uint8), np.ones((2, 66), "u1")
    valid = {
        "encode_levels": (x, x, 128, 7, 2, codes, most),
        "decode_levels": (codes, most, 128, 7, 2, x, 1.0, True),
        "encode_signs": (x, x, words, most),
        "decode_signs": (words, most, x, 1.0, True),
        "encode_rotated": (x, x, x[:128], codes[:32], most),
        "decode_rotated": (codes[:32], most, x[:128], x, 1.0, True),
        "encode_rows": (x, 1.0, x, x, rows, True, entries, rows, True, True, True),
        "decode_rows": (rows, True, entries, True, x, True),
        "encode_rotated_rows": (
            x,
            1.0,
            x[:128],
            entries,
            0.1,
            True,
            np.ones((2, 34), "u1"),
            np.ones(2, bool),
            x,
            x.copy(),
            True,
        ),
        "decode_rotated_rows": (np.ones((2, 34), "u1"), x[:128], entries, x, True),
        "advance_sizes": (np.ones((2, 18), "u1"), 1, 16, entries),
        "run_program": (
            np.array([[code, 0, 1, 23] for code in range(6)]),
            (x, x, *np.ones((22, 100), np.float32)),
            2,
            np.ones(256),
            256,
        ),
    }[name]

    def vary(argument):
        if isinstance(argument, np.ndarray):
            shape = [
                rng.choice([0, 1, size - 1, size + 1, 2 * size, 130]) for size in argument.shape
            ]
            return np.ones(shape, argument.dtype)
        return int(rng.choice([-2, 0, 1, 2, 3, 64])) if type(argument) is int else argument

    refused = 0
    for _ in range(2000):
        arguments = [vary(one) if rng.random() < 0.25 else one for one in valid]
        try:
            loop(*arguments)
        except ValueError:
            refused += 1
    assert 200 < refused < 2000


# -- Loading -------------------------------------------------------------------------------------

SCRIPT = """
import sys, threading
import numpy as np
from offbeat.algorithms.compression import compiled
from offbeat.algorithms.compression.contract import made
from offbeat.algorithms.compression.partition import Partition, PartReducer

x = np.linspace(-1, 1, compiled.LOADING_ENTRIES, dtype=np.float32)
for name in "int4", "int8", "int1":
    made(name).compress(x[1:]).dense()
    made(name).compress(x.astype(float)).dense()
PartReducer(Partition(made("int4"), [len(x) - 128], x.dtype, 1), 0).average_all(x[None, 128:])
assert "numba" not in sys.modules
{before}
error = abs(made("int4").compress(x).dense() - x).max()
assert 0 < error <= 1 / 14 and threading.active_count() == 1
loops = compiled.load_kernels("levels", len(x), x.dtype)
print(loops and [sum(loop.stats.cache_hits.values()) for loop in loops])
"""


def run_script(before="", **variables):
    command = [sys.executable, "-c", SCRIPT.format(before=before)]
    with reference_path(False):
        environment = os.environ | variables
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return result


def test_short_rows_do_not_import_numba_and_long_ones_do_without_it():
    result = run_script("sys.modules['numba'] = None")
    assert result.stdout.strip() == "None"
    assert result.stderr.count("numba cannot be imported") == 1


@pytest.mark.wide
def test_the_loops_load_in_a_script_that_has_replaced_print():
    before = """
import builtins
show = print
builtins.print = lambda *values, **options: show("own", *values, **options)
"""
    result = run_script(before)
    assert result.stdout.startswith("own [")
    assert "numba" not in result.stderr


@pytest.mark.wide
def test_the_loops_are_cached_and_a_damaged_cache_is_ignored(tmp_path):
    hits = [run_script(NUMBA_CACHE_DIR=str(tmp_path)).stdout.strip() for _ in range(2)]
    for path in tmp_path.rglob("*.nbc"):
        path.write_bytes(b"damaged")
    hits.append(run_script(NUMBA_CACHE_DIR=str(tmp_path)).stdout.strip())
    assert hits == ["[0, 0]", "[1, 2]", "[0, 0]"]


@pytest.mark.wide
def test_the_loops_are_compiled_where_no_folder_is_writable():
    before = """
import os
def refuse(*arguments, **options):
    raise PermissionError("read-only")
os.makedirs = refuse
"""
    assert run_script(before).stdout.strip() == "[0, 0]"
