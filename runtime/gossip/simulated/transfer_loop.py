"""The base class of the simulators of ``async-diloco`` and ``async-allreduce``.

In both, nodes compute at their own speeds, and a round ends with an all-reduce (a ``Transfer``).
This file simulates that all-reduce and the failures of nodes. The subclasses run the jobs.
"""

from abc import abstractmethod
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.halves import round_to_bfloat16
from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError, make_divergence_error
from offbeat.core.tensors import is_finite, to_numpy
from offbeat.runtime.allreduce.outer_round import Result, Update
from offbeat.runtime.gossip.simulated.members import ALL_LOST, SimulatedMembers
from offbeat.runtime.gossip.simulated.synchronous import SynchronousLoop
from offbeat.runtime.messaging.vectors import copy_vector

SCHEDULE_EVENT = "schedule"  # in a trace: from a "round" on, the ranks expected this "total"
MAX_IDLE_CHANGES = 20_000  # a run fails after this many failures and returns without a job


class SimulatedTransfer:
    """A simulated all-reduce: computes the mean at once, and adds its time and bytes to the run.

    The rounding errors of a compressed all-reduce belong to the loop, which checkpoints them.
    """

    _result: Result
    arrival_s: NDArray  # [n], when the mean reaches each node
    senders: list[int]  # the nodes whose updates are in the result

    def __init__(self, loop: SynchronousLoop, members: SimulatedMembers) -> None:
        self._members = members
        self._loop = loop

    def start(self, update: Update) -> None:
        """Compute the mean of the members' updates, and when each node has it."""
        loop, network = self._loop, self._loop.network
        self.arrival_s = self._members.run_transfer(partial(self._charge_attempt, update))
        values: Any = update.values
        if absent := self._members.absent:
            values = copy_vector(values)
            values[absent] = update.reports[absent] = 0
        self.senders = self._members.nodes or [0]  # if all have failed, the round is empty
        reducer = loop.arithmetic.reducer if network.is_partitioned(update.round) else None
        mean: Array = values.mean(0) if reducer is None else reducer.average_all(values)
        if absent:
            mean = mean * (loop.n / len(self.senders))
        if update.is_bfloat16:
            if not is_finite(mean):
                raise make_divergence_error("a node's model", f"in round {update.round}")
            mean = round_to_bfloat16(mean)
        self._result = Result(mean, (), update.reports[self.senders])

    def _charge_attempt(self, update: Update, nodes: list[int], start_s: NDArray) -> NDArray:
        """Count the traffic of an all-reduce among ``nodes``, and return when each ends it."""
        loop, network = self._loop, self._loop.network
        extra_bytes = sum(network.reduced_sizes[1:]) * network.dtype.itemsize
        is_gathered = bool(update.frames)
        if is_gathered:
            nbytes = sum(len(update.frames[i]) + extra_bytes for i in nodes)
        elif network.partition is not None and network.is_partitioned(update.round):
            nbytes = network.partition.nbytes + extra_bytes
        elif update.is_bfloat16:
            nbytes = 2 * loop.task.dim + extra_bytes
        else:
            nbytes = update.values[0].nbytes + extra_bytes
        phases = 1 if is_gathered else 2  # an all-reduce is a reduce-scatter and an all-gather
        loop.bytes += phases * (len(nodes) - 1) * nbytes
        loop.messages += phases * loop.timer.select_all_reduce(nodes).schedule.messages // 2
        return loop.timer.find_transfer_end(loop.round, start_s, nbytes, is_gathered, nodes)

    def is_done(self, node: int) -> bool:
        """Return whether the mean has reached ``node`` by the time on that node's clock."""
        return bool(self._loop.end_s[node] >= self.arrival_s[node])

    def take_result(self) -> Result:
        """Return the result, and advance the clocks of the nodes that have waited for it."""
        self._loop.clock.end_s = np.maximum(self._loop.end_s, self.arrival_s)
        return self._result


