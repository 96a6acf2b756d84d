"""Moves a node's messages over a ``torch.distributed`` process group, by the rules of NCCL.

NCCL has no tags, matches the messages between two ranks in the order in which they are posted, and
needs their sizes in advance. So all ranks post and finish the same exchanges in the same order,
each as one batch, and both ends of a link predict an item's size from the previous one:

    post      a header with the true sizes, and each item in a tensor of the predicted size
    finish    wait; then exchange the items that did not fit, in a second batch

A dense vector is sent from the node's own memory. Compressed bytes vary in length, and get a little
spare capacity. Only the first message on a link, and one that outgrows its capacity, is not
overlapped. If both ends know the sizes, there is no header, and nothing is read from a GPU.

On NCCL, waiting for a transfer stops only the GPU's stream. The host stops at its next read.
"""

import atexit
import logging
import secrets
import sys
import threading
import weakref
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, cast

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from offbeat.core import clock, system
from offbeat.core.array_types import Array
from offbeat.core.errors import ComputeError, is_raised_by_script
from offbeat.core.tensors import is_tensor, to_device, to_numpy, use_device
from offbeat.runtime.distributed.comm.groups import (
    break_connections,
    connect_by_gloo,
    disconnect,
)
from offbeat.runtime.distributed.comm.thread_device import use_device_on_thread

log = logging.getLogger("offbeat")

SLACK = 1 / 64  # of the capacity for compressed bytes, beyond the previous message
MIN_SLACK_BYTES = 32
LENGTH_BYTES = 8
MIN_WAIT_S = 0.0005  # a request that ends sooner was complete already
JOIN_S = 5.0  # how long the exit waits for a thread whose connections it has closed
STAGED_ENTRIES = 2**20  # of a host vector that are on the GPU at a time
type WireItem = Array | bytes | None  # a vector, a compressed frame, or nothing


class Size(NamedTuple):
    """The length of an item: bytes if it is compressed, else entries; 0 if there is none."""

    is_compressed: bool = False
    length: int = 0

    def fits(self, capacity: "Size") -> bool:
        """Return whether such an item can travel in a tensor of the size ``capacity``."""
        if self.is_compressed:
            return capacity.is_compressed and self.length <= capacity.length
        return self.length == 0 or self == capacity

    def predict_next(self) -> "Size":
        """Return the capacity for the item that follows one of this size."""
        if not self.is_compressed:
            return self
        return Size(True, int(self.length * (1 + SLACK)) + MIN_SLACK_BYTES)


def measure_item(item: WireItem) -> Size:
    """Return the size of compressed bytes, a vector or None."""
    return Size() if item is None else Size(isinstance(item, bytes), len(item))


class ThreadRequest:
    """A ``function`` that runs on a thread of its own, with the methods of a backend's request.

    On a GPU it uses the caller's stream, so the two need no events to share tensors. A new stream
    for each request would also get a new cache of device memory.
    """

    def __init__(self, function: Callable[[], None], device: torch.device) -> None:
        self._error: Exception | None = None
        self._device = device
        self._stream = torch.cuda.current_stream(device) if device.type == "cuda" else None
        self._thread = threading.Thread(target=self._run, args=(function,), daemon=True)
        self._thread.start()

    def _run(self, function: Callable[[], None]) -> None:
        try:
            with use_device_on_thread(self._device, self._stream):
                function()
        except Exception as error:
            self._error = error

    def is_completed(self) -> bool:
        """Return whether the function has ended."""
        return not self._thread.is_alive()

    def join(self, timeout_s: float) -> None:
        """Wait at most ``timeout_s`` for the function, and ignore its outcome."""
        self._thread.join(timeout_s)

    def wait(self) -> None:
        """Wait for the function, and raise its error if it has failed."""
        self._thread.join()
        if self._error is not None:
            raise self._error


