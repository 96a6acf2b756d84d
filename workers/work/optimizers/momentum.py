"""Reads the momentum of a torch optimiser, and changes its steps as a method needs them."""

import math
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

from offbeat.core.tensors import is_tensor
from offbeat.workers.work.optimizers.momentum_probe import (
    MomentumKind,
    find_momentum_kind,
    has_trust_ratio,
)
from offbeat.workers.work.optimizers.spread_momentum import list_spread_betas

if TYPE_CHECKING:
    from torch import Tensor
    from torch.optim import Optimizer

__all__: list[str] = []

LOOK_AHEAD_STEPS = 2  # times the momentum: the whole steps by which a job of "asgrad" starts ahead


class Measurement(NamedTuple):
    """How a preset measures the length of its steps; see ``step_length.py``.

    Attributes:
        method: The preset's name, for messages.
        nodes: The number of gradients that DistributedDataParallel would average.
        lam: With MoTEF, the weight of a new gradient in its momentum. It is None with AsGrad.
        is_required: Whether the user has asked for it, also for a run that began without it.
    """

    method: str
    nodes: int
    lam: float | None = None
    is_required: bool = False


class StepChanges(NamedTuple):
    """How a method changes the steps of an optimiser whose momentum it turns off or spreads.

    Attributes:
        rate_factor: Multiplies the rate of a group that ``divides_by_magnitude``, but not its
            weight decay per step.
        parts: The number of steps on stale gradients that take the place of one step.
        measurement: If set, a ``StepMeter`` provides the changes of each step instead.
        max_lr: The rate to which the first group's is limited, or None. The other groups' rates
            are lowered in proportion.
        probes_momentum: Whether to find out if an optimiser that is not torch's sums its momentum.
            Otherwise its momentum is taken to be an average.
        spreads_momentum: Whether the momentum is spread over the parts. It is turned off otherwise,
            and in a group in which it cannot be spread.
    """

    rate_factor: float = 1.0
    parts: int = 1
    measurement: Measurement | None = None
    max_lr: float | None = None
    probes_momentum: bool = False
    spreads_momentum: bool = False

    def apply_to(self, optimizer: "Optimizer") -> AbstractContextManager[list[float]]:
        """Return the block of ``changing_steps`` with these changes."""
        return changing_steps(optimizer, self)

    def list_betas(self, optimizer: "Optimizer", group: Mapping[str, Any]) -> dict[str, Any]:
        """Return a group's spread betas; none if its momentum is turned off instead."""
        return list_spread_betas(optimizer, group, self.parts) if self.spreads_momentum else {}

    def find_look_ahead(self, optimizer: "Optimizer") -> dict[int, float]:
        """Return, by each parameter's id, by how many of its last steps a new job starts ahead."""
        distances: dict[int, float] = {}
        for group in optimizer.param_groups:
            # This is the group's own momentum, unless a coarse state has limited its root.
            momentum = math.prod([read_momentum(self.list_betas(optimizer, group))] * self.parts)
            distance = LOOK_AHEAD_STEPS * momentum * self.parts
            distances |= dict.fromkeys(map(id, group["params"]), distance)
        return distances


def read_momentum(options: Mapping[str, Any]) -> float:
    """Return the momentum, or Adam's beta1, in the options of a parameter group."""
    if "betas" in options:
        return float(options["betas"][0])
    return float(options.get("momentum") or options.get("beta1") or 0.0)


def find_momentum(optimizer: "Optimizer") -> float:
    """Return the largest momentum, or Adam's beta1, that a parameter group was created with."""
    # A scheduler that cycles the momentum has overwritten that of the groups.
    groups = [
        optimizer.defaults if "max_momentum" in one else one for one in optimizer.param_groups
    ]
    return max(map(read_momentum, groups))


def _list_changes(optimizer: "Optimizer", group: Mapping[str, Any], probes: bool) -> dict[str, Any]:
    """Return the options with which ``group`` takes steps of the same length without momentum."""
    momentum = read_momentum(group)
    if not momentum:
        return {}
    changes: dict[str, Any]
    if "betas" in group:
        first, *others = group["betas"]
        changes = {"betas": (0 * first, *others)}  # it may be a tensor
    else:
        keys = [key for key in ("momentum", "beta1", "nesterov") if key in group]
        changes = {key: type(group[key])() for key in keys}
    kind = find_momentum_kind(optimizer, group, probes)
    if kind in (MomentumKind.SUM, MomentumKind.SUM_WITHOUT_DECAY):
        kept = 1 - group.get("dampening", 0)
        changes["lr"] = group["lr"] * kept / (1 - momentum)
        if kind is MomentumKind.SUM_WITHOUT_DECAY:
            changes["weight_decay"] = group["weight_decay"] * (1 - momentum) / kept
    return changes


def _list_spread_changes(
    optimizer: "Optimizer", group: Mapping[str, Any], betas: dict[str, Any], parts: int
) -> dict[str, Any]:
    """Return the options with which so many ``parts`` with these ``betas`` make up one step."""
    changes, gain = dict(betas), 1.0
    kind = find_momentum_kind(optimizer, group)
    if kind in (MomentumKind.SUM, MomentumKind.SUM_WITHOUT_DECAY):  # the sum now has more terms
        gain = (1 - read_momentum(betas)) / (1 - read_momentum(group))
    changes["lr"] = gain / parts * group["lr"]
    if kind is MomentumKind.SUM_WITHOUT_DECAY:
        changes["weight_decay"] = group["weight_decay"] / gain
    return changes


