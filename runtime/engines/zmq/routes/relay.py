"""A relay: processes that can only dial out are led to each other, and it sees ciphertext only.

Each process has one connection to it, with a key that the relay lists.  What they say to each other
is the bytes of ordinary connections, whose own handshake is between the two ends: to read them the
relay would need their keys.  A message is four frames: who it is for, a connection's number, what
it is, and bytes; on its way the first becomes who it is from.  ``HOLD`` alone is for the relay.
"""

import signal
import time
from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from offbeat.core.logs import Note, tell
from offbeat.runtime.engines.zmq.transport import keys, sockets
from offbeat.runtime.engines.zmq.transport.listener import Listener
from offbeat.runtime.experiment.engines import Liveness

RELAY = "relay"  # the name of its key
HOLD, HELD, ASK, HERE, OPEN, DATA, TAKEN, CLOSE = (
    b"hold held ask here open data taken close".split()
)
PIECE_BYTES = 2**16
WINDOW_BYTES = 2**21, 2**24  # of a connection that the other end has not taken: at first, at most
HOLD_S = 0.5  # how often a process says that it is there,
GONE_S = 3.0  # and for how long it may not
MOST_LATE = 2**27  # bytes that wait for one process
MOST_UNREAD = 2**26  # and of one, before it is cut off


class Switch:
    """Who is where, and what goes to whom; it knows no socket."""

    def __init__(self) -> None:
        self.outbox: list[tuple[bytes, list[Any]]] = []
        self.cuts: list[tuple[bytes, str]] = []
        self.notes: list[Note] = []
        self.counts: Counter[str] = Counter()
        self.bytes_in = self.bytes_out = 0
        self._held: dict[bytes, tuple[bytes, float]] = {}  # name -> its address, when heard

    def receive(self, address: bytes, node: str | None, frames: Sequence[Any], now_s: float) -> int:
        """Pass a message on; answers how much it speaks against its connection."""
        if not node or len(frames) != 4 or any(len(frame) > PIECE_BYTES for frame in frames):
            self.cuts.append((address, "it may not be here, or says what nobody says"))
            return 1
        to, number, kind, data = map(bytes, frames)
        name = node.encode()
        if name in self._held and self._held[name][0] == address:
            self._held[name] = address, now_s  # what says so may wait behind much else
        if kind == HOLD:
            there, heard_s = self._held.get(name, (address, now_s))
            if mine := there == address or now_s > heard_s + GONE_S:
                if name not in self._held or there != address:
                    text = f"{node} can be reached"
                    self.notes.append(Note("joined", text, {"member": node}))
                self._held[name] = address, now_s
            self.outbox.append((address, [b"", b"", HELD, b"" if mine else b"another"]))
            return 0
        if not to.startswith(b"\0"):  # a name, as no address begins
            to, heard_s = self._held.get(to, (b"", 0.0))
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
    """The process.

    Args:
        bind: where it listens.
        folder: with its own key and those of all that may dial in.

    Raises:
        ConfigError: it cannot listen there, or there are no keys.
    """

    def __init__(self, bind: str, folder: Path) -> None:
        own = keys.identity(folder, RELAY)
        members = max(1, len(keys.authorized(folder)))
        self._ears = Listener(Liveness(), MOST_UNREAD, members, folder, own.name)
        self.switch, self._leaving, self._look_s = Switch(), False, 0.0
        self._late: dict[bytes, deque[list[Any]]] = defaultdict(deque)
        self._waiting: Counter[bytes] = Counter()  # bytes of those
        try:
            self._ears.listen(self.switch, bind, sockets.FAILED)
        except BaseException:
            self._ears.close()
            raise
        self.endpoint = self._ears.endpoint

    def run(self) -> None:
        """Relay until the process is asked to end."""
        before = {n: signal.signal(n, self._asked) for n in (signal.SIGTERM, signal.SIGINT)}
        tell("listens", f"the relay listens at {self.endpoint}", endpoint=self.endpoint)
        try:
            while not self._leaving:
                self.turn()
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)
            self.close()

    def turn(self) -> None:
        """Pass on what is there, or wait a moment for it."""
        self._ears.drain(self._send)
        self._send()
        if (now_s := time.monotonic()) >= self._look_s:
            self._look_s = now_s + HOLD_S
            self._look()
        self._ears.router.poll(5 if self._late else 100)

    def close(self) -> None:
        """Let go of everything."""
        self._ears.close(0)

    def _asked(self, *_: Any) -> None:
        self._leaving = True

    def _look(self) -> None:
        self._ears.tell()
        for _ in self._ears.guard.heard():
            self.switch.counts["handshakes_refused"] += 1
        assert self._ears.gate is not None
        for name in self._ears.gate.revoked():
            tell("key_revoked", f"the key of {name} is not listed any more", member=name)

    def _send(self) -> None:
        """Send what there is, in order; for who reads slowly it waits, up to a limit."""
        posts, self.switch.outbox = self.switch.outbox, []
        for address, frames in posts:
            nbytes = sockets.size(frames)
            if self._waiting[address] + nbytes > MOST_LATE and frames[2] in (DATA, TAKEN):
                self.switch.counts["dropped"] += 1
                frm, number, *_ = frames  # a connection that lacks something ends, on both sides
                self.switch.outbox.append((frm, [address, number, CLOSE, b""]))
                frames = [frm, number, CLOSE, b""]
                nbytes = sockets.size(frames)
            self._late[address].append(frames)
            self._waiting[address] += nbytes
        for address, late in list(self._late.items()):
            while late and (why := self._ears.route(address, late[0])) != "slow":
                frm, number, kind, _ = frames = late.popleft()
                self._waiting[address] -= sockets.size(frames)
                if why and kind not in (CLOSE, HERE, HELD):  # it is gone, which the other is told
                    self.switch.outbox.append((frm, [address, number, CLOSE, b""]))
            if not late:
                del self._late[address], self._waiting[address]
