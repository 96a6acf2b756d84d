"""Finds out whether an optimiser's momentum is a sum of gradients, as in SGD, or their average.

A sum with a momentum of b makes the steps 1 / (1 - b) times as long, so a method that turns it off
has to raise the rate. For a class that we do not know, such as a script's own LARS, a second
instance steps a small tensor on a constant gradient, once with momentum and once without.
Such steps also show whether it scales each step to the size of the weights, as LAMB does, and
whether a high momentum makes its steps smooth.
"""

import inspect
import logging
import math
from collections.abc import Mapping
from enum import Enum
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch.optim import Optimizer

__all__: list[str] = []

log = logging.getLogger("offbeat")

AVERAGING_FAMILIES = ("Adam", "Adafactor", "Lion", "Muon")  # some of which run only on GPUs
PROBE_MOMENTUM = 0.5
PROBE_STEPS = 12  # after which that momentum has reached its limit
TOLERANCE = 0.05
HIGH_MOMENTUM, SMOOTH_STEPS = 0.99, 40  # one gradient is then about 3% of the momentum
MAX_LAST_SHARE = 0.1  # of the last gradient in a smooth step


class MomentumKind(Enum):
    """How a momentum enters the step."""

    AVERAGE = "it leaves the length of a step as it is"
    SUM = "it lengthens the whole step"
    SUM_WITHOUT_DECAY = "it lengthens the step, but not the weight decay"
    UNKNOWN = "the trial steps have failed, or fit none of these"


_probed: dict[tuple[object, ...], MomentumKind] = {}
_trust_ratios: dict[tuple[object, ...], bool] = {}
_smoothness: dict[tuple[object, ...], bool] = {}


def _is_known(cls: type) -> bool:
    return cls.__module__.startswith("torch.optim") or any(
        family in base.__name__ for base in cls.__mro__ for family in AVERAGING_FAMILIES
    )


def _make_key(cls: type, group: Mapping[str, Any]) -> tuple[object, ...]:
    """Return what the results of trial steps depend on."""
    flags = sorted(name for name, value in group.items() if value is True)
    return cls, *flags, group.get("dampening"), bool(group.get("weight_decay"))


def _read_options(optimizer: "Optimizer", group: Mapping[str, Any]) -> dict[str, Any]:
    defaults = getattr(optimizer, "defaults", None) or group
    names = (defaults.keys() & group.keys()) - {"params", "param_names", "initial_lr"}
    return {name: group[name] for name in names} | {"lr": 0.1}


def has_trust_ratio(optimizer: "Optimizer", group: Mapping[str, Any]) -> bool:
    """Return whether the length of a group's step follows its weights, and not its gradients."""
    cls = type(optimizer)
    is_named_lamb = "lamb" in cls.__name__.lower()
    if (_is_known(cls) and not is_named_lamb) or group.get("lr") is None:
        return False
    if (key := _make_key(cls, group)) not in _trust_ratios:
        options = _read_options(optimizer, group)
        if options.get("weight_decay"):  # some use the ratio only where they decay the weights
            options["weight_decay"] = 1e-6
        try:
            small, large = (_measure_step(cls, options, 1.0, size) for size in (0.1, 0.2))
            _trust_ratios[key] = small > 0 and math.isclose(large, 2 * small, rel_tol=TOLERANCE)
        except Exception:  # in the class's own code, which may need a GPU
            log.debug("trial steps of %s have failed", cls.__name__, exc_info=True)
            _trust_ratios[key] = is_named_lamb
    return _trust_ratios[key]


def has_smooth_steps(optimizer: "Optimizer", group: Mapping[str, Any]) -> bool:
    """Return whether a step with a high momentum hardly depends on its own gradient.

    That of quasi-hyperbolic momentum does, because it mixes in a fixed share of that gradient.
    """
    cls = type(optimizer)
    if _is_known(cls):
        return "nus" not in group  # QHAdam's shares
    if (key := _make_key(cls, group)) not in _smoothness:
        options = _set_momentum(_read_options(optimizer, group), HIGH_MOMENTUM)
        if "betas" in options:
            options["betas"] = (HIGH_MOMENTUM,) * len(options["betas"])
        if "weight_decay" in options:
            options["weight_decay"] = 0.0
        try:
            steady, paused = (
                _measure_step(cls, options, 1.0, steps=SMOOTH_STEPS, last_share=share)
                for share in (1.0, 0.01)
            )
            _smoothness[key] = abs(steady - paused) <= MAX_LAST_SHARE * steady
        except Exception:  # in the class's own code; the run's notes report it
            log.debug("trial steps of %s have failed", cls.__name__, exc_info=True)
            _smoothness[key] = False
    return _smoothness[key]


