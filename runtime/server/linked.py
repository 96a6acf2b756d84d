"""Job schedulers for fleets whose models and updates share a simulated network.

A model is sent when its job is assigned, and an update when the job ends. Concurrent messages share
bandwidth (see ``workers.fleet.traffic``), so an arrival time is not known in advance. A message
first waits for its latency and then queues on its line.

A *line* is one direction of one connection. Worker w receives on line 2w and sends on line 2w + 1.
The server of region r sends to the global server on line 2(n + r) and receives on the next one.
"""

import math
from collections.abc import Mapping
from dataclasses import replace
from heapq import heapify, heappop, heappush
from typing import Any

from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.state import dump_state, load_state
from offbeat.runtime.compute.backend import ComputeBackend
from offbeat.runtime.compute.jobs import Job, JobOptions
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.server.live import LiveScheduler
from offbeat.runtime.server.scheduler import JobScheduler, ServerEvent
from offbeat.runtime.server.virtual import VirtualScheduler
from offbeat.workers.fleet.links import SERVER, Route
from offbeat.workers.fleet.traffic import Traffic

MODEL = 0  # offsets of a worker's two lines
UPDATE = 1
# With ``sharing="tcp"``, each message draws its weight on shared links from these. Their range was
# fitted to real runs of two to eight workers behind a link of 100 Mbit/s.
TCP_WEIGHTS = (1, 2, 4, 8)


class LinkedScheduler(JobScheduler):
    """A mixin that times jobs by simulating ``fleet.links``; subclasses add the clock."""

    # Saved as a list, in this order.
    _LINK_STATE = ("traffic", "model_transfers", "_model_arrival_s", "_delayed")

    def __init__(self, experiment: Experiment, backend: ComputeBackend | None = None) -> None:
        super().__init__(experiment, backend)
        assert experiment.fleet.links is not None
        self._links = experiment.fleet.links
        self._sharing_seed = experiment.seed
        self._unit_jitter = replace(experiment.fleet.timing(experiment.seed, 0), jitter_s=1.0)
        self._region_of = {
            worker: region
            for region, workers in enumerate(self._links.regions)
            for worker in workers
        }
        self.traffic = Traffic(self._links.capacity)
        self.model_transfers = 0  # between servers, so far
        self._jobs_by_serial: dict[int, Job] = {}  # all that have not arrived
        self._model_arrival_s: dict[int, float] = {}  # by serial, of jobs that have not begun
        self._download_bytes: dict[int, int] = {}  # by key, of models that wait for their latency
        # Messages that wait for their latency: a heap of (end of the wait, line, key). The key is
        # the job's serial, -1 - serial for the forecast that is sent during a job or, between
        # servers, the timer's token.
        self._delayed: list[tuple[float, int, int]] = []

    def clock_s(self) -> float:
        """Return the time up to which the network may be simulated."""
        return math.inf

    # -- Messages --------------------------------------------------------------------------------

    def _find_route(self, line: int) -> Route:
        owner, is_reverse = divmod(line, 2)
        if owner >= self.n:
            source = _regional_server(owner - self.n)
            target = SERVER
        else:
            source = _regional_server(self._region_of[owner]) if self.regional else SERVER
            target = owner
        if is_reverse:
            return self._links.route(target, source)
        return self._links.route(source, target)

    def assign(
        self, worker: int, x: NDArray, step: int, options: JobOptions | None = None
    ) -> Job | None:
        if options is not None and options.since_s is not None:
            raise ConfigError(
                "a job cannot be backdated when fleet.links is set, because the messages of that "
                "time have already been simulated. Set the algorithm's charged = true."
            )
        job = super().assign(worker, x, step, options)
        if job is not None:
            self._jobs_by_serial[job.serial] = job
            self._send_model(job)
        return job

    def _send_model(self, job: Job) -> None:
        self._send(2 * job.worker + MODEL, job.serial, job.assigned_s, job.number)

    def transfer_model(self, region: int, back: bool, token: int) -> bool:
        if not self.regional:
            return False
        self._send(2 * (self.n + region) + back, token, self.now_s, self.model_transfers)
        self.model_transfers += 1
        return True

    def _send(self, line: int, key: int, now_s: float, number: int) -> None:
        """Start a message's latency. ``number`` selects its random jitter."""
        route = self._find_route(line)
        delay_s = route.latency_s
        if route.jitter_s:
            owner, is_reverse = divmod(line, 2)
            delay_s += route.jitter_s * self._unit_jitter.jitter(owner, number)[is_reverse]
        heappush(self._delayed, (now_s + delay_s, line, key))

    def _enqueue(self, line: int, key: int, now_s: float) -> None:
        """Queue a message on its line, now that its latency has passed."""
        if line >= 2 * self.n:
            nbytes = self._model_bytes
        elif key < 0:  # a forecast
            nbytes = self._download_bytes.pop(key, 0)
        else:
            job = self._jobs_by_serial.get(key)
            if job is None:  # it was dropped
                return
            if line % 2 == MODEL:
                nbytes = self._download_bytes.pop(key, job.x.nbytes) + job.note_bytes
            else:
                nbytes = self._count_update_bytes(job)
        route = self._find_route(line)
        weight = 1
        if route.shared and self._links.sharing == "tcp":
            number = self.model_transfers if line >= 2 * self.n else abs(key)  # tokens repeat
            generator = rng(self._sharing_seed, "link share", line, number)
            weight = TCP_WEIGHTS[generator.integers(len(TCP_WEIGHTS))]
        self.traffic.send(now_s, line, (line, key), nbytes, route.bandwidth, route.shared, weight)

    def _count_update_bytes(self, job: Job) -> int:
        return self.store.count_upload_bytes(job)

    def _on_transmitted(self, line: int, key: int, now_s: float) -> None:
        """Handle a message whose last byte has arrived."""
        if line >= 2 * self.n:
            self._push_timer(now_s, key)
            return
        job = self._jobs_by_serial[key]
        if line % 2 == MODEL:
            self._model_arrival_s[key] = now_s
            if job.order >= 0:
                self._begin_computing(job)
        else:
            job.time_s = now_s
            heappush(self._heap, (now_s, job.order, job))

    # -- Jobs ------------------------------------------------------------------------------------

    def _start_job(self, job: Job, start_s: float) -> None:
        if not self._is_plain_gradient:
            self.lifecycle.begin_server_job(job, start_s)
        job.start_s = job.end_s = job.time_s = math.inf
        job.order = self._order
        job.late = False
        self._order += 1
        self._running[job.worker] = job
        if self.store.rows:
            self._submit_with_state(job)
        if job.serial in self._model_arrival_s:
            self._begin_computing(job)

    def _begin_computing(self, job: Job) -> None:
        """Time a job whose worker has the model and is free."""
        model_arrival_s = self._model_arrival_s.pop(job.serial)
        job.start_s, job.end_s, _ = self._plan_times(
            job.worker, job.number, model_arrival_s, self._free_s[job.worker], job.steps
        )
        self._free_s[job.worker] = job.end_s

    def _drop(self, job: Job) -> None:
        super()._drop(job)
        del self._jobs_by_serial[job.serial]
        self._model_arrival_s.pop(job.serial, None)
        self._download_bytes.pop(job.serial, None)
        for direction in (MODEL, UPDATE):
            line = 2 * job.worker + direction
            self.traffic.drop(self.now_s, line, (line, job.serial))

    def _next_network_event_s(self) -> float:
        return min(self._delayed[0][0] if self._delayed else math.inf, self.traffic.next_s)

    def is_idle(self) -> bool:
        return super().is_idle() and self._next_network_event_s() == math.inf

    def pop_event(self, before_s: float) -> ServerEvent | None:
        while True:
            next_s = self._next_network_event_s()
            event = super().pop_event(min(before_s, next_s))  # type: ignore[safe-super]
            if isinstance(event, Job):
                del self._jobs_by_serial[event.serial]
            if event is not None or next_s >= before_s or next_s > self.clock_s():
                return event
            if next_s == self.traffic.next_s:
                for line, key in self.traffic.through():
                    self._on_transmitted(line, key, next_s)
            else:
                _, line, key = heappop(self._delayed)
                self._enqueue(line, key, next_s)

    # -- Checkpoints -----------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        return super().state() | {
            "links": dump_state([getattr(self, key) for key in self._LINK_STATE])
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        super().restore(state)
        current = [getattr(self, key) for key in self._LINK_STATE]
        vars(self).update(zip(self._LINK_STATE, load_state(current, state["links"]), strict=True))
        self._jobs_by_serial = {job.serial: job for job in self.jobs()}
        arrived = [job for job in self.running_jobs() if job.time_s < math.inf]
        self._heap = [(job.time_s, job.order, job) for job in arrived]
        heapify(self._heap)


