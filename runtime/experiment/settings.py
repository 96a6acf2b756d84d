"""When a run stops, and when it evaluates."""

import math
from typing import Any, Literal

from pydantic import Field, model_validator
from pydantic_core import ArgsKwargs

from offbeat.core.deprecation import OldAttribute, load_wrapper
from offbeat.core.errors import ConfigError, nearest
from offbeat.core.registry import Count, Finite, Positive, settings
from offbeat.runtime.experiment.metrics import METRICS, directed
from offbeat.workers.probes import PROBES, Probe

BOUNDS = ("steps", "seconds", "gradients", "epochs", "wall_s")
DEFAULT_STEPS = 5000
EVALUATIONS = 100  # of a run, where nothing is said


@settings
class Stop:
    """A run ends at the first rule that is met.

    Any metric's name is one more: ``Stop(steps=5000, accuracy=0.9)``, in a file
    ``stop.accuracy = 0.9``, ends the run when an evaluation finds it there or better.

    Args:
        steps: server steps; rounds of gossip, on average over the nodes.
        seconds: virtual seconds.
        gradients: in the results that arrived; a local step is one.
        epochs: passes over the training data, by all workers together.
        wall_s: real seconds of this process.
        targets: metric -> its level; what has no other name here goes there.
    """

    steps: Count | None = None
    seconds: Positive | None = None
    gradients: Count | None = None
    epochs: Positive | None = None
    wall_s: Positive | None = None
    targets: dict[str, Finite] = Field(default_factory=dict)

    loss = OldAttribute()
    metric = OldAttribute()

    @model_validator(mode="before")
    @classmethod
    def _named(cls, given: ArgsKwargs) -> ArgsKwargs:
        rules = dict(given.kwargs or {})
        if "metric" in rules or rules.get("loss", 0.0) is None:
            rules = load_wrapper("stop metric")(rules)
        targets = {key: rules.pop(key) for key in list(rules) if key not in (*BOUNDS, "targets")}
        for key, level in targets.items():
            if isinstance(level, bool) or not isinstance(level, int | float):
                raise ConfigError(f'"{key}" should be a number, not {level!r}')
            if not math.isfinite(level):
                raise ConfigError(f'"{key}" should be a finite number, not {level}')
        return ArgsKwargs(given.args, rules | {"targets": rules.get("targets", {}) | targets})

    def __post_init__(self) -> None:
        """A target alone may never be met."""
        if all(getattr(self, bound) is None for bound in BOUNDS):
            known = ", ".join(BOUNDS)
            for metric in self.targets:
                meant = "" if metric in METRICS else nearest(metric, [*directed(METRICS), *BOUNDS])
                raise ConfigError(
                    f"a target {metric} may never be reached; add one of {known}{meant}"
                )
            raise ConfigError(f"give one of {known}")


@settings
class Evaluate:
    """How often to evaluate, and on what. Evaluation does not change the training.

    Args:
        steps, seconds, gradients, epochs: between two evaluations.
        samples: of a torch task, the size of the fixed random subset of the training set, and of
            the test set, that is evaluated; or "all". The final evaluation uses the whole test set.
        grad_norm: of a torch task, whether every evaluation records the gradient norm, which takes
            a backward pass. The final one always does. By default all do only in the run folder
            of a task without a test set.
        probe: what is measured beside the task's own facts, as ``["certify(0.25)"]``; see
            ``offbeat.workers.probes``.
    """

    steps: Count | None = None
    seconds: Positive | None = None
    gradients: Count | None = None
    epochs: Positive | None = None
    samples: Count | Literal["all"] | None = None
    grad_norm: bool | None = None
    probe: list[str] | None = None

    def __post_init__(self) -> None:
        """Mistakes in probes surface here."""
        self.probes()

    def probes(self) -> list[Probe]:
        """What is named in ``probe``."""
        return [PROBES.parse(text) for text in self.probe or ()]

    @property
    def never(self) -> bool:
        """Whether only the start and the end are looked at."""
        return self.steps is self.seconds is self.gradients is self.epochs is None

    @staticmethod
    def sensible(stop: Stop) -> "Evaluate":
        """About a hundred evaluations in all."""
        counts = {"steps": stop.steps, "gradients": stop.gradients}
        every: Any = {key: max(1, end // EVALUATIONS) for key, end in counts.items() if end}
        if not every and stop.epochs is not None:
            return Evaluate(epochs=stop.epochs / EVALUATIONS)
        if not every and stop.seconds is not None:
            return Evaluate(seconds=stop.seconds / EVALUATIONS)
        return Evaluate(**(every or {"steps": EVALUATIONS}))
