"""Simulates ``async-allreduce``, in which a slow node's gradient may take several rounds.

A job is computed when it starts, together with the others that start at the same stage of a round.
Its trace row has the round in which it started and the one in which it was sent.
"""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.core.array_types import Array
from offbeat.runtime.allreduce.gradient_round import Gradient, GradientRound
from offbeat.runtime.gossip.node.shared_model import DROPPED, SharedModel
from offbeat.runtime.gossip.simulated.transfer_loop import TransferLoop
from offbeat.runtime.run.records import get_column
from offbeat.workers.tasks.torch.buffers import BUFFERS
from offbeat.workers.work.batching import update_jobs


class RunningJob(NamedTuple):
    """A job that has started, with the results that count once it has ended."""

    round: int
    version: int
    start_s: float
    end_s: float
    values: Array
    buffers: NDArray | None


class GradientRoundsLoop(TransferLoop):
    """Runs a ``GradientRound`` for all nodes. It takes the arguments of ``VirtualGossipLoop``."""

    # These attribute names are checkpoint keys.
    _STATE = (*TransferLoop._STATE, "rounds", "jobs", "running", "next_start", "job_buffers")

    def _set_up(self) -> None:
        super()._set_up()
        self._model = SharedModel(self.network, self.node)
        self.rounds = GradientRound(self.method, self.n, range(self.n), self._transfer)
        self.running: dict[int, RunningJob] = {}
        self.next_start = [0] * self.n  # the round from which each node may start a job
        self.job_buffers: dict[int, NDArray] = {}  # to be sent with a node's gradient
        # In a replay, by node and job: the rounds in which it started and in which it was sent.
        self._started_in: dict[tuple[int, int], int] | None = None
        self._sent_in: dict[tuple[int, int], int] = {}

    def _read_trace(self, trace: NDArray) -> None:
        names = "worker", "job", "read_step", "step"
        nodes, numbers, started, sent = (get_column(trace, n).astype(int).tolist() for n in names)
        jobs = list(zip(nodes, numbers, strict=True))
        self._started_in = dict(zip(jobs, started, strict=True))
        self._sent_in = dict(zip(jobs, sent, strict=True))

    def counts(self) -> dict[str, int]:
        return super().counts() | {DROPPED: sum(self.rounds.dropped)}

    def restore(self, state: Mapping[str, Any]) -> None:
        super().restore(state)
        self.running = {i: RunningJob(*job) for i, job in self.running.items()}

    def _measure_staleness(self) -> dict[str, float]:
        return self.records.staleness()

    # -- Rounds ----------------------------------------------------------------------------------

    def _run_round(self) -> None:
        rounds = self.rounds
        if self._recorded_totals:
            self._total = self._recorded_totals.get(self.round, self._total)
        elif self.lifecycle.tells_progress:
            self._total = self.length.plan_round(self.round, self.time_s, self._used_batches).total
        self._start_jobs({i: self.end_s.item(i) for i in self.members.nodes})
        sent_s = np.array([self._find_send_time(i) for i in range(self.n)])
        leads_s = np.array([self._find_lead_s(i, sent_s.item(i)) for i in range(self.n)])
        self.clock.end_s = sent_s
        self._run_jobs(sent_s)
        rounds.send([rounds.take_gradients(i) for i in range(self.n)], self.node.x)
        buffers = self._average_buffers()
        arrival_s = self._transfer.arrival_s
        if leads_s.any():
            arrival_s -= self._find_overlap_s(sent_s, leads_s, arrival_s)
        self._run_jobs(arrival_s)
        mean, _ = rounds.receive((arrival_s - sent_s).tolist(), self._transfer.senders)
        self.arithmetic.set_buffers(buffers)
        if mean is not None:
            self._model.step(mean, self._used_batches, self._total)

    @property
    def _used_batches(self) -> int:
        return self.rounds.finished + self.members.lost_gradients

    def _discard_work(self, i: int) -> None:
        self.next_start[i] = 0
        self.rounds.contributors[i].unsent.clear()
        self.job_buffers.pop(i, None)
        if (job := self.running.pop(i, None)) is not None:
            self.members.lost_s += min(job.end_s, self.members.fails_s.item(i)) - job.start_s
            self.jobs[i] += 1

    def _find_send_time(self, i: int) -> float:
        """Return when node ``i`` has a gradient, or its deadline if that is earlier."""
        began_s: float = self.end_s.item(i)
        job = self.running.get(i)
        if job is None or self.rounds.contributors[i].unsent:
            return began_s
        typical_s = self.rounds.deadlines.typical_s
        lead_s = self._backward_share * typical_s if typical_s < math.inf else 0.0
        deadline_s = began_s + self.rounds.find_deadline_s(i, job.start_s - began_s, lead_s)
        return max(began_s, min(job.end_s, deadline_s, self.members.fails_s.item(i)))

    @property
    def _backward_share(self) -> float:
        """The last share of a punctual node's job, during which its buckets already travel."""
        costs = self.timer.costs
        if costs is None or not costs.pieces or self.method.usual_delay:
            return 0.0
        return costs.backward_share

    def _find_lead_s(self, i: int, sent_s: float) -> float:
        """Return for how long node ``i`` has been sending when its part is complete."""
        job = self.running.get(i)
        if not self._backward_share or job is None or job.end_s != sent_s:
            return 0.0
        is_expected = self.rounds.is_expected(i, job.start_s - self.end_s.item(i))
        return is_expected * self._backward_share * (job.end_s - job.start_s)

    def _find_overlap_s(self, sent_s: NDArray, leads_s: NDArray, arrival_s: NDArray) -> float:
        """Return how much of the transfer overlaps the backward pass. The last bucket cannot."""
        pieces = (self.timer.costs and self.timer.costs.pieces) or 1
        senders = self._transfer.senders
        last_s = sent_s[senders].max()
        hidden_s = (arrival_s.min() - last_s) * (1 - 1 / pieces)
        return float(max(min(last_s - (sent_s - leads_s)[senders].max(), hidden_s), 0.0))

    def _average_buffers(self) -> NDArray | None:
        """Return the mean buffers. A node without a gradient sends the last mean."""
        if not (floats := self.network.mixed_buffers):
            return None
        rows = enumerate(self.worker_state[BUFFERS][:, :floats])
        sent = np.array([self.job_buffers.pop(i, row) for i, row in rows], self.network.dtype)
        return sent[self._transfer.senders].mean(axis=0)

    # -- Jobs ------------------------------------------------------------------------------------

    def _run_jobs(self, until_s: NDArray) -> None:
        """End and start the jobs of each node up to its time in ``until_s [n]``."""
        while ended := [i for i in sorted(self.running) if self._has_ended(i, until_s.item(i))]:
            self._start_jobs({i: max(self._end_job(i), self.end_s.item(i)) for i in ended})

    def _has_ended(self, i: int, now_s: float) -> bool:
        end_s = self.running[i].end_s
        is_sending = self.rounds.is_sending
        # If the mean arrives at the same instant, the node's next job gets the new model.
        has_ended = end_s < now_s if is_sending else end_s <= now_s
        if self._started_in is None:
            return has_ended
        if self._sent_in.get((i, self.jobs[i])) != self.round + is_sending:
            return False
        is_followed = self._started_in.get((i, self.jobs[i] + 1)) == self.round
        return has_ended or is_followed or not is_sending or self.experiment.real

    def _may_start(self, i: int) -> bool:
        if i in self.running:
            return False
        recorded = (self._started_in or {}).get((i, self.jobs[i]))
        return self.round >= (self.next_start[i] if recorded is None else recorded)

    def _start_jobs(self, times_s: Mapping[int, float]) -> None:
        """Start a job at each of these nodes that may start one, at the given time."""
        fails_s = self.members.fails_s
        if not (nodes := [i for i in times_s if self._may_start(i) and times_s[i] < fails_s[i]]):
            return
        for i in nodes:
            self.lifecycle.begin_single_job(i, self.jobs[i], times_s[i], self.worker_state)
        draws = np.array([self.network.find_first_draw(self.jobs[i]) for i in nodes])
        state = {name: rows[nodes] for name, rows in self.worker_state.items()}
        x: Any = self._model.find_point()[: len(nodes)]  # all rows are equal
        job = np.array(nodes), draws, np.ones(len(nodes), np.int64), state
        losses, gradients = update_jobs(self.work, self.task, x, *job)
        self._check_losses(losses, nodes)
        for row, i in enumerate(nodes):
            end_s = float(self.timing.clock.finish(i, self.jobs[i], times_s[i], 1))
            end_s = end_s if end_s <= fails_s[i] else math.inf
            buffers = state[BUFFERS][row] if BUFFERS in state else None
            self.running[i] = RunningJob(
                self.round, self.rounds.version, times_s[i], end_s, gradients[row], buffers
            )

    def _end_job(self, i: int) -> float:
        """Pass the gradient of node ``i`` to the round, and return when its job ended."""
        job = self.running.pop(i)
        has_sent = self.rounds.is_sending
        seconds = max(job.end_s - job.start_s, 0.0)
        seconds = self.lifecycle.end_single_job(i, self.jobs[i], seconds, self.worker_state)
        gradient = Gradient(job.values, job.version, seconds)
        self.next_start[i] = self.rounds.add_gradient(i, gradient, has_sent)
        if job.buffers is not None:
            floats = self.network.mixed_buffers
            self.job_buffers[i] = job.buffers[:floats]
            self.worker_state[BUFFERS][i, floats:] = job.buffers[floats:]
        sent_in = self.round + has_sent
        self._record_job(i, self.jobs[i], job.round, sent_in, job.start_s, job.end_s)
        self.jobs[i] += 1
        return job.end_s
