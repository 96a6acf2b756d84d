"""The steppers of the gossip methods, which feed a gossip node from the script's loop.

Between two rounds, the parameters hold the *point* at which the method wants its next gradient.
Messages that the method does not need yet travel during the next forward and backward pass.
"""

import operator
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from copy import copy
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from offbeat.algorithms.base import get_method_name
from offbeat.core.array_types import Array
from offbeat.core.errors import ComputeError, ConfigError, make_divergence_error
from offbeat.core.tensors import is_finite, is_tensor, to_numpy
from offbeat.runtime.distributed.comm.overlapping_node import OverlappingNode
from offbeat.runtime.distributed.comm.rehearsed_node import rehearse_node
from offbeat.runtime.distributed.model.fields import find_fields
from offbeat.runtime.distributed.model.fragments import Fragment
from offbeat.runtime.distributed.rounds.notes import UNKNOWN_SPEED
from offbeat.runtime.distributed.state.context import ReplicaContext
from offbeat.runtime.distributed.state.state_dicts import (
    AnchorState,
    Entry,
    convert_to_arrays,
    convert_to_tensors,
)
from offbeat.runtime.distributed.steppers.anchors import Anchors
from offbeat.runtime.distributed.steppers.balancing import MicroBatchDivider
from offbeat.runtime.distributed.steppers.base import (
    FAILED_ROUND,
    Closure,
    RoundStepper,
    evaluate_closure,
)
from offbeat.runtime.distributed.steppers.changed_steps import ChangedSteps
from offbeat.runtime.distributed.steppers.full_weight import FullWeight
from offbeat.runtime.distributed.steppers.gossip_transport import (
    GossipTransport,
    GraphOutdated,
    PendingSpeeds,
)
from offbeat.runtime.distributed.steppers.scaling import unscale_gradients
from offbeat.runtime.distributed.steppers.tracked_step import TrackedStep
from offbeat.runtime.experiment.momentum import find_step_changes
from offbeat.runtime.gossip.node.formulas import Formula, join_pieces, list_vectors
from offbeat.runtime.gossip.node.settings import NetworkSettings
from offbeat.runtime.messaging.items import load_vector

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
        "motef-auto",
        "motef-pairs",
        "motef-vr",
        "sparta",
    ]
)
# Under ``offbeat launch`` the graph may change, and this is the only key in a node's saved state.
CARRIED = "carried"
OTHER_LAUNCHER = (
    "load_state_dict: a state of gossip continues only under the launcher that has saved it. To "
    "change between torchrun and offbeat launch, start from a model saved in averaged()."
)
EDIT_CHECK_ROUNDS = 50  # on a GPU, the flag for modified parameters is read only this often

Gradients = Sequence[Any]  # a tensor or a ``Formula`` for each of the method's points


def _list_pieces(gradients: Gradients) -> list[Any]:
    """Return the arrays or tensors that hold the entries of the ``gradients``."""
    return [
        piece
        for gradient in gradients
        for piece in (list_vectors(gradient) if isinstance(gradient, Formula) else [gradient])
    ]


