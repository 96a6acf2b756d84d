"""A worker's side of the protocol, as a state machine without sockets.

The worker sends ``Hello`` until it is welcomed, and again whenever the server does not know it:
after a restart of either side, a partition or a long stall.
"""

import json
import math
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from typing import cast

import numpy as np
from msgspec import Struct
from msgspec.structs import astuple
from numpy.typing import NDArray

from offbeat.algorithms.server.forecast import Forecast
from offbeat.core.errors import (
    BadArray,
    ComputeError,
    ConfigError,
    Diverged,
    Fenced,
    OffbeatError,
    PeerError,
    Refused,
)
from offbeat.core.model_state import Digests, encode_buffers
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.network.protocol import messages
from offbeat.runtime.network.protocol.channel import WINDOW, ReliableChannel
from offbeat.runtime.network.protocol.downloads import ForecastReceiver
from offbeat.runtime.network.protocol.membership import MAX_OFFENCES
from offbeat.runtime.network.protocol.wire import (
    PIECE_BYTES,
    Assembly,
    Body,
    Buffer,
    Frames,
    Kind,
    Memory,
    Reader,
    Received,
    make_blank,
    pack,
    split_message,
)

MAX_HELLO_INTERVAL_S = 5.0


class MustRestart(ComputeError):
    """The server admits this worker again only with a new process."""

    def __init__(self, why: str) -> None:
        super().__init__(f"the server dismissed this process, because {why}. Start it again.")
        self.why = why


