"""ZeroMQ sockets with explicit limits, and helpers to send, receive and monitor."""

import errno
import os
import re
import socket as os_socket
from collections.abc import Iterator, Sequence, Sized
from contextlib import ExitStack, contextmanager, suppress
from typing import Any
from urllib.parse import urlsplit

import zmq
from zmq.utils.monitor import recv_monitor_message

from offbeat.core import system
from offbeat.core.errors import ConfigError
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.network.protocol import wire
from offbeat.runtime.network.protocol.channel import AHEAD, WINDOW

# The send high-water mark, in messages per peer. libzmq 4.3.5 corrects the sender's count only
# every half mark, so up to half of it is taken by messages that have already left. The other half
# must hold a window, its retransmission and the acknowledgements, because a refused message is
# not retried until ``PIECE_S`` has passed.
QUEUED = 5 * WINDOW
MAX_FRAMES = wire.MAX_ARRAYS + 2  # the header, the arrays, and one more to detect excess
ZERO_COPY = 10  # the draft context option ZMQ_ZERO_COPY_RECV, which pyzmq does not name
LINGER_MS = 1000
HANDSHAKE_MS = 8000  # a CURVE handshake takes eight one-way delays, each of up to a second
CONNECT_MS = 3000  # then retry; the kernel's own timeout doubles each time, up to minutes
PIECE_S = 60.0  # timeout for one chunk of a model, which needs 140 kbit/s
RECONNECT_MS = 100, 5000
BACKLOG = 1024
UNSENT_BYTES = 2**17  # queued in the kernel per stream, if there are several streams
# Plain integers, because combining pyzmq's enum flags takes as long as sending.
_NOW = int(zmq.NOBLOCK)
_MORE = int(zmq.NOBLOCK | zmq.SNDMORE)
# The backend's methods skip the checks that zmq.Socket makes for every frame.
_send = zmq.backend.Socket.send
_recv = zmq.backend.Socket.recv
FAILED = (
    zmq.EVENT_HANDSHAKE_FAILED_AUTH
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
)


def make_socket(context: zmq.Context, kind: int, liveness: Liveness) -> zmq.Socket:
    """Create a socket that a peer cannot block.

    The receive queue is unbounded, because libzmq 4.3.5 can abort the process when it reaches a
    receive limit. ``ConnectionLimiter`` bounds the unread data instead.
    """
    # With zero-copy receive, a message of 34 bytes or more keeps a whole 8 kB read buffer alive.
    context.set(ZERO_COPY, 0)
    sock = context.socket(kind)
    sock.linger = LINGER_MS
    sock.maxmsgsize = max(wire.PIECE_BYTES, wire.MAX_HEADER) + 2**16
    sock.sndhwm = QUEUED
    sock.rcvhwm = 0
    sock.handshake_ivl = HANDSHAKE_MS
    sock.heartbeat_ivl = round(500 * liveness.suspect_after_s)
    sock.heartbeat_timeout = sock.heartbeat_ttl = round(1000 * liveness.down_after_s)
    sock.ipv6 = True
    # Buffer sizes are left unset, so that the kernel adapts them to the link.
    if kind == zmq.ROUTER:
        sock.router_mandatory = 1
        sock.backlog = BACKLOG
    else:
        sock.connect_timeout = CONNECT_MS
        sock.immediate = 1  # do not queue while disconnected; the channel retransmits
        sock.reconnect_ivl, sock.reconnect_ivl_max = RECONNECT_MS
    return sock


def allow_slow_link(socket: zmq.Socket, streams: int = 1) -> None:
    """Let the socket stay silent for as long as one chunk of a model takes on a slow link.

    Liveness must then be detected by heartbeats on a separate connection. With several ``streams``,
    each gets a short queue, so that the next message goes to a stream that has room.
    """
    if streams > 1:
        socket.sndhwm = AHEAD
    socket.heartbeat_timeout = socket.heartbeat_ttl = round(1000 * PIECE_S)


def allow_whole_messages(socket: zmq.Socket) -> None:
    """Let the socket receive the frames of large messages that are not in pieces."""
    socket.maxmsgsize = wire.WHOLE_BYTES + 2**16


def limit_kernel_queue(descriptor: int) -> None:
    """Limit the unsent bytes that the kernel accepts for one stream.

    By default the kernel accepts megabytes even for a slow stream, and the other streams then wait
    for that data. The bytes in flight still adapt to the measured round trip and rate.
    """
    system.limit_unsent_bytes(descriptor, UNSENT_BYTES)


def check_port(endpoint: str) -> None:
    """Reject an out-of-range port, which ZeroMQ would silently replace with another."""
    port = endpoint.rpartition(":")[2]
    if endpoint.startswith("tcp://") and port.isdecimal() and int(port) >= 2**16:
        raise ConfigError(f"{endpoint}: the port must be at most {2**16 - 1}")


