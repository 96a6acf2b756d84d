"""``add_to`` and ``is_finite``: their memory use, unusual targets, and custom messages."""

import tracemalloc

import numpy as np
import pytest
import torch

from offbeat.algorithms.compression import COMPRESSORS, Message, decode
from offbeat.algorithms.compression.combine import Scaled, Sum
from offbeat.algorithms.compression.contract import Stack
from offbeat.algorithms.compression.identity import Dense
from offbeat.algorithms.compression.layerwise import Concatenated
from offbeat.algorithms.compression.runs import Runs
from offbeat.algorithms.compression.sparse import Seeded, Sparse
from offbeat.core.errors import ConfigError

SPARSE = [
    "topk(0.01)",
    "randk(0.01)",
    "threshold(2.6)",
    "compose(topk(0.01), qsgd(4))",
    "layerwise(topk(0.01))",
    "blocks(topk(0.01), 30000)",
    "contractive(randk(0.01, unbiased=true))",
    "induced(topk(0.005), randk(0.005, unbiased=true))",
]


class Constant(Message):
    """A user's message, which implements only the abstract methods."""

    sizes = np.array([8])

    def __init__(self, value):
        super().__init__(1, 3, np.dtype(np.float64))
        self.value = value

    def encode(self):
        return [np.float64(self.value).tobytes()]

    def _rows(self):
        return np.full((1, 3), self.value)


@pytest.mark.parametrize("text", SPARSE)
@pytest.mark.parametrize("n", [1, 2])
def test_sparse_messages_never_become_dense(text, n):
    rng = np.random.default_rng(0)
    x = rng.standard_normal((n, 400_000), np.float32)
    compressor = COMPRESSORS.parse(text).for_shapes([(100, 1000), (300, 1000)])
    message = decode(compressor.compress(x, rng).encode())
    expected = x + message.dense()
    decode(message.encode()).add_to(x.copy())  # NumPy imports some of its modules on first use
    tracemalloc.start()
    try:
        assert message.is_finite()
        message.add_to(x)
        assert tracemalloc.get_traced_memory()[1] < x.nbytes / 4
    finally:
        tracemalloc.stop()
    np.testing.assert_array_equal(x, expected)


def test_a_long_dense_message_is_scaled_in_pieces():
    values = np.random.default_rng(0).standard_normal((1, 10**6), np.float32)
    target = np.ones_like(values)
    tracemalloc.start()
    try:
        Dense(values).add_to(target, 0.3)
        assert tracemalloc.get_traced_memory()[1] < values.nbytes / 4
    finally:
        tracemalloc.stop()
    np.testing.assert_array_equal(target, 1 + 0.3 * values)


@pytest.mark.parametrize("lib", [np, torch])
def test_custom_messages_and_ranges_are_added(lib):
    runs = Runs(5, [slice(0, 1), slice(3, 5)], Dense(np.array([[1.0, 2.0, 3.0]])))
    message = Concatenated([Constant(4.0), runs])
    target = lib.ones(8, dtype=lib.float64)
    message.add_to(target, 2)
    assert target.tolist() == [9, 9, 9, 3, 1, 1, 5, 7]
    assert message.is_finite()
    assert not Constant(np.nan).is_finite()


@pytest.mark.parametrize("lib", [np, torch])
def test_a_target_that_is_not_contiguous_is_modified_in_place(lib):
    message = COMPRESSORS.parse("topk(1)").compress(np.array([[1.0, 2.0], [4.0, 3.0]]))
    whole = lib.zeros((2, 3), dtype=lib.float64)
    message.add_to(whole[:, :2])
    assert whole.tolist() == [[0, 2, 0], [4, 0, 0]]


@pytest.mark.parametrize("shape", [(), (5,), (2, 4), (2, 2)])
def test_a_target_of_another_shape_is_refused(shape):
    with pytest.raises(ConfigError, match="the target has shape"):
        COMPRESSORS.parse("topk(1)").compress(np.ones(4)).add_to(np.zeros(shape))


def test_finite_numbers_that_decode_to_infinity_are_noticed():
    def hold(position):
        return Sparse(4, np.array([[position]]), Dense(np.array([[3e38]], np.float32)))

    overflowing = Sum(hold(1), hold(1))
    assert decode(Sum(hold(1), hold(2)).encode()).is_finite()
    for message in (
        overflowing,
        Sum(hold(1), Dense(hold(1).dense())),
        Scaled(0.5, overflowing),
        Sparse(9, np.arange(4)[None], overflowing),
        Seeded(9, np.array([1], np.uint64), overflowing),
        Runs(9, [slice(2, 6)], overflowing),
        Concatenated([hold(0), overflowing]),
        Stack([hold(0), overflowing]),
    ):
        received = decode(message.encode())
        assert not np.isfinite(received.dense()).all()
        assert not received.is_finite()
