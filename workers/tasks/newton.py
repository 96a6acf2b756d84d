"""Newton's method with conjugate gradients, for minimisers that have no closed form."""

from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError

Field = Callable[[NDArray], NDArray]
TOO_FLAT = "the curvature is too small. Add regularisation, such as the task's l2."
MAX_STEPS = 100  # logistic regression takes about ten


def zero(slope: Field, product: Callable[[NDArray, NDArray], NDArray], x: NDArray) -> NDArray:
    """Return the minimiser of a strongly convex function, to 1e-12 of the initial gradient norm.

    Each step is x <- x - t H(x)^-1 g(x), where t is halved until |g| decreases. It eventually
    does, because the Newton direction is also a descent direction of |g|^2 / 2.

    Args:
        slope: Maps x ``[d]`` to the gradient g(x).
        product: Maps x and v to the Hessian-vector product H(x) v.
        x: The starting point ``[d]``.

    Raises:
        ConfigError: The iteration does not converge.
    """
    from scipy.sparse.linalg import LinearOperator, cg  # slow to import

    g = slope(x)
    norm = float(np.linalg.norm(g))
    initial_norm = norm
    for _ in range(MAX_STEPS):
        if norm <= 1e-12 * initial_norm:
            return x
        hessian = LinearOperator((len(x), len(x)), matvec=lambda v, at=x: product(at, v))
        step, _ = cg(hessian, g, rtol=min(0.1, (norm / initial_norm) ** 0.5), atol=0.0)
        t = 1.0
        while True:
            new_g = slope(x - t * step)
            new_norm = float(np.linalg.norm(new_g))
            if new_norm < norm:
                break
            t /= 2
            if t < 1e-3:
                if norm <= 1e-9 * max(initial_norm, 1.0):  # only rounding errors remain
                    return x
                raise ConfigError(f"A minimiser was not found: {TOO_FLAT}")
        x = x - t * step
        g = new_g
        norm = new_norm
    raise ConfigError(f"A minimiser was not found in {MAX_STEPS} steps: {TOO_FLAT}")
