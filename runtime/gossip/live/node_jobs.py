"""Begins and ends the jobs of live gossip nodes, on every engine.

With ``balance``, a node sends its neighbours all speeds that it knows, so each learns the fastest
speed without a driver. These messages are not recorded: a replay needs only the batch sizes.
"""

import math
import time
from collections.abc import Callable, Collection, Mapping

import numpy as np
from numpy.typing import DTypeLike, NDArray

from offbeat.core.errors import PeerError
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.live.messages import Envelope
from offbeat.runtime.gossip.node.gradient_node import GradientNode
from offbeat.runtime.gossip.node.node import GossipNode
from offbeat.runtime.gossip.node.outer import OuterNode
from offbeat.runtime.messaging.effects import Effect
from offbeat.runtime.messaging.vectors import Vectors
from offbeat.runtime.run.job_lifecycle import JobLifecycle, TraceRow
from offbeat.workers.fleet.balance import Balancer, Estimate

SPEEDS = "speeds"  # the kind of a message of speeds
EARLY_JOBS = 10  # a node sends the speeds after each of this many first jobs,
INTERVAL_S = 0.5  # and later at most this often
FIELDS = 4  # of a row: the node, and its ``Estimate``


JobResult = tuple[list[float], Vectors]  # the losses and the gradients
Speeds = dict[int, Estimate]


class NodeJobs(JobLifecycle):
    """The jobs of nodes that hold their own state, and learn the run's progress from a driver.

    Args:
        experiment: The run's settings.
        record_input: Called with a node's index, a method of it and that method's arguments, for
            each call that a replay must repeat.

    Attributes:
        clock: The emulated times of the jobs.
    """

    def __init__(
        self, experiment: Experiment, record_input: Callable[..., None] = lambda *call: None
    ) -> None:
        timing = experiment.fleet.timing(experiment.seed, 0)
        super().__init__(experiment, timing)
        self.clock = timing.clock
        self._record_input = record_input
        self._speeds_sent_s: dict[int, float] = {}  # by node, in wall time

    def begin_job(self, node: GossipNode, number: int, start_s: float) -> None:
        """Give a node the inputs of the job that it is about to compute."""
        if self._balancer is not None:
            node.set_batch(*self._balancer.start_job(node.i, number, start_s))

    def end_job(
        self, node: GossipNode, number: int, result: JobResult, start_s: float, end_s: float
    ) -> tuple[TraceRow, list[Effect]]:
        """Give a node its losses and gradient. Return the trace row and the node's effects."""
        i = node.i
        seconds = end_s - start_s
        row = end_s, i, number, node.job_round, node.round + node.job_delay, start_s, end_s
        is_current = node.job is not None and node.job.number == number
        if isinstance(node, OuterNode | GradientNode):
            self._record_input(i, "set_job_seconds", seconds)
            node.set_job_seconds(seconds)
        effects = node.computed(number, *result)
        if is_current:
            batch = self._measure_job(i, number, self._steps, seconds, node.worker_state, 0)
            if batch is not None:
                self._record_input(i, "set_batch", *(batch if batch.mean_size else batch[:2]))
        self._record_input(i, "done", number)
        return row, effects

    def list_speeds(self) -> Speeds:
        """Return the speed estimates to send to other processes."""
        return {} if self._balancer is None else self._balancer.speeds.list_estimates()

    def adopt_speeds(self, speeds: Mapping[int, Estimate]) -> None:
        """Merge the estimates that ``list_speeds`` returned in other processes."""
        assert self._balancer is not None
        self._balancer.speeds.adopt_estimates(speeds)

    def make_messages(self, node: GossipNode, local_nodes: Collection[int]) -> list[Envelope]:
        """Return what to send after a job of ``node`` to its neighbours in other processes."""
        if self._balancer is None:
            return []
        i = node.i
        speeds = self._balancer.speeds
        now_s = time.monotonic()
        is_due = now_s - self._speeds_sent_s.get(i, -math.inf) >= INTERVAL_S
        if speeds.jobs[i] > EARLY_JOBS and not is_due:
            return []
        self._speeds_sent_s[i] = now_s
        table = encode_speeds(speeds, i, node.task.dim, node.network.dtype)
        if table is None:
            return []
        receivers = sorted(node.neighbours.difference(local_nodes))
        return [Envelope(j, i, node.incarnation, 0, SPEEDS, 0, (table,)) for j in receivers]

    def take_message(self, envelope: Envelope) -> bool:
        """Handle a message if it is one of ``make_messages``, and return whether it was."""
        if envelope.kind != SPEEDS or self._balancer is None or not envelope.items:
            return False
        self.adopt_speeds(decode_speeds(envelope.items[0], self._experiment.fleet.workers))
        return True


def encode_speeds(speeds: Balancer, sender: int, dim: int, dtype: DTypeLike) -> NDArray | None:
    """Return a vector no longer than the model, with the sender's speed and then the fastest."""
    estimates = speeds.list_estimates()
    if sender not in estimates:
        return None
    nodes = [sender, *(node for node in estimates if node != sender)][: max(1, dim // FIELDS)]
    return np.array([[node, *estimates[node]] for node in nodes], dtype).ravel()


def decode_speeds(item: object, n: int) -> dict[int, Estimate]:
    """Return the estimates in a message to one of ``n`` nodes; raise PeerError if it is invalid."""
    if not isinstance(item, np.ndarray) or item.size % FIELDS or not np.isfinite(item).all():
        raise PeerError("a message of speeds is not a table of numbers")
    estimates = {}
    for node, seconds, error, jobs in item.reshape(-1, FIELDS).tolist():
        if not (0 <= node < n and seconds > 0 and error >= 0 and 0 <= jobs < 2**53):
            raise PeerError("a message of speeds has a value that is out of range")
        estimates[int(node)] = Estimate(seconds, error, int(jobs))
    return estimates
