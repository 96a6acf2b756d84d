"""A peer's links to all others, on a thread that does nothing slow and so keeps its heartbeat."""

import hashlib
import json
import math
import random
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing
from logging import WARNING
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import zmq

from offbeat.core import system
from offbeat.core.errors import PeerError, Refused
from offbeat.core.logs import Reminder, log_event
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.gossip.live.messages import Envelope
from offbeat.runtime.messaging.effects import Send
from offbeat.runtime.network.peer_sockets import PeerAddress, PeerSockets
from offbeat.runtime.network.protocol import messages
from offbeat.runtime.network.protocol.neighbour import MAX_NONCE, Neighbour
from offbeat.runtime.network.protocol.peer import PeerProtocol, StartMode
from offbeat.runtime.network.protocol.wire import pack, split_message
from offbeat.runtime.network.routes.resolve import make_incoming_route
from offbeat.runtime.network.transport import sockets
from offbeat.runtime.network.transport.limiter import count_inflight_bytes
from offbeat.runtime.run.lock import RunLock

MAX_NOTE_BYTES = 2**13  # from one peer between two polls, if it sends no values
TICK_S = 0.1  # however long the timeout is, so that a closed connection is noticed at once
MAX_HEARTBEAT_S = 0.5
FLUSH_S = 2.0  # for the last messages to be acknowledged
LINGER_MS = 200
CLOSED = "its connection was closed"


class LinkEvent(NamedTuple):
    """A link has come up, or has gone down for the reason ``why``."""

    node: int
    is_up: bool
    why: str = ""


class RejoiningProtocol(PeerProtocol):
    """The protocol of a process that has no file in which to count its incarnations."""

    def drop_link(self, node: int) -> None:
        """Take a link down without waiting for the timeout."""
        if self.neighbours[node].up:
            self._mark_down(self.neighbours[node])

    def _on_rival(self, neighbour: Neighbour, incarnation: int) -> None:
        """The news has come to this peer's address, so the rival is an earlier process."""
        if incarnation >= self.incarnation:
            for node in self.neighbours:
                self.drop_link(node)
            self._set_incarnation(incarnation + 1)


