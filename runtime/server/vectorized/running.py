"""Applies many steps in one call: x, x - g_1, (x - g_1) - g_2, and so on.

NumPy's ``accumulate`` processes one column at a time. SciPy's kernel for Y += A X processes one row
at a time, about ten times faster. With A = I, and Y the memory of X shifted by one row, it computes
the same sums. The kernel is private and its order is not guaranteed, so it is tested before use.
"""

from collections.abc import Callable
from functools import cache

import numpy as np
from numpy.typing import NDArray
from scipy import sparse

ROWS_PER_CALL = 1024


def subtract_by_columns(x: NDArray) -> None:
    """Set ``x[j] = x[j - 1] - x[j]`` for j = 1, ..., k in turn, in place on ``x [k + 1, d]``."""
    np.subtract.accumulate(x, axis=0, out=x)


@cache
def choose_running_difference(dtype: np.dtype) -> Callable[[NDArray], None]:
    """Return ``subtract_by_columns``, or a faster equivalent for contiguous arrays of ``dtype``."""
    index = np.arange(ROWS_PER_CALL + 1)
    ones = np.ones(ROWS_PER_CALL, dtype)

    def subtract_by_rows(x: NDArray) -> None:
        for first in range(1, len(x), ROWS_PER_CALL):
            rows = x[first : first + ROWS_PER_CALL]
            k, d = rows.shape
            np.negative(rows, out=rows)
            kernel(k, k, d, index, index, ones, x[first - 1 :], rows)

    expected = np.sin(np.arange(999, dtype=dtype)).reshape(27, 37)
    actual = expected.copy()
    subtract_by_columns(expected)
    try:
        kernel = sparse._sparsetools.csr_matvecs
        subtract_by_rows(actual)
    except AttributeError, TypeError, ValueError:  # another SciPy, or an unsupported dtype
        return subtract_by_columns
    return subtract_by_rows if np.array_equal(actual, expected) else subtract_by_columns
