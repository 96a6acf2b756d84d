"""Checks the server methods that ``DistributedOptimizer`` runs, and finds the rounds for each."""

import math
from copy import deepcopy
from typing import TYPE_CHECKING, TypeGuard, cast

from torch.optim import LBFGS, Optimizer, SparseAdam

from offbeat.algorithms.base import ALGORITHMS, get_method_name
from offbeat.algorithms.compression.contract import made
from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.server.method import Method
from offbeat.core.errors import ConfigError
from offbeat.core.state import hash_state
from offbeat.runtime.experiment.momentum import (
    derives_outer_momentum,
    fit_momentum,
    fit_outer_momentum,
)
from offbeat.runtime.experiment.training import (
    ASGRAD_METHODS,
    DRIFT_NEEDS_GRADIENT,
    adapt_to_optimizer,
)

if TYPE_CHECKING:
    from offbeat.algorithms.server.local_sgd import Windows


def has_windows(plan: object) -> TypeGuard["Windows"]:
    """Return whether the plan of such a method has grace windows, and so is not of AsGrad."""
    return hasattr(plan, "grace_s")


def has_dylu(method: Method | None) -> bool:
    """Return whether the method gives slow ranks fewer local steps."""
    plan = method and method.schedule
    return has_windows(plan) and plan.local is not None


def fit_server_method(
    given: Method, optimizer: Optimizer | None, local_steps: int, replicas: int
) -> tuple[Method, list[str]]:
    """Return a copy of the method as it runs with ``optimizer``, and the notes on its settings.

    Raises:
        ConfigError: It does not fit the other arguments, or has an option only for simulations.
    """
    name, spec = get_method_name(given), given.spec
    if spec is None or hash_state(given) != hash_state(ALGORITHMS[name](**spec.options)):
        raise ConfigError(
            f"algorithm: this {name} was modified after it was created, and the change would be "
            "lost. Pass an unmodified one."
        )
    is_asgrad = name in ASGRAD_METHODS
    if not isinstance(optimizer, Optimizer) or (is_asgrad and isinstance(optimizer, LBFGS)):
        raise ConfigError(
            f"optimizer: {name} needs a torch optimiser that steps on one gradient. Pass one, "
            "such as AdamW."
        )
    if given.corrects_drift and isinstance(optimizer, LBFGS | SparseAdam):
        raise ConfigError(DRIFT_NEEDS_GRADIENT)
    if is_asgrad and local_steps > 1:
        raise ConfigError(
            f"local_steps: {name} sends every gradient. Leave local_steps out, or use "
            '"delayed-nesterov-auto".'
        )
    if has_windows(given.schedule):
        _check_windows(name, given.schedule)
    method, note = adapt_to_optimizer(deepcopy(given))
    method.check(replicas)
    notes = [note, *fit_momentum(method, optimizer, replicas)]
    if derives_outer_momentum(method):
        notes.append(fit_outer_momentum(method, type(optimizer).__name__, replicas, local_steps))
    return method, notes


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


def make_carrier(method: Method) -> Gossip:
    """Return the all-reduce whose kind of loop, messages and checkpoints a server method has."""
    from offbeat.algorithms.compression.partition import can_partition

    name, compressor = get_method_name(method), method.update_compressor or "identity"
    if not can_partition(made(compressor)):
        raise ConfigError(
            f'compressor: in a script, {name} cannot use "{compressor}". Use "int8", "int4" or '
            '"bf16".'
        )
    carrier = "async-allreduce" if name in ASGRAD_METHODS else "async-diloco"
    return cast(Gossip, ALGORITHMS[carrier](compressor=compressor))
