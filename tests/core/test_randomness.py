"""The fast construction of a generator equals NumPy's own."""

import zlib

import numpy as np
import pytest

from offbeat.core.randomness import rng


@pytest.mark.parametrize("address", [(0, 0, 0), (7, 3, 2**32 - 1), (2**32, 1, 1), (1, 2, 2**40)])
def test_rng_equals_default_rng_seeded_with_the_address(address):
    seed, *rest = address
    plain = np.random.default_rng([seed, zlib.crc32(b"purpose"), *rest])
    assert rng(seed, "purpose", *rest).bit_generator.state == plain.bit_generator.state
