"""Converts an optimiser's state between DDP's steps and those that AsGrad or MoTEF take.

AsGrad takes n short steps in place of one, each on a single rank's gradient. MoTEF steps on an
average over time, with the optimiser's own momentum off. So their step counts and moments differ
from DDP's. After a conversion, the next step has the length that it would have had before: the
second moment takes over the factor that the method has measured for the rate.
"""

from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from offbeat.workers.work.optimizers.momentum import StepChanges, StepForm, is_adaptive
from offbeat.workers.work.optimizers.trial_steps import StepTraits, find_traits, read_momentum

# The power of the gradient's size in each entry of a state by which a step is divided.
DIVISORS = {"exp_avg_sq": 2, "max_exp_avg_sq": 2, "square_avg": 2, "sum": 2, "exp_inf": 1}
DDP = StepChanges(form=StepForm.WHOLE)

State = dict[str, Any]


def is_quantised(tensor: Tensor) -> bool:
    """Return whether a tensor of an optimiser's state is one of torchao's, with 8 bits or fewer."""
    return hasattr(tensor, "codes")


@torch.no_grad()
def convert_states(optimizer: Optimizer, old: StepChanges, new: StepChanges) -> dict[Tensor, State]:
    """Return the parameters' states for the ``new`` steps, without changing the present ones."""
    states = {}
    for group in optimizer.param_groups:
        before, after = group | old.list_betas(group), group | new.list_betas(group)
        # In the other direction, a new meter measures the factor from the moments.
        is_measured = new.form is StepForm.WHOLE and is_adaptive(optimizer, group)
        factor = old.rate_factor if is_measured else 1.0
        traits = find_traits(optimizer, group) or StepTraits()
        is_summed = read_momentum(before) > 0 and read_momentum(after) > 0
        summed = (traits.summed or ()) if is_summed else ()
        # Without momentum, AsGrad's first moment is one noisy gradient, which must not linger.
        is_noise = old.parts > 1 and not read_momentum(before) and read_momentum(after) > 0
        for p in group["params"]:
            if state := getattr(optimizer, "state", {}).get(p):
                ratio = new.steps / old.steps
                states[p] = _scale_state(state, before, after, ratio, factor, summed, is_noise)
    return states


def _find_weight(group: Mapping[str, Any], index: int, steps: float) -> float:
    """Return the total weight in one of Adam's averages, by which Adam divides that average."""
    if "betas" not in group or not steps:
        return 1.0
    return 1 - float(group["betas"][index] or 0) ** steps or 1.0


def _scale_state(
    state: State,
    old: Mapping[str, Any],
    new: Mapping[str, Any],
    step_ratio: float,
    rate_factor: float,
    summed: Collection[str],
    clears_momentum: bool,
) -> State:
    """Return a state for the ``new`` options, in which the ``old`` ones have produced it."""
    old_steps = float(state.get("step", 0))
    new_steps = max(round(old_steps * step_ratio), min(old_steps, 1))
    weights = [_find_weight(new, i, new_steps) / _find_weight(old, i, old_steps) for i in (0, 1)]
    scales = {key: rate_factor**-power for key, power in DIVISORS.items()}
    for key in "exp_avg_sq", "max_exp_avg_sq":
        scales[key] *= weights[1]
    scales["exp_avg"] = 0.0 if clears_momentum else weights[0]
    for key in summed:
        scales[key] = (1 - read_momentum(old)) / (1 - read_momentum(new))
    scaled = dict(state)
    for key in scales.keys() & state.keys():
        if isinstance(state[key], Tensor) and not is_quantised(state[key]):
            scaled[key] = state[key] * scales[key]
    if isinstance(step := state.get("step"), Tensor):
        scaled["step"] = torch.full_like(step, new_steps)
    elif step is not None:
        scaled["step"] = type(step)(new_steps)
    return scaled
