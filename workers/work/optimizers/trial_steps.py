"""Finds out what a torch optimiser does, from the steps of a second instance on a small tensor.

A method that turns the momentum off or changes the rate must know whether that momentum is a sum or
an average, whether a step is divided by the size of the past gradients, and how the weight decay
and eps enter it. Neither the name of a class nor those of its options show that.
"""

import inspect
import logging
import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from offbeat.core.tensors import is_tensor

if TYPE_CHECKING:
    import torch
    from torch import Tensor
    from torch.optim import Optimizer


log = logging.getLogger("offbeat")

RATE, MOMENTUM, DECAY, LARGE_EPS = 0.001, 0.5, 0.1, 0.5  # of the trials
DEFAULT_EPS = 1e-8  # torch's
STEADY = [1.0] * 12  # the gradients' sizes, after which that momentum has reached its limit
GROWN = [4.0] * len(STEADY)
TOLERANCE = 0.05


class StepTraits(NamedTuple):
    """What the steps of a parameter group do. The defaults are those of Lion and Muon.

    Attributes:
        is_linear: Whether a step is proportional to the gradients, as that of SGD.
        is_adaptive: Whether it is divided by the past gradients' size, as that of Adam.
        summed: If the momentum b lengthens the steps by 1 / (1 - b), the keys of its buffers.
        has_own_decay: Whether the weight decay is the rate times the weights, without the momentum
            or that division.
        eps_power: 1 if eps is added to that size, 2 if to its square, and otherwise 0.
    """

    is_linear: bool = False
    is_adaptive: bool = False
    summed: frozenset[str] | None = None
    has_own_decay: bool = False
    eps_power: int = 0


_tried: dict[tuple[object, ...], StepTraits | None] = {}


def read_momentum(options: Mapping[str, Any]) -> float:
    """Return the momentum, or Adam's beta1, in the options of a parameter group."""
    if "betas" in options:
        return float(options["betas"][0])
    return float(options.get("momentum") or options.get("beta1") or 0.0)


def list_momentum_options(options: Mapping[str, Any], momentum: float) -> dict[str, Any]:
    """Return the changes that give a parameter group with these ``options`` that ``momentum``."""
    if "betas" in options:
        first, *others = options["betas"]
        return {"betas": (0 * first + momentum, *others)}  # it may be a tensor
    changes: dict[str, Any] = {key: momentum for key in ("momentum", "beta1") if key in options}
    return changes | ({"nesterov": False} if "nesterov" in options and not momentum else {})


def find_traits(optimizer: "Optimizer", group: Mapping[str, Any]) -> StepTraits | None:
    """Return what a group's steps do; None if the trials fail or show something else."""
    from torch.optim import SGD, Adam, AdamW

    cls = type(optimizer)
    if cls is SGD:
        return StepTraits(is_linear=True, summed=frozenset(["momentum_buffer"]))
    if cls in (Adam, AdamW):
        has_own_decay = group.get("decoupled_weight_decay", cls is AdamW)
        return StepTraits(is_adaptive=True, has_own_decay=has_own_decay, eps_power=1)
    choices = sorted(item for item in group.items() if isinstance(item[1], bool))
    is_set = bool(group.get("weight_decay")), bool(read_momentum(group)), group.get("lr") is None
    switches = sorted(item for item in vars(optimizer).items() if _is_switch(*item))
    key = cls, *choices, *switches, *is_set, group.get("dampening"), "eps" in group
    if key not in _tried:
        _tried[key] = _try_optimizer(optimizer, group)
    return _tried[key]


def _is_switch(name: str, value: object) -> bool:
    return isinstance(value, bool) and not name.startswith("_")


def _try_optimizer(optimizer: "Optimizer", group: Mapping[str, Any]) -> StepTraits | None:
    import torch

    devices = [torch.device("cpu"), *(p.device for p in group["params"][:1])]
    for device in dict.fromkeys(devices):  # some optimisers run only on a GPU
        try:
            return _Trials(optimizer, group, device).find_traits()
        except Exception:  # in the class's own code; the caller then leaves its steps as they are
            log.debug("trial steps of %s have failed", type(optimizer).__name__, exc_info=True)
    return None


def _is_close(found: "Tensor", expected: "Tensor", tolerance: float = TOLERANCE) -> bool:
    return bool((found - expected).norm() < tolerance * expected.norm())


