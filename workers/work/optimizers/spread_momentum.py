"""Spreads an optimiser's moving averages over the short steps that "asgrad" takes in place of one.

With n steps in place of one, a beta b becomes b^(1/n), so that the average forgets as fast as
before. ``algorithms/server/asgrad.py`` has the whole rule. Two optimisers depart from it:

- Lion's memory is its second beta, and its first one mixes in the new gradient, which damps that
  long memory. A short step has no such share, so Lion remembers only as long as its first beta.
- NAdam begins with half its momentum, so half of a step would be one noisy gradient, which must not
  be extrapolated. It gets its whole momentum at once.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from offbeat.core.parameter_vector import get_local
from offbeat.core.tensors import is_tensor
from offbeat.workers.work.optimizers.momentum_probe import (
    MomentumKind,
    find_momentum_kind,
    has_smooth_steps,
)

if TYPE_CHECKING:
    from torch import Tensor
    from torch.optim import Optimizer

__all__: list[str] = []

MOMENTUM_KEYS = ("betas", "momentum", "beta1")
BETA_KEYS = (*MOMENTUM_KEYS, "beta2", "beta3", "adamw_betas")
DIGITS = 14  # of a root, whose last bit could otherwise differ between two replicas' C libraries
# An average must decay by two units in its last place in each step. Otherwise rounding stops it.
MAX_BFLOAT16_BETA = 1 - 2**-6
NADAM_KEYS = ("momentum_decay", "schedule_decay")  # in torch, and in timm
INSTANT_DECAY = 1000.0  # with which NAdam's schedule has ended in the first step


def has_momentum_option(group: Mapping[str, Any]) -> bool:
    """Return whether a parameter group has a setting that is known to be its momentum."""
    return any(key in group for key in MOMENTUM_KEYS)


def can_spread_momentum(optimizer: "Optimizer", group: Mapping[str, Any]) -> bool:
    """Return whether a group's momentum is known to give smooth steps of the right length."""
    if not has_momentum_option(group):
        return False
    is_understood = find_momentum_kind(optimizer, group) is not MomentumKind.UNKNOWN
    return is_understood and has_smooth_steps(optimizer, group)


def list_spread_betas(
    optimizer: "Optimizer", group: Mapping[str, Any], parts: int
) -> dict[str, Any]:
    """Return the group's betas for so many ``parts`` of a step; none if they cannot be spread."""
    if not can_spread_momentum(optimizer, group):
        return {}
    is_rmsprop = "eps" in group and "betas" not in group  # elsewhere, alpha is no beta
    keys = [*BETA_KEYS, "alpha"] if is_rmsprop else BETA_KEYS
    max_beta = MAX_BFLOAT16_BETA if has_coarse_state(optimizer, group) else 1.0
    betas = {key: _take_root(group[key], parts, max_beta) for key in keys if key in group}
    if _is_lion(optimizer, group):
        first = betas["betas"][0]
        betas["betas"] = (first, max(first, group["betas"][1]))
    return betas | {key: INSTANT_DECAY for key in NADAM_KEYS if key in group}


def _is_lion(optimizer: "Optimizer", group: Mapping[str, Any]) -> bool:
    is_named = any("lion" in base.__name__.lower() for base in type(optimizer).__mro__)
    return is_named and len(group.get("betas", ())) == 2


def _take_root(beta: Any, parts: int, max_beta: float) -> Any:
    """Return beta^(1/parts) in the type of ``beta``, which may also be a tuple or None."""
    if isinstance(beta, tuple | list):
        return type(beta)(_take_root(item, parts, max_beta) for item in beta)
    if beta is None or not 0 < (value := float(beta)) < 1:
        return beta
    root = max(value, min(round(value ** (1 / parts), DIGITS), max_beta))
    return beta.new_full(beta.shape, root) if is_tensor(beta) else root


def has_coarse_state(optimizer: "Optimizer", group: Mapping[str, Any]) -> bool:
    """Return whether a group's weights or moving averages have fewer digits than float32."""
    parameters: list[Tensor] = group["params"]
    if not parameters:
        return False
    if any(parameter.itemsize < 4 for parameter in parameters):
        return True
    largest = max(parameters, key=lambda parameter: parameter.numel())  # small ones stay exact
    state = getattr(optimizer, "state", {}).get(largest)
    values = state.values() if isinstance(state, dict) else ()
    tensors = [get_local(value) for value in values if is_tensor(value) and value.ndim]
    return any(tensor.itemsize < 4 or is_quantised(tensor) for tensor in tensors)


def is_quantised(tensor: "Tensor") -> bool:
    """Return whether a tensor of an optimiser's state is one of torchao's, with 8 bits or fewer."""
    return hasattr(tensor, "codes")
