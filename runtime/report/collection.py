"""The runs of several run folders and studies, gathered for a report, a figure or a table."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.imports import forbid_code
from offbeat.runtime.api.seed_groups import Comparison, SeedGroup, name_steps
from offbeat.runtime.experiment.divergence import DIVERGING
from offbeat.runtime.report import recorded
from offbeat.runtime.report.prediction import describe_predictions
from offbeat.runtime.report.race_verdict import RaceVerdict
from offbeat.runtime.report.recorded import RecordedRun
from offbeat.runtime.report.speedups import TIME, add_speedups
from offbeat.runtime.report.targets import choose_target
from offbeat.runtime.run.loop_evaluations import EVALUATION_SHARE, describe_evaluation_share
from offbeat.runtime.studies import table as tables
from offbeat.runtime.studies.judge import Judge
from offbeat.runtime.studies.labels import is_stored_graph, locate_graph
from offbeat.runtime.studies.layout import Layout
from offbeat.runtime.studies.lines import Done, get_curve, list_curve_names
from offbeat.runtime.studies.race import Race
from offbeat.runtime.studies.script_checks import list_caveats
from offbeat.runtime.studies.script_metrics import choose_script_metric, fail_without_metric
from offbeat.runtime.studies.stored import FILE, FOLDERS, describe_corrected_cells
from offbeat.runtime.studies.study import Study, open_study
from offbeat.runtime.studies.study_table import LABEL
from offbeat.runtime.studies.tuning import describe_tuning, warn_of_edges

MAX_NAMED_RUNS = 8  # in one warning


@dataclass
class RunCollection:
    """Runs, the studies that they belong to, and what their reader should know.

    Args:
        runs: The runs that have results.
        failed: The cells of studies that ended with an error.
        studies: The studies.
        notes: How each study was tuned, and how well simulated runs predicted real ones.
        warnings: Missing, failed and diverging runs, and tuning grids that were too narrow.
        graph_keys: The axes of labels that name the graph.
        target: The target that replaces those of the studies, if any.
        has_default_target: Whether nobody has given that target.
        caveats: Why the runs of a script may be less comparable than they seem.
        race: The verdict of a race to DDP's result, if that is the only study and has no target.
    """

    runs: list[RecordedRun] = field(default_factory=list)
    failed: list[RecordedRun] = field(default_factory=list)
    studies: list[Study] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    graph_keys: list[str] = field(default_factory=list)
    target: tables.Target | None = None
    has_default_target: bool = False
    caveats: list[str] = field(default_factory=list)
    race: RaceVerdict | None = None

    def add_study(self, study: Study, done: Done, folder: Path, named: bool = False) -> None:
        """Add the finished cells of a study's table. With ``named``, its name becomes an axis."""
        missing, wanted = study.plan(done)
        runs: list[RecordedRun] = []
        failed: list[RecordedRun] = []
        tuned: list[tables.Row] = []
        hidden = study.labelled_keys
        labels = study.read_labels(folder)
        self.graph_keys += labels.graph_keys
        for cell in wanted:
            if cell.key not in done:
                continue
            line = study.get_result(cell, done)
            line = line | {"settings": line.get("recorded", line["settings"])}
            if is_stored_graph(graph := line["settings"].get("topology")):
                settings = line["settings"] | {"topology": locate_graph(graph, folder)}
                line = line | {"settings": settings}
            axes: dict[str, object] = {"study": study.name} if named else {}
            for key, value in cell.axes.items():
                if key not in hidden:
                    axes[key] = labels.get(key, value)
            row = tables.build_row(line, study.target, study.judge.metric)
            for key in study.tuned_keys:
                row[key] = axes.pop(key, None)  # a tuned value is a result, not a setting
            run_folder = folder / FOLDERS / Path(line["cell"]).name
            run = RecordedRun(
                axes, cell.seed, line, row, run_folder if run_folder.exists() else None
            )
            run.given = {key: tables.format_axis_value(key, one) for key, one in cell.axes.items()}
            if is_stored_graph(graph) and "topology" in axes:
                run.graph_name = str(axes["topology"])
            else:
                run.graph_name = " · ".join(str(axes[key]) for key in labels.graph_keys)
            (failed if row["error"] else runs).append(run)
            if not row["error"]:
                tuned.append({**cell.axes, **axes})
        if study.script is not None:
            self.graph_keys += _find_graph_axes(runs)
            self.caveats += list_caveats([run.line for run in runs], study.script.stop_s)
        if study.race is not None and not named:
            self.race = RaceVerdict(study, study.race)
            if self.race.is_decided:
                _add_race_times(study.race, runs)
        self.runs += runs
        self.failed += failed
        self.studies.append(study)
        self.notes += sorted(study.notes)
        if runs and (tuning := describe_tuning(study, self.splits, self.directions)):
            self.notes.append(f"{study.name}: {tuning}" if named else tuning)
        self.warnings += warn_of_edges(study, tuned)
        if missing:
            self.warnings.append(f"{len(missing):,} runs of {study.name} have not finished yet.")
        self.warnings += describe_corrected_cells(done)
        if failed and self.race is None:  # which names each method's failure
            first = f"{tables.label_setting(failed[0].axes)}, seed {failed[0].seed}"
            error = failed[0].row["error"]
            self.warnings.append(f"{len(failed)} cells failed. The first is {first}: {error}")

    def set_target(self, target: tables.Target) -> None:
        """Compare the runs by this target, or raise ConfigError if some lack its metric.

        The run of a script that has ended before it could record the metric counts as failed.
        """
        self.target, self.race = target, None
        is_recorded = any(target.metric in list_curve_names(run.line) for run in self.runs)
        for run in self.runs:
            if is_recorded:
                run.line = fail_without_metric(run.line, target.metric)
            if target.better is not None:
                directions = run.line.get("better", {}) | {target.metric: target.better}
                run.line = run.line | {"better": directions}
            kept = {key: one for key, one in run.row.items() if key not in tables.TO_TARGET}
            run.row = kept | tables.build_row(run.line, target)
        self.failed += [run for run in self.runs if run.row["error"]]
        self.runs = [run for run in self.runs if not run.row["error"]]

    def set_default_target(self) -> None:
        """If there is no target, use the best value that all runs which learn have reached."""
        if self.race is not None:  # it compares whole runs
            return
        metric, lines = self.main_metric, [run.line for run in self.runs]
        if self.judge.target is None and (target := choose_target(lines, metric)) is not None:
            self.set_target(target)
            self.has_default_target = True

    @property
    def splits(self) -> dict[str, str]:
        """The data that each metric is measured on."""
        return tables.collect_splits(run.line for run in self.runs)

    @property
    def directions(self) -> dict[str, str]:
        """Whether each of the tasks' custom metrics is better "lower" or "higher"."""
        return {key: way for run in self.runs for key, way in run.line.get("better", {}).items()}

    @property
    def judge(self) -> Judge:
        """The given target or that of the first study with one, and the first tuning criterion."""
        given = (self.target, *(study.target for study in self.studies))
        targets = [target for target in given if target is not None]
        criteria = [study.judge.by for study in self.studies if study.judge.by is not None]
        metric = next((study.tuned_metric for study in self.studies if study.tuned_metric), "loss")
        if self.race is not None:
            metric = self.race.race.metric or metric
        return Judge(targets[0] if targets else None, criteria[0] if criteria else None, metric)

    @property
    def main_metric(self) -> str:
        """The metric to plot first: the one tuned by if it has a curve, or else the judged one."""
        judge = self.judge
        is_curve = self.runs and all(judge.by in list_curve_names(run.line) for run in self.runs)
        if judge.by and is_curve and judge.by not in tables.REACHED.values():
            return judge.by
        if self.race is not None and self.race.race.metric:
            return judge.metric
        if judge.target is None and self.runs and all(run.is_training_loop for run in self.runs):
            return choose_script_metric([run.line for run in self.runs]) or judge.metric
        return judge.metric

    @property
    def smoothed_names(self) -> set[str]:
        """The metrics of which some curve is a mean over recent steps."""
        return {name for run in self.runs for name in run.smoothed_names}

    @property
    def tuned_keys(self) -> list[str]:
        """The keys that some study tuned."""
        return list(dict.fromkeys(key for study in self.studies for key in study.tuned_keys))

    @property
    def step_label(self) -> str:
        """What a step of these runs is called."""
        if any(run.is_training_loop for run in self.runs):
            return "steps"
        return name_steps(run.is_gossip for run in self.runs)

    def compare(self, where: Mapping[str, object] | None = None) -> Comparison:
        """Group the runs by setting.

        Args:
            where: Keeps only the settings with these values, as ``{"topology": "ring"}``. A list
                allows several values, and a name also matches a spec string with arguments.

        Raises:
            ConfigError: ``where`` names a key that is not varied, or matches no run.
        """
        add_speedups(self.runs)
        runs = self.runs + self.failed
        for key, wanted in (where or {}).items():
            runs = _select(runs, key, wanted)
        layout = Layout([run.axes for run in runs])
        groups = []
        for setting, members in zip(layout.settings, layout.members, strict=True):
            first = runs[members[0]]
            columns = {axis["label"]: first.axes.get(axis["key"], "") for axis in layout.axes}
            columns |= {key: first.row.get(key, "") for key in self.tuned_keys}
            group = SeedGroup(setting["short"], columns, style=(setting["colour"], setting["dash"]))
            for run in (runs[index] for index in members):
                if run.row["error"]:
                    group.failed += 1
                else:
                    group.curves.append(run.line["curve"])
                    group.rows.append(run.line["final"] | run.row)
            lines = [runs[index].line for index in members if not runs[index].row["error"]]
            for name in {name for line in lines for name in line.get("evaluations", ())}:
                group.other_curves[name] = [get_curve(line, name) for line in lines]
            groups.append(group)
        judge = self.judge
        reached = ("steps_to_target", "seconds_to_target", "bytes_to_target")
        return Comparison(
            groups=groups,
            splits=self.splits,
            better=self.directions,
            step_label=self.step_label,
            metric=self.main_metric,
            labels=tables.label_derived_columns(judge.metric, self.splits),
            columns=[*(judge.columns if self.tuned_keys else ()), *reached, judge.metric],
            smoothed=self.smoothed_names,
            target=None if self.target is None else (self.target.metric, self.target.level),
        )


