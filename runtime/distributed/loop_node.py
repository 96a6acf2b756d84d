"""A gossip node whose gradients a training loop computes.

Between two rounds, the parameters hold the point at which the method wants its next gradient.
Messages that the method does not need yet travel during the next forward and backward pass.
"""

from collections.abc import Callable, Sequence
from copy import copy
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from offbeat.algorithms.base import get_method_name
from offbeat.core.array_types import Array
from offbeat.core.errors import ComputeError, ConfigError, make_divergence_error
from offbeat.core.state import Tree
from offbeat.core.tensors import is_finite, is_tensor, to_numpy
from offbeat.runtime.distributed.node import DistributedNode
from offbeat.runtime.distributed.parameters import LoopParameters, get_local
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.distributed.transport import Transport
from offbeat.runtime.gossip.node.network import Network

# These methods step from ``node.x``, which is also their gradient's point, unless their order is
# combine-then-adapt. Others step from further vectors, and would lose or repeat a change to it.
EDITABLE_METHODS = frozenset(
    [
        "allreduce",
        "beer",
        "choco",
        "deepsqueeze",
        "dsgd",
        "dsgt",
        "gossip-pga",
        "momentum-tracking",
        "motef",
        "motef-vr",
        "sparta",
    ]
)


class LoopNode:
    """Keeps a model's parameters and a ``DistributedNode`` in step.

    Args:
        setup: The parameters and the method.
        transport: Connects the ranks.
        optimizer: The user's optimiser, or None if the method makes its own step.
        is_given_means: Whether the gradients that it is given are means over the ranks already.

    Attributes:
        takes_gradients: Whether the method is given gradients, and not an optimiser's steps.
    """

    def __init__(
        self, setup: Setup, transport: Transport, optimizer: Optimizer | None, is_given_means: bool
    ) -> None:
        self._parameters = setup.parameters
        self._experiment = setup.experiment
        self._method = setup.experiment.algorithm
        self._transport = transport
        self._optimizer = optimizer
        self._is_given_means = is_given_means
        self.takes_gradients = optimizer is None or self._method.optimizer_use == "mean"
        self.node = self._make_node()

    def _make_node(self) -> DistributedNode:
        experiment = copy(self._experiment)
        experiment._set("algorithm", copy(self._method))
        if self._optimizer is not None and self.takes_gradients:
            experiment._set("mean_optimizer", _MeanStep(self._parameters, self._optimizer))
        node = DistributedNode(Network(experiment), self._transport)
        node.is_contribution_mean = self._is_given_means
        return node

    def start(self) -> None:
        """Start the method from the parameters, and load its first point."""
        self.node.start()
        self._parameters.write(self.points[0])

    @property
    def points(self) -> tuple[Array, ...]:
        """Where the method wants its next gradients."""
        self._check_not_failed()
        assert self.node.job is not None
        return self.node.job.points

    def _check_not_failed(self) -> None:
        if self.node.job is None:
            raise ComputeError(
                "an earlier step failed in the middle of a round, so this DistributedOptimizer "
                "cannot continue or be saved. Restart all ranks from a checkpoint."
            )

    def compute_other_gradients(self, compute: Callable[[], Any]) -> list[Tensor]:
        """Return the gradient at each point but the first, which ``compute`` leaves in ``.grad``.

        Buffers and random streams stay as they were, so all points see the same dropout.
        """
        parameters = self._parameters
        devices = [] if parameters.device.type == "cpu" else [parameters.device]
        device_type = parameters.device.type if devices else "cuda"
        gradients = []
        for point in self.points[1:]:
            with parameters.preserved(), torch.random.fork_rng(devices, device_type=device_type):
                parameters.write(point)
                parameters.module.zero_grad()
                compute()
                gradients.append(parameters.read_gradient())
                parameters.module.zero_grad()
        return gradients

    def finish_round(self, lr: Any, gradients: Sequence[Tensor] | None = None) -> None:
        """Give the method its gradients or the optimiser's steps, and load the next point.

        Args:
            lr: The scheduled learning rate, if there is one.
            gradients: One for each point, if it ``takes_gradients``; None for zeros.

        Raises:
            ConfigError: The parameters were modified, and the method cannot follow.
            Diverged: A compressed method's model is not finite.
        """
        parameters = self._parameters
        node = self.node
        parameters.reshard()
        if self.takes_gradients:
            self._adopt_edits()
            gradients = gradients or [parameters.allocate().zero_() for _ in self.points]
        else:
            gradients = [parameters.subtract_from(self.points[0])]
        if lr is not None and (self._optimizer is None or node.method.needs_work_lr):
            node.network.override_rate("lr" if self._optimizer is None else "work_lr", float(lr))
        try:
            node.accept(tuple(gradients))
        except ConfigError:
            if all(map(is_finite, (node.node.x, *gradients))):
                raise
            what = f"the model or the gradient of rank {dist.get_rank()}"
            raise make_divergence_error(what, f"in round {node.round}") from None
        parameters.write(self.points[0])

    def _adopt_edits(self) -> None:
        """Make what the user has written to the parameters the node's model."""
        if not self._parameters.differ_from(self.points[0]):
            return
        if not is_finite(self.points[0]):
            return  # NaN differs from itself
        spec = self._method.spec
        is_adapted_first = getattr(self._method, "adapt_first", True)
        if spec is None or spec.name not in EDITABLE_METHODS or not is_adapted_first:
            raise ConfigError(
                f"the parameters were modified between two steps, which "
                f"{get_method_name(self._method)} cannot follow with these settings. Modify them "
                "before creating DistributedOptimizer, or use dsgd or choco with an optimizer."
            )
        edited = self._parameters.read()
        self.node.node.x = edited if is_tensor(self.node.node.x) else to_numpy(edited)

    def read_model(self) -> Tensor:
        """Return this node's model, which for a few methods is not the point of its gradient."""
        parameters = self._parameters
        model = parameters.read()
        if (own := self.node.model) is not self.points[0]:
            model += parameters.as_tensor(own) - parameters.as_tensor(self.points[0])
        return model

    def state(self) -> Tree:
        """Return the node's state, without communicating."""
        self._check_not_failed()
        return self.node.state()

    def restore(self, state: Tree) -> None:
        """Replace the node by a saved one. All ranks must."""
        self.node.discard_messages()
        self.node = self._make_node()
        self.node.restore(state)


class _MeanStep:
    """The wrapped optimiser, as the ``mean_optimizer`` of a custom method. It has its own state."""

    def __init__(self, parameters: LoopParameters, optimizer: Optimizer) -> None:
        self._parameters = parameters
        self._optimizer = optimizer

    def init_state(self, x: Array) -> dict[str, Array]:
        return {}

    def step(self, x: Array, gradient: Array, state: Any, index: int) -> tuple[Array, Any]:
        return self.step_in_place(x, gradient, state, index), state

    def step_in_place(self, x: Array, gradient: Array, state: Any, index: int) -> Array:
        parameters = self._parameters
        parameters.write(x)
        for p, piece in parameters.split(gradient):
            p.grad = torch.empty_like(p)
            get_local(p.grad).copy_(piece)
        self._optimizer.step()
        return parameters.read() if is_tensor(x) else to_numpy(parameters.read())
