"""The round of the synchronous simulator for ``OuterRounds``, in which nodes take unequal steps.

Each node has the pacer of a live one. The nodes that it lets take another step compute it together.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Unpack

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.halves import round_to_bfloat16
from offbeat.core.array_types import Array
from offbeat.core.errors import make_divergence_error
from offbeat.core.tensors import is_finite, to_numpy
from offbeat.runtime.compute.backend import ComputeBackend
from offbeat.runtime.experiment.engines import LoopHooks
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.node.items import load_vector
from offbeat.runtime.gossip.node.outer import compress_update
from offbeat.runtime.gossip.node.pacing import RoundPacer, count_reported_steps
from offbeat.runtime.gossip.node.vectors import copy_vector, stack_vectors
from offbeat.runtime.gossip.synchronous import SynchronousLoop
from offbeat.runtime.run.records import Records, get_column
from offbeat.workers.run_progress import RunProgress, use_progress
from offbeat.workers.tasks.views import scale_rows
from offbeat.workers.work.batching import update_jobs
from offbeat.workers.work.configured import innermost
from offbeat.workers.work.contract import Work

SCHEDULE_EVENT = "schedule"  # in a trace: from a "round" on, the ranks expected this "total"


class OuterRoundsLoop(SynchronousLoop):
    """A ``SynchronousLoop`` whose rounds have several jobs. It takes the same arguments."""

    _STATE = (*SynchronousLoop._STATE, "pacers", "jobs")

    def __init__(
        self,
        experiment: Experiment,
        records: Records,
        backend: ComputeBackend | None = None,
        initial: NDArray | None = None,
        **hooks: Unpack[LoopHooks],
    ) -> None:
        super().__init__(experiment, records, backend, initial, **hooks)
        self._local_steps = self.experiment.round_steps
        self.pacers = [RoundPacer(self.method, self._local_steps, i) for i in range(self.n)]
        self.jobs = [1] * self.n  # the number of each node's next job; as always, 0 is reserved
        self._rows: list[tuple[float, ...]] = []  # of the trace, in this round
        self._total: float | None = None  # where the schedule ends, if there is one
        self._recorded_steps: Counter[tuple[int, ...]] | None = None
        self._recorded_totals: Mapping[int, float] = {}

    def replay(self, trace: NDArray, events: Iterable[Mapping[str, Any]]) -> None:
        """Take the step counts from a trace, and the schedule's end from its ``events``."""
        columns = (get_column(trace, name).astype(int) for name in ("worker", "read_step", "step"))
        self._recorded_steps = Counter(zip(*(column.tolist() for column in columns), strict=True))
        ends = (event for event in events if event.get("event") == SCHEDULE_EVENT)
        self._recorded_totals = {end["round"]: end["total"] or np.inf for end in ends}

    def _advance(self) -> bool:
        k = self.round
        if (recorded := self._recorded_steps) is not None:
            for i, pacer in enumerate(self.pacers):
                pacer.fix_counts(recorded[i, k, k], recorded[i, k, k + 1])
        if self._recorded_totals:
            self._total = self._recorded_totals.get(k, self._total)
        elif progress := self.lifecycle.find_round_progress():
            self._total = progress.total
        reports = self._warm_up() if self.pacers[0].is_warming_up else self._train_round()
        for pacer in self.pacers:
            pacer.finish_round(reports)
        self.timer.add_step(None)
        if self._rows:
            self.records.block(np.array(sorted(self._rows), float))
            self._rows = []
        self.round += 1
        return True

    def _warm_up(self) -> NDArray:
        """Step on the mean gradient with each node's optimiser, and return the nodes' reports."""
        assert self.experiment.warmup_work is not None
        progress = self._find_progress(0)
        mean = self._compute_jobs(list(range(self.n)), self.experiment.warmup_work).mean(0)
        self.clock.end_s = self._transmit(mean.nbytes)
        self.arithmetic.set_buffers(self.arithmetic.average_buffers())
        rule: Any = innermost(self.experiment.work)
        draw = self.network.find_first_draw(self.round + 1)
        models = []
        for i, x in enumerate(self.node.x):
            state = {name: rows[i : i + 1] for name, rows in self.worker_state.items()}
            models.append(rule.step_on_gradient(self.task, x, mean, state, draw, progress))
        vars(self.node).update(dict.fromkeys(("x", "anchor"), stack_vectors(models)))
        return np.array([pacer.start_sending() for pacer in self.pacers])

    def _train_round(self) -> NDArray:
        """Take the steps before and during the transfer, apply the mean, and return the reports."""
        pacers = self.pacers
        self._step_until(lambda i: pacers[i].should_send)
        mean, arrival_s = self._send_updates()
        reports = np.array([pacer.start_sending() for pacer in pacers])
        steps = count_reported_steps(reports)
        buffers = self.arithmetic.average_buffers()

        def is_done(i: int) -> bool:
            return pacers[i].must_wait or (pacers[i].may_apply and self.end_s[i] >= arrival_s[i])

        self._step_until(is_done)
        self.clock.end_s = np.maximum(self.end_s, arrival_s)
        self.arithmetic.set_buffers(buffers)
        factor = self.method.normalize_weights(steps, self._local_steps)
        self.method.apply_global_mean(self.node, factor * mean)
        return reports

    def _send_updates(self) -> tuple[Array, NDArray]:
        """Return the mean of the nodes' updates, and when each node has it."""
        frame_bytes: list[int] = []

        def compress(updates: NDArray) -> Array:
            if not is_finite(updates):
                raise make_divergence_error("a node's model", f"in round {self.round}")
            rows = []
            for i, update in enumerate(updates):
                decoded, frame = compress_update(self.network, update, i, self.round, self.device)
                rows.append(decoded)
                frame_bytes.append(len(frame or b""))
            return stack_vectors(rows)

        weights = np.array([pacer.weight for pacer in self.pacers])
        if self.task.worker_weights is not None:
            weights = weights * self.task.worker_weights
        column = load_vector(weights.astype(self.network.dtype)[:, None], self.device)
        mean = self.method.make_update(self.node, column, compress).mean(0)
        if self.method.exact:
            return mean, self._transmit(mean.nbytes)
        if self.method.gathers_updates:
            return mean, self._transmit(sum(frame_bytes), is_gathered=True)
        return round_to_bfloat16(mean), self._transmit(2 * len(mean))

    def _transmit(self, nbytes: int, is_gathered: bool = False) -> NDArray:
        """Count an all-reduce of ``nbytes``, or an all-gather, and return when it ends, ``[n]``."""
        assert self.network.all_reduce is not None
        extra_bytes = sum(self.network.reduced_sizes[1:]) * self.network.dtype.itemsize
        nbytes += extra_bytes * (self.n if is_gathered else 1)
        halves = 1 if is_gathered else 2
        self.bytes += halves * (self.n - 1) * nbytes
        self.messages += halves * self.network.all_reduce.messages // 2
        return self.timer.find_transfer_end(self.round, self.end_s, nbytes, is_gathered)

    def _step_until(self, is_done: Callable[[int], bool]) -> None:
        """Let each node take local steps until it ``is_done``."""
        nodes = list(range(self.n))
        x: Any = copy_vector(self.node.x)  # it may be the anchor, or the model that was sent
        self.node.x = x
        while nodes := [i for i in nodes if not is_done(i)]:
            updates = self._compute_jobs(nodes, self.work)
            if self.task.worker_weights is not None:  # they belong to a round's update
                updates = scale_rows(updates, 1 / self.task.worker_weights[nodes])
            x[self._select(nodes)] -= updates

    def _select(self, nodes: list[int]) -> slice | list[int]:
        """Return the index of these nodes' rows; a slice if possible, which copies nothing."""
        return slice(nodes[0], nodes[-1] + 1) if nodes[-1] - nodes[0] < len(nodes) else nodes

    def _find_progress(self, i: int) -> RunProgress | None:
        pacer = self.pacers[i]
        return None if self._total is None else RunProgress(pacer.position, pacer.rate, self._total)

    def _compute_jobs(self, nodes: list[int], work: Work) -> Any:
        """Return the updates of one job of each of ``nodes``, and advance their clocks."""
        draws = {i: self.network.find_first_draw(self.jobs[i]) for i in nodes}
        starts = {i: [(draws[i], now)] for i in nodes if (now := self._find_progress(i))}
        rows = self._select(nodes)
        state = {name: values[rows] for name, values in self.worker_state.items()}
        x: Any = self.node.x[rows]
        job = np.array(nodes), np.array([*draws.values()]), np.ones(len(nodes), np.int64), state
        with use_progress(lambda shard: starts.get(shard, [])):
            losses, updates = update_jobs(work, self.task, x, *job)
        for name, values in state.items():
            self.worker_state[name][rows] = values
        if not (finite := np.isfinite(to_numpy(losses))).all():
            what = f"the gradient or loss of node {nodes[finite.argmin()]}"
            raise make_divergence_error(what, f"in round {self.round} ({self.time_s:.6g} s)")
        self._record_jobs(nodes)
        return updates

    def _record_jobs(self, nodes: list[int]) -> None:
        times_s = self.end_s.copy()
        for i in nodes:
            pacer = self.pacers[i]
            start_s = times_s.item(i)
            times_s[i] = end_s = self.timing.clock.finish(i, self.jobs[i], start_s, 1)
            sent_in = self.round + pacer.is_sending
            self._rows.append((end_s, i, self.jobs[i], self.round, sent_in, start_s, end_s))
            pacer.count_step(end_s - start_s)
            self.jobs[i] += 1
        self.clock.end_s = times_s
