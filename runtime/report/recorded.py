"""Read run folders for reports. No task is built, and none of the user's code is executed."""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from offbeat.algorithms.gossip import ALGORITHMS
from offbeat.core.errors import CodeForbidden, ConfigError, StorageError
from offbeat.core.imports import forbid_code
from offbeat.core.limits import parse_json
from offbeat.core.names import shorten_labels
from offbeat.core.registry import PYTHON_OBJECT_PREFIX, Spec, label_specs
from offbeat.runtime.api.result_groups import describe_without_seed
from offbeat.runtime.api.seed_groups import add_epochs
from offbeat.runtime.experiment import metrics
from offbeat.runtime.experiment.components import make_part
from offbeat.runtime.experiment.experiment import GRAPH
from offbeat.runtime.experiment.loading import TRAINING_LOOP, read_toml
from offbeat.runtime.experiment.splits import read_splits
from offbeat.runtime.formats.versions import RUN_FORMAT, read_format
from offbeat.runtime.gossip.live.replayed import PEER
from offbeat.runtime.run.loop_folder import (
    MACHINES,
    RESERVED,
    TIMELINE,
    is_loop_folder,
    refuse_loop_folder,
)
from offbeat.runtime.run.model_files import TASK_SUMMARY
from offbeat.runtime.studies.cell import describe_topology
from offbeat.runtime.studies.labels import name_stored_graph
from offbeat.runtime.studies.lines import Line, Table
from offbeat.runtime.studies.loop_line import SPECTRAL_GAP, describe_loop_run, drop_repeated_steps
from offbeat.runtime.studies.loop_line import read_rows as read_rows
from offbeat.runtime.studies.study_table import FACTORIES
from offbeat.runtime.studies.table import Row, build_row, label_setting
from offbeat.topologies import TOPOLOGIES, Topology
from offbeat.topologies.saved import SAVED

UNFINISHED = "still running"  # the reason of a run without a summary; it may also have crashed
SEED_OPTION = re.compile(r"(?<!\S)(-{0,2}seed[= ])(\d+)(?!\S)")  # among a script's arguments


@dataclass
class RecordedRun:
    """One run, from a run folder or from a study.

    Args:
        axes: The settings that distinguish it from the other runs, except the seed.
        seed: Its seed.
        line: Its settings, curves and final metrics, in the form of a line of ``cells.jsonl``.
        row: Its row of a study's table.
        folder: Its run folder, if it has one.
        given: The complete values for which a study's ``axes`` have labels.
        graph_name: What its study calls its graph, if anything.
    """

    axes: dict[str, object]
    seed: int
    line: Line
    row: Row
    folder: Path | None = None
    given: dict[str, object] = field(default_factory=dict)
    graph_name: str = ""

    def __post_init__(self) -> None:
        if "curve" in self.line:
            curve = add_epochs(self.line["curve"], self.line.get("gradients_per_epoch"))
            self.line = self.line | {"curve": curve}

    @property
    def is_gossip(self) -> bool:
        """Whether the run had a topology instead of a server."""
        return self.line["topology"] is not None

    @property
    def smoothed_names(self) -> list[str]:
        """The metrics whose curves are means over recent steps, as a script's batches give."""
        names = self.line["curve"] if self.is_training_loop else ()
        return [name for name in names if name not in RESERVED]

    @property
    def is_peer(self) -> bool:
        """Whether this is the folder of one separately started gossip node."""
        return self.folder is not None and (self.folder / PEER).exists()

    @property
    def is_training_loop(self) -> bool:
        """Whether a user's own loop has recorded it, so that its task is unknown."""
        return TRAINING_LOOP in self.line["settings"]

    @property
    def has_real_clock(self) -> bool:
        """Whether its times were measured instead of simulated."""
        settings = self.line["settings"]
        engine = settings.get("engine", "virtual")
        name = engine if isinstance(engine, str) else engine["name"]
        default = "real" if name in ("ray", "zmq", "torch") else "virtual"
        return bool(settings.get("clock", default) != "virtual")

    @property
    def trace_path(self) -> Path | None:
        """The path of its trace, or None if it has none."""
        path = None if self.folder is None else self.folder / "trace.jsonl"
        return path if path is not None and path.exists() else None

    @property
    def timeline_path(self) -> Path | None:
        """The path of the timeline that ``offbeat launch --fleet`` writes, if it has one."""
        path = None if self.folder is None else self.folder / TIMELINE
        return path if path is not None and path.exists() else None


def awaits_records(folder: Path) -> bool:
    """Return whether ``offbeat launch --hosts`` has started a run here that has no records yet."""
    return (folder / "ssh" / "launch.toml").exists() and not (folder / "experiment.toml").exists()


