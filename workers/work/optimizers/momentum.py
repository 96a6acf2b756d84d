"""Changes the momentum and the rate of a torch optimiser, as AsGrad and MoTEF need them."""

import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from enum import StrEnum
from typing import TYPE_CHECKING, Any, NamedTuple

from offbeat.core.tensors import is_tensor
from offbeat.workers.work.optimizers.short_steps import can_fuse, list_spread_betas
from offbeat.workers.work.optimizers.trial_steps import (
    DEFAULT_EPS,
    StepTraits,
    find_traits,
    list_momentum_options,
    read_momentum,
)

if TYPE_CHECKING:
    from torch import Tensor
    from torch.optim import Optimizer


LOOK_AHEAD_STEPS = 2  # times the momentum: the whole steps by which a job of "asgrad" starts ahead
UNKNOWN_MOMENTUM = 0.5  # with which a job starts ahead by as much as its gradient is late


class StepForm(StrEnum):
    """How a method steps an optimiser. The values are stored, since its moments depend on that."""

    WITHOUT_MOMENTUM = "without momentum"  # MoTEF's steps, and "shuffled-auto" up to release 0.10
    SHORT = "short"  # on each of n gradients, with the momentum spread over them
    WHOLE = "whole"  # on the mean of n gradients, with the optimiser's own options
    SINGLE = "single"  # on each of n gradients with those options, as in AsGrad's paper


class Measurement(NamedTuple):
    """How a preset measures the length of its steps; see ``step_length.py``.

    Attributes:
        method: The preset's name, for messages.
        nodes: The number of gradients that DistributedDataParallel would average.
        lam: With MoTEF, the weight of a new gradient in its momentum. It is None with AsGrad.
        is_required: Whether it also applies to a run that began without it.
    """

    method: str
    nodes: int
    lam: float | None = None
    is_required: bool = False


