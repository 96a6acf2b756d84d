"""A way over a mailbox: what ZeroMQ would carry between two machines travels as letters.

Either end is a thread beside the process that takes part, which speaks to it over ZeroMQ as if it
were the other side.  ``Sender`` is the end of who would connect: it listens as long as the lease
holds, so that a server that is gone is one that cannot be reached.  ``Holder`` is that of who would
listen: it has the lease, and a connection for each of another process.
"""

import os
import threading
import time
from abc import ABC, abstractmethod
from collections import defaultdict
from contextlib import suppress
from logging import getLogger
from typing import Any

import zmq
from msgspec.structs import replace

from offbeat.core.errors import ConfigError, Fenced, OffbeatError, Refused, StorageError
from offbeat.runtime.engines.zmq.routes.direct import Local
from offbeat.runtime.engines.zmq.routes.mailbox_store import (
    LETTER_BYTES,
    Lease,
    Letters,
    Message,
    where,
)
from offbeat.runtime.run.lock import Claim

log = getLogger("offbeat.net")
# Between two looks for letters: as long as one takes, and a share of the time since the last came
# or went; who waits long may wait a little longer.
LEAST_S, SHARE, MOST_S = 0.002, 4, 2.0
AGAIN_S = 0.5  # after a look or a letter that failed
END_S = 10.0  # for the last letters to be written,
LAST_S = 0.05  # and for the last messages to come
WORTH = 10  # letters that have to fit in the silence that is borne
MOST_CONNECTIONS = 8  # of one process of the other side
FORGET = 8  # leases' time after which a silent process is forgotten


