"""What only ``rotated1`` claims. The shared tests cover its frames, loops and transfers."""

import struct

import numpy as np
import plain_one_bit
import pytest
import torch
from devices import DEVICES, simulate_named_device  # noqa: F401
from numpy.random import default_rng

from offbeat.algorithms.compression import decode, int1, rotated, rotated1
from offbeat.core.errors import ConfigError, PeerError


@pytest.mark.parametrize("d", [1, 127, 128, 1000, rotated.HOST_PIECE + 130])
def test_it_equals_the_signs_after_a_product_with_the_rotation(d):
    x = default_rng(d).standard_normal(d)
    expected = plain_one_bit.compress(torch.tensor(x), default_rng(1))
    found = decode(rotated1().compress(x, default_rng(1)).encode()).dense()
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-13)


@pytest.mark.parametrize("d", [128, 129, 255, 10_000])
def test_it_has_the_bytes_of_int1_but_for_its_header(d):
    x = np.ones(d, np.float32)
    assert 0 <= int1().compress(x).nbytes - rotated1().compress(x, default_rng(0)).nbytes <= 16


@pytest.mark.parametrize(("large", "kept"), [(1, 1), (2, 1 / 2), (128, 2 / np.pi)])
def test_it_keeps_at_least_half_of_a_block_with_few_large_entries(large, kept):
    x = np.tile(np.arange(128) < large, (200, 1)).astype(float)
    error = rotated1().compress(x, default_rng(0)).dense() - x
    assert 1 - np.square(error).sum() / x.sum() == pytest.approx(kept, abs=0.01)


@pytest.mark.parametrize("name", ["cpu", *DEVICES])
def test_a_device_decodes_the_hosts_bits_in_pieces_and_under_autocast(name, monkeypatch):
    monkeypatch.setattr(rotated, "DEVICE_PIECE", 512)
    x, h = default_rng(0).standard_normal((2, 1500), np.float32)
    expected = rotated1().compress(x - h, default_rng(1))
    with torch.autocast("cpu", torch.bfloat16):
        tensors = [torch.tensor(one, device=name) for one in (x, h)]
        message = rotated1()._compress_difference(*tensors, default_rng(1))
        found = decode(message.encode()).dense(tensors[0].device)
    assert message.encode() == expected.encode()
    assert found.cpu().numpy().tobytes() == expected.dense().tobytes()


def test_values_that_would_overflow_are_noticed_at_both_ends():
    with pytest.raises(ConfigError, match="too large for float32"):
        rotated1().compress(np.full(128, 3e38, np.float32), default_rng(0))
    (frame,) = rotated1().compress(np.ones(128, np.float32), default_rng(0)).encode()
    assert not decode([frame[:12] + struct.pack("<f", -3e38) + frame[16:]]).is_finite()
    with pytest.raises(PeerError, match="not finite"):
        decode([frame[:12] + struct.pack("<f", np.nan) + frame[16:]])