class StepChanges(NamedTuple):
    """How a method changes the steps of an optimiser.

    Attributes:
        rate_factor: How many times as large its gradients are as DDP's. It multiplies the rate and
            the eps of an adaptive group, but not its weight decay per step.
        parts: The number of gradients that take the place of DDP's mean.
        measurement: If set, a ``StepMeter`` provides the factor and the limit of each step.
        max_lr: The rate to which the first group's is limited, or None. The other groups' rates
            are lowered in proportion.
        form: What happens to the momentum.
    """

    rate_factor: float = 1.0
    parts: int = 1
    measurement: Measurement | None = None
    max_lr: float | None = None
    form: StepForm = StepForm.WITHOUT_MOMENTUM

    @property
    def steps(self) -> int:
        """The optimiser's steps in place of one under DDP."""
        return 1 if self.form is StepForm.WHOLE else self.parts

    def make_whole(self) -> "StepChanges":
        """Return the changes for whole steps, whose meter gets one mean after another."""
        measurement = self.measurement and self.measurement._replace(nodes=1)
        return self._replace(form=StepForm.WHOLE, measurement=measurement)

    def list_betas(self, group: Mapping[str, Any]) -> dict[str, Any]:
        """Return the changes of a group's momentum and other betas."""
        if self.form is StepForm.SHORT:
            return list_spread_betas(group, self.parts)
        is_turned_off = self.form is StepForm.WITHOUT_MOMENTUM and read_momentum(group)
        return list_momentum_options(group, 0.0) if is_turned_off else {}

    def find_look_ahead(self, optimizer: "Optimizer") -> dict[int, float]:
        """Return, by each parameter's id, by how many of its last steps a new job starts ahead."""
        distances: dict[int, float] = {}
        for group in optimizer.param_groups:
            # This is the group's own momentum, unless rounded weights have limited its root.
            momentum = math.prod([read_momentum(group | self.list_betas(group))] * self.steps)
            if not momentum and find_traits(optimizer, group) is None:
                momentum = UNKNOWN_MOMENTUM
            distance = LOOK_AHEAD_STEPS * momentum * self.steps
            distances |= dict.fromkeys(map(id, group["params"]), distance)
        return distances

    @contextmanager
    def apply_to(self, optimizer: "Optimizer") -> Iterator[list[float]]:
        """Within the block, the optimiser's groups have the options for such a step.

        Yields:
            For each group, the factor by which the method scales the optimiser's own step.
        """
        limit = _find_limit_factor(optimizer, self.max_lr)
        originals, factors = [], []
        for group in optimizer.param_groups:
            changes, factor = self.list_betas(group), 1.0
            if group.get("lr") is not None:
                traits = find_traits(optimizer, group) or StepTraits()
                is_adaptive = traits.is_adaptive and self.form is not StepForm.WHOLE
                factor = (self.rate_factor if is_adaptive else limit) / self.steps
                changes |= self._list_rates(optimizer, group, traits, limit)
            if self.form is StepForm.SHORT and can_fuse(optimizer, group):
                changes["fused"] = True
            factors.append(factor)
            originals.append((group, {key: group[key] for key in changes}))
            group.update(changes)
        try:
            yield factors
        finally:
            for group, options in originals:
                group.update(options)

    def _list_rates(
        self, optimizer: "Optimizer", group: Mapping[str, Any], traits: StepTraits, limit: float
    ) -> dict[str, Any]:
        """Return the rate, the decay and the eps with which a group's steps make up DDP's."""
        lr = group["lr"]
        if self.form is StepForm.WHOLE:  # some optimisers set their own rate, which must then stay
            return {} if limit == 1 else {"lr": limit * lr}
        gain, factor = 1.0, self.rate_factor if traits.is_adaptive else limit
        if traits.summed is not None and (momentum := read_momentum(group)):
            changed = read_momentum({**group, **self.list_betas(group)})  # a sum of other terms
            gain = (1 - changed if changed else 1 - group.get("dampening", 0)) / (1 - momentum)
        changes = {}
        if (gain, factor, self.steps) != (1, 1, 1):
            changes["lr"] = factor * (gain / self.steps * lr)
        if traits.has_own_decay and group.get("weight_decay"):
            changes["weight_decay"] = group["weight_decay"] / gain / factor
        if traits.eps_power and group["eps"] > DEFAULT_EPS:  # a smaller one only prevents 0 / 0
            changes["eps"] = group["eps"] * math.prod([factor] * traits.eps_power)
        return {key: _convert_like_rate(optimizer, lr, value) for key, value in changes.items()}


def find_momentum(optimizer: "Optimizer") -> float:
    """Return the largest momentum, or Adam's beta1, that a parameter group was created with."""
    # A scheduler that cycles the momentum has overwritten that of the groups.
    groups = [
        optimizer.defaults if "max_momentum" in one else one for one in optimizer.param_groups
    ]
    return max(map(read_momentum, groups))


def is_adaptive(optimizer: "Optimizer", group: Mapping[str, Any]) -> bool:
    """Return whether a group's rate needs the factor of a ``StepMeter``: Adam's, not Muon's."""
    traits = find_traits(optimizer, group)
    return traits is not None and traits.is_adaptive


def find_noise_factor(lam: float) -> float:
    """Return the size of a moving average of pure noise, relative to the size of that noise."""
    return math.sqrt(lam / (2 - lam))


def _find_limit_factor(optimizer: "Optimizer", max_lr: float | None) -> float:
    """Return the factor that keeps the first group's rate at or below ``max_lr``."""
    if max_lr is None:
        return 1.0
    lr = float(optimizer.param_groups[0]["lr"])
    return max_lr / lr if lr > max_lr else 1.0


def _convert_like_rate(optimizer: "Optimizer", lr: object, value: Any) -> "float | Tensor":
    """Return an option that differs in every step as a tensor, if the rate is one.

    A compiled update, such as torchao's, is compiled again for each new number. The tensor is on
    the host, so an update that needs a number reads it without waiting for a GPU.
    """
    number: float = value
    if not is_tensor(lr) or is_tensor(value):
        return number
    import torch

    from offbeat.workers.work.optimizers.master_weights import is_of_torch

    return number if is_of_torch(optimizer) else torch.tensor(number, dtype=lr.dtype, device="cpu")
