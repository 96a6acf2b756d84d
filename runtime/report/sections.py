"""Compute the numbers for each section of a report. The types here are the JSON that it embeds.

A *group* is the runs of one setting, one per seed. The key "s" is always a setting's index.
"""

import inspect
import math
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NotRequired, TypedDict

import numpy as np

from offbeat.core.names import number_repeats, shorten_labels
from offbeat.core.registry import Spec
from offbeat.runtime.api.scenes import MAX_ARRIVALS, MAX_NODES, GraphScene, describe_graph
from offbeat.runtime.api.seed_groups import LOCAL_STEPS_LABEL
from offbeat.runtime.api.trace_summary import Timeline, find_first_arrivals, summarize_timeline
from offbeat.runtime.experiment import metrics
from offbeat.runtime.report import recorded
from offbeat.runtime.report.collection import RunCollection
from offbeat.runtime.report.machines import MachineMark, MachineTable
from offbeat.runtime.report.race_verdict import RaceVerdict, describe_settings
from offbeat.runtime.report.recorded import RecordedRun
from offbeat.runtime.report.script_timeline import summarize_script_timeline
from offbeat.runtime.report.speedups import TIME
from offbeat.runtime.run.records import read_trace_chunks
from offbeat.runtime.studies import table as tables
from offbeat.runtime.studies.fits import FitFigure
from offbeat.runtime.studies.layout import Axis, Layout, Setting
from offbeat.runtime.studies.lines import Table, get_curve
from offbeat.runtime.studies.table import Row
from offbeat.topologies import TOPOLOGIES, Topology, saved
from offbeat.workers.fleet.availability import AVAILABILITY, Absences
from offbeat.workers.fleet.fleet import build_fleet

MAX_CURVE_VALUES = 400_000  # in all curves together; with more runs, each has fewer points
MIN_CURVE_POINTS = 20
MAX_CURVE_POINTS = 120
MAX_STALENESS_BINS = 400
MAX_TIMELINES = 12
MAX_GRAPHS = 12
PREFERRED_NODES = 16  # of a drawn graph, if there are several sizes

Group = Sequence[RecordedRun]
Values = list[float | None]  # None stands for a value that is missing or not finite


class Column(TypedDict):
    """How a metric is shown."""

    label: str
    unit: float  # values are divided by it
    better: str | None
    is_smoothed: NotRequired[bool]  # whether its curves are means over recent steps


class Measure(Column):
    """A column of the runs' rows by which settings are compared."""

    key: str


class Curves(TypedDict):
    """A setting's metrics against one x axis."""

    s: int
    x: str
    at: Values
    bands: dict[str, list[Values]]  # metric -> the median; with several seeds, also min and max
    same_as: NotRequired[str]  # another x axis whose bands apply, in which case these are empty
    only: NotRequired[str]  # an evaluated metric of a script, which has points of its own


class Reached(TypedDict):
    """A setting's median, minimum and maximum of a measure; None if most seeds have no value."""

    s: int
    key: str
    mid: float | None
    lo: float | None
    hi: float | None


class Histogram(TypedDict):
    """A setting's share of updates by staleness."""

    s: int
    x: list[int]  # the edges of the bins
    y: Values
    mean: float
    most: int


class SummaryTable(TypedDict):
    """Medians over seeds, with one row per setting."""

    columns: list[tuple[str, int]]  # the heading, and 1 if the column is numeric
    rows: list[list[object]]
    note: str


class TargetLevel(TypedDict):
    """A study's target."""

    metric: str
    level: float


