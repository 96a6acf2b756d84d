"""The tidy table of a study: one row a cell, settings first, then what came of it."""

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

import numpy as np

from offbeat.core.errors import ConfigError, StorageError, extra, nearest
from offbeat.core.registry import Spec
from offbeat.core.tables import NUMBER
from offbeat.runtime.experiment import metrics
from offbeat.runtime.experiment.divergence import DIVERGING, describe_divergence
from offbeat.runtime.experiment.splits import merge_splits, read_splits

T = TypeVar("T")

FORMULA = re.compile(r"\s*[=+@-]|[\t\r]")
REACHED = {
    "steps": "step",
    "seconds": "time_s",
    "gradients": "gradients",
    "epochs": "epoch",
    "bytes": "bytes",
    "epsilon": "epsilon",
}


def build_row(line: dict[str, Any], target: Any) -> dict[str, Any]:
    """What came of a cell; see ``study.run`` for ``line``.

    ``floor`` is the mean of the target's metric (else the loss) over the last fifth of the
    evaluations, None if that is not finite; ``..._to_target`` is None where the run did not get
    there.
    """
    metric = target.metric if target is not None else "loss"
    cells: dict[str, Any] = {"cell": line["cell"], "error": line.get("error")}
    if cells["error"]:
        return cells
    curve, final, own = line["curve"], line["final"], line.get("better", {})
    if target is not None and metric not in curve:
        raise ConfigError(f'target: runs have no metric "{metric}"{nearest(metric, curve)}')
    if metric == "grad_norm" and metrics.is_final_only(curve[metric]):
        raise ConfigError(
            "target: these runs recorded grad_norm only at their end. Set evaluate.grad_norm = "
            "true in [experiment] to run them again with it."
        )
    if line["topology"] is not None:
        cells |= {"n": line["topology"]["n"], "gap": line["topology"]["gap"]}
    if target is not None:
        reach = metrics.reached(curve, metric, target.level, metrics.better(metric, own))
        cells |= {f"{name}_to_target": reach.get(of) for name, of in REACHED.items() if of in curve}
    cells |= {key: final[key] for key in final_columns([line]) if key in final}
    floor = metrics.tail(curve[metric]) if metric in curve else math.nan
    cells["floor"] = floor if math.isfinite(floor) else None
    cells[DIVERGING] = describe_divergence([*curve.get("loss", ()), final.get("loss")]) is not None
    return cells | {"reason": line["reason"], "wall_s": line["wall_s"]}


