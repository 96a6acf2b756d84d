"""A single long row has code of its own, which must have the format and values of two rows."""

import numpy as np
import pytest
import torch

from offbeat.algorithms.compression.contract import decode, made
from offbeat.core.errors import ConfigError, PeerError

SIZE = 2**18


@pytest.mark.parametrize("extra", [0, 1, 130, 255])
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("name", ["int4", "absmax(4, 6)", "int1"])
def test_a_difference_in_pieces_equals_the_whole_one(name, dtype, extra):
    x, h = np.random.default_rng(0).standard_normal((2, SIZE + extra), dtype)
    x[:300] = h[:300]
    compressor = made(name)
    expected = compressor.compress(np.stack([x - h] * 2))
    message = compressor._compress_difference(x, h, None)
    assert message.nbytes == len(message.encode()[0]) == len(expected.encode()[0])
    for one in message, decode(message.encode()), decode(expected.encode()[:1]):
        np.testing.assert_array_equal(one.dense(), expected.dense()[0])
        for total in h.copy(), torch.tensor(h):
            one.add_to(total, 0.5)
            np.testing.assert_array_equal(total, h + 0.5 * expected.dense()[0])


@pytest.mark.parametrize("bad", [np.nan, -np.inf])
@pytest.mark.parametrize("name", ["int4", "int1"])
def test_a_difference_that_is_not_finite_is_refused(name, bad):
    x = np.ones(SIZE, np.float32)
    x[-5] = bad
    with pytest.raises(ConfigError, match="finite"):
        made(name)._compress_difference(x, np.zeros_like(x), None)


@pytest.mark.parametrize("byte", [b"\x78", b"\x8f"])
def test_a_level_out_of_range_is_refused(byte):
    (frame,) = made("int4").compress(np.ones(SIZE)).encode()
    with pytest.raises(PeerError, match="level -8"):
        decode([frame[:-1] + byte])
