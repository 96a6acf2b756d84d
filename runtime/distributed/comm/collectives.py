"""Notices the collective calls of the user's script.

Torch has no hook that runs before a collective, and one that has started cannot be interrupted. So
the first ``observe`` wraps the methods of ``ProcessGroup``, through which ``torch.distributed``
makes them all. Without an observer, the wrappers only forward.
"""

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import cache, wraps
from types import FrameType
from typing import Any

import torch
import torch.distributed as dist

from offbeat.runtime.distributed.torch_internals import (
    count_collectives,
    get_backends,
    list_tensors,
)

Observer = Callable[[dist.ProcessGroup], None]

# How the methods' names begin, without their underscores, which differ between versions of torch.
COLLECTIVES = ("all", "barrier", "broadcast", "gather", "monitoredbarrier", "reduce", "scatter")
# These count their collectives. In torch 2.16, "nccl" makes a backend whose name is "nccl2".
COUNTING_BACKENDS = ("gloo", "nccl", "nccl2")


@dataclass
class CollectiveCall:
    """A collective call. Its input is the last of its ``tensors``, and ``work`` its handle."""

    name: str
    group: dist.ProcessGroup
    tensors: list[torch.Tensor]
    work: dist.Work | None = None


Reader = Callable[[CollectiveCall], AbstractContextManager[None]]


class _ThreadState(threading.local):
    def __init__(self) -> None:
        self.observers: list[Observer] = []
        self.is_paused = False


_thread = _ThreadState()
_calling_threads: set[int] = set()  # those that have made a collective call on the default group
_readers: list[Reader] = []  # at most one
_editors: list[Callable[[list[torch.Tensor]], None]] = []


def observe(observer: Observer) -> None:
    """Call ``observer`` with the group before each collective of this thread. It may raise."""
    _wrap_collectives()
    _thread.observers = [*_thread.observers, observer]


def stop_observing(observer: Observer) -> None:
    """Undo ``observe``."""
    _thread.observers = [one for one in _thread.observers if one != observer]


def read_calls(reader: Reader) -> None:
    """Make each collective call of the script within the context that ``reader`` returns."""
    _wrap_collectives()
    _readers[:] = [reader]


def edit_calls(edit: Callable[[list[torch.Tensor]], None]) -> None:
    """Pass the tensors of each collective call of the script to ``edit``, before it begins."""
    _wrap_collectives()
    _editors.append(edit)


@contextmanager
def reporting_call(call: CollectiveCall) -> Iterator[bool]:
    """Return the context of a ``call``. It yields whether that is the script's own."""
    with _readers[0](call) if _readers and not _thread.is_paused else nullcontext():
        yield not _thread.is_paused


@contextmanager
def unobserved() -> Iterator[None]:
    """Hide the block's collectives, which are offbeat's own, from the observers."""
    before, _thread.is_paused = _thread.is_paused, True
    try:
        yield
    finally:
        _thread.is_paused = before


@cache
def _wrap_collectives() -> None:
    for name in list(vars(dist.ProcessGroup)):
        if not name.startswith("__") and name.replace("_", "").startswith(COLLECTIVES):
            setattr(dist.ProcessGroup, name, _wrap(getattr(dist.ProcessGroup, name)))
    for name in "send", "recv", "recv_anysource":
        setattr(dist.ProcessGroup, name, _wrap_message(getattr(dist.ProcessGroup, name)))


def _wrap_message(method: Callable[..., Any]) -> Callable[..., Any]:
    """Show only the reader a call between two ranks, without a handle that it could wait for."""

    @wraps(method)
    def call(group: dist.ProcessGroup, *arguments: object, **options: object) -> Any:
        with reporting_call(CollectiveCall(method.__name__.partition("_")[0], group, [])):
            return method(group, *arguments, **options)

    return call


def _wrap(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def call(group: dist.ProcessGroup, *arguments: object, **options: object) -> Any:
        if group is dist.group.WORLD:
            _calling_threads.add(threading.get_ident())
        made = CollectiveCall(method.__name__, group, list_tensors(arguments) if _readers else [])
        with reporting_call(made) as is_of_script:
            for observer in _thread.observers if is_of_script else ():
                observer(group)
            for edit in _editors if is_of_script else ():
                edit(list_tensors(arguments))
            made.work = method(group, *arguments, **options)
        return made.work

    return call


class CollectiveCounter:
    """Finds calls on the default group that bypass Python, as those of compiled code do."""

    def __init__(self, device: torch.device) -> None:
        world: Any = dist.group.WORLD
        by_device = get_backends(world) if world.size() > 1 else {}
        backends = [one for kind, one in by_device.items() if kind in ("cpu", device.type)]
        self._backends = [one for one in backends if one.name() in COUNTING_BACKENDS]
        self._thread = threading.get_ident()
        self._first = self._count()

    def _count(self) -> int:
        return sum(map(count_collectives, self._backends))

    def has_advanced(self) -> bool:
        """Return whether its creator has started one; False if it may be another thread's."""
        return self._count() != self._first and _calling_threads <= {self._thread}


def find_blocking_call(thread: int) -> FrameType | None:
    """Return the call of ``torch.distributed`` that a thread is in."""
    frame = sys._current_frames().get(thread)
    module = frame and frame.f_globals.get("__name__")
    return frame if module == "torch.distributed.distributed_c10d" else None
