"""The arithmetic of a simulated synchronous round, for all nodes at once and without a clock."""

import logging
import math
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.gossip import NeighbourChannel, Points
from offbeat.algorithms.gossip.contract import PairChannel
from offbeat.core.errors import ConfigError, make_divergence_error
from offbeat.core.tensors import get_namespace, is_finite, to_numpy
from offbeat.runtime.compute.isolation import IsolatedGossip
from offbeat.runtime.gossip.loop import compute_at_points
from offbeat.runtime.gossip.node.experiment_network import ExperimentNetwork
from offbeat.runtime.gossip.node.network import RoundGraph
from offbeat.runtime.gossip.simulated.separate import SeparateNodes, needs_separate_nodes
from offbeat.runtime.gossip.simulated.stacked import (
    Broadcast,
    PerEdge,
    PerPair,
    Shares,
    Snapshot,
    StackedChannel,
    StackedNodes,
)
from offbeat.runtime.messaging.items import load_vector
from offbeat.topologies import Topology
from offbeat.workers.run_progress import RunProgress, use_progress
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.torch.buffers import BUFFERS, mix_buffers
from offbeat.workers.work.batching import choose_compressor_batching, update_jobs
from offbeat.workers.work.contract import Work, WorkerState, copy_rows

if TYPE_CHECKING:
    import torch

log = logging.getLogger("offbeat")

ReceivedBuffers = dict[int, list[tuple[float, NDArray]]]  # receiver -> weights and buffers


class RoundStart(NamedTuple):
    """The state before a round, to which the nodes that miss it return."""

    nodes: Snapshot | None  # None if they are called one at a time, and so are simply skipped
    worker_state: WorkerState


