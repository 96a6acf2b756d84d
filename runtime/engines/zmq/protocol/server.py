"""The server's side of the protocol: messages and time in, messages and events out.

It knows no socket.  ``runtime.on_zeromq.server`` moves its bytes over ZeroMQ, the tests over a
simulated network, and it is the same code that meets both.
"""

import json
import math
import zlib
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from logging import WARNING
from typing import Any

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from offbeat.core import errors, model_state, shapes
from offbeat.core.errors import PeerError
from offbeat.core.logs import Note
from offbeat.core.tensors import finite
from offbeat.runtime.compute.backend import ComputeEvent, JobFailed, ProcessLost, ProcessReady
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.engines.zmq.protocol import messages as say
from offbeat.runtime.engines.zmq.protocol import wire
from offbeat.runtime.engines.zmq.protocol.channel import Full, ReliableChannel
from offbeat.runtime.engines.zmq.protocol.mismatch import describe_mismatch
from offbeat.runtime.engines.zmq.protocol.roster import (
    GRAVE,
    MOST_OFFENCES,
    MOST_STRIKES,
    JobBook,
    Member,
    NotNow,
    Roster,
)
from offbeat.runtime.engines.zmq.protocol.slot import Fed
from offbeat.runtime.experiment.engines import Liveness

SERVER = "server"  # the name under which it speaks
MOST_SHOWN = 400  # workers in a status
MOST_WAITING = 1024  # processes that are told of the end, beside members
HARMLESS = (errors.OldIncarnation, errors.StaleJob, errors.NotFinite)  # honest ones do, too
NOT_FINITE = (
    "the server rejected this worker's update to the model of step {step}: it is not finite (NaN "
    "or infinity), and another worker repeats the job. Lower the learning rate or clip the "
    f"gradients; a worker is dismissed after {MOST_STRIKES} such updates in a row."
)
SAME_BATCHES = (
    "workers {one} and {other} sent identical updates, so they train on the same batches and one "
    "of them adds nothing. Give each worker its own data or data seed, for example from run.worker."
)


