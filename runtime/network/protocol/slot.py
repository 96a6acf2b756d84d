"""A server's record of a worker's connection, and the pacing of messages over its streams."""

import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from typing import Any

from offbeat.runtime.network.protocol.channel import AHEAD, WINDOW, ReliableChannel
from offbeat.runtime.network.protocol.downloads import ModelSender
from offbeat.runtime.network.protocol.wire import PIECE_BYTES, Assembly, Frames, Received


class Member:
    """A worker process, as the server knows it.

    ``nonce`` distinguishes a repeated hello from that of a new process with the same name.
    """

    def __init__(self, node: str, slot: int, nonce: int, incarnation: int, heard_s: float) -> None:
        self.node = node
        self.slot = slot
        self.nonce = nonce
        self.incarnation = incarnation
        self.heard_s = heard_s  # time of its last message
        self.excused = False  # whether a stall of the server has been discounted since then
        self.spoke = False  # whether it has sent anything since the welcome
        self.ready = False  # whether it has built the task
        self.offences = 0  # invalid messages
        self.strikes = 0  # consecutive non-finite results
        self.jobs: set[int] = set()

        self.where = ""  # its host and pid
        self.address = b""  # of its last message
        self.streams: deque[bytes] = deque()  # all its addresses; the next to be used is first
        self.most_streams = 1
        self.link: ReliableChannel[Frames, Received] = ReliableChannel(resend_s=1.0)
        self.assembly = Assembly({})
        self.downloads = ModelSender()

        # For training loops
        self.attachments: dict[str, bytearray] = {}  # for its next ready or result
        self.takes_notices = False  # whether it understands ``Notice``
        self.compared = False  # whether its first update was compared with other loops'

        # For the status
        self.results = 0
        self.nbytes = 0  # of arrays, in both directions
        self.staleness = 0  # of its last result
        self.loss = math.nan
        self.rates = (0.0, 0.0)  # recent results and bytes per second
        self._last_measurement = (heard_s, 0, 0)  # time, results, bytes

    def at(self, address: bytes, now_s: float) -> None:
        """Record a message from ``address``. One address too many means that it reconnected."""
        self.address = address
        if address in self.streams:
            return
        if len(self.streams) == self.most_streams:  # live streams are added again when used
            self.streams.clear()
            self.link.lost(now_s)
        self.streams.append(address)

    def room(self, unsent: Callable[[bytes], int]) -> int:
        """Make the emptiest stream the next one, and return how many messages it can take."""
        if len(self.streams) < 2:
            return WINDOW
        least = min(self.streams, key=unsent)
        self.streams.remove(least)
        self.streams.appendleft(least)
        return int(unsent(least) < AHEAD * PIECE_BYTES)

    def turn(self) -> bytes:
        """Return the address for the next message, cycling through the streams."""
        self.streams.rotate(-1)
        return self.streams[-1]

    def measure(self, now_s: float) -> None:
        """Update ``rates`` with the traffic since the last call."""
        then_s, jobs, nbytes = self._last_measurement
        spent_s = max(now_s - then_s, 1e-3)
        self.rates = (self.results - jobs) / spent_s, (self.nbytes - nbytes) / spent_s
        self._last_measurement = (now_s, self.results, self.nbytes)

    def row(self, *, suspected: bool) -> dict[str, Any]:
        """Return this member's entry in the server's status."""
        state = "suspected" if suspected else "here"
        if not self.ready:
            state = "building"
        return {
            "worker": self.slot,
            "node": self.node,
            "where": self.where,
            "state": state,
            "jobs": self.results,
            "jobs_s": self.rates[0],
            "bytes_s": self.rates[1],
            "staleness": self.staleness,
            "loss": self.loss if math.isfinite(self.loss) else None,  # JSON has no NaN
            "waiting": self.link.pending,
        }


class PacedSender[Remote](ABC):
    """A protocol whose messages may have to wait for room on a connection's streams."""

    outbox: list[Any]
    held: frozenset[Remote] = frozenset()  # the remote sides with such messages

    def feed(self, now_s: float) -> bool:
        """Send waiting messages that now have room; return whether the outbox has any."""
        held = self.held
        self.held = frozenset()
        for remote in held:
            self._flush(remote, now_s)
        return bool(self.outbox)

    @abstractmethod
    def _flush(self, remote: Remote, now_s: float, /) -> None:
        """Move to the outbox what the streams to ``remote`` have room for."""