def final_columns(lines: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return the final metrics that the rows of these runs have, where they are known."""
    custom = [key for line in lines for key in (*line.get("better", ()), *line["curve"])]
    return list(dict.fromkeys([*metrics.COSTS, *metrics.QUALITIES, *custom, *metrics.LOADS]))


def collect_splits(lines: Iterable[Mapping[str, Any]]) -> dict[str, str]:
    """Return the split of each metric over the runs that did not fail; see ``merge_splits``."""
    return merge_splits(
        line["splits"] if "splits" in line else read_splits(line["settings"])
        for line in lines
        if not line.get("error")
    )


def label_floor(metric: str, splits: Mapping[str, str]) -> str:
    """Return the heading of ``floor``, with the name of its metric if that has a split."""
    label = metrics.describe(metric, splits).column
    prefix, base, _ = metrics.parse_name(metric)
    return f"{label}, last fifth" if prefix or base in splits else "last fifth"


def format_axis_value(key: str, value: Any) -> Any:
    """The value of axis ``key`` as a cell of a table: numbers as they are, the rest in words."""
    if value == "":
        return f"no {key.rpartition('.')[2]}"
    if isinstance(value, dict):
        options = {k: v for k, v in value.items() if k != "name"}
        return str(Spec(str(value.get("name", "")), options))
    if isinstance(value, list):
        return value[0] if len(value) == 1 and isinstance(value[0], str) else str(value)
    return value


def drop_arguments(values: Sequence[str]) -> list[str]:
    """Texts without their arguments, where the names alone tell them apart.

    >>> drop_arguments(["dsgd(lr=0.1)", "beer(lr=0.1)"]), short(["dsgd(lr=0.1)", "dsgd(lr=0.2)"])
    (['dsgd', 'beer'], ['dsgd(lr=0.1)', 'dsgd(lr=0.2)'])
    """
    names = [value.partition("(")[0] for value in values]
    return names if len({*names}) == len({*values}) else list(values)


def label_axis_values(key: str, values: Sequence[str]) -> list[str]:
    """Values of axis ``key`` as they stand in a legend: numbers and flags say what they are."""
    last = "n" if key == "fleet.workers" else key.rsplit(".", 1)[-1]
    bare = [v.replace(".", "").replace("e-", "") for v in values]
    full = [
        f"{last} {v}" if b.isdigit() or b in ("True", "False") else v
        for v, b in zip(values, bare, strict=True)
    ]
    return drop_arguments(full) if len(full) > 1 else full


def label_setting(axes: Mapping[str, Any]) -> str:
    """What a setting is called."""
    words = [label_axis_values(key, [str(value)])[0] for key, value in axes.items()]
    return " · ".join(filter(None, words)) or "run"


def build_rows(study: Any, cells: Sequence[tuple[Any, dict[str, Any]]]) -> list[dict[str, Any]]:
    """The table: for each cell its axes, its seed, and ``row``."""
    table = []
    for cell, line in cells:
        axes = {key: format_axis_value(key, value) for key, value in cell.axes.items()}
        tuned = {"tuned_at_edge": study.edge(cell.axes)} if study.tune else {}
        table.append(axes | {"seed": cell.seed} | tuned | build_row(line, study.target))
    return table


def write(table: Sequence[dict[str, Any]], path: Path) -> Path:
    """Write the table to ``path``: .parquet or .csv."""
    pyarrow, csv, parquet = (
        extra(name, "report", "a study's table")
        for name in ("pyarrow", "pyarrow.csv", "pyarrow.parquet")
    )
    if path.suffix not in (".csv", ".parquet"):
        raise ConfigError(f"{path}: a table is written as .csv or .parquet")
    columns = {}
    for name in dict.fromkeys(name for one in table for name in one):  # as they first occur
        values = [one.get(name) for one in table]
        kinds = {type(value) for value in values if value is not None}
        if kinds == {int, float}:
            values = [None if value is None else float(value) for value in values]
        elif len(kinds) > 1:  # as of an axis with numbers and texts
            values = [None if value is None else str(value) for value in values]
        if path.suffix == ".csv":
            name, values = _disarm_formula(name), [*map(_disarm_formula, values)]
        columns[name] = pyarrow.array(values, pyarrow.string() if not kinds else None)
    whole = pyarrow.table(columns)
    try:
        if path.suffix == ".csv":
            csv.write_csv(whole, path)
        else:
            parquet.write_table(whole, path)
    except OSError as error:
        raise StorageError(f"{path}: cannot be written ({error})") from None
    return path


def _disarm_formula(cell: T) -> T | str:
    """Put an apostrophe before text that a spreadsheet would evaluate."""
    if isinstance(cell, str) and FORMULA.match(cell) and not NUMBER.fullmatch(cell):
        return f"'{cell}"
    return cell


def group_rows(
    table: Sequence[dict[str, Any]], names: Sequence[str]
) -> dict[tuple[Any, ...], list[dict[str, Any]]]:
    """The rows by their values of ``names``: what differs by the seed is together."""
    groups: dict[tuple[Any, ...], list[dict[str, Any]]] = {}
    for one in table:
        groups.setdefault(tuple(one.get(name) for name in names), []).append(one)
    return groups


def median(values: Sequence[float | None]) -> float | None:
    """The median; None where less than half of the values are there."""
    middle = np.median([math.inf if value is None else value for value in values])
    return float(middle) if math.isfinite(middle) else None
