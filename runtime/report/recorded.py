"""What the folders of runs have, read as it is: nothing of a run is made again for a page."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from offbeat.algorithms.gossip import ALGORITHMS
from offbeat.core.errors import CodeForbidden, ConfigError, StorageError, forbid_code
from offbeat.core.registry import MADE_BY_HAND, Spec, told_apart
from offbeat.runtime.experiment import metrics
from offbeat.runtime.experiment.components import make_part
from offbeat.runtime.experiment.experiment import GRAPH
from offbeat.runtime.experiment.loading import read_toml
from offbeat.runtime.experiment.splits import read_splits
from offbeat.runtime.formats.versions import RUN_FORMAT, read_format
from offbeat.runtime.gossip.replayed import PEER
from offbeat.runtime.studies import table as tables
from offbeat.runtime.studies.cell import describe_topology
from offbeat.runtime.studies.study import FACTORIES
from offbeat.topologies import TOPOLOGIES, Topology
from offbeat.topologies.saved import SAVED


@dataclass
class RecordedRun:
    """What is known of one run.

    Args:
        axes: what tells it from others; the seed is apart.
        seed: of the run.
        line: as in a study's file; see ``cell.run``.
        row: of the table; see ``table.row``.
        folder: of its records, if it has one.
    """

    axes: dict[str, Any]
    seed: int
    line: dict[str, Any]
    row: dict[str, Any]
    folder: Path | None = None


def find_run_folders(folder: Path) -> list[Path]:
    """The run folders that ``folder`` holds (a comparison's, in its order, or peers'), or itself.

    Raises:
        ConfigError: it is no such folder.
    """
    if folder.is_file():
        raise ConfigError(f"{folder}: is a file; name the folder it is in, {folder.parent}")
    try:
        folders = [folder / line for line in (folder / "runs.txt").read_text().splitlines()]
    except FileNotFoundError:
        own = (folder / "experiment.toml").exists()
        folders = [] if own else sorted(path.parent for path in folder.glob(f"*/{PEER}"))
    for part in folders or [folder]:
        if not (part / "experiment.toml").exists():
            raise ConfigError(
                f"{part}: is neither a run (experiment.toml) nor a study (study.toml)"
            )
        path = part / "experiment.toml"
        read_format(path, read_toml(path), "run folder", RUN_FORMAT)
    return folders or [folder]


def read_settings(folder: Path) -> dict[str, Any]:
    """What a run was: its experiment.toml."""
    (part, *others) = find_run_folders(folder)
    if others or part != folder:
        raise ConfigError(f"{folder}: holds several runs; name one of them, as {part}")
    return read_toml(folder / "experiment.toml")


def read_runs(folder: Path) -> list[RecordedRun]:
    """The runs of a folder, of a comparison, or of peers, as far as they are."""
    there = [part for part in find_run_folders(folder) if (part / "metrics.jsonl").exists()]
    return [run for part in there if (run := _run(part)) is not None]


def _run(folder: Path) -> RecordedRun | None:
    settings = read_toml(folder / "experiment.toml")
    table = read_evaluations(folder)
    if not table:
        return None
    final, histogram = table[-1], [1]
    if (folder / "summary.json").exists():
        final = json.loads((folder / "summary.json").read_text())
        histogram = final.get("histogram", histogram)  # a single peer has none
    own, splits = settings["task"].get("better", {}), read_splits(settings)
    curves = metrics.kept(final, [*own, *splits])
    gossip, n = "topology" in settings, settings["fleet"]["workers"]
    its_graph = (
        build_topology(settings["topology"], n, settings["seed"], folder) if gossip else None
    )
    unknown = {"n": n, "gap": None} if gossip else None
    line = {
        "cell": folder.resolve().name,
        "settings": settings,
        "reason": final.get("reason", "still running"),
        "final": {key: v for key, v in final.items() if isinstance(v, int | float)},
        "curve": {key: [row.get(key) for row in table] for key in curves},
        "histogram": histogram,
        "topology": unknown if its_graph is None else describe_topology(its_graph),
        "asynchronous": gossip and _asynchronous(settings, final),
        "better": own,
        "splits": splits,
        "wall_s": None,
    }
    axes: dict[str, Any] = {"algorithm": read_spec(settings["algorithm"]), "topology": None}
    axes |= {key: read_spec(settings[key]) if key in settings else None for key in FACTORIES}
    if gossip:
        axes["topology"] = read_spec(settings["topology"])
        axes["mode"] = "asynchronous" if line["asynchronous"] else "synchronous"
    return RecordedRun(axes, settings["seed"], line, tables.build_row(line, None), folder)


def read_evaluations(folder: Path) -> list[dict[str, Any]]:
    """Return a run's rows of metrics, with its final evaluation if it has ended."""
    table = read_rows(folder / "metrics.jsonl")
    if not table or not (folder / "summary.json").exists():
        return table
    final = json.loads((folder / "summary.json").read_text())
    if final.get("gradients") in (None, table[-1].get("gradients")):
        # It may use more samples than the row of the same step, so it takes precedence.
        return [*table[:-1], table[-1] | final]
    return [*table, final]


