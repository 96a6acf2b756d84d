"""Group ``Result``s that differ only in their seed, for figures and tables."""

import json
from collections.abc import Mapping, Sequence

from offbeat.core.errors import ConfigError
from offbeat.core.registry import PYTHON_OBJECT_PREFIX
from offbeat.runtime.api.plots import PlottedRun, label_runs
from offbeat.runtime.api.seed_groups import Comparison, SeedGroup, add_epochs, name_steps
from offbeat.runtime.experiment import metrics
from offbeat.runtime.experiment.splits import get_splits, merge_splits
from offbeat.workers.tasks.isolation import guarded


def describe_without_seed(table: Mapping[str, object]) -> str | None:
    """Return a text that is equal for experiment tables that differ only in their seed.

    Returns None if a part was made in Python, because its table does not have its settings.
    """
    parts = {}
    for key, part in table.items():
        if isinstance(part, Mapping):  # a part's seed is filled in from the run's
            part = {option: value for option, value in part.items() if option != "seed"}
        if key not in ("seed", "splits"):
            parts[key] = part
    text = json.dumps(parts, sort_keys=True, default=str)
    return None if PYTHON_OBJECT_PREFIX in text else text


def check_labels(results: Sequence[PlottedRun], labels: Sequence[str] | None) -> None:
    """Raise ConfigError unless ``labels`` is None or has one string per result."""
    if labels is None:
        return
    if isinstance(labels, str) or len(labels) != len(results):
        raise ConfigError(
            f"labels must be a list with one label for each of the {len(results)} results, "
            f"not {labels!r}."
        )


def compare_results(
    results: Sequence[PlottedRun], labels: Sequence[str] | None, metric: str | None = None
) -> Comparison:
    """Group results by their ``labels``, or without labels by their settings.

    ``metric`` is read in every row even if it is computed on demand, as a gradient norm may be.
    """
    check_labels(results, labels)
    groups: dict[str, SeedGroup] = {}
    for result, label in zip(results, labels or _label_settings(results), strict=True):
        label = str(label)
        group = groups.setdefault(label, SeedGroup(label, {"method": label}))
        final = {key: v for key, v in result.final.items() if isinstance(v, int | float)}
        keys = [key for key in final if key != "grad_norm" or key == metric]
        curve = {key: result.column(key) for key in keys}
        group.curves.append(add_epochs(curve, guarded(result.experiment.task).gradients_per_epoch))
        group.rows.append(final)
    experiments = [result.experiment for result in results]
    return Comparison(
        groups=list(groups.values()),
        splits=merge_splits(map(get_splits, experiments)),
        better={
            key: way
            for run in experiments
            for key, way in metrics.get_custom_directions(run.task).items()
        },
        step_label=name_steps(run.topology is not None for run in experiments),
    )


def _label_settings(results: Sequence[PlottedRun]) -> list[str]:
    """Return a label per result, which is shared by results that differ only in their seed."""
    keys = [
        describe_without_seed(result.experiment.table()) or str(index)
        for index, result in enumerate(results)
    ]
    experiments = {key: result.experiment for key, result in zip(keys, results, strict=True)}
    labels = dict(zip(experiments, label_runs(list(experiments.values())), strict=True))
    return [labels[key] for key in keys]
