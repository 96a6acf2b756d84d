"""Limits on the number of connections and on the unread bytes of each connection.

libzmq has to read everything that arrives into memory, because it can abort the process when one
of its own receive limits is reached. The limit is therefore enforced here. For each connection,
the kernel counts the bytes received and this process counts the bytes delivered as complete
messages. The difference is the unread data, which includes a message that never ends. A separate
thread checks it, because the main thread may be busy with a model.

The number of connections that have not yet sent a valid message is limited, and so is the number
of connections per key. When a limit is exceeded, the one that has been silent longest is closed.

The kernel does not count bytes on ``ipc`` sockets, so anyone who can write to the socket file is
trusted. Only Linux counts them on TCP sockets, so on macOS the unread data of a connection is not
limited.
"""

import os
import socket as os_socket
import struct
import threading
import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence, Sized
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

import zmq

from offbeat.core import system
from offbeat.core.errors import Refused
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.network.protocol import wire
from offbeat.runtime.network.protocol.channel import WINDOW
from offbeat.runtime.network.protocol.membership import MAX_INVALID
from offbeat.runtime.network.transport import sockets

POLL_INTERVAL_S = 0.1
ALERT_POLL_INTERVAL_S = 0.01  # while data is unread or a connection is new
POLL_COST_FACTOR = 50  # the interval is at least this many times the CPU time of one poll
MAX_POLL_INTERVAL_S = 1.0
ALERT_BYTES = 2**16  # unread bytes that shorten the interval, at least
ALERT_DIVISOR = 4  # or those that one node may have in flight, divided by this
RESEND_ALLOWANCE = 16  # retransmissions that pile up at a process that is busy for hours
MAX_LARGE_ARRAYS = 4  # full-size arrays in one message
EXTRA_BYTES = 2 * wire.MAX_HEADER  # allowance for a node's rare messages, such as its hello
HEARTBEAT_BYTES = 256  # allowance per heartbeat interval for ZeroMQ's own traffic
# A peer uses the default interval until it learns the run's.
DEFAULT_HEARTBEAT_S = Liveness().heartbeat_s
MAX_SILENT = 4096  # connections that have not sent a valid message
MAX_CONNECTIONS_PER_KEY = 2 * wire.MAX_STREAMS + 8
_EVENT = struct.Struct("=HI")
_OPENED = zmq.EVENT_ACCEPTED | zmq.EVENT_CONNECTED


def count_inflight_bytes(kinds: Mapping[str, wire.Kind]) -> int:
    """Return the most bytes that a correct node can have in flight.

    This is one channel window of the largest message.
    """
    largest = 0
    for kind in kinds.values():
        if kind.stranger:  # a node has few of these in flight
            continue
        sizes = (int(wire.CODED_SLACK[0] * spec.nbytes) for spec in kind.arrays.values())
        arrays = sorted(sizes)[-MAX_LARGE_ARRAYS:]
        pieces = wire.PIECE_BYTES if arrays and arrays[-1] > wire.PIECE_BYTES else 0
        largest = max(largest, pieces, sum(size for size in arrays if size <= wire.PIECE_BYTES))
    return (WINDOW + RESEND_ALLOWANCE) * (largest + wire.INLINE_BYTES)


