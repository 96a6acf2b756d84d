"""Takes the messages of a process's gossip nodes over their emulated links.

A message is first held back for the time that its link would take. It then joins the local queue if
its receiver is in this process, and otherwise the batch that the engine sends next.

If links share a capacity, that time depends on the traffic of other processes, which only the
driver knows. The message is then listed in a report, and held until the driver replies with
``Transmitted``.
"""

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial

from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.live.event_queue import EventQueue
from offbeat.runtime.gossip.live.messages import Envelope, Transmitted
from offbeat.runtime.gossip.live.report_collector import ReportCollector
from offbeat.runtime.gossip.node.network import Uplink
from offbeat.runtime.messaging.effects import Send


class MessageRouter:
    """Numbers, delays and routes the messages that the nodes of one process send.

    Args:
        experiment: The run's settings.
        nodes: The indices of the nodes in this process.
        send: Called with messages for nodes in other processes.
        events: Holds the timers of delayed messages.
        reports: Tells the driver of messages on shared links.

    Attributes:
        uplinks: Each node's emulated links, which are part of its checkpoint.
        local_messages: The messages that have arrived for nodes of this process.
        outgoing: The messages for other processes that ``send_outgoing`` will send.
    """

    def __init__(
        self,
        experiment: Experiment,
        nodes: Iterable[int],
        send: Callable[[list[Envelope]], None],
        events: EventQueue,
        reports: ReportCollector,
    ) -> None:
        fleet = experiment.fleet
        self._send = send
        self._events = events
        self._reports = reports
        self._links_are_shared = fleet.links is not None and bool(fleet.links.capacity)
        # On shared links: (sender, receiver, serial) -> (latency, message)
        self._held: dict[tuple[int, int, int], tuple[float, Envelope]] = {}
        self.uplinks = {i: Uplink(fleet, experiment.seed, i) for i in nodes}
        self.local_messages: deque[Envelope] = deque()
        self.outgoing: list[Envelope] = []

    def post(self, sender: int, incarnation: int, send: Send, is_repeat: bool) -> None:
        """Route a node's message now, or after the time that its emulated link takes."""
        uplink = self.uplinks[sender]
        now_s = self._events.now_s()
        serial = uplink.next_serial(send.to)
        envelope = Envelope(
            send.to, sender, incarnation, serial, send.kind, send.number, send.items, is_repeat
        )
        # Emulated links lose nothing, so a retransmission uses none of their bandwidth.
        nbytes = 0 if is_repeat or self._links_are_shared else send.nbytes
        delay_s = uplink.delay_s(now_s, send.to, nbytes, serial)
        if self._links_are_shared and not is_repeat:
            self._held[sender, send.to, serial] = (delay_s, envelope)
            self._reports.current.sent.append((sender, send.to, serial, send.nbytes, now_s))
            self._reports.request_collection()
        elif is_repeat and any(key[:2] == (sender, send.to) for key in self._held):
            return  # it would overtake the original
        elif delay_s:
            self._events.schedule(now_s + delay_s, partial(self._route, envelope))
        else:
            self._route(envelope)

    def release(self, command: Transmitted) -> None:
        """Route a held message once its latency has passed after the end of its transmission."""
        latency_s, envelope = self._held.pop((command.sender, command.receiver, command.serial))
        self._events.schedule(command.time_s + latency_s, partial(self._route, envelope))

    def _route(self, envelope: Envelope) -> None:
        if envelope.to in self.uplinks:
            self.local_messages.append(envelope)
        else:
            self.outgoing.append(envelope)

    def send_outgoing(self) -> None:
        """Pass all messages for other processes to the engine, in one call."""
        if self.outgoing:
            outgoing = self.outgoing
            self.outgoing = []
            self._send(outgoing)