class GossipStepper(RoundStepper):
    """Base class of the gossip steppers: it keeps the parameters at the gossip node's point.

    If the ``transport``'s members can change, there is no node before the first step, nor between
    two graphs. The parameters are then this machine's model.
    """

    node: OverlappingNode

    def __init__(
        self,
        context: ReplicaContext,
        optimizer: Optimizer | None,
        transport: GossipTransport,
        divider: MicroBatchDivider | None = None,
    ) -> None:
        super().__init__(context)
        setup = context.setup
        self._optimizer = optimizer
        self._transport = transport
        self.divider = divider
        self._full_weight = FullWeight(setup.parameters, divider, weighs_samples=True)
        self._method = setup.method
        self._unwritten: Collection[int] = ()  # frozen parameters, which differ from the point
        # The point that the parameters still hold, if the node has taken rounds without them.
        self._held_point: Array | None = None
        self._wait_for_thread: Callable[[], None] | None = None  # while a thread uses the node
        self._wait_for_speeds: PendingSpeeds | None = None
        self._node_rounds = 0  # since the node was made
        self._carried: dict[str, Array] = {}  # the last node's vectors that the next one keeps
        nodes = setup.network_settings.topology.n
        if optimizer is not None and (changes := find_step_changes(setup.method, nodes)):
            ranks = context.connection.ranks
            self.changed_steps = ChangedSteps(
                changes, context.optimizers, setup.parameters, ranks, ranks.leads_island
            )
        transport.attach(self)
        rehearse_node(self._copy_settings(), setup.parameters, transport.index)
        self._has_started = transport.can_change  # then each graph starts from the parameters
        if not transport.can_change:
            self._make_node()
            self.overlaps = self.node.overlaps
            self.start()

    # -- Nodes -----------------------------------------------------------------------------------

    @property
    def _has_node(self) -> bool:
        return hasattr(self, "node")

    def _copy_settings(self) -> NetworkSettings:
        return replace(self._setup.network_settings, method=copy(self._method))

    def _make_node(self) -> None:
        self.node = self._transport.make_node(self._copy_settings(), self._setup.takes_gradients)
        self._node_rounds = 0

    def start(self) -> None:
        if self.node.job is not None:
            self._finish_messages()
            self._make_node()
        self.node.start()
        self._load_point()

    def _follow_members(self) -> None:
        """Give up the node of an outdated graph, and start the next one in its first step."""
        with self._leaving_outdated_graph():
            if not self._transport.begin_step(self._has_node):
                return
            self._drop_node()
            self._parameters.reshard()
            self._parameters.write(self._transport.join_graph(self._parameters.read_parameters()))
            self._make_node()
            self.start()
            while self._carried:
                name, vector = self._carried.popitem()
                setattr(self.node.node, name, load_vector(vector, self.node.device))

    @contextmanager
    def _leaving_outdated_graph(self) -> Iterator[None]:
        """End the block if the graph is outdated, and continue without a node."""
        try:
            yield
        except GraphOutdated:
            self._drop_node()

    def _drop_node(self) -> None:
        self._carried = self._list_carried()
        self._wait_for_thread = self._wait_for_speeds = self.anchors = None
        vars(self).pop("node", None)

    def _list_carried(self) -> dict[str, Array]:
        if self._carried or not self._has_node:
            return self._carried
        fields = self.node.node.fields()
        return {name: fields[name] for name in self._method._carried_fields if name in fields}

    @property
    def points(self) -> tuple[Array, ...]:
        """The weights at which the method wants its next gradients. Most methods have one set."""
        if self.node.job is None:
            raise ComputeError(FAILED_ROUND)
        return self.node.job.points

    def _load_point(self) -> None:
        self._parameters.write(self.points[0], self._unwritten)

    def _differs_from_start(self) -> bool:
        return self._parameters.differ_from(self.points[0])

    # -- Steps -----------------------------------------------------------------------------------

    def expect_step(self, has_batch: bool) -> None:
        self._transport.expect_step(has_batch)

    def begin_step(self) -> None:
        if self._transport.can_change:
            with nullcontext() if self.divider is None else self.divider.excluding():
                self._follow_members()
        self.adopt_initial_weights()
        self._catch_up()

    def _weigh_gradients(self, closure: Closure | None) -> Closure | None:
        """With ``balance``, stop timing this rank's micro-batches and rescale their gradient.

        Without a ``closure`` that happens now. Otherwise the returned closure does it, after it has
        computed the gradient. A node with its own data keeps its full weight, however many
        micro-batches it has had.
        """
        divider = self.divider
        if divider is None or not divider.is_dividing:
            return closure

        def compute_and_weigh() -> Any:
            loss = evaluate_closure(closure)
            divider.end_work()
            self._full_weight.prepare_step(range(len(self._parameters.sizes)))
            return loss

        if closure is not None:
            return compute_and_weigh
        if not divider.has_sent:  # else an earlier optimiser has done it
            compute_and_weigh()
        return None

    def no_sync(self) -> AbstractContextManager[None]:
        return self._full_weight.accumulating()

    def weigh_gradient(self, weight: float) -> None:
        if self.divider is not None:
            self.divider.keep_gradient()

    def step(self, wrapper: Optimizer, number: int, closure: Closure | None) -> Any:
        return super().step(wrapper, number, self._weigh_gradients(closure))

    def _run_round(self, gradients: Gradients | None, weight: float | None = None) -> None:
        """Run the node's round on ``gradients``, or on zeros, without touching the parameters."""
        node = self.node
        if self._transport.rejects_update(_list_pieces(gradients or ())):
            gradients = None
            self._load_point()
        gradients = gradients or [self._parameters.allocate().zero_() for _ in self.points]
        if weight is not None:
            gradients = [operator.imul(gradient, weight) for gradient in gradients]
        lr, has_optimizer = self._optimizers.lr, self._setup.has_optimizer
        if lr is not None and (not has_optimizer or node.method.needs_work_lr):
            node.network.override_rate("work_lr" if has_optimizer else "lr", float(lr))
        if not node.is_contribution_mean:
            self._connection.exchanges.count_exchange()
        with self._explaining_divergence(gradients):
            self._wait_for_exchange()
            node.accept(tuple(gradients))
        if node.postpones:
            self._wait_for_thread = self._transport.start_exchange(node)
        self._share_progress()

    @contextmanager
    def _explaining_divergence(self, gradients: Gradients = ()) -> Iterator[None]:
        """Turn a compressor's error into Diverged, if the model or the ``gradients`` are why."""
        node = self.node
        try:
            yield
        except ConfigError:
            if all(map(is_finite, (node.node.x, *_list_pieces(gradients)))):
                raise
            what = f"the model or the gradient of rank {dist.get_rank()}"
            raise make_divergence_error(what, f"in round {node.round}") from None

    def _wait_for_exchange(self) -> None:
        wait, self._wait_for_thread = self._wait_for_thread, None
        if wait is not None:
            node = self.node
            try:
                wait()
            except BaseException:
                node.job = None  # it is in the middle of a round
                raise

    def _share_progress(self) -> None:
        """Once in many rounds, use the speeds that all have sent last time, and send the next.

        So new shares of ``balance`` begin in the same step on all nodes, and none waits for them.
        """
        interval = self._transport.sync_rounds
        is_due = interval and self._node_rounds % interval == 0
        self._node_rounds += 1
        if is_due:
            self._use_speeds()
            own = UNKNOWN_SPEED if self.divider is None else self.divider.own_speed
            self._wait_for_speeds = self._transport.start_sync(own)

    def _use_speeds(self) -> None:
        wait, self._wait_for_speeds = self._wait_for_speeds, None
        if wait is not None:
            speeds = wait()
            if self.divider is not None:
                self.divider.set_speeds(speeds)

    def _relay_round(self) -> None:
        if self._held_point is None:
            self._held_point = self.points[0]
        self._run_round(None)

    def _catch_up(self) -> None:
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

    def _note_parameters(self) -> None:
        if self.anchors is not None:
            self.anchors.detector.end_step()

    def _restart_or_refuse(self) -> None:
        """Restart if all ranks have loaded the same weights, and otherwise raise ConfigError."""
        if self._transport.can_change:
            self._refuse_edit()
        # If another rank starts an exchange instead, it has not loaded any weights.
        self._connection.exchanges.wait_for_all(lambda kind: self._refuse_edit(), lambda: None)
        if not self._restart_if_loaded(has_changed=True):
            self._refuse_edit()

    def _refuse_edit(self) -> None:
        raise ConfigError(
            f"the parameters were modified between two steps, which "
            f"{get_method_name(self._method)} cannot follow with these settings. Create a new "
            "DistributedOptimizer after such a change, or use dsgd or choco with an optimizer."
        )

    # -- Meetings --------------------------------------------------------------------------------

    def settle(self) -> None:
        self._catch_up()
        if self._has_node:
            with self._explaining_divergence():
                self.node.check_sent()

    def finish_meeting(self) -> None:
        self._transport.finish_meeting()

    def average_vector(self, vector: Tensor) -> Tensor:
        mean = self._transport.average_vector(vector)
        return vector if mean is None else mean

    def average_number(self, number: Tensor) -> float:
        return self._transport.average_number(number)

    def convert_to_model(self, point: Tensor) -> Tensor:
        parameters = self._parameters
        if self._has_node and (own := self.node.model) is not self.points[0]:
            offset = parameters.as_tensor(own) - parameters.as_tensor(self.points[0])
            point += parameters.as_tensor(
                parameters.replace_pieces(offset, self._optimizers.frozen, None)
            )
        return point

    def discard_messages(self) -> None:
        if not self._transport.can_change:
            self._finish_messages()
            return
        # It loads the mean before the end, so that the saved state and a late machine get it too.
        parameters = self._parameters
        parameters.reshard()
        if parameters.have_their_shapes():
            own = self.convert_to_model(parameters.copy_parameters())
            if (mean := self._transport.average_vector(own)) is not None:
                parameters.write(mean)
        self._drop_node()
        self._transport.finish_run()

    def _finish_messages(self) -> None:
        self._wait_for_exchange()
        self._use_speeds()
        self.node.discard_messages()

    def close(self) -> None:
        self._transport.close()
        self._full_weight.close()
        self._carried = {}
        self._wait_for_thread = self._wait_for_speeds = None
        if self._has_node:
            vars(self.node).clear()

    # -- States ----------------------------------------------------------------------------------

    def state(self) -> Entry:
        if self._transport.can_change:
            carried = {name: to_numpy(one).copy() for name, one in self._list_carried().items()}
            return {"node": convert_to_tensors({CARRIED: carried}), **self._read_meters()}
        if self.node.job is None:
            raise ComputeError(FAILED_ROUND)
        self._catch_up()
        self._wait_for_exchange()
        return {
            "node": convert_to_tensors(self.node.state()),
            "anchors": None if self.anchors is None else self.anchors.state(),
            "unwritten": sorted(self._unwritten),
            **self._read_meters(),
        }

    def restore(self, state: Entry) -> None:
        tree = convert_to_arrays(state["node"])
        if (CARRIED in tree) != self._transport.can_change:
            raise ConfigError(OTHER_LAUNCHER)
        self._load_meters(state)
        if self._transport.can_change:
            self._carried = {name: one.copy() for name, one in tree[CARRIED].items()}
            return
        self._finish_messages()
        self._make_node()
        self.node.restore(tree)
        self.node.counts = self._connection.counts
        self._unwritten = state["unwritten"]
        self._has_started = False

    def read_carried(self) -> dict[str, Any]:
        """Return the part of the state that outlasts a graph, for a machine that copies it."""
        state = {CARRIED: self._list_carried(), "steps": self._optimizers.steps}
        return state | self._read_meters()

    def load_carried(self, state: dict[str, Any]) -> None:
        """Give up the node, and continue from what ``read_carried`` has returned."""
        self._drop_node()
        self._load_meters(state)
        self._carried, self._optimizers.steps = state[CARRIED], state["steps"]


