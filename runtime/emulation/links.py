"""The links of an emulated fleet: when each message, and each change of a link, arrives.

On a fleet with ``rates``, messages also cost what they do between real machines. A processor
encrypts one after the other, and TCP streams to several peers do not keep a link full. On a long
link, one stream carries only its window in each round trip.
"""

import heapq
import itertools
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from offbeat.runtime.emulation.protocol import (
    NEVER_NS,
    Arrival,
    CloseLinks,
    LinkChange,
    LinkRequest,
    Message,
    OpenLinks,
    ResetLink,
    to_ns,
    to_s,
)
from offbeat.runtime.gossip.node.network import Uplink
from offbeat.runtime.network.protocol.wire import WHOLE_BYTES
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.fleet.links import Route

RECONNECT_NS = 10**9  # after a machine has dropped a link
# Of a link's payload rate. Streams that share it end at different times, and the last ones cannot
# use what the others leave. Measured with plain sockets and BBR, on rings and complete graphs.
PARALLEL_SHARE = 0.85
# Between continents, one TCP stream carried 2.4 to 2.7 MB per round trip (arXiv:2306.03163).
WINDOW_BYTES = 2.55e6


def find_stream_rate(fleet: Fleet, route: Route) -> float:
    """Return the most bytes per second that one TCP stream carries, on a fleet with ``rates``."""
    is_limited = fleet.rates is not None and route.latency_s > 0
    return WINDOW_BYTES / (2 * route.latency_s) if is_limited else math.inf


@dataclass(eq=False)
class Port:
    """The links of one machine, from when it opens them until it closes them or dies.

    Attributes:
        index: The machine's index.
        uplink: Computes the delays of its messages.
        peers: The ports to which it knows that it has a link, by index.
        encrypted_s: When its processor has encrypted all its messages so far.
        streamed_s: By peer, when the stream to it has had room for all messages so far.
        is_dead: Whether its process has died, so that its messages are lost.
    """

    index: int
    uplink: Uplink
    peers: "dict[int, Port]" = field(default_factory=dict)
    encrypted_s: float = 0.0
    streamed_s: dict[int, float] = field(default_factory=dict)
    is_dead: bool = False


