"""The interface between a replica and its training method.

The steppers use these terms:

- A *replica*, or node, is one copy of the model. It is one rank, or an *island* of ranks that hold
  the model together by DDP or ``fully_shard``.
- The *script* is the user's training code, and the thread that runs it.
- A *round* is one exchange of gradients or updates between the replicas. The asynchronous methods
  leave it to the *round thread* (see ``rounds/``), to which the script *hands over* its update.
- A *meeting* is a call that all ranks make, such as ``optimizer.averaged()`` or
  ``optimizer.synchronize()``. It brings them to the same round.
- A loop *follows the clock* if a fast rank may take more steps than a slow rank, as in
  ``optimizer.batches()``.
"""

# ruff: noqa: B027 (most steppers need only some of the hooks)

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from offbeat.core.parameter_vector import get_local
from offbeat.runtime.distributed.comm.exchange_tracker import START
from offbeat.runtime.distributed.model.parameters import compute_checksums
from offbeat.runtime.distributed.reporting.records import AppliedUpdate
from offbeat.runtime.distributed.state.context import ReplicaContext
from offbeat.runtime.distributed.state.state_dicts import Entry
from offbeat.runtime.distributed.steppers.anchors import Anchors
from offbeat.runtime.distributed.steppers.balancing import MicroBatchDivider
from offbeat.runtime.distributed.steppers.changed_steps import ChangedSteps
from offbeat.runtime.distributed.steppers.scaling import unscale_gradients

Closure = Callable[[], Any]

FAILED_ROUND = (
    "an earlier step failed in the middle of a round, so this DistributedOptimizer cannot continue "
    "or be saved. Restart all ranks from a checkpoint."
)


def evaluate_closure(closure: Closure | None) -> Any:
    """Call ``closure`` with gradients enabled and return its loss, or None if it is None."""
    if closure is None:
        return None
    with torch.enable_grad():
        return closure()


class Stepper(ABC):
    """Takes one rank's optimiser steps, and exchanges gradients or models with the other ranks.

    A step calls ``begin_step``, then ``step`` for each optimiser, and then ``end_step``. A meeting
    calls ``settle``, then ``join_exchange`` and ``poll_meeting`` while it waits for other ranks,
    and then ``finish_meeting``. The caller holds the connection's lock whenever the stepper may
    communicate.

    Attributes:
        anchors: Keeps the script's edits of the weights out of the outer momentum, if there is any.
        overlaps: Whether transfers on the connection's group run during the next steps.
        claims_ahead: Whether a rank may claim batches before it is free to take them.
        clips_mean: Whether it applies ``max_grad_norm`` itself, to the mean gradient.
        has_open_graph: Whether a backward pass of this step still needs the present weights.
        has_own_state: Whether a rank has to save more than it would under DDP.
        divider: With ``balance``, divides each step's micro-batches among the ranks.
        arrivals: The latest updates of a server method, in the order in which they were applied.
        changed_steps: Takes the optimisers' steps, if the method turns their momentum off.
    """

    anchors: Anchors | None = None
    divider: MicroBatchDivider | None = None
    arrivals: Collection[AppliedUpdate] = ()
    changed_steps: ChangedSteps | None = None
    overlaps = clips_mean = has_open_graph = False
    claims_ahead = has_own_state = True

    def __init__(self, context: ReplicaContext) -> None:
        self._setup = context.setup
        self._parameters = context.setup.parameters
        self._connection = context.connection
        self._optimizers = context.optimizers

    @property
    def current(self) -> "Stepper":
        """The stepper that takes the next step: the warm-up's during a warm-up, else ``self``."""
        return self

    def follow_clock(self, follows: bool) -> None:
        """Specify whether ranks may take unequal numbers of steps from now on."""

    def adopt_initial_weights(self) -> None:
        """Restart the method if all ranks have loaded the same weights before the first step.

        All ranks must call this.
        """

    @property
    def has_job(self) -> bool:
        """Whether the method lets this rank take a batch now."""
        return True

    def wait_for_job(self, seconds: float) -> None:
        """Apply the rounds that have arrived, or wait up to ``seconds`` for the next round."""

    def expect_step(self, has_batch: bool) -> None:
        """Prepare for the script's next batch in a loop that follows the clock.

        ``has_batch`` is False if this rank gets no batch now.
        """

    def count_samples(self, samples: int | None) -> None:
        """Record the size of a batch that the script gets, or None if the size is unknown."""

    def note_data(self, is_shared: bool) -> None:
        """Record whether the next step's batches are known to be of data that all ranks share."""

    def weigh_gradient(self, weight: float) -> None:
        """Give the next step's gradient a weight, if the method averages gradients."""

    def divide_step(self, accumulate: int) -> list[int]:
        """With ``balance``, return how many micro-batches each node takes in the next step."""
        assert self.divider is not None
        return self.divider.divide(accumulate)

    def hurry(self) -> None:
        """Ask the other ranks' round threads to join the round that this rank has started."""

    def make_room(self) -> None:
        """Apply a mean if the queue of means is full because the script is busy elsewhere.

        The background thread calls this.
        """

    def on_gradient(self, index: int) -> None:
        """Called when a backward pass has accumulated the gradient of parameter ``index``."""

    def no_sync(self) -> AbstractContextManager[None]:
        """Return a context in which backward passes do not communicate."""
        return nullcontext()

    def leave_step(self) -> None:
        """Forget the backward passes since the last step, on which the script has not stepped."""

    def accept_edits(self, is_replaced: bool) -> None:
        """Before a meeting, take the script's changes of the weights for a part of the training.

        With ``is_replaced``, the method is about to end, and its own weights no longer matter.
        """

    def read_own_model(self, read_parameters: Callable[[], Tensor]) -> tuple[int, Tensor]:
        """Return the shared steps that this replica has applied, and its weights on the host.

        Any thread may call this. ``read_parameters`` returns a copy of what the parameters hold.
        """
        return 0, read_parameters()

    def begin_step(self) -> None:
        """Prepare a step of the model, before its first optimiser steps."""

    @abstractmethod
    def step(self, wrapper: Optimizer, number: int, closure: Closure | None) -> Any:
        """Step the optimiser with this ``number``, and return the closure's loss, if any.

        ``wrapper`` is its ``DistributedOptimizer``, on which ``GradScaler`` sets ``found_inf``.
        """

    def _step_locally(self, wrapper: Optimizer, number: int, closure: Closure | None) -> Any:
        """Step on this rank's own gradient, unless GradScaler has rejected it."""
        if not unscale_gradients(wrapper, self._parameters):
            return None
        return self._optimizers.step(self._optimizers.in_use[number], closure)

    def end_step(self) -> None:
        """Communicate if that is due, after the model's last optimiser has stepped."""

    @property
    def round_share(self) -> float:
        """The share of its local steps after which a meeting would end this round; else 1."""
        return 1.0

    @abstractmethod
    def settle(self) -> None:
        """Finish this rank's pending work at the start of a meeting."""

    @abstractmethod
    def join_exchange(self, kind: str) -> None:
        """Take part, without a batch, in an exchange that other ranks start during a meeting."""

    def poll_meeting(self) -> None:
        """Called repeatedly while this rank waits for the other ranks to reach a meeting."""

    def finish_meeting(self) -> None:
        """Reach the same round as the other ranks, once all have arrived at the meeting."""

    def check_model(self) -> None:
        """Raise ConfigError if the ranks' models should be equal and are not.

        All ranks must call this.
        """

    def convert_to_model(self, point: Tensor) -> Tensor:
        """Return the node's model, given a copy of the parameters.

        The two differ only for the few methods that compute gradients at another point.
        """
        return point

    def average_vector(self, vector: Tensor) -> Tensor:
        """Return the nodes' mean of a model-sized ``vector``, which may be overwritten."""
        return self._connection.transport.average_in_place(vector)

    def average_number(self, number: Tensor) -> float:
        """Return the nodes' mean of a ``number``."""
        return float(self._connection.transport.compute_mean(number.reshape(1)))

    @abstractmethod
    def state(self) -> Entry:
        """Return the method's state as plain values and tensors."""

    @abstractmethod
    def restore(self, state: Entry) -> None:
        """Load what ``state`` returned, after the parameters. All ranks must call this."""

    def _read_meters(self) -> Any:
        """Return the entries that ``changed_steps`` adds to a state."""
        return {} if self.changed_steps is None else self.changed_steps.state()

    def _load_meters(self, state: Mapping[str, Any] | None) -> None:
        """Continue the measurements from a ``state`` of this method; with None, start them."""
        if self.changed_steps is None:
            return
        if state is None:
            self.changed_steps.reset()
        else:
            self.changed_steps.restore(state)

    def discard_messages(self) -> None:
        """Wait for the messages that are still in flight after the last meeting."""

    @abstractmethod
    def close(self) -> None:
        """Free the method's vectors and connections."""