def find_momentum_kind(
    optimizer: "Optimizer", group: Mapping[str, Any], probes: bool = True
) -> MomentumKind:
    """Return the kind of a group's momentum. Unless it ``probes``, an unknown class averages."""
    from torch.optim import SGD, RMSprop

    cls = type(optimizer)
    if isinstance(optimizer, SGD | RMSprop):
        return MomentumKind.SUM
    if _is_known(cls) or not probes or group.get("lr") is None:
        return MomentumKind.AVERAGE
    if (key := _make_key(cls, group)) not in _probed:
        try:
            _probed[key] = _probe(optimizer, group)
        except Exception:  # in the class's own code; the run's notes report UNKNOWN
            log.debug("trial steps of %s have failed", cls.__name__, exc_info=True)
            _probed[key] = MomentumKind.UNKNOWN
    return _probed[key]


def _probe(optimizer: "Optimizer", group: Mapping[str, Any]) -> MomentumKind:
    options = _read_options(optimizer, group)

    def find_gain(gradient: float, weight_decay: float) -> float:
        decay = {"weight_decay": weight_decay} if "weight_decay" in options else {}
        with_momentum, without = (
            _measure_step(type(optimizer), _set_momentum(options | decay, momentum), gradient)
            for momentum in (PROBE_MOMENTUM, 0.0)
        )
        return with_momentum / without if without else math.nan

    gain = find_gain(gradient=1.0, weight_decay=0.0)
    if math.isclose(gain, 1, rel_tol=TOLERANCE):
        is_dampened = math.isclose(options.get("dampening", 0), PROBE_MOMENTUM, abs_tol=TOLERANCE)
        if not is_dampened:  # else a sum has this gain too
            return MomentumKind.AVERAGE
    gain_of_sum = (1 - options.get("dampening", 0)) / (1 - PROBE_MOMENTUM)
    if not math.isclose(gain, gain_of_sum, rel_tol=TOLERANCE):
        return MomentumKind.UNKNOWN
    if options.get("weight_decay"):
        gain_of_decay = find_gain(gradient=0.0, weight_decay=0.1)
        if math.isclose(gain_of_decay, 1, rel_tol=TOLERANCE):
            return MomentumKind.SUM_WITHOUT_DECAY
    return MomentumKind.SUM


def _set_momentum(options: Mapping[str, Any], momentum: float) -> dict[str, Any]:
    if "betas" in options:
        return {**options, "betas": (momentum, *options["betas"][1:])}
    changes: dict[str, Any] = {key: momentum for key in ("momentum", "beta1") if key in options}
    if not momentum and "nesterov" in options:
        changes["nesterov"] = False
    return {**options, **changes}


def _measure_step(
    cls: type["Optimizer"],
    options: Mapping[str, Any],
    gradient: float,
    size: float = 1.0,
    steps: int = PROBE_STEPS,
    last_share: float = 1.0,
) -> float:
    """Return the length of a late step of a new optimiser, whose steps all start at one point.

    The gradient is constant, except that the last one is multiplied by ``last_share``.
    """
    import torch

    start = torch.linspace(0.5, 1.5, 16, dtype=torch.float64, device="cpu").view(4, 4)
    weight = torch.nn.Parameter(size * start)
    accepted = inspect.signature(cls).parameters
    arguments = {name: value for name, value in options.items() if name in accepted}
    with torch.random.fork_rng(devices=[]):
        optimizer = cls([{**options, "params": [weight]}], **arguments)
        for share in [1.0] * (steps - 1) + [last_share]:
            weight.data.copy_(size * start)
            weight.grad = share * gradient * start.cos()
            optimizer.step()
    return float((weight.detach() - size * start).norm())