class _End(Local, ABC):
    """What both ends do: letters out of messages, and messages out of letters."""

    def __init__(self, address: str) -> None:
        super().__init__(address)
        self.letters = Letters(address)
        self._ending = threading.Event()
        self._thread: threading.Thread | None = None
        self.fate: OffbeatError | None = None

    def _begin(self, most_s: float = MOST_S) -> None:
        """Have letters moved, with looks at most ``most_s`` apart."""
        self._context = zmq.Context()
        self._poller = zmq.Poller()
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._poller.register(self._wake, zmq.POLLIN)
        self._busy_s = self._look_s = time.monotonic()  # the last letter; the next look
        self._most_s = most_s
        self._thread = threading.Thread(target=self._run, name="mailbox", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        end_s = None
        while self.fate is None:
            if end_s is None and self._ending.is_set():
                end_s = time.monotonic() + END_S
                self._poller.unregister(self._wake)  # which may not be written yet
            left_s = LAST_S if end_s else self._look_s - time.monotonic()
            self._poller.poll(max(0, round(1000 * left_s)))
            try:
                try:
                    if not self._move() and end_s:
                        break
                finally:  # where nothing can be written, a full disk, it is reading that makes room
                    if time.monotonic() >= self._look_s:
                        self._look()
                self._tell(self.letters.fault)
            except OffbeatError as error:
                self.fate = error
            except Exception as error:  # a store has errors of its own
                self._tell(f"{type(error).__name__}: {error}")
                if end_s and time.monotonic() > end_s:
                    break
                time.sleep(AGAIN_S)

    def _tell(self, why: str) -> None:
        if why and not self.why:
            log.warning("%s: %s", self.address, why)
        self.why = why

    def _move(self) -> bool:
        """Write what there is to be written; whether there was something."""
        posts = {} if self.letters.due else self._gather()
        if not posts and not self.letters.due:
            return False
        self.letters.write(posts)
        self._busy_s = time.monotonic()
        self._look_s = min(self._look_s, self._busy_s + LEAST_S)  # for the answer
        return True

    def _look(self) -> None:
        begun_s = time.monotonic()
        for writer, messages in self.letters.read():
            self._busy_s = begun_s
            for message in messages:
                self._deliver(writer, *message)
        now_s = time.monotonic()
        idle_s = (now_s - self._busy_s) / SHARE
        self._look_s = now_s + min(max(idle_s, now_s - begun_s, LEAST_S), self._most_s)

    @abstractmethod
    def _gather(self) -> dict[str, list[Message]]:
        """What sockets have for others, about a letter of it: reader -> messages."""

    @abstractmethod
    def _deliver(self, writer: str, connection: bytes, frames: list[bytes]) -> None: ...

    @abstractmethod
    def _end(self) -> None:
        """Remove what nobody needs any more."""

    def close(self) -> None:
        if self._ending.is_set():
            return
        self._ending.set()
        if self._thread is not None:
            os.eventfd_write(self._wake, 1)
            self._thread.join()
            with suppress(Exception):  # of a store; others remove what is left
                self._end()
            self._context.destroy(0)
            os.close(self._wake)
        self._clear()


class Sender(_End):
    """The end of who would connect to ``address``."""

    def __init__(self, address: str) -> None:
        super().__init__(address)
        self._router: zmq.Socket | None = None
        self._lease: Lease | None = None  # the last that was read,
        self._renewed_s = 0.0  # and since when
        self._begin()

    def _gather(self) -> dict[str, list[Message]]:
        messages: list[Message] = []
        nbytes = 0
        while self._router is not None and nbytes < LETTER_BYTES:
            try:
                connection, *frames = self._router.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                break
            messages.append((connection, frames))
            nbytes += sum(map(len, frames))
        return {self._lease.box: messages} if messages and self._lease else {}

    def _deliver(self, writer: str, connection: bytes, frames: list[bytes]) -> None:
        if self._router is not None and self._lease is not None and writer == self._lease.box:
            try:
                self._router.send_multipart([connection, *frames], zmq.NOBLOCK)
            except zmq.ZMQError as error:  # a connection that is no more
                if error.errno not in (zmq.EAGAIN, zmq.EHOSTUNREACH):
                    raise

    def _look(self) -> None:
        lease = None
        try:
            super()._look()
            if self._lease is not None and self.letters.lost(self._lease.lasts_s):
                self._part()  # of a new connection all is said again
            lease = self.letters.lease()
        finally:  # where nothing can be read, nobody is there in the end
            self._believe(lease)

    def _believe(self, lease: Lease | None) -> None:
        now_s, before = time.monotonic(), self._lease
        if lease is not None and lease != before:
            # What was said to another one is for nobody; what was lost is said again.
            if before is None or (where(lease), lease.emptied) != (where(before), before.emptied):
                self._part()
            self._lease, self._renewed_s = lease, now_s
            self._most_s = min(MOST_S, lease.lasts_s / 8)
            if self._router is None:
                self._listen()
        elif before is not None and now_s > self._renewed_s + before.lasts_s:
            self._part()

    def _listen(self) -> None:
        self._router = self._context.socket(zmq.ROUTER)
        self._router.sndhwm = self._router.rcvhwm = 0  # the window of each link bounds it
        self._router.router_mandatory = 1
        self._router.bind(self.endpoint)
        self._poller.register(self._router, zmq.POLLIN)

    def _part(self) -> None:
        if self._router is not None:
            self._poller.unregister(self._router)
            self._router.close(1000)
            self._router = None
            self.letters.forget()

    def _end(self) -> None:
        self.letters.clear(self.letters.box)


class Holder(_End):
    """The end of who would listen at ``address``."""

    def __init__(self, address: str) -> None:
        super().__init__(address)
        self._sockets: dict[str, dict[bytes, zmq.Socket]] = defaultdict(dict)  # writer -> its own
        self._heard_s: dict[str, float] = {}
        self._wrote: dict[str, float] = {}  # to whom, and when: the last letter to each is empty,
        self._lacks = False  # as only from the next one it is known that one is lost

    def open(self, endpoint: str, claim: Claim, suspect_after_s: float) -> str:
        self._to = endpoint
        self._lease = Lease(self.letters.box, claim.run, claim.incarnation, 1.5 * suspect_after_s)
        try:
            self._await()
            self.letters.begin()
            self._try(suspect_after_s)
            self.letters.take(self._lease)
        except OffbeatError:
            raise
        except Exception as error:  # a store has errors of its own
            text = f"{type(error).__name__}: {error}"
            raise StorageError(f"{self.address}: cannot be used as a mailbox ({text})") from None
        # Of its own: letters may take longer than the lease lasts.
        self._renewer = threading.Thread(target=self._renew, name="lease", daemon=True)
        self._renewer.start()
        self._begin(min(MOST_S, self._lease.lasts_s / 8))
        return self.address

    def _try(self, suspect_after_s: float) -> None:
        """See whether letters arrive soon enough."""
        took_s = self.letters.trial()
        if WORTH * took_s > suspect_after_s:
            raise ConfigError(
                f"{self.address}: a letter takes {took_s:.2g} s there; bear more silence than "
                f"{suspect_after_s:g} s, with suspect_after_s = {2 * WORTH * took_s:.2g}"
            )

    def _await(self) -> None:
        """Raise Fenced if somebody else renews a lease here; of one's own run the last is older."""
        there = self.letters.lease()
        if there is None or there.run == self._lease.run:
            return
        end_s = time.monotonic() + there.lasts_s
        while time.monotonic() < end_s:
            if (now := self.letters.lease()) is None:
                return
            if now != there:
                raise Fenced(f"{self.address}: another run is served there; take another folder")
            time.sleep(min(there.lasts_s / 8, MOST_S))

    def check(self) -> None:
        if self.fate is not None:
            raise self.fate
        if self._thread is not None and not self._thread.is_alive() and not self._ending.is_set():
            raise Refused(f"{self.address}: nobody moves letters any more; start this again")

    def _gather(self) -> dict[str, list[Message]]:
        posts: dict[str, list[Message]] = defaultdict(list)
        nbytes, ready = 0, [(w, c, s) for w, own in self._sockets.items() for c, s in own.items()]
        while ready and nbytes < LETTER_BYTES:  # one of each in turn
            rest = []
            for writer, connection, socket in ready:
                try:
                    frames = socket.recv_multipart(zmq.NOBLOCK)
                except zmq.Again:
                    continue
                posts[writer].append((connection, frames))
                nbytes += sum(map(len, frames))
                rest.append((writer, connection, socket))
            ready = rest
        now_s = time.monotonic()
        for writer, wrote_s in list(self._wrote.items()):
            if writer not in posts and now_s > wrote_s + self._lease.lasts_s / 4:
                posts[writer] = []
                del self._wrote[writer]
        self._wrote |= {writer: now_s for writer, messages in posts.items() if messages}
        return posts

    def _deliver(self, writer: str, connection: bytes, frames: list[bytes]) -> None:
        own = self._sockets[writer]
        self._heard_s[writer] = self._busy_s
        if connection not in own:
            if len(own) >= MOST_CONNECTIONS:
                self._hang_up(own.pop(next(iter(own))))
            socket = own[connection] = self._context.socket(zmq.DEALER)
            socket.sndhwm = socket.rcvhwm = 0
            socket.connect(self._to)
            self._poller.register(socket, zmq.POLLIN)
        own[connection].send_multipart(frames, zmq.NOBLOCK)

    def _hang_up(self, socket: Any) -> None:
        self._poller.unregister(socket)
        socket.close(0)

    def _look(self) -> None:
        super()._look()
        self._lacks |= self.letters.lost(self._lease.lasts_s)
        now_s = time.monotonic()
        for writer in [
            w for w, s in self._heard_s.items() if now_s > s + FORGET * self._lease.lasts_s
        ]:
            del self._heard_s[writer]
            for socket in self._sockets.pop(writer).values():
                self._hang_up(socket)
            self.letters.clear(writer)

    def _renew(self) -> None:
        while not self._ending.wait(self._lease.lasts_s / 4):
            own = self._lease
            with suppress(Exception):  # of a store, which who moves letters tells
                if (there := self.letters.lease()) is None or self._lacks:  # letters are gone
                    log.warning("%s: lacks letters; what they said is sent again", self.address)
                    there = there or own
                    own, self._lacks = replace(own, emptied=own.emptied + 1), False
                # An older process of this run may have been writing when it was taken over.
                older = there.run == own.run and there.incarnation < own.incarnation
                if where(there) != where(own) and not older:
                    why = "another process has taken this mailbox over"
                    self.fate = Fenced(f"{self.address}: {why}")
                    return
                self._lease = replace(own, count=own.count + 1)
                self.letters.take(self._lease)

    def _end(self) -> None:
        self._renewer.join()
        there = self.letters.lease()
        if there is not None and where(there) == where(self._lease):
            self.letters.release()