def _regional_server(region: int) -> int:
    """Return the address of a region's server for ``Links.route``."""
    return SERVER - 1 - region


class LinkedVirtualScheduler(LinkedScheduler, VirtualScheduler):
    """Simulated links under the virtual clock."""

    def _begin_computing(self, job: Job) -> None:
        super()._begin_computing(job)
        self._send(2 * job.worker + UPDATE, job.serial, job.end_s + self._sending_s, job.number)

    def _count_update_bytes(self, job: Job) -> int:
        if job.payload is None:
            self._wait_for_result(job)
        return super()._count_update_bytes(job)


class LinkedLiveScheduler(LinkedScheduler, LiveScheduler):
    """Simulated links under the real clock: a result is withheld until they have delivered it."""

    clock_s = LiveScheduler.clock_s

    def __init__(self, experiment: Experiment, backend: ComputeBackend) -> None:
        super().__init__(experiment, backend)
        self._forecast_arrival_s: dict[int, float] = {}  # by worker, of its last forecast

    def _send_model(self, job: Job) -> None:
        nbytes = self.backend.count_download_bytes(job)
        forecast_arrival_s = self._forecast_arrival_s.pop(job.worker, None)
        if nbytes is None and forecast_arrival_s is not None:
            self._on_transmitted(2 * job.worker + MODEL, job.serial, forecast_arrival_s)
        else:  # a job whose forecast is still in transit follows it as an empty message
            self._download_bytes[job.serial] = nbytes or 0
            super()._send_model(job)

    def _on_forecast_sent(self, job: Job, nbytes: int) -> None:
        key = -1 - job.serial
        self._download_bytes[key] = nbytes
        self._send(2 * job.worker + MODEL, key, self.now_s, job.number)

    def _on_transmitted(self, line: int, key: int, now_s: float) -> None:
        if line >= 2 * self.n or key >= 0:
            super()._on_transmitted(line, key, now_s)
        elif -1 - key in self._jobs_by_serial:  # else the next job already waits behind it
            self._forecast_arrival_s[line // 2] = now_s

    def _begin_computing(self, job: Job) -> None:
        super()._begin_computing(job)
        if job.payload is not None:
            self._on_result(job)

    def _on_result(self, job: Job) -> None:
        if job.end_s == math.inf:  # the simulated model is still in transit
            return
        spent_s = job.spent_s / self._time_scale if self._speeds_are_measured else 0.0
        job.end_s = max(job.end_s + spent_s, self.clock_s())
        self._send(2 * job.worker + UPDATE, job.serial, job.end_s, job.number)
        self._deferred.append(lambda: None)  # ends the current wait, whose deadline has changed
