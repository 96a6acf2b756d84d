"""A machine's links with the bandwidth and the latency of a fleet.

A message travels at once, with the time at which it is due, and its receiver holds it until then.
Heartbeats are below this layer, so they never queue behind emulated data.
"""

import math
import struct
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from typing import Any

from offbeat.runtime.emulation.shared_clock import SharedClock
from offbeat.runtime.gossip.messages import Envelope
from offbeat.runtime.gossip.node.effects import Send
from offbeat.runtime.gossip.node.network import Uplink
from offbeat.runtime.network.links import LinkEvent
from offbeat.workers.fleet.fleet import Fleet

STAMP = struct.Struct("dq")  # a message's last item: when it is due, and its number on its link


class LinkDelays:
    """Delays the messages of the machine ``me``. Only its round thread uses it."""

    def __init__(self, clock: SharedClock, fleet: Fleet, seed: int, me: int) -> None:
        self._clock = clock
        self._me = me
        self._uplink = Uplink(fleet, seed, me)
        self._capacities = () if fleet.links is None else fleet.links.capacity
        self._last_due_s: dict[int, float] = {}  # of each link that is up
        self._held: dict[int, deque[tuple[float, Envelope]]] = defaultdict(deque)

    def stamp(self, send: Send) -> Send:
        """Return a message with its due time, at which the clock waits for its arrival."""
        clock, link = self._clock, (self._me, send.to)
        items: Any = send.items
        nbytes = sum(len(item) for item in items if item is not None)
        with clock.changing() as now_s:
            clock.sent[link] += 1
            due_s, number = now_s, int(clock.sent[link])
            if send.to in self._last_due_s:
                due_s = self._find_arrival_s(now_s, send.to, nbytes, number)
                self._last_due_s[send.to] = due_s
                slot = clock.link_slots[link]
                clock.limits_s[slot] = min(clock.limits_s[slot], due_s)
        return Send(send.to, send.kind, send.number, (*items, STAMP.pack(due_s, number)))

    def _find_arrival_s(self, now_s: float, to: int, nbytes: int, number: int) -> float:
        due_s = now_s + self._uplink.delay_s(now_s, to, nbytes, number)
        sent_s = through_s = max(self._uplink.free_s, now_s)
        free_s = self._clock.shared_free_s
        for shared in self._uplink.route(to).shared:
            free_s[shared] = max(free_s[shared], now_s) + nbytes / self._capacities[shared]
            through_s = max(through_s, float(free_s[shared]))
        return max(due_s + through_s - sent_s, self._last_due_s[to])  # jitter reorders nothing

    def deliver(self, arrived: Iterable[LinkEvent | Envelope]) -> Iterator[LinkEvent | Envelope]:
        """Take what has really ``arrived``, and yield what is due."""
        for item in arrived:
            if isinstance(item, Envelope):
                self._hold(item)
                continue
            yield from (message for _, message in self._held.pop(item.node, ()))
            self._change_link(item)
            yield item
        now_s = self._clock.read_s()
        for queue in self._held.values():
            while queue and queue[0][0] <= now_s:
                yield queue.popleft()[1]

    @property
    def next_due_s(self) -> float:
        """When ``deliver`` has its next message."""
        return min((queue[0][0] for queue in self._held.values() if queue), default=math.inf)

    def _hold(self, message: Envelope) -> None:
        clock, link = self._clock, (message.frm, self._me)
        stamp: Any = message.items[-1]
        due_s, number = STAMP.unpack(stamp)
        self._held[message.frm].append((due_s, message._replace(items=message.items[:-1])))
        with clock.changing():
            slot = clock.link_slots[link]
            is_last = number == clock.sent[link]
            clock.limits_s[slot] = math.inf if is_last else max(clock.limits_s[slot], due_s)

    def _change_link(self, event: LinkEvent) -> None:
        self._last_due_s.pop(event.node, None)
        if event.is_up:
            self._last_due_s[event.node] = 0.0
        with self._clock.changing():  # what was under way is lost
            self._clock.limits_s[self._clock.link_slots[self._me, event.node]] = math.inf