def _list_stale_changes(
    optimizer: "Optimizer", group: Mapping[str, Any], parts: int, probes: bool
) -> dict[str, Any]:
    """Return the options with which so many ``parts`` without momentum make up one step."""
    changes = _list_changes(optimizer, group, probes)
    if group.get("lr") is not None and parts > 1:
        stale = find_stale_factor(optimizer, group, parts, probes)
        changes["lr"] = stale * group["lr"]
        if "weight_decay" in changes:  # ``parts`` steps decay as much as one did
            changes["weight_decay"] = group["weight_decay"] / (stale * parts)
    return changes


def divides_by_magnitude(group: Mapping[str, Any]) -> bool:
    """Return whether a group's step is divided by its past gradients' size: Adam's, not Muon's."""
    return "eps" in group and "ns_steps" not in group


def takes_measured_factor(
    optimizer: "Optimizer", group: Mapping[str, Any], is_tracked: bool
) -> bool:
    """Return whether a group's rate needs the factor of a ``StepMeter``.

    LAMB's trust ratio fixes the length of a step. If it steps on an average of all workers'
    gradients (``is_tracked``), such as MoTEF's momentum or a spread one, that is DDP's step
    already. Steps on single gradients partly cancel, with LAMB too.
    """
    return divides_by_magnitude(group) and not (is_tracked and has_trust_ratio(optimizer, group))


def find_noise_factor(lam: float) -> float:
    """Return the size of a moving average of pure noise, relative to the size of that noise."""
    return math.sqrt(lam / (2 - lam))


def find_stale_factor(
    optimizer: "Optimizer", group: Mapping[str, Any], parts: int, probes: bool = False
) -> float:
    """Return the factor of a group's rate if its step becomes so many ``parts`` without momentum.

    SGD's momentum b lengthens its steps by 1 / (1 - b). With stale gradients about half of that
    trains best, so it gets 1 / (1 - b^2).
    """
    summed = _list_changes(optimizer, {**group, "lr": 1.0}, probes).get("lr")
    return (1.0 if summed is None else summed / (1 + read_momentum(group))) / parts


def find_limit_factor(optimizer: "Optimizer", max_lr: float | None) -> float:
    """Return the factor that keeps the first group's rate at or below ``max_lr``."""
    if max_lr is None:
        return 1.0
    lr = float(optimizer.param_groups[0]["lr"])
    return max_lr / lr if lr > max_lr else 1.0


def _convert_like_rate(optimizer: "Optimizer", lr: object, decay: float) -> "float | Tensor":
    """Return a weight decay that differs in every step as a tensor, if the rate is one.

    A compiled update, such as torchao's, is compiled again for each new number. The tensor is on
    the host, so an update that needs a number reads it without waiting for a GPU.
    """
    if not is_tensor(lr):
        return decay
    import torch

    from offbeat.workers.work.optimizers.master_weights import is_of_torch

    return decay if is_of_torch(optimizer) else torch.as_tensor(decay, dtype=lr.dtype, device="cpu")


def without_momentum(
    optimizer: "Optimizer",
    rate_factor: float = 1.0,
    parts: int = 1,
    *,
    max_lr: float | None = None,
    probes_momentum: bool = False,
) -> AbstractContextManager[list[float]]:
    """Return the block of ``changing_steps`` in which the optimiser's momentum is off."""
    changes = StepChanges(rate_factor, parts, max_lr=max_lr, probes_momentum=probes_momentum)
    return changing_steps(optimizer, changes)


@contextmanager
def changing_steps(optimizer: "Optimizer", step: StepChanges) -> Iterator[list[float]]:
    """Within the block, the optimiser's groups have the options for such a ``step``.

    Yields:
        For each group, the factor by which the method scales the optimiser's own step.
    """
    has_decoupled_decay = any(name in type(optimizer).__name__ for name in ("AdamW", "Adafactor"))
    has_decoupled_decay |= bool(getattr(optimizer, "adam_w_mode", False))  # of a FusedAdam
    parts, probes_momentum = step.parts, step.probes_momentum
    limit = find_limit_factor(optimizer, step.max_lr)
    originals, factors = [], []
    for group in optimizer.param_groups:
        if betas := step.list_betas(optimizer, group):
            changes = _list_spread_changes(optimizer, group, betas, parts)
        else:
            changes = _list_stale_changes(optimizer, group, parts, probes_momentum)
        has_rate, factor = group.get("lr") is not None, 1.0
        if has_rate:  # only a measured factor comes with ``probes_momentum``
            is_averaged = (probes_momentum and parts == 1) or read_momentum(betas) > 0
            is_measured = takes_measured_factor(optimizer, group, is_averaged)
            factor = step.rate_factor if is_measured else limit
        is_decoupled = group.get("decoupled_weight_decay", has_decoupled_decay)
        has_own_decay = (is_decoupled or "weight_decay" in changes) and group.get("weight_decay")
        if factor != 1:
            changes["lr"] = factor * changes.get("lr", group["lr"])
        if has_own_decay:
            decay = changes.get("weight_decay", group["weight_decay"]) / factor
            if probes_momentum:
                decay = _convert_like_rate(optimizer, group.get("lr"), decay)
            changes["weight_decay"] = decay
        factors.append(factor / parts if has_rate else 1.0)
        originals.append((group, {key: group[key] for key in changes}))
        group.update(changes)
    try:
        yield factors
    finally:
        for group, options in originals:
            group.update(options)
