"""The table of a study, with one row per cell, and the labels of its settings and columns."""

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from offbeat.core.errors import ConfigError, StorageError, suggest_name
from offbeat.core.imports import import_optional
from offbeat.core.registry import Finite, Spec, settings
from offbeat.runtime.api.seed_tables import disarm_formula
from offbeat.runtime.experiment import metrics
from offbeat.runtime.experiment.divergence import DIVERGING, describe_divergence
from offbeat.runtime.experiment.splits import merge_splits, read_splits
from offbeat.runtime.studies.lines import Line, get_curve, list_curve_names

Row = dict[str, Any]  # column -> a number, a text or None

# The name of a cost in [stop] and in the columns "..._to_target" -> its metric.
REACHED = {
    "steps": "step",
    "seconds": "time_s",
    "gradients": "gradients",
    "epochs": "epoch",
    "bytes": "bytes",
    "epsilon": "epsilon",
}
TO_TARGET = {f"{name}_to_target": metric for name, metric in REACHED.items()}


@settings
class Target:
    """A level of a metric. A study measures how long each run takes to reach or beat it."""

    metric: str
    level: Finite


def build_row(line: Line, target: Target | None) -> Row:
    """Return the results of a cell as a row.

    ``floor`` is the mean of the target's metric, or of the loss, over the last fifth of the
    evaluations, and None if that is not finite. ``..._to_target`` is None if the run did not reach
    the target. The row of a failed cell has only ``cell`` and ``error``.

    Raises:
        ConfigError: The run has no curve of the target's metric.
    """
    metric = target.metric if target is not None else "loss"
    row: Row = {"cell": line["cell"], "error": line.get("error")}
    if row["error"]:
        return row
    curve = get_curve(line, metric)
    final = line["final"]
    if target is not None and metric not in curve:
        hint = suggest_name(metric, list_curve_names(line))
        raise ConfigError(f'target: runs have no metric "{metric}"{hint}')
    if metric == "grad_norm" and metrics.is_final_only(curve[metric]):
        raise ConfigError(
            "target: these runs recorded grad_norm only at their end. Set evaluate.grad_norm = "
            "true in [experiment] to run them again with it."
        )
    if line["topology"] is not None:
        row |= {"n": line["topology"]["n"], "gap": line["topology"]["gap"]}
    if target is not None:
        direction = get_line_direction(line, metric)
        reached = metrics.find_cost_to_level(curve, metric, target.level, direction)
        row |= {column: reached.get(cost) for column, cost in TO_TARGET.items() if cost in curve}
    row |= {key: final[key] for key in final_columns([line]) if key in final}
    floor = metrics.average_tail(curve[metric]) if metric in curve else math.nan
    row["floor"] = floor if math.isfinite(floor) else None
    losses = [*line["curve"].get("loss", ()), final.get("loss")]
    row[DIVERGING] = describe_divergence(losses) is not None
    return row | {"reason": line["reason"], "wall_s": line["wall_s"]}


def get_line_direction(line: Line, metric: str) -> str:
    """Return whether a lower or a higher ``metric`` is better, or raise ConfigError."""
    directions = line.get("better", {})
    if "evaluations" in line and not metrics.filter_targets([metric], directions):
        raise ConfigError(
            f'target: it is not known whether a higher or lower "{metric}" is better. Record it '
            'under a name with the word "loss" or "error" if lower is better, and with "accuracy" '
            'or "score" if higher is.'
        )
    return metrics.get_direction(metric, directions)


def final_columns(lines: Iterable[Line]) -> list[str]:
    """Return the final metrics that the rows of these runs can have, in the table's order."""
    custom = [key for line in lines for key in (*line.get("better", ()), *list_curve_names(line))]
    return list(dict.fromkeys([*metrics.COSTS, *metrics.QUALITIES, *custom, *metrics.LOADS]))


def collect_splits(lines: Iterable[Line]) -> dict[str, str]:
    """Return the data that each metric is measured on, over the runs that did not fail."""
    return merge_splits(
        line["splits"] if "splits" in line else read_splits(line["settings"])
        for line in lines
        if not line.get("error")
    )


