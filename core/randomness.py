"""Counter-based random streams: each number depends only on its seed, purpose, node and index.

No generator state is carried through a run, which makes resume and replay bitwise exact. ``rng``
returns a NumPy generator for one such address. ``Streams`` draws for many jobs at once with
SplitMix64 (Steele, Lea, Flood, OOPSLA 2014), seeded per job, so that a job draws the same numbers
in a batch as it would alone.
"""

import zlib

import numpy as np
from numpy.typing import NDArray

# Zero-dimensional arrays: NumPy computes twice as fast with them as with its scalars.
_G1 = np.array(0x9E3779B97F4A7C15, np.uint64)
_G2 = np.array(0xD1B54A32D192ED03, np.uint64)
_MIX_1 = np.array(0xBF58476D1CE4E5B9, np.uint64)
_MIX_2 = np.array(0x94D049BB133111EB, np.uint64)
_S27, _S30, _S31, _S32 = (np.array(s, np.uint64) for s in (27, 30, 31, 32))


def rng(seed: int, purpose: str, node: int = 0, index: int = 0) -> np.random.Generator:
    """Return the random generator of an address. The same arguments give the same numbers.

    Args:
        seed: The run's seed.
        purpose: A label that keeps different uses apart, such as "dropout".
        node: The worker or node that draws.
        index: The job, round or step.

    >>> bool(rng(1, "a").random() == rng(1, "a").random())
    True
    """
    address = [seed, zlib.crc32(purpose.encode()), node, index]
    if max(address) < 2**32:  # gives the same generator, but is faster to construct
        return np.random.default_rng(np.array(address, np.uint32))
    return np.random.default_rng(address)


def _mix(z: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Apply SplitMix64's finaliser in place."""
    z ^= z >> _S30
    z *= _MIX_1
    z ^= z >> _S27
    z *= _MIX_2
    z ^= z >> _S31
    return z


class Streams:
    """Random numbers for many (worker, draw) pairs at once; a draw is a minibatch index.

    Word j of (worker, draw) is finaliser(s_worker + draw G1 + j G2), j = 1, 2, ...: SplitMix64 with
    increment G2 and a separate seed for each pair. A row does not depend on the other rows.

    Args:
        seed: The run's seed.
        purpose: A label that keeps different uses apart.
        workers: The number of workers.
    """

    def __init__(self, seed: int, purpose: str, workers: int) -> None:
        key = np.array([(seed << 32 | zlib.crc32(purpose.encode())) % 2**64], np.uint64)
        self._seeds = _mix(_mix(key) + np.arange(workers, dtype=np.uint64) * _G1)
        self._steps: dict[int, NDArray[np.uint64]] = {}

    def bits(self, worker: NDArray, draw: NDArray, count: int) -> NDArray[np.uint64]:
        """Return ``[k, count]`` random 64-bit words for ``worker [k]`` and ``draw [k]``."""
        if count not in self._steps:
            self._steps[count] = np.arange(1, count + 1, dtype=np.uint64) * _G2
        state = draw.astype(np.uint64)
        state *= _G1
        state += self._seeds[worker]
        return _mix(state[:, None] + self._steps[count])

    def uniform(self, worker: NDArray, draw: NDArray, count: int) -> NDArray[np.float64]:
        """Return ``[k, count]`` uniform numbers in (0, 1) for ``worker [k]`` and ``draw [k]``."""
        words = self.bits(worker, draw, count) >> np.uint64(11)
        return (words.astype(np.float64) + 0.5) * 2.0**-53

    def integers(
        self, worker: NDArray, draw: NDArray, count: int, below: NDArray[np.uint64]
    ) -> NDArray[np.int64]:
        """Return ``[k, count]`` integers, those of row j in [0, below[j]), for ``below [k, 1]``.

        Uses multiply-and-shift on 32 bits, so each probability is exact to within 2^-32.
        """
        words = self.bits(worker, draw, count)
        words >>= _S32
        words *= below
        words >>= _S32
        return words.view(np.int64)