@forbid_code()
def build_topology(given: Any, n: int, seed: int, folder: Path | None = None) -> Topology | None:
    """Return the topology that a file names, or None if it cannot be built without running code.

    For one from a user's Python file, the copy in the run's ``folder`` is used.
    """
    try:
        topology: Topology = make_part(TOPOLOGIES, given, n=n, seed=seed)
    except CodeForbidden:
        return (
            None
            if folder is None
            else build_topology({"name": SAVED, "path": folder / GRAPH}, n, seed)
        )
    except ConfigError:
        return None
    return topology


@forbid_code()
def _asynchronous(settings: dict[str, Any], final: dict[str, Any]) -> bool:
    if "mode" in settings:
        return bool(settings["mode"] == "asynchronous")
    try:
        return not make_part(ALGORITHMS, settings["algorithm"]).synchronous
    except ConfigError:  # a user's method, or one that is not installed here
        return "staleness_mean" in final  # which synchronous rounds do not record


def read_spec(part: dict[str, Any]) -> Spec:
    """What a part of a recorded experiment is called."""
    options = {key: value for key, value in part.items() if key not in ("name", "better")}
    name = part["name"].removeprefix(MADE_BY_HAND)
    return Spec("graph", {}) if name == SAVED else Spec(name, options)


def read_rows(path: Path) -> list[Any]:
    """The rows of a file that may be growing: a last one that is not whole is left out."""
    whole = path.read_bytes().rpartition(b"\n")[0]
    try:
        return [json.loads(text) for text in whole.splitlines()]
    except ValueError as error:
        raise StorageError(f"{path}: cannot be read ({error})") from None


def label_recorded_runs(runs: Sequence[RecordedRun]) -> None:
    """Name recorded runs by method, topology and mode; by their folders where these are the same.

    Runs of the same settings but for the seed stay together, unless a part was made in Python: its
    settings are not known.
    """
    for key in ("algorithm", "topology", *FACTORIES):
        specs = [run.axes[key] or Spec("", {}) for run in runs]
        for run, text in zip(runs, told_apart(specs), strict=True):
            run.axes[key] = text
    for key in ("topology", "mode", *FACTORIES):  # what is the same everywhere tells nothing
        if len({run.axes.get(key, "") for run in runs}) == 1:
            for run in runs:
                run.axes.pop(key, None)
    settings: dict[str, dict[str, str]] = {}  # what it is called -> its settings -> a folder
    for run in runs:
        same = {key: v for key, v in run.line["settings"].items() if key not in ("seed", "splits")}
        for part in same.values():
            if isinstance(part, dict):
                part.pop("seed", None)  # filled in from the run's
        alike = settings.setdefault(tables.label_setting(run.axes), {})
        text = json.dumps(same, sort_keys=True, default=str)
        if MADE_BY_HAND in text or (run.folder is not None and (run.folder / PEER).exists()):
            text += str(run.folder)
        run.line["named"] = alike.setdefault(text, run.line["cell"])
    for run in runs:
        if len(settings[tables.label_setting(run.axes)]) > 1:
            run.axes["run"] = run.line["named"]