class RoundArithmetic:
    """The models, channels and optimiser state of all nodes, and the steps that change them.

    Compressed differences need a shared reference copy. If the graph changes, the two ends of each
    link keep their own. With ``replicas = "global"`` there is one per node instead, and every
    message goes to all nodes that are ever its neighbours.

    Args:
        network: The run's graph and method.
        task: Computes the gradients.
        work: The local update rule.
        worker_state: The optimiser state and the buffers ``[n, ...]`` of all nodes.
        initial: The nodes' starting models ``[n, d]``; None uses the task's initial model.
        device: Where the nodes' vectors are tensors; None if they are arrays.
        now_s: Returns the run's time, for error messages.

    Attributes:
        node: All nodes as one, whose vectors are ``[n, d]``.
        separate: Replaces ``node`` if a custom method must be called one node at a time.
        reach: The number of receivers ``[n]`` of each node's messages, if replicas are global.
        reducer: The rounding errors of all nodes, if the all-reduce is compressed.
    """

    def __init__(
        self,
        network: ExperimentNetwork,
        task: Task,
        work: Work,
        worker_state: WorkerState,
        initial: NDArray | None,
        device: "torch.device | None",
        now_s: Callable[[], float],
    ) -> None:
        self.network = network
        self.method = method = network.method
        self.n = network.topology.n
        self.task = task
        self.work = work
        self.worker_state = worker_state
        self._now_s = now_s
        experiment = network.experiment
        self.reach: NDArray | None = None
        if experiment.replicas == "global" and not network.fixed and not method.exact:
            self.reach = _count_all_receivers(network.topology)
        for note in choose_compressor_batching(method.compressor, len(network.start)):
            network.add_note(note)
        wires = {
            name: self._make_channel(name, experiment.seed)
            for name, channel in method.channels.items()
            if not isinstance(channel, NeighbourChannel)
        }
        x = np.repeat(network.start[None], self.n, axis=0) if initial is None else np.array(initial)
        self.node = StackedNodes(load_vector(x, device), wires, initial is None)
        self.separate = SeparateNodes(method, self.node) if needs_separate_nodes(network) else None
        self.reducer = None
        if network.partition is not None:
            from offbeat.algorithms.compression.partition import PartReducer

            self.reducer = PartReducer(network.partition, None)
        self._steps = np.full(self.n, work.steps)
        self._is_plain_gradient = work.is_plain_gradient
        self._all = np.arange(self.n)
        self._draws = np.zeros(self.n, np.int64)

    def _make_channel(self, name: str, seed: int) -> StackedChannel:
        method = self.method
        n = self.n
        channel = method.channels[name]
        if method.pushes:
            return Shares(n, lossy=self.network.loss > 0)
        if isinstance(channel, PairChannel) and not method.exact:
            return PerPair(method.compressor, channel, n, seed, name)
        one_copy_suffices = self.network.fixed or self.reach is not None or not channel.memory
        if method.exact or one_copy_suffices:
            return Broadcast(method.compressor, channel, method.exact, n, seed, name)
        return PerEdge(method.compressor, n, seed, name)

    @property
    def _nodes(self) -> StackedNodes | SeparateNodes:
        return self.node if self.separate is None else self.separate

    def models(self) -> NDArray:
        """Return the models of all nodes, ``[n, d]``."""
        if self.separate is not None:
            return to_numpy(self.separate.models())
        return to_numpy(self.method.models(self.node))

    def is_finite(self) -> bool:
        """Return whether all models are finite."""
        return is_finite(self._nodes.x)

    # -- A round -------------------------------------------------------------------------------

    def initialize(self, plan_progress: Callable[[], RunProgress | None]) -> bool:
        """Initialise the nodes, and return whether that took a gradient."""
        separate = self.separate
        wanted = self.method.init(self.node) if separate is None else separate.init()
        if wanted is None:
            return False
        self._nodes.end_start_phase()
        progress = plan_progress()
        self.network.set_learning_rate(0, progress)
        gradient = self._compute_gradients(wanted, 0, progress)
        if separate is None:
            self.method.begin(self.node, gradient)
        else:
            separate.begin(gradient)
        return True

    def exchange(self, graph: RoundGraph) -> list[NDArray]:
        """Deliver the messages of all channels; return the bytes that each node sends, by part."""
        return self._nodes.exchange(graph, self.network.parts)

    def compute_round(self, k: int, progress: RunProgress | None) -> None:
        """Run the method's ``ask``, the gradients and ``tell`` of round ``k``."""
        self.network.set_learning_rate(k, progress)
        try:
            if self.separate is not None:
                self.separate.tell(self._compute_gradients(self.separate.ask(), k + 1, progress))
                return
            # The points are not stored in a local, so that a temporary [n, d] is freed early.
            gradient = self._compute_gradients(self.method.ask(self.node), k + 1, progress)
            self.method.tell(self.node, gradient)
        except ConfigError:
            if self.is_finite():
                raise
            raise make_divergence_error("a node's model", f"after round {k}") from None

    def all_reduce(self) -> bool:
        """Give the nodes the mean that their method asked for, and return whether it did."""
        values = self._nodes._take_contribution(self.network.all_reduce is not None)
        if values is None:
            return False
        self.set_buffers(self.average_buffers())
        mean = values.mean(0) if self.reducer is None else self.reducer.average_all(values)
        means = get_namespace(values).tile(mean, (self.n, 1))
        if self.separate is None:
            self.method.apply_global_mean(self.node, means)
        else:
            self.separate.apply_global_mean(means)
        return True

    # -- Unavailable nodes ---------------------------------------------------------------------

    def set_present(self, present: NDArray | None) -> RoundStart | None:
        """Set the mask of the available nodes, and return the state to ``revert`` the others to."""
        if self.separate is not None:
            self.separate.present = present
        if present is None:
            return None
        nodes = self.node.snapshot() if self.separate is None else None
        return RoundStart(nodes, copy_rows(self.worker_state))

    def revert(self, start: RoundStart, absent: NDArray) -> None:
        """Undo the round for the nodes in the mask ``absent``."""
        if start.nodes is not None:
            self.node.revert(start.nodes, absent)
        for name, rows in start.worker_state.items():
            for node in np.flatnonzero(absent).tolist():
                self.worker_state[name][node] = rows[node]

    # -- Buffers -------------------------------------------------------------------------------

    def average_buffers(self, nodes: list[int] | slice = slice(None)) -> NDArray | None:
        """Return the mean of the nodes' buffers, where buffers are averaged."""
        if not (floats := self.network.mixed_buffers):
            return None
        return self.worker_state[BUFFERS][nodes, :floats].astype(self.network.dtype).mean(axis=0)

    def set_buffers(self, mean: NDArray | None) -> None:
        """Give all nodes the buffers that ``average_buffers`` returned."""
        if mean is not None:
            self.worker_state[BUFFERS][:, : len(mean)] = mean

    def receive_buffers(self, graph: RoundGraph) -> ReceivedBuffers:
        """Return the weights and buffers that each node receives, where buffers are averaged."""
        received: ReceivedBuffers = {}
        if floats := self.network.mixed_buffers:
            sent = self.worker_state[BUFFERS][:, :floats].astype(self.network.start.dtype)
            links = (
                graph.received(column).tolist() for column in (graph.src, graph.dst, graph.weight)
            )
            for sender, receiver, weight in zip(*links, strict=True):
                received.setdefault(receiver, []).append((weight, sent[sender]))
        return received

    def mix_buffers(self, graph: RoundGraph, received: ReceivedBuffers) -> None:
        """Average each node's buffers with those that ``receive_buffers`` returned."""
        own_weights = graph.matrix.diagonal().tolist() if received else []
        for node, messages in received.items():
            mix_buffers(self.worker_state[BUFFERS][node], own_weights[node], messages)

    # -- Gradients -----------------------------------------------------------------------------

    def prefetch(self, first: int, rounds: int) -> None:
        """Let the task prefetch the minibatches of ``rounds`` rounds from round ``first``."""
        prefetch = self.task.prefetch
        if getattr(prefetch, "__func__", None) is not Task.prefetch:  # which ignores them
            draws = self.network.find_first_draw(first + 1) + self.work.steps * np.arange(rounds)
            prefetch(np.tile(self._all, rounds), draws.repeat(self.n))

    def _compute_gradients(
        self, points: Points, number: int, progress: RunProgress | None
    ) -> Points:
        """Return the gradients of job ``number`` of all nodes."""
        draw = self.network.find_first_draw(number)
        self._draws.fill(draw)
        if self._is_plain_gradient and not isinstance(points, tuple):  # no losses are needed
            return self._check_finite(number, *self.task.slopes(points, self._all, self._draws))
        job = (self._all, self._draws, self._steps, self.worker_state)
        starts = [] if progress is None else [(draw, progress)]
        with use_progress(lambda shard: starts):
            if isinstance(points, tuple):
                results = compute_at_points(self.work, self.task, points, *job)
                return tuple(self._check_finite(number, *result) for result in results)
            return self._check_finite(number, *update_jobs(self.work, self.task, points, *job))

    def _check_finite(self, number: int, losses: NDArray | None, gradients: NDArray) -> NDArray:
        if losses is not None and not math.isfinite(losses.dot(losses)):
            finite_rows = np.isfinite(to_numpy(losses))
            finite_rows &= np.isfinite(to_numpy(gradients)).all(axis=1)
            if not finite_rows.all():
                when = f"in round {max(number - 1, 0)} ({self._now_s():.6g} s)"
                what = f"the gradient or loss of node {int(finite_rows.argmin())}"
                raise make_divergence_error(what, when)
        return gradients

    # -- Checkpoints ---------------------------------------------------------------------------

    def dump_custom_state(self) -> dict[str, Any]:
        """Return the entries that a custom method adds to a checkpoint."""
        if self.separate is not None:
            return {"separate_nodes": self.separate.state()}
        if isinstance(self.method, IsolatedGossip) and (own := self.method.dump_state(self.node)):
            return {"instance": own}
        return {}

    def load_custom_state(self, state: Mapping[str, Any]) -> None:
        """Restore those entries, after ``node`` has been restored."""
        if "separate_nodes" in state:
            self.separate = self.separate or SeparateNodes(self.method, self.node)
            self.separate.restore(state["separate_nodes"])
        elif self.separate is not None:
            self.separate.take_rows(state.get("instance", {}))
            note = (
                f"{type(self.method.template).__name__} was computed for all nodes at once until "
                "this checkpoint, and continues one node at a time, which may give other numbers."
            )
            log.warning("%s", note)
            self.network.add_note(note)
        elif "instance" in state:
            self.method.load_state(self.node, state["instance"])


def _count_all_receivers(topology: Topology) -> NDArray:
    """Return, for each node, how many others receive from it in any round."""
    if topology.period is None:
        return np.full(topology.n, topology.n - 1)
    union: Any = sum(abs(topology.matrix(k)) for k in range(topology.period))
    union.setdiag(0)
    union.eliminate_zeros()
    return np.bincount(union.nonzero()[1], minlength=topology.n)