def describe_unknown_host(endpoint: str) -> str:
    """Return an error text if the endpoint's host name cannot be resolved, else "".

    >>> describe_unknown_host("tcp://127.0.0.1:5555"), describe_unknown_host("ipc:///tmp/run")
    ('', '')
    >>> describe_unknown_host("tcp://node..7:5555")
    'cannot resolve node..7'
    """
    host = urlsplit(endpoint).hostname
    if not host:
        return ""
    try:
        os_socket.getaddrinfo(host, None)
    except OSError, UnicodeError:
        return f"cannot resolve {host}"
    return ""


@contextmanager
def _reserve_ipc_path(endpoint: str) -> Iterator[None]:
    """Protect an ``ipc`` path that is in use, which ZeroMQ would silently take over.

    Raises:
        ConfigError: Another process is listening on the path.
    """
    path = endpoint.removeprefix("ipc://")
    if path == endpoint or path.startswith(("@", "*")):
        yield
        return
    with ExitStack() as held:
        with suppress(OSError):  # without a lock, the probe below has to suffice
            folder = os.open(os.path.dirname(path) or ".", os.O_RDONLY)
            held.callback(os.close, folder)
            system.lock_descriptor(folder, wait=True)  # serialises processes that start together
        with system.open_unix_socket() as probe, suppress(OSError):
            probe.setblocking(False)
            if probe.connect_ex(path) in (0, errno.EAGAIN):
                raise ConfigError(f"{endpoint}: cannot listen there (another process does)")
        yield


def bind(socket: zmq.Socket, endpoint: str) -> str:
    """Bind the socket, and return the endpoint with a ``*`` port resolved."""
    check_port(endpoint)
    try:
        with _reserve_ipc_path(endpoint):
            socket.bind(endpoint)
    except zmq.ZMQError as error:
        raise ConfigError(f"{endpoint}: cannot listen there ({error.strerror})") from None
    return re.sub(r"\[::ffff:([\d.]+)\]", r"\1", socket.getsockopt_string(zmq.LAST_ENDPOINT))


def connect(socket: zmq.Socket, endpoint: str) -> None:
    """Connect the socket. ZeroMQ reconnects whenever the connection is lost."""
    check_port(endpoint)
    try:
        socket.connect(endpoint)
    except zmq.ZMQError as error:
        raise ConfigError(
            f'{endpoint}: cannot connect ({error.strerror}); write it as "tcp://host:5555"'
        ) from None


def is_writable(socket: zmq.Socket) -> bool:
    """Return whether a message can be sent without blocking."""
    return bool(int(socket.getsockopt(zmq.EVENTS)) & zmq.POLLOUT)


def size(frames: Sequence[Sized]) -> int:
    """Return the size of a message in bytes. Its frames must have one-byte items."""
    return sum(map(len, frames))


def send(socket: zmq.Socket, frames: list[Any]) -> str:
    """Send a message without blocking.

    Small frames are copied, because sharing their memory takes twice as long.

    Returns:
        "" on success, or the reason for failure: "slow" or "unreachable".
    """
    *most, last = frames
    try:
        for frame in most:
            _send(socket, frame, _MORE, len(frame) < zmq.COPY_THRESHOLD)
        _send(socket, last, _NOW, len(last) < zmq.COPY_THRESHOLD)
    except zmq.Again:
        return "slow"  # its queue is full, or it has no connection
    except zmq.ZMQError as error:
        if error.errno != zmq.EHOSTUNREACH:
            raise
        return "unreachable"
    return ""


def receive_address(socket: zmq.Socket) -> bytes | None:
    """Read the address frame of a ROUTER's next message, or return None if there is none."""
    try:
        address: bytes = _recv(socket, _NOW)
    except zmq.Again:
        return None
    return address


def receive(socket: zmq.Socket, wait: bool = False) -> list[zmq.Frame] | None:
    """Return the frames of the next message, or None. Block until the timeout if ``wait``."""
    try:
        frame = _recv(socket, 0 if wait else _NOW, False)
    except zmq.Again:
        return None
    frames = [frame]
    while frame.more:
        frame = _recv(socket, _NOW, False)
        if len(frames) < MAX_FRAMES:  # drop excess frames; the decoder rejects the message
            frames.append(frame)
    return frames


def wait(
    socket: zmq.Socket, wake: system.Wakeup, seconds: float, full: Sequence[zmq.Socket] = ()
) -> None:
    """Wait for a message on ``socket``, until ``wake`` is set, or for room on one of ``full``.

    The last call on each of ``full`` must have been an ``is_writable`` that returned False.
    """
    if seconds <= 0 or int(socket.getsockopt(zmq.EVENTS)) & zmq.POLLIN:
        return  # the descriptor is edge-triggered, so EVENTS has to be checked first
    descriptors = [socket.fileno(), wake.fileno(), *(one.fileno() for one in full)]
    if wake.fileno() in system.wait_until_readable(descriptors, seconds):
        wake.clear()


def read_events(monitor: zmq.Socket) -> list[tuple[int, int]]:
    """Return a monitor's pending events as (event, value)."""
    events = []
    while monitor.poll(0):
        event = recv_monitor_message(monitor)
        events.append((int(event["event"]), int(event["value"])))
    return events
