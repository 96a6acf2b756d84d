"""A relay that connects processes which can only make outgoing connections.

Each process has one connection to the relay, authenticated with a key that the relay lists. The
relay forwards the bytes of ordinary end-to-end encrypted connections, so it sees only ciphertext.

A message has four frames: the recipient, a connection id, the message kind and the data. The relay
replaces the recipient with the sender when it forwards the message. ``HOLD`` registers the sender's
name and is not forwarded.
"""

import signal
import time
from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from offbeat.core.logs import LogEvent, log_event
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.network.transport import keys, sockets
from offbeat.runtime.network.transport.listener import Listener

RELAY = "relay"  # the name of its key
HOLD = b"hold"  # register or renew the sender's name
HELD = b"held"  # the reply; its data is not empty if another process has the name
ASK = b"ask"  # ask whether a name is registered
HERE = b"here"  # the reply if it is
OPEN = b"open"
DATA = b"data"
TAKEN = b"taken"  # acknowledges bytes, for flow control
CLOSE = b"close"
PIECE_BYTES = 2**16
WINDOW_BYTES = 2**21, 2**24  # initial and maximum unacknowledged bytes per connection
HOLD_S = 0.5  # interval between renewals of a name
GONE_S = 3.0  # a name expires after this much silence
MAX_QUEUED_BYTES = 2**27  # bytes queued for one process
MAX_UNREAD_BYTES = 2**26  # unread bytes from one process before it is disconnected


class Switch:
    """The relay's name table and forwarding rules, without any I/O."""

    def __init__(self) -> None:
        self.outbox: list[tuple[bytes, list[Any]]] = []
        self.cuts: list[tuple[bytes, str]] = []
        self.notes: list[LogEvent] = []
        self.counts: Counter[str] = Counter()
        self.bytes_in = self.bytes_out = 0
        self._names: dict[bytes, tuple[bytes, float]] = {}  # name -> (address, time last heard)

    def receive(self, address: bytes, node: str | None, frames: Sequence[Any], now_s: float) -> int:
        """Forward a message, and return the penalty for its connection (0 if it is valid)."""
        if not node or len(frames) != 4 or any(len(frame) > PIECE_BYTES for frame in frames):
            self.cuts.append((address, "it is not authorised or sent a malformed message"))
            return 1
        to, number, kind, data = map(bytes, frames)
        name = node.encode()
        if name in self._names and self._names[name][0] == address:
            self._names[name] = address, now_s  # a HOLD may be queued behind a lot of data
        if kind == HOLD:
            holder, heard_s = self._names.get(name, (address, now_s))
            if granted := holder == address or now_s > heard_s + GONE_S:
                if name not in self._names or holder != address:
                    text = f"{node} can be reached"
                    self.notes.append(LogEvent("joined", text, {"member": node}))
                self._names[name] = address, now_s
            self.outbox.append((address, [b"", b"", HELD, b"" if granted else b"another"]))
            return 0
        if not to.startswith(b"\0"):  # a name; ZeroMQ's generated addresses start with a zero
            to, heard_s = self._names.get(to, (b"", 0.0))
            if now_s > heard_s + GONE_S:
                to = b""
        if to and kind == ASK:
            self.outbox.append((address, [to, b"", HERE, b""]))
        elif to:
            self.outbox.append((to, [address, number, kind, data]))
        elif kind != CLOSE:
            self.outbox.append((address, [frames[0], number, CLOSE, b""]))
        return 0


class Relay:
    """The relay process.

    Args:
        bind: The address to listen on.
        folder: The folder with the relay's key and the keys of all allowed processes.

    Raises:
        ConfigError: The address cannot be bound, or the keys are missing.
    """

    def __init__(self, bind: str, folder: Path) -> None:
        own = keys.identity(folder, RELAY)
        members = max(1, len(keys.authorized(folder)))
        self._listener = Listener(Liveness(), MAX_UNREAD_BYTES, members, folder, own.name)
        self.switch = Switch()
        self._leaving = False
        self._next_check_s = 0.0
        self._queues: dict[bytes, deque[list[Any]]] = defaultdict(deque)
        self._waiting: Counter[bytes] = Counter()  # queued bytes per address
        try:
            self._listener.listen(self.switch, bind, sockets.FAILED)
        except BaseException:
            self._listener.close()
            raise
        self.endpoint = self._listener.endpoint

    def run(self) -> None:
        """Forward messages until the process receives SIGTERM or SIGINT."""
        before = {n: signal.signal(n, self._on_signal) for n in (signal.SIGTERM, signal.SIGINT)}
        log_event("listens", f"the relay listens at {self.endpoint}", endpoint=self.endpoint)
        try:
            while not self._leaving:
                self.turn()
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)
            self.close()

    def turn(self) -> None:
        """Forward the pending messages, then wait briefly for more."""
        self._listener.drain(self._send)
        self._send()
        if (now_s := time.monotonic()) >= self._next_check_s:
            self._next_check_s = now_s + HOLD_S
            self._check_keys()
        self._listener.router.poll(5 if self._queues else 100)

    def close(self) -> None:
        """Close the sockets."""
        self._listener.close(0)

    def _on_signal(self, *_: object) -> None:
        self._leaving = True

    def _check_keys(self) -> None:
        self._listener.tell()
        for _ in self._listener.limiter.read_events():
            self.switch.counts["handshakes_refused"] += 1
        assert self._listener.authenticator is not None
        for name in self._listener.authenticator.revoked():
            log_event("key_revoked", f"the key of {name} is not listed any more", member=name)

    def _send(self) -> None:
        """Send the outbox in order, and queue up to a limit for slow readers."""
        posts = self.switch.outbox
        self.switch.outbox = []
        for address, frames in posts:
            nbytes = sockets.size(frames)
            if self._waiting[address] + nbytes > MAX_QUEUED_BYTES and frames[2] in (DATA, TAKEN):
                self.switch.counts["dropped"] += 1
                sender, number, *_ = frames  # dropping data breaks the stream, so close both ends
                self.switch.outbox.append((sender, [address, number, CLOSE, b""]))
                frames = [sender, number, CLOSE, b""]
                nbytes = sockets.size(frames)
            self._queues[address].append(frames)
            self._waiting[address] += nbytes
        for address, queue in list(self._queues.items()):
            while queue and (why := self._listener.route(address, queue[0])) != "slow":
                sender, number, kind, _ = frames = queue.popleft()
                self._waiting[address] -= sockets.size(frames)
                if why and kind not in (CLOSE, HERE, HELD):  # tell the sender that it failed
                    self.switch.outbox.append((sender, [address, number, CLOSE, b""]))
            if not queue:
                del self._queues[address], self._waiting[address]
