"""The server's side of the protocol, as a state machine without sockets.

``engines.zmq.server`` runs it over ZeroMQ, and the tests run it over a simulated network.
"""

import json
import math
import zlib
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from logging import WARNING
from typing import Any, cast

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from offbeat.algorithms.compression.contract import COMPRESSORS
from offbeat.algorithms.server.forecast import Forecast
from offbeat.core import errors, model_state, shapes
from offbeat.core.errors import PeerError
from offbeat.core.logs import LogEvent
from offbeat.core.tensors import is_finite
from offbeat.runtime.compute.backend import ComputeEvent, JobFailed, ProcessLost, ProcessReady
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.network.protocol import messages, wire
from offbeat.runtime.network.protocol.channel import Full, ReliableChannel, describe_stall
from offbeat.runtime.network.protocol.membership import (
    GRAVE,
    MAX_OFFENCES,
    MAX_STRIKES,
    JobTable,
    Member,
    MembershipTable,
    RetryLater,
)
from offbeat.runtime.network.protocol.mismatch import describe_mismatch
from offbeat.runtime.network.protocol.slot import PacedSender

SERVER = "server"  # its node name
MAX_LISTED_WORKERS = 400  # workers listed in a status
MAX_WAITING = 1024  # non-members that are notified when the run ends
HARMLESS = (errors.OldIncarnation, errors.StaleJob, errors.NotFinite)  # honest workers cause these
NOT_FINITE = (
    "the server rejected this worker's update to the model of step {step}: it is not finite (NaN "
    "or infinity), and another worker repeats the job. Lower the learning rate or clip the "
    f"gradients; a worker is dismissed after {MAX_STRIKES} such updates in a row."
)
SAME_BATCHES = (
    "workers {one} and {other} sent identical updates, so they train on the same batches and one "
    "of them adds nothing. Give each worker its own data or data seed, for example from run.worker."
)


