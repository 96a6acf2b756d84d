"""The table of a study, with one row per cell, and the labels of its settings and columns."""

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

import numpy as np

from offbeat.core.errors import ConfigError, StorageError, suggest_name
from offbeat.core.registry import Finite, Spec, settings
from offbeat.runtime.api.seed_tables import disarm_formula
from offbeat.runtime.experiment import metrics
from offbeat.runtime.experiment.divergence import DIVERGING, describe_divergence, mark_diverging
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
SPEEDUP = "speedup"  # the seconds that ddp takes to the target, over those of a run


@settings
class Target:
    """A level of a metric. A study measures how long each run takes to reach or beat it."""

    metric: str
    level: Finite
    better: Literal["lower", "higher"] | None = None  # by default, as the runs have recorded


def build_row(line: Line, target: Target | None, metric: str = "loss") -> Row:
    """Return the results of a cell as a row.

    ``floor`` is the mean of the target's metric, or else of ``metric``, over the last fifth of the
    evaluations, and None if that is not finite. ``..._to_target`` is None if the run did not reach
    the target. The row of a failed cell has only ``cell`` and ``error``.

    Raises:
        ConfigError: The run has no curve of the target's metric.
    """
    metric = target.metric if target is not None else metric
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
    has_floor = len(curve.get(metric, ())) > 0 and final.get(metric, 0) is not None
    floor = metrics.average_tail(curve[metric]) if has_floor else math.nan
    row["floor"] = floor if math.isfinite(floor) else None
    losses = [*line["curve"].get("loss", ()), final.get("loss")]
    row[DIVERGING] = describe_divergence(losses) is not None
    return row | {"reason": line["reason"], "wall_s": line["wall_s"]}


def get_line_direction(line: Line, metric: str) -> str:
    """Return whether a lower or a higher ``metric`` is better, or raise ConfigError."""
    directions = line.get("better", {})
    if "evaluations" in line and not metrics.filter_targets([metric], directions):
        raise ConfigError(
            f'target: it is not known whether a higher or lower "{metric}" is better. At the top '
            f'of a study, write better = {{ "{metric}" = "higher" }} or "lower". For a report, '
            f'pass --target "{metric}>=VALUE" or "{metric}<=VALUE".'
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
    labels[SPEEDUP] = "speedup over ddp"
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
    import pyarrow.csv
    import pyarrow.parquet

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
            pyarrow.csv.write_csv(table, path)
        else:
            pyarrow.parquet.write_table(table, path)
    except OSError as error:
        raise StorageError(f"{path}: cannot be written ({error})") from None
    return path


def group_rows(rows: Sequence[Row], keys: Sequence[str]) -> dict[tuple[object, ...], list[Row]]:
    """Group rows by their values of ``keys``."""
    groups: dict[tuple[object, ...], list[Row]] = {}
    for row in rows:
        groups.setdefault(tuple(row.get(key) for key in keys), []).append(row)
    return groups


def median(values: Sequence[float | None], better: str | None = None) -> float | None:
    """Return the median with None as the worst value, or None if the median is one of those.

    >>> median([0.9, 0.5, None], "higher"), median([0.9, 0.5, None]), median([0.9, None])
    (0.5, 0.9, None)
    """
    worst = -math.inf if better == metrics.HIGHER else math.inf
    middle = np.median([worst if one is None or math.isnan(one) else one for one in values])
    return float(middle) if math.isfinite(middle) else None


def find_column_direction(column: str, metric: str, directions: Mapping[str, str]) -> str | None:
    """Return which way a column is better, if that is known. ``floor`` is that of ``metric``."""
    name = metric if column == "floor" else column
    if name == SPEEDUP:
        return metrics.HIGHER
    is_known = metrics.filter_targets([name], directions)
    return metrics.get_direction(name, directions) if is_known else None


def describe_status(rows: Sequence[Row]) -> str:
    """Return how many of a setting's seeds have failed or diverge; "" if all are healthy."""
    failed = sum(bool(row.get("error")) for row in rows)
    failures = "failed" if failed == len(rows) else f"failed ({failed} of {len(rows)})"
    return ", ".join(filter(None, [failures if failed else "", mark_diverging(rows)]))
