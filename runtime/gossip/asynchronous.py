"""Asynchronous gossip under a virtual clock: the live nodes, and a heap of what happens to them.

The nodes are those of ``runtime.node.asynchronous``.  Gradients that are missing are computed
together, when the first of them is due.  Messages take as long as the fleet's links say; at no
latency, they come after everything else of their instant, as they would at the smallest.  What
comes to a node that is away waits for its return.

How old what a node gets is, is counted on each link: exchanges in a row that found the other's
value unchanged (0: new every time).
"""

import math
import time
from collections import Counter
from collections.abc import Mapping
from heapq import heappop, heappush
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError, not_finite
from offbeat.core.tensors import finite
from offbeat.runtime.compute.runner import LARGE_MODEL_BYTES, MAX_BATCH_BYTES, PARALLEL_BATCH_FACTOR
from offbeat.runtime.gossip.loop import VirtualGossip
from offbeat.runtime.gossip.node.asynchronous import ANSWER, OFFER, SHARES, PairingNode
from offbeat.runtime.gossip.node.channels import Spoken
from offbeat.runtime.gossip.node.effects import Compute, Effect, Send
from offbeat.runtime.gossip.node.network import Uplink
from offbeat.runtime.run.records import ROWS_HELD
from offbeat.workers.fleet.traffic import Traffic
from offbeat.workers.tasks.torch.buffers import BUFFERS
from offbeat.workers.tasks.torch.execution import computes_in_threads
from offbeat.workers.work.contract import Gradient, Kept

MOST_EDGES = 10_000  # links up to which each one's ages are told

PairEvent = tuple[float, int, str, int, tuple[Any, ...]]  # time, order, kind, node, arguments


