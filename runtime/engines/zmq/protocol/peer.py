"""One peer's side of the protocol: messages and time in, messages and events out.

It knows no socket.  ``runtime.on_zeromq.peer`` moves its bytes over ZeroMQ.

Sessions.  Each peer numbers its end of every link: first its incarnation, then a number drawn by
its process, then how often the link was given up.  A message carries the sender's session and the
one it knows of the addressee; only where both are the current ones it belongs to the link, whose
messages come once and in order (``runtime.protocol.channel``).  A higher session of the other end
replaces its older ones.

Beats.  Every peer tells every neighbour every ``heartbeat_s``: which session of it it knows, and
whether it hears it.  A neighbour is up where both hear each other, and down where it is silent,
has gone, or gives the link up.

Names.  Two processes may bear one name.  The node is the one at its address: a process that is not
known is answered there, and counts once it answers that.  One elsewhere is told over its own
connection that the name is another's, and ends.  Who hears that a younger process was there ends;
who hears of an older one of its own incarnation before it has begun takes the next.

Beginning.  A peer waits for its neighbours, and begins with them.  Where some run already, and do
not count on it from their start, it takes their models and joins them.  Who has no model itself yet
is no such neighbour.  Without a checkpoint a run begins with half of the neighbours at least.

Ending.  A peer that is done stays until its neighbours are.  For one that is gone it stays a while:
who comes back then learns from it that the run is over, and what came of it.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from offbeat.core import errors
from offbeat.core.errors import ConfigError, OldIncarnation, PeerError
from offbeat.core.logs import Note
from offbeat.runtime.engines.zmq.protocol import messages as say
from offbeat.runtime.engines.zmq.protocol import wire
from offbeat.runtime.engines.zmq.protocol.channel import WINDOW, Full, ReliableChannel
from offbeat.runtime.engines.zmq.protocol.messages import DONE, GATHERING, LEFT, RUNNING, SAVED
from offbeat.runtime.engines.zmq.protocol.mismatch import describe_mismatch
from offbeat.runtime.engines.zmq.protocol.roster import GRAVE, MOST_OFFENCES, excuse
from offbeat.runtime.engines.zmq.protocol.slot import (
    PROCESS,
    RESETS,
    Fed,
    Neighbour,
    incarnation,
    process,
)
from offbeat.runtime.engines.zmq.protocol.wire import (
    MOST_NAME,
    Assembly,
    Buffer,
    Header,
    Received,
    pack,
    parcels,
)
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.gossip.messages import Envelope
from offbeat.runtime.gossip.node.channels import Item

MOST_INCARNATIONS = 2**16
MOST_SAID = 500  # characters of what differs
HARMLESS = (OldIncarnation, errors.WrongRun)  # what honest nodes cause, too
WAIT_S = 600.0  # for neighbours that were never heard, before a run begins without them
DIFFER_S = 3.0  # for a neighbour of the same run to be heard, where another's run differs
LATE_S = 20.0  # that a peer which is done stays for a neighbour that is being started again
START, RESTORE, JOIN, OVER = "start", "restore", "join", "over"


class Request(NamedTuple):
    """What somebody who is no peer asks; answers go to its address."""

    address: bytes
    node: str
    kind: str
    body: Any


class PeerProtocol(Fed):
    """One peer among its neighbours.

    Args:
        run: what all its peers call it; messages of other runs are refused.
        text: what the run depends on, as lines that can be compared.
        me: its number.
        names: of all nodes.
        neighbours: their numbers.
        kinds: see ``spoken``.
        liveness: times.
        incarnation: how often it was started before.
        nonce: of its process, below ``PROCESS``.
        saved: whether it has a checkpoint to go on from.
        joins: whether a node can join others that run.
        now_s: the time.
        resend_s: see ``ReliableChannel``; short where messages get lost without a ``lost``.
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
        self.run, self._text, self.me, self.name = run, text, me, names[me]
        self.liveness, self._kinds, self._joins = liveness, kinds, joins
        self._nonce = nonce
        self._resend_s = resend_s or liveness.resend_s
        self._reader = wire.Reader(run, kinds)
        self.standing = SAVED if saved else GATHERING
        self.round = self._beats = 0
        self.blank = False  # it joins, and has no model yet
        self.bytes_in = self.bytes_out = 0  # of whole messages
        self.neighbours = {
            j: Neighbour(j, names[j], 0, Assembly(kinds)) for j in sorted(neighbours)
        }
        self._by_name = {n.name: n for n in self.neighbours.values()}
        self._began_s = self._looked_s = now_s
        self._left_s = now_s  # when it was done
        self._differs: tuple[float, str] | None = None  # when another run was heard of, and how
        self.outbox: list[tuple[int, bool, list[Any]]] = []  # neighbour, is it a beat?, frames
        self.room: Callable[[int], int] = lambda j: WINDOW  # on the way to a neighbour, for so many
        self.events: list[tuple[str, int]] = []  # "down" or "up" and who, for the node
        self.answers: list[tuple[bytes, list[Any]]] = []  # address, frames for who speaks from it
        self.mail: list[Envelope] = []  # for the node
        self.requests: list[Request] = []
        self.cuts: list[tuple[bytes, str]] = []  # addresses to be cut off, and why
        self.notes: list[Note] = []  # for the log
        self.counts: Counter[str] = Counter()
        self.fate: errors.OffbeatError | None = None
        self._become(incarnation)

    @property
    def begun(self) -> bool:
        """Whether the node exists."""
        return self.standing >= RUNNING

    def _become(self, incarnation: int) -> None:
        if incarnation >= MOST_INCARNATIONS:
            raise ConfigError(f"{self.name} was started {incarnation} times; give it a new name")
        self.incarnation = incarnation
        for n in self.neighbours.values():
            n.mine = (incarnation * PROCESS + self._nonce) * RESETS
            self._renew(n)

    def _renew(self, n: Neighbour) -> None:
        """A new link to ``n``."""
        n.link = ReliableChannel(resend_s=self._resend_s, ack_s=self.liveness.tick_s)
        n.assembly = Assembly(self._kinds)
        n.knows = False
        n.beat_s = -np.inf
        self.mail = [parcel for parcel in self.mail if parcel.frm != n.number]

    # -- What the node does ----------------------------------------------------------------------

    def here(self, now_s: float) -> list[Neighbour]:
        """The neighbours that hear this peer, and are heard."""
        return [n for n in self.neighbours.values() if self._mutual(n, now_s)]

    def decide(self, now_s: float) -> str | None:
        """How the node is to begin, if it is not ``OVER`` already; None: not yet."""
        here = self.here(now_s)
        running = [n for n in here if n.standing in (RUNNING, DONE) and not n.blank]
        counted_on = any(n.counts for n in running)
        if running and not counted_on:
            if not self._joins and all(n.standing == DONE for n in running):
                return OVER
            if not self._joins:
                raise ConfigError(
                    f"{running[0].name} is in the middle of the run, and this method cannot take "
                    "a node back; stop all peers and start them again"
                )
            return JOIN
        waits = [n for n in self.neighbours.values() if n not in here]
        if waits and (now_s - self._began_s < WAIT_S or not here):
            return None
        if self.standing == SAVED:
            return RESTORE
        few = len(waits) > len(here)  # others may have a checkpoint
        if (few or any(n.standing == SAVED for n in here)) and not counted_on:
            return None
        return START

    def begin(self, how: str, now_s: float) -> list[int]:
        """The node begins; answers the neighbours that are up.

        To a node that starts all links are open, so it must hear of those that are down.
        """
        alike, self.standing, self.blank = self.standing, RUNNING, how == JOIN
        for n in self.neighbours.values():
            begins = n.standing == alike or (n.standing in (RUNNING, DONE) and n.counts)
            n.up = how != JOIN and begins and self._mutual(n, now_s)
            n.since = n.theirs if n.up else 0
            n.beat_s = -np.inf
            if how == START and not n.up:
                self.events.append(("down", n.number))
        if how == JOIN:
            self.mail.clear()
        return [n.number for n in self.neighbours.values() if n.up]

    def send(self, parcel: Envelope, now_s: float) -> None:
        """Have a node's message on its way; to one that is down nothing is sent."""
        n = self.neighbours[parcel.to]
        if not n.up:
            self.counts["unsent"] += 1
            return
        if parcel.again and n.link.pending:
            return  # else a slow line would carry nothing but repetitions
        arrays = {str(k): item for k, item in enumerate(parcel.items) if item is not None}
        body = say.Said(parcel.kind, parcel.number, parcel.serial, len(parcel.items))
        try:
            for part in parcels("said", body, arrays):
                n.link.send(part)
        except Full:
            self.notes.append(
                Note("cut", f"{n.name} takes nothing any more", {"address": n.name, "why": "full"})
            )
            self._down(n)
            return
        self._flush(n, now_s)

    def leave(self, standing: int, now_s: float) -> None:
        """Tell all neighbours that this peer is done, or has left."""
        self.standing, self._left_s = standing, now_s
        for n in self.neighbours.values():
            self._beat(n, now_s)

    def finished(self, now_s: float) -> bool:
        """Whether nobody waits for this peer any more, once it is done."""
        late_s = self._left_s + LATE_S
        return all(
            n.standing in (DONE, LEFT) or (now_s >= late_s and not self.hears(n, now_s))
            for n in self.neighbours.values()
        ) and not any(
            n.link.pending and self.hears(n, now_s) and n.standing != LEFT
            for n in self.neighbours.values()
        )

    # -- What comes in ---------------------------------------------------------------------------

    def receive(
        self, address: bytes, node: str | None, frames: Sequence[Buffer], now_s: float
    ) -> int:
        """A message; ``node`` is who it is from, where a key says so.

        Answers how much it speaks against its connection: 0 where it was of use.
        """
        try:
            self._take(address, node, self._reader.read(frames), now_s)
        except PeerError as error:
            n = self._by_name.get(node or "") or self.at(address)
            self.offence(address, n, error)
            return 1 if isinstance(error, HARMLESS) else GRAVE
        return 0

    def offence(self, address: bytes, n: Neighbour | None, error: PeerError) -> None:
        """Something that cannot be right; who keeps saying such things is cut off."""
        self.counts[error.name] += 1
        if isinstance(error, HARMLESS):
            return
        who = n.name if n else "somebody"
        fields = {"member": n and n.name, "reason": error.name, "why": str(error)}
        if n is None or n.offences % MOST_OFFENCES == 0:  # it may say so with every beat
            self.notes.append(Note("rejected", f"{who}: {error.name}: {error}", fields))
        if n is None:
            self.cuts.append((address, error.name))
            return
        n.offences += 1
        if n.offences % MOST_OFFENCES == 0:
            self.cuts.append((address, error.name))
            self._down(n)

    def at(self, address: bytes) -> Neighbour | None:
        """The neighbour that speaks from ``address``."""
        return next((n for n in self.neighbours.values() if n.address == address), None)

    def _take(self, address: bytes, node: str | None, message: Received, now_s: float) -> None:
        head = message.head
        if node == "":
            self.cuts.append((address, f"the key of {head.node} is not in the list any more"))
            raise OldIncarnation(f"{head.node} may not take part any more")
        if node is not None and head.node != node:
            raise errors.WrongNode(f"{node} says that it is {head.node}")
        if head.kind in ("ask", "watch"):
            self.requests.append(Request(address, head.node, head.kind, message.body))
            return
        n = self._by_name.get(head.node)
        if n is None:
            raise errors.WrongNode(f"{head.node} is no neighbour of {self.name}")
        if head.kind == "config":
            self._other(n, head, message.body, now_s)
            return
        if head.run != self.run:
            if now_s >= n.config_s:
                n.config_s = now_s + self.liveness.heartbeat_s
                self._post(n, parcels("config", say.Config(self._text))[0], 0)
            raise errors.WrongRun(f"{n.name} runs another experiment, {head.run}")
        if head.incarnation != n.theirs and not self._follows(n, address, head, now_s):
            return
        n.address = address
        if head.kind == "beat":
            self._heard(n, message.body, head, now_s)
            return
        if head.kind not in ("said", "piece") or not head.sequence:
            raise errors.BadHeader(f"a peer does not say {head.kind} like this")
        if head.to != n.mine:
            raise OldIncarnation(f"{n.name} speaks to session {head.to}")
        if n.standing == LEFT:
            raise OldIncarnation(f"{n.name} has left")
        n.heard_s, n.excused = now_s, False
        n.knows, n.standing = True, max(n.standing, RUNNING)
        n.counts = n.counts or not self.begun  # else it would send nothing yet
        self._see(n, now_s)
        n.link.acknowledge(head.acknowledged, now_s)
        for passed in n.link.receive(head.sequence, message, now_s):
            try:
                whole = n.assembly.take(passed)
                if whole is not None:
                    self._pass_on(n, whole)
            except PeerError as error:
                self.offence(address, n, error)
        self._flush(n, now_s)

    def _pass_on(self, n: Neighbour, message: Received) -> None:
        body, head = message.body, message.head
        extra = [name for name in message.arrays if int(name) >= body.items]
        if extra:
            raise errors.BadArray(f"{body.what} has {body.items} items, and one called {extra[0]}")
        codecs = {one.name: one.codec for one in head.arrays}
        items: list[Item] = []
        for place in range(body.items):
            array = message.arrays.get(str(place))
            coded = array is not None and codecs[str(place)] == "coded"
            items.append(array.tobytes() if coded and array is not None else array)
        born = incarnation(head.incarnation)
        self.mail.append(
            Envelope(self.me, n.number, born, body.serial, body.what, body.number, tuple(items))
        )

    def _follows(self, n: Neighbour, address: bytes, head: Header, now_s: float) -> bool:
        """Whether who speaks as ``n`` is it: a process at its address, which gave the link up."""
        session, other = head.incarnation, process(head.incarnation) != process(n.theirs)
        if other and head.to != n.mine:
            self._beat(n, now_s, session)
            if process(session) != process(n.rival):
                n.rival, n.rival_s = session, now_s
            elif n.heard_s > n.rival_s + self.liveness.down_after_s:  # the other one lives
                why = f"another process is here as {n.name}"
                self.notes.append(Note("refused", f"{why}; one elsewhere is refused", {"why": why}))
                (parcel,) = parcels("refusal", say.Refusal(session, why, -1.0))
                self.answers.append((address, self._packed(n, parcel, session)))
            return False
        if session < n.theirs:
            n.beat_s = -np.inf  # it is to know
            raise OldIncarnation(f"{n.name} speaks as session {session}")
        if other:
            n.before, n.since, n.beats = n.theirs, 0, 0
        n.theirs = session
        n.standing = GATHERING
        if n.up:
            self._down(n)
        else:
            self._renew(n)
        return True

    def refused(self, number: int, frames: Sequence[Buffer]) -> None:
        """What neighbour ``number`` answers over this peer's own connection: its name is taken."""
        try:
            refusal = self._reader.read(frames).body
        except PeerError as error:
            self.counts[error.name] += 1
            return
        n = self.neighbours[number]
        if isinstance(refusal, say.Refusal) and refusal.nonce == n.mine:
            self.fate = (errors.Fenced if self.begun else errors.Refused)(
                f"{refusal.why}, says {n.name}, which does not reach this one; end one of them, or "
                "give it the name and address of another node"
            )

    def _heard(self, n: Neighbour, beat: say.Beat, head: Header, now_s: float) -> None:
        if beat.number <= n.beats:
            raise OldIncarnation(f"{n.name} said more since")
        n.beats = beat.number
        for rival in (beat.known, beat.before):
            if rival and process(rival) != process(n.mine):
                self._rival(n, incarnation(rival))
        if head.to == n.mine and head.acknowledged:
            n.link.acknowledge(head.acknowledged, now_s)
        n.standing, n.counts, n.round = beat.standing, beat.counts, beat.round
        n.blank = beat.blank
        n.heard_s, n.excused = now_s if beat.standing != LEFT else -np.inf, False
        n.knows = beat.hears and beat.known == n.mine
        if n.up and not n.knows and beat.known == n.mine:
            self._down(n)  # it hears this peer no more
        self._see(n, now_s)

    def _rival(self, n: Neighbour, theirs: int) -> None:
        """``n`` knows another process of this name."""
        if not self.begun:
            if theirs >= self.incarnation:
                self._become(theirs + 1)
        elif theirs > self.incarnation:
            self.fate = errors.Fenced(
                f"{n.name} knows a younger process as {self.name}; this one ends"
            )

    def _other(self, n: Neighbour, head: Header, config: say.Config, now_s: float) -> None:
        """``n`` runs something else."""
        if head.run == self.run:
            return
        mine, theirs = self._text.splitlines(), config.text.splitlines()
        here = [line for line in mine if line not in theirs]
        there = [line for line in theirs if line not in mine]
        text = f"here {', '.join(here) or 'nothing'}; there {', '.join(there) or 'nothing'}"
        reason = f"{n.name} runs another experiment: {text[:MOST_SAID]}"
        # The first line has the version, which explains any other difference.
        versions = [lines[0].partition("offbeat ")[2] for lines in (mine, theirs) if lines]
        if len(versions) == 2 and all(versions) and versions[0] != versions[1]:
            text = reason = describe_mismatch(
                self.name, versions[0], n.name, versions[1][:MOST_NAME]
            )
        if self._differs is None:
            self._differs = now_s, reason
            self.notes.append(Note("differs", self._differs[1], {"why": text[:MOST_SAID]}))

    # -- Time and what goes out ------------------------------------------------------------------

    def tick(self, now_s: float) -> None:
        """Let time pass."""
        looked_s, self._looked_s = self._looked_s, now_s
        excuse(self.neighbours.values(), looked_s, now_s, self.liveness)
        for n in self.neighbours.values():
            self._see(n, now_s)
            self._flush(n, now_s)
            if now_s >= n.beat_s:
                self._beat(n, now_s)
        if self._differs is not None and not self.begun and self.alone(now_s):
            since_s, difference = self._differs
            if now_s - since_s > DIFFER_S:
                self.fate = ConfigError(difference)

    def lost(self, number: int, now_s: float) -> None:
        """The connection to a neighbour is a new one: what was on its way may be lost."""
        n = self.neighbours[number]
        n.link.lost(now_s)
        self._flush(n, now_s)

    def due_s(self) -> float:
        """When ``tick`` has something to do, if nothing comes before."""
        most_s = self._looked_s + self.liveness.heartbeat_s
        return min([most_s, *(min(n.beat_s, n.link.due_s()) for n in self.neighbours.values())])

    def hears(self, n: Neighbour, now_s: float) -> bool:
        """Whether ``n`` was heard lately."""
        return now_s - n.heard_s <= self.liveness.down_after_s

    def alone(self, now_s: float) -> bool:
        """Whether it has neighbours, hears none, and none has said that it is done or leaves."""
        here = [self.hears(n, now_s) or n.standing >= DONE for n in self.neighbours.values()]
        return bool(here) and not any(here)

    def _mutual(self, n: Neighbour, now_s: float) -> bool:
        return n.knows and self.hears(n, now_s)

    def _see(self, n: Neighbour, now_s: float) -> None:
        """Whether ``n`` has come up or gone down."""
        if not self.begun:
            return
        if n.up and not self.hears(n, now_s):
            if n.standing != DONE:
                self._down(n)
        elif not n.up and self._mutual(n, now_s) and n.standing in (RUNNING, DONE):
            n.up = True
            self.events.append(("up", n.number))

    def _down(self, n: Neighbour) -> None:
        if n.up and self.begun and self.standing < DONE:  # then nothing can change any more
            self.events.append(("down", n.number))
            self.counts["down"] += 1
        n.up, n.since = False, 0
        n.mine += 1
        self._renew(n)

    def _beat(self, n: Neighbour, now_s: float, to: int | None = None) -> None:
        """Say that this peer lives, to ``n`` or session ``to``, which may be at its address."""
        if to is None:
            often = not (self.begun and n.knows)  # somebody waits
            n.beat_s = now_s + (self.liveness.tick_s if often else self.liveness.heartbeat_s)
            n.link.owes(np.inf)  # the beat says it
        self._beats += 1
        counts = bool(n.since) and process(n.since) == process(n.theirs)
        place = self.standing, counts, self.round, self.blank
        body = say.Beat(self._beats, n.theirs, n.before, self.hears(n, now_s), *place)
        (parcel,) = parcels("beat", body)
        self._post(n, parcel, 0, to)

    def _flush(self, n: Neighbour, now_s: float) -> None:
        for sequence, parcel in n.link.out(now_s, self.room(n.number)):
            self._post(n, parcel, sequence)
        if n.link.open:
            self.held |= {n}
        if n.link.owes(now_s):
            self._beat(n, now_s)

    def _post(self, n: Neighbour, parcel: Any, sequence: int, to: int | None = None) -> None:
        frames = self._packed(n, parcel, n.theirs if to is None else to, sequence)
        self.outbox.append((n.number, parcel.kind == "beat", frames))

    def _packed(self, n: Neighbour, parcel: Any, to: int, sequence: int = 0) -> list[Any]:
        return pack(parcel, self.run, self.name, n.mine, to, sequence, n.link.acknowledged)
