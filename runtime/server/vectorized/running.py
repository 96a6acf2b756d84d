"""Many steps in a row, in one call: x, x - g_1, (x - g_1) - g_2, and so on.

numpy's ``accumulate`` goes down one column at a time.  scipy's kernel of Y += A X goes row by row,
ten times sooner; with A = I, and Y the memory of X one row on, it makes the same sums.  scipy
promises neither the kernel nor that order, so it is tried before it is used.
"""

from collections.abc import Callable
from functools import cache

import numpy as np
from numpy.typing import NDArray
from scipy import sparse

ROWS = 1024  # a call


def by_columns(x: NDArray) -> None:
    """``x[j] = x[j - 1] - x[j]`` for j = 1, ..., k in turn, of ``x [k + 1, d]``."""
    np.subtract.accumulate(x, axis=0, out=x)


@cache
def running_difference(dtype: np.dtype) -> Callable[[NDArray], None]:
    """``by_columns``, or what gives its bits sooner, for contiguous arrays of ``dtype``."""
    index, ones = np.arange(ROWS + 1), np.ones(ROWS, dtype)

    def by_rows(x: NDArray) -> None:
        for first in range(1, len(x), ROWS):
            g = x[first : first + ROWS]
            k, d = g.shape
            kernel(k, k, d, index, index, ones, x[first - 1 :], np.negative(g, g))

    tried, wanted = (np.sin(np.arange(999, dtype=dtype)).reshape(27, 37) for _ in range(2))
    by_columns(wanted)
    try:
        kernel = sparse._sparsetools.csr_matvecs
        by_rows(tried)
    except (AttributeError, TypeError, ValueError):  # another scipy, or a dtype that it has not
        return by_columns
    return by_rows if np.array_equal(tried, wanted) else by_columns
