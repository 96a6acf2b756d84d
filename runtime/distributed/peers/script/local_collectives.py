"""Warns of a script's own collective calls, which under ``offbeat launch`` span one machine."""

import logging
import sys
from functools import cache
from types import FrameType

import torch.distributed as dist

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

GATHER_ADVICE = (
    "To combine a small value of all ranks, such as a validation loss or a decision to stop, call "
    "optimizer.all_gather(value) before optimizer.close()."
)
BARRIER_ADVICE = (
    "To wait for all machines, as before loading a file that one of them saves, call "
    "optimizer.all_gather(None). That works only before optimizer.close(), so save the final model "
    "inside optimizer.averaged(). If the barrier is meant for this machine alone, pass it a group "
    "from dist.new_group()."
)

_given_advice: set[str] = set()


@cache
def watch_default_group() -> None:
    """Warn at this thread's first barrier and its first other collective, also after close()."""
    collectives.observe(_check_call)


def _is_in_library(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).partition(".")[0] in LIBRARIES


def _check_call(group: dist.ProcessGroup) -> None:
    if group is not dist.group.WORLD:
        return
    frame: FrameType | None = sys._getframe()
    call = ""
    while frame is not None and frame.f_globals.get("__name__") in WRAPPERS:
        if frame.f_globals["__name__"] == dist.distributed_c10d.__name__:
            call = frame.f_code.co_name
        frame = frame.f_back
    while frame is not None and _is_in_library(frame) and frame.f_code.co_name in BARRIER_FUNCTIONS:
        frame = frame.f_back
    advice = BARRIER_ADVICE if call.endswith("barrier") else GATHER_ADVICE
    if frame is None or _is_in_library(frame) or advice in _given_advice:
        return
    _given_advice.add(advice)
    log.warning(
        "%s, line %d: the collective call %s reaches only the processes of this machine, and "
        "misses the other machines. %s",
        frame.f_code.co_filename,
        frame.f_lineno,
        f"dist.{call}()" if call else "on the default group",
        advice,
    )