def _add_race_times(race: Race, runs: Sequence[RecordedRun]) -> None:
    """Count a whole run as the time to the target, if its method ends as well as DDP."""
    good = [entrant for entrant in race.entrants if race.ends_well(entrant)]
    cells = {line["cell"] for entrant in good for line in entrant.lines.values()}
    for run in runs:
        run.row[TIME] = run.row["time_s"] if run.row["cell"] in cells else None


def _find_graph_axes(runs: Sequence[RecordedRun]) -> list[str]:
    """Return the axes of a script's study that change its graph when no other axis changes."""
    found = []
    for key in dict.fromkeys(key for run in runs for key in run.axes):
        graphs: dict[str, set[str]] = {}
        for run in runs:
            if graph := run.line["settings"].get("graph"):
                others = {other: one for other, one in run.axes.items() if other != key}
                graphs.setdefault(repr(others), set()).add(graph)
        if any(len(names) > 1 for names in graphs.values()):
            found.append(key)
    return found


def _select(runs: Sequence[RecordedRun], key: str, wanted: object) -> list[RecordedRun]:
    """Return the runs whose axis ``key`` has the wanted value, or one of a list of them."""
    keys = dict.fromkeys(name for run in runs for name in run.axes)
    if key not in keys and LABEL + key in keys:  # tables show a label without its prefix
        key = LABEL + key
    if key not in keys:
        raise ConfigError(f'where: "{key}" is not a varied setting{suggest_name(key, keys)}')
    present = list(dict.fromkeys(run.axes.get(key, "") for run in runs))
    kept = []
    for one in wanted if isinstance(wanted, list | tuple) else [wanted]:
        matches = [value for value in present if _matches(value, one)]
        matches += [run.axes.get(key) for run in runs if _matches(run.given.get(key, ""), one)]
        if any(run.graph_name == one for run in runs) and one in present:
            matches = [one]  # and not "office north" as well as "office"
        if not matches:
            values = ", ".join(map(str, present))
            raise ConfigError(f"where: no run has {key} = {one}. The values are {values}.")
        kept += matches
    return [run for run in runs if run.axes.get(key, "") in kept]


