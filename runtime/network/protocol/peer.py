"""One gossip peer's side of the protocol, as a state machine without sockets.

Stages. A peer moves forward through these, and reports its stage in every heartbeat:

* ``WAITING``, or ``WAITING_TO_RESTORE`` if it has a checkpoint: it looks for its neighbours.
* ``RUNNING``: its node trains.
* ``DONE``: its node has finished its steps. It stays until its neighbours are done, and a while
  longer for one that has failed, so that a restarted process can get the result.
* ``LEFT``: it was stopped, and responds to nothing.

Start modes. A waiting peer starts its node in one of four ways:

* ``START``: from the initial model, with its neighbours. It waits for all of them for ten minutes,
  and then for at least half.
* ``RESTORE``: from its checkpoint, with its neighbours.
* ``JOIN``: from its neighbours' models, because they are running without it. A neighbour that
  started with this peer *relies* on it, and so is not running without it. One that has no model
  yet does not count as running.
* ``OVER``: not at all, because its neighbours are done and the method lets no node join.

Links. Every ``heartbeat_s``, a peer tells each neighbour whether it hears it. A neighbour is
*reachable* if both hear each other. It is *up* if it is reachable and both nodes have started,
and goes *down* if it is silent, has left or has reset the link. The node gets an event for each.
A link also goes down for a *fault*: its data is not acknowledged, or it brings an invalid message.
After a stall, a large *probe* precedes each heartbeat on its connection, so the link stays down
while its path drops large packets. After repeated faults the neighbour is ignored for a time that
doubles with each.

Sessions. Each peer numbers its end of every link by its incarnation, a nonce of its process, and
how often the link was reset. A message carries the sender's session and the one it knows of the
receiver. Only if both are current does it belong to the link's reliable channel. A higher
session replaces older ones.

Names. Two processes may claim one name. The node is the process at its configured address: an
unknown process is answered at that address, and is accepted once it responds. A process elsewhere
is told over its own connection that the name is taken, and exits. A running process that learns
of a newer one exits. A waiting one that learns of another with its incarnation or a higher one
takes the next incarnation.
"""

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from enum import StrEnum
from logging import INFO, WARNING
from typing import Any, NamedTuple

from numpy.typing import NDArray

from offbeat.core import errors
from offbeat.core.errors import ConfigError, OldIncarnation, PeerError
from offbeat.core.logs import LogEvent
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.gossip.live.messages import Envelope
from offbeat.runtime.messaging.items import Item
from offbeat.runtime.network.protocol import messages, wire
from offbeat.runtime.network.protocol.channel import (
    WINDOW,
    WINDOW_BYTES,
    Full,
    ReliableChannel,
    describe_stall,
)
from offbeat.runtime.network.protocol.membership import GRAVE, MAX_OFFENCES, discount_stall
from offbeat.runtime.network.protocol.messages import Stage
from offbeat.runtime.network.protocol.mismatch import describe_mismatch
from offbeat.runtime.network.protocol.neighbour import (
    NO_SESSION,
    Neighbour,
    get_incarnation,
    get_process,
    make_first_session,
)
from offbeat.runtime.network.protocol.slot import PacedSender
from offbeat.runtime.network.protocol.wire import (
    MAX_NAME,
    Assembly,
    Buffer,
    Header,
    Received,
    pack,
    split_message,
)

MAX_INCARNATIONS = 2**16
MAX_DIFFERENCE_LENGTH = 500  # characters of a message about differing settings
HARMLESS = (OldIncarnation, errors.WrongRun)  # honest peers cause these too
WAIT_S = 600.0  # for neighbours that were never heard, before a run starts without them
DIFFER_S = 3.0  # for a neighbour with the same settings, after one with other settings appeared
LATE_S = 20.0  # that a finished peer stays for a neighbour that is being restarted
PROBE = messages.Config(" " * 10_000)  # longer than a jumbo frame; its receiver ignores it
MAX_IGNORED_TIMEOUTS = 32  # after a fault; faults are forgotten after twice as many without one


