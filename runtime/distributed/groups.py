"""Process groups of our own, with the backend and the timeout that the user chose for theirs."""

import logging
import os
from datetime import timedelta
from typing import Any, TypedDict
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

log = logging.getLogger("offbeat")

# Each group has threads and connections, so this one is made once per default group.
_host_groups: WeakKeyDictionary[dist.ProcessGroup | None, dist.ProcessGroup] = WeakKeyDictionary()


class GroupSettings(TypedDict, total=False):
    """The arguments with which a similar process group is made."""

    backend: str
    timeout: timedelta


def find_timeout(group: Any) -> timedelta:
    """Return how long a collective of ``group`` may take."""
    for device in group._device_types:
        options = getattr(group._get_backend(device), "options", None)
        if options is not None:
            return options._timeout
    return group.get_group_store().timeout


def get_group_settings(group: dist.ProcessGroup | None) -> GroupSettings:
    """Return the arguments with which ``new_group`` makes a group like ``group``."""
    return {"backend": dist.get_backend(group), "timeout": find_timeout(group)}


def has_gloo(group: dist.ProcessGroup | None) -> bool:
    """Return whether ``group`` sends host memory by gloo."""
    return "cpu:gloo" in dist.get_backend_config(group)


def open_host_group() -> dist.ProcessGroup:
    """Return a gloo group of all ranks, which is not the user's. Every rank must call it."""
    world = dist.group.WORLD
    if world not in _host_groups:
        _host_groups[world] = dist.new_group(backend="gloo", timeout=find_timeout(world))
    return _host_groups[world]


def warn_of_launch_order(group: dist.ProcessGroup, device: torch.device) -> None:
    """Warn if transfers that stay in flight on ``group`` could deadlock with another NCCL group.

    Setting the variable here could be too late, because NCCL reads it only once.
    """
    backends = dict(pair.split(":") for pair in dist.get_backend_config(group).split(","))
    is_second_group = "nccl" in backends[device.type] and group is not dist.group.WORLD
    is_ordered = os.environ.get("NCCL_LAUNCH_ORDER_IMPLICIT") == "1"
    if is_second_group and not is_ordered and dist.get_rank() == 0:
        log.warning(
            "algorithm: it communicates during the next steps, which can deadlock if DDP, "
            "fully_shard or the loop uses another NCCL group meanwhile. Start the job with "
            "NCCL_LAUNCH_ORDER_IMPLICIT=1, which needs NCCL 2.26, or pass a gloo group as group."
        )


def count_world_collectives(device: torch.device) -> int:
    """Return how many collectives the default group has started; 0 if its backend does not say."""
    world: Any = dist.group.WORLD
    kinds = [kind for kind in world._device_types if kind.type in ("cpu", device.type)]
    backends = [world._get_backend(kind) for kind in kinds]
    counting = [backend for backend in backends if backend.name() in ("gloo", "nccl")]
    return sum(backend._get_sequence_number_for_group() for backend in counting)
