"""Frames of rows with billions of entries. No test builds such a row."""

import struct
import tracemalloc

import numpy as np
import pytest

from offbeat.algorithms.compression import coding, decode
from offbeat.algorithms.compression.absmax import Reading, Steps
from offbeat.algorithms.compression.contract import CODECS, MAX_ENTRIES
from offbeat.algorithms.compression.identity import Dense
from offbeat.algorithms.compression.low_rank import Basis, Link
from offbeat.algorithms.compression.runs import Runs
from offbeat.algorithms.compression.sparse import Seeded, Sparse
from offbeat.core.catalog import find_modules, import_part
from offbeat.core.errors import PeerError

FLOAT32 = np.dtype(np.float32)
LENGTHS = [2**30 + 1, 2**31 + 5, 2**32 - 1, 2**32, 7 * 10**9, MAX_ENTRIES]


def make_values(k, dtype=np.float32):
    return Dense(np.arange(1, k + 1, dtype=dtype)[None])


def send(message):
    (frame,) = message.encode()
    assert len(frame) == message.nbytes
    received = decode([frame], message.d)
    assert (received.d, received.dtype) == (message.d, message.dtype)
    return received


def test_the_header_of_a_short_row_is_that_of_earlier_releases():
    assert Dense.head(np.dtype(np.float64), 2**30) == struct.pack("<BBBBI", 0xFB, 1, 0, 1, 2**30)


@pytest.mark.parametrize("d", LENGTHS)
@pytest.mark.parametrize("k", [1, 2, 3, 1000])
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_sparse_indices_survive(d, k, dtype):
    spread = np.sort(np.random.default_rng(k).choice(d, k, replace=False))
    for index in (spread, np.arange(d - k, d), np.arange(k)):
        received = send(Sparse(d, index[None], make_values(k, dtype)))
        np.testing.assert_array_equal(received.index[0], index)


@pytest.mark.parametrize("d", LENGTHS)
def test_a_seeded_subset_is_the_first_distinct_draws(d):
    seeds = np.array([7], np.uint64)
    draws = [int((word >> 11) * (2.0**-53 * d)) for word in coding.words(seeds, 600)[0].tolist()]
    received = send(Seeded(d, seeds, make_values(500)))
    assert received.index[0].tolist() == sorted(list(dict.fromkeys(draws))[:500])


def test_both_ways_to_draw_a_subset_agree_on_repeated_draws(monkeypatch):
    seeds = np.arange(3, dtype=np.uint64)
    expected = coding.subsets(seeds, 64_000, 1000)
    monkeypatch.setattr(coding, "MAX_SORTED", 0)
    np.testing.assert_array_equal(coding.subsets(seeds, 64_000, 1000), expected)


@pytest.mark.parametrize("d", LENGTHS)
def test_positions_of_ranges_and_matrices_survive(d):
    runs = [slice(3, 5), slice(d - 4, d)]
    assert send(Runs(d, runs, make_values(6))).runs == runs
    matrices = [(0, 4, 3), (d - 12, 4, 3)]
    assert send(Link(Basis(1, matrices, 2, d), make_values(12))).basis.matrices == matrices


@pytest.mark.parametrize("d", LENGTHS)
def test_an_eight_bit_frame_is_recognised_only_for_its_own_length(d):
    start = memoryview(Steps.head(FLOAT32, d) + bytes(5))
    assert Reading.fits(start, d, FLOAT32)
    assert not Reading.fits(start, d ^ 2**32, FLOAT32)


@pytest.mark.parametrize("expected", [1000, None])
def test_a_frame_for_a_longer_row_is_rejected_before_anything_is_allocated(expected):
    for number in find_modules("codec"):
        import_part("codec", number)
    frames = [cls.head(FLOAT32, d) + bytes(64) for cls in CODECS.values() for d in LENGTHS]
    frames += [Sparse(2**32 + 1000, np.array([[0]]), make_values(1)).encode()[0]]
    tracemalloc.start()
    try:
        for frame in frames:
            with pytest.raises(PeerError, match="d = "):
                decode([frame], expected)
        assert tracemalloc.get_traced_memory()[1] < 2**20
    finally:
        tracemalloc.stop()


def test_a_nested_message_cannot_be_longer_than_the_model():
    frame = Sparse.head(FLOAT32, 1000) + Seeded.head(FLOAT32, 2**32 + 10) + bytes(64)
    with pytest.raises(PeerError, match="at most 1000"):
        decode([frame], 1000)


def test_random_factors_cannot_be_much_larger_than_the_model():
    rows, count = 4096, 100  # a frame of 1 kB asks for 13 GB of factors
    matrices = np.array([(index * rows, rows, 1) for index in range(count)], "<u4")
    frame = Link.head(FLOAT32, rows * count) + struct.pack("<QII", 0, rows, count)
    with pytest.raises(PeerError, match="larger than the model"):
        decode([frame + matrices.tobytes()], rows * count)