class LocalStepGossipStepper(GossipStepper):
    """Gossips the sum of the optimiser's local steps, which the method treats as a gradient."""

    def start(self) -> None:
        super().start()
        self._watch_edits()

    def restore(self, state: Entry) -> None:
        super().restore(state)
        if not self._transport.can_change:
            self._watch_edits(state["anchors"])

    def _watch_edits(self, state: AnchorState | None = None) -> None:
        fields = find_fields(self.node.method)
        self._fragments = [Fragment(self._parameters, range(self._parameters.dim), self.node.node)]
        self.anchors = None if fields is None else Anchors(self._parameters, fields, state)

    def begin_step(self) -> None:
        super().begin_step()
        if self.anchors is not None:
            self.anchors.detector.begin_step()
            if self._parameters.device.type == "cpu":  # a GPU's result is read once per round
                self._reset_anchors(self.anchors)

    def end_step(self) -> None:
        self._optimizers.add_weight()
        if not self._count_round_steps():
            weight = self._optimizers.take_mean_weight()
            if self._has_node:  # else the next graph starts from the mean of such local steps
                with self._leaving_outdated_graph():
                    self._finish_round(weight)
        self._note_parameters()

    def _join_round(self) -> None:
        self.begin_step()
        self._finish_round(None)
        self._note_parameters()

    def _finish_round(self, weight: float | None) -> None:
        self._parameters.reshard()
        if self.anchors is not None:
            self._reset_anchors(self.anchors)
        self._run_round([self._parameters.subtract_from(self.points[0])], weight)
        self._load_point()

    def _run_round(self, gradients: Gradients | None, weight: float | None = None) -> None:
        super()._run_round(gradients, weight)
        if (anchors := self.anchors) is None:
            return
        anchors.stop_frozen(self._fragments, anchors.frozen)
        if anchors.fields.shared:
            transport = self._connection.transport
            flags = transport.compute_mean(torch.tensor(anchors.take_flags(self.node.n)))
            anchors.note_flags(flags.tolist(), self.node.n)
            finish_averaging = anchors.start_averaging(self._fragments, transport)
            finish_averaging()
        self._follow_model(anchors)

    def _reset_anchors(self, anchors: Anchors) -> None:
        if anchors.reset_changed(self._fragments, self._optimizers) and not anchors.fields.models:
            self._restart_or_refuse()
        self._follow_model(anchors)

    def _follow_model(self, anchors: Anchors) -> None:
        """Make the node's model its next point again, after ``anchors`` has replaced the model."""
        if "x" in anchors.fields.models and self.node.job is not None:
            self.node.job = self.node.job._replace(points=(self.node.node.x,))

    def _drop_node(self) -> None:
        super()._drop_node()
        self._fragments = []

    def close(self) -> None:
        super().close()
        self.anchors = None
        self._fragments = []