class _Trials:
    """Steps new optimisers that have the options of a ``group``, without momentum and decay."""

    def __init__(
        self, optimizer: "Optimizer", group: Mapping[str, Any], device: "torch.device"
    ) -> None:
        self._optimizer = optimizer
        self._group = group
        self._device = device
        self._state: Mapping[str, Any] = {}  # after the last trial
        options = {
            key: value.item() if is_tensor(value) and value.numel() == 1 else value
            for key, value in group.items()
            if key not in ("params", "param_names", "offbeat")
        }
        options |= list_momentum_options(options, 0.0)
        options |= {key: False for key in ("fused", "capturable") if options.get(key)}
        if options.get("lr") is not None:
            options["lr"] = RATE
        if options.get("weight_decay"):  # with none at all, some omit their trust ratio
            options["weight_decay"] = 1e-9
        if isinstance(options.get("eps"), float):
            options["eps"] = min(options["eps"], DEFAULT_EPS)
        self._options = options

    def find_traits(self) -> StepTraits | None:
        """Return the traits; None if a momentum or a decay is not under its usual name."""
        steady = self._step(STEADY)
        has_hidden_momentum = (self._step([*STEADY[1:], -1.0]) * steady).sum() > 0
        if has_hidden_momentum or not steady.norm() > 0:
            return None
        is_linear = _is_close(self._step(GROWN), GROWN[0] * steady)
        is_adaptive = not is_linear and bool(
            self._step([*STEADY[1:], 0.25]).norm() < 0.5 * steady.norm()
        )
        is_adaptive &= _is_close(self._step(GROWN), steady, 0.5)  # unlike a clipped linear step
        no_decay = {key: 0.0 for key in self._options.keys() & {"weight_decay"}}
        if is_adaptive and self._step([0.0], **no_decay).norm() > 1e-5 * steady.norm():
            return None
        traits: StepTraits | None = StepTraits(is_linear, is_adaptive)
        if read_momentum(self._group):
            traits = self._add_momentum(StepTraits(is_linear, is_adaptive), steady)
        if traits is None or not is_adaptive:
            return traits
        return traits._replace(has_own_decay=self._is_decoupled(), eps_power=self._find_eps_power())

    def _add_momentum(self, traits: StepTraits, steady: "Tensor") -> StepTraits | None:
        self._step(STEADY)
        without, momentum = self._state, list_momentum_options(self._options, MOMENTUM)
        step = self._step(STEADY, **momentum)
        gain = (1 - self._options.get("dampening", 0)) / (1 - MOMENTUM)
        if not math.isclose(step.norm(), gain * steady.norm(), rel_tol=TOLERANCE):
            return traits if math.isclose(step.norm(), steady.norm(), rel_tol=TOLERANCE) else None
        summed = frozenset(
            key
            for key, value in self._state.items()
            if is_tensor(value) and value.shape == step.shape
            if not (is_tensor(without.get(key)) and _is_close(value, without[key], 0.25))
        )
        has_own_decay = bool(self._group.get("weight_decay")) and _is_close(
            self._find_decay(STEADY, **momentum), self._find_decay(STEADY)
        )
        return traits._replace(summed=summed, has_own_decay=has_own_decay)

    def _is_decoupled(self) -> bool:
        """Return whether an adaptive step's decay follows the rate, and not the gradients."""
        if not self._group.get("weight_decay") or self._options.get("lr") is None:
            return False
        decay = self._find_decay(STEADY)
        is_seen = bool(decay.norm() > 0.1 * RATE * DECAY)
        return is_seen and _is_close(self._find_decay(GROWN, lr=RATE / 2), decay / 2)

    def _find_decay(self, sizes: Sequence[float], **changes: Any) -> "Tensor":
        return self._step(sizes, weight_decay=DECAY, **changes) - self._step(sizes, **changes)

    def _find_eps_power(self) -> int:
        if not isinstance(self._options.get("eps"), float):
            return 0
        step = self._step(STEADY, eps=LARGE_EPS)
        gaps = {
            power: float((self._step(GROWN, eps=GROWN[0] ** power * LARGE_EPS) - step).norm())
            for power in (0, 1, 2)
        }
        return min(gaps, key=lambda power: gaps[power])

    def _step(self, sizes: Sequence[float], **changes: Any) -> "Tensor":
        """Return the last step on one gradient of these ``sizes``."""
        import torch

        dtype = torch.float64 if self._device.type == "cpu" else torch.float32
        start = torch.linspace(0.5, 1.5, 16, device=self._device).to(dtype).view(4, 4)
        gradient = (start.reshape(-1).argsort(descending=True).view(4, 4) ** 2 + start).cos()
        weight, options = torch.nn.Parameter(start.clone()), self._options | changes
        cls = type(self._optimizer)
        known = vars(self._optimizer) | options
        arguments: dict[str, Any] = {
            name: known[name]
            for name in inspect.signature(cls).parameters
            if isinstance(known.get(name, cls), int | float | str | tuple | list | None)
            if name not in ("params", "param_groups")
        }
        with torch.random.fork_rng(devices=[]):
            optimizer = cls([{**options, "params": [weight]}], **arguments)
            for size in sizes:
                start.copy_(weight.detach())
                weight.grad = size * gradient
                optimizer.step()
        self._state = optimizer.state.get(weight, {})
        return weight.detach() - start
