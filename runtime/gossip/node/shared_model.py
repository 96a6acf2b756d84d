"""The model that all nodes of ``async-allreduce`` hold, under ``offbeat.run``."""

from typing import Any

from offbeat.core.array_types import Array
from offbeat.core.tensors import get_device, get_namespace
from offbeat.runtime.gossip.node.network import Network
from offbeat.runtime.messaging.items import load_vector
from offbeat.workers.run_progress import RunProgress

DROPPED = "gradients_dropped"  # a run's count of those that were older than ``max_delay``


class SharedModel:
    """Steps the model of one node, ``[d]``, or the equal models ``[n, d]`` of the simulator.

    Args:
        network: The run's method and schedule.
        node: The node that the method sees. It holds all state, and so saves and moves it.
    """

    def __init__(self, network: Network, node: Any) -> None:
        self._network = network
        self._node = node
        node.previous = None  # with overlap, the model before the last step
        node.position = 0.0  # of the schedule: the gradients per node up to the last step

    def find_point(self) -> Array:
        """Return where a job that starts now computes its gradient."""
        node = self._node
        if node.previous is None:
            return node.x
        return self._network.method.extrapolate(node.x, node.previous)

    def step(self, mean: Array, gradients: int, total: float | None) -> None:
        """Step on the ``mean [d]``.

        Args:
            mean: The round's mean gradient.
            gradients: The number of gradients that all nodes have sent so far.
            total: The position at which the schedule ends; None if there is no schedule.
        """
        network, node = self._network, self._node
        method = network.method
        mean = load_vector(mean, get_device(node.x))
        if method.max_grad_norm is not None:
            mean = method.make_mean_clip(method.max_grad_norm, 0.0).apply(mean, node.x)
        if node.x.ndim > 1:
            mean = get_namespace(mean).tile(mean, (len(node.x), 1))
        if method.usual_delay:
            node.previous = node.x
        node.steps = int(node.position)  # selects the rate; an optimiser counts its own steps
        progress = None if total is None else RunProgress(node.position, 1.0, total)
        network.set_learning_rate(node.steps, progress)
        method.apply_global_mean(node, mean)
        node.position = gradients / network.topology.n
