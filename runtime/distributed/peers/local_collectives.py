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
# Their calls are meant for the processes of one machine.
LIBRARIES = {"torch", "offbeat", "transformers", "accelerate"}
LIBRARIES |= {"lightning", "lightning_fabric", "pytorch_lightning"}


@cache
def watch_default_group() -> None:
    """Warn once in this process, at the first such call of this thread."""
    collectives.observe(_check_call)


def _check_call(group: dist.ProcessGroup) -> None:
    if group is not dist.group.WORLD:
        return
    frame: FrameType | None = sys._getframe()
    call = ""
    while frame is not None and frame.f_globals.get("__name__") in WRAPPERS:
        if frame.f_globals["__name__"] == dist.distributed_c10d.__name__:
            call = frame.f_code.co_name
        frame = frame.f_back
    if frame is None or call.endswith("barrier"):  # a barrier mostly guards a machine's own files
        return
    if str(frame.f_globals.get("__name__")).partition(".")[0] not in LIBRARIES:
        collectives.stop_observing(_check_call)
        log.warning(
            "%s, line %d: the collective call %s reaches only the processes of this machine, and "
            "misses the other machines. To combine a small value of all ranks, such as a "
            "validation loss or a decision to stop, call optimizer.all_gather(value) before "
            "optimizer.close().",
            frame.f_code.co_filename,
            frame.f_lineno,
            f"dist.{call}()" if call else "on the default group",
        )
