"""MuLoCo's statistical quantiser: four bins, placed by the mean and the standard deviation.

    bin = clamp(round((v - mean) / (1.5 std)) + 2, 0, 3)

Each number is decoded as the mean of its bin, as in the authors' code (facebookresearch/MuLoCo).
That is an orthogonal projection, so the error is never longer than the input. The authors apply it
to each tensor, which is ``layerwise(statistical)``.
"""

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.contract import COMPRESSORS, PURE, Compressor, Message
from offbeat.algorithms.compression.quantile import Codebook

__all__ = ["statistical"]

BIN_WIDTH = 1.5  # standard deviations


class Statistical(Compressor):
    """Two bits per number, and the means of the bins."""

    capabilities = PURE
    draws = False

    def _compress(self, x: NDArray, rng: np.random.Generator) -> Message:
        return Codebook(*zip(*map(_quantise_row, x), strict=True))


def _quantise_row(row: NDArray) -> tuple[NDArray, NDArray[np.uint8]]:
    """Return the means of the bins that are used, and each number's index among them."""
    scale = float(np.abs(row).max()) or 1.0  # squares of large numbers would overflow
    values = row.astype(np.float64) / scale
    spread = values.std(ddof=1) if len(values) > 1 else 0.0
    distances = (values - values.mean()) / (BIN_WIDTH * spread or 1.0)
    bins = np.clip(np.rint(distances) + 2, 0, 3).astype(np.uint8)
    counts = np.bincount(bins)
    used = counts > 0
    means = np.bincount(bins, values)[used] / counts[used]
    index_of_bin = (np.cumsum(used) - 1).astype(np.uint8)
    return (scale * means).astype(row.dtype), index_of_bin[bins]


@COMPRESSORS.register("statistical")
def statistical() -> Statistical:
    """Two bits per number: bins 1.5 standard deviations wide, decoded as their means."""
    return Statistical()
