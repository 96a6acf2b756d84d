"""EF14 that sends each entry in units of its own recent size, as AsGrad's integers need for Adam.

A block of integers has one step, so an entry that is far smaller than its neighbours is rounded to
zero for thousands of jobs, although Adam would train it as fast as any other. The worker and the
server both derive the sizes h from the updates, so they cost no bytes:

    c = C((e + u) / h) ;  the update is c h ;  h <- max(|c h|, DECAY h)

The error of an entry that is rounded to zero is halved. The sum of many missed gradients would
otherwise arrive at once, and inflate Adam's second moment for a thousand steps.

Scripts have the boosts of ``algorithms/compression/entry_scales.py`` instead, which their compiled
loops can apply.
"""

from typing import Any

from offbeat.core.array_types import Array
from offbeat.core.tensors import get_namespace
from offbeat.workers.feedback.contract import Feedback, Jobs, Rows

DECAY = 0.8
MIN_SHARE = 2**-22  # of the mean size


def _read_units(h: Any) -> Any:
    return h + (h == 0)  # before the first update


class ScaledFeedback(Feedback):
    """Error accumulation in the units h, which start at 1."""

    tracks = True
    names = ("error",)

    def send(self, u: Array, h: Array, rows: Rows, jobs: Jobs) -> Array:
        """Return the compressor's input for the updates ``u``."""
        rows["units"] = units = _read_units(h)
        v: Array = (rows["error"] + u) / units
        return v

    def sent(self, v: Any, c: Any, rows: Rows, jobs: Jobs) -> None:
        error = (v - c) * rows.pop("units")
        rows["error"] = get_namespace(c).where(c == 0, error / 2, error)

    def receive(self, h: Any, c: Any, jobs: Jobs) -> tuple[Array, Array]:
        lib, update = get_namespace(c), c * _read_units(h)
        sizes = abs(update)
        mean = sizes.mean(-1)[:, None]
        return update, lib.maximum(
            lib.maximum(sizes, MIN_SHARE * mean), DECAY * h + (h == 0) * mean
        )
