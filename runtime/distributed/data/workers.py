"""Lets a DataLoader's workers outlive a SIGTERM to the whole job, so that the script can save.

torchrun, Slurm and systemd signal every process. If a worker died of that, torch would raise an
error in the script, wherever that is. Workers still end with their loader or their script.
"""

import multiprocessing
import os
import signal
from functools import cache, partial
from multiprocessing import forkserver
from multiprocessing.util import Finalize
from types import FrameType
from typing import Any

from offbeat.runtime.distributed.torch_internals import call_in_loader_workers


def protect_loader_workers() -> None:
    """Have the workers that this process starts from now on ignore SIGTERM, until it exits."""
    _protect_workers_of(os.getpid())


@cache
def _protect_workers_of(pid: int) -> None:
    is_exiting = multiprocessing.RawValue("b", False)
    # At exit, multiprocessing calls this, sends the workers SIGTERM, and waits for them.
    Finalize(None, setattr, (is_exiting, "value", True), exitpriority=0)
    # Python starts workers from a fork server by default, and they end when that does.
    preloaded = forkserver._forkserver._preload_modules  # type: ignore[attr-defined]
    forkserver.set_forkserver_preload(["offbeat.core.fork_server_preload", *preloaded])
    call_in_loader_workers(partial(_defer_sigterm, is_exiting))


def _defer_sigterm(is_exiting: Any) -> None:
    def exit_if_due(number: int, frame: FrameType | None) -> None:
        if is_exiting.value:
            os._exit(0)

    signal.signal(signal.SIGTERM, exit_if_due)
