"""Checks the server methods that ``DistributedOptimizer`` runs, and finds the rounds for each."""

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, TypeGuard, cast

from torch import Tensor
from torch.optim import LBFGS, Optimizer, SparseAdam

from offbeat.algorithms.base import ALGORITHMS, get_method_name
from offbeat.algorithms.compression.contract import is_rotated, made
from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.server import Algorithm
from offbeat.algorithms.server.method import StepSize
from offbeat.core.errors import ConfigError
from offbeat.core.instances import copy_instance
from offbeat.runtime.experiment.momentum import (
    fit_momentum,
    fit_outer_momentum,
)
from offbeat.runtime.experiment.script_methods import try_method
from offbeat.runtime.experiment.script_server import MethodNeeds
from offbeat.runtime.experiment.training import (
    DRIFT_NEEDS_GRADIENT,
    adapt_to_optimizer,
    corrects_drift,
    derives_outer_momentum,
    describe_declaration,
    find_optimizer_use,
    has_gradient_jobs,
    is_asgrad,
    is_modified,
)

if TYPE_CHECKING:
    from offbeat.algorithms.server.local_sgd import Windows


def has_windows(plan: object) -> TypeGuard["Windows"]:
    """Return whether the plan of such a method has grace windows, and so is not of AsGrad."""
    return hasattr(plan, "grace_s")


def has_dylu(method: Algorithm | None) -> bool:
    """Return whether the method gives slow ranks fewer local steps."""
    plan = getattr(method, "schedule", None)
    return has_windows(plan) and plan.local is not None


def fit_server_method(
    given: Algorithm, optimizer: Optimizer | None, local_steps: int, replicas: int
) -> tuple[Algorithm, list[str]]:
    """Return a copy of the method as it runs with ``optimizer``, and the notes on its settings.

    Raises:
        ConfigError: It does not fit the other arguments, or has an option only for simulations.
    """
    name, spec, sends_gradients = get_method_name(given), given.spec, has_gradient_jobs(given)
    is_rebuilt = not sends_gradients or (spec is not None and optimizer is not None)
    if is_rebuilt and (spec is None or is_modified(given)):
        raise ConfigError(
            f"algorithm: this {name} was modified after it was created, and the change would be "
            "lost. Pass an unmodified one."
        )
    if sends_gradients and local_steps > 1:
        raise ConfigError(
            f"local_steps: {name} sends every gradient. Leave local_steps out, or use "
            '"delayed-nesterov-auto".'
        )
    given.check(replicas)
    if sends_gradients and optimizer is None:
        return copy_instance(given), []
    if not isinstance(optimizer, Optimizer) or (sends_gradients and isinstance(optimizer, LBFGS)):
        raise ConfigError(
            f"optimizer: {name} needs a torch optimiser that steps on one gradient. Pass one, "
            "such as AdamW."
        )
    if sends_gradients and find_optimizer_use(given) != "server":
        raise ConfigError(
            f"optimizer: in a script, {name} makes its own step. Pass optimizer=None, and set the "
            f"learning rate of the method.{describe_declaration(given)}"
        )
    if corrects_drift(given) and isinstance(optimizer, LBFGS | SparseAdam):
        raise ConfigError(DRIFT_NEEDS_GRADIENT)
    if has_windows(plan := getattr(given, "schedule", None)):
        _check_windows(name, plan)
    method, note = adapt_to_optimizer(copy_instance(given))
    notes = [note, *fit_momentum(method, optimizer, replicas)]
    if derives_outer_momentum(method):
        notes.append(fit_outer_momentum(method, optimizer, replicas, local_steps))
    return method, notes


def find_method_needs(
    method: Algorithm, parameters: Sequence[Tensor], replicas: int, has_optimizer: bool
) -> MethodNeeds | None:
    """Return what the method's hooks need; None if a stepper takes its steps without them.

    Raises:
        ConfigError: A script cannot run them with this model.
    """
    is_plain = is_asgrad(method) and has_optimizer and method.rules == [StepSize(1.0)]
    if is_plain or not has_gradient_jobs(method):
        return None
    name = get_method_name(method)
    if any(hasattr(p, "to_local") for p in parameters):
        raise ConfigError(
            f"model: {name} computes with whole gradients, and this model is sharded. Use "
            'DistributedDataParallel within a machine, or "asgrad" with an optimiser.'
        )
    try:
        return try_method(method, replicas, has_optimizer)
    except ConfigError as error:
        raise ConfigError(f"algorithm: {name} {error}") from None


def find_own_rate(method: Algorithm) -> float:
    """Return the rate that schedulers see if the method makes its own step; 1 if it has none."""
    rate = getattr(method, "lr", method.spec.options.get("lr") if method.spec else None)
    return float(rate) if isinstance(rate, int | float) and rate > 0 else 1.0


def _check_windows(name: str, plan: "Windows") -> None:
    if plan.shards is not None:
        raise ConfigError(
            f"sample_shards: {name} cannot choose the data of a script's rank. Leave it out, and "
            "use offbeat.SharedBatchSampler if every rank can read all data."
        )
    if not plan.charged:
        raise ConfigError("charged: only a simulation can backdate a job's start. Leave it out.")
    if plan.grace_s == math.inf:
        raise ConfigError(
            "grace_s: a window without an end would wait for ever for a rank that has no further "
            "batch. Set a number of seconds, or leave it out."
        )


def make_carrier(method: Algorithm) -> Gossip:
    """Return the all-reduce whose kind of loop, messages and checkpoints a server method has."""
    from offbeat.algorithms.compression.partition import can_partition

    name = get_method_name(method)
    compressor = getattr(method, "update_compressor", None) or "identity"
    part, sends_gradients = made(compressor), has_gradient_jobs(method)
    # The correction of the drift needs error feedback. One bit ends at a higher loss.
    takes_rotated = sends_gradients and compressor == "rotated2"
    if not can_partition(part) or (is_rotated(part) and not takes_rotated):
        further = '"rotated2", ' if sends_gradients else ""
        raise ConfigError(
            f'compressor: in a script, {name} cannot use "{compressor}". Use {further}"int4", '
            '"int8" or "bf16".'
        )
    carrier = "async-allreduce" if sends_gradients else "async-diloco"
    return cast(Gossip, ALGORITHMS[carrier](compressor=compressor))