def label_derived_columns(metric: str, splits: Mapping[str, str]) -> dict[str, str]:
    """Return the headings of the columns that are not metrics; ``floor`` is that of ``metric``."""
    labels = {column: column.replace("_", " ") for column in TO_TARGET}
    labels["bytes_to_target"] = "MB to target"
    labels["floor"] = f"{metrics.describe(metric, splits).column}, last fifth"
    labels["wall_s"] = "real seconds"
    return labels


def format_axis_value(key: str, value: object) -> object:
    """Return a value of the varied setting ``key`` for a table: a number, or else text."""
    if value == "":
        return f"no {key.rpartition('.')[2]}"
    if isinstance(value, dict):
        options = {option: one for option, one in value.items() if option != "name"}
        return str(Spec(str(value.get("name", "")), options))
    if isinstance(value, list):
        return value[0] if len(value) == 1 and isinstance(value[0], str) else str(value)
    return value


def drop_arguments(specs: Sequence[str]) -> list[str]:
    """Return spec strings without their arguments, if the names alone distinguish them.

    >>> drop_arguments(["dsgd(lr=0.1)", "beer(lr=0.1)"])
    ['dsgd', 'beer']
    >>> drop_arguments(["dsgd(lr=0.1)", "dsgd(lr=0.2)"])
    ['dsgd(lr=0.1)', 'dsgd(lr=0.2)']
    """
    names = [re.sub(r"^([^\s(]+)\(.*", r"\1", spec) for spec in specs]
    return names if len(set(names)) == len(set(specs)) else list(specs)


def label_axis_values(key: str, values: Sequence[str]) -> list[str]:
    """Return legend labels for the values of ``key``. Numbers and flags get the option's name."""
    option = "n" if key == "fleet.workers" else key.rpartition(".")[2]
    labels = []
    for value in values:
        is_number = value.replace(".", "").replace("e-", "").isdigit()
        labels.append(f"{option} {value}" if is_number or value in ("True", "False") else value)
    return drop_arguments(labels) if len(labels) > 1 else labels


def label_setting(axes: Mapping[str, object]) -> str:
    """Return the name of a setting, from the values of its varied keys."""
    words = [label_axis_values(key, [str(value)])[0] for key, value in axes.items()]
    return " · ".join(filter(None, words)) or "run"


def write(rows: Sequence[Row], path: Path) -> Path:
    """Write rows as .csv or .parquet, and return the path.

    Raises:
        ConfigError: The path has another suffix.
        StorageError: The file cannot be written.
    """
    pyarrow = import_optional("pyarrow", "report", "a study's table")
    if path.suffix.lower() not in (".csv", ".parquet"):
        raise ConfigError(f"{path}: a study's rows can be written only as .csv or .parquet.")
    columns = {}
    for name in dict.fromkeys(name for row in rows for name in row):
        values = [row.get(name) for row in rows]
        types = {type(value) for value in values if value is not None}
        if types == {int, float}:
            values = [None if value is None else float(value) for value in values]
        elif len(types) > 1:  # an axis may have both numbers and text
            values = [None if value is None else str(value) for value in values]
        if path.suffix.lower() == ".csv":
            name = disarm_formula(name)
            values = list(map(disarm_formula, values))
        columns[name] = pyarrow.array(values, None if types else pyarrow.string())
    table = pyarrow.table(columns)
    try:
        if path.suffix.lower() == ".csv":
            import_optional("pyarrow.csv", "report", "a study's table").write_csv(table, path)
        else:
            import_optional("pyarrow.parquet", "report", "a study's table").write_table(table, path)
    except OSError as error:
        raise StorageError(f"{path}: cannot be written ({error})") from None
    return path


def group_rows(rows: Sequence[Row], keys: Sequence[str]) -> dict[tuple[object, ...], list[Row]]:
    """Group rows by their values of ``keys``."""
    groups: dict[tuple[object, ...], list[Row]] = {}
    for row in rows:
        groups.setdefault(tuple(row.get(key) for key in keys), []).append(row)
    return groups


def median(values: Sequence[float | None]) -> float | None:
    """Return the median with None counted as infinity, or None if the median is infinite."""
    middle = np.median([math.inf if value is None else value for value in values])
    return float(middle) if math.isfinite(middle) else None