class StartMode(StrEnum):
    """How a waiting peer starts its node; see the module's docstring."""

    START = "start"
    RESTORE = "restore"
    JOIN = "join"
    OVER = "over"


class Request(NamedTuple):
    """A status request or driver command from a non-peer. Replies go to ``address``."""

    address: bytes
    node: str
    kind: str
    body: Any


def describe_difference(mine: Sequence[str], theirs: Sequence[str]) -> str:
    """Return how two peers' lines of settings differ."""
    only_mine = ", ".join(line for line in mine if line not in theirs) or "nothing"
    only_theirs = ", ".join(line for line in theirs if line not in mine) or "nothing"
    return f"here {only_mine}; there {only_theirs}"[:MAX_DIFFERENCE_LENGTH]


class PeerProtocol(PacedSender[Neighbour]):
    """The protocol state of one peer.

    Args:
        run: The run's identifier. Messages of other runs are rejected.
        text: The settings that all peers must share, one per line.
        me: This peer's index.
        names: The names of all nodes.
        neighbours: The indices of its neighbours.
        kinds: The valid messages.
        liveness: The timeouts.
        incarnation: How many times it was started before.
        nonce: A random number below ``MAX_NONCE`` that identifies this process.
        saved: Whether it has a checkpoint to resume from.
        joins: Whether the method allows a node to join running ones.
        now_s: The current time.
        resend_s: The retransmission timeout; None derives it from ``liveness``.
        takes_whole: Whether it accepts large messages that are not in pieces.

    Attributes:
        outbox: (neighbour, whether it is a heartbeat, frames) of the messages to send.
        replies: (address, frames) of replies to send over incoming connections.
        cuts: (address, reason) of the connections to close.
        notes: Entries to log.
        events: ("up" or "down", neighbour) to pass to the node.
        inbox: Received messages to pass to the node.
        notices: (neighbour, message) of the kinds ``messages.NOTICE_KINDS``.
        requests: Received requests from non-peers.
        counts: How often each kind of error and event occurred, for the status.
        room: Returns how many messages the connection to a neighbour can take.
        whole_to: The neighbours that get such messages while their links are fast.
        stall_s: ``Liveness.stall_s``. A transport that does not lose messages sets it.
    """

    def __init__(
        self,
        run: str,
        text: str,
        me: int,
        names: Sequence[str],
        neighbours: Sequence[int],
        kinds: Mapping[str, wire.Kind],
        liveness: Liveness,
        *,
        incarnation: int,
        nonce: int,
        saved: bool,
        joins: bool,
        now_s: float,
        resend_s: float | None = None,
        takes_whole: bool = False,
    ) -> None:
        self.run = run
        self._settings = text
        self.me = me
        self.name = names[me]
        self.liveness = liveness
        self._kinds = kinds
        self._may_join = joins
        self._nonce = nonce
        self._resend_s = resend_s or liveness.resend_s
        self.takes_whole = takes_whole
        self.whole_to: set[int] = set()
        self._reader = wire.Reader(run, kinds, takes_whole)
        self.stage = Stage.WAITING_TO_RESTORE if saved else Stage.WAITING
        self.round = 0
        self._heartbeats_sent = 0
        self.lacks_model = False  # whether it is joining and has no model yet
        self.bytes_in = self.bytes_out = 0  # of whole messages
        self.neighbours = {j: Neighbour(j, names[j], Assembly(kinds)) for j in sorted(neighbours)}
        self._by_name = {neighbour.name: neighbour for neighbour in self.neighbours.values()}
        self._created_s = self._checked_s = now_s
        self._finished_s = now_s
        self._differs: tuple[float, str] | None = None  # when and how another run's settings did
        self._repeated_s: dict[int, float] = {}  # when messages were last repeated, by neighbour
        self.outbox: list[tuple[int, bool, list[Buffer]]] = []
        self.room: Callable[[int], int] = lambda j: WINDOW
        self.stall_s = math.inf
        self.events: list[tuple[str, int]] = []
        self.replies: list[tuple[bytes, list[Buffer]]] = []
        self.inbox: list[Envelope] = []
        self.notices: list[tuple[int, Received]] = []
        self.requests: list[Request] = []
        self.cuts: list[tuple[bytes, str]] = []
        self.notes: list[LogEvent] = []
        self.counts: Counter[str] = Counter()
        self.error: errors.OffbeatError | None = None  # why the process must exit
        self._set_incarnation(incarnation)

    @property
    def has_started(self) -> bool:
        """Whether the node has started."""
        return self.stage >= Stage.RUNNING

    def _set_incarnation(self, incarnation: int) -> None:
        if incarnation >= MAX_INCARNATIONS:
            raise ConfigError(f"{self.name} was started {incarnation} times; give it a new name")
        self.incarnation = incarnation
        for neighbour in self.neighbours.values():
            neighbour.own_session = make_first_session(incarnation, self._nonce)
            self._reset_channel(neighbour)

    def _reset_channel(self, neighbour: Neighbour) -> None:
        """Replace the channel to ``neighbour``, and drop its undelivered messages."""
        neighbour.link = ReliableChannel(
            resend_s=self._resend_s,
            ack_s=self.liveness.tick_s,
            count_bytes=wire.Frames.count_bytes,
            window_bytes=WINDOW_BYTES,
        )
        neighbour.assembly = Assembly(self._kinds)
        neighbour.hears_me = False
        neighbour.next_heartbeat_s = -math.inf
        self.inbox = [envelope for envelope in self.inbox if envelope.frm != neighbour.number]

    # -- Called for the node ---------------------------------------------------------------------

    def list_reachable(self, now_s: float) -> list[Neighbour]:
        """Return the neighbours with which contact works in both directions."""
        return [
            neighbour
            for neighbour in self.neighbours.values()
            if self._is_reachable(neighbour, now_s)
        ]

    def choose_start_mode(self, now_s: float) -> StartMode | None:
        """Return how the node should start, or None to keep waiting."""
        reachable = self.list_reachable(now_s)
        running = [other for other in reachable if other.is_active and not other.lacks_model]
        is_expected = any(other.relies_on_me for other in running)
        if running and not is_expected:
            return self._choose_late_start(running)

        missing = len(self.neighbours) - len(reachable)
        if missing and (not reachable or now_s - self._created_s < WAIT_S):
            return None
        if self.stage == Stage.WAITING_TO_RESTORE:
            return StartMode.RESTORE
        if is_expected:
            return StartMode.START
        # Where others restore a run, or most neighbours are missing and might, it joins them later.
        others_restore = any(other.stage == Stage.WAITING_TO_RESTORE for other in reachable)
        if others_restore or missing > len(reachable):
            return None
        return StartMode.START

    def _choose_late_start(self, running: Sequence[Neighbour]) -> StartMode:
        """Return how to start when these neighbours are running without this peer."""
        if self._may_join:
            return StartMode.JOIN
        if all(neighbour.stage == Stage.DONE for neighbour in running):
            return StartMode.OVER
        raise ConfigError(
            f"{running[0].name} is in the middle of the run, and this method does not let "
            "a node rejoin. Stop all peers and start them again."
        )

    def begin(self, mode: StartMode, now_s: float) -> list[int]:
        """Enter the stage RUNNING, and return the neighbours that are up.

        A node in the mode START has all links open, so it gets a "down" event for each other one.
        """
        is_joining = mode == StartMode.JOIN
        for neighbour in self.neighbours.values():
            neighbour.up = not is_joining and self._starts_together(neighbour, now_s)
            neighbour.starting_session = neighbour.session if neighbour.up else NO_SESSION
            neighbour.next_heartbeat_s = -math.inf
            if mode == StartMode.START and not neighbour.up:
                self.events.append(("down", neighbour.number))
        self.stage = Stage.RUNNING
        self.lacks_model = is_joining
        if is_joining:
            self.inbox.clear()
        return [neighbour.number for neighbour in self.neighbours.values() if neighbour.up]

    def _starts_together(self, neighbour: Neighbour, now_s: float) -> bool:
        """Return whether ``neighbour`` starts with this waiting peer, or has just done so."""
        if not self._is_reachable(neighbour, now_s):
            return False
        if not self._may_join:  # such a method starts all nodes or none
            return True
        return neighbour.stage == self.stage or (neighbour.is_active and neighbour.relies_on_me)

    def send(self, envelope: Envelope, now_s: float) -> None:
        """Send a node's message, unless its receiver is down."""
        neighbour = self.neighbours[envelope.to]
        if not neighbour.up:
            self.counts["unsent"] += 1
            return
        if envelope.again:
            # Skip it while the link is busy, or a slow one would carry nothing else. A node repeats
            # all its messages at once, and the first of them must not hold back the others.
            if neighbour.link.pending and self._repeated_s.get(envelope.to) != now_s:
                return
            self._repeated_s[envelope.to] = now_s
        arrays = {str(k): item for k, item in enumerate(envelope.items) if item is not None}
        body = messages.GossipMessage(
            envelope.kind, envelope.number, envelope.serial, len(envelope.items)
        )
        # On a slow link, a long frame would outlast the timeout of its connection.
        may_be_whole = neighbour.link.is_fast and envelope.to in self.whole_to
        try:
            for part in split_message("said", body, arrays, may_be_whole):
                neighbour.link.send(part)
        except Full:
            fields = {"address": neighbour.name, "why": "full"}
            self.notes.append(
                LogEvent("cut", f"{neighbour.name} has stopped acknowledging messages", fields)
            )
            self._mark_down(neighbour)
            return
        self._flush(neighbour, now_s)

    def post_notice(
        self, number: int, kind: str, body: wire.Body, arrays: Mapping[str, NDArray] | None = None
    ) -> None:
        """Send a neighbour a message that is not retransmitted, even while this peer is waiting."""
        self._post(self.neighbours[number], split_message(kind, body, arrays)[0], 0)

    def leave(self, stage: Stage, now_s: float) -> None:
        """Tell all neighbours that this peer is now in the stage DONE or LEFT."""
        self.stage = stage
        self._finished_s = now_s
        for neighbour in self.neighbours.values():
            self._send_heartbeat(neighbour, now_s)

    def may_exit(self, now_s: float) -> bool:
        """Return whether this finished peer may exit, because no neighbour needs it."""
        grace_is_over = now_s >= self._finished_s + LATE_S
        for neighbour in self.neighbours.values():
            is_heard = self.has_heard(neighbour, now_s)
            if neighbour.stage not in (Stage.DONE, Stage.LEFT) and (is_heard or not grace_is_over):
                return False
            if neighbour.link.pending and is_heard and neighbour.stage != Stage.LEFT:
                return False
        return True

    # -- Incoming messages -----------------------------------------------------------------------

    def receive(
        self, address: bytes, node: str | None, frames: Sequence[Buffer], now_s: float
    ) -> int:
        """Handle one message, and return a penalty for its connection: 0 if it was valid.

        ``node`` is the name of the sender's key, "" if that was revoked, or None without keys.
        """
        try:
            self._dispatch(address, node, self._reader.read(frames), now_s)
        except PeerError as error:
            neighbour = self._by_name.get(node or "") or self._find_by_address(address)
            self.record_offence(address, neighbour, error)
            return 1 if isinstance(error, HARMLESS) else GRAVE
        return 0

    def record_offence(self, address: bytes, neighbour: Neighbour | None, error: PeerError) -> None:
        """Count an invalid message. Take its link down, and disconnect strangers."""
        self.counts[error.name] += 1
        if isinstance(error, HARMLESS):
            return
        who = neighbour.name if neighbour else "an unknown sender"
        fields = {"member": neighbour and neighbour.name, "reason": error.name, "why": str(error)}
        level = WARNING if neighbour is not None and neighbour.up else INFO
        # Every heartbeat may repeat the error.
        if neighbour is None or neighbour.offences % MAX_OFFENCES == 0:
            self.notes.append(LogEvent("rejected", f"{who}: {error.name}: {error}", fields, level))
        if neighbour is None:
            self.cuts.append((address, error.name))
            return
        neighbour.offences += 1
        if neighbour.offences % MAX_OFFENCES == 0:
            self.cuts.append((address, error.name))
        if neighbour.up or neighbour.offences % MAX_OFFENCES == 0:
            self._drop_for_fault(neighbour, f"it has sent an invalid message ({error})")

    def _drop_for_fault(self, neighbour: Neighbour, why: str) -> None:
        """Take a link down, so that its node does not wait for what will never come."""
        now_s, timeout_s = self._checked_s, self.liveness.down_after_s
        if now_s > neighbour.ignored_until_s + 2 * MAX_IGNORED_TIMEOUTS * timeout_s:
            neighbour.faults = 0
        timeouts = min(2**neighbour.faults // 2, MAX_IGNORED_TIMEOUTS)
        neighbour.faults += 1
        neighbour.fault, neighbour.ignored_until_s = why, now_s + timeouts * timeout_s
        if timeouts:
            neighbour.heard_s = -math.inf
        self._mark_down(neighbour)

    def _find_by_address(self, address: bytes) -> Neighbour | None:
        """Return the neighbour whose messages come from ``address``."""
        return next(
            (neighbour for neighbour in self.neighbours.values() if neighbour.address == address),
            None,
        )

    def _dispatch(self, address: bytes, node: str | None, message: Received, now_s: float) -> None:
        """Check a message's sender, run and session, and pass it to the handler of its kind."""
        head = message.head
        if node == "":
            self.cuts.append((address, f"the key of {head.node} is no longer authorised"))
            raise OldIncarnation(f"{head.node} may no longer take part")
        if node is not None and head.node != node:
            raise errors.WrongNode(f"{node} claims to be {head.node}")
        if head.kind in ("ask", "watch"):
            self.requests.append(Request(address, head.node, head.kind, message.body))
            return
        neighbour = self._by_name.get(head.node)
        if neighbour is None:
            raise errors.WrongNode(f"{head.node} is not a neighbour of {self.name}")
        if now_s < neighbour.ignored_until_s:
            return
        if head.kind == "config":
            self._on_config(neighbour, head, message.body, now_s)
            return
        if head.run != self.run:
            self._send_config(neighbour, now_s)
            raise errors.WrongRun(f"{neighbour.name} runs another experiment, {head.run}")
        is_new_session = head.incarnation != neighbour.session
        if is_new_session and not self._adopt_session(neighbour, address, head, now_s):
            return
        neighbour.address = address
        if head.kind == "beat":
            self._on_heartbeat(neighbour, message.body, head, now_s)
        elif head.kind in messages.NOTICE_KINDS and not self._may_join:
            self.notices.append((neighbour.number, message))
        elif head.kind in ("said", "piece") and head.sequence:
            self._on_node_message(neighbour, message, now_s)
        else:
            raise errors.BadHeader(f"a peer may not send this {head.kind} message")

    def _on_node_message(self, neighbour: Neighbour, message: Received, now_s: float) -> None:
        """Pass a message of the neighbour's node, or a piece of one, through the channel."""
        head = message.head
        if head.to != neighbour.own_session:
            raise OldIncarnation(f"{neighbour.name} addresses session {head.to}")
        if neighbour.stage == Stage.LEFT:
            raise OldIncarnation(f"{neighbour.name} has left")
        # The message implies what the neighbour's next heartbeat would report.
        neighbour.heard_s = now_s
        neighbour.excused = False
        neighbour.hears_me = True
        neighbour.stage = max(neighbour.stage, Stage.RUNNING)
        if not self.has_started:  # it sends to a waiting peer only if it started with it
            neighbour.relies_on_me = True
        self._update_link(neighbour, now_s)

        neighbour.link.acknowledge(head.acknowledged, now_s)
        nbytes = sum(array.nbytes for array in message.arrays.values() if array is not None)
        for delivered in neighbour.link.receive(head.sequence, message, now_s, nbytes):
            try:
                whole = neighbour.assembly.take(delivered)
                if whole is not None:
                    self._deliver(neighbour, whole)
            except PeerError as error:
                self.record_offence(neighbour.address, neighbour, error)
                if head.to != neighbour.own_session:  # the rest is of the link that is down now
                    break
        self._flush(neighbour, now_s)

    def _deliver(self, neighbour: Neighbour, message: Received) -> None:
        body = message.body
        head = message.head
        extra = [name for name in message.arrays if int(name) >= body.items]
        if extra:
            raise errors.BadArray(f"{body.what} has {body.items} items, and one called {extra[0]}")
        codecs = {header.name: header.codec for header in head.arrays}
        items: list[Item] = []
        for index in range(body.items):
            array = message.arrays.get(str(index))
            coded = array is not None and codecs[str(index)] == "coded"
            items.append(array.tobytes() if coded and array is not None else array)
        sender_incarnation = get_incarnation(head.incarnation)
        self.inbox.append(
            Envelope(
                self.me,
                neighbour.number,
                sender_incarnation,
                body.serial,
                body.what,
                body.number,
                tuple(items),
            )
        )

    def _adopt_session(
        self, neighbour: Neighbour, address: bytes, head: Header, now_s: float
    ) -> bool:
        """Adopt a new session of ``neighbour`` if it is genuine; return whether it was.

        Another process must first prove that it is at the neighbour's address, by responding to
        a heartbeat that is sent there.
        """
        session = head.incarnation
        is_other_process = get_process(session) != get_process(neighbour.session)
        if is_other_process and head.to != neighbour.own_session:
            self._challenge_process(neighbour, address, session, now_s)
            return False
        if session < neighbour.session:
            neighbour.next_heartbeat_s = -math.inf  # tell it the current session at once
            raise OldIncarnation(f"{neighbour.name} uses the old session {session}")
        if is_other_process:
            neighbour.previous_session = neighbour.session
            neighbour.starting_session = NO_SESSION
            neighbour.last_heartbeat = 0
        neighbour.session = session
        neighbour.stage = Stage.WAITING
        if neighbour.up:
            self._mark_down(neighbour)
        else:
            self._reset_channel(neighbour)
        return True

    def _challenge_process(
        self, neighbour: Neighbour, address: bytes, session: int, now_s: float
    ) -> None:
        """Ask an unknown process to prove that it is ``neighbour``; refuse it if that one lives."""
        self._send_heartbeat(neighbour, now_s, session)
        if get_process(session) != get_process(neighbour.rival_session):
            neighbour.rival_session = session
            neighbour.rival_since_s = now_s
        elif neighbour.heard_s > neighbour.rival_since_s + self.liveness.down_after_s:
            why = f"another process is connected as {neighbour.name}"
            self.notes.append(LogEvent("refused", f"{why}; a second one is refused", {"why": why}))
            (encoded,) = split_message("refusal", messages.Refusal(session, why, -1.0))
            self.replies.append((address, self._pack(neighbour, encoded, session)))

    def receive_refusal(self, number: int, frames: Sequence[Buffer]) -> None:
        """Handle a reply on the outgoing connection to ``number``: this peer's name is taken."""
        try:
            refusal = self._reader.read(frames).body
        except PeerError as error:
            self.counts[error.name] += 1
            return
        neighbour = self.neighbours[number]
        if isinstance(refusal, messages.Refusal) and refusal.nonce == neighbour.own_session:
            error_class = errors.Fenced if self.has_started else errors.Refused
            self.error = error_class(
                f"{neighbour.name} reports that {refusal.why}, and cannot reach this one. Stop one "
                "of them, or give it the name and address of another node."
            )

    def _on_heartbeat(
        self, neighbour: Neighbour, beat: messages.PeerHeartbeat, head: Header, now_s: float
    ) -> None:
        if beat.number <= neighbour.last_heartbeat:
            raise OldIncarnation(f"{neighbour.name} has sent a newer heartbeat")
        neighbour.last_heartbeat = beat.number
        for rival in (beat.known_session, beat.previous_session):
            if rival and get_process(rival) != get_process(neighbour.own_session):
                self._on_rival(neighbour, get_incarnation(rival))
        if head.to == neighbour.own_session and head.acknowledged:
            neighbour.link.acknowledge(head.acknowledged, now_s)
        neighbour.link.count_wait(now_s, 2 * self.liveness.heartbeat_s)
        neighbour.stage = beat.stage
        neighbour.relies_on_me = beat.relies_on_receiver
        neighbour.round = beat.round
        neighbour.lacks_model = beat.lacks_model
        neighbour.heard_s = now_s if beat.stage != Stage.LEFT else -math.inf
        neighbour.excused = False
        knows_session = beat.known_session == neighbour.own_session
        neighbour.hears_me = knows_session and beat.hears_receiver
        if neighbour.up and knows_session and not beat.hears_receiver:
            self._mark_down(neighbour)
        self._update_link(neighbour, now_s)

    def _on_rival(self, neighbour: Neighbour, incarnation: int) -> None:
        """Handle the news that ``neighbour`` knows another process with this peer's name."""
        if not self.has_started:
            if incarnation >= self.incarnation:
                self._set_incarnation(incarnation + 1)
        elif incarnation > self.incarnation:
            self.error = errors.Fenced(
                f"{neighbour.name} knows a newer process as {self.name}, so this one exits"
            )

    def _on_config(
        self, neighbour: Neighbour, head: Header, config: messages.Config, now_s: float
    ) -> None:
        """Record how the settings of ``neighbour`` differ from this peer's."""
        if head.run == self.run:
            return
        mine = self._settings.splitlines()
        theirs = config.text.splitlines()
        text = describe_difference(mine, theirs)
        reason = f"{neighbour.name} runs another experiment: {text}"
        # The first line has the version, which explains any other difference.
        versions = [lines[0].partition("offbeat ")[2] for lines in (mine, theirs) if lines]
        if len(versions) == 2 and all(versions) and versions[0] != versions[1]:
            text = reason = describe_mismatch(
                self.name, versions[0], neighbour.name, versions[1][:MAX_NAME]
            )
        if self._differs is None:
            self._differs = now_s, reason
            self.notes.append(LogEvent("differs", reason, {"why": text[:MAX_DIFFERENCE_LENGTH]}))

    # -- Timers and outgoing messages ------------------------------------------------------------

    def tick(self, now_s: float) -> None:
        """Detect failed neighbours, and send due heartbeats and retransmissions."""
        checked_s = self._checked_s
        self._checked_s = now_s
        discount_stall(self.neighbours.values(), checked_s, now_s, self.liveness)
        for neighbour in self.neighbours.values():
            if neighbour.up and neighbour.link.is_stalled(self.stall_s):
                why = describe_stall(neighbour.link.waited_s)
                text = f"the link to {neighbour.name} is down: {why}"
                self.notes.append(
                    LogEvent("cut", text, {"address": neighbour.name, "why": why}, WARNING)
                )
                self._drop_for_fault(neighbour, why)
                neighbour.needs_probe = True
            self._update_link(neighbour, now_s)
            self._flush(neighbour, now_s)
            if now_s >= neighbour.next_heartbeat_s:
                self._send_heartbeat(neighbour, now_s)
        if self._differs is not None and not self.has_started and self.is_isolated(now_s):
            since_s, difference = self._differs
            if now_s - since_s > DIFFER_S:
                self.error = ConfigError(difference)

    def retransmit(self, number: int, now_s: float) -> None:
        """Retransmit what was in flight to neighbour ``number``, whose connection was replaced."""
        neighbour = self.neighbours[number]
        neighbour.link.lost(now_s)
        self._flush(neighbour, now_s)

    def due_s(self) -> float:
        """Return when ``tick`` next has something to do."""
        latest_s = self._checked_s + self.liveness.heartbeat_s
        for neighbour in self.neighbours.values():
            latest_s = min(latest_s, neighbour.next_heartbeat_s, neighbour.link.due_s())
        return latest_s

    def has_heard(self, neighbour: Neighbour, now_s: float) -> bool:
        """Return whether a message from ``neighbour`` arrived recently."""
        return now_s - neighbour.heard_s <= self.liveness.down_after_s

    def is_isolated(self, now_s: float) -> bool:
        """Return whether it has neighbours, and all of them are silent without having finished."""
        accounted_for = [
            self.has_heard(neighbour, now_s) or neighbour.stage >= Stage.DONE
            for neighbour in self.neighbours.values()
        ]
        return bool(accounted_for) and not any(accounted_for)

    def _is_reachable(self, neighbour: Neighbour, now_s: float) -> bool:
        return neighbour.hears_me and self.has_heard(neighbour, now_s)

    def _update_link(self, neighbour: Neighbour, now_s: float) -> None:
        """Mark ``neighbour`` as up or down if that has changed."""
        if not self.has_started:
            return
        if neighbour.up and not self.has_heard(neighbour, now_s):
            if neighbour.stage != Stage.DONE:
                self._mark_down(neighbour)
        elif not neighbour.up and neighbour.is_active and self._is_reachable(neighbour, now_s):
            neighbour.up, neighbour.needs_probe = True, False
            self.events.append(("up", neighbour.number))

    def _mark_down(self, neighbour: Neighbour) -> None:
        """Reset the link to ``neighbour`` with a new session, and report it to a running node."""
        if neighbour.up and self.stage == Stage.RUNNING:
            self.events.append(("down", neighbour.number))
            self.counts["down"] += 1
        neighbour.up = False
        if self._may_join:  # otherwise its node keeps the link open, and waits
            neighbour.starting_session = NO_SESSION
        neighbour.own_session += 1
        self._reset_channel(neighbour)

    def _send_heartbeat(self, neighbour: Neighbour, now_s: float, to: int | None = None) -> None:
        """Send a heartbeat to ``neighbour``, or to the unknown session ``to`` at its address."""
        if to is None:
            is_waiting = not (self.has_started and neighbour.hears_me)
            neighbour.next_heartbeat_s = now_s + (
                self.liveness.tick_s if is_waiting else self.liveness.heartbeat_s
            )
            neighbour.link.owes(math.inf)  # the heartbeat carries the acknowledgement
        if neighbour.needs_probe:
            neighbour.next_heartbeat_s = now_s + self.liveness.down_after_s / 2
            probe = self._pack(neighbour, split_message("config", PROBE)[0], neighbour.session)
            self.outbox.append((neighbour.number, True, probe))
        self._heartbeats_sent += 1
        body = messages.PeerHeartbeat(
            number=self._heartbeats_sent,
            known_session=neighbour.session,
            previous_session=neighbour.previous_session,
            hears_receiver=self.has_heard(neighbour, now_s),
            stage=self.stage,
            relies_on_receiver=neighbour.is_relied_on,
            round=self.round,
            lacks_model=self.lacks_model,
        )
        (encoded,) = split_message("beat", body)
        self._post(neighbour, encoded, 0, to)

    def _send_config(self, neighbour: Neighbour, now_s: float) -> None:
        """Send this peer's settings, which differ from the neighbour's, once per heartbeat."""
        if now_s >= neighbour.next_config_s:
            neighbour.next_config_s = now_s + self.liveness.heartbeat_s
            encoded = split_message("config", messages.Config(self._settings))[0]
            self._post(neighbour, encoded, 0)

    def _flush(self, neighbour: Neighbour, now_s: float) -> None:
        for sequence, encoded in neighbour.link.pop_due(now_s, self.room(neighbour.number)):
            self._post(neighbour, encoded, sequence)
        if neighbour.link.open:
            self.held |= {neighbour}
        if neighbour.link.owes(now_s):
            self._send_heartbeat(neighbour, now_s)

    def _post(
        self, neighbour: Neighbour, encoded: wire.Frames, sequence: int, to: int | None = None
    ) -> None:
        frames = self._pack(neighbour, encoded, neighbour.session if to is None else to, sequence)
        self.outbox.append((neighbour.number, encoded.kind in ("beat", "vote"), frames))

    def _pack(
        self, neighbour: Neighbour, encoded: wire.Frames, to: int, sequence: int = 0
    ) -> list[Buffer]:
        return pack(
            encoded,
            self.run,
            self.name,
            neighbour.own_session,
            to,
            sequence,
            neighbour.link.acknowledged,
        )
