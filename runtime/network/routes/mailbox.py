"""The mailbox route, which carries ZeroMQ messages as files in a shared folder.

Each end is a thread that talks to its own process over ZeroMQ and stands in for the remote side.
``Sender`` is the connecting end. It listens only while the lease is valid, so a dead server looks
unreachable. ``Holder`` is the listening end. It holds the lease and opens one local connection for
each remote one.
"""

import threading
import time
from abc import ABC, abstractmethod
from collections import defaultdict
from contextlib import suppress
from logging import getLogger

import zmq
from msgspec.structs import replace

from offbeat.core import system
from offbeat.core.errors import ConfigError, Fenced, OffbeatError, Refused, StorageError
from offbeat.runtime.network.routes.direct import LocalRoute
from offbeat.runtime.network.routes.mailbox_store import (
    LETTER_BYTES,
    Lease,
    Letters,
    Message,
    identify_holder,
)
from offbeat.runtime.run.lock import RunLock

log = getLogger("offbeat.net")
# The polling interval is the larger of the last poll's duration and the idle time divided by
# IDLE_DIVISOR, within these bounds.
MIN_POLL_S = 0.002
MAX_POLL_S = 2.0
IDLE_DIVISOR = 4
RETRY_S = 0.5  # pause after a failed read or write
END_S = 10.0  # timeout for writing the last files
LAST_S = 0.05  # wait for the last local messages when closing
MIN_DELIVERIES = 10  # deliveries that must fit into suspect_after_s
MAX_CONNECTIONS = 8  # per remote process
FORGET_AFTER_LEASES = 8  # lease durations after which a silent process is forgotten


