"""An inner optimiser's moments stay with their worker: a stamp travels in their place.

Each result has a new stamp, a random number.  Where the server is not sure of a process, it sends
the stamp of the last result that counted.  The process has the moments before and after its last
job, so a job that is taken back leaves no trace.  If neither has that stamp, the moments are lost:
they begin at zero, and the result says so.  The run records that, and a replay does the same.
"""

import secrets
from typing import Any

import numpy as np

from offbeat.workers.tasks.contract import ours
from offbeat.workers.work.contract import Kept, LocalSteps

STAMP = "moments.stamp"  # among what is kept; 0: of the moments at the start
LOST = "moments.lost"  # 1: the last job began without the moments that it should have had
LOST_EVENT = "moments_lost"


def names(work: Any) -> tuple[str, ...]:
    """What of all that ``work`` keeps is its inner optimiser's; of a user's own work nothing."""
    if not ours(work):
        return ()
    if not isinstance(work, LocalSteps):
        return names(work.work) if hasattr(work, "work") else ()
    return work.optimizer_state_names


def stamped(work: Any, kept: Kept) -> Kept:
    """Rows ``[n, ...]`` that ``work`` keeps at the start, with stamps in place of moments."""
    if not (staying := names(work)):
        return kept
    rest = {name: rows for name, rows in kept.items() if name not in staying}
    return rest | {name: np.zeros(len(kept[staying[0]]), np.int64) for name in (STAMP, LOST)}


def stamps(k: int) -> Any:
    """``[k]`` new ones.  No seed gives them: a resumed run does a job again, at another model."""
    return np.array([1 + secrets.randbits(62) for _ in range(k)], np.int64)
