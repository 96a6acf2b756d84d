"""The ROUTER socket on which a process listens, with authentication and connection limits."""

import time
from collections import Counter
from collections.abc import Callable, Sequence, Sized
from functools import cached_property
from logging import WARNING
from pathlib import Path
from typing import Any, Protocol

import zmq

from offbeat.core.logs import LogEvent, RateLimitedLogger
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.network.protocol.wire import MAX_STREAMS, Buffer
from offbeat.runtime.network.transport import keys, sockets
from offbeat.runtime.network.transport.io_threads import IoThreads, count_cipher_cores
from offbeat.runtime.network.transport.limiter import ConnectionLimiter

MAX_MESSAGES_PER_DRAIN = 256  # messages read in one call of ``drain``


class Receiver(Protocol):
    """The part of a server's, peer's or relay's protocol that a listener uses."""

    bytes_in: int
    bytes_out: int
    outbox: list[Any]
    cuts: list[tuple[bytes, str]]
    notes: list[LogEvent]
    counts: Counter[str]

    def receive(
        self, address: bytes, node: str | None, frames: Sequence[Buffer], now_s: float, /
    ) -> int:
        """Handle one message, and return a penalty for its connection: 0 if it was valid."""


class Listener:
    """Accepts connections and passes their messages to a protocol.

    Args:
        liveness: The timeouts.
        most_bytes: The most unread bytes that a connection may have.
        members: How many processes are expected to connect.
        folder: The folder of keys, or None.
        name: The name of this process's key.
        connects: Whether this process also connects to its members.
    """

    protocol: Receiver

    def __init__(
        self,
        liveness: Liveness,
        most_bytes: int,
        members: int,
        folder: Path | None,
        name: str,
        connects: bool = False,
    ) -> None:
        self._liveness = liveness
        self._folder = folder
        self._name = name
        keyed = folder is not None
        self.cores = count_cipher_cores(keyed, most_bytes)
        streams = members * MAX_STREAMS
        self.threads = IoThreads(self.cores, streams, streams if connects else 0)
        self.context = self.threads.context
        self.limiter = ConnectionLimiter(
            self.context, most_bytes, members, liveness.heartbeat_s, keyed=keyed
        )
        self.authenticator: keys.Authenticator | None = None
        self.seldom = RateLimitedLogger()

    @cached_property
    def own(self) -> keys.KeyPair | None:
        """This process's keys."""
        return None if self._folder is None else keys.identity(self._folder, self._name)

    def listen(self, protocol: Receiver, bind: str, events: int, takes_whole: bool = False) -> None:
        """Bind the socket for ``protocol``, and have the limiter report the monitor ``events``.

        With ``takes_whole``, it accepts large messages that are not in pieces.

        Raises:
            ConfigError: The address is unavailable.
            Refused: Authentication is not being enforced.
        """
        self.protocol = protocol
        self.router = sockets.make_socket(self.context, zmq.ROUTER, self._liveness)
        sockets.allow_slow_link(self.router)
        if takes_whole:
            sockets.allow_whole_messages(self.router)
        self.threads.assign_incoming(self.router)
        if self.own is not None and self._folder is not None:
            self.authenticator = keys.Authenticator(self.context, self._folder)
            keys.as_server(self.router, self.own)
        self.limiter.watch(self.router, events)
        self.endpoint = sockets.bind(self.router, bind)
        self.limiter.start()
        if self.authenticator is not None and self.own is not None:
            self.authenticator.self_test(keys.make_local_address(self.endpoint), self.own.public)

    def drain(self, send_replies: Callable[[], None] | None = None, until: Sized = ()) -> bool:
        """Pass the available messages to the protocol.

        Args:
            send_replies: Called after each message that leaves something in the protocol's outbox.
            until: Stop early once this collection is not empty.

        Returns:
            Whether the socket was read until it was empty.
        """
        router = self.router
        limiter = self.limiter
        protocol = self.protocol
        for _ in range(MAX_MESSAGES_PER_DRAIN):
            if (address := sockets.receive_address(router)) is None:
                limiter.drained()
                return True
            frames = sockets.receive(router)
            assert frames is not None  # more frames always follow the address
            nbytes = sockets.size(frames)
            protocol.bytes_in += nbytes
            connection = limiter.count_received(router, address, frames, nbytes)
            if connection is not None and connection.cut:
                continue  # left over from a connection that was closed
            node = None if self.authenticator is None else self.authenticator.who(frames[0])
            penalty = protocol.receive(address, node, frames, time.monotonic())
            if send_replies is not None and protocol.outbox:
                send_replies()  # acknowledgements keep the other side's window open
            if connection is not None and (penalty or connection.invalid or not connection.heard):
                limiter.record_penalty(connection, node, penalty)
            if protocol.cuts:
                limiter.cut(protocol.cuts)
            if until:
                return False
        return False

    def route(self, address: bytes, frames: list[Buffer]) -> str:
        """Send to the connection ``address``; return "" on success, or else why it failed."""
        if not (why := sockets.send(self.router, [address, *frames])):
            self.protocol.bytes_out += (nbytes := sockets.size(frames))
            self.limiter.count_sent(address, frames, nbytes)
        return why

    def tell(self, prefix: str = "") -> None:
        """Log the protocol's notes and the closed connections, each after ``prefix``."""
        for note in self.protocol.notes:
            self.seldom.tell(note.event, prefix + note.text, note.level, **note.fields)
        self.protocol.notes.clear()
        for address, why in self.limiter.pop_disconnects():
            self.protocol.counts["cut"] = self.limiter.ended
            text = f"{prefix}closed the connection from {address}: {why}"
            self.seldom.tell("cut", text, WARNING, address=address, why=why)
        self.seldom.remind()

    def close(self, linger_ms: int | None = None) -> None:
        """Close all sockets. It may be called more than once."""
        if self.authenticator is not None:
            self.authenticator.close()
        self.limiter.close()
        self.context.destroy(linger_ms)
