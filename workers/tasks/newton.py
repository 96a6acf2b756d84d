"""Newton's method with conjugate gradients: minimisers without a formula."""

from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError

__all__ = ["zero"]

Field = Callable[[NDArray], NDArray]
MOST = 100  # steps; logistic regression takes about ten


def zero(slope: Field, product: Callable[[NDArray, NDArray], NDArray], x: NDArray) -> NDArray:
    """Where the gradient ``slope`` of a strongly convex function is 0, to 1e-12 of that at ``x``.

    x <- x - t H(x)^-1 g(x), where t is halved until |g| falls: it does, for H^-1 g points downhill
    of |g|^2 / 2, too.

    Args:
        slope: x ``[d]`` to g(x).
        product: x and v to H(x) v.
        x: ``[d]``, where to begin.

    Raises:
        ConfigError: it is not found.
    """
    from scipy.sparse.linalg import LinearOperator, cg  # which take long to load

    g = slope(x)
    first = length = float(np.linalg.norm(g))
    for _ in range(MOST):
        if length <= 1e-12 * first:
            return x
        hessian = LinearOperator((len(x), len(x)), matvec=lambda v, at=x: product(at, v))
        step, _ = cg(hessian, g, rtol=min(0.1, (length / first) ** 0.5), atol=0.0)
        t = 1.0
        while not (now := float(np.linalg.norm(there := slope(x - t * step)))) < length:
            t /= 2
            if t < 1e-3:  # what is left is rounding
                if length <= 1e-9 * max(first, 1.0):
                    return x
                raise ConfigError("a minimiser was not found: the curvature is too small for it")
        x = x - t * step
        g = there
        length = now
    raise ConfigError(f"a minimiser was not found in {MOST} steps: the curvature is too small")
