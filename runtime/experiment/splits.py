"""Which data each metric is measured on, for the labels of tables and plots."""

from collections.abc import Iterable, Mapping
from typing import Any

from offbeat.core.errors import ConfigError
from offbeat.runtime.experiment.fields import ExperimentFields
from offbeat.workers.tasks.contract import HELD_OUT, TEST, TRAIN
from offbeat.workers.tasks.isolation import guarded

SPLITS = (TRAIN, HELD_OUT, TEST)
Splits = Mapping[str, str]  # metric -> split
# Metrics of the runtime and of probes, and the task's metric whose data they use.
DERIVED = {"loss_worst": "loss", "barrier": "loss", "dropout": "loss", "certified": "accuracy"}


def get_splits(experiment: ExperimentFields) -> dict[str, str]:
    """Return the split of each metric of an ``Experiment``, as far as its task declares them.

    Raises:
        ConfigError: The task declares an unknown split.
    """
    splits = dict(guarded(experiment.task).splits)
    for metric, split in splits.items():
        if split not in SPLITS:
            raise ConfigError(
                f'task.splits["{metric}"] is {split!r}. Use "{TRAIN}", "{HELD_OUT}" or "{TEST}".'
            )
    splits = _add_derived(splits)
    for probe in experiment.evaluate.probes():
        for metric in getattr(probe, "metrics_on_own_shards", ()):
            if splits.get(metric) != TRAIN:
                splits.pop(metric, None)
    return splits


def read_splits(table: Mapping[str, Any]) -> dict[str, str]:
    """Return the splits of a stored experiment.

    Older records have no ``[splits]``. Their splits follow from the name of a built-in task.
    """
    if "splits" in table:
        return dict(table["splits"])
    task = table["task"]
    if task["name"] == "lm":
        return _add_derived({"loss": HELD_OUT, "perplexity": HELD_OUT})
    if task["name"] in ("logistic", "mlp", "torch"):
        accuracy = HELD_OUT if task.get("holdout") else TRAIN
        return _add_derived({"loss": TRAIN, "grad_norm": TRAIN, "accuracy": accuracy})
    return {}


def merge_splits(runs: Iterable[Splits]) -> dict[str, str]:
    """Combine the splits of runs that share a table or an axis.

    >>> merge_splits([{"loss": "train"}, {"loss": "held-out"}, {"loss": "train"}])
    {'loss': 'train or held-out'}
    """
    seen: dict[str, set[str]] = {}
    for splits in runs:
        for metric, split in splits.items():
            seen.setdefault(metric, set()).add(split)
    return {
        metric: " or ".join(split for split in SPLITS if split in found)
        for metric, found in seen.items()
    }


def _add_derived(splits: dict[str, str]) -> dict[str, str]:
    return {name: splits[base] for name, base in DERIVED.items() if base in splits} | splits
