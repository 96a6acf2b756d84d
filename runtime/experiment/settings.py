"""When a run stops, when it evaluates, and what it records."""

import math
from dataclasses import field
from typing import Any, Literal

from pydantic import Field, model_validator
from pydantic_core import ArgsKwargs

from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.registry import Finite, NonNegative, Positive, PositiveInt, settings
from offbeat.runtime.experiment.metrics import METRICS, filter_targets
from offbeat.workers.probes import PROBES, Probe

BOUNDS = ("steps", "seconds", "gradients", "epochs", "wall_s")
EARLY_STOPPING = ("patience", "min_delta")
DEFAULT_STEPS = 5000
DOUBLING = 20  # intervals that a run is long when a growing interval doubles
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
        patience: End after this many evaluations in a row at which ``evaluate.monitor`` did not
            improve. The best model is kept.
        min_delta: The least change that counts as an improvement for ``patience``.

    Raises:
        ConfigError: There is no rule other than targets and patience, which may never be reached.
    """

    steps: PositiveInt | None = None
    seconds: Positive | None = None
    gradients: PositiveInt | None = None
    epochs: Positive | None = None
    wall_s: Positive | None = None
    targets: dict[str, Finite] = Field(default_factory=dict)
    patience: PositiveInt | None = None
    min_delta: NonNegative | None = None

    @model_validator(mode="before")
    @classmethod
    def _collect_targets(cls, given: ArgsKwargs) -> ArgsKwargs:
        rules = dict(given.kwargs or {})
        if "monitor" in rules:
            raise ConfigError('"monitor" is a key of evaluate: evaluate={"monitor": "test_loss"}')
        known = (*BOUNDS, *EARLY_STOPPING, "targets")
        targets = {key: rules.pop(key) for key in list(rules) if key not in known}
        for key, level in targets.items():
            if isinstance(level, bool) or not isinstance(level, int | float):
                raise ConfigError(f'"{key}" should be a number, not {level!r}')
            if not math.isfinite(level):
                raise ConfigError(f'"{key}" should be a finite number, not {level}')
        return ArgsKwargs(given.args, rules | {"targets": rules.get("targets", {}) | targets})

    def __post_init__(self) -> None:
        """Require a rule that is certain to be met."""
        if self.min_delta is not None and self.patience is None:
            raise ConfigError("min_delta has no effect without patience. Set both.")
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
            if self.patience is not None:
                raise ConfigError(f"patience may never run out; add one of {known}")
            raise ConfigError(f"set one of {known}")

    @property
    def reads_metrics(self) -> bool:
        """Whether an evaluation can end the run."""
        return bool(self.targets) or self.patience is not None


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
        monitor: The metric by which the best model is kept, and which ``stop.patience`` watches.
            By default "validation_loss" if there is one; with patience, otherwise "test_loss" or
            "loss".
        initial: A shorter first interval, in ``steps`` if those are set and else in ``gradients``.
            It doubles whenever the run is twenty intervals long, up to the regular one.
    """

    steps: PositiveInt | None = None
    seconds: Positive | None = None
    gradients: PositiveInt | None = None
    epochs: Positive | None = None
    samples: PositiveInt | Literal["all"] | None = None
    grad_norm: bool | None = None
    probe: list[str] | None = None
    monitor: str | None = None
    initial: PositiveInt | None = None

    def __post_init__(self) -> None:
        """Parse the probes, so that mistakes are reported now."""
        self.probes()
        if self.initial is not None and self.steps is self.gradients is None:
            raise ConfigError("initial is a first interval in steps or gradients. Set one of them.")

    def find_next_step(self, step: int) -> float:
        """Return the first step after ``step`` that is evaluated; inf if steps do not count."""
        return _find_next_mark(step, self.steps, self.initial)

    def find_next_gradients(self, gradients: int) -> float:
        """Return the same for the number of gradients."""
        return _find_next_mark(gradients, self.gradients, None if self.steps else self.initial)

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


def _find_next_mark(count: int, every: int | None, initial: int | None) -> float:
    if every is None:
        return math.inf
    interval = initial or every
    while interval < every and count >= DOUBLING * interval:
        interval *= 2
    interval = min(interval, every)
    return (count // interval + 1) * interval


@settings
class Record:
    """What a run records besides its metrics, and how often it saves.

    Args:
        trace: Record every result's arrival. Replay and the timeline need this.
        track: Experiment trackers to log to: "tensorboard", "wandb", "mlflow", "trackio".
        nodes: In gossip on at most 200 nodes, also evaluate each node's own model, which is
            slower. It adds the mean and the worst over the nodes, as ``test_accuracy_node_worst``.
        moments: Under a real clock, send each worker's optimiser state with its results, so that it
            survives the worker's process. Without it an AdamW result is a third as large, but a
            crash or a resume loses that state. Under the virtual clock it always survives.
        save_every_s: Wall-clock seconds between checkpoints. The first comes after a thirtieth
            of that, and the interval doubles until it reaches this value. A large model is saved
            less often if saving would otherwise hold up training for over 2.5% of the time.
            The first comes later if the states of live gossip nodes take long to fetch.
        max_failed_saves: How many checkpoints in a row may fail, as on a full disk, before the
            run ends.
    """

    trace: bool = True
    track: list[Literal["tensorboard", "wandb", "mlflow", "trackio"]] = field(default_factory=list)
    nodes: bool = False
    moments: bool = True
    save_every_s: Positive = 30.0
    max_failed_saves: PositiveInt = 10