class Pairs(VirtualGossip):
    """One asynchronous run of a gossip method; see ``VirtualGossip``."""

    _STATE = (
        *VirtualGossip._STATE,
        *("now_s", "gradients_done", "undelivered", "order", "heap", "jobs", "kept", "seen"),
        *("ages", "nodes", "uplinks", "traffic", "look_s", "lost_s"),
    )

    def __init__(self, *run: Any, **around: Any) -> None:
        super().__init__(*run, **around)
        seed, network = self.experiment.seed, self.network
        self.nodes = [PairingNode(network, i, closes=False) for i in range(self.n)]
        self.uplinks = [Uplink(self.fleet, seed, i) for i in range(self.n)]
        self.kept = self.work.keep(self.n, network.start)  # by the nodes, between rounds
        self._lend_buffers()
        self._batch_factor = (
            PARALLEL_BATCH_FACTOR if computes_in_threads(self.experiment.task) else 1
        )
        self.now_s = 0.0
        self.gradients_done = 0  # of all nodes: the records' arrivals, at hand
        self.order = 0  # of events
        self.heap: list[PairEvent] = []
        self.jobs: dict[int, dict[str, Any]] = {}  # node -> what it computes
        self.undelivered = 0  # messages to nodes that are away for ever
        self.seen: dict[int, int] = {}  # link i n + j -> round of j that i met last
        # Link -> exchanges, sum of ages, largest age, the age now.
        self.ages: dict[int, list[int]] = {}
        self._absences = self.fleet.absences(seed) if network.dropping else None
        links = self.fleet.links
        varies = self.fleet.bandwidth or self.fleet.jitter_s or links is not None
        self._steady_s = None if varies else self.fleet.latency_s  # how long each message takes
        shared = links is not None and links.capacity
        self.traffic = Traffic(shared) if shared else None  # else every uplink is by itself
        self.look_s = math.inf  # when a message is through, if nothing changes
        kinds = (self._mail, self._through, self._done, self._left, self._back)
        self._kinds = {kind.__name__[1:]: kind for kind in kinds}  # of events

    def _lend_buffers(self) -> None:
        """Give each node a view of its buffers, which it sends and averages."""
        for i, node in enumerate(self.nodes) if BUFFERS in self.kept else ():
            node.worker_state = {BUFFERS: self.kept[BUFFERS][i : i + 1]}

    def _worker_state(self) -> Kept:
        return self.kept

    def restore(self, state: Mapping[str, Any]) -> None:
        super().restore(state)
        self._lend_buffers()

    @property
    def step(self) -> int:
        """Rounds done: gradients told a node, on average."""
        return self.gradients_done // self.n

    @property
    def gradients(self) -> int:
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
        if len(self.ages) <= MOST_EDGES:
            facts["edges"] = [
                [*divmod(link, self.n), count, total / count, most]
                for link, (count, total, most, _) in sorted(self.ages.items())
            ]
        return facts

    # -- Events --------------------------------------------------------------------------------

    def _start(self) -> None:
        for i, node in enumerate(self.nodes):
            self._do(i, node.start(None if self._initial is None else self._initial[i].copy()))

    def _advance(self) -> bool:
        """Events until an evaluation, the end or a look at the wall clock is due."""
        stop = self.stop
        look_s = min(self._next_s, stop.seconds or math.inf)
        most = min(self._next_gradients, stop.gradients or math.inf) / self.work.steps
        steps = min(self._next_step, stop.steps or math.inf)
        return self._events(look_s, min(most, self.n * steps))

    def _events(self, look_s: float, most: float) -> bool:
        heap, kinds = self.heap, self._kinds
        try:
            while heap:
                self.now_s, _, kind, i, arguments = heappop(heap)
                kinds[kind](i, *arguments)
                if self.now_s >= look_s or self.gradients_done >= most:
                    return True
                if kind != "mail" and time.monotonic() >= self._alarm_s:
                    return True
            return False
        except ConfigError:
            if np.isfinite(self.nodes[i].node.x).all():
                raise
            raise not_finite(f"the model of node {i}", f"at {self.now_s:.6g} s") from None

    def _later(self, time_s: float, kind: str, node: int, *arguments: Any) -> None:
        if time_s < math.inf:
            heappush(self.heap, (time_s, self.order, kind, node, arguments))
            self.order += 1

    def _do(self, i: int, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Send):
                to, number, weight = effect.to, effect.number, effect.weight or 0.0
                mail = i, effect.kind, number, weight, effect.spoken, self.nodes[i].round
                if self._steady_s is not None:
                    time_s = self.now_s + self._steady_s
                    heappush(self.heap, (time_s, self.order, "mail", to, mail))
                    self.order += 1
                    continue
                uplink = self.uplinks[i]
                nbytes = effect.nbytes if self.traffic is None else 0  # of its own line alone
                delay_s = uplink.delay_s(self.now_s, to, nbytes, uplink.serial(to))
                if self.traffic is None:
                    self._later(self.now_s + delay_s, "mail", to, *mail)
                else:
                    way, key = uplink.route(to), (delay_s, "mail", to, *mail)
                    self.traffic.send(self.now_s, i, key, effect.nbytes, way.bandwidth, way.shared)
                    self._await(self.traffic)
            else:
                assert isinstance(effect, Compute)
                self._begin(i, effect)

    def _await(self, traffic: Traffic) -> None:
        """Look at the links when the next message is through."""
        if traffic.next_s < self.look_s:
            self.look_s = traffic.next_s
            self._later(self.look_s, "through", 0)

    def _through(self, _: int) -> None:
        """Messages may be through, and are there when their latency has passed, too."""
        if self.traffic is not None and self.now_s >= self.look_s:
            while self.traffic.next_s <= self.now_s:
                for delay_s, *mail in self.traffic.through():
                    self._later(self.now_s + delay_s, *mail)
            self.look_s = math.inf
            self._await(self.traffic)

    def _begin(self, i: int, job: Compute) -> None:
        """Node ``i`` sets out to compute a gradient."""
        self.jobs[i] = {
            "points": job.points,
            "number": job.number,
            "start_s": self.now_s,
            "read": self.gradients_done,
            "gradients": None,
            "kept": {},
        }
        end_s = self.timing.clock.finish(i, job.number, self.now_s, self.work.steps)
        if self._absences:
            away = self._absences[i]
            here = away.back_s(self.now_s) == self.now_s
            if (out_s := away.next_s(self.now_s) if here else self.now_s) < end_s:
                self._later(out_s, "left", i, away.back_s(out_s))
                return
        self._later(end_s, "done", i)

    def _left(self, i: int, to_s: float) -> None:
        """Node ``i`` goes away: it loses its work, and begins anew when it is back."""
        job = self.jobs.pop(i)
        number, self.lost_s = job["number"], self.lost_s + self.now_s - job["start_s"]
        event = {"time_s": self.now_s, "worker": i, "event": "lost", "jobs": [number]}
        self.records.events.append(event)
        self._count_lost(1)
        self._later(to_s, "back", i)

    def _back(self, i: int) -> None:
        self._do(i, self.nodes[i].repeat())

    def _done(self, i: int) -> None:
        """Node ``i`` has its gradient."""
        job = self.jobs[i]
        if job["gradients"] is None:
            self._compute(job)
        for name, row in job["kept"].items():
            self.kept[name][i] = row
        now_s, done = self.now_s, self.gradients_done
        self.records.rows.append(
            (now_s, i, job["number"], job["read"], done, job["start_s"], now_s)
        )
        if len(self.records.rows) >= ROWS_HELD:
            self.records.flush()
        self.gradients_done += 1
        self._do(i, self.nodes[i].accept(job["gradients"]))

    def _mail(
        self, i: int, j: int, kind: str, number: int, weight: float, spoken: Spoken, round_: int
    ) -> None:
        """A message of ``j``, sent in its round, comes to ``i``."""
        if self._absences and (to_s := self._absences[i].back_s(self.now_s)) > self.now_s:
            self.undelivered += to_s == math.inf
            self._later(to_s, "mail", i, j, kind, number, weight, spoken, round_)
            return
        if effects := self.nodes[i].hear(j, kind, number, weight, spoken):
            if kind in (OFFER, ANSWER, SHARES):
                self._met(i, j, round_, missed=kind == SHARES)
            self._do(i, effects)

    def _met(self, i: int, j: int, round_: int, missed: bool = False) -> None:
        """Count how old what ``i`` gets of ``j`` is; of shares, how many it ``missed``."""
        link = i * self.n + j
        ages, before = self.ages.get(link), self.seen.get(link)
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

    def _compute(self, due: dict[str, Any]) -> None:
        """Compute every gradient that is missing, or only the one due where models are large."""
        size = due["points"][0].nbytes
        jobs = {i: job for i, job in self.jobs.items() if job is due}
        if size < self._batch_factor * LARGE_MODEL_BYTES:
            missing = {
                i: job
                for i, job in self.jobs.items()
                if job["gradients"] is None and len(job["points"]) == len(due["points"])
            }
            most = max(1, self._batch_factor * MAX_BATCH_BYTES // size)
            jobs = dict([*jobs.items(), *missing.items()][:most])
        worker = np.array(list(jobs))
        numbers = np.array([job["number"] for job in jobs.values()])
        kept = {name: held[worker] for name, held in self.kept.items()}
        each = zip(*(job["points"] for job in jobs.values()), strict=True)
        points = tuple(np.concatenate(rows).reshape(len(rows), -1) for rows in each)
        at_points = self._gradients(points, worker, numbers, kept)
        for row, (job, *gradients) in enumerate(zip(jobs.values(), *at_points, strict=True)):
            job["gradients"] = tuple(gradients)
            job["kept"] = {name: rows[row] for name, rows in kept.items()}

    def _gradients(
        self, points: tuple[NDArray, ...], who: NDArray, numbers: NDArray, kept: Kept
    ) -> list[NDArray]:
        """Of jobs ``numbers [k]`` of nodes ``who [k]``, which are finite; see ``_answers``."""
        if type(self.work) is Gradient:
            answers = [self.task.gradient(x, who, numbers) for x in points]
        else:
            steps = np.full(len(who), self.work.steps)
            answers = [*self._answers(points, who, numbers * steps, steps, kept)]
        for losses, gradients in answers:
            if not (finite(losses) and finite(gradients)):
                good = np.isfinite(losses) & np.isfinite(gradients).all(axis=1)
                what = f"the gradient or loss of node {who[good.argmin()]}"
                raise not_finite(what, f"in its job {numbers[good.argmin()]}")
        return [gradients for _, gradients in answers]

    # -- Records -------------------------------------------------------------------------------

    def models(self) -> NDArray:
        return np.stack([node.model for node in self.nodes])

    def _ages(self) -> dict[str, float]:
        ages = np.array(list(self.ages.values())).reshape(-1, 4)
        mean = float(ages[:, 1].sum() / max(ages[:, 0].sum(), 1))
        edges = {"edge_age_mean": mean, "edge_age_max": int(ages[:, 2].max(initial=0))}
        return super()._ages() | edges

    def _under_way(self) -> list[float]:
        spans = ((i, job["start_s"], self.now_s) for i, job in self.jobs.items())
        return [sum(self.records.pauses.worked_s(*span) for span in spans)]

    def _sound(self) -> bool:
        return all(np.isfinite(node.node.x).all() for node in self.nodes)