class FleetLinks:
    """Reliable and ordered links between all machines of a ``fleet``. It does no I/O.

    Attributes:
        ports: The open ports, by the machine's index.
        has_delays: Whether messages take time. They do not before the run's first batch.
        values_due_ns: When the last values arrive that have been sent so far.
    """

    def __init__(self, fleet: Fleet, seed: int) -> None:
        self._fleet = fleet
        self._seed = seed
        self.ports: dict[int, Port] = {}
        self.has_delays = False
        self.values_due_ns = 0
        self._has_leads = False  # whether a message in the queue could be hastened
        self._queue: list[tuple[int, int, Port, Port, Arrival]] = []  # a heap, with both ends
        self._order = itertools.count()
        self._last_due_ns: dict[tuple[int, int], int] = {}  # by sender and receiver
        self._serials: Counter[tuple[int, int]] = Counter()  # they address the draws of jitter
        self._capacities = () if fleet.links is None else fleet.links.capacity
        self._shared_free_s = [0.0] * len(self._capacities)

    @property
    def next_ns(self) -> int:
        """The time of the next arrival."""
        return self._queue[0][0] if self._queue else NEVER_NS

    def take_arrivals(self, now_ns: int) -> Iterator[tuple[int, Arrival]]:
        """Yield what has arrived by now, each with the index of its receiver."""
        while self._queue and self._queue[0][0] <= now_ns:
            _, _, sender, receiver, arrival = heapq.heappop(self._queue)
            is_down = isinstance(arrival, LinkChange) and not arrival.is_up
            if self.ports.get(receiver.index) is not receiver or (sender.is_dead and not is_down):
                continue
            if is_down and receiver.peers.pop(sender.index, None) is None:
                continue  # it died before the link came up
            if isinstance(arrival, LinkChange) and arrival.is_up:
                receiver.peers[sender.index] = sender
            yield receiver.index, arrival

    def apply_requests(self, index: int, requests: Sequence[LinkRequest], now_ns: int) -> None:
        """Do what the machine ``index`` has asked of its links in one turn."""
        has_tcp = self._fleet.rates is not None
        share = PARALLEL_SHARE if has_tcp and _count_streams(requests) > 1 else 1.0
        for request in requests:
            match request:
                case Message():
                    self._send(self.ports[index], request, now_ns, share)
                case OpenLinks():
                    self._open(index, now_ns)
                case CloseLinks():
                    self._close(index, now_ns)
                case ResetLink() if (peer := self.ports.get(request.peer)) is not None:
                    self._change_link(self.ports[index], peer, False, now_ns)
                    self._change_link(self.ports[index], peer, True, now_ns + RECONNECT_NS)

    def hasten_messages(self, now_ns: int) -> None:
        """Let each message arrive earlier by its lead. It overtakes only those of gossip."""
        if not self._has_leads:
            return
        entries, self._queue = sorted(self._queue), []
        self._has_leads, self._last_due_ns = False, {}
        earliest_ns: dict[tuple[int, int], int] = {}
        for due_ns, order, sender, receiver, arrival in entries:
            link = sender.index, receiver.index
            if isinstance(arrival, Message) and arrival.lead_ns:
                due_ns = max(due_ns - arrival.lead_ns, earliest_ns.get(link, now_ns))
                arrival.lead_ns = 0
            heapq.heappush(self._queue, (due_ns, order, sender, receiver, arrival))
            if sender.is_dead or self.ports.get(receiver.index) is not receiver:
                continue  # it is lost, and holds nothing up
            if not (isinstance(arrival, Message) and arrival.is_gossip):
                earliest_ns[link] = due_ns
            self._last_due_ns[link] = max(due_ns, self._last_due_ns.get(link, 0))

    def cut_links(self, index: int, now_ns: int) -> None:
        """Note that a machine has died. Its peers learn that at once."""
        if (port := self.ports.get(index)) is not None:
            port.is_dead = True
            for peer in self.ports:
                self._last_due_ns.pop((index, peer), None)
            self._close(index, now_ns)

    def _open(self, index: int, now_ns: int) -> None:
        port = Port(index, Uplink(self._fleet, self._seed, index))
        for peer in self.ports.values():
            self._change_link(port, peer, True, now_ns)
        self.ports[index] = port

    def _close(self, index: int, now_ns: int) -> None:
        port = self.ports.pop(index)
        for peer in self.ports.values():
            self._last_due_ns.pop((peer.index, index), None)
            self._enqueue(port, peer, LinkChange(index, False), now_ns)

    def _change_link(self, one: Port, other: Port, is_up: bool, due_ns: int) -> None:
        self._enqueue(one, other, LinkChange(one.index, is_up), due_ns)
        self._enqueue(other, one, LinkChange(other.index, is_up), due_ns)

    def _send(self, sender: Port, message: Message, now_ns: int, share: float) -> None:
        receiver = sender.peers.get(message.peer)
        if receiver is None or self.ports.get(receiver.index) is not receiver:
            return
        due_ns = now_ns
        if self.has_delays and message.delay_ns is not None:
            due_ns += message.delay_ns
        elif self.has_delays:
            waived_s = (1 - message.latency_share) * sender.uplink.route(message.peer).latency_s
            due_ns += to_ns(self._find_delay_s(sender, message, to_s(now_ns), share) - waived_s)
        if message.has_values:
            self.values_due_ns = max(self.values_due_ns, due_ns)
        self._has_leads |= message.lead_ns > 0
        self._enqueue(sender, receiver, replace(message, peer=sender.index), due_ns)

    def _find_delay_s(self, sender: Port, message: Message, now_s: float, share: float) -> float:
        link_bytes = round(message.nbytes / share)
        if (rates := self._fleet.rates) is None:
            return self._find_link_delay_s(sender, message.peer, link_bytes, now_s)
        # The link carries the first pieces of a long message while the next ones are encrypted.
        began_s = max(sender.encrypted_s, now_s)
        first_s = began_s + min(message.nbytes, WHOLE_BYTES) / rates.zeromq
        sender.encrypted_s = began_s + message.nbytes / rates.zeromq
        arrived_s = first_s + self._find_link_delay_s(sender, message.peer, link_bytes, first_s)
        route = sender.uplink.route(message.peer)
        streamed_s = max(sender.streamed_s.get(message.peer, 0.0), first_s)
        streamed_s += message.nbytes / find_stream_rate(self._fleet, route)
        sender.streamed_s[message.peer] = streamed_s
        return max(arrived_s, max(sender.encrypted_s, streamed_s) + route.latency_s) - now_s

    def _find_link_delay_s(self, sender: Port, peer: int, nbytes: int, now_s: float) -> float:
        uplink, link = sender.uplink, (sender.index, peer)
        self._serials[link] += 1
        delay_s = uplink.delay_s(now_s, peer, nbytes, self._serials[link])
        sent_s = through_s = max(uplink.free_s, now_s)
        free_s = self._shared_free_s
        for shared in uplink.route(peer).shared:
            free_s[shared] = max(free_s[shared], now_s) + nbytes / self._capacities[shared]
            through_s = max(through_s, free_s[shared])
        return delay_s + through_s - sent_s

    def _enqueue(self, sender: Port, receiver: Port, arrival: Arrival, due_ns: int) -> None:
        link = sender.index, receiver.index
        due_ns = max(due_ns, self._last_due_ns.get(link, 0))  # jitter reorders nothing
        self._last_due_ns[link] = due_ns
        heapq.heappush(self._queue, (due_ns, next(self._order), sender, receiver, arrival))


def _count_streams(requests: Sequence[LinkRequest]) -> int:
    """Return how many peers get at least half as many bytes as the one that gets most."""
    nbytes: Counter[int] = Counter()
    for request in requests:
        if isinstance(request, Message):
            nbytes[request.peer] += request.nbytes
    most = max(nbytes.values(), default=0)
    return sum(2 * count >= most for count in nbytes.values())