class RoundStepper(Stepper):
    """Base class of gossip and DiLoCo, where each rank has its own model between rounds."""

    _has_started = False

    @abstractmethod
    def start(self) -> None:
        """Start the method from the current parameters. All ranks must call this."""

    @abstractmethod
    def _differs_from_start(self) -> bool:
        """Return whether the parameters have changed since ``start``."""

    @abstractmethod
    def _join_round(self) -> None:
        """Take part in a round now, with the steps that this rank has taken."""

    @abstractmethod
    def _relay_round(self) -> None:
        """Take part in a round without touching the parameters, which catch up later."""

    def step(self, wrapper: Optimizer, number: int, closure: Closure | None) -> Any:
        return self._step_locally(wrapper, number, closure)

    def join_exchange(self, kind: str) -> None:
        if kind == START:
            self._exchange_start(self._differs_from_start())
        else:
            self._join_round()

    @property
    def relays_skipped_steps(self) -> bool:
        """Whether the background thread may do so. An unchanged script takes such steps itself."""
        return not self._setup.draws_own_batches

    def relay_exchange(self, kind: str) -> None:
        """Make up for a step that the script has skipped, on the background thread.

        Unlike ``join_exchange``, this does not touch the parameters.
        """
        if kind == START:
            self._exchange_start(has_changed=False)
        else:
            self._relay_round()
            self._optimizers.steps += self._setup.round_steps - self._count_round_steps()

    def _count_round_steps(self) -> int:
        """Return the steps since the last round, in a loop where all ranks take every step."""
        steps = self._optimizers.steps - self._setup.warmup_steps
        return steps % self._setup.round_steps

    def adopt_initial_weights(self) -> None:
        if not (self._has_started or self._optimizers.steps):
            self.join_exchange(START)

    def _exchange_start(self, has_changed: bool) -> None:
        self._has_started = True
        self._connection.exchanges.count_exchange(START)
        self._restart_if_loaded(has_changed)

    def _restart_if_loaded(self, has_changed: bool) -> bool:
        """Restart if all ranks have loaded the same new weights, and return whether they have."""
        tensors = [get_local(p) for p in self._parameters.trainable.values()]
        own = compute_checksums(tensors) if has_changed else None
        with self._connection.transport.waiting_for(None):
            checksums = self._connection.ranks.gather(own)
        is_loaded = has_changed and all(theirs == own for theirs in checksums)
        if is_loaded:
            self.start()
        return is_loaded
