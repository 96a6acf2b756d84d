"""Process groups and a store of our own, with the backend and timeout that the user chose."""

import atexit
import logging
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from itertools import product
from typing import Any, TypedDict, cast
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from offbeat.core import system
from offbeat.core.errors import ComputeError
from offbeat.core.interfaces import follow_nccl_interface
from offbeat.runtime.distributed.torch_internals import get_backends, get_timeout

log = logging.getLogger("offbeat")

# Each group has threads and connections, so this one is made once per default group.
_host_groups: WeakKeyDictionary[dist.ProcessGroup | None, dist.ProcessGroup] = WeakKeyDictionary()
_stores: WeakKeyDictionary[dist.ProcessGroup, dict[bool, dist.Store]] = WeakKeyDictionary()
_spare_groups: WeakKeyDictionary[dist.ProcessGroup | None, dict[str, list[dist.ProcessGroup]]] = (
    WeakKeyDictionary()
)
_borrowed: WeakKeyDictionary[dist.ProcessGroup, list[dist.ProcessGroup]] = WeakKeyDictionary()
_connections: list[Any] = []  # a forked loader would hang if it collected one as garbage

MIN_PAUSE_S = 0.001  # between two reads of the store
MAX_PAUSE_S = 0.05
MAX_POLLS_PER_S = 4000  # of all ranks together, in one kind of wait
WATCHED_RANKS = 8  # whose keys a poll reads
UNUSED_TAG = 2**30  # no rank sends a message with it
SHORTEST_TIMEOUT = timedelta(milliseconds=1)
GLOO_THREAD = "pt_gloo_runloop"  # PyTorch's name for the threads that run collectives
MAX_EXIT_WAIT_S = 5.0


class GroupSettings(TypedDict, total=False):
    """The arguments with which a similar process group is made."""

    backend: str
    timeout: timedelta


def find_timeout(group: Any) -> timedelta:
    """Return how long a collective of ``group`` may take."""
    if isinstance(own := getattr(group, "timeout", None), timedelta):  # it is written in Python
        return own
    for backend in get_backends(group).values():
        if (timeout := get_timeout(backend)) is not None:
            return timeout
    store: Any = group.get_group_store()  # torch's stubs lack its timeout
    return store.timeout


def get_group_settings(group: dist.ProcessGroup | None) -> GroupSettings:
    """Return the arguments with which ``new_group`` makes a group like ``group``."""
    return {"backend": dist.get_backend(group), "timeout": find_timeout(group)}


def has_gloo(group: dist.ProcessGroup | None) -> bool:
    """Return whether ``group`` sends host memory by gloo."""
    return "cpu:gloo" in dist.get_backend_config(group)


def list_connected_ranks() -> list[int]:
    """Return the ranks that gloo or NCCL connects: all, or one machine's under ``launch --ddp``."""
    return getattr(dist.group.WORLD, "machine_ranks", None) or list(range(dist.get_world_size()))


def create_group(*arguments: Any, **options: Any) -> dist.ProcessGroup:
    """Call ``dist.new_group`` for a group that includes this rank."""
    return cast(dist.ProcessGroup, dist.new_group(*arguments, **options))


def open_host_group() -> dist.ProcessGroup:
    """Return a gloo group of those ranks, which is not the user's. Every rank must call it."""
    world = dist.group.WORLD
    if world not in _host_groups:
        with follow_nccl_interface():
            _host_groups[world] = create_group(list_connected_ranks(), find_timeout(world), "gloo")
    return _host_groups[world]


def borrow_group(members: list[list[int]], like: dist.ProcessGroup) -> dist.ProcessGroup:
    """Return this rank's group of those with these ``members``. Every rank must call it.

    It is one that was returned, if possible: a closed wrapper can still make collective calls, so
    its group cannot be destroyed.
    """
    settings = get_group_settings(like)
    spare = _spare_groups.setdefault(dist.group.WORLD, {}).setdefault(repr((members, settings)), [])
    with follow_nccl_interface():
        group = spare.pop() if spare else dist.new_subgroups_by_enumeration(members, **settings)[0]
    assert isinstance(group, dist.ProcessGroup)  # each rank is a member of one
    _borrowed[group] = spare
    return group


def return_group(group: dist.ProcessGroup) -> None:
    """Let the next wrapper use ``group``, if it was borrowed. Every rank must call it."""
    if group in _borrowed:
        _borrowed.pop(group).append(group)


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


def connect_by_gloo(group: dist.ProcessGroup, store: dist.Store) -> dist.ProcessGroupGloo:
    """Return new connections between the ranks of ``group``, which last until ``disconnect``.

    Unlike ``new_group``, it needs only these ranks. No other call may use the keys of ``store``.
    """
    return connect_ranks(dist.get_process_group_ranks(group), store, find_timeout(group))