def find_run_folders(folder: Path) -> list[Path]:
    """Return the run folders of a comparison or of gossip peers, or ``folder`` if it is one run.

    Raises:
        ConfigError: It is none of these.
        StorageError: A later release wrote one of the runs.
    """
    if folder.is_file():
        raise ConfigError(f"{folder}: is a file. Pass the folder that contains it: {folder.parent}")
    try:
        runs = [
            folder / name for name in (folder / "runs.txt").read_text(encoding="utf-8").splitlines()
        ]
    except FileNotFoundError:
        is_one_run = (folder / "experiment.toml").exists()
        runs = [] if is_one_run else sorted(path.parent for path in folder.glob(f"*/{PEER}"))
    runs = runs or [folder]
    for run in runs:
        path = run / "experiment.toml"
        if not path.exists():
            if machines := sorted(run.glob(f"*/{MACHINES}")):
                raise ConfigError(
                    f"{run}: has the folders of several machines or runs. Each machine records its "
                    f"whole run, so pass one of them, such as {machines[0].parent}."
                )
            if awaits_records(run):
                raise ConfigError(f"{run}: its hosts have sent no records yet. Try again later.")
            raise ConfigError(f"{run}: is neither a run (experiment.toml) nor a study (study.toml)")
        read_format(path, read_toml(path), "run folder", RUN_FORMAT)
    return runs


def read_settings(folder: Path) -> Table:
    """Return a run's experiment.toml; raise ConfigError if the folder has several runs."""
    runs = find_run_folders(folder)
    if runs != [folder]:
        raise ConfigError(f"{folder}: holds several runs. Pass one of them, such as {runs[0]}")
    refuse_loop_folder(folder)
    return read_toml(folder / "experiment.toml")


def read_runs(folder: Path) -> list[RecordedRun]:
    """Return the runs in a folder that have at least one evaluation, finished or not."""
    started = [run for run in find_run_folders(folder) if (run / "metrics.jsonl").exists()]
    return [run for run in map(_read_run, started) if run is not None]


def _read_run(folder: Path) -> RecordedRun | None:
    settings = read_toml(folder / "experiment.toml")
    evaluations = read_evaluations(folder)
    if not evaluations:
        return None
    final = evaluations[-1]
    if (folder / "summary.json").exists():
        final = parse_json((folder / "summary.json").read_bytes(), folder)
    directions = settings["task"].get("better", {})
    splits = read_splits(settings)
    curve_names = metrics.select_curves(final, [*directions, *splits])
    method = read_spec(settings["algorithm"]).called
    line = {
        "cell": folder.resolve().name,
        "settings": settings,
        "reason": final.get("reason", UNFINISHED),
        "final": {key: value for key, value in final.items() if isinstance(value, int | float)},
        "curve": {key: [row.get(key) for row in evaluations] for key in curve_names},
        "histogram": final.get("histogram", [1]),  # a single peer has none
        "topology": None,
        "asynchronous": False,
        "method_notes": [note for note in final.get("notes", ()) if note.startswith(method)],
        "better": directions,
        "splits": splits,
        "gradients_per_epoch": read_task_summary(folder).get("gradients_per_epoch"),
        "wall_s": None,
    }
    if TRAINING_LOOP in settings:
        line |= describe_loop_run(folder, settings, evaluations, final)
    axes: dict[str, object] = {
        key: read_spec(settings[key]) if key in settings else None
        for key in ("algorithm", "topology", *FACTORIES)
    }
    if "topology" in settings:
        n = settings["fleet"]["workers"]
        topology = build_topology(settings["topology"], n, settings["seed"], folder)
        unknown = {"n": n, "gap": None}
        line["topology"] = unknown if topology is None else describe_topology(topology)
        line["asynchronous"] = _is_asynchronous(settings, final)
        axes["mode"] = "asynchronous" if line["asynchronous"] else "synchronous"
    return RecordedRun(axes, _read_seed(settings, final), line, build_row(line, None), folder)


def read_task_summary(folder: Path) -> Table:
    """Return a run's task.json. Older runs, and those of a task without data, have none."""
    path = folder / TASK_SUMMARY
    try:
        return dict(parse_json(path.read_bytes(), path))
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, TypeError) as error:
        raise StorageError(f"{path}: cannot be read ({error}). You can delete it.") from None


def read_evaluations(folder: Path) -> list[Row]:
    """Return a run's rows of metrics, with its final evaluation if it has ended."""
    rows = read_rows(folder / "metrics.jsonl")
    if is_loop_folder(folder):
        return drop_repeated_steps(rows)
    if not rows or not (folder / "summary.json").exists():
        return rows
    final = parse_json((folder / "summary.json").read_bytes(), folder)
    if final.get("gradients") in (None, rows[-1].get("gradients")):
        # It may use more samples than the row of the same step, so it takes precedence.
        return [*rows[:-1], rows[-1] | final]
    return [*rows, final]


