"""The task, data and settings of a report's runs, as rows of text."""

import json
from collections.abc import Iterable, Mapping, Sequence

from offbeat.algorithms.gossip import ALGORITHMS
from offbeat.core.errors import ConfigError
from offbeat.core.imports import forbid_code
from offbeat.core.names import shorten_labels
from offbeat.core.registry import PYTHON_OBJECT_PREFIX
from offbeat.runtime.experiment.components import make_part
from offbeat.runtime.experiment.training import find_optimizer_use
from offbeat.runtime.report.recorded import RecordedRun, read_task_summary
from offbeat.runtime.studies.labels import is_stored_graph, name_stored_graph
from offbeat.runtime.studies.lines import Table

FIRST_SECTIONS = (
    "task",
    "data",
    "algorithm",
    "work",
    "optimizer",
    "learning_rate",
    "derived",
    "scheduler",
    "topology",
    "graph",
    "fleet",
)
HIDDEN_SECTIONS = ("format", "splits", "input_rules", "record", "files")
# The options of a task that are listed under "data".
DATA_OPTIONS = (
    "data",
    "text",
    "target",
    "train_samples",
    "validation_samples",
    "test_samples",
    "partition",
    "holdout",
    "batch",
    "sampling",
)
MAX_VALUES = 8  # of one option
MAX_VALUE_LENGTH = 400  # characters; the calibrated speeds of sixteen workers fit


def describe_configuration(runs: Sequence[RecordedRun]) -> list[tuple[str, str]]:
    """Return (section, text) rows. Values that differ between runs are separated by " | "."""
    sections: dict[str, list[object]] = {key: [] for key in FIRST_SECTIONS}
    # A real fleet shares few settings with its simulation, so each gets its own rows.
    fleets: dict[str, list[object]] = {}
    for run in runs:
        for key, value in _describe_settings(run).items():
            if key == "fleet":
                title = f"{run.axes['clock']} fleet" if "clock" in run.axes else key
                fleets.setdefault(title, []).append(value)
            elif key not in HIDDEN_SECTIONS:
                sections.setdefault(key, []).append(value)
    rows = []
    for key, values in sections.items():
        for title, members in fleets.items() if key == "fleet" else [(key, values)]:
            rows += _describe_section(title, members)
    return [(key, text) for key, text in rows if text]


def _describe_section(title: str, values: Sequence[object]) -> list[tuple[str, str]]:
    """Return a row for each named part of a section, and then rows for its nested tables."""
    tables_by_name: dict[str, list[Mapping[str, object]]] = {}
    nested: dict[str, list[object]] = {}
    for value in values:
        if not isinstance(value, Mapping):
            continue
        options = {}
        for key, option in value.items():
            if isinstance(option, Mapping):
                nested.setdefault(key, []).append(option)
            else:
                options[key] = option
        tables_by_name.setdefault(str(value.get("name", "")), []).append(options)
    rows = [(title, _describe_tables(name, tables)) for name, tables in tables_by_name.items()]
    rows.append((title, _join_values(v for v in values if not isinstance(v, Mapping))))
    for key, members in nested.items():
        rows += _describe_section(f"{title}.{key}", members)
    return rows


def _describe_settings(run: RecordedRun) -> Table:
    """Return a run's settings, with its graph's name and without a rate that it did not use."""
    settings = _split_off_data(run)
    if is_stored_graph(settings.get("topology")):
        settings["topology"] = run.graph_name or name_stored_graph(settings["topology"])
    method = settings.get("algorithm")
    if "optimizer" in settings and isinstance(method, Mapping) and _ignores_its_rate(method):
        settings["algorithm"] = {key: value for key, value in method.items() if key != "lr"}
    if notes := run.line.get("method_notes"):
        settings["derived"] = " ".join(notes)
    return settings


@forbid_code()
def _ignores_its_rate(method: Mapping[str, object]) -> bool:
    """Return whether the learning rate of a run's optimiser replaces this method's ``lr``."""
    try:
        return find_optimizer_use(make_part(ALGORITHMS, method)) != "outer"
    except ConfigError:  # a user's method, whose rate a run with an optimiser records as 1
        return method.get("lr") == 1


def _split_off_data(run: RecordedRun) -> Table:
    """Return a run's settings, with the task's data options in a section of their own."""
    settings = run.line["settings"]
    if not isinstance(settings.get("task"), Mapping):
        return dict(settings)
    task = dict(settings["task"])
    if run.folder is not None:
        task = read_task_summary(run.folder) | task
        task.pop("gradients_per_epoch", None)
    data = {key: task.pop(key) for key in DATA_OPTIONS if key in task}
    return {**settings, "task": task, "data": data}


def _describe_tables(name: str, tables: Sequence[Mapping[str, object]]) -> str:
    """Return the name and all options of some runs' tables for the same part."""
    keys = dict.fromkeys(key for table in tables for key in table if key not in ("name", "seed"))
    options = [f"{key} = {_join_values(t[key] for t in tables if key in t)}" for key in keys]
    if name.startswith(PYTHON_OBJECT_PREFIX):
        name = f"{name.removeprefix(PYTHON_OBJECT_PREFIX)} (made in Python)"
    return ": ".join(filter(None, [*shorten_labels([name]), ", ".join(options)]))


def _join_values(values: Iterable[object]) -> str:
    texts = list(dict.fromkeys(map(_format_value, values)))
    more = f" | and {len(texts) - MAX_VALUES} more" if len(texts) > MAX_VALUES else ""
    return " | ".join(texts[:MAX_VALUES]) + more


def _format_value(value: object) -> str:
    text = value if value and isinstance(value, str) else json.dumps(value, default=str)
    return text if len(text) <= MAX_VALUE_LENGTH else text[:MAX_VALUE_LENGTH] + "…"
