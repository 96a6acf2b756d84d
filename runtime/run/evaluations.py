"""What each evaluation of a run measures: which samples, with which buffers."""

from collections.abc import Callable
from typing import Any

from numpy.typing import NDArray

from offbeat.runtime.experiment.evaluation import default_samples, evaluates_subsets, is_small
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.workers.tasks.contract import TEST, VALIDATION
from offbeat.workers.tasks.isolation import guarded
from offbeat.workers.tasks.torch.scope import EvaluationScope

GRAD_NORM = "grad_norm"
MAX_DEFERRED_BYTES = 2**28  # of the models that are kept in case their gradient norm is read
MIN_SHARDS = 32  # whose training data are evaluated in a run that samples its workers


class DeferredRow(dict[str, Any]):
    """A row of metrics whose ``grad_norm`` is computed only if somebody reads it."""

    def __init__(self, row: dict[str, Any], compute: Callable[[], float]) -> None:
        super().__init__(row)
        self._compute = compute

    def __missing__(self, key: str) -> float:
        if key != GRAD_NORM:
            raise KeyError(key)
        self[key] = norm = self._compute()
        return norm

    def get(self, key: str, default: Any = None) -> Any:
        """Return the value of ``key``, or ``default`` if there is none."""
        return self[key] if key in self or key == GRAD_NORM else default

    def copy(self) -> "DeferredRow":
        """Return a copy, which defers too."""
        return DeferredRow(dict(self), self._compute)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, dict):
            return NotImplemented
        if GRAD_NORM in self or GRAD_NORM in other:  # so both must have it
            self.get(GRAD_NORM)
            other.get(GRAD_NORM)
        return dict(self) == dict(other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)


def _count_evaluated_shards(experiment: Experiment) -> int | None:
    """Return on how many workers' data a run of sampled clients is evaluated; None for all.

    Each shard takes a forward pass of its own, which for a thousand would outweigh the training.
    """
    plan = getattr(experiment.algorithm, "schedule", None)
    cohort: int | None = getattr(plan, "sampled_per_round", None)
    if cohort is None:
        return None
    task: Any = experiment.task
    watched = [*experiment.stop.targets]
    if experiment.evaluate.monitor is not None:
        watched.append(experiment.evaluate.monitor)
    elif experiment.stop.patience and not task.count_samples().keys() & {VALIDATION, TEST}:
        watched.append("loss")
    if not all(metric.startswith((f"{VALIDATION}_", f"{TEST}_")) for metric in watched):
        return None  # a decision rests on the training metrics
    shards = max(MIN_SHARDS, cohort)
    return shards if 2 * shards <= task.workers else None


class Evaluations:
    """The evaluations of one run. Only those of a torch task depend on the scope it gives.

    Args:
        experiment: The run's settings.
        recorded: Whether the rows are written to a run folder.
    """

    def __init__(self, experiment: Experiment, recorded: bool) -> None:
        task: Any = experiment.task
        self._task = task
        self._layout = guarded(experiment.task).buffer_layout
        self._deferred_bytes = 0
        self.uses_subsets = evaluates_subsets(self._task) and not experiment.is_legacy
        given = experiment.evaluate
        self._samples: int | None = None
        if self.uses_subsets and given.samples != "all":
            self._samples = given.samples or default_samples(task)
        self._shards = None if self._samples is None else _count_evaluated_shards(experiment)
        wanted = given.grad_norm or GRAD_NORM in (*experiment.stop.targets, given.monitor)
        if given.grad_norm is None and recorded and self.uses_subsets:
            # A file cannot defer it, and programs from before test sets read it from every line.
            wanted = wanted or not task.count_samples().keys() & {VALIDATION, TEST}
        self._grad_norm = bool(wanted or not self.uses_subsets or task.is_customised)

    def scope(self, x: NDArray, buffers: NDArray | None, final: bool = False) -> EvaluationScope:
        """Return the scope for the run's model ``x [d]`` with the workers' mean ``buffers``."""
        if not self.uses_subsets:
            return EvaluationScope(buffers=buffers)
        if not final:
            buffers = self.report_buffers(x, buffers, self._samples)
            return EvaluationScope(
                self._samples, self._samples, self._grad_norm, buffers, self._shards
            )
        train_samples = None if is_small(self._task) else self._samples
        return EvaluationScope(train_samples, None, True, self.report_buffers(x, buffers))

    def is_always_whole(self, metric: str) -> bool:
        """Return whether the final value of ``metric`` is of the same samples as earlier ones."""
        if self._samples is None or metric.startswith(f"{VALIDATION}_"):
            return True
        return bool(self._samples >= max(self._task.count_samples().values()))

    @property
    def recomputes_buffers(self) -> bool:
        """Whether ``report_buffers`` runs the model."""
        return self._layout is not None and bool(getattr(self._task, "recompute_buffers", False))

    def report_buffers(
        self, x: NDArray, buffers: NDArray | None, samples: int | None = None
    ) -> NDArray | None:
        """Return the buffers of the evaluated and saved model: the given, or recomputed ones."""
        if not self.recomputes_buffers:
            return buffers
        recomputed: NDArray = self._task.recompute_statistics(x, buffers, samples)
        return recomputed

    def defer_grad_norm(
        self, row: dict[str, Any], x: NDArray, scope: EvaluationScope
    ) -> dict[str, Any]:
        """Return ``row`` such that a gradient norm which was left out can still be read."""
        if scope.grad_norm or self._deferred_bytes + x.nbytes > MAX_DEFERRED_BYTES:
            return row
        self._deferred_bytes += x.nbytes
        task = self._task
        model = x.copy()
        return DeferredRow(
            row, lambda: task.measure_grad_norm(model, scope.buffers, scope.train_samples)
        )

    def describe(self) -> list[str]:
        """Return notes that say which figures are measured on subsets."""
        if self._samples is None:
            return []
        notes = []
        if self._shards is not None:
            notes.append(
                f"Training metrics are measured on a fixed random choice of {self._shards:,} of "
                f"{self._task.workers:,} workers; the final ones on all."
            )
        for split, size in self._task.count_samples().items():
            if size > self._samples and split != VALIDATION:
                name = {"train": "Training", "holdout": "Held-out", "test": "Test"}[split]
                whole = split != "train" or is_small(self._task)
                notes.append(
                    f"{name} metrics are measured on a fixed random subset of about "
                    f"{self._samples:,} of {size:,} samples"
                    + ("; the final ones on all." if whole else " (evaluate.samples).")
                )
        return notes
