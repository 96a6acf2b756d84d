"""A gossip node whose gradients a training loop computes.

Between two rounds, the parameters hold the point at which the method wants its next gradient.
Messages that the method does not need yet travel during the next forward and backward pass.
"""

from collections.abc import Callable, Collection, Sequence
from copy import copy
from statistics import fmean
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from offbeat.algorithms.base import get_method_name
from offbeat.core.array_types import Array
from offbeat.core.errors import ComputeError, ConfigError, make_divergence_error
from offbeat.core.parameter_vector import get_local
from offbeat.core.tensors import is_finite, is_tensor, to_numpy
from offbeat.runtime.distributed.anchors import Anchors, find_fields
from offbeat.runtime.distributed.node import DistributedNode
from offbeat.runtime.distributed.parameters import compute_checksums
from offbeat.runtime.distributed.progress import Progress
from offbeat.runtime.distributed.ranks import Ranks
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.distributed.state_dicts import Entry, convert_to_arrays, convert_to_tensors
from offbeat.runtime.distributed.tracked_step import TrackedStep
from offbeat.runtime.distributed.transport import Transport
from offbeat.runtime.experiment.training import STEPPED_BY_METHOD, find_optimizer_use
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
EDIT_CHECK_ROUNDS = 50  # between two reads from a GPU of whether the parameters were modified
Rate = float | Tensor | None  # an optimiser need not have a learning rate


