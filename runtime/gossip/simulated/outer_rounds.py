"""Simulates ``async-diloco``, in which nodes take different numbers of local steps per round.

All nodes that take another step compute it together, as one batch.
"""

from collections import Counter
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.array_types import Array
from offbeat.runtime.allreduce.outer_round import Action, OuterRound
from offbeat.runtime.gossip.simulated.transfer_loop import TransferLoop
from offbeat.runtime.messaging.vectors import copy_vector, stack_vectors
from offbeat.runtime.run.records import get_column
from offbeat.workers.run_progress import RunProgress, use_progress
from offbeat.workers.tasks.views import scale_rows
from offbeat.workers.work.batching import update_jobs
from offbeat.workers.work.configured import innermost
from offbeat.workers.work.contract import Work


class OuterRoundsLoop(TransferLoop):
    """Runs an ``OuterRound`` for all nodes. It takes the arguments of ``VirtualGossipLoop``."""

    _STATE = (*TransferLoop._STATE, "pacers", "jobs")

    def _set_up(self) -> None:
        super()._set_up()
        steps = self.experiment.round_steps
        self._round = OuterRound(self.method, self.network, steps, range(self.n), self._transfer)
        self._round.vectors = self.node
        self.pacers = list(self._round.pacers.values())
        self._recorded_steps: Counter[tuple[int, ...]] | None = None

    def _read_trace(self, trace: NDArray) -> None:
        columns = (get_column(trace, name).astype(int) for name in ("worker", "read_step", "step"))
        self._recorded_steps = Counter(zip(*(column.tolist() for column in columns), strict=True))

    def _run_round(self) -> None:
        k = self.round
        if (recorded := self._recorded_steps) is not None:
            for i, pacer in enumerate(self.pacers):
                pacer.fix_counts(recorded[i, k, k], recorded[i, k, k + 1])
        if self._recorded_totals:
            self._total = self._recorded_totals.get(k, self._total)
        elif progress := self.lifecycle.find_round_progress():
            self._total = progress.total
        self._train_round()
        if self.network.dropping:
            steps = self.pacers[0].run_steps + self.members.lost_gradients
            for pacer in self.pacers:
                pacer.spread_position(steps, len(self._transfer.senders), self.n)

    def _heal(self, i: int, source: int) -> None:
        super()._heal(i, source)
        self.pacers[i].restore(self.pacers[source].state())
        self.pacers[i].forget_steps()
        node: Any = self.node
        node.x = copy_vector(node.x)
        node.x[i] = node.anchor[i]
        if node.error is not None:
            node.error = copy_vector(node.error)
            node.error[i] = 0

    def _train_round(self) -> None:
        is_warming_up = self.pacers[0].is_warming_up
        progress = self._find_progress(self.members.nodes[0])
        if is_warming_up:
            assert self.experiment.warmup_work is not None
            gradients = self._compute_jobs(list(range(self.n)), self.experiment.warmup_work)
            self._round.send_gradient(gradients)
        else:
            self._take_local_steps()
            weights = self.task.worker_weights
            self._round.send(weight=1.0 if weights is None else weights)
        buffers = self.arithmetic.average_buffers(self._transfer.senders)
        self._take_local_steps()
        self.arithmetic.set_buffers(buffers)
        if is_warming_up:
            self._round.apply_gradient(lambda mean: self._step_on_gradient(mean, progress))
        else:
            self._round.apply()

    def _step_on_gradient(self, mean: Array, progress: RunProgress | None) -> Array:
        """Return the models after each node's optimiser has stepped on the mean gradient."""
        rule: Any = innermost(self.experiment.work)
        draw = self.network.find_first_draw(self.round + 1)
        models = []
        for i, x in enumerate(self.node.x):
            state = {name: rows[i : i + 1] for name, rows in self.worker_state.items()}
            models.append(rule.step_on_gradient(self.task, x, mean, state, draw, progress))
        return stack_vectors(models)

    def _take_local_steps(self) -> None:
        """Let each node step until it has to send, wait or apply."""
        nodes = self.members.nodes
        x: Any = copy_vector(self.node.x)  # it may be the anchor, or the model that was sent
        self.node.x = x
        while nodes := [i for i in nodes if self._takes_step(i)]:
            updates = self._compute_jobs(nodes, self.work)
            if self.task.worker_weights is not None:  # they belong to a round's update
                updates = scale_rows(updates, 1 / self.task.worker_weights[nodes])
            x[self._select_rows(nodes)] -= updates

    def _takes_step(self, i: int) -> bool:
        is_up: bool = self.end_s.item(i) < self.members.fails_s.item(i)
        return is_up and self._round.choose_action(i) is Action.STEP

    def _select_rows(self, nodes: list[int]) -> slice | list[int]:
        """Return the index of these nodes' rows; a slice if possible, which copies nothing."""
        return slice(nodes[0], nodes[-1] + 1) if nodes[-1] - nodes[0] < len(nodes) else nodes

    def _find_progress(self, i: int) -> RunProgress | None:
        pacer = self.pacers[i]
        return None if self._total is None else RunProgress(pacer.position, pacer.rate, self._total)

    def _compute_jobs(self, nodes: list[int], work: Work) -> Any:
        """Return the updates of one job of each of ``nodes``, and advance their clocks."""
        draws = {i: self.network.find_first_draw(self.jobs[i]) for i in nodes}
        starts = {i: [(draws[i], now)] for i in nodes if (now := self._find_progress(i))}
        rows = self._select_rows(nodes)
        state = {name: values[rows] for name, values in self.worker_state.items()}
        x: Any = self.node.x[rows]
        job = np.array(nodes), np.array([*draws.values()]), np.ones(len(nodes), np.int64), state
        with use_progress(lambda shard: starts.get(shard, [])):
            losses, updates = update_jobs(work, self.task, x, *job)
        for name, values in state.items():
            self.worker_state[name][rows] = values
        self._check_losses(losses, nodes)
        self._record_jobs(nodes)
        return updates

    def _record_jobs(self, nodes: list[int]) -> None:
        times_s = self.end_s.copy()
        absent = set(self.members.absent)  # the warm-up computes all rows
        for i in nodes:
            if i in absent:
                continue
            pacer = self.pacers[i]
            start_s = times_s.item(i)
            times_s[i] = end_s = self.timing.clock.finish(i, self.jobs[i], start_s, 1)
            sent_in = self.round + pacer.is_sending
            if end_s > (fails_s := self.members.fails_s.item(i)):
                times_s[i] = max(start_s, fails_s)
                self.members.lost_s += times_s.item(i) - start_s
            else:
                self._record_job(i, self.jobs[i], self.round, sent_in, start_s, end_s)
                pacer.count_step(end_s - start_s)
            self.jobs[i] += 1
        self.clock.end_s = times_s