class _MailboxEnd(LocalRoute, ABC):
    """The thread that both ends run to convert between messages and files."""

    def __init__(self, address: str) -> None:
        super().__init__(address)
        self.letters = Letters(address)
        self._ending = threading.Event()
        self._thread: threading.Thread | None = None
        self.error: OffbeatError | None = None

    def _start_thread(self, max_poll_s: float = MAX_POLL_S) -> None:
        """Start the thread, which polls at least every ``most_s`` seconds."""
        self._context = zmq.Context()
        self._poller = zmq.Poller()
        self._wake = system.Wakeup()
        self._poller.register(self._wake, zmq.POLLIN)
        self._busy_s = time.monotonic()  # when a file was last read or written
        self._next_poll_s = self._busy_s  # when the next poll is due
        self._max_poll_s = max_poll_s
        self._thread = threading.Thread(target=self._run, name="mailbox", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        end_s = None
        while self.error is None:
            if end_s is None and self._ending.is_set():
                end_s = time.monotonic() + END_S
                self._poller.unregister(self._wake)  # close() may not have signalled it yet
            left_s = LAST_S if end_s else self._next_poll_s - time.monotonic()
            self._poller.poll(max(0, round(1000 * left_s)))
            try:
                try:
                    if not self._write_pending() and end_s:
                        break
                finally:  # read even if writing failed, because that frees space on a full disk
                    if time.monotonic() >= self._next_poll_s:
                        self._poll()
                self._set_fault(self.letters.fault)
            except OffbeatError as error:
                self.error = error
            except Exception as error:  # each store has its own exception types
                self._set_fault(f"{type(error).__name__}: {error}")
                if end_s and time.monotonic() > end_s:
                    break
                time.sleep(RETRY_S)

    def _set_fault(self, why: str) -> None:
        if why and not self.why:
            log.warning("%s: %s", self.address, why)
        self.why = why

    def _write_pending(self) -> bool:
        """Write pending messages, and return whether there were any."""
        posts = {} if self.letters.due else self._gather()
        if not posts and not self.letters.due:
            return False
        self.letters.write(posts)
        self._busy_s = time.monotonic()
        self._next_poll_s = min(self._next_poll_s, self._busy_s + MIN_POLL_S)  # a reply is likely
        return True

    def _poll(self) -> None:
        start_s = time.monotonic()
        for writer, messages in self.letters.read():
            self._busy_s = start_s
            for message in messages:
                self._deliver(writer, *message)
        now_s = time.monotonic()
        idle_s = (now_s - self._busy_s) / IDLE_DIVISOR
        self._next_poll_s = now_s + min(max(idle_s, now_s - start_s, MIN_POLL_S), self._max_poll_s)

    @abstractmethod
    def _gather(self) -> dict[str, list[Message]]:
        """Read about one file's worth of messages from the local sockets, grouped by reader."""

    @abstractmethod
    def _deliver(self, writer: str, connection: bytes, frames: list[bytes]) -> None: ...

    @abstractmethod
    def _clean_up(self) -> None:
        """Remove this end's leftover files."""

    def close(self) -> None:
        if self._ending.is_set():
            return
        self._ending.set()
        if self._thread is not None:
            self._wake.set()
            self._thread.join()
            with suppress(Exception):  # a store error; the next holder removes what is left
                self._clean_up()
            self._context.destroy(0)
            self._wake.close()
        self._clear()


class Sender(_MailboxEnd):
    """The connecting end of a mailbox route."""

    def __init__(self, address: str) -> None:
        super().__init__(address)
        self._router: zmq.Socket | None = None
        self._lease: Lease | None = None  # the last lease that was read
        self._renewed_s = 0.0  # when it was first seen
        self._next_lease_s = 0.0  # when to read it again while it is valid
        self._start_thread()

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
            except zmq.ZMQError as error:  # the connection has closed
                if error.errno not in (zmq.EAGAIN, zmq.EHOSTUNREACH):
                    raise

    def _poll(self) -> None:
        lease = None
        try:
            super()._poll()
            if self._lease is not None and self.letters.lost(self._lease.lasts_s):
                self._disconnect()  # reconnecting makes the channel retransmit
            if self._router is None or time.monotonic() >= self._next_lease_s:
                lease = self.letters.lease()
                if lease is not None:
                    self._next_lease_s = time.monotonic() + lease.lasts_s / 5
        finally:  # an unreadable lease expires like one that is not renewed
            self._apply_lease(lease)

    def _apply_lease(self, lease: Lease | None) -> None:
        now_s = time.monotonic()
        before = self._lease
        if lease is not None and lease != before:
            # Reconnect after a change of holder or a loss, so that the channel retransmits.
            if before is None or (identify_holder(lease), lease.emptied) != (
                identify_holder(before),
                before.emptied,
            ):
                self._disconnect()
            self._lease = lease
            self._renewed_s = now_s
            self._max_poll_s = min(MAX_POLL_S, lease.lasts_s / 8)
            if self._router is None:
                self._listen()
        elif before is not None and now_s > self._renewed_s + before.lasts_s:
            self._disconnect()

    def _listen(self) -> None:
        self._router = self._context.socket(zmq.ROUTER)
        self._router.sndhwm = self._router.rcvhwm = 0  # each channel's window bounds the queue
        self._router.router_mandatory = 1
        self._router.bind(self.endpoint)
        self._poller.register(self._router, zmq.POLLIN)

    def _disconnect(self) -> None:
        if self._router is not None:
            self._poller.unregister(self._router)
            self._router.close(1000)
            self._router = None
            self.letters.forget()

    def _clean_up(self) -> None:
        self.letters.clear(self.letters.box)


class Holder(_MailboxEnd):
    """The listening end of a mailbox route."""

    def __init__(self, address: str) -> None:
        super().__init__(address)
        self._sockets: dict[str, dict[bytes, zmq.Socket]] = defaultdict(dict)  # by writer
        self._heard_s: dict[str, float] = {}
        # When each reader was last written to. An empty file follows the last one, because a
        # reader only notices a lost file when a later one arrives.
        self._wrote: dict[str, float] = {}
        self._lost_files = False  # whether an incoming file was lost

    def open(self, endpoint: str, claim: RunLock, suspect_after_s: float) -> str:
        self._target = endpoint
        lasts_s = max(1.5 * suspect_after_s, self.letters.min_lease_s)
        self._lease = Lease(self.letters.box, claim.run, claim.incarnation, lasts_s)
        try:
            self._wait_for_lease()
            self.letters.begin()
            self._check_latency(suspect_after_s)
            self.letters.take(self._lease)
        except OffbeatError:
            raise
        except Exception as error:  # each store has its own exception types
            text = f"{type(error).__name__}: {error}"
            raise StorageError(f"{self.address}: cannot be used as a mailbox ({text})") from None
        # A separate thread, because a transfer can take longer than the lease lasts.
        self._renewer = threading.Thread(target=self._renew, name="lease", daemon=True)
        self._renewer.start()
        self._start_thread(min(MAX_POLL_S, self._lease.lasts_s / 8))
        return self.address

    def _check_latency(self, suspect_after_s: float) -> None:
        """Check that the store delivers files fast enough for the failure detector."""
        took_s = self.letters.trial()
        if MIN_DELIVERIES * took_s > suspect_after_s:
            raise ConfigError(
                f"{self.address}: a message takes {took_s:.2g} s, which is too slow for a timeout "
                f"of {suspect_after_s:g} s; set suspect_after_s = {2 * MIN_DELIVERIES * took_s:.2g}"
            )

    def _wait_for_lease(self) -> None:
        """Wait for another run's lease to expire, and raise ``Fenced`` if it is renewed."""
        current = self.letters.lease()
        if current is None or current.run == self._lease.run:
            return
        end_s = time.monotonic() + current.lasts_s
        while time.monotonic() < end_s:
            if (now := self.letters.lease()) is None:
                return
            if now != current:
                raise Fenced(f"{self.address}: another run is served there; use another folder")
            time.sleep(min(current.lasts_s / 8, MAX_POLL_S))

    def check(self) -> None:
        if self.error is not None:
            raise self.error
        if self._thread is not None and not self._thread.is_alive() and not self._ending.is_set():
            raise Refused(f"{self.address}: the mailbox thread has died; restart this process")

    def _gather(self) -> dict[str, list[Message]]:
        posts: dict[str, list[Message]] = defaultdict(list)
        nbytes = 0
        ready = [
            (writer, connection, socket)
            for writer, sockets in self._sockets.items()
            for connection, socket in sockets.items()
        ]
        while ready and nbytes < LETTER_BYTES:  # round robin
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
            if len(own) >= MAX_CONNECTIONS:
                self._close_socket(own.pop(next(iter(own))))
            socket = own[connection] = self._context.socket(zmq.DEALER)
            socket.sndhwm = socket.rcvhwm = 0
            socket.connect(self._target)
            self._poller.register(socket, zmq.POLLIN)
        own[connection].send_multipart(frames, zmq.NOBLOCK)

    def _close_socket(self, socket: zmq.Socket) -> None:
        self._poller.unregister(socket)
        socket.close(0)

    def _poll(self) -> None:
        super()._poll()
        self._lost_files |= self.letters.lost(self._lease.lasts_s)
        now_s = time.monotonic()
        limit_s = FORGET_AFTER_LEASES * self._lease.lasts_s
        silent = [writer for writer, heard_s in self._heard_s.items() if now_s > heard_s + limit_s]
        for writer in silent:
            del self._heard_s[writer]
            for socket in self._sockets.pop(writer).values():
                self._close_socket(socket)
            self.letters.clear(writer)

    def _renew(self) -> None:
        while not self._ending.wait(self._lease.lasts_s / 4):
            own = self._lease
            with suppress(Exception):  # the other thread reports store errors
                current = self.letters.lease()
                if current is None or self._lost_files:
                    log.warning("%s: message files were lost and will be resent", self.address)
                    current = current or own
                    own = replace(own, emptied=own.emptied + 1)
                    self._lost_files = False
                # An earlier incarnation of this run may have been writing during the takeover.
                older = current.run == own.run and current.incarnation < own.incarnation
                if identify_holder(current) != identify_holder(own) and not older:
                    why = "another process has taken this mailbox over"
                    self.error = Fenced(f"{self.address}: {why}")
                    return
                self._lease = replace(own, count=own.count + 1)
                self.letters.take(self._lease)

    def _clean_up(self) -> None:
        self._renewer.join()
        self.letters.clear(self.letters.box)
        current = self.letters.lease()
        if current is not None and identify_holder(current) == identify_holder(self._lease):
            self.letters.release()