class PostedTransfers:
    """A batch of transfers that has been posted, with the memory that they use."""

    def __init__(self, key: Hashable, outgoing: Mapping[int, Sequence[WireItem]]) -> None:
        self.key = key
        self.outgoing = outgoing
        self.requests: Sequence[dist.Work | ThreadRequest] = []
        self.operations: list[dist.P2POp] = []
        self.oversized: list[tuple[int, WireItem]] = []  # receivers and items for the second batch
        self.incoming: dict[int, list[Tensor]] = {}  # by sender
        self.headers: dict[int, Tensor] = {}  # by sender, unless the sizes are known


# The unfinished exchanges of each transport. The backend writes to their memory, and the neighbours
# have yet to post their side, so they outlive the transport, and the process waits at its end.
_unfinished: dict["weakref.ref[Transport]", list[PostedTransfers]] = {}
_wire_devices: set[torch.device] = set()
_groups_of_threads: "weakref.WeakKeyDictionary[ThreadRequest, Any]" = weakref.WeakKeyDictionary()


def wait_for_stream(device: torch.device) -> None:
    """Return once a GPU has ended the work that this thread has given it."""
    if device.type == "cuda":
        torch.cuda.current_stream(device).synchronize()


def _drain(exchanges: list[PostedTransfers]) -> None:
    """Wait for exchanges whose messages nobody will read."""
    while exchanges:
        exchange = exchanges.pop(0)  # it keeps the memory alive
        try:
            for request in exchange.requests:
                request.wait()
        except (RuntimeError, ValueError, ComputeError) as error:  # the group may be destroyed
            log.info("a last message, which no rank needs, was not delivered: %s", error)


@atexit.register
def _drain_at_exit() -> None:
    if not hasattr(sys, "last_value"):  # after an uncaught exception, end at once
        for exchanges in _unfinished.values():
            _drain(exchanges)
        for device in _wire_devices:  # also finished exchanges may still be queued there
            wait_for_stream(device)
    _interrupt_threads()
    _unfinished.clear()


def _interrupt_threads() -> None:
    """End the threads that still wait for other ranks."""
    running = [request for request in _groups_of_threads if not request.is_completed()]
    if running:
        break_connections(*(_groups_of_threads[request] for request in running))
    for request in running:
        request.join(JOIN_S)


def choose_wire_device(group: dist.ProcessGroup, device: torch.device) -> torch.device:
    """Return where the tensors of a model on ``device`` must be for ``group`` to send them."""
    pairs = (entry.partition(":") for entry in dist.get_backend_config(group).split(","))
    backends = {kind: backend for kind, _, backend in pairs}
    if backends.get(device.type, "gloo") != "gloo":
        return device
    if "cpu" in backends:
        return torch.device("cpu")
    kind = next(iter(backends))
    return torch.device(kind, torch.get_device_module(kind).current_device())