def _matches(value: object, wanted: object) -> bool:
    try:
        return float(str(value)) == float(str(wanted))
    except ValueError:
        text = str(value).lower()
        return str(wanted).lower() in (text, text.partition("(")[0].partition(" ")[0])


@forbid_code()
def collect_runs(folders: Sequence[Path], target: tables.Target | None = None) -> RunCollection:
    """Read runs, comparisons and studies, without executing any of their code.

    A ``target`` replaces those of the studies.

    Raises:
        ConfigError: A folder is none of these, nothing has been recorded yet, or a run lacks the
            target's metric.
        StorageError: A file is damaged.
    """
    collection = RunCollection()
    single_runs: list[RecordedRun] = []
    for folder in folders:
        if not folder.is_file() and (folder / FILE).exists():
            study, done = open_study(folder)
            collection.add_study(study, done, folder, named=len(folders) > 1)
        else:
            single_runs += recorded.read_runs(folder)
    recorded.label_recorded_runs(single_runs)
    collection.runs += single_runs
    if target is not None:
        collection.set_target(target)
    collection.notes += describe_predictions(single_runs)
    collection.notes += describe_stand_ins(collection.runs)
    collection.notes += _describe_evaluation_shares(collection.runs)
    diverging = [run for run in collection.runs if run.row[DIVERGING]]
    if diverging:
        names = _list_names(diverging)
        collection.warnings.append(
            f"Marked as {DIVERGING}, with a loss far above its start: {names}."
        )
    endings = (recorded.UNFINISHED, "interrupted", "failed")
    unfinished = [run for run in single_runs if run.row["reason"] in endings]
    if unfinished:
        names = _list_names(unfinished)
        collection.warnings.append(f"Not finished, and shown as far as recorded: {names}.")
    if not collection.runs and not collection.warnings:
        raise ConfigError(f"{folders[0]}: nothing has been recorded yet")
    return collection


