"""Stops a script that takes ``torch.distributed`` for the whole run under ``offbeat launch``.

There, the default group spans one machine, as DDP inside a machine needs. An all-reduce on it would
silently leave out the other machines, so it is an error. A barrier is extended to all machines.
"""

import logging
import sys
from collections.abc import Callable
from pathlib import Path
from traceback import walk_stack
from types import FrameType
from weakref import WeakMethod

import torch.distributed as dist

from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.comm import collectives

log = logging.getLogger("offbeat")

WRAPPERS = {
    __name__,
    collectives.__name__,
    "torch.distributed.distributed_c10d",
    "torch.distributed.c10d_logger",
}
# These libraries' calls are meant for the processes of one machine.
LIBRARIES = {"torch", "offbeat", "transformers", "accelerate"}
LIBRARIES |= {"lightning", "lightning_fabric", "pytorch_lightning"}
# Through these functions of the libraries, a script asks for a barrier itself.
BARRIER_FUNCTIONS = {"barrier", "wait_for_everyone"}

LOCAL_CALL = (
    "{place}: under offbeat launch, {call} reaches only the processes of this machine. If that is "
    "meant, pass it a group from dist.new_group(). To combine a value of all ranks, call "
    "optimizer.all_gather(value) before close()."
)
LOCAL_BARRIER = (
    "%s: before the loop and after close(), a barrier waits only for the processes of this "
    "machine. To wait for all, as before loading a file that one of them saves, call "
    "optimizer.all_gather(None) before optimizer.close(). If the barrier is meant for this machine "
    "alone, pass it a group from dist.new_group()."
)


class DefaultGroupWatch:
    """Sees the script's own calls on the default group, also after ``close()``.

    Attributes:
        is_for_trainer: Whether a trainer runs the loop. It evaluates all data on each machine, so
            its hooks and metrics rightly combine only that machine's values.
    """

    def __init__(self) -> None:
        self.is_for_trainer = self._has_warned = False
        self._meet: WeakMethod[Callable[[], bool]] | None = None  # or it would keep the model

    def start(self, meet: Callable[[], bool]) -> None:
        """Watch this thread. ``meet`` waits for all machines, or returns False if it cannot."""
        if self._meet is None:
            collectives.observe(self._check_call)
        self._meet = WeakMethod(meet)

    def _check_call(self, group: dist.ProcessGroup) -> None:
        if group is not dist.group.WORLD or self.is_for_trainer or self._meet is None:
            return
        call, frame = _find_caller()
        if frame is None or _is_in_library(frame):
            return
        place = f"{Path(frame.f_code.co_filename).name}, line {frame.f_lineno}"
        if not call.endswith("barrier"):
            call = f"dist.{call}()" if call else "a call on the default group"
            raise ConfigError(LOCAL_CALL.format(place=place, call=call))
        meet = self._meet()
        if not ((meet is not None and meet()) or self._has_warned or dist.get_rank()):
            self._has_warned = True
            log.warning(LOCAL_BARRIER, place)


def _is_in_library(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).partition(".")[0] in LIBRARIES


def _find_caller() -> tuple[str, FrameType | None]:
    """Return the function of ``torch.distributed`` that is running, and the frame that wants it."""
    call, frame = "", None
    for inner, _ in walk_stack(sys._getframe()):  # a torch function mode enters the call again
        if (module := inner.f_globals.get("__name__")) in WRAPPERS:
            frame = inner.f_back
            call = inner.f_code.co_name if module == dist.distributed_c10d.__name__ else call
    patched = getattr(getattr(dist, call, None), "__code__", None)  # as by a profiler
    if frame is not None and frame.f_code is patched:
        frame = frame.f_back
    while frame is not None and _is_in_library(frame) and frame.f_code.co_name in BARRIER_FUNCTIONS:
        frame = frame.f_back
    return call, frame


default_group = DefaultGroupWatch()
