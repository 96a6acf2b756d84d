"""Finds the step from which an unchanged script has resumed, and checks that all ranks agree.

The script loads its own checkpoint, whose format is unknown. So each save notes a checksum of the
weights with its step, and a later attempt looks up the weights with which it begins.
"""

import zlib
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
from torch import Tensor, nn
from torch.optim import Optimizer

from offbeat.core.errors import ConfigError
from offbeat.core.logs import log
from offbeat.core.parameter_vector import get_local
from offbeat.runtime.unchanged.loaders import LoaderPass
from offbeat.runtime.unchanged.ranks.equalizing import sum_bits

MAX_NAMED = 3  # machines for each point


class StartingPoint(msgspec.Struct):
    """Where one rank is before its first step.

    Attributes:
        machine: The name of its machine.
        weights: A checksum of its trainable weights.
        has_state: Whether its optimisers have one.
        optimizer_step: The most steps that those have counted.
        rates: Their learning rates.
        epoch: That of its sampler; None if it has none.
        saved_step: The step at which its machine has saved these weights; 0 if it has not.
        is_repeat: Whether it has found traces of an earlier attempt.
    """

    machine: str
    weights: int
    has_state: bool
    optimizer_step: int
    rates: list[str]
    epoch: int | None
    saved_step: int
    is_repeat: bool


def _sum_weights(modules: Sequence[nn.Module]) -> int:
    trainable = (p for module in modules for p in module.parameters() if p.requires_grad)
    return zlib.crc32(repr(sum_bits([get_local(p).detach() for p in trainable])).encode())


class SavedSteps:
    """The file at ``path``, with a line "CHECKSUM STEP" for each of the script's saves."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._last_step = 0

    def note_save(self, modules: Sequence[nn.Module], step: int) -> None:
        """Note that the script has saved something after that ``step``."""
        if self._path is None or step == self._last_step or not modules:
            return
        self._last_step = step
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            with self._path.open("a", encoding="utf-8") as file:
                file.write(f"\n{_sum_weights(modules)} {step}\n")
        except OSError as error:
            log.warning("%s: cannot be written (%s).", self._path, error.strerror)

    def find_step(self, weights: int) -> int:
        """Return the step at which these weights were last saved, or 0."""
        if self._path is None or not self._path.exists():
            return 0
        rows = (line.split() for line in self._path.read_text(encoding="utf-8").splitlines())
        return int({row[0]: row[1] for row in rows if len(row) == 2}.get(str(weights), 0))


def read_starting_point(
    machine: str,
    modules: Sequence[nn.Module],
    optimizers: Sequence[Optimizer],
    current: LoaderPass | None,
    saved: SavedSteps,
    is_repeat: bool,
) -> StartingPoint:
    """Return the point of a rank whose first batch is of the ``current`` pass."""
    states = [state for one in optimizers for state in one.state.values() if state]
    counts = [state.get("step") for state in states if isinstance(state, dict)]
    steps = [int(count) for count in counts if isinstance(count, Tensor | int | float)]
    groups = [group for one in optimizers for group in one.param_groups]
    epoch = None if current is None else getattr(current.loader.sampler, "epoch", None)
    weights = _sum_weights(modules)
    return StartingPoint(
        machine=machine,
        weights=weights,
        has_state=bool(states),
        optimizer_step=max(steps, default=0),
        rates=[f"{float(group.get('lr') or 0):g}" for group in groups],
        epoch=epoch if isinstance(epoch, int) else None,
        saved_step=saved.find_step(weights),
        is_repeat=is_repeat,
    )


def check_same_point(points: Sequence[StartingPoint], may_differ_in_steps: bool) -> None:
    """Raise ConfigError if the ranks have resumed from different checkpoints, or only some have."""
    compared: dict[str, list[Any]] = {
        "their sampler's epoch": [point.epoch for point in points],
        "whether their optimiser has a state": [point.has_state for point in points],
        "their optimiser's step": [point.optimizer_step for point in points],
        "their learning rate": [", ".join(point.rates) for point in points],
        "the checksum of their weights": [f"{point.weights:08x}" for point in points],
    }
    if may_differ_in_steps:
        del compared["their optimiser's step"]
    for subject, values in compared.items():
        by_value = defaultdict[object, dict[str, None]](dict)
        for point, value in zip(points, values, strict=True):
            by_value[value][point.machine] = None
        if len(by_value) > 1:
            raise ConfigError(
                f"--ddp: the ranks have resumed from different points. They differ in {subject}: "
                f"{_describe_values(by_value)}. Give all hosts the same checkpoint, and load it on "
                "all ranks."
            )


def _describe_values(by_value: Mapping[object, Mapping[str, None]]) -> str:
    def name_machines(names: list[str]) -> str:
        more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
        return ", ".join(names[:MAX_NAMED]) + more

    return "; ".join(f"{value} on {name_machines([*names])}" for value, names in by_value.items())


def choose_first_step(points: Sequence[StartingPoint]) -> int:
    """Return the steps before this attempt. If no machine has noted them, an optimiser may have."""
    counted = max(point.optimizer_step for point in points)
    is_repeat = any(point.is_repeat for point in points)
    return max(point.saved_step for point in points) or (counted if is_repeat else 0)
