"""A way through a relay: the bytes of ZeroMQ's own connections, from end to end.

Either end is a thread beside the process that takes part, with one connection to the relay.
``Caller`` is that of who would connect: it listens on this machine while the other side is there.
``Callee`` connects here, once for each connection that begins there.  So the handshake, the keys
and the guard are those of a connection that needs no relay.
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
from offbeat.runtime.engines.zmq.routes.direct import Local, Way
from offbeat.runtime.engines.zmq.routes.relay import (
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
from offbeat.runtime.engines.zmq.transport import keys, sockets
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.run.lock import Claim

log = getLogger("offbeat.net")
LINGERS = 2  # times what a byte takes at least: more is on its way than the line holds
FAREWELL_S = 2.0  # for connections to end, once the process does


class Stream:
    """One connection, as an end sees it.

    Args:
        peer: who has the other end.
        number: of the connection.
    """

    def __init__(self, peer: bytes, number: bytes) -> None:
        self.peer, self.number = peer, number
        self.came: asyncio.Queue[bytes] = asyncio.Queue()  # to be written here; b"": it ends
        self.sent = self.taken = 0  # bytes; the latter by the other end
        self.room = asyncio.Event()
        self.window, self._least_s = WINDOW_BYTES[0], math.inf  # and how long a byte takes at least
        self._mark = 0, 0.0  # a byte that is on its way, and since when

    def send(self, nbytes: int) -> None:
        """So many are on their way."""
        if self._mark[0] <= self.taken:
            self._mark = self.sent + nbytes, time.monotonic()
        self.sent += nbytes

    def take(self, nbytes: int) -> None:
        """So many were taken; where they did not have to wait, the line holds more."""
        before, self.taken = self.taken, self.taken + nbytes
        if before < self._mark[0] <= self.taken:
            took_s = time.monotonic() - self._mark[1]
            self._least_s = min(self._least_s, took_s)
            least, most = WINDOW_BYTES
            if took_s < LINGERS * self._least_s:
                self.window = min(2 * self.window, most)
            else:
                self.window = max(self.window // 2, least)
        self.room.set()


class _Mouth(Way, ABC):
    """What both ends do.

    Args:
        address: "relay://host:5556", or with the name of who is meant: "relay://host:5556/node".
        folder: of keys: this process's own, and the relay's.
        name: of its own key.
    """

    def __init__(self, address: str, folder: Path | None, name: str) -> None:
        super().__init__(address)
        parts = urlsplit(address)
        if parts.hostname is None or not parts.netloc.rpartition(":")[2].isdecimal():
            raise ConfigError(f"{address}: is no relay; write it as relay://host:5556")
        if folder is None:
            raise ConfigError(f"{address}: a relay lets in whose key it knows; give --keys FOLDER")
        self._relay = f"tcp://{parts.netloc}"
        self._own, self._theirs = keys.identity(folder, name), keys.public(folder, RELAY)
        self._name = (parts.path.strip("/") or keys.SERVER).encode()
        self._streams: dict[bytes, Stream] = {}
        self._here_s = 0.0  # when the other side was heard, or heard of
        self._ending: asyncio.Event | None = None
        self._thread: threading.Thread | None = None
        self.fate: OffbeatError | None = None

    def _begin(self) -> None:
        ready = threading.Event()
        self._thread = threading.Thread(
            target=lambda: asyncio.run(self._main(ready)), name="relay", daemon=True
        )
        self._thread.start()
        ready.wait()

    async def _main(self, ready: threading.Event) -> None:
        self._loop, self._ending = asyncio.get_running_loop(), asyncio.Event()
        ready.set()
        context = zmq.asyncio.Context()
        self._link: Any = sockets.limited(context, zmq.DEALER, Liveness())
        sockets.patient(self._link)
        self._link.linger = sockets.LINGER_MS
        keys.as_client(self._link, self._own, self._theirs)
        monitor = self._link.get_monitor_socket(sockets.FAILED | zmq.EVENT_DISCONNECTED)
        sockets.connected(self._link, self._relay)
        always = self._hear(), self._tend(), self._watch(monitor), self._ending.wait()
        tasks = [asyncio.create_task(work) for work in always]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        if not self._ending.is_set():
            why = next(task.exception() for task in tasks if task.done())
            self.fate = Refused(f"{self.address}: the way through the relay has ended: {why!r}")
        end_s = time.monotonic() + FAREWELL_S  # for what the process here said last
        while self._streams and time.monotonic() < end_s:
            await asyncio.sleep(0.01)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._hang_up()
        context.destroy(sockets.LINGER_MS)

    async def _watch(self, monitor: Any) -> None:
        """Whether the relay refuses this process, or is gone."""
        while True:
            event = (await recv_monitor_message(monitor))["event"]
            if event == zmq.EVENT_DISCONNECTED:
                self._part()  # what was on its way is lost, and nobody else would tell
                continue
            if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
                key = self._own.public.decode()
                self.fate = Refused(
                    f"this node's key is not in the list of the relay at {self._relay}; there, "
                    f"run: offbeat keys authorize {self._own.name} '{key}'"
                )
            self.why = f"the handshake with the relay at {self._relay} fails; is its key right?"

    def _part(self) -> None:
        """End the connections that are there."""
        for stream in self._streams.values():
            stream.came.put_nowait(b"")

    async def _post(self, *frames: bytes) -> None:
        await self._link.send_multipart(frames)

    async def _ping(self, *frames: bytes) -> None:
        """The same, unless the relay cannot be reached."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self._post(*frames), HOLD_S)

    async def _hear(self) -> None:
        while True:
            peer, number, kind, data = await self._link.recv_multipart()
            stream = self._streams.get(number)
            if stream is not None and kind != CLOSE:
                self._here_s = time.monotonic()
            if kind == DATA and stream is not None:
                stream.came.put_nowait(data)
            elif kind == TAKEN and stream is not None:
                stream.take(int.from_bytes(data, "big"))
            elif kind == CLOSE and stream is not None:
                stream.came.put_nowait(b"")
            elif kind == DATA:
                await self._post(peer, number, CLOSE, b"")
            else:
                await self._told(peer, number, kind, data)

    @abstractmethod
    async def _told(self, peer: bytes, number: bytes, kind: bytes, data: bytes) -> None:
        """What is of no connection that is there."""

    async def _hang_up(self) -> None:
        """Take no new connections, and end those that are there."""

    @abstractmethod
    async def _tend(self) -> None:
        """Say, or ask, now and then who is there."""

    async def _carry(
        self, stream: Stream, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Have the bytes of a connection go both ways until one side ends it."""
        self._streams[stream.number] = stream
        both = self._out(stream, reader), self._in(stream, writer)
        ways = [asyncio.create_task(way) for way in both]
        try:
            await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)
        finally:
            del self._streams[stream.number]
            for way in ways:
                way.cancel()
            await asyncio.gather(*ways, return_exceptions=True)
            writer.close()
            with suppress(asyncio.CancelledError):
                await self._post(stream.peer, stream.number, CLOSE, b"")

    async def _out(self, stream: Stream, reader: asyncio.StreamReader) -> None:
        while data := await reader.read(PIECE_BYTES):
            while stream.sent - stream.taken >= stream.window:
                stream.room.clear()
                await stream.room.wait()
            stream.send(len(data))
            await self._post(stream.peer, stream.number, DATA, data)

    async def _in(self, stream: Stream, writer: asyncio.StreamWriter) -> None:
        taken = 0
        while data := await stream.came.get():
            writer.write(data)
            await writer.drain()
            taken += len(data)
            if taken >= WINDOW_BYTES[0] // 4:
                await self._post(stream.peer, stream.number, TAKEN, taken.to_bytes(4, "big"))
                taken = 0

    def check(self) -> None:
        if self.fate is not None:
            raise self.fate

    def close(self) -> None:
        if self._thread is not None and self._thread.is_alive():
            assert self._ending is not None
            self._loop.call_soon_threadsafe(self._ending.set)
            self._thread.join()


class Caller(Local, _Mouth):
    """The end of who would connect to ``address``."""

    def __init__(self, address: str, folder: Path | None, name: str) -> None:
        super().__init__(address, folder, name)
        self._server: asyncio.Server | None = None
        self._begin()

    async def _tend(self) -> None:
        while True:
            await self._ping(self._name, b"", ASK, b"")
            await asyncio.sleep(HOLD_S)
            if self._server is not None and time.monotonic() > self._here_s + GONE_S:
                await self._hang_up()
            if self._server is None and not self.why:
                self.why = f"the relay does not reach {self._name.decode()}"

    async def _hang_up(self) -> None:
        if self._server is not None:
            self._server.close()
            self._server = None
        self._part()

    async def _told(self, peer: bytes, number: bytes, kind: bytes, data: bytes) -> None:
        if kind != HERE:
            return
        self._here_s, self.why = time.monotonic(), ""
        if self._server is None:
            path = self.endpoint.removeprefix("ipc://")
            with suppress(FileNotFoundError):
                os.unlink(path)
            self._server = await asyncio.start_unix_server(self._called, path)

    async def _called(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        stream = Stream(self._name, secrets.token_bytes(8))
        await self._post(self._name, stream.number, OPEN, b"")
        await self._carry(stream, reader, writer)

    def close(self) -> None:
        super().close()
        self._clear()


class Callee(_Mouth):
    """The end of who would listen at ``address``."""

    @cached_property
    def endpoint(self) -> str:
        return "tcp://127.0.0.1:*"  # where the guard counts what comes

    def open(self, endpoint: str, claim: Claim, suspect_after_s: float) -> str:
        if self._own.name != self._name.decode():
            raise ConfigError(
                f"{self.address}: {self._own.name} cannot be reached as {self._name.decode()}"
            )
        self._held_s = time.monotonic()  # when this process last had its name
        self._to, self._answers = urlsplit(endpoint), set[asyncio.Task[None]]()
        self._begin()
        return self.address

    async def _tend(self) -> None:
        lost = False
        while True:
            await self._ping(b"", b"", HOLD, b"")
            await asyncio.sleep(HOLD_S)
            before, lost = lost, time.monotonic() > self._held_s + GONE_S
            if lost and not before:
                why = self.why or "the relay does not answer; is it running?"
                log.warning("%s: nobody is led here: %s", self.address, why)

    async def _told(self, peer: bytes, number: bytes, kind: bytes, data: bytes) -> None:
        if kind == HELD:
            now_s = time.monotonic()
            if not data:
                self._held_s = now_s
            elif now_s > self._held_s + 3 * GONE_S:  # longer than a connection that was lost counts
                why = "another process is reached there; stop that first"
                self.fate = Fenced(f"{self.address}: {why}")
        elif kind == OPEN:
            stream = self._streams[number] = Stream(peer, number)  # what it says may come first
            task = asyncio.create_task(self._answer(stream))
            self._answers.add(task)
            task.add_done_callback(self._answers.discard)

    async def _answer(self, stream: Stream) -> None:
        try:
            reader, writer = await asyncio.open_connection(self._to.hostname, self._to.port)
        except OSError:
            del self._streams[stream.number]
            await self._post(stream.peer, stream.number, CLOSE, b"")
            return
        await self._carry(stream, reader, writer)
