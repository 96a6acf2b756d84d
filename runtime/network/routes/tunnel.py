"""The relay route, which tunnels the raw bytes of ZeroMQ connections through a relay.

Each end is a thread with one connection to the relay. ``Caller`` is the connecting end, and listens
locally while the remote process is reachable. ``Callee`` is the listening end, and opens one local
connection for each remote one. The handshake, the keys and the connection limits are therefore
the same as on a direct connection. ``relay.py`` defines the kinds of message.
"""

import asyncio
import math
import os
import secrets
import threading
import time
from abc import ABC, abstractmethod
from contextlib import suppress
from functools import cached_property
from logging import getLogger
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import zmq
import zmq.asyncio
from zmq.utils.monitor import recv_monitor_message

from offbeat.core.errors import ConfigError, Fenced, OffbeatError, Refused
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.network.routes.direct import LocalRoute, TransportRoute
from offbeat.runtime.network.routes.relay import (
    ASK,
    CLOSE,
    DATA,
    GONE_S,
    HELD,
    HERE,
    HOLD,
    HOLD_S,
    OPEN,
    PIECE_BYTES,
    RELAY,
    TAKEN,
    WINDOW_BYTES,
)
from offbeat.runtime.network.transport import keys, sockets
from offbeat.runtime.run.lock import RunLock

log = getLogger("offbeat.net")
CONGESTION_FACTOR = 2  # the window shrinks when the round trip is this many times its minimum
FAREWELL_S = 2.0  # timeout for connections to finish when the route closes