class Connection:
    """The byte counters of one connection.

    Args:
        number: The file descriptor. It may be reused once libzmq closes the connection.
        place: The listening side's port, or its path for ``ipc``.
        is_outgoing: Whether this process opened the connection.

    Raises:
        OSError: The descriptor does not belong to such a connection.
    """

    def __init__(self, number: int, place: int | str | bytes, *, is_outgoing: bool) -> None:
        # A duplicate stays valid for queries and shutdown after the descriptor is reused.
        copy = os.dup(number)
        try:
            self.socket = os_socket.socket(fileno=copy)
        except OSError:  # no longer a socket
            os.close(copy)
            raise
        try:
            name = self.socket.getpeername() if is_outgoing else self.socket.getsockname()
            if place != (name[1] if isinstance(name, tuple) else name):
                raise OSError("the descriptor belongs to another connection")
            self.identity = system.identify_socket(copy)
        except OSError:
            self.socket.close()
            raise
        self.number = number
        self.address = b""
        self.node = ""
        self.cut = False
        self.closed = False
        self.heard = is_outgoing
        self.invalid = 0  # consecutive invalid messages
        self.received = 0  # bytes, as counted by the kernel
        self.read = 0  # bytes delivered as complete messages
        self.unread = 0
        self.queued = 0  # bytes queued for sending, counted once unsent() has been called
        self.last_message_s = time.monotonic()  # when the last message was read
        self._polled_s = self.last_message_s
        self._overhead = 0.0  # received bytes that belong to no message
        self.drains = 0  # the drain count at which its leftover messages will have been read

    def poll(self, now_s: float, rate: float) -> None:
        """Update ``unread``, allowing ``rate`` bytes per second of protocol overhead."""
        read = self.read
        if not self.closed:
            received = system.count_received_bytes(self.socket)
            self.received = read if received is None else received
            if read != self.read:
                return  # a message was read meanwhile, so wait for the next poll
            allowance = self._overhead + rate * (now_s - self._polled_s)
            self._overhead = min(allowance, self.received - read)
            self._polled_s = now_s
        self.unread = max(0, round(self.received - read - self._overhead))

    def sent(self) -> int:
        """Return the bytes sent, or a very large number if the kernel does not count them."""
        sent = system.count_sent_bytes(self.socket)
        return 2**62 if sent is None else sent

    def gone(self) -> bool:
        """Return whether libzmq has closed the connection."""
        try:
            return system.identify_socket(self.number) != self.identity
        except OSError:
            return True

    def end(self) -> None:
        """Shut the connection down."""
        self.cut = True
        with suppress(OSError):
            self.socket.shutdown(os_socket.SHUT_RDWR)

    @property
    def peer(self) -> str:
        """The remote host, for log messages."""
        with suppress(OSError, IndexError, TypeError):
            return str(self.socket.getpeername()[0]).removeprefix("::ffff:") or "ipc"
        return "an unknown host"


