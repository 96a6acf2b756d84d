"""When a run stops, and when it evaluates."""

import math
from typing import Any, Literal

from pydantic import Field, model_validator
from pydantic_core import ArgsKwargs

from offbeat.core.deprecation import OldAttribute, load_wrapper
from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.registry import Finite, Positive, PositiveInt, settings
from offbeat.runtime.experiment.metrics import METRICS, filter_targets
from offbeat.workers.probes import PROBES, Probe

BOUNDS = ("steps", "seconds", "gradients", "epochs", "wall_s")
DEFAULT_STEPS = 5000
EVALUATIONS = 100  # per run, by default


@settings
class Stop:
    """When a run ends: at the first of these rules that is met.

    A metric's name sets a target: ``Stop(steps=5000, accuracy=0.9)``, or ``stop.accuracy = 0.9``
    in a
    file, ends the run once an evaluation reaches that level.

    Args:
        steps: Server steps, or gossip rounds averaged over the nodes.
        seconds: Seconds on the run's clock, which is virtual in a simulation.
        gradients: Gradients in the results that arrived; each local step counts as one.
        epochs: Passes over the training data, by all workers together.
        wall_s: Wall-clock seconds of this process.
        targets: The level of each target metric. Unknown keyword arguments are added here.

    Raises:
        ConfigError: There is no rule other than targets, which may never be reached.
    """

    steps: PositiveInt | None = None
    seconds: Positive | None = None
    gradients: PositiveInt | None = None
    epochs: Positive | None = None
    wall_s: Positive | None = None
    targets: dict[str, Finite] = Field(default_factory=dict)

    loss = OldAttribute()
    metric = OldAttribute()

    @model_validator(mode="before")
    @classmethod
    def _collect_targets(cls, given: ArgsKwargs) -> ArgsKwargs:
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
        """Require a rule that is certain to be met."""
        if all(getattr(self, bound) is None for bound in BOUNDS):
            known = ", ".join(BOUNDS)
            for metric in self.targets:
                hint = (
                    ""
                    if metric in METRICS
                    else suggest_name(metric, [*filter_targets(METRICS), *BOUNDS])
                )
                raise ConfigError(
                    f"a target {metric} may never be reached; add one of {known}{hint}"
                )
            raise ConfigError(f"set one of {known}")


@settings
class Evaluate:
    """How often to evaluate, and on what. Evaluation does not change the training.

    Args:
        steps: Server steps or gossip rounds between two evaluations.
        seconds: Seconds on the run's clock between two evaluations.
        gradients: Gradients between two evaluations.
        epochs: Epochs between two evaluations.
        samples: For a torch task, the size of the fixed random subsets of the training and the
            test set
            that are evaluated, or "all". The final evaluation uses the whole test set.
        grad_norm: For a torch task, whether every evaluation records the gradient norm, which
            takes a
            backward pass. The final one always does. By default all do only in the run folder of
            a task
            without a test set.
        probe: Further measurements, such as ``["certify(0.25)"]``; ``offbeat list probes`` shows
            all.
    """

    steps: PositiveInt | None = None
    seconds: Positive | None = None
    gradients: PositiveInt | None = None
    epochs: Positive | None = None
    samples: PositiveInt | Literal["all"] | None = None
    grad_norm: bool | None = None
    probe: list[str] | None = None

    def __post_init__(self) -> None:
        """Parse the probes, so that mistakes are reported now."""
        self.probes()

    def probes(self) -> list[Probe]:
        """Build the probes that ``probe`` lists."""
        return [PROBES.parse(text) for text in self.probe or ()]

    @property
    def never(self) -> bool:
        """Whether no interval is set, so that only the start and the end are evaluated."""
        return self.steps is self.seconds is self.gradients is self.epochs is None

    @staticmethod
    def sensible(stop: Stop) -> "Evaluate":
        """Return an interval that gives about a hundred evaluations before ``stop``."""
        counts = {"steps": stop.steps, "gradients": stop.gradients}
        every: Any = {key: max(1, end // EVALUATIONS) for key, end in counts.items() if end}
        if not every and stop.epochs is not None:
            return Evaluate(epochs=stop.epochs / EVALUATIONS)
        if not every and stop.seconds is not None:
            return Evaluate(seconds=stop.seconds / EVALUATIONS)
        return Evaluate(**(every or {"steps": EVALUATIONS}))
