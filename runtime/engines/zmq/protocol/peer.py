"""One gossip peer's side of the protocol, as a state machine without sockets.

Sessions. Each peer numbers its end of every link by its incarnation, a nonce of its process, and
how often the link was reset. A message carries the sender's session and the one it knows of the
receiver. Only if both are current does it belong to the link's reliable channel. A higher
session replaces older ones.

Heartbeats. Every ``heartbeat_s``, a peer tells each neighbour which of its sessions it knows and
whether it hears it. A neighbour is up if both hear each other, and down if it is silent, has
left or has reset the link.

Names. Two processes may claim one name. The node is the process at its configured address: an
unknown process is answered at that address, and counts once it responds. A process elsewhere is
told over its own connection that the name is taken, and exits. A running process that learns of
a newer one exits. One that has not begun, and learns of another with its incarnation or a higher
one, takes the next incarnation.

Starting. A peer waits for its neighbours and starts with them. If some are already running and
have not relied on it from their start, it joins by taking their models; a neighbour that has no
model yet does not count as running. Without a checkpoint, a run starts with at least half of the
neighbours.

Ending. A peer that is done stays until its neighbours are done. It stays a while longer for one
that has failed, so that a restarted process can learn that the run is over and get the result.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.core import errors
from offbeat.core.errors import ConfigError, OldIncarnation, PeerError
from offbeat.core.logs import LogEvent
from offbeat.runtime.engines.zmq.protocol import messages, wire
from offbeat.runtime.engines.zmq.protocol.channel import WINDOW, Full, ReliableChannel
from offbeat.runtime.engines.zmq.protocol.membership import GRAVE, MAX_OFFENCES, discount_stall
from offbeat.runtime.engines.zmq.protocol.messages import DONE, GATHERING, LEFT, RUNNING, SAVED
from offbeat.runtime.engines.zmq.protocol.mismatch import describe_mismatch
from offbeat.runtime.engines.zmq.protocol.slot import (
    PROCESS,
    RESETS,
    Neighbour,
    PacedSender,
    incarnation,
    process,
)
from offbeat.runtime.engines.zmq.protocol.wire import (
    MAX_NAME,
    Assembly,
    Buffer,
    Header,
    Received,
    pack,
    split_message,
)
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.gossip.messages import Envelope
from offbeat.runtime.gossip.node.items import Item

MAX_INCARNATIONS = 2**16
MAX_DIFFERENCE_LENGTH = 500  # characters of a message about differing settings
HARMLESS = (OldIncarnation, errors.WrongRun)  # honest peers cause these too
WAIT_S = 600.0  # for neighbours that were never heard, before a run starts without them
DIFFER_S = 3.0  # for a neighbour with the same settings, after one with other settings appeared
LATE_S = 20.0  # that a finished peer stays for a neighbour that is being restarted

# The ways in which a node can begin.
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
        nonce: A random number below ``PROCESS`` that identifies this process.
        saved: Whether it has a checkpoint to resume from.
        joins: Whether the method allows a node to join running ones.
        now_s: The current time.
        resend_s: The retransmission timeout; None derives it from ``liveness``.

    Attributes:
        outbox: (neighbour, whether it is a heartbeat, frames) of the messages to send.
        replies: (address, frames) of replies to send over incoming connections.
        cuts: (address, reason) of the connections to close.
        notes: Entries to log.
        events: ("up" or "down", neighbour) to pass to the node.
        inbox: Received messages to pass to the node.
        notices: (neighbour, message) of the kinds ``messages.NOTICE_KINDS``.
        requests: Received requests from non-peers.
        room: Returns how many messages the connection to a neighbour can take.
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
        self._reader = wire.Reader(run, kinds)
        self.standing = SAVED if saved else GATHERING
        self.round = self._beats = 0
        self.blank = False  # whether it is joining and has no model yet
        self.bytes_in = self.bytes_out = 0  # of whole messages
        self.neighbours = {
            j: Neighbour(j, names[j], 0, Assembly(kinds)) for j in sorted(neighbours)
        }
        self._by_name = {neighbour.name: neighbour for neighbour in self.neighbours.values()}
        self._began_s = self._checked_s = now_s
        self._left_s = now_s  # when it finished
        self._differs: tuple[float, str] | None = None  # when and how another run's settings did
        self._repeated_s: dict[int, float] = {}  # when messages were last repeated, by neighbour
        self.outbox: list[tuple[int, bool, list[Buffer]]] = []
        self.room: Callable[[int], int] = lambda j: WINDOW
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
    def begun(self) -> bool:
        """Whether the node has started."""
        return self.standing >= RUNNING

    def _set_incarnation(self, incarnation: int) -> None:
        if incarnation >= MAX_INCARNATIONS:
            raise ConfigError(f"{self.name} was started {incarnation} times; give it a new name")
        self.incarnation = incarnation
        for neighbour in self.neighbours.values():
            neighbour.mine = (incarnation * PROCESS + self._nonce) * RESETS
            self._reset_channel(neighbour)

    def _reset_channel(self, neighbour: Neighbour) -> None:
        """Replace the channel to ``neighbour``, and drop its undelivered messages."""
        neighbour.link = ReliableChannel(resend_s=self._resend_s, ack_s=self.liveness.tick_s)
        neighbour.assembly = Assembly(self._kinds)
        neighbour.knows = False
        neighbour.beat_s = -np.inf
        self.inbox = [envelope for envelope in self.inbox if envelope.frm != neighbour.number]

    # -- Called for the node ---------------------------------------------------------------------

    def here(self, now_s: float) -> list[Neighbour]:
        """Return the neighbours with which contact works in both directions."""
        return [
            neighbour
            for neighbour in self.neighbours.values()
            if self._is_reachable(neighbour, now_s)
        ]

    def decide(self, now_s: float) -> str | None:
        """Return how the node should begin: START, RESTORE, JOIN or OVER; None to keep waiting."""
        reachable = self.here(now_s)
        running = [
            neighbour
            for neighbour in reachable
            if neighbour.standing in (RUNNING, DONE) and not neighbour.blank
        ]
        is_relied_on = any(neighbour.counts for neighbour in running)
        if running and not is_relied_on:
            if not self._may_join and all(neighbour.standing == DONE for neighbour in running):
                return OVER
            if not self._may_join:
                raise ConfigError(
                    f"{running[0].name} is in the middle of the run, and this method does not let "
                    "a node rejoin. Stop all peers and start them again."
                )
            return JOIN
        missing = [
            neighbour for neighbour in self.neighbours.values() if neighbour not in reachable
        ]
        if missing and (now_s - self._began_s < WAIT_S or not reachable):
            return None
        if self.standing == SAVED:
            return RESTORE
        is_minority = len(missing) > len(reachable)  # the missing ones may have checkpoints
        if (
            is_minority or any(neighbour.standing == SAVED for neighbour in reachable)
        ) and not is_relied_on:
            return None
        return START

    def begin(self, how: str, now_s: float) -> list[int]:
        """Mark the node as running, and return the neighbours that are up.

        A node that starts has all links open, so it gets a "down" event for each of the others.
        """
        previous_stage = self.standing
        self.standing = RUNNING
        self.blank = how == JOIN
        for neighbour in self.neighbours.values():
            begins = neighbour.standing == previous_stage or (
                neighbour.standing in (RUNNING, DONE) and neighbour.counts
            )
            begins = begins or not self._may_join
            neighbour.up = how != JOIN and begins and self._is_reachable(neighbour, now_s)
            neighbour.since = neighbour.theirs if neighbour.up else 0
            neighbour.beat_s = -np.inf
            if how == START and not neighbour.up:
                self.events.append(("down", neighbour.number))
        if how == JOIN:
            self.inbox.clear()
        return [neighbour.number for neighbour in self.neighbours.values() if neighbour.up]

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
        try:
            for part in split_message("said", body, arrays):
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
        """Send a neighbour a message that is not retransmitted, even before the node has begun."""
        self._post(self.neighbours[number], split_message(kind, body, arrays)[0], 0)

    def leave(self, stage: int, now_s: float) -> None:
        """Tell all neighbours that this peer is now in the stage DONE or LEFT."""
        self.standing = stage
        self._left_s = now_s
        for neighbour in self.neighbours.values():
            self._send_heartbeat(neighbour, now_s)

    def finished(self, now_s: float) -> bool:
        """Return whether this finished peer may exit, because no neighbour needs it."""
        grace_is_over = now_s >= self._left_s + LATE_S
        for neighbour in self.neighbours.values():
            is_heard = self.hears(neighbour, now_s)
            if neighbour.standing not in (DONE, LEFT) and (is_heard or not grace_is_over):
                return False
            if neighbour.link.pending and is_heard and neighbour.standing != LEFT:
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
            neighbour = self._by_name.get(node or "") or self.at(address)
            self.offence(address, neighbour, error)
            return 1 if isinstance(error, HARMLESS) else GRAVE
        return 0

    def offence(self, address: bytes, neighbour: Neighbour | None, error: PeerError) -> None:
        """Count an invalid message. Disconnect strangers and repeat offenders."""
        self.counts[error.name] += 1
        if isinstance(error, HARMLESS):
            return
        who = neighbour.name if neighbour else "an unknown sender"
        fields = {"member": neighbour and neighbour.name, "reason": error.name, "why": str(error)}
        # Every heartbeat may repeat the error.
        if neighbour is None or neighbour.offences % MAX_OFFENCES == 0:
            self.notes.append(LogEvent("rejected", f"{who}: {error.name}: {error}", fields))
        if neighbour is None:
            self.cuts.append((address, error.name))
            return
        neighbour.offences += 1
        if neighbour.offences % MAX_OFFENCES == 0:
            self.cuts.append((address, error.name))
            self._mark_down(neighbour)

    def at(self, address: bytes) -> Neighbour | None:
        """Return the neighbour whose messages come from ``address``."""
        return next(
            (neighbour for neighbour in self.neighbours.values() if neighbour.address == address),
            None,
        )

    def _dispatch(self, address: bytes, node: str | None, message: Received, now_s: float) -> None:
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
        if head.kind == "config":
            self._on_config(neighbour, head, message.body, now_s)
            return
        if head.run != self.run:
            if now_s >= neighbour.config_s:
                neighbour.config_s = now_s + self.liveness.heartbeat_s
                self._post(
                    neighbour, split_message("config", messages.Config(self._settings))[0], 0
                )
            raise errors.WrongRun(f"{neighbour.name} runs another experiment, {head.run}")
        if head.incarnation != neighbour.theirs and not self._adopt_session(
            neighbour, address, head, now_s
        ):
            return
        neighbour.address = address
        if head.kind == "beat":
            self._on_heartbeat(neighbour, message.body, head, now_s)
            return
        if head.kind in messages.NOTICE_KINDS and not self._may_join:
            self.notices.append((neighbour.number, message))
            return
        if head.kind not in ("said", "piece") or not head.sequence:
            raise errors.BadHeader(f"a peer may not send this {head.kind} message")
        if head.to != neighbour.mine:
            raise OldIncarnation(f"{neighbour.name} addresses session {head.to}")
        if neighbour.standing == LEFT:
            raise OldIncarnation(f"{neighbour.name} has left")
        neighbour.heard_s = now_s
        neighbour.excused = False
        neighbour.knows, neighbour.standing = True, max(neighbour.standing, RUNNING)
        # It only sends to peers that it relies on.
        neighbour.counts = neighbour.counts or not self.begun
        self._update_link(neighbour, now_s)
        neighbour.link.acknowledge(head.acknowledged, now_s)
        for delivered in neighbour.link.receive(head.sequence, message, now_s):
            try:
                whole = neighbour.assembly.take(delivered)
                if whole is not None:
                    self._deliver(neighbour, whole)
            except PeerError as error:
                self.offence(address, neighbour, error)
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
        sender_incarnation = incarnation(head.incarnation)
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
        is_other_process = process(head.incarnation) != process(neighbour.theirs)
        if is_other_process and head.to != neighbour.mine:
            self._send_heartbeat(neighbour, now_s, session)
            if process(session) != process(neighbour.rival):
                neighbour.rival = session
                neighbour.rival_s = now_s
            elif neighbour.heard_s > neighbour.rival_s + self.liveness.down_after_s:
                # The known one is alive.
                why = f"another process is connected as {neighbour.name}"
                self.notes.append(
                    LogEvent("refused", f"{why}; a second one is refused", {"why": why})
                )
                (encoded,) = split_message("refusal", messages.Refusal(session, why, -1.0))
                self.replies.append((address, self._pack(neighbour, encoded, session)))
            return False
        if session < neighbour.theirs:
            neighbour.beat_s = -np.inf  # tell it the current session at once
            raise OldIncarnation(f"{neighbour.name} uses the old session {session}")
        if is_other_process:
            neighbour.before = neighbour.theirs
            neighbour.since = 0
            neighbour.beats = 0
        neighbour.theirs = session
        neighbour.standing = GATHERING
        if neighbour.up:
            self._mark_down(neighbour)
        else:
            self._reset_channel(neighbour)
        return True

    def refused(self, number: int, frames: Sequence[Buffer]) -> None:
        """Handle a reply on the outgoing connection to ``number``: this peer's name is taken."""
        try:
            refusal = self._reader.read(frames).body
        except PeerError as error:
            self.counts[error.name] += 1
            return
        neighbour = self.neighbours[number]
        if isinstance(refusal, messages.Refusal) and refusal.nonce == neighbour.mine:
            error_class = errors.Fenced if self.begun else errors.Refused
            self.error = error_class(
                f"{neighbour.name} reports that {refusal.why}, and cannot reach this one. Stop one "
                "of them, or give it the name and address of another node."
            )

    def _on_heartbeat(
        self, neighbour: Neighbour, beat: messages.PeerHeartbeat, head: Header, now_s: float
    ) -> None:
        if beat.number <= neighbour.beats:
            raise OldIncarnation(f"{neighbour.name} has sent a newer heartbeat")
        neighbour.beats = beat.number
        for rival in (beat.known, beat.before):
            if rival and process(rival) != process(neighbour.mine):
                self._on_rival(neighbour, incarnation(rival))
        if head.to == neighbour.mine and head.acknowledged:
            neighbour.link.acknowledge(head.acknowledged, now_s)
        neighbour.standing = beat.standing
        neighbour.counts = beat.counts
        neighbour.round = beat.round
        neighbour.blank = beat.blank
        neighbour.heard_s = now_s if beat.standing != LEFT else -np.inf
        neighbour.excused = False
        neighbour.knows = beat.hears and beat.known == neighbour.mine
        if neighbour.up and not neighbour.knows and beat.known == neighbour.mine:
            self._mark_down(neighbour)  # it no longer hears this peer
        self._update_link(neighbour, now_s)

    def _on_rival(self, neighbour: Neighbour, theirs: int) -> None:
        """Handle the news that ``neighbour`` knows another process with this peer's name."""
        if not self.begun:
            if theirs >= self.incarnation:
                self._set_incarnation(theirs + 1)
        elif theirs > self.incarnation:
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
        only_mine = ", ".join(line for line in mine if line not in theirs) or "nothing"
        only_theirs = ", ".join(line for line in theirs if line not in mine) or "nothing"
        text = f"here {only_mine}; there {only_theirs}"
        reason = f"{neighbour.name} runs another experiment: {text[:MAX_DIFFERENCE_LENGTH]}"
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
            self._update_link(neighbour, now_s)
            self._flush(neighbour, now_s)
            if now_s >= neighbour.beat_s:
                self._send_heartbeat(neighbour, now_s)
        if self._differs is not None and not self.begun and self.alone(now_s):
            since_s, difference = self._differs
            if now_s - since_s > DIFFER_S:
                self.error = ConfigError(difference)

    def lost(self, number: int, now_s: float) -> None:
        """Retransmit what was in flight to neighbour ``number``, whose connection was replaced."""
        neighbour = self.neighbours[number]
        neighbour.link.lost(now_s)
        self._flush(neighbour, now_s)

    def due_s(self) -> float:
        """Return when ``tick`` next has something to do."""
        latest_s = self._checked_s + self.liveness.heartbeat_s
        return min(
            [
                latest_s,
                *(
                    min(neighbour.beat_s, neighbour.link.due_s())
                    for neighbour in self.neighbours.values()
                ),
            ]
        )

    def hears(self, neighbour: Neighbour, now_s: float) -> bool:
        """Return whether a message from ``neighbour`` arrived recently."""
        return now_s - neighbour.heard_s <= self.liveness.down_after_s

    def alone(self, now_s: float) -> bool:
        """Return whether it has neighbours, and all of them are silent without having finished."""
        accounted_for = [
            self.hears(neighbour, now_s) or neighbour.standing >= DONE
            for neighbour in self.neighbours.values()
        ]
        return bool(accounted_for) and not any(accounted_for)

    def _is_reachable(self, neighbour: Neighbour, now_s: float) -> bool:
        return neighbour.knows and self.hears(neighbour, now_s)

    def _update_link(self, neighbour: Neighbour, now_s: float) -> None:
        """Mark ``neighbour`` as up or down if that has changed."""
        if not self.begun:
            return
        if neighbour.up and not self.hears(neighbour, now_s):
            if neighbour.standing != DONE:
                self._mark_down(neighbour)
        elif (
            not neighbour.up
            and self._is_reachable(neighbour, now_s)
            and neighbour.standing in (RUNNING, DONE)
        ):
            neighbour.up = True
            self.events.append(("up", neighbour.number))

    def _mark_down(self, neighbour: Neighbour) -> None:
        if neighbour.up and self.begun and self.standing < DONE:  # a finished node takes no events
            self.events.append(("down", neighbour.number))
            self.counts["down"] += 1
        neighbour.up = False
        if self._may_join:  # otherwise its node keeps the link open, and waits
            neighbour.since = 0
        neighbour.mine += 1
        self._reset_channel(neighbour)

    def _send_heartbeat(self, neighbour: Neighbour, now_s: float, to: int | None = None) -> None:
        """Send a heartbeat to ``neighbour``, or to the unknown session ``to`` at its address."""
        if to is None:
            is_waiting = not (self.begun and neighbour.knows)
            neighbour.beat_s = now_s + (
                self.liveness.tick_s if is_waiting else self.liveness.heartbeat_s
            )
            neighbour.link.owes(np.inf)  # the heartbeat carries the acknowledgement
        self._beats += 1
        body = messages.PeerHeartbeat(
            number=self._beats,
            known=neighbour.theirs,
            before=neighbour.before,
            hears=self.hears(neighbour, now_s),
            standing=self.standing,
            counts=bool(neighbour.since) and process(neighbour.since) == process(neighbour.theirs),
            round=self.round,
            blank=self.blank,
        )
        (encoded,) = split_message("beat", body)
        self._post(neighbour, encoded, 0, to)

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
        frames = self._pack(neighbour, encoded, neighbour.theirs if to is None else to, sequence)
        self.outbox.append((neighbour.number, encoded.kind in ("beat", "vote"), frames))

    def _pack(
        self, neighbour: Neighbour, encoded: wire.Frames, to: int, sequence: int = 0
    ) -> list[Buffer]:
        return pack(
            encoded, self.run, self.name, neighbour.mine, to, sequence, neighbour.link.acknowledged
        )