class ServerProtocol(Fed):
    """Server of one run.

    Args:
        run: its name; messages of other runs are refused.
        experiment: what workers are told to compute.
        kinds: what is spoken.
        slots: workers of the run.
        incarnation: of this server; above those of its predecessors on this run.
        liveness: times.
        package: the version of this package; workers with another are refused.
        resend_s: see ``ReliableChannel``; short where a standing connection can lose messages.
    """

    def __init__(
        self,
        run: str,
        experiment: str,
        kinds: Mapping[str, wire.Kind],
        slots: int,
        incarnation: int,
        liveness: Liveness,
        package: str,
        resend_s: float | None = None,
    ) -> None:
        self.run, self.incarnation, self.liveness = run, incarnation, liveness
        self.outbox: list[tuple[bytes, list[Any]]] = []  # address, frames for it
        self._experiment, self._kinds, self._package = experiment, kinds, package
        self._manifest, self._resend_s = say.manifest(kinds), resend_s or liveness.resend_s
        self._reader = wire.Reader(run, kinds)
        self._keeping = any(name.startswith(say.KEPT) for name in kinds["work"].arrays)
        self.roster, self.jobs = Roster(slots, liveness), JobBook[Job]()
        self.members = self.roster.members
        self._slots: list[Member | None] = [None] * slots  # who is ready
        self.events: list[ComputeEvent] = [
            ProcessLost(slot, "nobody has joined yet") for slot in range(slots)
        ]
        self.unsent: Callable[[bytes], int] = lambda address: 0  # bytes that wait there
        self.cuts: list[tuple[bytes, str]] = []  # addresses to be cut off, and why
        self.notes: list[Note] = []  # for the log
        self.counts: Counter[str] = Counter()
        self._over: say.Over | None = None
        self._waiting: deque[bytes] = deque(maxlen=MOST_WAITING)  # addresses of who may come back
        self._opinions: dict[Job, str] = {}  # whose result is to be checked
        self._newest = 0  # step of the newest order
        self.dim: int | None = None  # of the model of loops, where workers are such
        self.shapes = ""  # of its parameters; see ``runtime.base.shapes``
        self.frozen: model_state.Digests | None = None  # checksums of its frozen parameters,
        self.changing: set[str] = set()  # and those of them that loops update themselves
        self._first_updates: dict[tuple[int, int], int] = {}  # (step, checksum) -> worker
        self._rates_s = 0.0  # when rates were measured
        self._told_s, self._told = -math.inf, say.Status("")  # status
        self.bytes_in = self.bytes_out = 0  # of whole messages
        self._spent_s, self._staleness = 0.0, 0  # of all results

    # -- What the run asks for -------------------------------------------------------------------

    def submit(self, job: Job, now_s: float) -> None:
        """See ``ComputeBackend``; a job for a worker that is not here is forgotten."""
        member = self._slots[job.worker]
        if member is None:
            return
        self._newest = max(self._newest, job.step)
        self._opinions.pop(job, None)  # it is computed from the beginning
        self._give(member, job, now_s)

    def _give(self, member: Member, job: Job, now_s: float) -> None:
        number = self.jobs.assign(job, member)
        arrays: dict[str, NDArray] = {}
        if job.kept:
            arrays = {say.KEPT + name: row for name, row in job.kept.items()}
        if job.note:
            arrays |= {say.NOTE + name: value for name, value in job.note.items()}
        if member.last is not job.x or member.forgets:
            arrays["x"], member.last = job.x, job.x
            member.nbytes += job.x.nbytes
        body = number, job.shard, job.draw, job.steps, job.step  # as of a JobMessage, made faster
        self._tell(member, "work", body, now_s, arrays)

    def cancel(self, job: Job, now_s: float) -> None:
        self._opinions.pop(job, None)
        if (taken := self.jobs.cancel(job)) is not None:
            number, member = taken
            self._tell(member, "cancel", say.Cancel(number), now_s)

    def over(self, why: str, done: bool, now_s: float) -> None:
        """Tell everybody who was ever answered, and may come back, that there is nothing to do."""
        self._over = say.Over(why, done)
        for address in self._waiting:
            self._post(address, "over", self._over, 0)
        for member in list(self.members.values()):  # one that takes nothing is let go
            self._tell(member, "over", self._over, now_s)

    def diverged(self, why: str, now_s: float) -> None:
        """Tell the training loops that the run has diverged, so that none waits for a server."""
        for member in list(self.members.values()):
            self._notify(member, f"the run has diverged: {why}", now_s, diverged=True)

    def _notify(self, member: Member, text: str, now_s: float, diverged: bool = False) -> None:
        if member.takes_notices and self.members.get(member.node) is member:
            self._tell(member, "notice", say.Notice(text, diverged), now_s)

    def pending(self) -> int:
        """Messages that members have not acknowledged."""
        return sum(member.link.pending for member in self.members.values())

    def status(self, now_s: float) -> dict[str, Any]:
        """How the run is."""
        members = sorted(self.members.values(), key=lambda member: member.slot)
        rows = [s.row(suspected=self.roster.suspects(s, now_s)) for s in members[:MOST_SHOWN]]
        results, links = self.jobs.counts["accepted"], [member.link for member in members]
        alive = [s for s in members if s.ready and not self.roster.suspects(s, now_s)]
        totals = {"resends": sum(link.resends for link in links)}
        totals |= {"duplicates": sum(link.duplicates for link in links)}
        return totals | {
            **{"run": self.run, "incarnation": self.incarnation, "slots": self.roster.slots},
            **{"jobs": results, "out": len(self.jobs.outstanding), "step": self._newest},
            **{"spent_s": [self._spent_s, results], "staleness": [self._staleness, results]},
            **{"bytes_in": self.bytes_in, "bytes_out": self.bytes_out},
            **{"alive": len(alive), "taking_part": sum(bool(s.jobs) for s in alive)},
            **{"workers": rows, "counts": dict(self.counts)},
        }

    # -- What comes in ---------------------------------------------------------------------------

    def receive(
        self, address: bytes, node: str | None, frames: Sequence[wire.Buffer], now_s: float
    ) -> int:
        """A message from ``address``; ``node`` is who it is from, where a key says so.

        What is wrong with it is counted under the error's name, and costs who sent it, nobody else.
        Answers how much it speaks against its connection: 0 where it was of use.
        """
        try:
            message = self._reader.read(frames)
            self._take(address, node, message, now_s)
        except PeerError as error:
            self._offence(address, node, error, now_s)
            return 1 if isinstance(error, (*HARMLESS, errors.WrongRun)) else GRAVE
        return 0

    def _take(self, address: bytes, node: str | None, message: wire.Received, now_s: float) -> None:
        head = message.head
        if node == "":
            raise errors.WrongNode(f"the key of who says that it is {head.node} is not in the list")
        if node is not None and head.node != node:
            if head.kind == "hello":  # a mistake, more likely than a lie
                self.counts[errors.WrongNode.name] += 1
                names = f"its key is listed as {node}, and it says that it is {head.node}"
                refusal = NotNow(f"{names}; give it one name", None)
                self._refuse(address, node, message.body.nonce, refusal)
                return
            raise errors.WrongNode(f"{node} says that it is {head.node}")
        if head.kind == "hello":
            self._hello(address, head, message.body, now_s)
            return
        if head.kind == "ask":
            if why := self.roster.quarantined.get(node or ""):
                raise errors.WrongNode(why)
            if now_s >= self._told_s:  # who asks all the time takes nobody else's
                self._told_s = now_s + self.liveness.tick_s
                self._told = say.Status(json.dumps(self.status(now_s)))
            self._post(address, "status", self._told, 0)
            return
        if head.run != self.run:
            raise errors.BadHeader(f"a {head.kind} of a stranger")
        if head.to != self.incarnation:
            self._again(address, head)
            raise errors.OldIncarnation(f"{head.node} speaks to server incarnation {head.to}")
        try:
            member = self.roster.find(head.node, head.incarnation)
        except errors.OldIncarnation:
            self._again(address, head)
            raise
        self.roster.heard(member, now_s)
        if head.kind == "pulse" and head.sequence == 0:
            if head.acknowledged:  # of the connection that messages come over
                member.at(address, now_s)
                member.link.acknowledge(head.acknowledged, now_s)
                self._flush(member, now_s)
            return
        member.at(address, now_s)
        member.link.acknowledge(head.acknowledged, now_s)
        if head.sequence == 0:
            raise errors.BadHeader(f"a {head.kind} outside of the order")
        for passed in member.link.receive(head.sequence, message, now_s):
            self._pass_on(member, passed, now_s)
            if self.members.get(head.node) is not member:  # it is gone
                return
        if member.link.urgent:
            self._flush(member, now_s)

    def _pass_on(self, member: Member, message: wire.Received, now_s: float) -> None:
        """A message in its order; an error in one does not keep the next from being heard."""
        try:
            whole = member.assembly.take(message)
        except PeerError as error:  # where its next message begins, nobody knows
            self._shut_out(member, f"{member.node} is shut out: {error.name}: {error}")
            self.counts[error.name] += 1
            return
        if whole is None:
            return
        try:
            self._hear(member, whole, now_s)
        except PeerError as error:
            self._offence(member.address, member.node, error, now_s)

    def _hello(self, address: bytes, head: wire.Header, hello: say.Hello, now_s: float) -> None:
        if self._over is not None:
            self._post(address, "over", self._over, 0)
            return
        if address not in self._waiting:
            self._waiting.append(address)
        try:
            if hello.package != self._package:
                why = describe_mismatch("the worker", hello.package, "the server", self._package)
                raise NotNow(why, None)
            member = self.roster.hello(head.node, hello.nonce, now_s)
        except NotNow as refusal:
            self._refuse(address, head.node, hello.nonce, refusal)
            return
        if not member.address:
            ack_s = self.liveness.tick_s
            member.link = ReliableChannel(resend_s=self._resend_s, ack_s=ack_s)
            member.assembly = wire.Assembly(self._kinds)
            member.address, member.where = address, hello.where
            member.most_streams = hello.streams
            self.counts["joined"] += 1
        member.at(address, now_s)
        place = member.incarnation, member.slot, self.liveness.suspect_after_s
        welcome = say.Welcome(hello.nonce, *place, self._experiment, self._manifest)
        self._post(address, "welcome", welcome, 0)

    def _refuse(self, address: bytes, node: str, nonce: int, refusal: NotNow) -> None:
        """Answer the greeting of a process that may not join; that it never may is told."""
        why, retry_s = refusal.why, refusal.retry_s
        if retry_s is None:
            fields = {"member": node, "why": why}
            self.notes.append(Note("refused", f"{node} was refused: {why}", fields))
            retry_s = -1.0
        self._post(address, "refusal", say.Refusal(nonce, why, retry_s, refusal.replaced), 0)

    def _again(self, address: bytes, head: wire.Header) -> None:
        """Tell who speaks that it is not known: after a restart, a partition, a long sleep."""
        if self.roster.replaced(head.node, head.incarnation) and head.to == self.incarnation:
            why = f"another process joined as {head.node}"
            self._post(address, "refusal", say.Refusal(0, why, -1.0, True), head.incarnation)
        else:
            self._post(address, "again", say.Again(head.to), head.incarnation)

    def _hear(self, member: Member, message: wire.Received, now_s: float) -> None:
        """A message in its order, whole."""
        kind, body = message.head.kind, message.body
        if kind == "result":
            self._result(member, message, now_s)
        elif kind == "attachment":
            self._collect(member, body.name, message.arrays["part"])
        elif kind == "ready":
            attached, member.attachments = member.attachments.get("frozen"), {}
            frozen = None if attached is None else model_state.decode_digests(bytes(attached))
            if why := self._unlike(body, frozen):
                refusal = say.Refusal(member.nonce, why, -1.0)
                self._post(member.address, "refusal", refusal, member.incarnation)
                self._lose(member, why)
            elif not member.ready:
                member.ready, member.forgets = True, body.forgets
                member.takes_notices = frozen is not None
                self._slots[member.slot] = member
                self.events.append(ProcessReady(member.slot))
                fields = {"member": member.node, "worker": member.slot, "where": member.where}
                text = f"{member.node} ({member.where}) is worker {member.slot}"
                self.notes.append(Note("joined", text, fields))
        elif kind == "failure":
            job = self.jobs.accept(member, body.job)
            self.counts["failures"] += 1
            fields = {"member": member.node, "job": body.job, "why": body.why}
            self.notes.append(Note("raised", f"{member.node}, job {body.job}: {body.why}", fields))
            self.events.append(JobFailed(job, body.why))
        elif kind == "leave":
            link = member.link
            self._post(member.address, "pulse", say.Pulse(), member.incarnation, link.acknowledged)
            self._lose(member, body.why, "left")
        elif kind != "pulse":
            raise errors.BadHeader(f"a worker does not say {kind}")

    def _collect(self, member: Member, name: str, part: Any) -> None:
        """Keep part of a file until the message that it goes with arrives."""
        if sum(map(len, member.attachments.values())) + part.nbytes > model_state.MAX_STATE_BYTES:
            limit = model_state.MAX_STATE_BYTES
            self._shut_out(member, f"{member.node} is shut out: its {name} exceed {limit} bytes")
            return
        member.attachments.setdefault(name, bytearray()).extend(part.data)

    def _unlike(self, ready: say.Ready, frozen: model_state.Digests | None) -> str:
        if ready.manifest != self._manifest:
            return f"its task has {ready.manifest}, the server's {self._manifest}"
        if self.dim is None:
            return "it says how a loop's model is made; here is none" if ready.shapes else ""
        if why := shapes.unlike(ready.shapes, self.shapes, self.dim):
            return why
        if self.frozen is None:
            self.frozen = frozen
        elif frozen is not None and (
            why := model_state.compare_frozen(frozen, self.frozen, self.changing)
        ):
            return why
        self.shapes = ready.shapes  # the first loop says what a model is
        return ""

    def _result(self, member: Member, message: wire.Received, now_s: float) -> None:
        body, buffers, constants = message.body, None, None
        if member.attachments:
            try:
                buffers, constants = self._open_attachments(member)
            except errors.BadArray as error:  # its job would otherwise stay outstanding for ever
                self.counts[error.name] += 1
                self._shut_out(member, f"{member.node} is shut out: {error}")
                return
        job = self.jobs.accept(member, body.job)
        kept: Any = {}
        for one in message.head.arrays:
            member.nbytes += one.nbytes
            if one.name == "payload":
                nbytes = one.nbytes
            else:
                kept[one.name[len(say.KEPT) :]] = message.arrays[one.name]
        payload: Any = message.arrays["payload"]
        sound = (body.loss is None or math.isfinite(body.loss)) and finite(payload)
        member.results += 1
        member.loss = np.nan if body.loss is None else body.loss
        member.staleness = self._newest - job.step
        self._staleness += member.staleness
        self._spent_s += body.spent_s
        if sound:
            member.strikes = 0
            self._settle(job)
            job.buffers = buffers
            if buffers and self.frozen:
                self.changing |= self.frozen.keys() & buffers.keys()
            if member.takes_notices and job.steps and not member.compared:
                self._compare_update(member, job, payload, now_s)
        else:
            self.counts["not_finite"] += 1
            if self._doubted(member, job, now_s):
                self._notify(member, NOT_FINITE.format(step=job.step), now_s)
                return
        job.constants = None if job.steps else constants
        job.answered(body.loss if sound else np.nan, payload, kept, body.spent_s)
        job.nbytes = nbytes
        self.events.append(job)

    def _open_attachments(self, member: Member) -> tuple[model_state.Arrays | None, bytes | None]:
        """Return the buffers and the constants that came ahead of a result."""
        files, member.attachments = member.attachments, {}
        buffers = (
            model_state.decode_buffers(bytes(files["buffers"])) if "buffers" in files else None
        )
        constants = bytes(files["constants"]) if "constants" in files else None
        if constants is not None:
            model_state.validate_constants(constants)
        return buffers, constants

    def _compare_update(self, member: Member, job: Job, payload: NDArray, now_s: float) -> None:
        """Warn a loop whose first update equals another's: they train on the same batches."""
        if not payload.any():
            return
        member.compared = True
        updates = {key: slot for key, slot in self._first_updates.items() if slot != member.slot}
        other = updates.setdefault((job.step, zlib.crc32(payload.data)), member.slot)
        self._first_updates = updates
        if other != member.slot:
            text = SAME_BATCHES.format(one=other, other=member.slot)
            fields = {"member": member.node, "worker": member.slot, "other": other}
            self.notes.append(Note("same_batches", text, fields, WARNING))
            self._notify(member, text, now_s)

    # -- Results that are not finite -------------------------------------------------------------

    def _doubted(self, member: Member, job: Job, now_s: float) -> bool:
        """Have another member compute what is not finite, if one can: whose fault is it?"""
        if self._opinions.pop(job, None) is not None:  # two members agree
            return False
        others = [
            s
            for s in self._slots
            if s is not None and s is not member and not self.roster.suspects(s, now_s)
        ]
        if self._keeping or not others:  # nobody else could
            return False
        self._opinions[job] = member.node
        other = min(others, key=lambda s: (len(s.jobs), s.slot))
        self._give(other, job, now_s)
        return True

    def _settle(self, job: Job) -> None:
        """A finite result where another member's was not: that is its fault."""
        doubted = self._opinions.pop(job, None)
        if doubted is None or (member := self.members.get(doubted)) is None:
            return
        member.strikes += 1
        if member.strikes >= MOST_STRIKES:
            why = f"{doubted} is shut out: {MOST_STRIKES} results in a row were not finite"
            self._shut_out(member, why)

    # -- Members that go -------------------------------------------------------------------------

    def _offence(self, address: bytes, node: str | None, error: PeerError, now_s: float) -> None:
        """Count what is wrong; who keeps doing it, or was never let in, is cut off."""
        self.counts[error.name] += 1
        member = self._at(address, node)
        if isinstance(error, HARMLESS):
            if member is not None:
                self._flush(member, now_s)
            return
        text = f"{node or 'a peer'}: {error.name}: {error}"
        fields = {"member": node or None, "reason": error.name, "why": str(error)}
        self.notes.append(Note("rejected", text, fields))
        if isinstance(error, errors.WrongRun):
            self._post(address, "again", say.Again(), 0)
        elif isinstance(error, errors.WrongVersion):
            self._post(address, "refusal", say.Refusal(0, str(error), -1.0), 0)
        elif member is None:
            self.cuts.append((address, error.name))
        if member is None:
            return
        member.offences += 1
        self._flush(member, now_s)
        if member.offences >= MOST_OFFENCES or isinstance(error, errors.WrongNode):
            why = f"{member.node} is shut out: {member.offences} wrong messages ({error})"
            self._shut_out(member, why)

    def _at(self, address: bytes, node: str | None) -> Member | None:
        if node is not None:
            return self.members.get(node)
        return next((one for one in self.members.values() if address in one.streams), None)

    def _shut_out(self, member: Member, why: str) -> None:
        self.roster.quarantined[member.node] = why
        self._dismiss(member, why)

    def _dismiss(self, member: Member, why: str) -> None:
        refusal = say.Refusal(member.nonce, why, -1.0)
        self._post(member.address, "refusal", refusal, member.incarnation)
        self.cuts += [(address, why) for address in member.streams]
        self._lose(member, why)

    def revoke(self, node: str) -> None:
        """The key of ``node`` is not listed any more: until one is, it is nobody."""
        if (member := self.members.get(node)) is not None:
            self._dismiss(member, f"the key of {node} is not in the run's list any more")

    def _lose(self, member: Member, why: str, event: str = "gone") -> None:
        """``member`` is not here any more: its jobs are the run's again."""
        self.roster.drop(member)
        self.held -= {member}
        jobs = self.jobs.release(member)
        self.counts["jobs_released"] += len(jobs)
        self.counts["gone"] += 1
        was_ready = self._slots[member.slot] is member
        for job in jobs:
            if (doubted := self._opinions.pop(job, None)) is not None:
                reason = f"it was not finite at {doubted}, and {member.node}, asked then, is gone"
                self.events.append(JobFailed(job, reason))  # whose it was computes it again
        if was_ready:
            self._slots[member.slot] = None
            self.events.append(ProcessLost(member.slot, why))
            text = f"{member.node} (worker {member.slot}) is gone: {why}"
            fields = {"member": member.node, "worker": member.slot, "jobs": len(jobs)}
            self.notes.append(Note(event, text, {**fields, "why": why}))

    # -- Time ------------------------------------------------------------------------------------

    def tick(self, now_s: float) -> None:
        """Let time pass: send again what was not acknowledged, declare dead who is silent."""
        for member in self.roster.silent(now_s):
            why = f"it was silent for {now_s - member.heard_s:.1f} s"
            self._lose(member, why)
        for member in self.members.values():
            self._flush(member, now_s)
        if now_s >= self._rates_s:
            self._rates_s = now_s + 1.0
            for member in self.members.values():
                member.measure(now_s)

    def _post(
        self, address: bytes, kind: str, body: Struct, to: int, acknowledged: int = 0
    ) -> None:
        """Send something outside of the order."""
        (parcel,) = wire.parcels(kind, body)
        self.outbox.append((address, self._packed(parcel, to, acknowledged)))

    def _packed(
        self, parcel: wire.Frames, to: int, acknowledged: int, sequence: int = 0
    ) -> list[Any]:
        place = self.incarnation, to, sequence, acknowledged
        return wire.pack(parcel, self.run, SERVER, *place)

    def _tell(
        self,
        member: Member,
        kind: str,
        body: wire.Body,
        now_s: float,
        arrays: Mapping[str, NDArray] | None = None,
    ) -> None:
        """Send something in its order; a member that takes nothing is let go."""
        try:
            for parcel in wire.parcels(kind, body, arrays):
                member.link.send(parcel)
        except Full as error:
            self._lose(member, f"it does not take what it is sent: {error}")
            return
        self._flush(member, now_s)

    def _flush(self, member: Member, now_s: float) -> None:
        link = member.link
        for sequence, parcel in link.out(now_s, member.room(self.unsent)):
            frames = self._packed(parcel, member.incarnation, link.acknowledged, sequence)
            self.outbox.append((member.turn(), frames))
        if member.most_streams > 1 and link.open:
            self.held |= {member}
        if link.owes(now_s):
            self._post(member.address, "pulse", say.Pulse(), member.incarnation, link.acknowledged)