def connect_ranks(ranks: list[int], store: dist.Store, timeout: timedelta) -> dist.ProcessGroupGloo:
    """Like ``connect_by_gloo``, for ranks that need not be a process group."""
    with follow_nccl_interface():
        gloo = dist.ProcessGroupGloo(store, ranks.index(dist.get_rank()), len(ranks), timeout)
    _connections.append(gloo)
    return gloo


def disconnect(gloo: object) -> None:
    """Let the result of ``connect_by_gloo`` end with its last reference."""
    _connections.remove(gloo)


def break_connections(*groups: Any) -> None:
    """Make every wait fail on these gloo ``groups`` and on those of ``connect_by_gloo``.

    Call this at exit, to end the threads that wait for other ranks. If such a wait returned while
    Python shuts down, the process would abort. gloo cannot cancel a wait, but it closes all
    connections of a network interface once a receive has timed out. The tag selects the interface.
    """
    interfaces = len(os.environ.get("GLOO_SOCKET_IFNAME", "").split(","))
    for group in {*groups, *_connections}:
        peers = [peer for peer in range(group.size()) if peer != group.rank()]
        for peer, tag in product(peers, range(UNUSED_TAG, UNUSED_TAG + interfaces)):
            try:
                group.recv([torch.empty(1, device="cpu")], peer, tag).wait(SHORTEST_TIMEOUT)
            except RuntimeError as error:  # the timeout, or a connection that is closed already
                log.debug("closed the connection to member %d of a group: %s", peer, error)


@atexit.register
def wait_for_gloo_threads() -> None:
    """Wait until gloo's threads are idle, so that a finished script does not abort as it exits.

    Such a thread releases a collective's tensors after the caller's wait has returned. It needs
    the GIL for that, and PyTorch aborts if Python is shutting down by then. The threads outlive
    ``destroy_process_group()`` if DDP or ``fully_shard`` still refers to their group.
    """
    end_s = time.monotonic() + MAX_EXIT_WAIT_S
    states = system.read_thread_states(GLOO_THREAD)
    while states != {} and time.monotonic() < end_s:
        time.sleep(3 * sys.getswitchinterval())  # a thread that waits for the GIL wakes meanwhile
        previous, states = states, system.read_thread_states(GLOO_THREAD)
        if states is None or (states == previous and all(s.is_sleeping for s in states.values())):
            return


def open_store(prefix: str, for_threads: bool = False) -> dist.Store:
    """Return a part of the job's store, on a connection that the script's own waits do not block.

    A connection serves one request at a time. So there is a second ``for_threads``, whose round
    trips would otherwise delay a step's writes.
    """
    world: Any = dist.group.WORLD
    stores = _stores.setdefault(world, {})
    if for_threads not in stores:
        store = world.get_group_store()
        stores[for_threads] = store.clone()
    return dist.PrefixStore(prefix, stores[for_threads])


def try_to_set(store: dist.Store, key: str, value: Any) -> bool:
    """Return False if the store is gone: rank 0 may host it, and end before a distant rank does."""
    try:
        store.set(key, value)
    except dist.DistError as error:
        log.info("the process group's store is gone: %s", error)
        return False
    return True


@contextmanager
def explaining_lost_store() -> Iterator[None]:
    """Turn an error of the store into a ComputeError."""
    try:
        yield
    except dist.DistError as error:
        raise ComputeError(
            "the process group's store is gone, so rank 0 has ended. Call optimizer.close() on "
            f"every rank after the loop. The backend reports: {error}"
        ) from error


def choose_watched(index: int, count: int) -> list[int]:
    """Return a few of ``count`` ranks for that at ``index`` to watch, the next one among them.

    Their distances grow geometrically, so what each rank passes on reaches all in a few polls.
    """
    distances = (max(k + 1, round(count ** (k / WATCHED_RANKS))) for k in range(WATCHED_RANKS))
    return [(index + distance) % count for distance in distances if distance < count]


def drop_finished(
    store: dist.Store, keys: Sequence[str], is_finished: Callable[[bytes], bool]
) -> Sequence[str]:
    """Return the ``keys`` to poll again. It reads only one for as long as that is unfinished."""
    with explaining_lost_store():
        if not is_finished(store.get(keys[len(keys) // 2])):
            return keys
        pairs = zip(keys, store.multi_get(list(keys)), strict=True)
    return [key for key, value in pairs if not is_finished(value)]


def find_shortest_pause_s() -> float:
    """Return the pause between two polls at which the store can serve all ranks."""
    ranks = dist.get_world_size() if dist.is_initialized() else 1
    return max(MIN_PAUSE_S, ranks / MAX_POLLS_PER_S)


def poll_until_timeout(timeout_s: float) -> Iterator[None]:
    """Yield after pauses that grow with the wait, until ``timeout_s`` have passed."""
    began_s = time.monotonic()
    while (waited_s := time.monotonic() - began_s) < timeout_s:
        yield
        time.sleep(max(min(waited_s / 8, MAX_PAUSE_S), find_shortest_pause_s()))
