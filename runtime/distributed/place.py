"""``offbeat.get_rank`` and ``offbeat.get_world_size``: a process among those of all machines."""

import os
from collections.abc import Callable

import torch.distributed as dist

from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.variables import FIRST_RANK, RUN_SIZE

before_wrapping: list[Callable[[], None]] = []  # called once, by the first DistributedOptimizer


def get_rank() -> int:
    """Return this process's rank in the whole run, under torchrun and under ``offbeat launch``.

    Use it for seeds, for samplers, and to choose the process that logs. Under ``offbeat launch``,
    ``torch.distributed.get_rank()`` and ``RANK`` count only the processes of one machine.

    Raises:
        ConfigError: No launcher has started the script, and it has no process group.
    """
    return find_place()[0]


def get_world_size() -> int:
    """Return the number of processes in the whole run, under torchrun and ``offbeat launch``.

    It counts every machine of the host file, alive or not, so it never changes during a run.

    Raises:
        ConfigError: No launcher has started the script, and it has no process group.
    """
    return find_place()[1]


def explain_missing_group() -> str:
    """Return what a script without a process group has to change, under its launcher."""
    if RUN_SIZE not in os.environ:
        return (
            "Start the script with torchrun, and call torch.distributed.init_process_group() first"
        )
    return (
        "Call torch.distributed.init_process_group() first, also if WORLD_SIZE is 1: under offbeat "
        "launch, that counts only this machine's processes. To test for other workers, use "
        "offbeat.get_world_size() > 1"
    )


def find_place() -> tuple[int, int]:
    """Return this process's rank among those of all machines, and their number."""
    if dist.is_available() and dist.is_initialized():
        rank, size = dist.get_rank(), dist.get_world_size()
    elif "RANK" in os.environ and "WORLD_SIZE" in os.environ:
        rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    else:
        raise ConfigError(
            "the rank and the world size are not known yet, because RANK and WORLD_SIZE are not "
            "set and there is no process group. Start the script with torchrun or offbeat launch, "
            "or call torch.distributed.init_process_group() first."
        )
    return int(os.environ.get(FIRST_RANK, 0)) + rank, int(os.environ.get(RUN_SIZE, size))
