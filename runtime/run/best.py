"""Follows one metric over a run's evaluations, for early stopping and the best model."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from numpy.typing import NDArray

from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.model_state import Arrays
from offbeat.runtime.experiment import metrics
from offbeat.runtime.experiment.experiment import Experiment

DEFAULT_METRICS = ("validation_loss", "test_loss", "loss")  # the first that a run has
NO_BEST = (
    "best=True: the run kept no best model. Give the task validation data, or set "
    'evaluate.monitor, such as evaluate={"monitor": "test_accuracy"}.'
)


@dataclass(eq=False)
class BestModel:
    """The model of a run's best evaluation.

    Attributes:
        monitor: The metric by which it is the best.
        metrics: That evaluation, with its "step".
        x: The parameters ``[d]``.
    """

    monitor: str
    metrics: dict[str, Any]
    x: NDArray = field(repr=False)
    _buffers: NDArray | None = field(default=None, repr=False)  # the mean of the workers'
    _named_buffers: Arrays | None = field(default=None, repr=False)  # as they are saved


NameBuffers = Callable[[NDArray, NDArray | None], Arrays | None]  # of a model and its buffers


class Monitor:
    """Keeps the best model, and counts the evaluations since the last improvement.

    It is idle unless the run has ``evaluate.monitor``, ``stop.patience`` or a validation loss.

    Args:
        experiment: The run's settings.

    Attributes:
        stale: The number of evaluations in a row that did not improve by ``stop.min_delta``.
    """

    def __init__(self, experiment: Experiment) -> None:
        self._metric = experiment.evaluate.monitor
        self._defaults = DEFAULT_METRICS if experiment.stop.patience else DEFAULT_METRICS[:1]
        self._min_delta = experiment.stop.min_delta or 0.0
        self._directions = metrics.get_custom_directions(experiment.task)
        self._best: BestModel | None = None
        # The final model is held separately, so that extending a run does not change its choice.
        self._final: BestModel | None = None
        self._level = math.inf  # the score of the last improvement
        self._position = (-1, -1)  # the step and the gradients of the last evaluation
        self.stale = 0

    @property
    def best(self) -> BestModel | None:
        """The best model so far; None if no metric is followed."""
        return self._final or self._best

    @property
    def metric(self) -> str | None:
        """The metric that is followed, once it is known."""
        return self._metric

    def observe(
        self, row: Mapping[str, Any], x: NDArray, buffers: NDArray | None
    ) -> BestModel | None:
        """Take an evaluation of the model ``x [d]``, and return that model if it is the best.

        Raises:
            ConfigError: The row lacks the metric.
        """
        if self._metric is None:
            self._metric = next((name for name in self._defaults if name in row), None)
        if self._metric is None or not self._has_metric(row):
            return None
        score = self._score(row)
        if score < self._level - self._min_delta:
            self._level = score
            self.stale = 0
        elif row["step"] > self._position[0]:  # within a round, the model has had no chance
            self.stale += 1
        self._position = row["step"], row["gradients"]
        better = self._select_if_best(row, x, buffers)
        self._best = better or self._best
        self._final = None
        return better

    def has_missed(self, step: int, gradients: int) -> bool:
        """Return whether it follows a metric, and has not seen the model at this position."""
        return self._best is not None and (step, gradients) != self._position

    def observe_final(
        self, row: Mapping[str, Any], x: NDArray, buffers: NDArray | None
    ) -> BestModel | None:
        """Like ``observe``, for a model that was evaluated only because the run has ended."""
        self._final = self._select_if_best(row, x, buffers)
        return self._final

    def _has_metric(self, row: Mapping[str, Any]) -> bool:
        if self._metric not in row and "loss" in row:  # without a loss, no loop has reported yet
            known = suggest_name(str(self._metric), metrics.filter_targets(row, self._directions))
            raise ConfigError(f'evaluate.monitor: this run has no metric "{self._metric}"{known}')
        return self._metric in row

    def _score(self, row: Mapping[str, Any]) -> float:
        """Return the metric with the sign that makes lower better; inf if it is not a number."""
        assert self._metric is not None
        value = float(row[self._metric])
        if math.isnan(value):
            return math.inf
        is_higher = metrics.get_direction(self._metric, self._directions) == metrics.HIGHER
        return -value if is_higher else value

    def _select_if_best(
        self, row: Mapping[str, Any], x: NDArray, buffers: NDArray | None
    ) -> BestModel | None:
        assert self._metric is not None
        if self._best is not None and self._score(row) >= self._score(self._best.metrics):
            return None
        model = x.copy()  # a fast path reuses its memory
        model.flags.writeable = False
        return BestModel(
            self._metric, dict(row), model, None if buffers is None else buffers.copy()
        )

    def list_constants(self) -> list[NDArray]:
        """Return the arrays of ``state`` that are never modified."""
        return [model.x for model in (self._best, self._final) if model is not None]

    def state(self, name_buffers: NameBuffers) -> dict[str, Any]:
        """Return the entries that a checkpoint gains. "best" is the model that users read."""
        if self._best is None:
            return {}
        counts = {"level": self._level, "stale": self.stale, "position": list(self._position)}
        best = _dump_model(self._best, name_buffers)
        if self._final is None:
            return {"best": best, "monitor": counts}
        return {"best": _dump_model(self._final, name_buffers), "monitor": counts | {"best": best}}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue from a checkpoint, unless it followed no metric or another one."""
        if "best" not in state or self._metric not in (None, state["best"]["monitor"]):
            return
        counts = state["monitor"]
        best = counts.get("best", state["best"])
        self._metric = best["monitor"]
        self._best = BestModel(
            best["monitor"], best["metrics"], best["x"], best["mean_buffers"], best["buffers"]
        )
        self._level = counts["level"]
        self.stale = counts["stale"]
        self._position = counts["position"][0], counts["position"][1]


def _dump_model(model: BestModel, name_buffers: NameBuffers) -> dict[str, Any]:
    if model._named_buffers is None:  # once, since it may recompute BatchNorm statistics
        model._named_buffers = name_buffers(model.x, model._buffers)
    return {
        "monitor": model.monitor,
        "metrics": model.metrics,
        "x": model.x,
        "mean_buffers": model._buffers,
        "buffers": model._named_buffers,
    }
