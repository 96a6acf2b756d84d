"""A worker's side of the protocol: messages and time in, messages and jobs out.

It knows no socket; see ``runtime.protocol.server``.  It says hello until it is welcomed, and again
whenever the server does not know it (any more): after a restart of either, a partition, a long
sleep.
"""

import json
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
from msgspec import Struct
from msgspec.structs import astuple
from numpy.typing import NDArray

from offbeat.core.errors import (
    BadArray,
    ConfigError,
    Diverged,
    Fenced,
    OffbeatError,
    PeerError,
    Refused,
)
from offbeat.core.model_state import Digests, encode_buffers
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.engines.zmq.protocol import messages as say
from offbeat.runtime.engines.zmq.protocol.channel import WINDOW, ReliableChannel
from offbeat.runtime.engines.zmq.protocol.mismatch import complete_refusal
from offbeat.runtime.engines.zmq.protocol.roster import MOST_OFFENCES
from offbeat.runtime.engines.zmq.protocol.wire import (
    PIECE_BYTES,
    Assembly,
    Body,
    Buffer,
    Frames,
    Kind,
    Memory,
    Reader,
    Received,
    blank,
    pack,
    parcels,
)
from offbeat.runtime.experiment.engines import Liveness

RETRY_MOST_S = 5.0  # between two greetings


