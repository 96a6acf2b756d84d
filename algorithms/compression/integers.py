"""Integers of 8, 4 or 1 bits, with one scale for each block of 128 entries.

An all-reduce adds the first two by parts, as ``partition`` describes, so they save as much at any
scale. As a single message they are ``absmax`` with blocks of that size, and have its alpha.
"""

from offbeat.algorithms.compression.absmax import Absmax
from offbeat.algorithms.compression.blocks import Blockwise
from offbeat.algorithms.compression.contract import COMPRESSORS, PURE
from offbeat.algorithms.compression.sign import scaled_sign

__all__ = ["int1", "int4", "int8"]

BLOCK = 128


class Integers(Absmax):
    """The ``Absmax`` that an all-reduce adds by parts."""

    capabilities = PURE
    compresses_on_device = True


@COMPRESSORS.register("int8")
def int8() -> Integers:
    """Quantise blocks to 8 bits. An all-reduce of float32 sends 3.9 times fewer bytes."""
    return Integers(8, BLOCK)


@COMPRESSORS.register("int4")
def int4() -> Integers:
    """Quantise blocks to 4 bits. An all-reduce of float32 sends 7.7 times fewer bytes."""
    return Integers(4, BLOCK)


@COMPRESSORS.register("int1")
def int1() -> Blockwise:
    """Send each entry's sign, and each block's mean magnitude: 26 times fewer bytes, for gossip."""
    return Blockwise(scaled_sign(), BLOCK)
