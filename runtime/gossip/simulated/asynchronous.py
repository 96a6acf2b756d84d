"""Asynchronous gossip under the virtual clock, as a discrete-event simulation.

It runs the same nodes as the real engines (``node.asynchronous``). Completing each exchange
instantly would be simpler, but would hide that compressed mixing at ``gamma = 1`` can diverge.
Missing gradients are computed in one batch when the first of them is due. Messages take as long as
the fleet's links specify. With zero latency they arrive after all other events of that instant, as
they would with a tiny one. A message to an unavailable node waits until the node rejoins.

The *age* of a link is the number of consecutive exchanges that found the other end's value
unchanged; 0 means that it was new every time.
"""

import math
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from heapq import heappop, heappush
from types import MappingProxyType
from typing import Any, NotRequired, TypedDict

import numpy as np
from numpy.typing import NDArray

from offbeat.core.array_types import Array, as_declared
from offbeat.core.errors import ConfigError, make_divergence_error
from offbeat.core.tensors import is_finite, to_numpy
from offbeat.runtime.compute.runner import LARGE_MODEL_BYTES, MAX_BATCH_BYTES, PARALLEL_BATCH_FACTOR
from offbeat.runtime.gossip.loop import VirtualGossipLoop, compute_at_points
from offbeat.runtime.gossip.node.asynchronous import ANSWER, OFFER, SHARES, AsynchronousNode
from offbeat.runtime.gossip.node.method_node import MethodNode
from offbeat.runtime.gossip.node.network import Uplink
from offbeat.runtime.messaging.effects import Compute, Effect, Send
from offbeat.runtime.messaging.items import ChannelValues, load_vector
from offbeat.runtime.messaging.vectors import stack_vectors
from offbeat.workers.fleet.traffic import Traffic
from offbeat.workers.run_progress import JobStart, RunProgress, use_progress
from offbeat.workers.tasks.torch.buffers import BUFFERS
from offbeat.workers.tasks.torch.execution import computes_in_threads
from offbeat.workers.work.contract import WorkerState

MAX_REPORTED_LINKS = 10_000  # the summary lists each link's ages up to this many

PairEvent = tuple[float, int, str, int, tuple[Any, ...]]  # time, order, kind, node, arguments


class SimulatedJob(TypedDict):
    """A node's current job. These names are checkpoint keys."""

    points: tuple[Array, ...]
    number: int
    start_s: float
    read: int  # the finished jobs of all nodes when it was requested
    gradients: tuple[Array, ...] | None  # None until they are computed
    kept: WorkerState  # the worker's state after it
    progress: NotRequired[list[float]]  # a ``RunProgress``, if the schedule follows the run


