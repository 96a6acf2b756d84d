"""Every kernel for running differences is bit-identical to a step-by-step loop."""

import numpy as np
import pytest
from scipy.sparse import _sparsetools

from offbeat.runtime.server.vectorized.running import (
    ROWS_PER_CALL,
    choose_running_difference,
    subtract_by_columns,
)


@pytest.mark.parametrize("dtype", ["float16", "float32", "float64"])
@pytest.mark.parametrize("shape", [(1, 4), (2, 123), (50, 1), (50, 3), (2 * ROWS_PER_CALL + 2, 17)])
def test_kernels_match_a_step_by_step_loop(shape, dtype):
    draw = np.random.default_rng(0)
    x = draw.standard_normal(shape).astype(dtype)
    x[:, 1::2] *= 0  # of either sign
    wanted = x.copy()
    for row in range(1, len(x)):
        wanted[row] = wanted[row - 1] - wanted[row]
    choose_running_difference(x.dtype)(x)
    assert x.tobytes() == wanted.tobytes()


def test_a_kernel_that_is_missing_or_copies_its_input_is_not_used(monkeypatch):
    choose, kernel, double = (
        choose_running_difference.__wrapped__,
        _sparsetools.csr_matvecs,
        np.dtype("d"),
    )
    assert choose(double) is not subtract_by_columns
    monkeypatch.setattr(_sparsetools, "csr_matvecs", lambda *a: kernel(*a[:6], a[6].copy(), a[7]))
    assert choose(double) is subtract_by_columns
    monkeypatch.delattr(_sparsetools, "csr_matvecs")
    assert choose(double) is subtract_by_columns