@forbid_code()
def build_topology(
    given: str | Table, n: int, seed: int, folder: Path | None = None
) -> Topology | None:
    """Return the topology that a file names, or None if it cannot be built without running code.

    For one from a user's Python file, the copy in the run's ``folder`` is used.
    """
    try:
        topology: Topology = make_part(TOPOLOGIES, given, n=n, seed=seed)
    except CodeForbidden:
        if folder is None:
            return None
        return build_topology({"name": SAVED, "path": folder / GRAPH}, n, seed)
    except ConfigError:
        return None
    return topology


@forbid_code()
def _is_asynchronous(settings: Table, final: Row) -> bool:
    if "mode" in settings:
        return bool(settings["mode"] == "asynchronous")
    try:
        return not make_part(ALGORITHMS, settings["algorithm"]).synchronous
    except ConfigError:  # a user's method, or one that is not installed here
        return "staleness_mean" in final  # which synchronous rounds do not record


def read_spec(part: Table) -> Spec:
    """Return the name and options of a part of a recorded experiment."""
    options = {key: value for key, value in part.items() if key not in ("name", "better")}
    name = part["name"].removeprefix(PYTHON_OBJECT_PREFIX)
    return Spec(name_stored_graph(part), {}) if name == SAVED else Spec(name, options)


def label_recorded_runs(runs: Sequence[RecordedRun]) -> None:
    """Reduce the runs' ``axes`` to the labels that distinguish them.

    Runs that differ only in their seed get equal axes. Other runs with the same method, topology,
    mode and clock get the axis "run", with their folder's name. That includes runs with a part that
    was made in Python, whose settings are not recorded.
    """
    for key in ("algorithm", "topology", *FACTORIES):
        specs = [spec if isinstance(spec := run.axes[key], Spec) else Spec("", {}) for run in runs]
        for run, text in zip(runs, label_specs(specs), strict=True):
            run.axes[key] = text
    for run in runs:
        run.axes["clock"] = "real" if run.has_real_clock else "simulated"
        if run.is_training_loop:
            settings = run.line["settings"]
            run.axes["clock"] = settings["clock"]
            run.axes["topology"] = settings.get("graph", "")
            if settings.get("balance", "none") != "none":
                run.axes["algorithm"] = f"{run.axes['algorithm']} with balance"
            if "spec" in settings["fleet"]:
                run.axes["fleet"] = shorten_labels([settings["fleet"]["spec"]])[0]
    for key in ("topology", "mode", "clock", "fleet", *FACTORIES):
        if len({run.axes.get(key, "") for run in runs}) == 1:
            for run in runs:
                run.axes.pop(key, None)
    names: dict[str, dict[str, str]] = {}  # label -> complete settings -> name of the first folder
    identities = _identify_settings(runs)
    labels = [label_setting(run.axes) for run in runs]
    for run, label, identity in zip(runs, labels, identities, strict=True):
        taken = names.setdefault(label, {})
        if identity not in taken:
            name = run.line["cell"]
            taken[identity] = str(run.folder) if name in taken.values() else name
    for run, label, identity in zip(runs, labels, identities, strict=True):
        if len(names[label]) > 1:
            run.axes["run"] = names[label][identity]


def _read_seed(settings: Table, final: Row) -> int:
    """Return a run's seed: a script's option of that name, its optimiser's, or its fleet's."""
    found = SEED_OPTION.search(settings.get("launch", {}).get("script", ""))
    if found is not None:
        return int(found[2])
    return int(settings["seed"] or (final.get("seed", 0) if TRAINING_LOOP in settings else 0))


def _identify_settings(runs: Sequence[RecordedRun]) -> list[str]:
    """Return texts that are equal for runs that are known to differ only in their seed."""
    identities = [_describe_setting(run) or str(run.folder) for run in runs]
    # Two launches with the same seeds may still differ, in a file that the script has read.
    seeds = [(run.seed, run.line["final"].get("seed")) for run in runs]
    counts = Counter(zip(identities, seeds, strict=True))
    repeated = {identity for (identity, _), count in counts.items() if count > 1}
    return [
        str(run.folder) if run.is_training_loop and identity in repeated else identity
        for run, identity in zip(runs, identities, strict=True)
    ]


def _describe_setting(run: RecordedRun) -> str | None:
    """Return a run's settings without its seed; None if its records do not have them all."""
    settings = run.line["settings"]
    if run.is_peer or (run.is_training_loop and "launch" not in settings):
        return None
    if run.is_training_loop:
        launch = settings["launch"] | {
            "script": SEED_OPTION.sub(r"\1", settings["launch"]["script"])
        }
        settings = settings | {"launch": launch, SPECTRAL_GAP: None}  # a graph may be random
    return describe_without_seed(settings)