class GradientGossipStepper(GossipStepper):
    """Passes each gradient to the method, which steps by its own rule or the user's optimiser.

    Attributes:
        edit_gradients: Is called before the optimiser steps on the method's estimate.
    """

    edit_gradients: Callable[[], None] | None = None
    _tracked_step: TrackedStep | None = None
    _was_modified: Tensor | bool = False  # on a GPU, it is read from time to time

    def _copy_settings(self) -> NetworkSettings:
        settings = super()._copy_settings()
        if self._optimizer is None:
            return settings
        self._tracked_step = TrackedStep(
            self._optimizer,
            self._optimizers,
            self._parameters,
            self.changed_steps,
            self._edit_estimate,
        )
        return replace(settings, mean_optimizer=self._tracked_step)

    def _edit_estimate(self) -> None:
        if self.edit_gradients is not None:
            self.edit_gradients()

    def _load_point(self) -> None:
        self._unwritten = set(self._optimizers.frozen)
        super()._load_point()

    def step(self, wrapper: Optimizer, number: int, closure: Closure | None) -> Any:
        """Give the method a gradient at each of its points, or zeros after an overflow."""
        if not self._has_node:
            self._transport.count_dropped_gradient()
            return evaluate_closure(self._weigh_gradients(closure))
        if (count := len(self.points)) > 1 and closure is None:
            raise ConfigError(
                f"algorithm: it needs gradients at {count} points on one batch. Call "
                "optimizer.step(closure), with a closure that computes the loss and its gradient."
            )
        closure = self._weigh_gradients(closure)
        others = self._compute_other_gradients(closure)
        loss = evaluate_closure(closure)
        is_valid = unscale_gradients(wrapper, self._parameters)
        gradients = [self._read_gradient(), *others] if is_valid else None
        with self._leaving_outdated_graph():
            self.finish_round(gradients, self._optimizers.get_weight())
        if not self._has_node:
            self._transport.count_dropped_gradient()
        return loss

    def _read_gradient(self) -> Tensor | Formula:
        """Return the gradient as a vector, without a copy if the method can read it in place."""
        if self.node.accepts_formulas:
            return join_pieces(self._parameters.view_gradient())
        return self._parameters.read_gradient()

    def _compute_other_gradients(self, closure: Closure | None) -> list[Tensor]:
        """Return the gradient at each point but the first, which ``closure`` leaves in ``.grad``.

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
                evaluate_closure(closure)
                gradients.append(parameters.read_gradient())
                parameters.module.zero_grad()
        return gradients

    def finish_round(self, gradients: Gradients | None, weight: float | None = None) -> None:
        """Give the method a gradient for each point, or None for zeros, and load the next point.

        Raises:
            ConfigError: The parameters were modified, and the method cannot follow.
            Diverged: A compressed method's model is not finite.
        """
        self._parameters.reshard()
        self._adopt_edits()
        self._run_round(gradients, weight)
        if self._tracked_step is not None and self._tracked_step.has_loaded(self.points[0]):
            self._unwritten = set(self._optimizers.frozen)
        else:
            self._load_point()

    def _join_round(self) -> None:
        self._catch_up()
        self.finish_round(None)

    def _run_round(self, gradients: Gradients | None, weight: float | None = None) -> None:
        if self._tracked_step is not None:
            self._tracked_step.frozen = self._optimizers.frozen
            self._tracked_step.is_enabled = self._held_point is None
        super()._run_round(gradients, weight)

    def settle(self) -> None:
        super().settle()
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

    def _check_not_modified(self) -> None:
        was_modified, self._was_modified = bool(self._was_modified), False
        if was_modified:
            self._refuse_edit()

    def close(self) -> None:
        super().close()
        self._optimizer = self._tracked_step = None
