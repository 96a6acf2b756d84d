"""ZeroMQ sockets with every limit set, and what their monitors tell."""

import errno
import fcntl
import os
import re
import select
import socket as os_socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any
from urllib.parse import urlsplit

import zmq
from zmq.utils.monitor import recv_monitor_message

from offbeat.core.errors import ConfigError
from offbeat.runtime.engines.zmq.protocol import wire
from offbeat.runtime.engines.zmq.protocol.channel import AHEAD, WINDOW
from offbeat.runtime.experiment.engines import Liveness

# Messages to a peer.  libzmq counts up to half as many that have left already, and the other half
# is for a window, its repetition and acknowledgements: what is refused waits for ``PIECE_S``.
QUEUED = 5 * WINDOW
MOST_FRAMES = wire.MOST_ARRAYS + 2  # header, arrays, and one that is too many
ZERO_COPY = 10  # ZMQ_ZERO_COPY_RECV, of a context
LINGER_MS = 1000
HANDSHAKE_MS = 8000  # with keys eight times as long as a message takes: up to a second
CONNECT_MS = 3000  # then again; the system's own patience doubles each time, up to minutes
PIECE_S = 60.0  # for a piece of a model to arrive: 140 kbit/s
RECONNECT_MS = 100, 5000
BACKLOG = 1024
UNSENT_BYTES = 2**17  # in the kernel, of each of several streams
# As numbers: to combine ZeroMQ's own flags takes as long as to send.
_NOW, _MORE = int(zmq.NOBLOCK), int(zmq.NOBLOCK | zmq.SNDMORE)
# Without the questions that zmq.Socket asks of every frame.
_send, _recv = zmq.backend.Socket.send, zmq.backend.Socket.recv
FAILED = (
    zmq.EVENT_HANDSHAKE_FAILED_AUTH
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
)


def limited(context: zmq.Context, kind: int, liveness: Liveness) -> zmq.Socket:
    """A socket that no peer can hold or hang; what waits unread is for a ``Guard`` to bound.

    With a limit of its own on that, libzmq 4.3.5 can end the process.
    """
    context.set(ZERO_COPY, 0)  # else a message of 40 bytes may hold 8 kB
    sock = context.socket(kind)
    sock.linger = LINGER_MS
    sock.maxmsgsize = max(wire.PIECE_BYTES, wire.MOST_HEADER) + 2**16
    sock.sndhwm, sock.rcvhwm = QUEUED, 0
    sock.handshake_ivl = HANDSHAKE_MS
    sock.heartbeat_ivl = round(500 * liveness.suspect_after_s)
    sock.heartbeat_timeout = sock.heartbeat_ttl = round(1000 * liveness.down_after_s)
    sock.ipv6 = True  # the kernel sizes buffers by what a line holds, unless somebody sets them
    if kind == zmq.ROUTER:
        sock.router_mandatory = 1
        sock.backlog = BACKLOG
    else:
        sock.connect_timeout = CONNECT_MS
        sock.immediate = 1  # what cannot be sent is sent again by the link, not kept by the socket
        sock.reconnect_ivl, sock.reconnect_ivl_max = RECONNECT_MS
    return sock


def patient(socket: zmq.Socket, streams: int = 1) -> None:
    """Have ``socket`` wait for a piece of a model on a slow line, silent until the piece is whole.

    Who lives has to be seen elsewhere: from beats on a connection of their own.  Of several
    ``streams`` each holds little, and so gets its next message when it has room.
    """
    if streams > 1:
        socket.sndhwm = AHEAD
    socket.heartbeat_timeout = socket.heartbeat_ttl = round(1000 * PIECE_S)


def shallow(descriptor: int) -> None:
    """Have the kernel take little more for a stream than it can send now.

    By itself it takes megabytes, also for a stream that is slow, and all others then wait for them.
    What is in flight it still sizes by the round trip and rate that it measures.
    """
    # It may be closed by now, or not be TCP.
    with (
        suppress(OSError),
        os_socket.fromfd(descriptor, os_socket.AF_INET, os_socket.SOCK_STREAM) as one,
    ):
        one.setsockopt(os_socket.IPPROTO_TCP, os_socket.TCP_NOTSENT_LOWAT, UNSENT_BYTES)


def _check(endpoint: str) -> None:
    """Raise ConfigError where the port is none: ZeroMQ would take another."""
    port = endpoint.rpartition(":")[2]
    if endpoint.startswith("tcp://") and port.isdecimal() and int(port) >= 2**16:
        raise ConfigError(f"{endpoint}: ports end with {2**16 - 1}")


