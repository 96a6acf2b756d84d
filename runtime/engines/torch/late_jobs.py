"""A rank of ``async-allreduce``: its main thread takes part in the rounds, and another computes.

A job may outlast a chunk of rounds. Its result then waits for the next chunk, so the node does not
change while the driver reads it.
"""

import math
import time
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple

import numpy as np

from offbeat.core.tensors import use_device
from offbeat.runtime.distributed.comm.transfer import CollectiveTransfer
from offbeat.runtime.distributed.comm.transport import Transport
from offbeat.runtime.gossip.live.job_thread import JobThread
from offbeat.runtime.gossip.live.node_jobs import JobResult, NodeJobs
from offbeat.runtime.gossip.node.experiment_network import ExperimentNetwork
from offbeat.runtime.gossip.node.gradient_node import GradientNode
from offbeat.runtime.messaging.effects import Compute

POLL_S = 0.0005  # between two looks at a transfer, while a job may end first


class FinishedJob(NamedTuple):
    """What the job thread returns. Its times are the run's."""

    number: int
    result: JobResult
    start_s: float
    end_s: float


class RankGradientNode(GradientNode):
    """A ``GradientNode`` that hosts itself.

    Args:
        network: The run's settings.
        transport: Connects the ranks.

    Attributes:
        computing: The number of the job that its thread has not finished.
    """

    _transfer: CollectiveTransfer

    def __init__(self, network: ExperimentNetwork, transport: Transport) -> None:
        self._transport = transport
        super().__init__(network, transport.index)
        self.computing: int | None = None
        self._submitted: Compute | None = None
        self._outcomes: SimpleQueue[FinishedJob | Exception] = SimpleQueue()
        self._thread = JobThread(self._outcomes.put)

    def _choose_transfer(self) -> CollectiveTransfer:
        return CollectiveTransfer(
            self._transport, self.network, lambda counts: self.counts.update(counts)
        )

    def run_rounds(self, lifecycle: NodeJobs) -> list[tuple[float, ...]]:
        """Train up to its limit, and return the trace rows of the jobs that have ended."""
        rows: list[tuple[float, ...]] = []
        while self.current is not None:
            if self.job is None:
                self._transfer.wait()
                self._advance()
            elif finished := self._await_job(self.job):
                rows.append(lifecycle.end_job(self, *finished)[0])
            elif self.rounds.is_sending:
                self._advance()
            else:
                self.close_round()
        return rows

    def _await_job(self, job: Compute) -> FinishedJob | None:
        """Have ``job`` computed, and wait for it until the round needs attention."""
        if job is not self._submitted:
            self._submitted = job
            self.computing = job.number
            self._thread.submit(lambda: self._compute(job))
        wait_s = POLL_S if self.rounds.is_sending else max(self.deadline_s - self.read_clock(), 0.0)
        try:
            outcome = self._outcomes.get(timeout=wait_s if wait_s < math.inf else None)
        except Empty:
            return None
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def _compute(self, job: Compute) -> None:
        start_s, began_s = self.read_clock(), time.monotonic()  # each chunk sets the run's clock
        device = self.device or self._transport.device
        with np.errstate(over="ignore", invalid="ignore"), use_device(device):
            result = self.compute_job(job)
        self.computing = None
        end_s = start_s + time.monotonic() - began_s
        self._outcomes.put(FinishedJob(job.number, result, start_s, end_s))

    def join_thread(self) -> None:
        """Wait until no job is being computed."""
        self._thread.finish()
        self._thread = JobThread(self._outcomes.put)

    def _node_state(self) -> dict[str, Any]:
        return super()._node_state() | self._transfer.state()

    def _restore_node(self, state: dict[str, Any]) -> None:
        super()._restore_node(state)
        self._transfer.restore(state)
