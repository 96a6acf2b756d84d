"""Jobs whose models and updates travel over a fleet's links, under a virtual or a real clock.

A model travels from its assignment on, an update from the end of its job.  What is on its way at
the same time shares the links (``workers.traffic``), so nobody knows when it arrives before it
does.  A message takes its latency first, and then its place on the line, behind those before it.
"""

import math
from collections.abc import Mapping
from dataclasses import replace
from heapq import heapify, heappop, heappush
from typing import Any

from numpy.typing import NDArray

from offbeat.core import state as trees
from offbeat.core.errors import ConfigError
from offbeat.runtime.compute.backend import ComputeBackend
from offbeat.runtime.compute.jobs import Job, JobOptions
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.server.live import LiveWorkers
from offbeat.runtime.server.scheduler import Ledger, ServerEvent
from offbeat.runtime.server.virtual import VirtualWorkers
from offbeat.workers.fleet.links import SERVER, Route
from offbeat.workers.fleet.traffic import Traffic

# What travels over the lines of worker w, 2 w and 2 w + 1.  Those of region r's server, to the
# global one and back, are 2 (n + r) and the next.
MODEL, UPDATE = 0, 1


class Linked(Ledger):
    """See the module; the two classes below say what time is."""

    _LINKS = "traffic", "carried_models", "_here_s", "_far"  # of its state

    def __init__(self, experiment: Experiment, backend: ComputeBackend | None = None) -> None:
        super().__init__(experiment, backend)
        assert experiment.fleet.links is not None
        self._links = experiment.fleet.links
        timing = experiment.fleet.timing(experiment.seed, 0)
        self._units = replace(timing, jitter_s=1.0)  # of a route's jitter
        self._home = {w: r for r, mine in enumerate(self._links.regions) for w in mine}
        self.traffic = Traffic(self._links.capacity)
        self.carried_models = 0  # between servers
        self._out: dict[int, Job] = {}  # by serial, all that have not arrived
        self._here_s: dict[int, float] = {}  # when models came whose jobs have not begun
        # Heap of (when it is at its line, that line, the job's serial or, between servers, token).
        self._far: list[tuple[float, int, int]] = []

    def clock_s(self) -> float:
        """How far time has gone on by itself."""
        return math.inf

    # -- Messages ------------------------------------------------------------------------------

    def _route(self, line: int) -> Route:
        """What is between the ends of ``line``."""
        who, back = divmod(line, 2)
        if who >= self.n:
            ends = SERVER - 1 - (who - self.n), SERVER
        else:
            ends = (SERVER - 1 - self._home[who] if self.regional else SERVER), who
        return self._links.route(*(ends[::-1] if back else ends))

    def take(
        self, worker: int, x: NDArray, step: int, options: JobOptions | None = None
    ) -> Job | None:
        if options is not None and options.since_s is not None:
            raise ConfigError(
                "over links a job cannot count as begun before now, as others' messages were on "
                "their way then; take charged = true"
            )
        job = super().take(worker, x, step, options)
        if job is not None:
            self._out[job.serial] = job
            self._send(2 * job.worker + MODEL, job.serial, job.assigned_s, job.number)
        return job

    def carry(self, region: int, back: bool, token: int) -> bool:
        if not self.regional:
            return False
        self._send(2 * (self.n + region) + back, token, self.now_s, self.carried_models)
        self.carried_models += 1
        return True

    def _send(self, line: int, key: int, now_s: float, number: int) -> None:
        """A message sets out."""
        route, (who, back) = self._route(line), divmod(line, 2)
        delay_s = route.latency_s
        if route.jitter_s:
            delay_s += route.jitter_s * self._units.jitter(who, number)[back]
        heappush(self._far, (now_s + delay_s, line, key))

    def _enter(self, line: int, key: int, now_s: float) -> None:
        """A message is at its line."""
        if line >= 2 * self.n:
            nbytes = self._model_bytes
        elif (job := self._out.get(key)) is None:
            return  # it was taken back
        else:
            nbytes = job.x.nbytes + job.note_bytes if line % 2 == MODEL else self._size(job)
        route = self._route(line)
        self.traffic.send(now_s, line, (line, key), nbytes, route.bandwidth, route.shared)

    def _size(self, job: Job) -> int:
        """Bytes of its update."""
        return self._upload_bytes(job)

    def _through(self, line: int, key: int, now_s: float) -> None:
        """All of a message is there."""
        if line >= 2 * self.n:
            self._order += 1
            heappush(self._timers, (now_s, self._order, key))
            self._await_change()
        elif line % 2 == MODEL:
            self._here_s[key] = now_s
            if self._out[key].order >= 0:
                self._begin(self._out[key])
        else:
            job = self._out[key]
            job.time_s = now_s
            heappush(self._heap, (now_s, job.order, job))

    # -- Jobs ----------------------------------------------------------------------------------

    def _start(self, job: Job, start_s: float) -> None:
        job.start_s = job.end_s = job.time_s = math.inf
        job.order, job.late = self._order, False
        self._order += 1
        self._running[job.worker] = job
        if self._kept:
            self._hand(job)
        if job.serial in self._here_s:
            self._begin(job)

    def _begin(self, job: Job) -> None:
        """Its worker has the model, and nothing else to do."""
        here_s, free_s = self._here_s.pop(job.serial), self._free_s[job.worker]
        job.start_s, job.end_s, _ = self._plan(job.worker, job.number, here_s, free_s, job.steps)
        self._free_s[job.worker] = job.end_s

    def _drop(self, job: Job) -> None:
        super()._drop(job)
        del self._out[job.serial]
        self._here_s.pop(job.serial, None)
        for what in (MODEL, UPDATE):
            line = 2 * job.worker + what
            self.traffic.drop(self.now_s, line, (line, job.serial))

    def _next_s(self) -> float:
        """When something happens on the links."""
        return min(self._far[0][0] if self._far else math.inf, self.traffic.next_s)

    def idle(self) -> bool:
        return super().idle() and self._next_s() == math.inf

    def pop(self, before_s: float) -> ServerEvent | None:
        while True:
            next_s = self._next_s()
            event = super().pop(min(before_s, next_s))  # type: ignore[safe-super]
            if isinstance(event, Job):
                del self._out[event.serial]
            if event is not None or next_s >= before_s or next_s > self.clock_s():
                return event
            if next_s == self.traffic.next_s:
                for line, key in self.traffic.through():
                    self._through(line, key, next_s)
            else:
                _, line, key = heappop(self._far)
                self._enter(line, key, next_s)

    # -- Checkpoints ---------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        return super().state() | {"links": trees.dump([getattr(self, key) for key in self._LINKS])}

    def restore(self, state: Mapping[str, Any]) -> None:
        super().restore(state)
        olds = [getattr(self, key) for key in self._LINKS]
        vars(self).update(zip(self._LINKS, trees.load(olds, state["links"]), strict=True))
        self._out = {job.serial: job for job in self.jobs()}
        self._heap = [(j.time_s, j.order, j) for j in self.running() if j.time_s < math.inf]
        heapify(self._heap)


class LinkedVirtual(Linked, VirtualWorkers):
    """Under a virtual clock."""

    def _begin(self, job: Job) -> None:
        super()._begin(job)
        self._send(2 * job.worker + UPDATE, job.serial, job.end_s, job.number)

    def _size(self, job: Job) -> int:
        if job.payload is None:
            self._compute(job)
        return super()._size(job)


class LinkedLive(Linked, LiveWorkers):
    """Under a real clock: a result is withheld until the emulated links have brought it."""

    clock_s = LiveWorkers.clock_s

    def _begin(self, job: Job) -> None:
        super()._begin(job)
        if job.payload is not None:
            self._answered(job)

    def _answered(self, job: Job) -> None:
        if job.end_s < math.inf:  # else its model is still on its way
            spent_s = job.spent_s / self._pace if self._measured else 0.0
            job.end_s = max(job.end_s + spent_s, self.clock_s())
            self._send(2 * job.worker + UPDATE, job.serial, job.end_s, job.number)
            self._came.append(lambda: None)  # who waits for the next event looks again