def unknown(endpoint: str) -> str:
    """What to say where the host in ``endpoint`` has a name that means nothing here; else "".

    >>> unknown("tcp://127.0.0.1:5555"), unknown("ipc:///tmp/run"), unknown("tcp://node..7:5555")
    ('', '', 'node..7 is not known here')
    """
    host = urlsplit(endpoint).hostname
    if not host:
        return ""
    try:
        os_socket.getaddrinfo(host, None)
    except (OSError, UnicodeError):
        return f"{host} is not known here"
    return ""


@contextmanager
def _alone(endpoint: str) -> Iterator[None]:
    """Keep an ``ipc`` path for who has it: ZeroMQ would take it away, and tell nobody.

    Raises:
        ConfigError: somebody listens there.
    """
    path = endpoint.removeprefix("ipc://")
    if path == endpoint or path.startswith(("@", "*")):
        yield
        return
    with ExitStack() as held:
        with suppress(OSError):  # where it cannot be locked, the rest is all there is
            folder = os.open(os.path.dirname(path) or ".", os.O_RDONLY)
            held.callback(os.close, folder)
            fcntl.flock(folder, fcntl.LOCK_EX)  # of two that begin at once one is first
        with os_socket.socket(os_socket.AF_UNIX) as knock, suppress(OSError):
            knock.setblocking(False)
            if knock.connect_ex(path) in (0, errno.EAGAIN):
                raise ConfigError(f"{endpoint}: cannot listen there (another process does)")
        yield


def bound(socket: zmq.Socket, endpoint: str) -> str:
    """Bind; answers where, with the port that ``*`` became."""
    _check(endpoint)
    try:
        with _alone(endpoint):
            socket.bind(endpoint)
    except zmq.ZMQError as error:
        raise ConfigError(f"{endpoint}: cannot listen there ({error.strerror})") from None
    return re.sub(r"\[::ffff:([\d.]+)\]", r"\1", socket.getsockopt_string(zmq.LAST_ENDPOINT))


def connected(socket: zmq.Socket, endpoint: str) -> None:
    """Connect, from now on and again whenever the connection is lost."""
    _check(endpoint)
    try:
        socket.connect(endpoint)
    except zmq.ZMQError as error:
        raise ConfigError(
            f'{endpoint}: cannot connect ({error.strerror}); write it as "tcp://host:5555"'
        ) from None


def takes(socket: zmq.Socket) -> bool:
    """Whether a message could be sent at once."""
    return bool(int(socket.getsockopt(zmq.EVENTS)) & zmq.POLLOUT)


def size(frames: list[Any]) -> int:
    """Bytes of a message, whose frames are of bytes."""
    return sum(map(len, frames))


def send(socket: zmq.Socket, frames: list[Any]) -> str:
    """Send a message; answers "", or why it cannot be had at once: "slow" or "unreachable".

    Small frames are copied: to share their memory takes twice as long.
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


def sender(socket: zmq.Socket) -> bytes | None:
    """Whose message a ROUTER has next, to be had with ``receive``; None: there is none."""
    try:
        address: bytes = _recv(socket, _NOW)
    except zmq.Again:
        return None
    return address


def receive(socket: zmq.Socket, wait: bool = False) -> list[zmq.Frame] | None:
    """The frames of a message, or None where there is none (in time, where it may ``wait``)."""
    try:
        frame = _recv(socket, 0 if wait else _NOW, False)
    except zmq.Again:
        return None
    frames = [frame]
    while frame.more:
        frame = _recv(socket, _NOW, False)
        if len(frames) < MOST_FRAMES:  # what is beyond is dropped, and the rest refused
            frames.append(frame)
    return frames


def wait(socket: zmq.Socket, wake: int, seconds: float) -> None:
    """Wait for a message to ``socket``, or for ``wake``, the number of an ``eventfd``."""
    if seconds <= 0 or int(socket.getsockopt(zmq.EVENTS)) & zmq.POLLIN:
        return  # the descriptor tells of what is new since the socket was asked last
    ready, _, _ = select.select([socket.fileno(), wake], [], [], seconds)
    if wake in ready:
        os.eventfd_read(wake)


def told(monitor: zmq.Socket) -> list[tuple[int, int]]:
    """What a socket's monitor has to tell: (event, its value)."""
    events = []
    while monitor.poll(0):
        event = recv_monitor_message(monitor)
        events.append((int(event["event"]), int(event["value"])))
    return events
