"""Converts an optimiser's state between the scale of AsGrad or MoTEF and that of DDP.

AsGrad takes n short steps in place of one, each on a single rank's gradient. MoTEF steps on an
average over time, with the optimiser's own momentum off. So their step counts and moments differ
from DDP's. A script's ``state_dict()`` gets the state with which DDP's next step has the length of
the method's: the second moment takes over the factor that the method has measured for the rate.
"""

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import SGD, Optimizer

from offbeat.runtime.distributed.steppers.changed_steps import ChangedSteps
from offbeat.workers.work.optimizers.momentum import divides_by_magnitude, read_momentum
from offbeat.workers.work.optimizers.momentum_probe import MomentumKind, find_momentum_kind
from offbeat.workers.work.optimizers.spread_momentum import is_quantised

# The power of the gradient's size in each entry of a state by which a step is divided.
DIVISORS = {"exp_avg_sq": 2, "max_exp_avg_sq": 2, "square_avg": 2, "sum": 2, "exp_inf": 1}
SUMMED = MomentumKind.SUM, MomentumKind.SUM_WITHOUT_DECAY

State = dict[str, Any]


def _find_weight(group: Mapping[str, Any], index: int, steps: float) -> float:
    """Return the total weight in one of Adam's averages, by which Adam divides that average."""
    if "betas" not in group or not steps:
        return 1.0
    return 1 - float(group["betas"][index]) ** steps


class MomentScale:
    """Keeps an ``optimizer`` in its method's scale until ``close``, and its state dicts in DDP's.

    Args:
        optimizer: The script's optimiser, whose state is DDP's.
        steps: Takes its steps for the method.
        read_momenta: Returns MoTEF's average of the gradients by parameter; nothing for AsGrad.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        steps: ChangedSteps,
        read_momenta: Callable[[], Mapping[Tensor, Tensor]],
    ) -> None:
        self._optimizer = optimizer
        self._steps = steps
        self._read_momenta = read_momenta
        optimizer.state.update(self._convert(to_ddp=False))
        self._hooks = [
            optimizer.register_state_dict_post_hook(self._write_ddp_state),
            optimizer.register_load_state_dict_post_hook(self._adopt_loaded_state),
        ]

    def _write_ddp_state(self, optimizer: Optimizer, state_dict: State) -> None:
        states = self._convert(to_ddp=True)
        for group, saved in zip(optimizer.param_groups, state_dict["param_groups"], strict=True):
            pairs = zip(group["params"], saved["params"], strict=True)
            state_dict["state"].update({index: states[p] for p, index in pairs if p in states})

    def _adopt_loaded_state(self, optimizer: Optimizer) -> None:
        self._steps.reset()
        optimizer.state.update(self._convert(to_ddp=False))

    def close(self) -> None:
        """Leave the optimiser with DDP's state."""
        self._optimizer.state.update(self._convert(to_ddp=True))
        for hook in self._hooks:
            hook.remove()

    @torch.no_grad()
    def _convert(self, to_ddp: bool) -> dict[Tensor, State]:
        """Return the parameters' states in the other scale, without changing the present ones."""
        optimizer, changes = self._optimizer, self._steps.find_changes(self._optimizer)
        with changes.apply_to(optimizer) as factors:
            changed = [dict(group) for group in optimizer.param_groups]
        momenta = self._read_momenta() if to_ddp and isinstance(optimizer, SGD) else {}
        states = {}
        for group, own, factor in zip(optimizer.param_groups, changed, factors, strict=True):
            # A new meter measures the factor from the loaded moments.
            factor = factor * changes.parts if to_ddp and divides_by_magnitude(group) else 1.0
            old, new = (own, group) if to_ddp else (group, own)
            step_ratio = 1 / changes.parts if to_ddp else changes.parts
            is_summed = read_momentum(own) > 0 and find_momentum_kind(optimizer, group) in SUMMED
            for p in group["params"]:
                if state := optimizer.state.get(p):
                    states[p] = _scale_state(state, old, new, step_ratio, factor, is_summed)
                if p in momenta and group["momentum"]:
                    gain = (1 - group["dampening"]) / (1 - group["momentum"])
                    states[p] = {"momentum_buffer": (gain * momenta[p]).to(p)}
        return states


def _scale_state(
    state: State,
    old: Mapping[str, Any],
    new: Mapping[str, Any],
    step_ratio: float,
    rate_factor: float,
    is_summed: bool,
) -> State:
    """Return a state for the ``new`` options, in which the ``old`` ones have produced it."""
    old_steps = float(state.get("step", 0))
    new_steps = max(round(old_steps * step_ratio), min(old_steps, 1))
    weights = [_find_weight(new, i, new_steps) / _find_weight(old, i, old_steps) for i in (0, 1)]
    scales = {key: rate_factor**-power for key, power in DIVISORS.items()}
    for key in "exp_avg_sq", "max_exp_avg_sq":
        scales[key] *= weights[1]
    scales["exp_avg"] = weights[0] if "step" in state else 1.0
    if is_summed:
        scales["momentum_buffer"] = (1 - read_momentum(old)) / (1 - read_momentum(new))
    scaled = dict(state)
    for key in scales.keys() & state.keys():
        if isinstance(state[key], Tensor) and not is_quantised(state[key]):
            scaled[key] = state[key] * scales[key]
    if isinstance(step := state.get("step"), Tensor):
        scaled["step"] = torch.full_like(step, new_steps)
    elif step is not None:
        scaled["step"] = type(step)(new_steps)
    return scaled