class Transport:
    """Exchanges with neighbours, and means over all nodes. Node i is rank i of the group.

    Args:
        group: The ranks that are the nodes.
        device: The model's device.
        dtype: The type of its vectors.
        host_backend: Other connections between the same ranks, which it then uses. They serve only
            sums, broadcasts, gathers and all-to-alls.

    Attributes:
        device: Where tensors must be for the group to send them.
        model_device: The model's device.
        waited_s: The time for which the host has waited for other ranks.
        waited_for: The part of that time in which one neighbour's message was the last, by name.
        last_awaited: That neighbour, for the latest exchange that had to wait.
        counts_stream_waits: Whether that includes a GPU's waiting, for which the host must stop.
        waiting: Since when it has been waiting and for which ranks, or None if it is not.
    """

    def __init__(
        self,
        group: dist.ProcessGroup,
        device: torch.device,
        dtype: torch.dtype,
        host_backend: Any = None,
    ) -> None:
        self.group: dist.ProcessGroup = host_backend or group
        self.index = dist.get_rank(group)
        self.ranks = dist.get_process_group_ranks(group)
        self.device = torch.device("cpu") if host_backend else choose_wire_device(group, device)
        self.model_device = device
        self._dtype = dtype
        self._has_host_backend = host_backend is not None
        self._side: Transport | None = None
        self._sent_capacities: dict[Hashable, Size] = {}  # by key, neighbour and place
        self._received_capacities: dict[Hashable, Size] = {}
        self.gather_capacity = 0  # the bytes per node of the next ``PendingGather``
        self.waited_s = 0.0
        self.waited_for: defaultdict[str, float] = defaultdict(float)
        self.last_awaited: str | None = None
        self.counts_stream_waits = False
        self.waiting: tuple[float, list[int]] | None = None
        _wire_devices.add(self.device)
        self.barrier()  # all ranks must take part in a group's first call
        for owner in [owner for owner in _unfinished if owner() is None]:
            _drain(_unfinished.pop(owner))
        self._posted = _unfinished[weakref.ref(self)] = []
        system.call_at_exit_of_child(_drain_at_exit)

    @property
    def sends_from_device(self) -> bool:
        """Whether tensors on the model's GPU travel without a copy to the host."""
        return self.device == self.model_device and self.device.type != "cpu"

    def post(
        self,
        key: Hashable,
        outgoing: Mapping[int, Sequence[WireItem]],
        senders: Sequence[int],
        width: int,
    ) -> PostedTransfers:
        """Start sending and receiving messages, and return without waiting.

        Args:
            key: Names the series of messages, whose items have similar sizes.
            outgoing: The items for each receiver. They must not change until ``finish``.
            senders: The nodes that send to this one.
            width: The number of items in a message.
        """
        exchange = PostedTransfers(key, outgoing)
        packed: dict[tuple[int, Size], Tensor] = {}  # neighbours mostly get the same items
        for j, items in outgoing.items():
            sizes = [measure_item(item) for item in items]
            self._add(exchange, dist.isend, to_device(np.array(sizes, np.int64), self.device), j)
            for place, (item, size) in enumerate(zip(items, sizes, strict=True)):
                capacity = self._sent_capacities.get((key, j, place), Size())
                self._sent_capacities[key, j, place] = size.predict_next()
                if not size.fits(capacity):
                    exchange.oversized.append((j, item))
                    item = None
                if (id(item), capacity) not in packed:
                    packed[id(item), capacity] = self._pack(item, capacity)
                self._add(exchange, dist.isend, packed[id(item), capacity], j)
        for j in senders:
            header = torch.empty((width, 2), dtype=torch.int64, device=self.device)
            capacities = [
                self._received_capacities.get((key, j, place), Size()) for place in range(width)
            ]
            exchange.headers[j] = header
            exchange.incoming[j] = [self._allocate(capacity) for capacity in capacities]
            for tensor in (header, *exchange.incoming[j]):
                self._add(exchange, dist.irecv, tensor, j)
        self._start(exchange)
        self._posted.append(exchange)
        return exchange

    def post_dense(
        self,
        outgoing: Mapping[int, Sequence[WireItem]],
        senders: Sequence[int],
        lengths: Sequence[int],
    ) -> PostedTransfers:
        """Like ``post``, for vectors that have the same ``lengths`` on all nodes; 0 for None."""
        exchange = PostedTransfers(None, outgoing)
        sizes = [Size(False, length) for length in lengths]
        packed: dict[int, Tensor] = {}
        for j, items in outgoing.items():
            for item, size in zip(items, sizes, strict=True):
                assert measure_item(item) == size
                if id(item) not in packed:
                    packed[id(item)] = self._pack(item, size)
                self._add(exchange, dist.isend, packed[id(item)], j)
        for j in senders:
            exchange.incoming[j] = [self._allocate(size) for size in sizes]
            for tensor in exchange.incoming[j]:
                self._add(exchange, dist.irecv, tensor, j)
        self._start(exchange)
        self._posted.append(exchange)
        return exchange

    def finish(self, exchange: PostedTransfers) -> dict[int, list[Tensor | bytes | None]]:
        """Wait for an exchange, and return each sender's items: bytes, a tensor or None."""
        self._posted.remove(exchange)
        on_host = self._receive(exchange)
        rest = PostedTransfers(exchange.key, {})
        for j, item in exchange.oversized:
            self._add(rest, dist.isend, self._pack(item, measure_item(item)), j)
        received: dict[int, list[tuple[Size, Tensor]]] = {}
        for j, tensors in exchange.incoming.items():
            if j not in exchange.headers:
                received[j] = [(measure_item(tensor), tensor) for tensor in tensors]
                continue
            header = np.frombuffer(on_host[exchange.headers[j]], np.int64).reshape(-1, 2)
            sizes = [Size(bool(flag), length) for flag, length in header.tolist()]
            received[j] = []
            for place, (size, tensor) in enumerate(zip(sizes, tensors, strict=True)):
                if not size.fits(self._received_capacities.get((exchange.key, j, place), Size())):
                    tensor = self._allocate(size)
                    self._add(rest, dist.irecv, tensor, j)
                self._received_capacities[exchange.key, j, place] = size.predict_next()
                received[j].append((size, tensor))
        self._start(rest)
        on_host |= self._receive(rest)
        return {j: [_unpack(*pair, on_host) for pair in pairs] for j, pairs in received.items()}

    def add_over_nodes(self, tensor: Tensor) -> None:
        """Replace the contiguous ``tensor`` by its sum over all nodes."""
        is_staged = tensor.is_cpu and self.device.type != "cpu"  # the GPU may have no room for it
        for piece in tensor.view(-1).split(STAGED_ENTRIES) if is_staged else [tensor]:
            self.start_sum(piece)()

    def average_in_place(self, tensor: Tensor) -> Tensor:
        """Replace the contiguous ``tensor`` by its mean over all nodes, and return it."""
        self.add_over_nodes(tensor.div_(len(self.ranks)))
        return tensor

    def start_sum(self, tensor: Tensor, island: "Transport | None" = None) -> "PendingSum":
        """Start ``add_over_nodes``. Call the result to finish it.

        If the ranks of an ``island`` all have this flat tensor, each sends only its share of it.
        """
        return PendingSum(self, tensor, island)

    def start_short_sum(self, tensor: Tensor) -> "PendingSum":
        """Like ``start_sum``, for a flat tensor that is so short that only the latency counts."""
        is_direct = self.device.type == "cpu" and len(self.ranks) > 2
        return (PendingDirectSum if is_direct else PendingSum)(self, tensor, None)

    def list_shares(self, length: int) -> list[slice]:
        """Return about equally many of so many entries for each node."""
        n = len(self.ranks)
        return [slice(j * length // n, (j + 1) * length // n) for j in range(n)]

    def share_slices(self, tensor: Tensor, slices: Sequence[slice]) -> None:
        """Overwrite each of the ``slices`` of a flat tensor with that of the node of its index."""
        for source, entries in enumerate(slices):
            if entries.stop > entries.start:
                self.broadcast(tensor[entries], source, stops_host=False)

    def start_collective(self, collective: Callable[..., Any], *tensors: Any) -> PostedTransfers:
        """Start a collective of ``torch.distributed``, whose memory lives until it is finished."""
        exchange = PostedTransfers(
            self.group, {self.index: tensors}
        )  # it keeps the group alive too
        with self.waiting_for(None, stops_host=False):
            exchange.requests = [collective(*tensors, group=self.group, async_op=True)]
        self._posted.append(exchange)
        return exchange

    def start_all_to_all(
        self, target: Tensor, source: Tensor, received: list[int], sent: list[int]
    ) -> dist.Work:
        """Start to exchange pieces of these lengths. The caller keeps both tensors alive."""
        if self._has_host_backend:  # torch's function needs a whole process group
            return self.group.alltoall_base(target, source, received, sent)
        work = dist.all_to_all_single(target, source, received, sent, self.group, async_op=True)
        return cast(dist.Work, work)

    def start_all_gather(self, rows: list[Tensor], own: Tensor) -> dist.Work:
        """Start to fill ``rows`` with each node's tensor. The caller keeps them all alive."""
        if self._has_host_backend:
            return self.group.allgather([rows], [own])
        return dist.all_gather(rows, own, self.group, async_op=True)

    def open_for_threads(self) -> "Transport":
        """Return a transport on gloo connections that no script uses. All ranks must call it.

        A thread's collectives on a shared group would have no fixed order among the script's.
        """
        if self._has_host_backend:
            return self
        if self._side is None:
            name = torch.tensor([secrets.randbits(62)])
            self.broadcast(name)
            store = dist.PrefixStore(f"offbeat/threads/{name.item()}", self.group.get_group_store())
            with self.waiting_for(None):
                gloo = connect_by_gloo(self.group, store)
            self._side = type(self)(self.group, self.model_device, self._dtype, gloo)
        return self._side

    def close_for_threads(self) -> None:
        """Release the connections that ``open_for_threads`` has made."""
        if self._side is not None:
            disconnect(self._side.group)
            self._side = None

    def start_thread(self, function: Callable[[], None]) -> PostedTransfers:
        """Run a ``function`` that makes collectives. No other may start until it is finished."""
        assert self._has_host_backend
        exchange = PostedTransfers(self.group, {})
        exchange.requests = [self._run_on_thread(function)]
        self._posted.append(exchange)
        return exchange

    def start_exchanges(self, function: Callable[[], None]) -> PostedTransfers:
        """Run a ``function`` that posts and finishes messages on a copy of this transport."""
        exchange = PostedTransfers(self.group, {})
        self._posted.insert(0, exchange)  # at the exit, only its thread may wait for those
        exchange.requests = [self._run_on_thread(function)]
        return exchange

    def _run_on_thread(self, function: Callable[[], None]) -> ThreadRequest:
        request = ThreadRequest(function, self.model_device)
        _groups_of_threads[request] = self.group
        return request

    def finish_collective(self, exchange: PostedTransfers) -> None:
        """Wait for the result of ``start_collective``, ``start_thread`` or ``start_exchanges``."""
        self._posted.remove(exchange)
        with self.waiting_for(None, stops_host=False):
            exchange.requests[0].wait()

    def abandon_collectives(self) -> None:
        """Forget the unfinished ones, which the other ranks will never join."""
        self._posted.clear()

    def count_all_reduce(self, nbytes: int, messages: int = 0) -> dict[str, int]:
        """Return this node's share of an all-reduce's traffic, as the simulator counts it."""
        n = len(self.ranks)
        totals = {"bytes": 2 * (n - 1) * nbytes, "messages": messages}
        return {key: total // n + (self.index < total % n) for key, total in totals.items()}

    def compute_mean[ArrayT: Array](self, vector: ArrayT) -> ArrayT:
        """Return the mean over all nodes of an array or a tensor, as a new one of that kind."""
        share = vector / len(self.ranks)
        self.add_over_nodes(share if is_tensor(share) else torch.from_numpy(share))
        return cast(ArrayT, share)

    def broadcast(self, tensor: Tensor, source: int = 0, stops_host: bool = True) -> None:
        """Overwrite ``tensor`` with that of the node ``source``."""
        on_wire = tensor.to(self.device).contiguous()
        with self.waiting_for(None, stops_host):
            if self._has_host_backend:
                self.group.broadcast(on_wire, source).wait()
            else:
                dist.broadcast(on_wire, self.ranks[source], self.group)
        if on_wire is not tensor:
            tensor.copy_(on_wire)

    def barrier(self) -> None:
        """Return once all nodes have called this."""
        token = torch.zeros(1, device=self.device)
        with self.waiting_for(None):
            dist.all_reduce(token, group=self.group)
            token.item()

    @contextmanager
    def waiting_for(self, nodes: Sequence[int] | None, stops_host: bool = True) -> Iterator[None]:
        """Count the block as a wait for some nodes or for all, and explain a backend's error.

        If the block ``stops_host`` also on NCCL, the GPU first ends its own work, which is no wait.
        """
        others = [j for j in range(len(self.ranks)) if j != self.index] if nodes is None else nodes
        ranks = sorted({self.ranks[j] for j in others})
        if stops_host or self.counts_stream_waits:
            wait_for_stream(self.device)
        outer, before_s = self.waiting, self.waited_s  # blocks may be nested
        began_s = clock.read_s()
        self.waiting = began_s, ranks
        try:
            with use_device(self.device):
                yield
            if self.counts_stream_waits:
                wait_for_stream(self.device)
        except RuntimeError as error:  # gloo's errors have no class of their own
            if is_raised_by_script(error) and not isinstance(error, dist.DistError):
                raise
            if self.device.type != "cpu" and not isinstance(error, dist.DistError):
                raise  # a GPU reports the error of an earlier kernel at any later call
            raise ComputeError(
                f"rank {self.ranks[self.index]} failed to communicate with ranks {ranks}. If one "
                "of them ended without an error, it had fewer batches: give all ranks the same "
                "number, or call optimizer.synchronize() on every rank after the loop. The "
                f"backend reports: {error}"
            ) from error
        finally:
            self.waiting = outer
            self.waited_s = before_s + clock.read_s() - began_s

    def _allocate(self, size: Size) -> Tensor:
        dtype = torch.uint8 if size.is_compressed else self._dtype
        return torch.empty(size.length, dtype=dtype, device=self.device)

    def _pack(self, item: WireItem, capacity: Size) -> Tensor:
        """Return the tensor of the size ``capacity`` that carries ``item``."""
        if item is None:
            return self._allocate(capacity).zero_()
        if isinstance(item, bytes):
            item = np.frombuffer(bytearray(item.ljust(capacity.length, b"\0")), np.uint8)
        tensor: Tensor = item.to(self.device) if is_tensor(item) else to_device(item, self.device)
        return (tensor if capacity.is_compressed else tensor.to(self._dtype)).contiguous()

    def _add(
        self,
        exchange: PostedTransfers,
        operation: Callable[..., dist.Work | None],
        tensor: Tensor,
        j: int,
    ) -> None:
        if tensor.numel():
            exchange.operations.append(dist.P2POp(operation, tensor, self.ranks[j], self.group))

    def _list_partners(self, exchange: PostedTransfers) -> list[int]:
        return [self.ranks.index(operation.peer) for operation in exchange.operations]

    def _start(self, exchange: PostedTransfers) -> None:
        if exchange.operations:
            with self.waiting_for(self._list_partners(exchange), stops_host=False):
                exchange.requests = dist.batch_isend_irecv(exchange.operations)

    def _receive(self, exchange: PostedTransfers) -> dict[Tensor, bytes]:
        """Wait for an exchange, and return its headers and compressed items, read in one copy."""
        if not exchange.operations:
            return {}
        received = [one.tensor for one in exchange.operations if one.op is dist.irecv]
        coded = [tensor for tensor in received if not tensor.is_floating_point()]
        with self.waiting_for(self._list_partners(exchange), stops_host=bool(coded)):
            self._wait_for_requests(exchange)
            return dict(zip(coded, _read_bytes(coded), strict=True))

    def _wait_for_requests(self, exchange: PostedTransfers) -> None:
        began_s = ended_s = clock.read_s()
        latest = None
        for place, request in enumerate(exchange.requests):
            request.wait()
            before_s, ended_s = ended_s, clock.read_s()
            if ended_s - before_s > MIN_WAIT_S:
                latest = place
        # NCCL has one request for the whole batch, and does not stop the host.
        if latest is not None and len(exchange.requests) == len(exchange.operations):
            self.last_awaited = f"rank {exchange.operations[latest].peer}"
            self.waited_for[self.last_awaited] += ended_s - began_s


def find_share(length: int, island: Transport | None) -> slice:
    """Return the entries of a vector that this rank of an ``island`` sends; without one, all."""
    return slice(0, length) if island is None else island.list_shares(length)[island.index]


class PendingSum:
    """An all-reduce that has started. Calling it waits, and returns its tensor with the sum."""

    def __init__(self, transport: Transport, tensor: Tensor, island: Transport | None) -> None:
        self._transport = transport
        self._island = island
        self._tensor = tensor
        self._share = tensor if island is None else tensor[find_share(len(tensor), island)]
        self._on_wire = self._share.to(transport.device)
        self._exchange = self._start()
        self._has_arrived = False

    def _start(self) -> PostedTransfers:
        return self._transport.start_collective(dist.all_reduce, self._on_wire)

    def is_complete(self) -> bool:
        """Return whether calling it would not wait."""
        return bool(self._exchange.requests[0].is_completed())

    def wait(self) -> None:
        """Wait for this rank's share of the sum, without using the island's group."""
        if not self._has_arrived:
            self._transport.finish_collective(self._exchange)
            self._has_arrived = True

    def __call__(self) -> Tensor:
        self.wait()
        if self._on_wire is not self._share:
            self._share.copy_(self._on_wire)
        if self._island is not None:
            self._island.share_slices(self._tensor, self._island.list_shares(len(self._tensor)))
        return self._tensor


class PendingDirectSum(PendingSum):
    """A sum for which each rank sends its tensor to all. gloo's ring would take 2 (n - 1) hops."""

    def _start(self) -> PostedTransfers:
        copies = self._on_wire.repeat(len(self._transport.ranks), 1)
        self._rows = torch.empty_like(copies)
        return self._transport.start_collective(dist.all_to_all_single, self._rows, copies)

    def __call__(self) -> Tensor:
        self.wait()
        self._on_wire.copy_(self._rows.cumsum(0)[-1])  # in the same order on every processor
        return super().__call__()


class PendingGather:
    """An all-gather of bytes that has started. Calling it waits, and returns those of each node.

    It is repeated if the bytes of some node have outgrown the capacity that all have predicted.
    """

    def __init__(self, transport: Transport, frame: bytes) -> None:
        self._transport = transport
        self._frame = frame
        self._frames: list[bytes] = []
        self._thread: PostedTransfers | None = None
        with transport.waiting_for(None, stops_host=False):
            self._start()

    def _start(self) -> None:
        transport = self._transport
        size = Size(True, LENGTH_BYTES + transport.gather_capacity)
        content = len(self._frame).to_bytes(LENGTH_BYTES) + self._frame
        self._own = transport._pack(content[: size.length], size)
        self._rows = [torch.empty_like(self._own) for _ in transport.ranks]
        self._request = transport.start_all_gather(self._rows, self._own)

    def _receive(self) -> None:
        transport = self._transport
        while not self._frames:
            self._request.wait()
            rows = _read_bytes(self._rows)
            lengths = [int.from_bytes(row[:LENGTH_BYTES]) for row in rows]
            fits = max(lengths) <= transport.gather_capacity
            transport.gather_capacity = Size(True, max(lengths)).predict_next().length
            if fits:
                pairs = zip(rows, lengths, strict=True)
                self._frames = [row[LENGTH_BYTES : LENGTH_BYTES + length] for row, length in pairs]
            else:
                self._start()

    def continue_on_thread(self) -> None:
        """Let it go on without the caller. Its transport must be from ``open_for_threads``."""
        self._thread = self._transport.start_thread(self._receive)

    def is_complete(self) -> bool:
        """Return whether its thread has received the bytes."""
        return self._thread is not None and self._thread.requests[0].is_completed()

    def __call__(self) -> list[bytes]:
        if self._thread is None:
            with self._transport.waiting_for(None):
                self._receive()
        else:
            self._transport.finish_collective(self._thread)
        return self._frames


def _read_bytes(tensors: Sequence[Tensor]) -> list[bytes]:
    """Return the bytes of each tensor. They leave a device in one copy."""
    if all(tensor.is_cpu for tensor in tensors):
        return [tensor.numpy().tobytes() for tensor in tensors]
    joined = to_numpy(torch.cat([tensor.reshape(-1).view(torch.uint8) for tensor in tensors]))
    ends = np.cumsum([tensor.nbytes for tensor in tensors])
    return [piece.tobytes() for piece in np.split(joined, ends[:-1])]


def _unpack(size: Size, tensor: Tensor, on_host: Mapping[Tensor, bytes]) -> Tensor | bytes | None:
    if not size.length:
        return None
    return on_host[tensor][: size.length] if size.is_compressed else tensor