class LoopNode:
    """Keeps a model's parameters and a ``DistributedNode`` in step.

    Args:
        setup: The parameters and the method.
        transport: Connects the ranks.
        ranks: The same ranks.
        progress: Announces each round.
        optimizer: The user's optimiser, or None if the method makes its own step.

    Attributes:
        takes_gradients: Whether the method is given gradients, and not an optimiser's steps.
        anchors: Keeps edits out of the method's outer momentum, if it has one.
    """

    node_class = DistributedNode

    def __init__(
        self,
        setup: Setup,
        transport: Transport,
        ranks: Ranks,
        progress: Progress,
        optimizer: Optimizer | None,
    ) -> None:
        self._parameters = setup.parameters
        self._experiment = setup.experiment
        self._method = setup.experiment.algorithm
        self._local_steps: int = setup.settings["local_steps"]
        self._is_given_means = setup.averages_gradients
        self._transport = transport
        self._ranks = ranks
        self._progress = progress
        self._optimizer = optimizer
        self.takes_gradients = (
            optimizer is None or find_optimizer_use(self._method) in STEPPED_BY_METHOD
        )
        self.node = self._make_node()
        self.anchors: Anchors | None = None
        self._frozen: Collection[int] = ()
        self._foreign: Collection[int] = ()
        self._unwritten: Collection[int] = ()  # frozen parameters, which differ from the point
        self._weights: list[float] = []  # of this round's steps, if they are weighted by samples
        self._was_modified: Tensor | bool = (
            False  # on a GPU, a tensor that is read from time to time
        )
        self._held_point: Array | None = None  # of the parameters, if the node has moved on

    def _make_node(self) -> DistributedNode:
        experiment = copy(self._experiment)
        experiment._set("algorithm", copy(self._method))
        self._tracked_step = None
        if self._optimizer is not None and self.takes_gradients:
            self._tracked_step = TrackedStep(self._optimizer, self._parameters, self._method)
            experiment._set("mean_optimizer", self._tracked_step)
        node = self.node_class(Network(experiment), self._transport)
        node.is_contribution_mean = self._is_given_means
        return node

    def _replace_node(self) -> None:
        self.node.discard_messages()
        counts = self.node.counts
        self.node = self._make_node()
        self.node.counts = counts

    def start(self) -> None:
        """Start the method from the parameters, and load its first point. All ranks must."""
        if self.node.is_initialized or self.node.job is not None:
            self._replace_node()
        self.node.start()
        self._load_point()
        self._watch_edits()

    def _watch_edits(self) -> None:
        fields = None if self.takes_gradients else find_fields(self.node.method)
        self.anchors = None if fields is None else Anchors(self._parameters, fields)

    @property
    def points(self) -> tuple[Array, ...]:
        """Where the method wants its next gradients."""
        self._check_not_failed()
        assert self.node.job is not None
        return self.node.job.points

    def _load_point(self) -> None:
        self._unwritten = set(self._frozen) if self.takes_gradients else ()
        self._parameters.write(self.points[0], self._unwritten)

    def _check_not_failed(self) -> None:
        if self.node.job is None:
            raise ComputeError(
                "an earlier step failed in the middle of a round, so this DistributedOptimizer "
                "cannot continue or be saved. Restart all ranks from a checkpoint."
            )

    # -- Steps -----------------------------------------------------------------------------------

    def set_roles(self, frozen: Collection[int], foreign: Collection[int]) -> None:
        """Name the parameters that are frozen, and those that an unwrapped optimiser trains."""
        self._frozen = frozen
        self._foreign = foreign

    def begin_step(self) -> None:
        """Look for changes that the user has made since the last step."""
        self.catch_up()
        if self.anchors is not None:
            self.anchors.detector.begin_step()
            if self._parameters.device.type == "cpu":  # a GPU is asked only once per round
                self._reset_anchors()

    def _reset_anchors(self) -> None:
        if self.anchors is not None:
            is_replaced = self.anchors.reset_replaced(self.node.node, self._foreign)
            if is_replaced and not self.anchors.fields.models:
                self._restart_or_refuse()
            self.anchors.set_frozen(self.node.node, self._frozen)
            self._follow_model(self.anchors)

    def _follow_model(self, anchors: Anchors) -> None:
        """Make the node's model its point again, after ``anchors`` has replaced it."""
        if "x" in anchors.fields.models and self.node.job is not None:
            self.node.job = self.node.job._replace(points=(self.node.node.x,))

    def end_step(self, steps: int, lr: Rate, weight: float | None) -> None:
        """Communicate if the optimiser's step, the last of ``steps``, ends a round."""
        if weight is not None:
            self._weights.append(weight)
        if steps % self._local_steps == 0:
            self.finish_round(lr, weight=fmean(self._weights) if self._weights else None)
            self._weights.clear()
        self._note_parameters()

    def _note_parameters(self) -> None:
        if self.anchors is not None:
            self.anchors.detector.end_step()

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

    # -- Rounds ----------------------------------------------------------------------------------

    def finish_round(
        self, lr: Rate, gradients: Sequence[Tensor] | None = None, weight: float | None = None
    ) -> None:
        """Give the method its gradients or the optimiser's steps, and load the next point.

        Args:
            lr: The scheduled learning rate, if there is one.
            gradients: One for each point, if it ``takes_gradients``; None for zeros.
            weight: Their factor, if ranks are weighted by their samples.

        Raises:
            ConfigError: The parameters were modified, and the method cannot follow.
            Diverged: A compressed method's model is not finite.
        """
        self._parameters.reshard()
        if self.takes_gradients:
            self._adopt_edits()
        else:
            self._reset_anchors()
            gradients = [self._parameters.subtract_from(self.points[0])]
        if gradients and weight is not None:
            gradients = [gradient.mul_(weight) for gradient in gradients]
        self._run_round(lr, gradients)
        self._load_point()

    def _run_round(self, lr: Rate, gradients: Sequence[Tensor] | None = None) -> None:
        """Take the node through a round, without touching the parameters."""
        node = self.node
        anchors = self.anchors
        gradients = gradients or [self._parameters.allocate().zero_() for _ in self.points]
        if lr is not None and (self._optimizer is None or node.method.needs_work_lr):
            node.network.override_rate("lr" if self._optimizer is None else "work_lr", float(lr))
        if not self._is_given_means:
            self._progress.count_exchange()
        if self._tracked_step is not None:
            self._tracked_step.frozen = self._frozen
            self._tracked_step.is_enabled = self._held_point is None
        flags = None
        if anchors is not None and anchors.fields.shared:
            flags = self._transport.start_sum(torch.tensor(anchors.take_flags()).float())
        try:
            node.accept(tuple(gradients))
        except ConfigError:
            if all(map(is_finite, (node.node.x, *gradients))):
                raise
            raise self._describe_divergence() from None
        if anchors is not None:
            anchors.stop_frozen(node.node)
            anchors.note_flags(flags().tolist() if flags else ())
            anchors.average_unequal(node.node, self._transport)
            self._follow_model(anchors)

    def _describe_divergence(self) -> Exception:
        what = f"the model or the gradient of rank {dist.get_rank()}"
        return make_divergence_error(what, f"in round {self.node.round}")

    def finish_idle_round(self, lr: Rate) -> None:
        """Take part in a round of the other ranks, with the steps that this one has taken."""
        self.begin_step()
        self.finish_round(lr)
        self._note_parameters()

    def relay_round(self, lr: Rate) -> None:
        """Take part in a round on another thread. ``catch_up`` moves the parameters later."""
        if self._held_point is None:
            self._held_point = self.points[0]
        self._run_round(lr)

    def catch_up(self) -> None:
        """Move the parameters as far as the node has moved without them."""
        if self._held_point is None:
            return
        parameters = self._parameters
        if self.anchors is not None:
            self.anchors.detector.begin_step()
        own_steps = parameters.subtract_from(self._held_point)
        self._held_point = None
        parameters.write(parameters.as_tensor(self.points[0]) - own_steps, self._unwritten)
        self._note_parameters()

    def settle(self) -> None:
        """Finish what is under way, before the ranks meet."""
        self.catch_up()
        self._check_not_modified()

    def _adopt_edits(self) -> None:
        """Make what the user has written to the parameters the node's model."""
        parameters = self._parameters
        point = self.points[0]
        spec = self._method.spec
        is_adapted_first = getattr(self._method, "adapt_first", True)
        is_editable = spec is not None and spec.name in EDITABLE_METHODS and is_adapted_first
        is_on_host = parameters.device.type == "cpu"
        if is_on_host and not parameters.differ_from(point):
            return
        if is_editable:
            edited = parameters.read_since(point)
            self.node.node.x = edited if is_tensor(self.node.node.x) else to_numpy(edited)
            return
        change: Any = parameters.subtract_from(point)
        if self._unwritten:
            change = parameters.replace_pieces(change, self._unwritten, None)
        is_modified = (change.abs() > 0).any()  # NaN is no edit
        if not is_on_host:
            self._was_modified = is_modified | self._was_modified
            if (self.node.round + 1) % EDIT_CHECK_ROUNDS == 0:
                self._check_not_modified()
        elif is_modified:
            self._restart_or_refuse()

    def restart_if_loaded(self, has_changed: bool) -> bool:
        """Start again if all ranks have changed to the same parameters, and return whether so."""
        tensors = [get_local(p) for p in self._parameters.trainable.values()]
        own = compute_checksums(tensors) if has_changed else None
        with self._transport.waiting_for(None):
            checksums = self._ranks.gather(own)
        is_loaded = has_changed and all(theirs == own for theirs in checksums)
        if is_loaded:
            self.start()
        return is_loaded

    def _restart_or_refuse(self) -> None:
        self._progress.wait_for_all(lambda kind: self._refuse_edit())  # if others just go on
        if not self.restart_if_loaded(has_changed=True):
            self._refuse_edit()

    def _check_not_modified(self) -> None:
        was_modified, self._was_modified = bool(self._was_modified), False
        if was_modified:
            self._refuse_edit()

    def _refuse_edit(self) -> None:
        raise ConfigError(
            f"the parameters were modified between two steps, which "
            f"{get_method_name(self._method)} cannot follow with these settings. Create a new "
            "DistributedOptimizer after such a change, or use dsgd or choco with an optimizer."
        )

    def read_model(self) -> Tensor:
        """Return this node's model, which for a few methods is not the point of its gradient."""
        parameters = self._parameters
        model = parameters.read_parameters()
        if (own := self.node.model) is not self.points[0]:
            offset = parameters.as_tensor(own) - parameters.as_tensor(self.points[0])
            model += parameters.as_tensor(parameters.replace_pieces(offset, self._frozen, None))
        return model

    def release(self) -> None:
        """Free the node's vectors and the optimiser. Only the counters stay."""
        counts = self.node.counts
        self._optimizer = self._tracked_step = None
        vars(self.node).clear()
        self.node.counts = counts

    # -- Checkpoints -----------------------------------------------------------------------------

    def state(self) -> Entry:
        """Return the state as plain values and tensors."""
        self._check_not_failed()
        return {
            "node": convert_to_tensors(self.node.state()),
            "anchors": None if self.anchors is None else self.anchors.state(),
            "unwritten": sorted(self._unwritten),
        }

    def restore(self, state: Entry) -> None:
        """Replace the node by a saved one, after the parameters. All ranks must."""
        self._replace_node()
        self.node.restore(convert_to_arrays(state["node"]))
        self._unwritten = state["unwritten"]
        self._watch_edits()
        if self.anchors is not None and state["anchors"] is not None:
            self.anchors.restore(state["anchors"])
