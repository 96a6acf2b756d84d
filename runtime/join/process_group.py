"""Collective calls between the processes of an island, and detection of their failures."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, cast
from weakref import WeakKeyDictionary

from offbeat.core.errors import ComputeError, OffbeatError, is_raised_by_script
from offbeat.core.interfaces import follow_nccl_interface
from offbeat.runtime.compute.source import log
from offbeat.runtime.distributed.comm.groups import create_group

if TYPE_CHECKING:
    from torch import Tensor
    from torch.distributed import ProcessGroup

ACTIVE, LEFT, FAILED = range(3)  # the status of a process
MEET_S = 600.0  # for all processes to reach ``offbeat.join``
PARTING_S = 30.0  # between the first and the last process leaving; also for a stuck loop to exit
FOREVER = timedelta(days=1000)  # collective calls have no timeout, since heartbeats detect failure
HEARTBEAT_S = 0.25  # between two exchanges of the status
FAREWELL_S = 3.0  # for a process that has failed to notify the others


@dataclass
class _OwnGroups:
    """The process groups that an island adds, which a later ``offbeat.join`` uses again.

    They are never destroyed. torch would give a new group the name of the destroyed one, and its
    members would then read each other's old addresses from the store, and hang.
    """

    heartbeat: ProcessGroup
    control: ProcessGroup
    monitor: threading.Thread | None = None  # set when this process leaves
    is_idle: bool = False  # whether all processes have left cleanly, so no call is unfinished


_OWN_GROUPS: WeakKeyDictionary[ProcessGroup, _OwnGroups] = WeakKeyDictionary()


def _acquire_groups(group: ProcessGroup) -> _OwnGroups:
    """Return the idle groups of an earlier join of ``group``, or else new ones."""
    import torch.distributed as dist

    own = _OWN_GROUPS.get(group)
    if own is not None and own.monitor is not None:
        own.monitor.join()  # after this, all processes agree on whether they are idle
    if own is not None and own.is_idle:
        own = _OwnGroups(own.heartbeat, own.control)
    else:
        ranks = dist.get_process_group_ranks(group)
        new_group = partial(create_group, ranks, backend="gloo", use_local_synchronization=True)
        with follow_nccl_interface():
            heartbeat = new_group(timeout=timedelta(seconds=MEET_S))
            own = _OwnGroups(heartbeat, new_group(timeout=FOREVER))
    _OWN_GROUPS[group] = own
    return own


class ProcessGroupMonitor:
    """One process's end of an island's process group, with a heartbeat monitor.

    All processes must make the same collective calls in the same order. A background thread
    repeatedly all-reduces their status. If one fails or leaves alone, all of them stop.

    Args:
        group: The processes. The first is the leader.
        timeout_s: How long a process may be unresponsive. One that exits is noticed at once.

    Attributes:
        on_failure: Called on the background thread when the island has failed.
    """

    def __init__(self, group: ProcessGroup, timeout_s: float) -> None:
        import torch
        import torch.distributed as dist

        self._dist = dist
        self._group = group
        self._tensor = torch.tensor
        self.ranks: list[int] = dist.get_process_group_ranks(group)
        self.rank, self.size = dist.get_rank(group), len(self.ranks)
        self.is_leader = self.rank == 0
        self.failure: ComputeError | None = None
        self.on_failure: Callable[[ComputeError], None] | None = None
        self._own = _acquire_groups(group)
        self._control_group = self._own.control
        self._timeout_s = timeout_s
        self._status = ACTIVE
        self._changed = threading.Event()
        self._left = threading.Event()
        self._lock = threading.Lock()  # so that ``on_failure`` is not called while it leaves
        self._thread = threading.Thread(target=self._monitor, name="offbeat-island", daemon=True)
        self._thread.start()

    # -- Collective calls ------------------------------------------------------------------------

    def _call(self, operation: Callable[..., object], *args: object, **options: object) -> None:
        if self.failure is not None:
            raise self.failure
        try:
            operation(*args, **options)
        except RuntimeError as error:  # a connection was closed
            if is_raised_by_script(error):
                raise
            raise self.failure or self._make_error("a process has died") from error

    def broadcast(self, value: object = None) -> object:
        """Return the leader's ``value`` in all processes."""
        box = [value]
        self._call(self._dist.broadcast_object_list, box, self.ranks[0], group=self._control_group)
        return box[0]

    def broadcast_int(self, value: int) -> int:
        """Return the leader's integer in all processes, four times as fast as an object."""
        tensor = self._tensor([value])
        self.copy(tensor)
        return int(tensor)

    def all_gather[T](self, value: T) -> list[T]:
        """Return the values of all processes, by rank."""
        values = [value] * self.size
        self._call(self._dist.all_gather_object, values, value, group=self._control_group)
        return values

    def call_collectively[T](self, function: Callable[[], T]) -> T:
        """Call ``function`` in all processes and return its result; if any raises, all do."""
        result = None
        error = None
        try:
            result = function()
        except Exception as raised:
            error = make_picklable(raised)
        if first := next(filter(None, self.all_gather(error)), None):
            raise error or first
        return cast(T, result)

    def copy(self, tensor: Tensor) -> None:
        """Copy the leader's contiguous ``tensor`` into that of every process."""
        group = self._control_group if tensor.device.type == "cpu" else self._group
        self._call(self._dist.broadcast, tensor, src=self.ranks[0], group=group)

    def transfer(self, tensor: Tensor, source: int, target: int) -> None:
        """Copy the contiguous CPU ``tensor`` of process ``source`` into that of ``target``."""
        if source == target or not tensor.numel():
            return
        if self.rank == source:
            self._call(self._dist.send, tensor, self.ranks[target], group=self._control_group)
        elif self.rank == target:
            self._call(self._dist.recv, tensor, self.ranks[source], group=self._control_group)

    # -- Leaving and failures --------------------------------------------------------------------

    def finish(self) -> None:
        """Signal that the run has ended, so that other processes may exit."""
        self._status = max(self._status, LEFT)
        self._changed.set()

    def leave(self, failed: bool) -> None:
        """Notify the others and, unless ``failed``, wait for them. It may be called more than once.

        Raises:
            ComputeError: The others stay in the run.
        """
        self._status = FAILED if failed and self._status == ACTIVE else max(self._status, LEFT)
        with self._lock:
            self._left.set()
        self._changed.set()
        self._own.monitor = self._thread
        self._thread.join(FAREWELL_S if failed else PARTING_S)
        if self._thread.is_alive() and not failed:
            raise ComputeError(
                f"other processes are still in the run {PARTING_S:g} s after this one left. Make "
                "all of them leave after the same step."
            )

    def _make_error(self, why: str) -> ComputeError:
        return ComputeError(f"{why}, which ends this island of {self.size} processes")

    def _monitor(self) -> None:
        """All-reduce the status of the processes until all have left or one fails."""
        import torch

        options = self._dist.AllreduceOptions()
        options.timeout = timedelta(seconds=self._timeout_s)
        first_left_s = 0.0
        why = ""
        while not why:
            tensor = torch.zeros(self.size, dtype=torch.int64)
            tensor[self.rank] = self._status
            began_s = time.monotonic()
            try:
                self._own.heartbeat.allreduce([tensor], options).wait()
            except RuntimeError:
                why = "a process has died"
                if time.monotonic() - began_s >= self._timeout_s:
                    why = f"a process has not responded for island_timeout_s={self._timeout_s:g}"
                break
            statuses = tensor.tolist()
            if FAILED in statuses:
                why = f"process {statuses.index(FAILED)} has failed"
            elif min(statuses) == LEFT:
                self._own.is_idle = True
                return
            elif LEFT in statuses:
                first_left_s = first_left_s or time.monotonic()
                if time.monotonic() > first_left_s + PARTING_S:
                    why = f"process {statuses.index(LEFT)} has left"
            self._changed.wait(HEARTBEAT_S)
            self._changed.clear()
        self._fail(why)

    def _fail(self, why: str) -> None:
        with self._lock:
            self.failure = self._make_error(why)
            if self._status != ACTIVE:
                return
            if self.on_failure is not None:
                self.on_failure(self.failure)
        if not self._left.wait(PARTING_S):  # it is stuck in a collective with the dead process
            log.critical("%s. Its loop is stuck, so this process exits.", self.failure)
            os._exit(ComputeError.exit_code)


def make_picklable(error: BaseException) -> OffbeatError:
    """Return ``error`` as an exception that can be sent to other processes."""
    if isinstance(error, OffbeatError):
        return error
    return ComputeError(f"{type(error).__name__}: {error}")
