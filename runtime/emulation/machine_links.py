"""A machine's links in an emulation, which all lead through the hub."""

from collections.abc import Iterable, Iterator
from typing import Any

import msgspec
import numpy as np

from offbeat.core.errors import PeerError
from offbeat.runtime.emulation.machine import EmulatedMachine
from offbeat.runtime.emulation.protocol import (
    CloseLinks,
    LinkChange,
    Message,
    OpenLinks,
    ResetLink,
    to_s,
)
from offbeat.runtime.gossip.live.messages import Envelope
from offbeat.runtime.messaging.effects import Send
from offbeat.runtime.network.links import CLOSED, LinkEvent

BODY = msgspec.msgpack.Decoder(tuple[str, int, tuple[bytes | None, ...]])


class EmulatedLinks:
    """Stands in for the ``PeerLinks`` of the ``machine`` with the index ``me``.

    Attributes:
        bytes_sent: The size of all messages so far.
    """

    def __init__(self, machine: EmulatedMachine, me: int) -> None:
        self._scheduler = scheduler = machine.scheduler
        self._machine = machine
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
            sizes = [0 if item is None else len(item) for item in items]
            body = msgspec.Raw(msgspec.msgpack.encode((send.kind, send.number, items)))
            message = Message(send.to, sum(sizes), body)
            self._machine.adjust_message(message, send, sum(sizes[1:]))
            self._scheduler.report.requests.append(message)
            self.bytes_sent += message.nbytes

    def find_last_transfer_s(self, now_s: float) -> float:
        """Return when values were last on their way between any machines."""
        return min(now_s, to_s(self._scheduler.turn.values_due_ns))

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
