"""A worker's next model as a function of the update that it is still computing.

Methods that overlap communication with computation, such as Streaming DiLoCo, do not wait for the
other workers' current updates. A worker's next model then depends only on what the server already
has and on the worker's own update. The server can send the first part ahead, and the worker
completes the model itself and keeps training while its update is uploaded.
"""

from collections.abc import Sequence
from typing import NamedTuple

from numpy.typing import NDArray


class Forecast(NamedTuple):
    """The next model ``base - scale * update``, where ``scale`` may differ between ranges.

    Attributes:
        base: The next model ``[d]`` if the update were zero.
        scale: The weight of the update outside ``ranges``.
        ranges: (start, stop, weight) of the entries in which the update has another weight.

    >>> import numpy as np
    >>> Forecast(np.zeros(4), 1.0, [(1, 3, 0.5)]).complete(np.ones(4))
    array([-1. , -0.5, -0.5, -1. ])
    """

    base: NDArray
    scale: float
    ranges: Sequence[tuple[int, int, float]] = ()

    def complete(self, update: NDArray) -> NDArray:
        """Return the next model ``[d]`` after the job whose result is ``update [d]``."""
        x = update * -self.scale
        for start, stop, scale in self.ranges:
            x[start:stop] = update[start:stop] * -scale
        x += self.base
        return x
