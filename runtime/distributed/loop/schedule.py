"""Steps the learning-rate schedulers that a script has passed to ``optimizer.epoch``."""

from collections.abc import Sequence
from typing import Protocol

from torch.optim.lr_scheduler import ReduceLROnPlateau

from offbeat.core.errors import ConfigError

ROUNDING = 1e-6


class Scheduler(Protocol):
    """A learning-rate scheduler that advances with every step."""

    def step(self) -> object:
        """Set the rate of the next step."""


class Schedule:
    """Steps an epoch's schedulers. ``steps`` is the number of steps that they have taken in it."""

    def __init__(self, scheduler: Scheduler | Sequence[Scheduler] | None) -> None:
        given = scheduler if isinstance(scheduler, Sequence) else [scheduler]
        self._schedulers = [item for item in given if item is not None]
        for item in self._schedulers:
            if isinstance(item, ReduceLROnPlateau) or not hasattr(item, "step"):
                raise ConfigError(
                    f"epoch(): {type(item).__name__} is no scheduler that advances with every "
                    "step. Leave it out, and step it yourself after the loop."
                )
        self.steps = 0
        self._counts = self._read_counts()

    def _read_counts(self) -> list[int | None]:
        return [getattr(scheduler, "last_epoch", None) for scheduler in self._schedulers]

    @property
    def is_used(self) -> bool:
        """Whether the script has passed any scheduler."""
        return bool(self._schedulers)

    @property
    def is_untouched(self) -> bool:
        """Whether the script has neither stepped nor loaded the schedulers itself."""
        return self._read_counts() == self._counts

    def advance_to(self, steps: float) -> None:
        """Step the schedulers until they have taken ``steps`` steps, rounded down."""
        if not self.is_untouched:
            raise ConfigError(
                "epoch(): it steps the scheduler, and the loop does so too. Remove "
                "scheduler.step() from the loop."
            )
        while self.steps + 1 <= steps + ROUNDING:
            self.steps += 1
            for scheduler in self._schedulers:
                scheduler.step()
        self._counts = self._read_counts()
