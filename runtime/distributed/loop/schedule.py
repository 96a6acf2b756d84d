"""Steps the learning-rate schedulers of ``optimizer.epoch``."""

import math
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
    """Steps an epoch's schedulers.

    Attributes:
        steps: The number of steps that they have taken in the epoch.
        is_given: Whether the script has passed them. Otherwise ``adopt`` may add those of its loop.
        is_advancing: Whether it is stepping them now.
    """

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
        self.is_given = bool(self._schedulers)
        self.is_advancing = False
        self._advanced = 0  # unlike ``steps``, without those before a resume
        self._counts = self._read_counts()

    def _read_counts(self) -> list[int | None]:
        return [getattr(scheduler, "last_epoch", None) for scheduler in self._schedulers]

    @property
    def is_used(self) -> bool:
        """Whether it has any scheduler."""
        return bool(self._schedulers)

    @property
    def is_untouched(self) -> bool:
        """Whether the script has neither stepped nor loaded the schedulers itself."""
        return self._read_counts() == self._counts

    def check_untouched(self) -> None:
        """Raise ConfigError if the script has stepped a scheduler that it has passed."""
        if not self.is_untouched:
            raise ConfigError(
                "epoch(): it steps the scheduler, and the loop does so too. Remove "
                "scheduler.step() from the loop."
            )

    def adopt(self, schedulers: Sequence[Scheduler]) -> None:
        """Step these schedulers from now on, and make up for the epoch's steps so far."""
        self._schedulers = list(schedulers)
        self._step_schedulers(self._advanced)

    def advance_to(self, steps: float) -> None:
        """Step the schedulers until they have taken ``steps`` steps, rounded down."""
        self.check_untouched()
        count = max(math.floor(steps + ROUNDING) - self.steps, 0)
        self.steps += count
        self._advanced += count
        self._step_schedulers(count)

    def _step_schedulers(self, count: int) -> None:
        self.is_advancing = True
        for scheduler in self._schedulers * count:
            scheduler.step()
        self.is_advancing = False
        self._counts = self._read_counts()
