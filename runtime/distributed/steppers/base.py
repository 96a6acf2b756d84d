"""The interface between a replica and its method."""

# ruff: noqa: B027 (most steppers need only some of the hooks)

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from offbeat.core.parameter_vector import get_local
from offbeat.runtime.distributed.comm.connection import GroupConnection
from offbeat.runtime.distributed.comm.exchange_tracker import START
from offbeat.runtime.distributed.model.optimizer_set import OptimizerSet
from offbeat.runtime.distributed.model.parameters import compute_checksums
from offbeat.runtime.distributed.reporting.records import AppliedUpdate
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.distributed.state.state_dicts import Entry
from offbeat.runtime.distributed.steppers.anchors import Anchors
from offbeat.runtime.distributed.steppers.balancing import MicroBatchDivider
from offbeat.runtime.distributed.steppers.scaling import unscale_gradients

Closure = Callable[[], Any]

FAILED_ROUND = (
    "an earlier step failed in the middle of a round, so this DistributedOptimizer cannot continue "
    "or be saved. Restart all ranks from a checkpoint."
)


def evaluate_closure(closure: Closure | None) -> Any:
    """Return the closure's loss, or None without one."""
    if closure is None:
        return None
    with torch.enable_grad():
        return closure()


class Stepper(ABC):
    """Takes one rank's steps, and its part in the exchanges. To communicate, it needs the lock.

    Attributes:
        anchors: Keeps edits out of the method's outer momentum, if it has one.
        overlaps: Whether transfers on the connection's group run during the next steps.
        claims_ahead: Whether a rank may claim batches before it is free to take them.
        has_own_state: Whether a rank has to save more than it would under DDP.
        divider: Divides each step among the ranks, with ``balance``.
        arrivals: The latest updates of a server method, in the order in which they were applied.
    """

    anchors: Anchors | None = None
    divider: MicroBatchDivider | None = None
    arrivals: Collection[AppliedUpdate] = ()
    overlaps = False
    claims_ahead = has_own_state = True

    def __init__(self, setup: Setup, connection: GroupConnection, optimizers: OptimizerSet) -> None:
        self._setup = setup
        self._parameters = setup.parameters
        self._connection = connection
        self._optimizers = optimizers

    @property
    def current(self) -> "Stepper":
        """The one that takes the next step: another during a warm-up, and else this one."""
        return self

    def follow_clock(self, follows: bool) -> None:
        """Specify whether ranks may take unequal numbers of steps from now on."""

    def adopt_initial_weights(self) -> None:
        """Start again, if all ranks have loaded the same weights before any step. All must call."""

    @property
    def has_job(self) -> bool:
        """Whether the method lets this rank take a batch now."""
        return True

    def wait_for_job(self, seconds: float) -> None:
        """Apply the rounds that have arrived, or the next if it comes within that time."""

    def expect_step(self, has_batch: bool) -> None:
        """Note whether the script, in a loop with unequal steps, gets a batch now."""

    def count_samples(self, samples: int | None) -> None:
        """Note the size of a batch that the script gets; None if the loader does not show it."""

    def weigh_gradient(self, weight: float) -> None:
        """Give the next step's gradient a weight, if the method averages gradients."""

    def divide_step(self, accumulate: int) -> list[int]:
        """With ``balance``, return the batches that each node accumulates in the next step."""
        assert self.divider is not None
        return self.divider.divide(accumulate)

    def hurry(self) -> None:
        """Ask the other ranks' threads to join the exchange that this one has started."""

    def make_room(self) -> None:
        """On the background thread, apply a mean for which the script's absence leaves no room."""

    def on_gradient(self, index: int) -> None:
        """Note that a backward pass has reached a parameter."""

    def no_sync(self) -> AbstractContextManager[None]:
        """Return a context in which backward passes do not communicate."""
        return nullcontext()

    def begin_step(self) -> None:
        """Prepare a step of the model, before its first optimiser steps."""

    @abstractmethod
    def step(self, wrapper: Optimizer, number: int, closure: Closure | None) -> Any:
        """Step the optimiser with this ``number``. Its ``wrapper`` has what GradScaler found."""

    def _step_locally(self, wrapper: Optimizer, number: int, closure: Closure | None) -> Any:
        """Step on this rank's own gradient, unless GradScaler has rejected it."""
        if not unscale_gradients(wrapper, self._parameters):
            return None
        optimizer = self._optimizers.in_use[number]
        return optimizer.step() if closure is None else optimizer.step(closure)

    def end_step(self) -> None:
        """Communicate if that is due, after the model's last optimiser has stepped."""

    @abstractmethod
    def settle(self) -> None:
        """Finish what is under way, before the ranks meet."""

    @abstractmethod
    def join_exchange(self, kind: str) -> None:
        """Take part in an exchange of the other ranks without a batch, while waiting for them."""

    def poll_meeting(self) -> None:
        """Use the time while waiting for the other ranks."""

    def finish_meeting(self) -> None:
        """Reach the same round as the other ranks, which have all arrived."""

    def check_model(self) -> None:
        """Raise ConfigError if ranks that should hold one model do not. All must call it."""

    def convert_to_model(self, point: Tensor) -> Tensor:
        """Turn a copy of the parameters into the node's model, which differs for a few methods."""
        return point

    def average_vector(self, vector: Tensor) -> Tensor:
        """Return the nodes' mean of a ``vector`` of the model's shape, which it may overwrite."""
        return self._connection.transport.average_in_place(vector)

    def average_number(self, number: Tensor) -> float:
        """Return the nodes' mean of a ``number``."""
        return float(self._connection.transport.compute_mean(number.reshape(1)))

    @abstractmethod
    def state(self) -> Entry:
        """Return the method's state as plain values and tensors."""

    @abstractmethod
    def restore(self, state: Entry) -> None:
        """Load what ``state`` returned, after the parameters. All ranks must."""

    def discard_messages(self) -> None:
        """Wait for what is in flight after a meeting, before all ranks close."""

    @abstractmethod
    def close(self) -> None:
        """Free the method's vectors and connections."""


class RoundStepper(Stepper):
    """The base of the methods in which each rank has its own model, and communicates in rounds."""

    _has_started = False

    @abstractmethod
    def start(self) -> None:
        """Start the method from the parameters. All ranks must."""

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

    def relay_exchange(self, kind: str) -> None:
        """Like ``join_exchange``, on the background thread, for a step that was skipped."""
        if kind == START:
            self._exchange_start(has_changed=False)
        else:
            self._relay_round()
            self._optimizers.steps += self._setup.round_steps - self._count_round_steps()

    def _count_round_steps(self) -> int:
        """Return the steps since the last round of a loop in which all ranks take equally many."""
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
        """Start again if all ranks have changed to the same parameters, and return whether so."""
        tensors = [get_local(p) for p in self._parameters.trainable.values()]
        own = compute_checksums(tensors) if has_changed else None
        with self._connection.transport.waiting_for(None):
            checksums = self._connection.ranks.gather(own)
        is_loaded = has_changed and all(theirs == own for theirs in checksums)
        if is_loaded:
            self.start()
        return is_loaded