class ConnectionLimiter:
    """Watches all connections of a process and closes those that exceed a limit.

    Args:
        context: The context of the watched sockets.
        needs: The most bytes that one node can have in flight.
        nodes: The number of nodes that can send.
        heartbeat_s: The run's heartbeat interval.
        keyed: Whether messages are encrypted.
    """

    def __init__(
        self, context: zmq.Context, needs: int, nodes: int, heartbeat_s: float, *, keyed: bool
    ) -> None:
        self._context = context
        self._max_unread = needs + EXTRA_BYTES  # unread bytes of one connection
        # The total includes closed connections.
        self._max_total_unread = nodes * needs + 2 * EXTRA_BYTES
        # A correct node has a part of a message unread all the time.
        self._alert_bytes = max(ALERT_BYTES, needs // ALERT_DIVISOR)
        self._rate = HEARTBEAT_BYTES / min(heartbeat_s, DEFAULT_HEARTBEAT_S)
        self._encryption_bytes = 33 if keyed else 0  # encryption overhead per frame, in bytes
        free_files = system.raise_open_file_limit() - system.count_open_files()
        self._max_silent = max(16, min(MAX_SILENT, free_files // 4))
        self._table: dict[tuple[zmq.Socket, int], Connection] = {}  # open connections
        self._identities: set[object] = set()  # of the open connections
        self._closed_with_data: dict[Connection, None] = {}  # their messages are still unread
        # The last connection on each descriptor that closed before a message was read from it.
        self._previous: dict[tuple[zmq.Socket, int], Connection] = {}
        self._by_address: dict[bytes, Connection] = {}
        self._silent: dict[Connection, None] = {}  # oldest first
        self._by_key: dict[str, dict[Connection, None]] = {}  # by key name; "" means no key
        self._watched: dict[zmq.Socket, tuple[zmq.Socket, Any, int]] = {}  # by monitor
        self._places: dict[zmq.Socket, int | str | bytes] = {}
        self._events: deque[tuple[Any, int, int]] = deque()
        self._cuts: deque[tuple[str, str]] = deque(maxlen=WINDOW)
        self.ended = 0  # number of connections closed by the limiter
        self._drains = 0  # how often the receive queues were read to the end
        self._total_unread = 0  # unread bytes of all connections
        self._alert_until_s = 0.0  # poll more often until this time
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="limiter", daemon=True)

    def watch(self, socket: zmq.Socket, events: int, key: Any = None, endpoint: str = "") -> None:
        """Watch a socket that is not yet bound or connected, and queue its monitor ``events``.

        One that may connect only after ``start`` needs its ``endpoint``.
        """
        if endpoint:
            self.set_endpoint(socket, endpoint)
        where = f"inproc://limiter-{id(socket)}"
        socket.monitor(where, events | _OPENED)
        monitor = self._context.socket(zmq.PAIR)
        monitor.linger = monitor.rcvhwm = 0  # libzmq would block on a full monitor queue
        monitor.connect(where)
        self._watched[monitor] = socket, key, events

    def set_endpoint(self, socket: zmq.Socket, endpoint: str) -> None:
        """Note where a watched socket connects from now on."""
        self._places[socket] = _parse_place(endpoint)

    def start(self) -> None:
        """Start the polling thread. Sockets without an endpoint must be bound or connected."""
        for socket, *_ in self._watched.values():
            if socket not in self._places:
                self._places[socket] = _parse_place(socket.getsockopt_string(zmq.LAST_ENDPOINT))
        self._thread.start()

    def close(self) -> None:
        """Stop the polling thread and release the duplicated descriptors."""
        self._stop.set()
        if self._thread.is_alive():
            self._thread.join()
        for monitor, (socket, *_) in self._watched.items():
            socket.disable_monitor()
            monitor.close(0)
        for connection in self._table.values():
            connection.socket.close()
        self._table.clear()
        self._watched.clear()

    # -- Called by the main thread ---------------------------------------------------------------

    def count_received(
        self, socket: zmq.Socket, address: bytes, frames: Sequence[zmq.Frame], nbytes: int
    ) -> Connection | None:
        """Count a received message, and return its connection if that is known."""
        connection = self._by_address.get(address)
        if (
            connection is None
            and (connection := self._find_connection(socket, address, frames[0])) is None
        ):
            return None
        connection.read += self._count_wire_bytes(frames, nbytes)
        connection.last_message_s = time.monotonic()
        return connection if connection.address else None

    def _count_wire_bytes(self, frames: Sequence[Sized], nbytes: int) -> int:
        """Return the size of a message on the wire, given its payload size ``nbytes``."""
        sealed = self._encryption_bytes
        size = nbytes + (2 + sealed) * len(frames)
        if nbytes + sealed > 255:  # a long frame has an eight-byte length field
            size += 7 * sum(len(frame) + sealed > 255 for frame in frames)
        return size

    def count_sent(self, address: bytes, frames: Sequence[Sized], nbytes: int) -> None:
        """Count a message sent to ``address``, if ``unsent`` has been called for that address."""
        connection = self._by_address.get(address)
        if connection is not None and connection.queued:
            connection.queued += self._count_wire_bytes(frames, nbytes)

    def unsent(self, address: bytes) -> int:
        """Return the bytes queued for ``address`` in this process and in the kernel."""
        connection = self._by_address.get(address)
        if connection is None or connection.closed:
            return 0
        sent = connection.sent()
        connection.queued = max(connection.queued, sent)  # ZeroMQ also sends some bytes of its own
        return connection.queued - sent

    def _find_connection(
        self, socket: zmq.Socket, address: bytes, frame: zmq.Frame
    ) -> Connection | None:
        """Find the connection of the first frame from a new address, if possible."""
        try:
            number: Any = frame.get(zmq.SRCFD)
        except zmq.ZMQError:
            return None
        with self._lock:
            # The polling thread may not have seen it yet.
            connection = self._register(socket, number)
            before = self._previous.get((socket, number))
            if before is not None and before.drains > self._drains:
                # The frame may be from the descriptor's previous connection.
                return connection or before
            if connection is not None and not connection.address:
                connection.address = address
                self._by_address[address] = connection
            return connection

    def drained(self) -> None:
        """Record that the receive queues have been read to the end."""
        self._drains += 1

    def record_penalty(self, connection: Connection, node: str | None, penalty: int) -> None:
        """Record the ``penalty`` for a message, which is 0 if it was valid.

        ``node`` is the name of the sender's key, if it has one.
        """
        if penalty:
            connection.invalid += penalty
            if connection.invalid >= MAX_INVALID:
                with self._lock:
                    self._disconnect(connection, "too many invalid messages in a row")
            return
        connection.invalid = 0
        if not connection.heard:
            with self._lock:
                self._mark_valid(connection, node or "")

    def _mark_valid(self, connection: Connection, node: str) -> None:
        connection.heard = True
        connection.node = node
        self._silent.pop(connection, None)
        if connection.cut or connection.closed:
            return
        same_key = self._by_key.setdefault(node, {})
        same_key[connection] = None
        limit = MAX_CONNECTIONS_PER_KEY if node else self._max_silent
        if len(same_key) > limit:
            quietest = min(same_key, key=lambda other: other.last_message_s)
            self._disconnect(
                quietest, f"{node or 'a client without a key'} has {limit} other connections"
            )

    def cut(self, cuts: list[tuple[bytes, str]]) -> None:
        """Close the connections listed as (address, reason), and clear the list."""
        with self._lock:
            for address, reason in cuts:
                if (connection := self._by_address.get(address)) is not None:
                    self._disconnect(connection, reason)
        cuts.clear()

    def read_events(self) -> Iterator[tuple[Any, int, int]]:
        """Yield the queued monitor events as (socket key, event, value)."""
        while self._events:
            yield self._events.popleft()

    def pop_disconnects(self) -> Iterator[tuple[str, str]]:
        """Yield (remote host, reason) for the connections closed since the last call.

        Raises:
            Refused: The polling thread has died.
        """
        if not self._thread.is_alive():
            raise Refused(
                "the thread that limits incoming data has died; restart this process to resume"
            )
        while self._cuts:
            yield self._cuts.popleft()

    # -- The polling thread ----------------------------------------------------------------------

    def _run(self) -> None:
        poller = zmq.Poller()
        for monitor in self._watched:
            poller.register(monitor, zmq.POLLIN)
        due_s = 0.0
        while not self._stop.is_set():
            left_s = min(due_s - time.monotonic(), POLL_INTERVAL_S)
            for monitor, _ in poller.poll(max(0, round(1000 * left_s))):
                self._read_monitor(monitor)
            if time.monotonic() < due_s:
                continue
            before_s = time.thread_time()  # CPU time, so that machine load does not count
            with self._lock:
                self._poll()
            took_s = time.thread_time() - before_s
            now_s = time.monotonic()
            alert = now_s < self._alert_until_s or self._total_unread > self._alert_bytes
            interval_s = ALERT_POLL_INTERVAL_S if alert else POLL_INTERVAL_S
            due_s = now_s + min(MAX_POLL_INTERVAL_S, max(interval_s, POLL_COST_FACTOR * took_s))

    def _read_monitor(self, monitor: zmq.Socket) -> None:
        socket, key, wanted = self._watched[monitor]
        for _ in range(MAX_SILENT):  # bounded, so that polling is not starved
            try:
                event, value = _EVENT.unpack(monitor.recv(zmq.NOBLOCK))
            except zmq.Again:
                return
            monitor.recv()  # its endpoint
            # Disconnects are found by polling, because the descriptor may already be reused.
            if event & _OPENED:
                with self._lock:
                    self._register(socket, value, is_outgoing=event == zmq.EVENT_CONNECTED)
            if event & wanted:
                self._events.append((key, event, value))

    def _register(
        self, socket: zmq.Socket, number: int, *, is_outgoing: bool = False
    ) -> Connection | None:
        """Return the socket's connection with descriptor ``number``, registering it if new."""
        place = socket, number
        if (old := self._table.get(place)) is not None:
            if not old.gone():
                return old
            self._unregister(place, old)
        try:
            connection = Connection(number, self._places[socket], is_outgoing=is_outgoing)
        except OSError:  # it is closed already
            return None
        if connection.identity in self._identities:  # the descriptor is now one of our duplicates
            connection.socket.close()
            return None
        self._table[place] = connection
        self._identities.add(connection.identity)
        if is_outgoing:
            return connection
        self._silent[connection] = None
        self._alert_until_s = time.monotonic() + sockets.HANDSHAKE_MS / 1000
        if self._total_unread > self._max_total_unread:
            self._disconnect(connection, "too much unread data to accept new connections")
        elif len(self._silent) > self._max_silent:
            self._disconnect(
                next(iter(self._silent)), f"{self._max_silent} newer connections are also silent"
            )
        return connection

    def _unregister(self, place: tuple[zmq.Socket, int], connection: Connection) -> None:
        connection.poll(time.monotonic(), self._rate)
        connection.closed = True
        connection.drains = self._drains + 2
        connection.socket.close()
        self._identities.discard(connection.identity)
        del self._table[place]
        self._closed_with_data[connection] = None
        if not connection.address:
            self._previous[place] = connection
        self._forget(connection)

    def _forget(self, connection: Connection) -> None:
        self._silent.pop(connection, None)
        if (same_key := self._by_key.get(connection.node)) is not None:
            same_key.pop(connection, None)
            if not same_key:
                del self._by_key[connection.node]

    def _poll(self) -> None:
        now_s = time.monotonic()
        for connection in [*self._table.values(), *self._closed_with_data]:
            connection.poll(now_s, self._rate)
        active = [connection for connection in self._table.values() if not connection.cut]
        for connection in active:
            if connection.unread > self._max_unread:
                self._disconnect(
                    connection, f"{connection.unread} unread bytes are more than the run can need"
                )
        self._total_unread = sum(
            connection.unread for connection in [*self._table.values(), *self._closed_with_data]
        )
        if self._total_unread > self._max_total_unread and active:
            fair = sum(connection.unread for connection in active) / len(active)
            for connection in active:
                if connection.unread >= max(fair, ALERT_BYTES):
                    self._disconnect(
                        connection,
                        f"it holds {connection.unread} of {self._total_unread} unread bytes",
                    )
        for place, connection in list(self._table.items()):
            if connection.gone():
                self._unregister(place, connection)
        for connection in [
            connection for connection in self._closed_with_data if connection.drains <= self._drains
        ]:
            del self._closed_with_data[connection]  # all its messages have been read
            self._by_address.pop(connection.address, None)

    def _disconnect(self, connection: Connection, reason: str) -> None:
        if connection.cut or connection.closed:
            return
        self._cuts.append((connection.peer, reason))
        self.ended += 1
        connection.end()
        self._forget(connection)


def _parse_place(endpoint: str) -> int | str | bytes:
    path = endpoint.removeprefix("ipc://")
    if path == endpoint:
        return urlsplit(endpoint).port or 0
    return f"\0{path[1:]}".encode() if path.startswith("@") else path