class AsynchronousLoop(VirtualGossipLoop):
    """One asynchronous gossip run. It takes the arguments of ``VirtualGossipLoop``."""

    # These attribute names and the event kinds are checkpoint keys.
    _STATE = (
        *VirtualGossipLoop._STATE,
        "now_s",
        "gradients_done",
        "undelivered",
        "order",
        "heap",
        "jobs",
        "worker_state",
        "seen",
        "ages",
        "nodes",
        "uplinks",
        "traffic",
        "look_s",
        "lost_s",
    )
    _KEYS = MappingProxyType({"worker_state": "kept"})

    def _set_up(self) -> None:
        fleet = self.fleet
        self.nodes = [AsynchronousNode(self.network, i, closes=False) for i in range(self.n)]
        self.uplinks = [Uplink(fleet, self.experiment.seed, i) for i in range(self.n)]
        for node in self.nodes:
            node.device = self.device
        self.worker_state = self._make_worker_state()  # of all nodes
        self._share_buffers()
        is_threaded = computes_in_threads(self.experiment.task)
        self._batch_factor = PARALLEL_BATCH_FACTOR if is_threaded else 1
        self.now_s = 0.0
        self.gradients_done = 0  # finished jobs of all nodes
        self.order = 0  # of the next event; breaks ties
        self.heap: list[PairEvent] = []
        self.jobs: dict[int, SimulatedJob] = {}
        self.undelivered = 0  # messages to nodes that never rejoin
        # Both by directed link i * n + j.
        self.seen: dict[int, int] = {}  # the round that j was in when i last received from it
        self.ages: dict[int, list[int]] = {}  # exchanges, sum of ages, largest age, current age
        self._absences = fleet.absences(self.experiment.seed) if self.network.dropping else None
        delay_varies = fleet.bandwidth or fleet.jitter_s or fleet.links is not None
        self._fixed_delay_s = None if delay_varies else fleet.latency_s
        capacity = None if fleet.links is None else fleet.links.capacity
        self.traffic = Traffic(capacity) if capacity else None  # None: no link is shared
        self.look_s = math.inf  # when the next message on the shared links is due to finish
        self._handlers: dict[str, Callable[..., None]] = {
            "mail": self._on_message,
            "through": self._on_transmitted,
            "done": self._on_job_done,
            "left": self._on_left,
            "back": self._on_rejoined,
        }

    def _share_buffers(self) -> None:
        """Give each node a view of its buffers, which it sends and averages."""
        if BUFFERS in self.worker_state:
            for i, node in enumerate(self.nodes):
                node.worker_state = {BUFFERS: self.worker_state[BUFFERS][i : i + 1]}

    def restore(self, state: Mapping[str, Any]) -> None:
        super().restore(state)
        self._share_buffers()

    @property
    def step(self) -> int:
        """The average number of finished jobs per node."""
        return self.gradients_done // self.n

    def _count_gradients(self) -> int:
        return self.gradients_done * self.work.steps

    @property
    def time_s(self) -> float:
        return self.now_s

    def counts(self) -> Counter[str]:
        total = Counter[str]()
        for node in self.nodes:
            for key, count in node.counts.items():
                total[key] += count
        total["messages_lost"] += self.undelivered
        return total

    def facts(self) -> dict[str, Any]:
        facts = super().facts()
        if len(self.ages) <= MAX_REPORTED_LINKS:
            facts["edges"] = [
                [*divmod(link, self.n), count, total / count, largest]
                for link, (count, total, largest, _) in sorted(self.ages.items())
            ]
        return facts

    # -- Events --------------------------------------------------------------------------------

    def _start(self) -> None:
        for i, node in enumerate(self.nodes):
            self._tell_progress(node, 0)
            x = None if self._initial is None else self._initial[i].copy()
            self._apply_effects(i, node.start(x))

    def _advance(self) -> bool:
        stop = self.stop
        until_s = min(self._next_s, stop.seconds or math.inf)
        until_jobs = min(self._next_gradients, stop.gradients or math.inf) / self.work.steps
        until_step = min(self._next_step, stop.steps or math.inf)
        return self._process_events(until_s, min(until_jobs, self.n * until_step))

    def _process_events(self, until_s: float, until_jobs: float) -> bool:
        """Process events up to either limit or the wall-clock alarm; False if none are left."""
        heap = self.heap
        handlers = self._handlers
        try:
            while heap:
                self.now_s, _, kind, i, arguments = heappop(heap)
                handlers[kind](i, *arguments)
                if self.now_s >= until_s or self.gradients_done >= until_jobs:
                    return True
                if kind != "mail" and time.monotonic() >= self._alarm_s:
                    return True
            return False
        except ConfigError:
            if is_finite(self.nodes[i].node.x):
                raise
            when = f"at {self.now_s:.6g} s"
            raise make_divergence_error(f"the model of node {i}", when) from None

    def _schedule(self, time_s: float, kind: str, node: int, *arguments: object) -> None:
        if time_s < math.inf:
            heappush(self.heap, (time_s, self.order, kind, node, arguments))
            self.order += 1

    def _apply_effects(self, i: int, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Send):
                self._send(i, effect)
            else:
                assert isinstance(effect, Compute)
                self._start_job(i, effect)

    def _send(self, i: int, send: Send) -> None:
        """Schedule the arrival of a message from node ``i``."""
        message = (i, send.kind, send.number, send.weight or 0.0, send.values, self.nodes[i].round)
        if self.lifecycle.costs is not None:
            self.lifecycle.charge_message(i, send.to, send.nbytes)
        if self._fixed_delay_s is not None:
            arrival_s = self.now_s + self._fixed_delay_s
            heappush(self.heap, (arrival_s, self.order, "mail", send.to, message))
            self.order += 1
            return
        uplink = self.uplinks[i]
        nbytes = send.nbytes if self.traffic is None else 0  # shared links time the bytes
        delay_s = uplink.delay_s(self.now_s, send.to, nbytes, uplink.next_serial(send.to))
        if self.traffic is None:
            self._schedule(self.now_s + delay_s, "mail", send.to, *message)
        else:
            route = uplink.route(send.to)
            key = (delay_s, "mail", send.to, *message)
            self.traffic.send(self.now_s, i, key, send.nbytes, route.bandwidth, route.shared)
            self._watch_traffic(self.traffic)

    def _watch_traffic(self, traffic: Traffic) -> None:
        """Schedule an event for when the next message on the shared links is transmitted."""
        if traffic.next_s < self.look_s:
            self.look_s = traffic.next_s
            self._schedule(self.look_s, "through", 0)

    def _on_transmitted(self, _: int) -> None:
        """Schedule the arrival of transmitted messages, after their latency."""
        if self.traffic is not None and self.now_s >= self.look_s:
            while self.traffic.next_s <= self.now_s:
                for delay_s, *message in self.traffic.through():
                    self._schedule(self.now_s + delay_s, *message)
            self.look_s = math.inf
            self._watch_traffic(self.traffic)

    def _start_job(self, i: int, job: Compute) -> None:
        """Start a job of node ``i``, and schedule its end or the outage that interrupts it."""
        start_s = self.lifecycle.begin_node_job(i, job.number, self.now_s, self.worker_state)
        self.jobs[i] = {
            "points": job.points,
            "number": job.number,
            "start_s": start_s,
            "read": self.gradients_done,
            "gradients": None,
            "kept": {},
        }
        if (progress := self.nodes[i].job_progress) is not None:
            self.jobs[i]["progress"] = list(progress)
        end_s = self.timing.clock.finish(i, job.number, start_s, self.work.steps)
        if self._absences:
            absences = self._absences[i]
            is_available = absences.back_s(self.now_s) == self.now_s
            leaves_s = absences.next_s(self.now_s) if is_available else self.now_s
            if leaves_s < end_s:
                self._schedule(leaves_s, "left", i, absences.back_s(leaves_s))
                return
        self._schedule(end_s, "done", i)

    def _on_left(self, i: int, to_s: float) -> None:
        """Drop the job of node ``i``, which is unavailable until ``to_s``."""
        job = self.jobs.pop(i)
        self.lost_s = max(self.lost_s, self.lost_s + self.now_s - job["start_s"])
        event = {"time_s": self.now_s, "worker": i, "event": "lost", "jobs": [job["number"]]}
        self.records.events.append(event)
        self._count_lost(1)
        self._schedule(to_s, "back", i)

    def _on_rejoined(self, i: int) -> None:
        node = self.nodes[i]
        self._tell_progress(node, node.round)
        self._apply_effects(i, node.repeat())

    def _tell_progress(self, node: AsynchronousNode, k: int) -> None:
        """Tell a node how far the run has come at the start of its round ``k``, which is now."""
        if (progress := self.lifecycle.find_node_progress(k)) is not None:
            node.follow(k, *progress)

    def _on_job_done(self, i: int) -> None:
        """Give node ``i`` the gradient of its finished job."""
        job = self.jobs[i]
        if job["gradients"] is None:
            self._compute_missing(job)
        assert job["gradients"] is not None
        now_s = self.now_s
        row = now_s, i, job["number"], job["read"], self.gradients_done, job["start_s"], now_s
        self.lifecycle.end_node_job(row, self.worker_state, job["kept"])
        self.gradients_done += 1
        node = self.nodes[i]
        self._tell_progress(node, node.round + 1)
        self._apply_effects(i, node.accept(job["gradients"]))

    def _on_message(
        self,
        i: int,
        j: int,
        kind: str,
        number: int,
        weight: float,
        values: ChannelValues,
        round_: int,
    ) -> None:
        """Deliver to node ``i`` a message that ``j`` sent in its round ``round_``."""
        if self._absences and (rejoin_s := self._absences[i].back_s(self.now_s)) > self.now_s:
            self.undelivered += rejoin_s == math.inf
            self._schedule(rejoin_s, "mail", i, j, kind, number, weight, values, round_)
            return
        if effects := self.nodes[i].handle_decoded(j, kind, number, weight, values):
            if kind in (OFFER, ANSWER, SHARES):
                self._record_age(i, j, round_, missed=kind == SHARES)
            self._apply_effects(i, effects)

    def _record_age(self, i: int, j: int, round_: int, missed: bool = False) -> None:
        """Record the age of what ``i`` received from ``j``; with ``missed``, skipped rounds."""
        link = i * self.n + j
        ages = self.ages.get(link)
        before = self.seen.get(link)
        if ages is None:
            ages = self.ages[link] = [0, 0, 0, 0]
        if missed:
            age = 0 if before is None else round_ - 1 - before
        else:
            age = ages[3] + 1 if before == round_ else 0
        self.seen[link] = round_
        ages[0] += 1
        ages[3] = age
        if age:
            ages[1] += age
            ages[2] = max(ages[2], age)

    # -- Gradients -----------------------------------------------------------------------------

    def _compute_missing(self, due: SimulatedJob) -> None:
        """Compute all missing gradients, or only the one that is due if the model is large."""
        size = due["points"][0].nbytes
        jobs = {i: job for i, job in self.jobs.items() if job is due}
        if size < self._batch_factor * LARGE_MODEL_BYTES:
            missing = {
                i: job
                for i, job in self.jobs.items()
                if job["gradients"] is None and len(job["points"]) == len(due["points"])
            }
            batch_size = max(1, self._batch_factor * MAX_BATCH_BYTES // size)
            jobs = dict([*jobs.items(), *missing.items()][:batch_size])
        nodes = np.array(list(jobs))
        numbers = np.array([job["number"] for job in jobs.values()])
        state = {name: values[nodes] for name, values in self.worker_state.items()}
        by_point = zip(*(job["points"] for job in jobs.values()), strict=True)
        points = tuple(map(self._stack_points, by_point))
        at_points = self._compute_gradients(points, nodes, numbers, state)
        for row, (job, *gradients) in enumerate(zip(jobs.values(), *at_points, strict=True)):
            job["gradients"] = tuple(gradients)
            job["kept"] = {name: rows[row] for name, rows in state.items()}

    def _list_job_starts(self, i: int) -> list[JobStart]:
        job = self.jobs.get(i)
        if job is None or "progress" not in job:
            return []
        return [(job["number"] * self.work.steps, RunProgress(*job["progress"]))]

    def _stack_points(self, rows: Sequence[Array]) -> NDArray:
        if self.device is None:
            return np.concatenate(rows).reshape(len(rows), -1)
        return as_declared(stack_vectors([load_vector(row, self.device) for row in rows]))

    def _compute_gradients(
        self, points: tuple[NDArray, ...], nodes: NDArray, numbers: NDArray, state: WorkerState
    ) -> list[NDArray]:
        """Return the gradients at each of ``points`` for k nodes; raise Diverged unless finite."""
        if self.work.is_plain_gradient:
            results = [self.task.gradient(x, nodes, numbers) for x in points]
        else:
            steps = np.full(len(nodes), self.work.steps)
            draws = numbers * steps
            with use_progress(self._list_job_starts):
                results = list(
                    compute_at_points(self.work, self.task, points, nodes, draws, steps, state)
                )
        for losses, gradients in results:
            if not (is_finite(losses) and is_finite(gradients)):
                finite_rows = np.isfinite(to_numpy(losses))
                finite_rows &= np.isfinite(to_numpy(gradients)).all(axis=1)
                what = f"the gradient or loss of node {nodes[finite_rows.argmin()]}"
                raise make_divergence_error(what, f"in its job {numbers[finite_rows.argmin()]}")
        return [gradients for _, gradients in results]

    # -- Records -------------------------------------------------------------------------------

    def models(self) -> NDArray:
        return np.stack([to_numpy(node.model) for node in self.nodes])

    def _list_nodes(self) -> list[MethodNode]:
        return [node.node for node in self.nodes]

    def _measure_staleness(self) -> dict[str, float]:
        ages = np.array(list(self.ages.values())).reshape(-1, 4)
        mean = float(ages[:, 1].sum() / max(ages[:, 0].sum(), 1))
        edges = {"edge_age_mean": mean, "edge_age_max": int(ages[:, 2].max(initial=0))}
        return super()._measure_staleness() | edges

    def _in_progress_s(self) -> list[float]:
        spans = ((i, min(job["start_s"], self.now_s), self.now_s) for i, job in self.jobs.items())
        return [sum(self.records.pauses.worked_s(*span) for span in spans)]

    def _is_finite(self) -> bool:
        return all(is_finite(node.node.x) for node in self.nodes)