class ServerProtocol(PacedSender[Member]):
    """The server of one run.

    Args:
        run: The run's identifier. Messages of other runs are rejected.
        experiment: The experiment as TOML, which workers build their task from.
        kinds: The valid messages.
        slots: The number of workers.
        incarnation: Higher than that of any earlier server of this run.
        liveness: The timeouts.
        package: The version of offbeat. Workers with another version are refused.
        resend_s: The retransmission timeout; None derives it from ``liveness``.

    Attributes:
        outbox: (address, frames) of the messages for the transport to send.
        events: Events for the run to collect.
        cuts: (address, reason) of the connections for the transport to close.
        notes: Entries for the transport to log.
        unsent: Returns the bytes queued for an address. The transport sets it.
        stall_s: ``Liveness.stall_s``. A transport that does not lose messages sets it.
        sends_forecasts: Whether the run's method has forecasts for training loops.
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
        self.run = run
        self.incarnation = incarnation
        self.liveness = liveness
        self.outbox: list[tuple[bytes, list[wire.Buffer]]] = []
        self._experiment = experiment
        self._kinds = kinds
        self._package = package
        self._manifest = messages.manifest(kinds)
        self._resend_s = resend_s or liveness.resend_s
        self._reader = wire.Reader(run, kinds)
        self._is_stateful = any(name.startswith(messages.STATE) for name in kinds["work"].arrays)
        self.membership = MembershipTable(slots, liveness)
        self.jobs = JobTable[Job]()
        self.members = self.membership.members
        self._slots: list[Member | None] = [None] * slots  # the members that are ready
        self.events: list[ComputeEvent] = [
            ProcessLost(slot, "nobody has joined yet") for slot in range(slots)
        ]
        self.unsent: Callable[[bytes], int] = lambda address: 0
        self.stall_s = math.inf
        self.cuts: list[tuple[bytes, str]] = []
        self.notes: list[LogEvent] = []
        self.counts: Counter[str] = Counter()
        self._over: messages.Over | None = None
        self._waiting: deque[bytes] = deque(maxlen=MAX_WAITING)  # all addresses that said hello
        self._repeated_jobs: dict[Job, str] = {}  # repeated job -> node whose result was not finite
        # Node -> the incarnation of its process that must be replaced, and the message for it.
        self._outdated: dict[str, tuple[int, messages.RestartRequest]] = {}
        self._newest_step = 0  # the step of the newest job

        # The model, if the workers are training loops
        self.dim: int | None = None
        self.shapes = ""  # encoded by ``core.shapes``
        self.frozen: model_state.Digests | None = None  # checksums of its frozen parameters
        self.changing: set[str] = set()  # the frozen parameters that loops modify themselves
        self.sends_forecasts = False
        self._first_updates: dict[tuple[int, int], int] = {}  # (step, checksum) -> worker

        # For the status
        self._next_rates_s = 0.0  # when rates are next measured
        self._cached_status = messages.Status("")
        self._status_expires_s = -math.inf  # when it expires
        self.bytes_in = 0  # of whole messages
        self.bytes_out = 0
        self._spent_s = 0.0  # summed over all results
        self._staleness = 0

    # -- Called by the run -----------------------------------------------------------------------

    def submit(self, job: Job, now_s: float) -> None:
        """Send ``job`` to its worker, or drop it if that worker is not connected."""
        member = self._slots[job.worker]
        if member is None:
            return
        self._newest_step = max(self._newest_step, job.step)
        self._repeated_jobs.pop(job, None)
        self._send_job(member, job, now_s)

    def _send_job(self, member: Member, job: Job, now_s: float) -> None:
        number = self.jobs.assign(job, member)
        if self.sends_forecasts and member.downloads.confirm_forecast(job):
            self._send(member, "continue", messages.Continuation(number, job.step), now_s)
            return
        arrays: dict[str, NDArray] = {}
        if job.worker_state:
            arrays = {messages.STATE + name: row for name, row in job.worker_state.items()}
        if job.note:
            arrays |= {messages.NOTE + name: value for name, value in job.note.items()}
        body = (number, job.shard, job.draw, job.steps, job.step)  # faster than a JobMessage
        self._send_with_model(member, "work", body, job.x, arrays, now_s)

    def _send_with_model(
        self,
        member: Member,
        kind: str,
        body: wire.Body,
        x: NDArray,
        arrays: dict[str, NDArray],
        now_s: float,
    ) -> None:
        """Send a message about the model ``x``, with whatever the member lacks of that model."""
        model, change = member.downloads.plan_transfer(x)
        member.nbytes += member.downloads.last_bytes
        if model is not None:
            arrays["x"] = model
        elif change is not None:
            self._send(member, "change", messages.ModelChange(), now_s, {"change": change})
            if self.members.get(member.node) is not member:  # sending removed it
                return
        self._send(member, kind, body, now_s, arrays)

    def send_forecast(self, job: Job, forecast: Forecast, now_s: float) -> int | None:
        """Send the forecast of the model after ``job``; return its size, or None if not sent."""
        member = self._slots[job.worker]
        if member is None or not member.downloads.takes_forecasts or len(member.jobs) != 1:
            return None
        (number,) = member.jobs
        if self.jobs.outstanding[number][0] is not job:  # it repeats another worker's job
            return None
        member.downloads.remember_forecast(job, forecast)
        body = messages.ForecastMessage(number, forecast.scale, list(forecast.ranges))
        self._send_with_model(member, "forecast", body, forecast.base, {}, now_s)
        return member.downloads.last_bytes

    def count_download_bytes(self, job: Job) -> int | None:
        """Return the size of the model of the ``job`` just submitted; None if a forecast had it."""
        member = self._slots[job.worker]
        if member is not None and member.downloads.continued:
            return None
        if member is not None and member.downloads.compressor is not None:
            return member.downloads.last_bytes
        return int(job.x.nbytes)

    def cancel(self, job: Job, now_s: float) -> None:
        """Take ``job`` back from the worker that has it."""
        self._repeated_jobs.pop(job, None)
        if (taken := self.jobs.cancel(job)) is not None:
            number, member = taken
            self._send(member, "cancel", messages.Cancel(number), now_s)

    def replace(self, member: Member, why: str) -> None:
        """Remove ``member``, and admit its worker again only with a new process."""
        request = messages.RestartRequest(member.nonce, why)
        self._outdated[member.node] = member.incarnation, request
        self._send_unreliably(member.address, "restart", request, 0)
        self._remove(member, why)

    def remove(self, node: str, why: str) -> None:
        """Remove ``node`` at once if it is a member, because its process is known to have ended."""
        if (member := self.members.get(node)) is not None:
            self._remove(member, why)

    def get_member(self, worker: int) -> Member | None:
        """Return the member that computes for ``worker``, if there is one."""
        return self._slots[worker]

    def over(self, why: str, done: bool, now_s: float) -> None:
        """Notify every process that has ever asked to join that the run or the server ends."""
        self._over = messages.Over(why, done)
        for address in self._waiting:
            self._send_unreliably(address, "over", self._over, 0)
        for member in list(self.members.values()):  # sending may drop a member
            self._send(member, "over", self._over, now_s)

    def diverged(self, why: str, now_s: float) -> None:
        """Tell the training loops that the run has diverged, so that none waits for a server."""
        for member in list(self.members.values()):
            self._notify(member, f"the run has diverged: {why}", now_s, diverged=True)

    def _notify(self, member: Member, text: str, now_s: float, diverged: bool = False) -> None:
        if member.takes_notices and self.members.get(member.node) is member:
            self._send(member, "notice", messages.Notice(text, diverged), now_s)

    def pending(self) -> int:
        """Return the number of messages that members have not acknowledged."""
        return sum(member.link.pending for member in self.members.values())

    def status(self, now_s: float) -> dict[str, Any]:
        """Return the run's status."""
        members = sorted(self.members.values(), key=lambda member: member.slot)
        suspected = {member for member in members if self.membership.suspects(member, now_s)}
        alive = [member for member in members if member.ready and member not in suspected]
        results = self.jobs.counts["accepted"]
        return {
            "resends": sum(member.link.resends for member in members),
            "duplicates": sum(member.link.duplicates for member in members),
            "run": self.run,
            "incarnation": self.incarnation,
            "slots": self.membership.slots,
            "jobs": results,
            "out": len(self.jobs.outstanding),
            "step": self._newest_step,
            "spent_s": [self._spent_s, results],
            "staleness": [self._staleness, results],
            "bytes_in": self.bytes_in,
            "bytes_out": self.bytes_out,
            "alive": len(alive),
            "taking_part": sum(bool(member.jobs) for member in alive),
            "workers": [
                member.row(suspected=member in suspected) for member in members[:MAX_LISTED_WORKERS]
            ],
            "counts": dict(self.counts),
        }

    # -- Incoming messages -----------------------------------------------------------------------

    def receive(
        self, address: bytes, node: str | None, frames: Sequence[wire.Buffer], now_s: float
    ) -> int:
        """Handle one message. An invalid one is counted, and affects only its sender.

        Args:
            address: The connection that it came from.
            node: The name of the sender's key; "" if that was revoked; None without keys.
            frames: The message.
            now_s: The current time.

        Returns:
            A penalty for the connection; 0 if the message was valid.
        """
        try:
            message = self._reader.read(frames)
            self._dispatch(address, node, message, now_s)
        except PeerError as error:
            self._on_invalid(address, node, error, now_s)
            return 1 if isinstance(error, (*HARMLESS, errors.WrongRun)) else GRAVE
        return 0

    def _dispatch(
        self, address: bytes, node: str | None, message: wire.Received, now_s: float
    ) -> None:
        head = message.head
        if node == "":
            raise errors.WrongNode(f"the key of the sender, {head.node}, is not authorised")
        if node is not None and head.node != node:
            if head.kind == "hello":  # more likely a mistake than an attack
                self.counts[errors.WrongNode.name] += 1
                why = f"its key is listed as {node}, but it is named {head.node}. Use one name."
                self._refuse(address, node, message.body.nonce, RetryLater(why, None))
                return
            raise errors.WrongNode(f"{node} claims to be {head.node}")
        if head.kind == "hello":
            self._on_hello(address, head, message.body, now_s)
            return
        if head.kind == "ask":
            if ban := self.membership.quarantined.get(node or ""):
                raise errors.WrongNode(ban)
            if now_s >= self._status_expires_s:  # cached, so that frequent requests cost little
                self._status_expires_s = now_s + self.liveness.tick_s
                self._cached_status = messages.Status(json.dumps(self.status(now_s)))
            self._send_unreliably(address, "status", self._cached_status, 0)
            return
        if head.run != self.run:
            raise errors.BadHeader(f"a {head.kind} message from a process that has not joined")
        if head.to != self.incarnation:
            self._request_rejoin(address, head)
            raise errors.OldIncarnation(f"{head.node} addresses server incarnation {head.to}")
        try:
            member = self.membership.find(head.node, head.incarnation)
        except errors.OldIncarnation:
            self._request_rejoin(address, head)
            raise
        self.membership.heard(member, now_s)
        if head.kind == "pulse" and head.sequence == 0:
            if head.acknowledged:  # then it is from the main connection, not the heartbeat thread
                member.at(address, now_s)
                member.link.acknowledge(head.acknowledged, now_s)
                self._flush(member, now_s)
            if address in member.streams:  # so the worker is not busy with a job
                member.link.count_wait(now_s, 2 * self.liveness.heartbeat_s)
            return
        member.at(address, now_s)
        member.link.acknowledge(head.acknowledged, now_s)
        if head.sequence == 0:
            raise errors.BadHeader(f"a {head.kind} message without a sequence number")
        for delivered in member.link.receive(head.sequence, message, now_s):
            self._assemble(member, delivered, now_s)
            if self.members.get(head.node) is not member:  # that message removed it
                return
        if member.link.urgent:
            self._flush(member, now_s)

    def _assemble(self, member: Member, message: wire.Received, now_s: float) -> None:
        """Handle a message in sequence. An error in it does not affect the next one."""
        try:
            whole = member.assembly.take(message)
        except PeerError as error:  # the start of its next message is now unknown
            self._ban(member, f"{member.node} is banned: {error.name}: {error}")
            self.counts[error.name] += 1
            return
        if whole is None:
            return
        try:
            self._on_message(member, whole, now_s)
        except PeerError as error:
            self._on_invalid(member.address, member.node, error, now_s)

    def _on_hello(
        self, address: bytes, head: wire.Header, hello: messages.Hello, now_s: float
    ) -> None:
        if self._over is not None:
            self._send_unreliably(address, "over", self._over, 0)
            return
        if head.node in self._outdated and self._outdated[head.node][1].nonce == hello.nonce:
            self._send_unreliably(address, "restart", self._outdated[head.node][1], 0)
            return
        if address not in self._waiting:
            self._waiting.append(address)
        try:
            if hello.package != self._package:
                why = describe_mismatch("the worker", hello.package, "the server", self._package)
                raise RetryLater(why, None)
            member = self.membership.hello(head.node, hello.nonce, now_s)
        except RetryLater as refusal:
            self._refuse(address, head.node, hello.nonce, refusal)
            return
        if not member.address:
            member.link = ReliableChannel(
                resend_s=self._resend_s,
                ack_s=self.liveness.tick_s,
                count_bytes=wire.Frames.count_bytes,
            )
            member.assembly = wire.Assembly(self._kinds)
            member.address = address
            member.where = hello.where
            member.most_streams = hello.streams
            self.counts["joined"] += 1
        member.at(address, now_s)
        welcome = messages.Welcome(
            nonce=hello.nonce,
            incarnation=member.incarnation,
            slot=member.slot,
            suspect_after_s=self.liveness.suspect_after_s,
            experiment=self._experiment,
            manifest=self._manifest,
        )
        self._send_unreliably(address, "welcome", welcome, 0)

    def _refuse(self, address: bytes, node: str, nonce: int, refusal: RetryLater) -> None:
        """Send a refusal, and log it if it is permanent."""
        why = refusal.why
        retry_s = refusal.retry_s
        if retry_s is None:
            fields = {"member": node, "why": why}
            self.notes.append(LogEvent("refused", f"{node} was refused: {why}", fields))
            retry_s = -1.0
        self._send_unreliably(
            address, "refusal", messages.Refusal(nonce, why, retry_s, refusal.replaced), 0
        )

    def _request_rejoin(self, address: bytes, head: wire.Header) -> None:
        """Tell an unknown sender to rejoin, as after a restart, a partition or a long stall."""
        incarnation, request = self._outdated.get(head.node, (None, None))
        is_current = head.to == self.incarnation
        if is_current and request is not None and incarnation == head.incarnation:
            self._send_unreliably(address, "restart", request, 0)
        elif is_current and self.membership.replaced(head.node, head.incarnation):
            why = f"another process joined as {head.node}"
            self._send_unreliably(
                address, "refusal", messages.Refusal(0, why, -1.0, True), head.incarnation
            )
        else:
            self._send_unreliably(
                address, "again", messages.RejoinRequest(head.to), head.incarnation
            )

    def _on_message(self, member: Member, message: wire.Received, now_s: float) -> None:
        """Handle a complete message from a member."""
        kind = message.head.kind
        body = message.body
        if kind == "result":
            self._on_result(member, message, now_s)
        elif kind == "attachment":
            part = message.arrays["part"]
            assert part is not None
            self._collect_attachment(member, body.name, part)
        elif kind == "download":
            member.downloads.compressor = COMPRESSORS["absmax"](body.bits) if body.bits else None
            member.downloads.takes_forecasts = self.sends_forecasts
            if self.sends_forecasts:
                self._send(member, "overlap", messages.Overlap(), now_s)
        elif kind == "ready":
            self._on_ready(member, body)
        elif kind == "failure":
            job = self.jobs.accept(member, body.job)
            self.counts["failures"] += 1
            fields = {"member": member.node, "job": body.job, "why": body.why}
            self.notes.append(
                LogEvent("raised", f"{member.node}, job {body.job}: {body.why}", fields)
            )
            self.events.append(JobFailed(job, body.why))
        elif kind == "leave":
            link = member.link
            self._send_unreliably(
                member.address,
                "pulse",
                messages.WorkerHeartbeat(),
                member.incarnation,
                link.acknowledged,
            )
            self._remove(member, body.why, "left")
        elif kind != "pulse":
            raise errors.BadHeader(f"a worker may not send {kind} messages")

    def _on_ready(self, member: Member, ready: messages.Ready) -> None:
        attached = member.attachments.get("frozen")
        member.attachments = {}
        frozen = None if attached is None else model_state.decode_digests(bytes(attached))
        if why := self._find_mismatch(ready, frozen):
            refusal = messages.Refusal(member.nonce, why, -1.0)
            self._send_unreliably(member.address, "refusal", refusal, member.incarnation)
            self._remove(member, why)
        elif not member.ready:
            member.ready = True
            member.downloads.forgets = ready.forgets
            member.takes_notices = frozen is not None
            self._slots[member.slot] = member
            self.events.append(ProcessReady(member.slot))
            fields = {"member": member.node, "worker": member.slot, "where": member.where}
            text = f"{member.node} ({member.where}) is worker {member.slot}"
            self.notes.append(LogEvent("joined", text, fields))

    def _collect_attachment(self, member: Member, name: str, part: NDArray) -> None:
        """Keep part of a file until the message that it goes with arrives."""
        limit = model_state.MAX_STATE_BYTES
        if sum(map(len, member.attachments.values())) + part.nbytes > limit:
            self._ban(member, f"{member.node} is banned: its {name} exceed {limit} bytes")
            return
        member.attachments.setdefault(name, bytearray()).extend(part.data)

    def _find_mismatch(self, ready: messages.Ready, frozen: model_state.Digests | None) -> str:
        """Return how a worker's model differs from the run's, or "". The first loop defines it."""
        if ready.manifest != self._manifest:
            return f"its task has {ready.manifest}, the server's {self._manifest}"
        if self.dim is None:
            return (
                "it is a training loop, but this run has ordinary workers" if ready.shapes else ""
            )
        if why := shapes.find_mismatch(ready.shapes, self.shapes, self.dim):
            return why
        if self.frozen is None:
            self.frozen = frozen
        elif frozen is not None:
            why = model_state.compare_frozen(frozen, self.frozen, self.changing)
            if why:
                return why
        self.shapes = ready.shapes
        return ""

    def _on_result(self, member: Member, message: wire.Received, now_s: float) -> None:
        body = message.body
        buffers = None
        constants = None
        if member.attachments:
            try:
                buffers, constants = self._open_attachments(member)
            except errors.BadArray as error:  # its job would otherwise stay outstanding forever
                self.counts[error.name] += 1
                self._ban(member, f"{member.node} is banned: {error}")
                return
        job = self.jobs.accept(member, body.job)
        arrays = cast(dict[str, NDArray], message.arrays)  # all pieces have arrived
        worker_state = {}
        for header in message.head.arrays:
            member.nbytes += header.nbytes
            if header.name == "payload":
                nbytes = header.nbytes
            else:
                worker_state[header.name.removeprefix(messages.STATE)] = arrays[header.name]
        payload = arrays["payload"]
        is_valid = (body.loss is None or math.isfinite(body.loss)) and is_finite(payload)
        member.results += 1
        member.loss = np.nan if body.loss is None else body.loss
        member.staleness = self._newest_step - job.step
        self._staleness += member.staleness
        self._spent_s += body.spent_s
        if is_valid:
            member.strikes = 0
            member.downloads.remember_result(job, payload)
            self._blame_earlier_worker(job)
            job.buffers = buffers
            if buffers and self.frozen:
                self.changing |= self.frozen.keys() & buffers.keys()
            if member.takes_notices and job.steps and not member.compared:
                self._compare_update(member, job, payload, now_s)
        else:
            self.counts["not_finite"] += 1
            if self._repeat_elsewhere(member, job, now_s):
                self._notify(member, NOT_FINITE.format(step=job.step), now_s)
                return
        job.constants = None if job.steps else constants
        job.set_result(body.loss if is_valid else np.nan, payload, worker_state, body.spent_s)
        job.nbytes = nbytes
        self.events.append(job)

    def _open_attachments(self, member: Member) -> tuple[model_state.Arrays | None, bytes | None]:
        """Return the buffers and the constants that came ahead of a result."""
        files = member.attachments
        member.attachments = {}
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
            self.notes.append(LogEvent("same_batches", text, fields, WARNING))
            self._notify(member, text, now_s)

    # -- Results that are not finite -------------------------------------------------------------

    def _repeat_elsewhere(self, member: Member, job: Job, now_s: float) -> bool:
        """Have another member repeat a job with a non-finite result; return whether one does.

        That shows whether the model has diverged or only this member is faulty.
        """
        if self._repeated_jobs.pop(job, None) is not None:  # two members agree
            return False
        others = [
            other
            for other in self._slots
            if other is not None
            and other is not member
            and not self.membership.suspects(other, now_s)
        ]
        if self._is_stateful or not others:  # a stateful job cannot move to another worker
            return False
        self._repeated_jobs[job] = member.node
        other = min(others, key=lambda other: (len(other.jobs), other.slot))
        self._send_job(other, job, now_s)
        return True

    def _blame_earlier_worker(self, job: Job) -> None:
        """If this finite result repeats another member's non-finite one, blame that member."""
        suspect = self._repeated_jobs.pop(job, None)
        if suspect is None or (member := self.members.get(suspect)) is None:
            return
        member.strikes += 1
        if member.strikes >= MAX_STRIKES:
            why = f"{suspect} is banned: {MAX_STRIKES} results in a row were not finite"
            self._ban(member, why)

    # -- Removing members ------------------------------------------------------------------------

    def _on_invalid(self, address: bytes, node: str | None, error: PeerError, now_s: float) -> None:
        """Count an invalid message. Disconnect non-members and repeat offenders."""
        self.counts[error.name] += 1
        member = self._find_sender(address, node)
        if isinstance(error, HARMLESS):
            if member is not None:
                self._flush(member, now_s)
            return
        text = f"{node or 'a peer'}: {error.name}: {error}"
        fields = {"member": node or None, "reason": error.name, "why": str(error)}
        self.notes.append(LogEvent("rejected", text, fields))
        if isinstance(error, errors.WrongRun):
            self._send_unreliably(address, "again", messages.RejoinRequest(), 0)
        elif isinstance(error, errors.WrongVersion):
            self._send_unreliably(address, "refusal", messages.Refusal(0, str(error), -1.0), 0)
        elif member is None:
            self.cuts.append((address, error.name))
        if member is None:
            return
        member.offences += 1
        self._flush(member, now_s)
        if member.offences >= MAX_OFFENCES or isinstance(error, errors.WrongNode):
            why = f"{member.node} is banned: {member.offences} invalid messages ({error})"
            self._ban(member, why)

    def _find_sender(self, address: bytes, node: str | None) -> Member | None:
        if node is not None:
            return self.members.get(node)
        return next((one for one in self.members.values() if address in one.streams), None)

    def _ban(self, member: Member, why: str) -> None:
        self.membership.quarantined[member.node] = why
        self._dismiss(member, why)

    def _dismiss(self, member: Member, why: str) -> None:
        refusal = messages.Refusal(member.nonce, why, -1.0)
        self._send_unreliably(member.address, "refusal", refusal, member.incarnation)
        self.cuts += [(address, why) for address in member.streams]
        self._remove(member, why)

    def revoke(self, node: str) -> None:
        """Disconnect ``node``, whose key is no longer authorised."""
        if (member := self.members.get(node)) is not None:
            self._dismiss(member, f"the key of {node} is no longer authorised")

    def _remove(self, member: Member, why: str, event: str = "gone") -> None:
        """Remove ``member`` and take back its jobs."""
        self.membership.drop(member)
        self.held -= {member}
        jobs = self.jobs.release(member)
        self.counts["jobs_released"] += len(jobs)
        self.counts["gone"] += 1
        was_ready = self._slots[member.slot] is member
        for job in jobs:
            if (suspect := self._repeated_jobs.pop(job, None)) is not None:
                reason = f"it was not finite at {suspect}, and {member.node} failed to repeat it"
                self.events.append(JobFailed(job, reason))  # its original worker retries it
        if was_ready:
            self._slots[member.slot] = None
            self.events.append(ProcessLost(member.slot, why))
            text = f"{member.node} (worker {member.slot}) disconnected: {why}"
            fields = {"member": member.node, "worker": member.slot, "jobs": len(jobs)}
            self.notes.append(LogEvent(event, text, {**fields, "why": why}))

    # -- Time ------------------------------------------------------------------------------------

    def tick(self, now_s: float) -> None:
        """Retransmit unacknowledged messages, and remove members that have been silent."""
        for member in self.membership.silent(now_s):
            why = f"it was silent for {now_s - member.heard_s:.1f} s"
            self._remove(member, why)
        for member in [one for one in self.members.values() if one.link.is_stalled(self.stall_s)]:
            why = describe_stall(member.link.waited_s)
            self.cuts += [(address, why) for address in member.streams]
            self._remove(member, why)
        for member in self.members.values():
            self._flush(member, now_s)
        if now_s >= self._next_rates_s:
            self._next_rates_s = now_s + 1.0
            for member in self.members.values():
                member.measure(now_s)

    def _send_unreliably(
        self, address: bytes, kind: str, body: Struct, to: int, acknowledged: int = 0
    ) -> None:
        """Send a message without a sequence number, so it is not retransmitted."""
        (encoded,) = wire.split_message(kind, body)
        self.outbox.append((address, self._pack(encoded, to, acknowledged)))

    def _pack(
        self, encoded: wire.Frames, to: int, acknowledged: int, sequence: int = 0
    ) -> list[wire.Buffer]:
        return wire.pack(encoded, self.run, SERVER, self.incarnation, to, sequence, acknowledged)

    def _send(
        self,
        member: Member,
        kind: str,
        body: wire.Body,
        now_s: float,
        arrays: Mapping[str, NDArray | bytes] | None = None,
    ) -> None:
        """Send a message reliably. A member whose queue is full is removed."""
        try:
            for encoded in wire.split_message(kind, body, arrays):
                member.link.send(encoded)
        except Full as error:
            self._remove(member, f"it does not acknowledge its messages: {error}")
            return
        self._flush(member, now_s)

    def _flush(self, member: Member, now_s: float) -> None:
        link = member.link
        for sequence, encoded in link.pop_due(now_s, member.room(self.unsent)):
            frames = self._pack(encoded, member.incarnation, link.acknowledged, sequence)
            self.outbox.append((member.turn(), frames))
        if member.most_streams > 1 and link.open:
            self.held |= {member}
        if link.owes(now_s):
            self._send_unreliably(
                member.address,
                "pulse",
                messages.WorkerHeartbeat(),
                member.incarnation,
                link.acknowledged,
            )