class WorkerProtocol:
    """One worker process.

    Args:
        node: its name; its key's, where there are keys.
        nonce: a random number of this process.
        package: the version of this package.
        where: the process runs.
        now_s: the time.
        resend_s: see ``ReliableChannel``; short where messages get lost without a ``lost``.
        streams: connections that messages go over, in turn.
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
        self.node, self.nonce, self._hello = node, nonce, say.Hello(nonce, package, where, streams)
        self.run = ""
        self.incarnation = self.server = 0  # its own, as the server gave it, and the server's
        self.liveness = Liveness()
        self.state = "calling"  # then "building", "working", and "over" or, with a fate, "ended"
        self.welcome: say.Welcome | None = None  # to be built and answered with ``ready``
        self.jobs: deque[Job] = deque()  # to be computed, oldest first
        self._taken: list[Job] = []  # being computed
        self.fate: OffbeatError | None = None
        self.why = ""  # it is over
        self.notices: list[str] = []  # from the server, to be shown to the user
        self.outbox: list[list[Any]] = []
        self.pulse: list[Any] | None = None  # frames that say that it is alive; for any thread
        self.counts: Counter[str] = Counter()
        self._offences = 0  # messages of the server that could not be read
        self.last_said = ""  # why it waits
        self._kinds: Mapping[str, Kind] = say.GREETING
        self._reader = Reader("", self._kinds)
        self._link: ReliableChannel = ReliableChannel(resend_s=1.0)
        self.room: Callable[[], bool] = lambda: True  # on a stream for one message
        self.memory: Memory = blank  # for models
        self._assembly = Assembly(self._kinds)
        self._model: NDArray | None = None  # of the last job, unless it
        self._forgets = False
        self._hello_s, self._retry_s = now_s, self.liveness.heartbeat_s
        self._pulse_s = now_s

    # -- What comes in ---------------------------------------------------------------------------

    def receive(self, frames: Sequence[Buffer], now_s: float) -> None:
        """A message from the server's address."""
        try:
            self._take(self._reader.read(frames), now_s)
        except PeerError as error:
            self.counts[error.name] += 1
            self._offences += 1
            if self._offences >= MOST_OFFENCES:
                self._end(PeerError(f"the server's messages cannot be read: {error}"))

    def _take(self, message: Received, now_s: float) -> None:
        head, body = message.head, message.body
        replaced = head.run == self.run and head.incarnation < self.server
        if replaced or head.to not in (0, self.incarnation):
            return  # of a server that was replaced, or to a process that was this one
        if head.kind == "welcome":
            if body.nonce == self.nonce:
                self._welcomed(message, now_s)
        elif head.kind == "refusal":
            if body.nonce == self.nonce or (body.replaced and head.to == self.incarnation):
                self._refused(body, now_s)
        elif head.kind == "over" and not head.sequence:
            if self.state == "calling":  # for a place, or to come back
                self.last_said = body.why
                self._hear(message)
        elif head.kind == "again" or head.incarnation != self.server:
            late = head.kind == "again" and body.server not in (0, self.server)
            if self.state in ("building", "working") and not late:
                self._call(now_s)
        elif self.state in ("building", "working"):
            self._link.acknowledge(head.acknowledged, now_s)
            if head.sequence:
                for passed in self._link.receive(head.sequence, message, now_s):
                    if (whole := self._assembly.take(passed)) is not None:
                        self._hear(whole)
            if self._link.urgent:
                self._flush(now_s)

    def _welcomed(self, message: Received, now_s: float) -> None:
        head, body = message.head, message.body
        if head.run == self.run:
            if (head.incarnation, body.incarnation) <= (self.server, self.incarnation):
                return  # another answer to the same greeting, or to an older one
        elif self.state != "calling":
            return  # of a run that this one did not ask
        self.run, self.server, self.incarnation = head.run, head.incarnation, body.incarnation
        self.liveness = Liveness(body.suspect_after_s)
        self._reader = Reader(self.run, self._kinds)
        self._reset()
        self._retry_s = self.liveness.heartbeat_s
        self.welcome, self.state = body, "building"
        self.pulse = self._unordered("pulse", say.Pulse(), 0)
        self._pulsate()

    def _reset(self) -> None:
        resend_s = self._resend_s or self.liveness.resend_s
        self._link = ReliableChannel(resend_s=resend_s, ack_s=self.liveness.tick_s)
        self._assembly = Assembly(self._kinds, self.memory)
        self._model = None
        self._forget()

    def lost(self, now_s: float) -> None:
        """The connection is a new one: what was on its way may be lost."""
        if self.state in ("building", "working"):
            self._link.lost(now_s)
            self._speak(now_s)
        elif self.state == "calling":
            self._hello_s = min(self._hello_s, now_s)

    def _speak(self, now_s: float) -> None:
        """Have the server hear every connection, where there are several."""
        if (streams := self._hello.streams) > 1:
            for _ in range(streams):
                self._link.send(parcels("pulse", say.Pulse())[0])
        self._flush(now_s)

    def _refused(self, refusal: say.Refusal, now_s: float) -> None:
        self.last_said = refusal.why
        if refusal.replaced:
            self._end(Fenced(f"{refusal.why}; this one ends"))
        elif refusal.retry_s < 0:
            self._end(Refused(f"the server refuses this worker: {complete_refusal(refusal.why)}"))
        else:
            self.state, self.pulse = "calling", None
            self._hello_s = now_s + refusal.retry_s

    def _forget(self) -> None:
        """What was to be computed does not count any more."""
        self.jobs.clear()
        self._taken.clear()

    def _end(self, fate: OffbeatError) -> None:
        self.state, self.fate, self.pulse = "ended", fate, None
        self._forget()

    def _call(self, now_s: float) -> None:
        """Say hello again: what was being done does not count any more."""
        self.state, self.pulse, self.welcome = "calling", None, None
        self._forget()
        self.counts["rejoins"] += 1
        self._hello_s = now_s

    def _hear(self, message: Received) -> None:
        kind, body = message.head.kind, message.body
        if kind == "work":
            x = message.arrays.pop("x", None)
            if x is None and (x := self._model) is None:
                raise BadArray("the first work has no model")
            self._model = None if self._forgets else x
            job = Job(body.job, 0, body.job, x, body.step)
            named: dict[str, Any] = {say.KEPT: {}, say.NOTE: {}}
            for name, array in message.arrays.items():
                named[name[: len(say.KEPT)]][name[len(say.KEPT) :]] = array
            kept, job.note = named[say.KEPT] or None, named[say.NOTE] or None
            self.jobs.append(job.addressed(body.shard, body.draw, body.steps, kept))
        elif kind == "cancel":
            for job in self.jobs:
                if job.serial == body.job:
                    self.jobs.remove(job)
                    break
        elif kind == "notice":
            if body.diverged:
                self._pulsate()  # the server waits for this acknowledgement before it exits
                self._end(Diverged(body.text))
            else:
                self.notices.append(body.text)
        elif kind == "over" and self.state != "ended":
            if self.state != "calling":
                self._pulsate()  # the last word, for which the server waits
            self.why = body.why
            self.state, self.pulse = "over" if body.done else "calling", None
            self._forget()

    # -- What the worker does --------------------------------------------------------------------

    def ready(
        self,
        kinds: Mapping[str, Kind],
        now_s: float,
        shapes: str = "",
        forgets: bool = False,
        frozen: Digests | None = None,
    ) -> None:
        """The task of ``welcome`` is built, and its messages look like ``kinds``.

        ``shapes`` are those of a loop's model; see ``runtime.base.shapes``.  One that ``forgets``
        gets a model with every job, which is its own to overwrite.  ``frozen`` has the checksums of
        a loop's frozen parameters.

        Raises:
            ConfigError: they do not look as the server says.
        """
        assert self.welcome is not None
        mine, theirs = say.manifest(kinds), self.welcome.manifest
        self._kinds, self._forgets = kinds, forgets
        self._reader = Reader(self.run, kinds)
        self._assembly = Assembly(kinds, self.memory)
        self.welcome, self.state = None, "working"
        if frozen is not None:
            self._attach("frozen", json.dumps(frozen).encode(), now_s)
        self._say("ready", say.Ready(mine, shapes, forgets), None, now_s)
        self._speak(now_s)
        if mine != theirs:
            raise ConfigError(
                f"this worker's task differs from the server's: {mine} here, {theirs} there; "
                "give both the same data and the same version of offbeat"
            )

    def take(self) -> Job | None:
        """The next job to compute, if there is one."""
        if not self.jobs:
            return None
        self._taken.append(self.jobs.popleft())
        return self._taken[-1]

    def wants(self, job: Job) -> bool:
        """Whether the result of ``job`` would still count."""
        return any(taken is job for taken in self._taken)

    def _done(self, job: Job) -> bool:
        """Whether ``job`` still counts: jobs of another incarnation have the same numbers."""
        for place, taken in enumerate(self._taken):
            if taken is job:
                del self._taken[place]
                return True
        self.counts["in_vain"] += 1
        return False

    def answer(self, job: Job, now_s: float) -> None:
        """Send what came of ``job``."""
        if not self._done(job):
            return
        arrays: dict[str, Any] = {"payload": job.payload}
        for name, row in (job.kept or {}).items():
            arrays[say.KEPT + name] = row
        if job.constants is not None:
            self._attach("constants", job.constants, now_s)
        if job.buffers:
            self._attach("buffers", encode_buffers(job.buffers), now_s)
        self._say("result", (job.serial, job.loss, job.spent_s), arrays, now_s)

    def _attach(self, name: str, data: bytes, now_s: float) -> None:
        """Send a file ahead of the message that it goes with."""
        whole = np.frombuffer(data, np.uint8)
        for at in range(0, len(whole), PIECE_BYTES):
            self._say("attachment", (name,), {"part": whole[at : at + PIECE_BYTES]}, now_s)

    def failed(self, job: Job, why: str, now_s: float) -> None:
        """The code of the task raised in ``job``."""
        if self._done(job):
            failure = say.Failure(job.serial, why[-say.MOST_TEXT // 8 :])
            self._say("failure", failure, None, now_s)

    def leave(self, why: str, now_s: float) -> None:
        """Hand back what is not computed, and go."""
        self._forget()
        if self.state in ("building", "working"):
            self._say("leave", say.Leave(why), None, now_s)

    @property
    def pending(self) -> int:
        """Messages that the server has not acknowledged."""
        return self._link.pending if self.state in ("building", "working") else 0

    @property
    def clogged(self) -> bool:
        """Whether something waits until the server has acknowledged what was sent before."""
        return self._link.queued > 0 and self.state in ("building", "working")

    @property
    def held(self) -> bool:
        """Whether something waits for room on a stream."""
        return self._hello.streams > 1 and self._link.open and self.state in ("building", "working")

    # -- Time and what goes out ------------------------------------------------------------------

    def feed(self, now_s: float) -> bool:
        """Go on with what waited for room; answers whether there was some."""
        if self.held:
            self._flush(now_s)
        return bool(self.outbox)

    def tick(self, now_s: float) -> None:
        """Let time pass: greet, send again, say that it is alive."""
        if self.state == "calling" and now_s >= self._hello_s:
            fields = astuple(self._hello)
            if self._hello.streams == 1:  # the first release cannot read this field
                fields = fields[:-1]
            self.outbox.append(pack(parcels("hello", fields)[0], self.run, self.node, 0))
            self._hello_s = now_s + self._retry_s
            self._retry_s = min(2 * self._retry_s, RETRY_MOST_S)
        elif self.state in ("building", "working"):
            self._flush(now_s)
            if now_s >= self._pulse_s:
                self._pulse_s = now_s + self.liveness.heartbeat_s
                self._pulsate()

    def due_s(self) -> float:
        """When ``tick`` has something to do, if nothing comes before."""
        if self.state == "calling":
            return self._hello_s
        return min(self._pulse_s, self._link.due_s())

    def _pulsate(self) -> None:
        """Say that it is alive, and where: what acknowledges nothing could be of any connection."""
        if not self._link.acknowledged and not self._link.pending:
            self._link.send(parcels("pulse", say.Pulse())[0])
        self.outbox.append(self._unordered("pulse", say.Pulse(), self._link.acknowledged))

    def _say(
        self, kind: str, body: Body, arrays: Mapping[str, NDArray] | None, now_s: float
    ) -> None:
        for parcel in parcels(kind, body, arrays):
            self._link.send(parcel)
        self._flush(now_s)

    def _flush(self, now_s: float) -> None:
        most = WINDOW
        if self._hello.streams > 1:  # each has its next message when it has room
            most = int(not self.outbox and self.room())
        for sequence, parcel in self._link.out(now_s, most):
            self.outbox.append(self._packed(parcel, self._link.acknowledged, sequence))
        if self._link.owes(now_s):
            self._pulsate()

    def _unordered(self, kind: str, body: Struct, acknowledged: int) -> list[Any]:
        return self._packed(parcels(kind, body)[0], acknowledged)

    def _packed(self, parcel: Frames, acknowledged: int, sequence: int = 0) -> list[Any]:
        ends = self.incarnation, self.server
        return pack(parcel, self.run, self.node, *ends, sequence, acknowledged)