class WorkerProtocol:
    """The protocol state of one worker process.

    Args:
        node: The worker's name, which is that of its key if there are keys.
        nonce: A random number that identifies this process.
        package: The version of offbeat.
        where: Its host and pid, for the server's log.
        now_s: The current time.
        resend_s: The retransmission timeout; None derives it from the server's timeouts.
        streams: The number of parallel connections.

    Attributes:
        state: "calling", "building", "working", and finally "over", or "ended" with an error.
        welcome: Set while the caller must build the task and call ``ready``.
        jobs: The jobs to compute, oldest first.
        outbox: The messages for the transport to send.
        heartbeat: An encoded heartbeat that any thread may send; None while not a member.
        muted_until_s: Until then, no other thread should send that. The worker is then alive only
            if the main connection shows it, so the server notices if that has stalled.
        notices: Messages from the server to show to the user.
        forecasts: Lets a training loop start its next job before the server has assigned it.
    """

    def __init__(
        self,
        node: str,
        nonce: int,
        package: str,
        where: str,
        now_s: float,
        resend_s: float | None = None,
        streams: int = 1,
    ) -> None:
        self._resend_s = resend_s
        self.node = node
        self.nonce = nonce
        self._hello = messages.Hello(nonce, package, where, streams)
        self.run = ""
        self.incarnation = 0  # assigned by the server
        self.server = 0  # the server's incarnation
        self.liveness = Liveness()
        self.state = "calling"
        self.welcome: messages.Welcome | None = None
        self.jobs: deque[Job] = deque()
        self._taken: list[Job] = []  # being computed
        self.error: OffbeatError | None = None  # why it has ended
        self.why = ""  # the server's reason for "over"
        self.notices: list[str] = []
        self.outbox: list[list[Buffer]] = []
        self.heartbeat: list[Buffer] | None = None
        self.muted_until_s = -math.inf
        self._heard_s = now_s
        self.counts: Counter[str] = Counter()
        self._offences = 0  # invalid messages from the server
        self.last_said = ""  # the server's last reason for not admitting it
        self._kinds: Mapping[str, Kind] = messages.HANDSHAKE_KINDS
        self._reader = Reader("", self._kinds)
        self._link: ReliableChannel[Frames, Received] = ReliableChannel(resend_s=1.0)
        self.room: Callable[[], bool] = lambda: True  # whether a stream can take a message
        self.memory: Memory = make_blank  # allocates buffers for models
        self._assembly = Assembly(self._kinds)
        self._model: NDArray | None = None  # the last one received, unless ``_forgets``
        self._forgets = False
        self._receives_changes = False
        self.forecasts = ForecastReceiver()
        self._next_hello_s = now_s  # when the next hello is due
        self._retry_s = self.liveness.heartbeat_s
        self._next_heartbeat_s = now_s

    @property
    def _is_member(self) -> bool:
        return self.state in ("building", "working")

    # -- Incoming messages -----------------------------------------------------------------------

    def receive(self, frames: Sequence[Buffer], now_s: float) -> None:
        """Handle one message from the server."""
        self._heard_s = now_s
        try:
            self._dispatch(self._reader.read(frames), now_s)
        except PeerError as error:
            self.counts[error.name] += 1
            self._offences += 1
            if self._offences >= MAX_OFFENCES:
                self._end(PeerError(f"the server's messages cannot be read: {error}"))

    def _dispatch(self, message: Received, now_s: float) -> None:
        head = message.head
        body = message.body
        replaced = head.run == self.run and head.incarnation < self.server
        if replaced or head.to not in (0, self.incarnation):
            return  # from a former server, or for a former incarnation of this worker
        if head.kind == "welcome":
            if body.nonce == self.nonce:
                self._on_welcome(message, now_s)
        elif head.kind == "refusal":
            if body.nonce == self.nonce or (body.replaced and head.to == self.incarnation):
                self._on_refusal(body, now_s)
        elif head.kind == "restart":
            if body.nonce == self.nonce:
                self.last_said = body.why
                self._end(MustRestart(body.why))
        elif head.kind == "over" and not head.sequence:
            if self.state == "calling":
                self.last_said = body.why
                self._on_message(message, now_s)
        elif head.kind == "again" or head.incarnation != self.server:
            late = head.kind == "again" and body.server not in (0, self.server)
            if self._is_member and not late:
                self._rejoin(now_s)
        elif self._is_member:
            self._link.acknowledge(head.acknowledged, now_s)
            if head.sequence:
                for delivered in self._link.receive(head.sequence, message, now_s):
                    if (whole := self._assembly.take(delivered)) is not None:
                        self._on_message(whole, now_s)
            if self._link.urgent:
                self._flush(now_s)

    def _on_welcome(self, message: Received, now_s: float) -> None:
        head = message.head
        body = message.body
        if head.run == self.run:
            if (head.incarnation, body.incarnation) <= (self.server, self.incarnation):
                return  # a second reply to this hello or an older one
        elif self.state != "calling":
            return  # from a run that it did not ask to join
        self.run = head.run
        self.server = head.incarnation
        self.incarnation = body.incarnation
        self.liveness = Liveness(body.suspect_after_s)
        self._reader = Reader(self.run, self._kinds)
        self._reset()
        self._retry_s = self.liveness.heartbeat_s
        self.welcome = body
        self.state = "building"
        self.heartbeat = self._pack_unsequenced("pulse", messages.WorkerHeartbeat(), 0)
        self._send_heartbeat()

    def _reset(self) -> None:
        resend_s = self._resend_s or self.liveness.resend_s
        self._link = ReliableChannel(
            resend_s=resend_s, ack_s=self.liveness.tick_s, count_bytes=Frames.count_bytes
        )
        self._assembly = Assembly(self._kinds, self.memory)
        self._model = None
        self.forecasts.is_expected = False
        self._drop_jobs()

    def lost(self, now_s: float) -> None:
        """Retransmit what was in flight, because the connection was replaced."""
        if self._is_member:
            self._link.lost(now_s)
            self._announce_streams(now_s)
        elif self.state == "calling":
            self._next_hello_s = min(self._next_hello_s, now_s)

    def _announce_streams(self, now_s: float) -> None:
        """Send a message over every stream, so that the server learns their addresses."""
        if (streams := self._hello.streams) > 1:
            for _ in range(streams):
                self._link.send(split_message("pulse", messages.WorkerHeartbeat())[0])
        self._flush(now_s)

    def _on_refusal(self, refusal: messages.Refusal, now_s: float) -> None:
        self.last_said = refusal.why
        if refusal.replaced:
            self._end(Fenced(f"{refusal.why}, so this one exits"))
        elif refusal.retry_s < 0:
            self._end(Refused(f"the server refuses this worker: {refusal.why}"))
        else:
            self.state = "calling"
            self.heartbeat = None
            self._next_hello_s = now_s + refusal.retry_s

    def read_restart_request(self, frames: Sequence[Buffer]) -> str | None:
        """Return the reason if a reply to a heartbeat asks for a new process; thread-safe."""
        try:
            body = Reader(self.run, messages.HANDSHAKE_KINDS).read(frames).body
        except PeerError:  # the main connection deals with a server that cannot be understood
            return None
        if isinstance(body, messages.RestartRequest) and body.nonce == self.nonce:
            return body.why
        return None

    def _drop_jobs(self) -> None:
        """Drop all jobs, whose results would no longer count."""
        self.jobs.clear()
        self._taken.clear()
        self.forecasts.discard()

    def _end(self, error: OffbeatError) -> None:
        self.state = "ended"
        self.error = error
        self.heartbeat = None
        self._drop_jobs()

    def _rejoin(self, now_s: float) -> None:
        """Drop all jobs and ask to join again."""
        self.state = "calling"
        self.heartbeat = None
        self.welcome = None
        self._drop_jobs()
        self.counts["rejoins"] += 1
        self._next_hello_s = now_s

    def _on_message(self, message: Received, now_s: float) -> None:
        kind = message.head.kind
        body = message.body
        if kind == "work":
            if self.forecasts.unconfirmed is not None:  # the server has assigned something else
                self._taken.remove(self.forecasts.unconfirmed)
            self.forecasts.discard()
            self.jobs.append(self._read_job(message))
        elif kind == "change":
            if self._model is None:
                raise BadArray("a change of the model came before the model")
            self._model = self._model + cast(NDArray, message.arrays["change"])
        elif kind == "overlap":
            self.forecasts.is_expected = True
        elif kind == "forecast":
            forecast = Forecast(self._read_model(message), body.scale, body.ranges)
            self.forecasts.remember_forecast(body.job, forecast)
        elif kind == "continue":
            self._on_continuation(body, now_s)
        elif kind == "cancel":
            for job in self.jobs:
                if job.serial == body.job:
                    self.jobs.remove(job)
                    break
        elif kind == "notice":
            if body.diverged:
                self._send_heartbeat()  # the server waits for this acknowledgement before it exits
                self._end(Diverged(body.text))
            else:
                self.notices.append(body.text)
        elif kind == "over" and self.state != "ended":
            if self.state != "calling":
                self._send_heartbeat()  # the server waits for this acknowledgement
            self.why = body.why
            self.state = "over" if body.done else "calling"
            self.heartbeat = None
            self._drop_jobs()

    def _on_continuation(self, body: messages.Continuation, now_s: float) -> None:
        """Number the job that follows from the forecast, and send its result if it has one."""
        job = self.forecasts.unconfirmed
        if job is None:  # the loop has not asked for it yet
            job = self.forecasts.start_next_job()
            if job is None:
                raise BadArray("a job continues from a forecast that was not received")
            self.jobs.append(job)
        self.forecasts.unconfirmed = None
        job.serial = job.number = body.job
        job.step = body.step
        if self.forecasts.holds_result:
            self.answer(job, now_s)

    def _read_model(self, message: Received) -> NDArray:
        """Return the model that came with ``message``, or else the last one received."""
        x = message.arrays.pop("x", self._model)
        if x is None:
            raise BadArray("the first job has no model")
        if self._receives_changes:
            x.flags.writeable = False  # the next change is added to it
        self._model = None if self._forgets else x
        return x

    def _read_job(self, message: Received) -> Job:
        x = self._read_model(message)
        arrays = cast(dict[str, NDArray], message.arrays)  # all pieces have arrived

        def select(prefix: str) -> dict[str, NDArray] | None:
            names = [name for name in arrays if name.startswith(prefix)]
            return {name.removeprefix(prefix): arrays[name] for name in names} or None

        body = message.body
        job = Job(body.job, 0, body.job, x, body.step)
        if not arrays:
            return job.set_input(body.shard, body.draw, body.steps)
        job.note = select(messages.NOTE)
        return job.set_input(body.shard, body.draw, body.steps, select(messages.STATE))

    # -- Called by the worker --------------------------------------------------------------------

    def request_downloads(self, bits: int, now_s: float) -> None:
        """Ask for forecasts, and for model changes in ``bits`` bits unless that is 0.

        A training loop calls this before ``ready``.
        """
        self._receives_changes = bool(bits)
        self._send("download", (bits,), None, now_s)

    def ready(
        self,
        kinds: Mapping[str, Kind],
        now_s: float,
        shapes: str = "",
        forgets: bool = False,
        frozen: Digests | None = None,
    ) -> None:
        """Report that the task in ``welcome`` is built.

        Args:
            kinds: The messages that this task needs.
            now_s: The current time.
            shapes: The parameters of a training loop, encoded by ``core.shapes``.
            forgets: Whether to receive a model with every job, which it may then overwrite.
            frozen: Checksums of a training loop's frozen parameters.

        Raises:
            ConfigError: The messages differ from the server's.
        """
        assert self.welcome is not None
        mine = messages.manifest(kinds)
        theirs = self.welcome.manifest
        self._kinds = kinds
        self._forgets = forgets
        self._reader = Reader(self.run, kinds)
        self._assembly = Assembly(kinds, self.memory)
        self.welcome = None
        self.state = "working"
        if frozen is not None:
            self._attach("frozen", json.dumps(frozen).encode(), now_s)
        self._send("ready", messages.Ready(mine, shapes, forgets), None, now_s)
        self._announce_streams(now_s)
        if mine != theirs:
            raise ConfigError(
                f"this worker's task differs from the server's: it has {mine}, the server has "
                f"{theirs}. Give both the same data and the same version of offbeat."
            )

    def take(self) -> Job | None:
        """Return the next job to compute, or None."""
        job = self.jobs.popleft() if self.jobs else self.forecasts.start_next_job()
        if job is not None:
            self._taken.append(job)
        return job

    def wants(self, job: Job) -> bool:
        """Return whether the result of ``job`` would still count."""
        return any(taken is job for taken in self._taken)

    def _finish(self, job: Job) -> bool:
        """Mark ``job`` as finished, and return whether it still counts.

        Jobs are compared by identity, because another server may reuse their numbers.
        """
        for index, taken in enumerate(self._taken):
            if taken is job:
                del self._taken[index]
                return True
        self.counts["in_vain"] += 1
        return False

    def answer(self, job: Job, now_s: float) -> None:
        """Send the result of ``job``, or keep it until the server has assigned that job."""
        if job is self.forecasts.unconfirmed:
            self.forecasts.holds_result = True
            return
        if not self._finish(job):
            return
        self.forecasts.remember_result(job)
        arrays: dict[str, NDArray | bytes] = {"payload": job.payload}
        for name, row in (job.worker_state or {}).items():
            arrays[messages.STATE + name] = row
        if job.constants is not None:
            self._attach("constants", job.constants, now_s)
        if job.buffers:
            self._attach("buffers", encode_buffers(job.buffers), now_s)
        self._send("result", (job.serial, job.loss, job.spent_s), arrays, now_s)

    def _attach(self, name: str, data: bytes, now_s: float) -> None:
        """Send a file ahead of the message that it goes with."""
        whole = np.frombuffer(data, np.uint8)
        for offset in range(0, len(whole), PIECE_BYTES):
            self._send("attachment", (name,), {"part": whole[offset : offset + PIECE_BYTES]}, now_s)

    def failed(self, job: Job, why: str, now_s: float) -> None:
        """Report that the task's code raised in ``job``; ``why`` is the traceback."""
        if self._finish(job):
            failure = messages.Failure(job.serial, why[-messages.MAX_TEXT // 8 :])
            self._send("failure", failure, None, now_s)

    def leave(self, why: str, now_s: float) -> None:
        """Give up all jobs and leave the run."""
        self._drop_jobs()
        if self._is_member:
            self._send("leave", messages.Leave(why), None, now_s)

    @property
    def pending(self) -> int:
        """The number of messages that the server has not acknowledged."""
        return self._link.pending if self._is_member else 0

    @property
    def is_congested(self) -> bool:
        """Whether messages are queued because the window is full."""
        return self._link.queued > 0 and self._is_member

    @property
    def held(self) -> bool:
        """Whether a message waits for room on a stream."""
        return self._hello.streams > 1 and self._link.open and self._is_member

    # -- Timers and outgoing messages ------------------------------------------------------------

    def feed(self, now_s: float) -> bool:
        """Send waiting messages that now have room; return whether the outbox has any."""
        if self.held:
            self._flush(now_s)
        return bool(self.outbox)

    def tick(self, now_s: float) -> None:
        """Send any hello, retransmission or heartbeat that is due."""
        if self.state == "calling" and now_s >= self._next_hello_s:
            fields = astuple(self._hello)
            self.outbox.append(pack(split_message("hello", fields)[0], self.run, self.node, 0))
            self._next_hello_s = now_s + self._retry_s
            self._retry_s = min(2 * self._retry_s, MAX_HELLO_INTERVAL_S)
        elif self._is_member:
            self._flush(now_s)
            if now_s >= self._next_heartbeat_s:
                self._next_heartbeat_s = now_s + self.liveness.heartbeat_s
                self._send_heartbeat()
            self._mute_if_stalled(now_s)

    def _mute_if_stalled(self, now_s: float) -> None:
        link, liveness = self._link, self.liveness
        link.count_wait(now_s, liveness.heartbeat_s)
        is_quiet = now_s - self._heard_s > liveness.stall_s
        may_be_stalled = is_quiet and (not link.pending or link.is_stalled(liveness.stall_s))
        self.muted_until_s = now_s + liveness.heartbeat_s if may_be_stalled else -math.inf

    def due_s(self) -> float:
        """Return when ``tick`` next has something to do."""
        if self.state == "calling":
            return self._next_hello_s
        return min(self._next_heartbeat_s, self._link.due_s())

    def _send_heartbeat(self) -> None:
        """Send a heartbeat.

        The server learns the main connection's address only from a message that is sequenced or
        acknowledges something, so a sequenced heartbeat is added while there is neither.
        """
        if not self._link.acknowledged and not self._link.pending:
            self._link.send(split_message("pulse", messages.WorkerHeartbeat())[0])
        self.outbox.append(
            self._pack_unsequenced("pulse", messages.WorkerHeartbeat(), self._link.acknowledged)
        )

    def _send(
        self, kind: str, body: Body, arrays: Mapping[str, NDArray | bytes] | None, now_s: float
    ) -> None:
        for encoded in split_message(kind, body, arrays):
            self._link.send(encoded)
        self._flush(now_s)

    def _flush(self, now_s: float) -> None:
        limit = WINDOW
        if self._hello.streams > 1:  # one message at a time, to whichever stream has room
            limit = int(not self.outbox and self.room())
        for sequence, encoded in self._link.pop_due(now_s, limit):
            self.outbox.append(self._pack(encoded, self._link.acknowledged, sequence))
        if self._link.owes(now_s):
            self._send_heartbeat()

    def _pack_unsequenced(self, kind: str, body: Struct, acknowledged: int) -> list[Buffer]:
        return self._pack(split_message(kind, body)[0], acknowledged)

    def _pack(self, encoded: Frames, acknowledged: int, sequence: int = 0) -> list[Buffer]:
        return pack(
            encoded, self.run, self.node, self.incarnation, self.server, sequence, acknowledged
        )
