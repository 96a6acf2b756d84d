"""Reads the momentum of a torch optimiser, and turns it off for a method that has its own."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from torch.optim import Optimizer

__all__: list[str] = []


class StepChanges(NamedTuple):
    """The last arguments of ``without_momentum``."""

    rate_factor: float = 1.0
    parts: int = 1


def _read_momentum(options: Mapping[str, Any]) -> float:
    if "betas" in options:
        return float(options["betas"][0])
    return float(options.get("momentum") or options.get("beta1") or 0.0)


def find_momentum(optimizer: "Optimizer") -> float:
    """Return the largest momentum, or Adam's beta1, that a parameter group was created with."""
    # A scheduler that cycles the momentum has overwritten that of the groups.
    groups = [
        optimizer.defaults if "max_momentum" in one else one for one in optimizer.param_groups
    ]
    return max(map(_read_momentum, groups))


def _list_changes(optimizer: "Optimizer", group: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options with which ``group`` takes steps of the same length without momentum."""
    from torch.optim import SGD, RMSprop

    momentum = _read_momentum(group)
    if not momentum:
        return {}
    if "betas" in group:
        first, *others = group["betas"]
        return {"betas": (0 * first, *others)}  # it may be a tensor
    changes = {key: type(group[key])() for key in ("momentum", "beta1", "nesterov") if key in group}
    if isinstance(optimizer, SGD | RMSprop):  # their momentum is a sum, and not an average
        changes["lr"] = group["lr"] * (1 - group.get("dampening", 0)) / (1 - momentum)
    return changes


def divides_by_magnitude(group: Mapping[str, Any]) -> bool:
    """Return whether a group's step is divided by its past gradients' size: Adam's, not Muon's."""
    return "eps" in group and "ns_steps" not in group


def find_stale_factor(optimizer: "Optimizer", group: Mapping[str, Any], parts: int) -> float:
    """Return the factor of a group's rate if its step becomes so many ``parts`` without momentum.

    SGD's momentum b lengthens its steps by 1 / (1 - b). With stale gradients about half of that
    trains best, so it gets 1 / (1 - b^2).
    """
    summed = _list_changes(optimizer, {**group, "lr": 1.0}).get("lr")
    return (1.0 if summed is None else summed / (1 + _read_momentum(group))) / parts


@contextmanager
def without_momentum(
    optimizer: "Optimizer", rate_factor: float = 1.0, parts: int = 1
) -> Iterator[None]:
    """Within the block, the optimiser takes its gradients to be moving averages already.

    ``rate_factor`` shortens the steps of a group that ``divides_by_magnitude``, but not its decay.
    With several ``parts``, so many steps on stale gradients take the place of one.
    """
    has_decoupled_decay = any(name in type(optimizer).__name__ for name in ("AdamW", "Adafactor"))
    originals = []
    for group in optimizer.param_groups:
        changes = _list_changes(optimizer, group)
        if rate_factor != 1 and divides_by_magnitude(group) and group.get("lr") is not None:
            changes["lr"] = rate_factor * changes.get("lr", group["lr"])
            is_decoupled = group.get("decoupled_weight_decay", has_decoupled_decay)
            if is_decoupled and group.get("weight_decay"):
                changes["weight_decay"] = group["weight_decay"] / rate_factor
        if parts > 1 and group.get("lr") is not None:
            changes["lr"] = find_stale_factor(optimizer, group, parts) * group["lr"]
        originals.append((group, {key: group[key] for key in changes}))
        group.update(changes)
    try:
        yield
    finally:
        for group, options in originals:
            group.update(options)