class TransferLoop(SynchronousLoop):
    """Simulates rounds that end with an all-reduce. It takes ``VirtualGossipLoop``'s arguments.

    Each node is a row of the stacked state. A failed node's row still applies every mean, so when
    the node rejoins, only its own state, such as the optimiser's, has to be replaced.
    """

    def _set_up(self) -> None:
        super()._set_up()
        self.members = SimulatedMembers(
            self, self._count_state_bytes, self._discard_work, self._heal
        )
        self._transfer = SimulatedTransfer(self, self.members)
        self._trace_rows: list[tuple[float, ...]] = []  # this round's rows of the trace
        self._idle_changes = 0
        self.jobs = [1] * self.n  # the number of each node's current or next job; 0 is reserved
        self._total: float | None = None  # where the learning-rate schedule ends, if there is one
        self._recorded_totals: Mapping[int, float] = {}  # in a replay, that end by round

    def replay(self, trace: NDArray, events: Iterable[Mapping[str, Any]]) -> None:
        """Take each round's jobs from a trace, and the schedule's end from its ``events``."""
        if self.network.dropping:  # the recorded times and the same outages give the same rounds
            return
        self._read_trace(trace)
        ends = (event for event in events if event.get("event") == SCHEDULE_EVENT)
        self._recorded_totals = {end["round"]: end["total"] or np.inf for end in ends}

    @abstractmethod
    def _read_trace(self, trace: NDArray) -> None:
        """Store which jobs each round of a recorded run has had."""

    @abstractmethod
    def _run_round(self) -> None:
        """Let the members compute, send, and apply the mean."""

    def _advance(self) -> bool:
        if not self.members.admit_nodes():
            self._count_idle_change()
            return self.members.wait_for_change()
        self._run_round()
        self.timer.add_step(None)
        if self._trace_rows:
            self.records.block(np.array(sorted(self._trace_rows), float))
            self._trace_rows = []
            self._idle_changes = 0
        elif self.members.absent:
            self._count_idle_change()
        self.round += 1
        return True

    def _count_idle_change(self) -> None:
        self._idle_changes += 1
        if self._idle_changes > MAX_IDLE_CHANGES and self.stop.seconds is None:
            raise ConfigError(
                f"min_replicas: until {self.time_s:.6g} s, {self.experiment.needed_replicas} nodes "
                "were hardly ever up for long enough to copy the state and finish a job. Lower it, "
                "or use longer uptimes."
            )

    def _check_losses(self, losses: Array, nodes: list[int]) -> None:
        if not (finite := np.isfinite(to_numpy(losses))).all():
            what = f"the gradient or loss of node {nodes[finite.argmin()]}"
            raise make_divergence_error(what, f"in round {self.round} ({self.time_s:.6g} s)")

    def _record_job(
        self, i: int, job: int, started_in: int, sent_in: int, start_s: float, end_s: float
    ) -> None:
        """Record a finished job of node ``i``, with the rounds in which it started and is sent."""
        self._trace_rows.append((end_s, i, job, started_in, sent_in, start_s, end_s))
        self.members.count_job(i, sent_in, end_s - start_s)

    def _count_state_bytes(self) -> int:
        names = "x", "u", "previous", "optimizer_state"
        parts = [self.worker_state, *(getattr(self.node, name, None) for name in names)]
        return _count_bytes(parts) // self.n

    def _discard_work(self, i: int) -> None:
        """Forget the jobs of a node that has failed, if they outlast a round."""

    def _heal(self, i: int, source: int) -> None:
        """Give node ``i``, which rejoins, the state of the member ``source``."""
        for rows in self.worker_state.values():
            rows[i] = rows[source]

    def _measure(self) -> dict[str, float]:
        self.lost_s = self.members.lost_s
        row = super()._measure()
        if self.network.dropping:
            row["alive"] = len(self.members.nodes)
            row["goodput"] -= self.members.discarded_s / (self.n * self.time_s or 1.0)
        if self.members.has_lost_all:
            self.network.add_note(ALL_LOST)
        return row

    def facts(self) -> dict[str, Any]:
        members = self.members
        costs = {
            "lost": members.lost_gradients,
            "joined": members.joined,
            "paused_s": members.paused_s,
        }
        return super().facts() | (costs if self.network.dropping else {})

    def state(self) -> dict[str, Any]:
        members = {"members": self.members.state()} if self.network.dropping else {}
        return super().state() | members

    def restore(self, state: Mapping[str, Any]) -> None:
        super().restore(state)
        if "members" in state:
            self.members.restore(state["members"])


def _count_bytes(value: object) -> int:
    """Return the size of the arrays and tensors in nested lists and dictionaries."""
    if isinstance(value, dict | list):
        return sum(map(_count_bytes, value.values() if isinstance(value, dict) else value))
    return int(getattr(value, "nbytes", 0))
