"""A machine's links in an emulation, which all lead through the hub."""

from collections.abc import Iterable, Iterator
from typing import Any

import msgspec
import numpy as np

from offbeat.core.errors import PeerError
from offbeat.runtime.emulation.protocol import (
    CloseLinks,
    LinkChange,
    Message,
    OpenLinks,
    ResetLink,
)
from offbeat.runtime.emulation.scheduler import Scheduler
from offbeat.runtime.gossip.messages import Envelope
from offbeat.runtime.gossip.node.effects import Send
from offbeat.runtime.network.links import CLOSED, LinkEvent

BODY = msgspec.msgpack.Decoder(tuple[str, int, tuple[bytes | None, ...]])


class EmulatedLinks:
    """Stands in for the ``PeerLinks`` of the machine with the index ``me`` and this ``scheduler``.

    Attributes:
        bytes_sent: The size of all messages so far.
    """

    def __init__(self, scheduler: Scheduler, me: int) -> None:
        self._scheduler = scheduler
        self._me = me
        self.is_established = False
        self.bytes_sent = 0
        scheduler.report.requests.append(OpenLinks())

    def send(self, sends: Iterable[Send]) -> None:
        """Queue messages, whose arrays are of uint8."""
        for send in sends:
            items: list[Any] = [
                np.ascontiguousarray(item).data if isinstance(item, np.ndarray) else item
                for item in send.items
            ]
            nbytes = sum(len(item) for item in items if item is not None)
            body = msgspec.Raw(msgspec.msgpack.encode((send.kind, send.number, items)))
            self._scheduler.report.requests.append(Message(send.to, nbytes, body))
            self.bytes_sent += nbytes

    def reject(self, node: int, error: PeerError) -> None:
        """Take the link to ``node`` down, because it has brought an invalid message."""
        self._scheduler.report.requests.append(ResetLink(node))

    def receive(self) -> Iterator[LinkEvent | Envelope]:
        """Yield what has arrived."""
        arrivals = self._scheduler.arrivals
        while arrivals:
            arrival = arrivals.popleft()
            if isinstance(arrival, LinkChange):
                yield LinkEvent(arrival.peer, arrival.is_up, CLOSED)
            else:
                yield Envelope(self._me, arrival.peer, 0, 0, *BODY.decode(arrival.body))

    def close(self) -> None:
        """Deliver the queued messages, and tell the peers."""
        self._scheduler.arrivals.clear()
        self._scheduler.report.requests.append(CloseLinks())
