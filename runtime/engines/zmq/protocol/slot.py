"""What a server knows of a member, and a peer of a neighbour."""

import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.runtime.engines.zmq.protocol.channel import AHEAD, WINDOW, ReliableChannel
from offbeat.runtime.engines.zmq.protocol.messages import GATHERING
from offbeat.runtime.engines.zmq.protocol.wire import PIECE_BYTES, Assembly

PROCESS = 2**20  # processes of one incarnation are told apart by a number below this,
RESETS = 2**16  # and each gives a link up less often than that


class Member:
    """A process that takes part, as the server knows it.

    ``nonce`` tells a repeated greeting from that of a new process of the same node.
    """

    def __init__(self, node: str, slot: int, nonce: int, incarnation: int, heard_s: float) -> None:
        self.node, self.slot, self.nonce, self.incarnation = node, slot, nonce, incarnation
        self.heard_s, self.excused = heard_s, False  # since it was heard: this side was away
        self.spoke = self.ready = False  # since it was welcomed; it has built its task
        self.offences = self.strikes = 0  # the latter: results in a row that were not finite
        self.jobs: set[int] = set()
        self.address, self.where = b"", ""  # the last that it spoke from
        self.streams: deque[bytes] = deque()  # all of them, the next to speak to first,
        self.most_streams = 1
        self.link: ReliableChannel = ReliableChannel(resend_s=1.0)
        self.assembly = Assembly({})
        self.last: NDArray | None = None  # the model it was sent last,
        self.forgets = False  # and does not keep
        self.attachments: dict[str, bytearray] = {}  # for its next ready or result
        self.takes_notices = False  # it is a training loop that understands them
        self.compared = False  # its first update, with those of the other loops
        self.results = self.nbytes = 0  # the latter: of arrays, to and fro
        self.staleness, self.loss = 0, float("nan")  # of the last one
        self.rates = 0.0, 0.0  # results and bytes a second, lately
        self.before: tuple[float, int, int] = (heard_s, 0, 0)  # of which this is the last

    def at(self, address: bytes, now_s: float) -> None:
        """It speaks from ``address``; from one more than it has, it has connected anew."""
        self.address = address
        if address in self.streams:
            return
        if len(self.streams) == self.most_streams:  # those that live are heard again
            self.streams.clear()
            self.link.lost(now_s)
        self.streams.append(address)

    def room(self, unsent: Callable[[bytes], int]) -> int:
        """For how many messages there is, on the stream on which the least waits: it is next."""
        if len(self.streams) < 2:
            return WINDOW
        least = min(self.streams, key=unsent)
        self.streams.remove(least)
        self.streams.appendleft(least)
        return int(unsent(least) < AHEAD * PIECE_BYTES)

    def turn(self) -> bytes:
        """Where the next message goes."""
        self.streams.rotate(-1)
        return self.streams[-1]

    def measure(self, now_s: float) -> None:
        """Take the rates since this was done last."""
        then_s, jobs, nbytes = self.before
        spent_s = max(now_s - then_s, 1e-3)
        self.rates = (self.results - jobs) / spent_s, (self.nbytes - nbytes) / spent_s
        self.before = now_s, self.results, self.nbytes

    def row(self, *, suspected: bool) -> dict[str, Any]:
        """How it is, for a status."""
        return {
            "worker": self.slot,
            "node": self.node,
            "where": self.where,
            "state": "building" if not self.ready else "suspected" if suspected else "here",
            "jobs": self.results,
            "jobs_s": self.rates[0],
            "bytes_s": self.rates[1],
            "staleness": self.staleness,
            "loss": self.loss if math.isfinite(self.loss) else None,  # JSON has no other numbers
            "waiting": self.link.pending,
        }


class Fed(ABC):
    """A side of the protocol, some messages of which wait for room on the streams of a link."""

    outbox: list[Any]
    held: frozenset[Any] = frozenset()  # whose do

    def feed(self, now_s: float) -> bool:
        """Go on with them; answers whether there was some."""
        held, self.held = self.held, frozenset()
        for one in held:
            self._flush(one, now_s)
        return bool(self.outbox)

    @abstractmethod
    def _flush(self, one: Any, now_s: float) -> None:
        """Send what there is room for on the streams of ``one``."""


class Neighbour:
    """What a peer knows of one."""

    def __init__(self, number: int, name: str, session: int, assembly: Assembly) -> None:
        self.number, self.name, self.mine, self.assembly = number, name, session, assembly
        self.theirs = self.before = 0
        self.rival, self.rival_s = 0, 0.0  # who else spoke as it last, not from its address
        self.heard_s = -np.inf
        self.excused = False  # since then: this side was away
        self.knows = False  # this end's session, and hears it
        self.standing, self.round = GATHERING, 0
        self.counts = False  # on this peer since it began
        self.blank = False  # it has yet to be given the run's model
        self.since = 0  # its session on which this peer counts since it began
        self.up = False
        self.beats = 0  # number of the last one heard
        self.beat_s = -np.inf  # when the next beat is due
        self.address = b""  # from which it speaks
        self.config_s = -np.inf  # when it may be told again that its run differs
        self.offences = 0
        self.link: ReliableChannel = ReliableChannel(resend_s=1.0)


def process(session: int) -> int:
    """What the sessions of one process have in common."""
    return session // RESETS


def incarnation(session: int) -> int:
    """Of whose session it is."""
    return process(session) // PROCESS