class Stream:
    """The state of one tunnelled connection at one end.

    Args:
        peer: The relay address or name of the other end.
        number: The connection id.
    """

    def __init__(self, peer: bytes, number: bytes) -> None:
        self.peer = peer
        self.number = number
        self.incoming: asyncio.Queue[bytes] = asyncio.Queue()  # received data; b"" marks the end
        self.sent = 0  # bytes
        self.taken = 0  # bytes acknowledged by the other end
        self.room = asyncio.Event()  # set by each acknowledgement, to wake a waiting sender
        self.window = WINDOW_BYTES[0]  # the limit on unacknowledged bytes
        self._min_round_trip_s = math.inf  # the shortest round trip seen
        self._mark = 0, 0.0  # the offset and send time of the byte being timed

    def send(self, nbytes: int) -> None:
        """Record that ``nbytes`` were sent, and time their round trip unless one is being timed."""
        timed_offset, _ = self._mark
        if timed_offset <= self.taken:
            self._mark = self.sent + nbytes, time.monotonic()
        self.sent += nbytes

    def take(self, nbytes: int) -> None:
        """Record an acknowledgement, and grow the window unless the round trip shows queueing."""
        before = self.taken
        self.taken = self.taken + nbytes
        timed_offset, sent_s = self._mark
        if before < timed_offset <= self.taken:
            took_s = time.monotonic() - sent_s
            self._min_round_trip_s = min(self._min_round_trip_s, took_s)
            smallest, largest = WINDOW_BYTES
            if took_s < CONGESTION_FACTOR * self._min_round_trip_s:
                self.window = min(2 * self.window, largest)
            else:
                self.window = max(self.window // 2, smallest)
        self.room.set()


class _TunnelEnd(TransportRoute, ABC):
    """The relay connection and stream handling that both ends share.

    Args:
        address: "relay://host:5556", or "relay://host:5556/node" to name the listener.
        folder: The folder with this process's key and the relay's public key.
        name: The name of this process's key.
    """

    def __init__(self, address: str, folder: Path | None, name: str) -> None:
        super().__init__(address)
        parts = urlsplit(address)
        if parts.hostname is None or not parts.netloc.rpartition(":")[2].isdecimal():
            raise ConfigError(f"{address}: invalid relay address; write it as relay://host:5556")
        if folder is None:
            raise ConfigError(f"{address}: a relay only accepts known keys; give --keys FOLDER")
        self._relay = f"tcp://{parts.netloc}"
        self._own = keys.identity(folder, name)
        self._relay_key = keys.public(folder, RELAY)
        self._name = (parts.path.strip("/") or keys.SERVER).encode()
        self._streams: dict[bytes, Stream] = {}
        self._seen_s = 0.0  # when the remote process was last known to be reachable
        self._ending: asyncio.Event | None = None
        self._thread: threading.Thread | None = None
        self.error: OffbeatError | None = None

    def _start_thread(self) -> None:
        ready = threading.Event()
        self._thread = threading.Thread(
            target=lambda: asyncio.run(self._main(ready)), name="relay", daemon=True
        )
        self._thread.start()
        ready.wait()

    async def _main(self, ready: threading.Event) -> None:
        self._loop = asyncio.get_running_loop()
        self._ending = asyncio.Event()
        ready.set()
        context = zmq.asyncio.Context()
        self._link: Any = sockets.make_socket(context, zmq.DEALER, Liveness())
        sockets.allow_slow_link(self._link)
        self._link.linger = sockets.LINGER_MS
        keys.as_client(self._link, self._own, self._relay_key)
        monitor = self._link.get_monitor_socket(sockets.FAILED | zmq.EVENT_DISCONNECTED)
        sockets.connect(self._link, self._relay)
        loops = (
            self._receive_loop(),
            self._heartbeat_loop(),
            self._watch(monitor),
            self._ending.wait(),
        )
        tasks = [asyncio.create_task(work) for work in loops]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        if not self._ending.is_set():
            why = next(task.exception() for task in tasks if task.done())
            self.error = Refused(f"{self.address}: the route through the relay failed: {why!r}")
        end_s = time.monotonic() + FAREWELL_S  # let the last messages through
        while self._streams and time.monotonic() < end_s:
            await asyncio.sleep(0.01)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._hang_up()
        context.destroy(sockets.LINGER_MS)

    async def _watch(self, monitor: Any) -> None:
        """React when the relay disconnects or refuses the handshake."""
        while True:
            event = (await recv_monitor_message(monitor))["event"]
            if event == zmq.EVENT_DISCONNECTED:
                self._end_streams()  # data in flight is lost, and the local sockets must find out
                continue
            if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
                key = self._own.public.decode()
                self.error = Refused(
                    f"this node's key is not in the list of the relay at {self._relay}; there, "
                    f"run: offbeat keys authorize {self._own.name} '{key}'"
                )
            self.why = f"the handshake with the relay at {self._relay} fails; is its key right?"

    def _end_streams(self) -> None:
        """End all open streams."""
        for stream in self._streams.values():
            stream.incoming.put_nowait(b"")

    async def _post(self, *frames: bytes) -> None:
        """Send the relay a message: recipient, connection id, kind and data."""
        await self._link.send_multipart(frames)

    async def _post_or_drop(self, *frames: bytes) -> None:
        """Send a message, or drop it if the relay is unreachable."""
        with suppress(TimeoutError):
            async with asyncio.timeout(HOLD_S):
                await self._post(*frames)

    async def _receive_loop(self) -> None:
        while True:
            peer, number, kind, data = await self._link.recv_multipart()
            stream = self._streams.get(number)
            if stream is not None and kind != CLOSE:
                self._seen_s = time.monotonic()
            if kind == DATA and stream is not None:
                stream.incoming.put_nowait(data)
            elif kind == TAKEN and stream is not None:
                stream.take(int.from_bytes(data, "big"))
            elif kind == CLOSE and stream is not None:
                stream.incoming.put_nowait(b"")
            elif kind == DATA:  # for a stream that this end has closed
                await self._post(peer, number, CLOSE, b"")
            else:
                await self._on_control(peer, number, kind, data)

    @abstractmethod
    async def _on_control(self, peer: bytes, number: bytes, kind: bytes, data: bytes) -> None:
        """Handle a message that belongs to no open stream."""

    async def _hang_up(self) -> None:
        """Stop accepting connections, and end the open ones."""

    @abstractmethod
    async def _heartbeat_loop(self) -> None:
        """Periodically renew this process's name, or ask for the remote one."""

    async def _tunnel(
        self, stream: Stream, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Copy a connection's bytes in both directions until one side closes it."""
        self._streams[stream.number] = stream
        both = self._copy_to_relay(stream, reader), self._copy_from_relay(stream, writer)
        copies = [asyncio.create_task(copy) for copy in both]
        try:
            await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
        finally:
            del self._streams[stream.number]
            for copy in copies:
                copy.cancel()
            await asyncio.gather(*copies, return_exceptions=True)
            writer.close()
            with suppress(asyncio.CancelledError):
                await self._post(stream.peer, stream.number, CLOSE, b"")

    async def _copy_to_relay(self, stream: Stream, reader: asyncio.StreamReader) -> None:
        while data := await reader.read(PIECE_BYTES):
            while stream.sent - stream.taken >= stream.window:
                stream.room.clear()
                await stream.room.wait()
            stream.send(len(data))
            await self._post(stream.peer, stream.number, DATA, data)

    async def _copy_from_relay(self, stream: Stream, writer: asyncio.StreamWriter) -> None:
        taken = 0
        while data := await stream.incoming.get():
            writer.write(data)
            await writer.drain()
            taken += len(data)
            if taken >= WINDOW_BYTES[0] // 4:  # acknowledge well before the sender's window fills
                await self._post(stream.peer, stream.number, TAKEN, taken.to_bytes(4, "big"))
                taken = 0

    def check(self) -> None:
        if self.error is not None:
            raise self.error

    def close(self) -> None:
        if self._thread is not None and self._thread.is_alive():
            assert self._ending is not None
            self._loop.call_soon_threadsafe(self._ending.set)
            self._thread.join()


class Caller(LocalRoute, _TunnelEnd):
    """The connecting end of a relay route."""

    def __init__(self, address: str, folder: Path | None, name: str) -> None:
        super().__init__(address, folder, name)
        self._server: asyncio.Server | None = None
        self._start_thread()

    async def _heartbeat_loop(self) -> None:
        while True:
            await self._post_or_drop(self._name, b"", ASK, b"")
            await asyncio.sleep(HOLD_S)
            if self._server is not None and time.monotonic() > self._seen_s + GONE_S:
                await self._hang_up()
            if self._server is None and not self.why:
                self.why = f"the relay does not reach {self._name.decode()}"

    async def _hang_up(self) -> None:
        if self._server is not None:
            self._server.close()
            self._server = None
        self._end_streams()

    async def _on_control(self, peer: bytes, number: bytes, kind: bytes, data: bytes) -> None:
        if kind != HERE:
            return
        self._seen_s = time.monotonic()
        self.why = ""
        if self._server is None:
            path = self.endpoint.removeprefix("ipc://")
            with suppress(FileNotFoundError):
                os.unlink(path)
            self._server = await asyncio.start_unix_server(self._on_connection, path)

    async def _on_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        stream = Stream(self._name, secrets.token_bytes(8))
        await self._post(self._name, stream.number, OPEN, b"")
        await self._tunnel(stream, reader, writer)

    def close(self) -> None:
        super().close()
        self._clear()


class Callee(_TunnelEnd):
    """The listening end of a relay route."""

    @cached_property
    def endpoint(self) -> str:
        return "tcp://127.0.0.1:*"  # TCP, because the connection limiter cannot count on ipc

    def open(self, endpoint: str, claim: RunLock, suspect_after_s: float) -> str:
        if self._own.name != self._name.decode():
            raise ConfigError(
                f"{self.address}: {self._own.name} cannot be reached as {self._name.decode()}"
            )
        self._held_s = time.monotonic()  # when the relay last confirmed this process's name
        self._target = urlsplit(endpoint)
        self._answers = set[asyncio.Task[None]]()
        self._start_thread()
        return self.address

    async def _heartbeat_loop(self) -> None:
        lost = False
        while True:
            await self._post_or_drop(b"", b"", HOLD, b"")
            await asyncio.sleep(HOLD_S)
            was_lost = lost
            lost = time.monotonic() > self._held_s + GONE_S
            if lost and not was_lost:
                why = self.why or "the relay does not answer; is it running?"
                log.warning("%s: this process is unreachable: %s", self.address, why)

    async def _on_control(self, peer: bytes, number: bytes, kind: bytes, data: bytes) -> None:
        if kind == HELD:
            now_s = time.monotonic()
            if not data:  # the relay granted the name; otherwise another process has it
                self._held_s = now_s
            elif now_s > self._held_s + 3 * GONE_S:  # our own lost connection has expired by now
                why = "another process is using this address; stop it first"
                self.error = Fenced(f"{self.address}: {why}")
        elif kind == OPEN:
            # Register the stream now, because data can arrive before the local connection is up.
            stream = self._streams[number] = Stream(peer, number)
            task = asyncio.create_task(self._connect_locally(stream))
            self._answers.add(task)
            task.add_done_callback(self._answers.discard)

    async def _connect_locally(self, stream: Stream) -> None:
        """Connect a new stream to this process's own socket, and tunnel it until it ends."""
        try:
            reader, writer = await asyncio.open_connection(self._target.hostname, self._target.port)
        except OSError:
            del self._streams[stream.number]
            await self._post(stream.peer, stream.number, CLOSE, b"")
            return
        await self._tunnel(stream, reader, writer)
