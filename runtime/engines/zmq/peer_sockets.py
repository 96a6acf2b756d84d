"""The sockets of one peer: a ROUTER at which it listens, two DEALERS to each neighbour."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import zmq

from offbeat.runtime.engines.zmq.alike import PeerAddress
from offbeat.runtime.engines.zmq.protocol.channel import WINDOW
from offbeat.runtime.engines.zmq.protocol.peer import PeerProtocol
from offbeat.runtime.engines.zmq.routes.direct import Way
from offbeat.runtime.engines.zmq.routes.resolve import outward
from offbeat.runtime.engines.zmq.transport import keys, sockets
from offbeat.runtime.engines.zmq.transport.listener import Listener
from offbeat.runtime.experiment.engines import Liveness

RECONNECT_MS = 100, 1000
KNOCK_S = 2.0  # after a neighbour has refused this peer's key, before it knocks again
MOST_UNASKED = 2**16  # messages of a neighbour where none are awaited, at a look


class PeerSockets(Listener):
    """See the module.

    Args:
        seats, me: all nodes, and which of them this is.
        liveness, most_bytes, neighbours, folder: see ``Listener``.
    """

    protocol: PeerProtocol

    def __init__(
        self,
        seats: Sequence[PeerAddress],
        me: int,
        liveness: Liveness,
        most_bytes: int,
        neighbours: int,
        folder: Path | None,
    ) -> None:
        super().__init__(liveness, most_bytes, neighbours, folder, seats[me].name)
        self._seats = seats
        self._dealers: dict[tuple[int, bool], zmq.Socket] = {}  # whether for beats
        self._knocks: dict[int, float] = {}  # neighbour -> when to knock again
        self._ways: dict[int, Way] = {}  # to neighbours
        self._broken: set[int] = set()  # neighbours for whom what was on its way may be lost

    def open(self, protocol: PeerProtocol, bind: str, linger_ms: int) -> None:
        """Listen, and speak to the neighbours; words outlive the process by ``linger_ms``."""
        protocol.room = self.room
        for j in protocol.neighbours:
            self._ways[j] = outward(self._seats[j].endpoint, self._folder, self._name)
            for beats in (False, True):
                dealer = sockets.limited(self.context, zmq.DEALER, self._liveness)
                if not beats:
                    sockets.patient(dealer, len(self._ways[j].streams))
                dealer.reconnect_ivl, dealer.reconnect_ivl_max = RECONNECT_MS
                dealer.linger = linger_ms
                if self.own is not None and self._folder is not None:
                    theirs = keys.public(self._folder, self._seats[j].name)
                    keys.as_client(dealer, self.own, theirs)
                self._dealers[j, beats] = dealer
                seen = zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED
                seen |= zmq.EVENT_CONNECTED if len(self._ways[j].streams) > 1 else 0
                self.guard.watch(dealer, sockets.FAILED if beats else seen, (j, beats))
                self._connect(j, beats)
        self.listen(protocol, bind, 0)

    def post(self, j: int, beats: bool, frames: list[Any]) -> bool:
        """Send to a neighbour; answers False where it takes nothing now."""
        if sent := not sockets.send(self._dealers[j, beats], frames):
            self.protocol.bytes_out += sockets.size(frames)
        return sent

    def room(self, j: int) -> int:
        """For how many messages to a neighbour there is room, if none is on its way there yet."""
        if len(self._ways[j].streams) == 1:
            return WINDOW
        posted = any(to == j and not beats for to, beats, _ in self.protocol.outbox)
        return int(not posted and sockets.takes(self._dealers[j, False]))

    def reconnect(self, j: int, beats: bool) -> None:
        """Connect anew to a neighbour."""
        for stream in self._streams(j, beats):
            with suppress(zmq.ZMQError):  # where ZeroMQ has given it up altogether
                self._dealers[j, beats].disconnect(stream)
        self._connect(j, beats)

    def _connect(self, j: int, beats: bool) -> None:
        for stream in self._streams(j, beats):
            sockets.connected(self._dealers[j, beats], stream)
        if not beats:
            self._broken.add(j)

    def _streams(self, j: int, beats: bool) -> list[str]:
        return self._ways[j].streams[: 1 if beats else None]

    def check(self) -> None:
        """Raise Refused where a way to a neighbour is closed to this process."""
        for way in self._ways.values():
            way.check()

    def close(self, linger_ms: int | None = None) -> None:
        super().close(linger_ms)
        for way in self._ways.values():
            way.close()

    def knock(self, now_s: float) -> Iterator[tuple[int, int | None]]:
        """Neighbours whose connection is made anew (None), or that refuse this peer, and how."""
        for j in [j for j, when_s in self._knocks.items() if now_s >= when_s]:
            del self._knocks[j]
            for beats in (False, True):
                self.reconnect(j, beats)
        for (j, _), dealer in self._dealers.items():
            # Also where nothing is to come: what a socket was disconnected from stays connected
            # until the end of what could be read is seen.
            for _ in range(MOST_UNASKED):
                if (frames := sockets.receive(dealer)) is None:
                    break
                self.protocol.refused(j, frames)
        for (j, beats), event, value in self.guard.heard():
            if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:  # after which ZeroMQ does not
                self._knocks.setdefault(j, now_s + KNOCK_S)
            if beats:
                yield j, event
            elif event == zmq.EVENT_CONNECTED:
                sockets.shallow(value)
            elif event == zmq.EVENT_DISCONNECTED:
                self._broken.add(j)
            elif j in self._broken:  # else it is one more stream
                self._broken.remove(j)
                yield j, None
