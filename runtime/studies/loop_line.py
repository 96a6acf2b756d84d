"""Reads the run folder of a training loop as the line that a study has for each of its runs.

Its ``curve`` has what the script has recorded in its batches, as a mean over recent steps. Its
``evaluations`` are a second curve, with one exact point for each evaluation.
"""

import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from offbeat.core.errors import StorageError
from offbeat.runtime.experiment import metrics
from offbeat.runtime.run.loop_evaluations import EVALUATIONS, PREFIX, name_evaluation
from offbeat.runtime.studies.lines import Line, Table
from offbeat.runtime.studies.script_metrics import find_directions

Row = dict[str, Any]

SPECTRAL_GAP = "spectral_gap"  # in the experiment.toml of gossip
UNCHANGED_FIELDS = ("collectives", "is_own_model", "resize_obstacle", "needs_ddp", "batch_losses")


def read_rows(path: Path) -> list[Row]:
    """Return the rows of a JSON-lines file, without a last one that is still being written."""
    complete = path.read_bytes().rpartition(b"\n")[0]
    try:
        return [json.loads(text) for text in complete.splitlines()]
    except ValueError as error:
        raise StorageError(f"{path}: cannot be read ({error})") from None


def drop_repeated_steps(rows: Iterable[Row]) -> list[Row]:
    """Return the rows without those that a restart from an earlier step has made obsolete."""
    kept: list[Row] = []
    for row in rows:
        while kept and kept[-1]["step"] >= row["step"]:
            kept.pop()
        kept.append(row)
    return kept


def describe_loop_run(folder: Path, settings: Table, rows: Sequence[Row], final: Row) -> Line:
    """Return the fields of a line that differ for a loop, given its ``rows`` of metrics."""
    names = list(dict.fromkeys(key for row in rows for key in row))
    points = _read_evaluations(folder, names)
    evaluated = list(dict.fromkeys(key for one in points for key in one))
    held = set(evaluated) - set(metrics.COSTS)  # the rows repeat the latest evaluation
    last = {key: value for one in points for key, value in one.items() if key in held}
    numbers = {key: value for key, value in final.items() if isinstance(value, int | float)}
    line: Line = {
        "final": numbers | last,
        "curve": {key: [row.get(key) for row in rows] for key in names if key not in held},
        "evaluations": {key: [one.get(key) for one in points] for key in evaluated},
        "better": find_directions([*evaluated, *names]),
    }
    line |= {key: final[key] for key in UNCHANGED_FIELDS if key in final}
    line["final"].pop("is_own_model", None)
    if SPECTRAL_GAP in settings:
        line["topology"] = {"n": settings["fleet"]["workers"], "gap": settings[SPECTRAL_GAP]}
    return line


def _read_evaluations(folder: Path, metric_names: Sequence[str]) -> list[Row]:
    """Return each evaluation's costs and values. Earlier releases have recorded none."""
    if not (folder / EVALUATIONS).exists():
        return []
    rows = sorted(read_rows(folder / EVALUATIONS), key=lambda row: (row["time_s"], row["step"]))
    doubled = [name.removeprefix(PREFIX) for name in metric_names if name.startswith(PREFIX)]
    points = []
    for row in drop_repeated_steps(rows):
        values = row.pop("values")
        # A script may itself evaluate both "loss" and "eval_loss".
        taken = [name for name in doubled if PREFIX + name not in values]
        points.append(row | {name_evaluation(name, taken): one for name, one in values.items()})
    return points
