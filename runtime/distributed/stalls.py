"""Ends the deadlock of a rank that has skipped a step, and now waits in a collective of its own.

The others wait for its round, and will reach that collective only afterwards. So a thread takes
part in the round. On NCCL the host does not wait inside the collective, and this cannot help.
"""

import logging
import sys
import threading
import time
import weakref
from collections.abc import Callable
from types import FrameType

from offbeat.core.errors import OffbeatError

log = logging.getLogger("offbeat")

POLL_S = 0.5


def watch_for_stalls(relay_round: Callable[[], bool]) -> None:
    """While this thread is stuck in one collective, call the method ``relay_round`` on another.

    It returns whether there was a round to take part in. The watch ends with the method's object.
    """
    arguments = weakref.WeakMethod(relay_round), threading.get_ident()
    threading.Thread(target=_watch, args=arguments, daemon=True).start()


def _find_collective(thread: int) -> FrameType | None:
    """Return the call of ``torch.distributed`` that a thread is in."""
    frame = sys._current_frames().get(thread)
    module = frame and frame.f_globals.get("__name__")
    return frame if module == "torch.distributed.distributed_c10d" else None


def _watch(reference: "weakref.WeakMethod[Callable[[], bool]]", thread: int) -> None:
    while reference() is not None:
        call = _find_collective(thread)
        time.sleep(POLL_S)
        try:
            while call is not None and _find_collective(thread) is call:
                if not (reference() or bool)():
                    break
        except OffbeatError as error:  # the rank's next step raises, too
            log.warning("a round for a skipped step has failed: %s", error)
            return