class ReportData(TypedDict):
    """Everything that a report shows."""

    title: str
    answer: str  # which setting reaches the target first, or ends as well as DDP soonest
    fleet: str  # on which the methods of a race have run
    methods: SummaryTable | None  # the results and settings of a race to DDP's result
    about: str
    made: str
    live_s: float
    notes: list[str]
    warnings: list[str]
    configuration: list[tuple[str, str]]
    axes: list[Axis]
    settings: list[Setting]
    colour: int  # the index of the axis that colours stand for
    columns: dict[str, Column]
    x: list[str]  # the x axes that are shown at first
    x_choices: list[str]
    y: list[str]  # the metrics with a curve; the first is shown at first
    test_y: list[str]
    curves: list[Curves]
    target: TargetLevel | None
    measures: list[Measure]
    reached: list[Reached]
    staleness: list[Histogram]
    against: list[FitFigure]
    timelines: list[Timeline]
    timelines_of: int  # the number of runs with a trace
    graphs: list[GraphScene]
    table: SummaryTable
    machines: list[MachineTable]
    marks: list[MachineMark]


def describe_columns(collection: RunCollection, names: Sequence[str]) -> dict[str, Column]:
    """Return the label, unit and direction of the built-in metrics and of ``names``."""
    directions = collection.directions
    splits = collection.splits
    columns = {}
    for key in dict.fromkeys((*metrics.METRICS, *directions, *names)):
        metric = metrics.describe(key, splits)
        better = (
            metrics.get_direction(key, directions)
            if metrics.filter_targets([key], directions)
            else None
        )
        columns[key] = Column(label=metric.label, unit=metric.unit, better=better)
    for key in collection.smoothed_names & columns.keys():
        columns[key]["is_smoothed"] = True
    columns["step"]["label"] = collection.step_label
    columns["gradients"]["label"] = LOCAL_STEPS_LABEL
    return columns


def list_measures(
    collection: RunCollection, columns: Mapping[str, Column], with_curves: Sequence[str]
) -> list[Measure]:
    """Return what settings can be compared by: a tuning criterion, the time, and the rest."""
    judge = collection.judge
    # A metric that exists only at the end, such as a barrier, is what its study was made for.
    keys = [key for key in metrics.QUALITIES if key not in with_curves]
    has_final_only = any(key in run.row for key in keys for run in collection.runs)
    if judge.by is not None and judge.by in columns:
        keys.append(judge.by)
    runs = collection.runs
    if all(run.timeline_path for run in runs) and len({run.row["step"] for run in runs}) == 1:
        keys.append("time_s")  # of scripts that have taken the same steps
        columns = {**columns, "time_s": {**columns["time_s"], "better": metrics.LOWER}}
    measures = [
        Measure(key=key, **columns[key])
        for key in dict.fromkeys(keys)
        if any(key in run.row for run in collection.runs)
    ]
    for key, cost in tables.TO_TARGET.items() if judge.target is not None else ():
        label = f"{columns[cost]['label']} to the target"
        unit = columns[cost]["unit"]
        measures.append(Measure(key=key, label=label, unit=unit, better=metrics.LOWER))
    if collection.race is not None:
        label = "seconds of a whole run that ends as well as ddp"
        measures.append(Measure(key=TIME, label=label, unit=1, better=metrics.LOWER))
    judged = columns[judge.metric]
    label = f"{judged['label']}, mean of the last fifth"
    measures.append(Measure(key="floor", label=label, unit=1, better=judged["better"]))
    # A study that has no target shows first what it was made for.
    has_own_first = collection.has_default_target and bool(collection.studies)
    first = [judge.by, None if has_own_first and has_final_only else TIME]
    if collection.race is not None:
        first.reverse()
    return sorted(measures, key=lambda measure: [measure["key"] != key for key in first])


def summarize_measures(rows: Sequence[Sequence[Row]], measures: Sequence[Measure]) -> list[Reached]:
    """Return each measure's range over the rows of each setting."""
    summaries = []
    for index, seeds in enumerate(rows):
        for measure in measures:
            key = measure["key"]
            summary = Reached(s=index, key=key, mid=None, lo=None, hi=None)
            middle = tables.median([row.get(key) for row in seeds], measure["better"])
            if middle is not None:
                known = [row[key] for row in seeds if row.get(key) is not None]
                summary["mid"] = middle / measure["unit"]
                summary["lo"] = min(known) / measure["unit"]
                summary["hi"] = max(known) / measure["unit"]
            summaries.append(summary)
    return summaries