class PeerLinks:
    """Reliable, ordered and authenticated links. One other thread sends and receives on them.

    Args:
        peers: The names and addresses of all nodes.
        me: This one's index.
        bind: Where it listens.
        keys: The folder of keys, or None.
        settings: What all must agree on, one per line.
        timeout_s: The silence after which a link is down.
        max_item_bytes: The longest item of a message.
        on_input: Called when ``receive`` has something new.
        describe: Returns the reply to ``offbeat status``.
        read_endpoints: Returns where all nodes are now, if they can move.

    Attributes:
        is_established: Set it once a peer's other settings or keys are that peer's problem.
    """

    def __init__(
        self,
        peers: Sequence[PeerAddress],
        me: int,
        bind: str,
        keys: Path | None,
        settings: str,
        timeout_s: float,
        max_item_bytes: int,
        on_input: Callable[[], None],
        describe: Callable[[], dict[str, Any]],
        read_endpoints: Callable[[], Sequence[str]] | None = None,
    ) -> None:
        self._read_endpoints = read_endpoints
        self._on_input = on_input
        self._describe = describe
        liveness = Liveness(timeout_s / Liveness(1.0).down_after_s)
        liveness.tick_s = min(liveness.tick_s, TICK_S)
        liveness.heartbeat_s = min(liveness.heartbeat_s, MAX_HEARTBEAT_S)
        kinds = messages.make_peer_kinds(np.broadcast_to(np.uint8(0), max_item_bytes))
        others = [node for node in range(len(peers)) if node != me]
        self._protocol = RejoiningProtocol(
            hashlib.blake2b(settings.encode(), digest_size=8).hexdigest(),
            settings,
            me,
            [peer.name for peer in peers],
            others,
            kinds,
            liveness,
            incarnation=1,
            nonce=random.SystemRandom().randrange(1, MAX_NONCE),
            saved=False,
            joins=True,
            now_s=time.monotonic(),
            resend_s=sockets.PIECE_S,
            takes_whole=True,
        )
        with ExitStack() as stack:
            self._wake = stack.enter_context(closing(system.Wakeup()))
            self._route = make_incoming_route(bind, keys, peers[me].name)
            stack.callback(self._route.close)
            most_bytes = count_inflight_bytes(kinds)
            self._sockets = PeerSockets(peers, me, liveness, most_bytes, len(others), keys)
            stack.callback(self._sockets.close)
            self._sockets.open(self._protocol, self._route.endpoint, LINGER_MS)
            self._route.open(self._sockets.endpoint, RunLock(None), liveness.suspect_after_s)
            self._resources = stack.pop_all()
        self.is_established = False
        self._incoming: deque[LinkEvent | Envelope | Exception] = deque()
        self._outgoing: deque[tuple[Send, int]] = deque()
        self._rejections: deque[tuple[int, PeerError, int]] = deque()
        # A message that was meant for a link is dropped if that has had an event in the meantime.
        self._events_queued: Counter[int] = Counter()
        self._events_read: Counter[int] = Counter()
        self._end_s: float | None = None
        self._seen_bytes, self._transfer_s = 0, -math.inf
        self._key_reminder = Reminder()
        self._thread = threading.Thread(target=self._run, name="offbeat links", daemon=True)
        self._thread.start()

    @property
    def bytes_sent(self) -> int:
        """The size of all messages so far."""
        return self._protocol.bytes_out

    def find_last_transfer_s(self, now_s: float) -> float:
        """Return when more than notes last arrived. Call it several times a second."""
        before, self._seen_bytes = self._seen_bytes, self._protocol.bytes_in
        if self._seen_bytes - before > MAX_NOTE_BYTES * len(self._protocol.neighbours):
            self._transfer_s = now_s
        return self._transfer_s

    def send(self, sends: Iterable[Send]) -> None:
        """Queue messages, whose arrays are of uint8.

        A contiguous array is not copied, and must not change until its receiver has it. On a fast
        link, a message of up to ``wire.WHOLE_BYTES`` is not copied by the receiver either.
        """
        self._outgoing.extend([(send, self._events_read[send.to]) for send in sends])
        if self._outgoing:
            self._wake.set()

    def reject(self, node: int, error: PeerError) -> None:
        """Take the link to ``node`` down, because it has brought an invalid message."""
        self._rejections.append((node, error, self._events_read[node]))
        self._wake.set()

    def receive(self) -> Iterator[LinkEvent | Envelope]:
        """Yield what has arrived, or raise the error that has ended the thread."""
        while self._incoming:
            item = self._incoming.popleft()
            if isinstance(item, Exception):
                raise item
            if isinstance(item, LinkEvent):
                self._events_read[item.node] += 1
            yield item

    def close(self) -> None:
        """Deliver the queued messages, tell the peers, and close the sockets."""
        self._end_s = time.monotonic() + FLUSH_S
        self._wake.set()
        self._thread.join()
        self._resources.close()

    def _run(self) -> None:
        try:
            self._serve()
            self._protocol.leave(messages.Stage.LEFT, time.monotonic())
            self._sockets.send_outbox()
        except Exception as error:
            self._incoming.append(error)
            self._on_input()

    def _is_finished(self) -> bool:
        if self._end_s is None or self._outgoing:
            return False
        is_sending = any(one.link.pending for one in self._protocol.neighbours.values())
        return not is_sending or time.monotonic() > self._end_s

    def _serve(self) -> None:
        protocol = self._protocol
        tick_s = 0.0
        while not self._is_finished():
            self._sockets.drain(self._sockets.send_outbox)
            now_s = time.monotonic()
            if now_s >= tick_s:
                tick_s = now_s + protocol.liveness.tick_s
                if protocol.has_started:  # a link that goes down would drop its last messages
                    self._forward_inputs(now_s)
                self._check_connections(now_s)
                protocol.tick(now_s)
            if not protocol.has_started and (self.is_established or protocol.list_reachable(now_s)):
                protocol.begin(StartMode.JOIN, now_s)
            self._forward_inputs(now_s)
            while self._rejections:
                node, error, events = self._rejections.popleft()
                if events == self._events_queued[node]:
                    neighbour = protocol.neighbours[node]
                    protocol.record_offence(neighbour.address, neighbour, error)
                    self._forward_inputs(now_s)
            while self._outgoing:
                send, events = self._outgoing.popleft()
                if events == self._events_queued[send.to]:
                    fields = send.kind, send.number, send.items
                    protocol.send(Envelope(send.to, protocol.me, 0, 0, *fields), now_s)
            self._answer_requests()
            self._sockets.send_outbox()
            if protocol.error is not None:
                raise protocol.error
            self._sockets.wait(self._wake, tick_s - time.monotonic())

    def _forward_inputs(self, now_s: float) -> None:
        protocol = self._protocol
        for event, node in protocol.events:
            neighbour = protocol.neighbours[node]
            why = CLOSED
            if event == "down" and neighbour.fault:
                why, neighbour.fault = neighbour.fault, ""
            elif not protocol.has_heard(neighbour, now_s) and neighbour.is_active:
                why = f"it was silent for {protocol.liveness.down_after_s:g} s"
            if event == "down":  # queued messages are useless now, and TCP may retry for long
                self._sockets.reconnect(node, False)
            self._events_queued[node] += 1
            self._incoming.append(LinkEvent(node, event == "up", why))
        self._incoming.extend(protocol.inbox)
        if protocol.events or protocol.inbox:
            protocol.events, protocol.inbox = [], []
            self._on_input()

    def _check_connections(self, now_s: float) -> None:
        protocol = self._protocol
        self._sockets.tell(f"{protocol.name}: ")
        self._sockets.check()
        self._route.check()
        if self._read_endpoints and not all(one.up for one in protocol.neighbours.values()):
            self._sockets.follow_peers(self._read_endpoints())
        if self._sockets.authenticator is not None:
            for name in self._sockets.authenticator.revoked():
                text = f"the key of {name} is no longer authorised"
                log_event("key_revoked", text, WARNING, member=name)
        for node, event in self._sockets.probe(now_s, protocol.drop_link):
            name = protocol.neighbours[node].name
            if event is None:
                protocol.retransmit(node, now_s)
            elif event == zmq.EVENT_HANDSHAKE_FAILED_AUTH and not protocol.has_started:
                raise Refused(
                    f"{name} does not admit {protocol.name}, whose key is not authorised there. "
                    f"On {name}, run: offbeat keys authorize {protocol.name} KEY"
                )
            elif not self.is_established and self._key_reminder.due(now_s):
                text = f"the handshake with {name} fails. If it is running, check --keys on both."
                log_event("key_refused", text, WARNING, count=1, neighbour=name)

    def _answer_requests(self) -> None:
        protocol = self._protocol
        for request in protocol.requests:
            if request.kind == "ask":
                (reply,) = split_message("status", messages.Status(json.dumps(self._describe())))
                self._sockets.route(request.address, pack(reply, protocol.run, protocol.name, 0))
        protocol.requests.clear()