def _list_names(runs: Sequence[RecordedRun]) -> str:
    names = list(dict.fromkeys(tables.label_setting(run.axes) for run in runs))
    return ", ".join(names[:MAX_NAMED_RUNS]) + (", ..." if len(names) > MAX_NAMED_RUNS else "")


def _read_stand_in_size(fleet: object) -> str:
    """Return the ``parameters`` of a fleet, which a study keeps as it was given; else "".

    >>> [_read_stand_in_size(one) for one in (4, "4 parameters=1B", {"parameters": 2000})]
    ['', '1B', '2,000']
    """
    if isinstance(fleet, str):
        found = re.search(r"\bparameters=(\S+)", fleet)
        return found[1] if found else ""
    size = fleet.get("parameters") if isinstance(fleet, dict) else None
    return f"{size:,}" if isinstance(size, int) else str(size or "")


def _describe_evaluation_shares(runs: Sequence[RecordedRun]) -> list[str]:
    """Return a note for each setting whose evaluations took time, from its seed with the most."""
    finals: dict[str, list[dict[str, float]]] = {}
    for run in runs:
        finals.setdefault(tables.label_setting(run.axes), []).append(run.line.get("final") or {})
    notes = []
    for name, own in finals.items():
        costliest = max(own, key=lambda final: final.get(EVALUATION_SHARE) or 0.0)
        if text := describe_evaluation_share(costliest):
            notes.append(f"{name}: {text}" if len(finals) > 1 else text)
    return notes


def describe_stand_ins(runs: Sequence[RecordedRun]) -> list[str]:
    """Return a note for each size of a model for which a smaller one has stood in."""
    sizes = {_read_stand_in_size(run.line["settings"].get("fleet")) for run in runs}
    return [
        f"With parameters={size}, the times are those of a model of that size, but the loss is "
        "that of the small model that has stood in for it."
        for size in sorted(sizes - {""})
    ]