def round_values(values: Iterable[float | None]) -> Values:
    """Round to five significant digits, and replace values that are not finite by None."""
    return [float(f"{v:.5g}") if v is not None and math.isfinite(v) else None for v in values]


def summarize_curves(
    groups: Sequence[Group],
    x_keys: Sequence[str],
    y_keys: Sequence[str],
    columns: Mapping[str, Column],
) -> list[Curves]:
    """Return each setting's curves against each x axis, over the range that all its seeds cover."""
    lines = sum(3 if len(group) > 1 else 1 for group in groups) * len(x_keys) * len(y_keys)
    points = min(MAX_CURVE_POINTS, max(MIN_CURVE_POINTS, MAX_CURVE_VALUES // max(lines, 1)))
    summaries = []
    for index, group in enumerate(groups):
        main = [run.line["curve"] for run in group]
        evaluated = [
            y for y in y_keys if any(y in run.line.get("evaluations", ()) for run in group)
        ]
        main_keys = [y for y in y_keys if y not in evaluated]
        summaries += _summarize_setting(index, main, x_keys, main_keys, columns, points)
        for y in evaluated:
            curves = [get_curve(run.line, y) for run in group]
            for summary in _summarize_setting(index, curves, x_keys, [y], columns, points):
                summary["only"] = y
                summaries.append(summary)
    return summaries


def _summarize_setting(
    index: int,
    all_curves: Sequence[Table],
    x_keys: Sequence[str],
    y_keys: Sequence[str],
    columns: Mapping[str, Column],
    points: int,
) -> list[Curves]:
    summaries, step_bands = [], None
    for x in x_keys:
        curves = [curve for curve in all_curves if curve.get(x)]
        if not curves:
            continue
        if all(len(curve[x]) == 1 for curve in curves):  # the seeds may end at different times
            curves = [curve | {x: [np.median([one[x][0] for one in curves])]} for curve in curves]
        start = max(curve[x][0] for curve in curves)
        end = min(curve[x][-1] for curve in curves)
        grid = np.array(curves[0][x], float)
        grid = grid[(start <= grid) & (grid <= end)]
        grid = grid[_thin_out(len(grid), points)]
        bands = {}
        for y in y_keys:
            seeds = [np.interp(grid, c[x], np.array(c[y], float)) for c in curves if y in c]
            if seeds:
                reductions = (np.median, np.min, np.max) if len(seeds) > 1 else (np.median,)
                bands[y] = [round_values(reduce(seeds, axis=0)) for reduce in reductions]
        at = round_values(grid / columns[x]["unit"])
        if x == "step":
            step_bands = bands
        if x in ("gradients", "epoch") and bands == step_bands:  # usually so; it saves space
            summaries.append(Curves(s=index, x=x, at=at, bands={}, same_as="step"))
        else:
            summaries.append(Curves(s=index, x=x, at=at, bands=bands))
    return summaries


def _thin_out(length: int, points: int) -> list[int]:
    """Return about ``points`` indices: half evenly spaced, and half denser near the start."""
    if length <= points:
        return list(range(length))
    even = np.linspace(0, length - 1, points // 2)
    early = np.geomspace(1, length, points // 2) - 1
    return sorted({int(index) for index in np.round(np.concatenate([even, early]))})


def summarize_staleness(groups: Sequence[Group]) -> list[Histogram]:
    """Return a histogram over all seeds, for each setting that has stale updates."""
    histograms = []
    for index, group in enumerate(groups):
        seeds = [run.line["histogram"] for run in group if len(run.line["histogram"]) > 1]
        if not seeds:
            continue
        length = max(map(len, seeds))
        width = math.ceil(length / MAX_STALENESS_BINS)
        counts = np.zeros(math.ceil(length / width) * width)
        for seed_counts in seeds:
            counts[: len(seed_counts)] += seed_counts
        shares = counts.reshape(-1, width).mean(axis=1) / counts.sum()
        histogram = Histogram(
            s=index,
            x=[*range(0, length, width), length],
            y=round_values([*shares, 0.0]),
            mean=float(counts @ np.arange(len(counts)) / counts.sum()),
            most=length - 1,
        )
        histograms.append(histogram)
    return histograms


def name_runs(runs: Sequence[RecordedRun], layout: Layout) -> list[str]:
    """Return each run's name: that of its setting in the legends, and its seed if that varies."""
    names = [""] * len(runs)
    for setting, members in zip(layout.settings, layout.members, strict=True):
        for index in members:
            seed = f", seed {runs[index].seed}" if len(members) > 1 else ""
            names[index] = setting["short"] + seed
    return names


def list_run_colours(names: Sequence[str], layout: Layout) -> dict[str, int]:
    """Return the colour of each run's setting by the run's name; none if all have one setting."""
    pairs = zip(layout.settings, layout.members, strict=True)
    colours = {names[index]: setting["colour"] for setting, members in pairs for index in members}
    return colours if len(layout.settings) > 1 else {}


def summarize_timelines(
    runs: Sequence[RecordedRun], names: Sequence[str], colours: Mapping[str, int]
) -> list[Timeline]:
    """Return the timelines of the first runs that have a trace."""
    timelines: list[Timeline] = []
    for run, name in zip(runs, names, strict=True):
        if len(timelines) < MAX_TIMELINES and (timeline := _read_timeline(run)) is not None:
            timeline["name"] = name
            if name in colours:
                timeline["colour"] = colours[name]
            timelines.append(timeline)
    return timelines


def _read_timeline(run: RecordedRun) -> Timeline | None:
    if run.timeline_path is not None:
        workers = run.line["settings"]["fleet"]["workers"]
        return summarize_script_timeline(run.timeline_path, workers)
    if run.folder is None or run.trace_path is None:
        return None
    # A study's own settings may leave the number of workers open.
    fleet = recorded.read_settings(run.folder)["fleet"]
    chunks = partial(read_trace_chunks, run.trace_path)
    return summarize_timeline(
        chunks,
        fleet["workers"],
        run.is_gossip,
        run.row.get("busy"),
        _read_absences(fleet, run.seed),
    )


def _read_absences(fleet: Mapping[str, Any], seed: int) -> Absences:
    """Return a stored fleet's outages. Those of custom models are left out, to run no user code."""
    availability = fleet.get("availability", "")
    names = re.findall(r"(?:^|\+)\s*([A-Za-z][\w-]*)", availability)
    is_builtin = ":" not in availability and all(name in AVAILABILITY for name in names)
    table = {"workers": fleet["workers"], "outages": fleet.get("outages", [])}
    return build_fleet(table | {"availability": availability if is_builtin else ""}).absences(seed)


def describe_graphs(runs: Sequence[RecordedRun]) -> list[GraphScene]:
    """Return a scene per topology, or per run if its nodes' losses were recorded.

    If there are too many, different families of graphs come before further sizes of one family.
    """
    gossip_runs = [run for run in runs if run.is_gossip]
    gossip_runs.sort(key=lambda run: abs(run.line["topology"]["n"] - PREFERRED_NODES))
    candidates: dict[tuple[str, str], tuple[int, Topology, RecordedRun]] = {}
    family_sizes: Counter[str] = Counter()
    for run in gossip_runs:
        given = run.line["settings"].get("topology")
        n = run.line["topology"]["n"]
        if given is None or n > MAX_NODES:  # a method that only all-reduces has none
            continue
        topology = recorded.build_topology(given, n, run.seed, run.folder)
        if topology is None or (spec := topology.spec) is None:
            continue
        if spec.name == saved.SAVED:
            name, identity = saved.name_topology(topology), saved.digest(topology)
        else:
            identity = _drop_defaults(spec)
            (name,) = shorten_labels([identity])
        name = run.graph_name or name
        if _records_nodes(run):
            setting = tables.label_setting(run.axes)
            name = setting if name in setting else f"{setting}: {name}"
        if (name, identity) not in candidates:
            family_sizes[spec.name] += 1
            candidates[name, identity] = family_sizes[spec.name], topology, run
    scenes: list[GraphScene] = []
    ranked = sorted(candidates, key=lambda key: candidates[key][0])
    for key, name in zip(ranked, number_repeats(name for name, _ in ranked), strict=True):
        _, topology, run = candidates[key]
        scene = _describe_run_graph(name, topology, run)
        if scene is not None:
            scenes.append(scene)
        if len(scenes) == MAX_GRAPHS:
            break
    return scenes


def _records_nodes(run: RecordedRun) -> bool:
    return run.folder is not None and bool(run.line["settings"].get("record", {}).get("nodes"))


def _describe_run_graph(name: str, topology: Topology, run: RecordedRun) -> GraphScene | None:
    evaluations = []
    if run.folder is not None and _records_nodes(run):
        rows = recorded.read_rows(run.folder / "metrics.jsonl")
        evaluations = [row for row in rows if "node_loss" in row]
    trace = None
    if run.line.get("asynchronous") and run.trace_path is not None:
        trace = find_first_arrivals(read_trace_chunks(run.trace_path), MAX_ARRIVALS)
    return describe_graph(topology, evaluations, trace, name)


def _drop_defaults(spec: Spec) -> str:
    """Return a topology's spec string without the options that have their default value."""
    parameters = inspect.signature(TOPOLOGIES[spec.name]).parameters
    options = {
        key: value
        for key, value in spec.options.items()
        if key not in parameters or value != parameters[key].default
    }
    return str(Spec(spec.name, options))


def build_race_table(verdict: RaceVerdict | None) -> SummaryTable | None:
    """Return the table of a race with each method's settings; None unless it is decided."""
    if verdict is None or not verdict.is_decided:
        return None
    headings, rows, text_columns = verdict.tabulate()
    columns = [(heading, int(index >= text_columns)) for index, heading in enumerate(headings)]
    settings = map(describe_settings, verdict.sort_entrants())
    return SummaryTable(
        columns=[*columns, ("settings", 0)],
        rows=[[*row, text] for row, text in zip(rows, settings, strict=True)],
        note="",
    )


def build_summary_table(
    collection: RunCollection, layout: Layout, groups: Sequence[Group]
) -> SummaryTable:
    """Return the final results, as medians over each setting's seeds, failed ones included."""
    runs = collection.runs
    judge = collection.judge
    splits = collection.splits
    tuned, directions = collection.tuned_keys, collection.directions
    finals = tables.final_columns(run.line for run in runs)
    candidates = dict.fromkeys(
        (judge.by or "gap", "gap", *tables.TO_TARGET, tables.SPEEDUP, "floor", *finals)
    )
    keys = [key for key in candidates if any(key in run.row for run in runs)]
    labels = tables.label_derived_columns(judge.metric, splits) | {"step": collection.step_label}
    columns = [(axis["label"], 0) for axis in layout.axes]
    columns += [(key, 1) for key in (*tuned, "seeds")]
    columns += [(labels.get(key) or metrics.describe(key, splits).column, 1) for key in keys]
    marks = [tables.describe_status([run.row for run in group]) for group in groups]
    if any(marks):
        columns.append(("status", 0))
    rows = []
    for group, mark in zip(groups, marks, strict=True):
        row = [group[0].axes.get(axis["key"], "") for axis in layout.axes]
        row += [group[0].row.get(key) for key in tuned]
        row.append(len(group))
        for key in keys:
            better = tables.find_column_direction(key, judge.metric, directions)
            median = tables.median([run.row.get(key) for run in group], better)
            unit = 1e6 if key.startswith("bytes") else 1
            row += round_values([None if median is None else median / unit])
        if any(marks):
            row.append(mark)
        rows.append(row)
    note = (
        "Medians over the seeds, at the end of the runs."
        if sum(map(len, groups)) > len(groups)
        else ""
    )
    return SummaryTable(columns=columns, rows=rows, note=note)
