"""Reports: everything that a run or a study has to show, as one page that needs nothing else.

``data`` gathers it as plain values; ``page`` puts them into the page that draws them.
"""

import html
import inspect
import json
import math
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError, StorageError, forbid_code
from offbeat.core.registry import Spec
from offbeat.runtime.api.plots import choose_line_styles
from offbeat.runtime.api.scenes import ARRIVALS, describe_graph
from offbeat.runtime.api.trace_summary import find_first_arrivals, summarize_timeline
from offbeat.runtime.experiment.divergence import DIVERGING, mark_diverging
from offbeat.runtime.experiment.metrics import (
    COSTS,
    LOWER,
    METRICS,
    QUALITIES,
    TEST_METRICS,
    better,
    describe,
    directed,
    is_final_only,
)
from offbeat.runtime.report import recorded
from offbeat.runtime.report.recorded import RecordedRun, build_topology
from offbeat.runtime.run.checkpoint import write_whole
from offbeat.runtime.run.records import read_trace_chunks
from offbeat.runtime.studies import judge
from offbeat.runtime.studies import study as studies
from offbeat.runtime.studies import table as tables
from offbeat.runtime.studies.cell import VERSION
from offbeat.runtime.studies.fits import MAX_LINES, build_fit_figures
from offbeat.runtime.studies.stored import describe_corrected_cells
from offbeat.topologies import TOPOLOGIES
from offbeat.topologies.saved import SAVED

HERE = Path(__file__).parent
NUMBERS = 400_000  # of all curves; with more runs, fewer points of each
FEWEST, MOST = 20, 120  # points of a curve
BINS = 400  # of a staleness histogram
MOST_TIMELINES, MOST_GRAPHS = 12, 12
LIKED = 16  # nodes of a graph that is drawn, if there is a choice
MOST_NAMES = 8  # colours
ACROSS = ("step", "time_s", "bytes", "epsilon")


def write(folders: Sequence[Path], path: Path, *, figures: bool = False) -> Path:
    """Write the page about ``folders`` (runs, comparisons, studies) to ``path``.

    Args:
        folders: what it is about.
        path: of the page.
        figures: also write a PNG and an SVG of every figure, into ``path``-figures.

    Raises:
        ConfigError: a folder is none of these; StorageError.
    """
    content = collect_data(folders)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        write_whole(path, render_page(content).encode())
    except OSError as error:
        raise StorageError(f"{path}: cannot be written ({error.strerror})") from None
    if figures:
        from offbeat.runtime.report.figures import draw

        draw(content, path.with_name(f"{path.stem}-figures"))
    return path


def render_page(content: dict[str, Any]) -> str:
    """The page that shows ``content``."""
    text = (HERE / "report.html").read_text()
    parts = {
        "title": html.escape(content["title"]),
        "css": (HERE / "report.css").read_text(),
        "js": (HERE / "plotly.js").read_text() + (HERE / "report.js").read_text(),
        "data": encode(content),
    }
    before, *pieces = text.split("{{")
    for piece in pieces:  # not one replacement after the other: what is put in stays as it is
        name, _, after = piece.partition("}}")
        before += parts[name] + after
    return before


def encode(content: dict[str, Any]) -> str:
    """As JSON that no script tag ends early."""
    return json.dumps(content, separators=(",", ":"), allow_nan=False).replace("<", "\\u003c")


@forbid_code()
def collect_data(folders: Sequence[Path], live_s: float = 0.0) -> dict[str, Any]:
    """What the page shows; with ``live_s``, it asks for newer data every so many seconds."""
    runs, notes, there = _gathered(folders)
    target = next((study.target for study in there if study.target is not None), None)
    tuned = [key for study in there if study.tune for key in study.tune.grid]
    bounds = [study.bound for study in there if study.bound is not None]
    kinds = {"server steps" if run.line["topology"] is None else "rounds" for run in runs}
    steps = kinds.pop() if len(kinds) == 1 else "steps"
    axes, settings, members = _settings(runs)
    colour = _colour(axes)
    judged = judge.Judge(target)
    own = {key: way for run in runs for key, way in run.line.get("better", {}).items()}
    groups: dict[int, list[RecordedRun]] = {}
    for run, setting in zip(runs, members, strict=True):
        groups.setdefault(setting, []).append(run)
    table = {setting: [run.row for run in mine] for setting, mine in groups.items()}
    marks = {setting: judged.mark(mine, own) for setting, mine in table.items()}
    _first_filters(axes, settings, colour, marks)
    _style(axes, settings, colour)
    present = dict.fromkeys(key for run in runs for key in run.line["curve"])
    splits = tables.collect_splits(run.line for run in runs)
    columns = _columns(steps, [judged.metric, *present], own, splits)
    falls = columns[judged.metric]["label"] if judged.better("floor", own) == LOWER else None
    ends = [key for key in QUALITIES if key not in present and any(key in r.row for r in runs)]
    # What only the end of a run has, as of [between], is what a study was made for.
    measures = [{"key": key, **columns[key]} for key in ends] + _measures(judged, columns, own)
    across = [key for key in ACROSS if key in present]
    metrics = dict.fromkeys((judged.metric, *QUALITIES, *present))
    up = [key for key in metrics if key not in COSTS and _has_curve(runs, key)]
    tested = [key for key in TEST_METRICS if key in up[1:]]
    return {
        "title": ", ".join(folder.resolve().name for folder in folders),
        "about": " ".join(filter(None, (study.about for study in there))),
        "made": f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC, offbeat {VERSION}, {len(runs):,} runs",
        "live_s": live_s,
        "notes": notes,
        "axes": axes,
        "settings": settings,
        "colour": colour,
        "columns": columns,
        "x": across,
        "y": up,
        "test_y": tested,
        "curves": _curves(groups, across, up, columns),
        "reached": _reached(table, measures),
        "target": None if target is None else {"metric": target.metric, "level": target.level},
        "measures": measures,
        "staleness": _staleness(runs, members),
        "against": build_fit_figures(table, axes, settings, colour, falls, bounds),
        "timelines": _timelines(runs),
        "timelines_of": sum(_traced(run) for run in runs),
        "graphs": _graphs(runs),
        "table": _table(groups, axes, tuned, steps, judged.metric, splits),
    }


# -- What there is -----------------------------------------------------------------------------


def _gathered(folders: Sequence[Path]) -> tuple[list[RecordedRun], list[str], list[studies.Study]]:
    """All runs, what is to be said of them, and the studies that they are of."""
    runs: list[RecordedRun] = []
    records: list[RecordedRun] = []
    notes: list[str] = []
    there = []
    for folder in folders:
        if not folder.is_file() and (folder / studies.FILE).exists():
            study, mine, failed = _study(folder, len(folders) > 1)
            runs += mine
            notes += failed
            there.append(study)
        else:
            records += recorded.read_runs(folder)
    recorded.label_recorded_runs(records)
    runs += records
    if diverging := list(
        dict.fromkeys(tables.label_setting(r.axes) for r in runs if r.row[DIVERGING])
    ):
        names = ", ".join(diverging[:MOST_NAMES]) + (", ..." if diverging[MOST_NAMES:] else "")
        notes.append(f"Marked as {DIVERGING}, with a loss far above its start: {names}.")
    if not runs and not notes:
        raise ConfigError(f"{folders[0]}: nothing has been recorded yet")
    return runs, notes, there


def _study(folder: Path, several: bool) -> tuple[studies.Study, list[RecordedRun], list[str]]:
    study, done = studies.open_study(folder)
    missing, wanted = study.plan(done)
    runs, failed = [], []
    for cell in wanted:
        if (line := done.get(cell.key)) is None:
            continue
        axes = {key: tables.format_axis_value(key, value) for key, value in cell.axes.items()}
        if several:
            axes = {"study": study.name, **axes}
        row = tables.build_row(line, study.target)
        for key in study.tune.grid if study.tune else ():
            row[key] = axes.pop(key)
        if row["error"]:
            failed.append(f"{tables.label_setting(axes)}, seed {cell.seed}: {row['error']}")
            continue
        kept = folder / studies.FOLDERS / Path(line["cell"]).name
        runs.append(RecordedRun(axes, cell.seed, line, row, kept if kept.exists() else None))
    notes = [f"{len(missing):,} runs of {study.name} are still to be done."] if missing else []
    notes += describe_corrected_cells(done)
    if failed:
        notes.append(f"{len(failed)} cells failed. The first: {failed[0]}")
    return study, runs, notes


# -- Settings ------------------------------------------------------------------------------------


def _settings(
    runs: Sequence[RecordedRun],
) -> tuple[list[dict[str, Any]], list[dict[str, Any]], list[int]]:
    """The axes, the settings (what is one but for the seed), and each run's setting."""
    keys = list(dict.fromkeys(key for run in runs for key in run.axes))
    values = {key: list(dict.fromkeys(str(r.axes.get(key, "")) for r in runs)) for key in keys}
    axes = [
        {
            "key": key,
            "label": _label(key),
            "values": values[key],
            "short": tables.label_axis_values(key, values[key]),
        }
        for key in keys
    ]
    settings: list[dict[str, Any]] = []
    places: dict[tuple[int, ...], int] = {}
    members = []
    for run in runs:
        at = tuple(values[key].index(str(run.axes.get(key, ""))) for key in keys)
        if at not in places:
            places[at] = len(settings)
            settings.append({"at": list(at), "name": tables.label_setting(run.axes), "runs": 0})
        members.append(places[at])
        settings[places[at]]["runs"] += 1
    return axes, settings, members


def _label(key: str) -> str:
    return "method" if key == "algorithm" else key.removeprefix("fleet.")


def _colour(axes: Sequence[dict[str, Any]]) -> int:
    """The axis that colours stand for: the method, else the first that varies."""
    varied = [at for at, axis in enumerate(axes) if len(axis["values"]) > 1]
    for at in varied:
        if axes[at]["key"] == "algorithm":
            return at
    fitting = [at for at in varied if len(axes[at]["values"]) <= MOST_NAMES]
    return (fitting or varied or [0])[0]


def _first_filters(
    axes: Sequence[dict[str, Any]],
    settings: Sequence[dict[str, Any]],
    colour: int,
    marks: dict[int, tuple[float, float]],
) -> None:
    """Where there are too many lines, the last axes show at first the value of the best setting."""
    best = settings[min(marks, key=marks.__getitem__)]["at"] if marks else []
    for axis in axes:
        axis["first"] = None
    for at in (*reversed(range(len(axes))), None):
        for one in settings:
            one["first"] = all(
                a["first"] in (None, v) for a, v in zip(axes, one["at"], strict=True)
            )
        many = sum(one["first"] for one in settings) > MAX_LINES
        if at not in (None, colour) and many and len(axes[at]["values"]) > 1:
            axes[at]["first"] = best[at]


def _style(axes: Sequence[dict[str, Any]], settings: Sequence[dict[str, Any]], colour: int) -> None:
    """What each setting is called in a legend, and its line; those shown at first differ most."""
    free = [at for at, axis in enumerate(axes) if len(axis["values"]) > 1]
    dashes: dict[tuple[int, ...], int] = {}
    order = sorted(settings, key=lambda one: not one["first"])
    for one in order:
        words = (axes[at]["short"][one["at"][at]] for at in free)
        one["short"] = " · ".join(filter(None, words)) or one["name"]
        one["colour"] = one["at"][colour] if axes else 0
        rest = tuple(one["at"][at] for at in free if at != colour)
        one["dash"] = dashes.setdefault(rest, len(dashes))
    for one, line in zip(
        order, choose_line_styles([(one["colour"], one["dash"]) for one in order]), strict=True
    ):
        one["line"] = line


def _columns(
    steps: str, names: Sequence[str], own: dict[str, str], splits: dict[str, str]
) -> dict[str, dict[str, Any]]:
    """Return the label, unit and direction of the built-in metrics and of ``names``."""
    columns: dict[str, dict[str, Any]] = {}
    for key in dict.fromkeys((*METRICS, *own, *names)):
        metric = describe(key, splits)
        way = better(key, own) if directed([key], own) else None
        label = steps if key == "step" else metric.label
        columns[key] = {"label": label, "unit": metric.unit, "better": way}
    return columns


def _has_curve(runs: Sequence[RecordedRun], metric: str) -> bool:
    """Return whether some run has ``metric`` before its last evaluation, or has only that one."""
    curves = (run.line["curve"][metric] for run in runs if metric in run.line["curve"])
    return not all(map(is_final_only, curves))


def _measures(
    judged: judge.Judge, columns: dict[str, dict[str, Any]], own: dict[str, str]
) -> list[dict[str, Any]]:
    """What settings are compared by."""
    measures: list[dict[str, Any]] = []
    if judged.target is not None:
        measures = [
            {"key": f"{name}_to_target", **columns[of], "better": LOWER}
            for name, of in tables.REACHED.items()
        ]
    label = f"{columns[judged.metric]['label']}, mean of the last fifth"
    return [*measures, {"key": "floor", "label": label, "better": judged.better("floor", own)}]


# -- Figures ---------------------------------------------------------------------------------------


def digits(values: Iterable[float]) -> list[float | None]:
    """Numbers as short as a picture needs them; None for what is none."""
    return [float(f"{v:.5g}") if v is not None and math.isfinite(v) else None for v in values]


def _curves(
    groups: dict[int, list[RecordedRun]],
    across: Sequence[str],
    up: Sequence[str],
    columns: dict[str, Any],
) -> list[dict[str, Any]]:
    """Of each setting, against each axis: metrics as medians over the seeds, least, greatest."""
    wide = sum(3 if len(mine) > 1 else 1 for mine in groups.values()) * len(across) * len(up) or 1
    points = int(min(MOST, max(FEWEST, NUMBERS / wide)))
    curves = []
    for (setting, mine), x in product(groups.items(), across):
        there = [run.line["curve"] for run in mine if x in run.line["curve"]]
        if not there:
            continue
        first, last = max(one[x][0] for one in there), min(one[x][-1] for one in there)
        at = np.array(there[0][x], float)
        at = at[(first <= at) & (at <= last)]
        at = at[_thin(len(at), points)]
        bands = {}
        for y in up:
            if rows := [
                np.interp(at, one[x], np.array(one[y], float)) for one in there if y in one
            ]:
                band = [np.median(rows, axis=0), np.min(rows, axis=0), np.max(rows, axis=0)]
                bands[y] = [digits(line) for line in band[: 3 if len(rows) > 1 else 1]]
        scaled = digits(at / columns[x]["unit"])
        curves.append({"s": setting, "x": x, "at": scaled, "bands": bands})
    return curves


def _reached(
    table: dict[int, list[dict[str, Any]]], measures: Sequence[dict[str, Any]]
) -> list[dict[str, Any]]:
    """Median, least and greatest of what settings are compared by; None where most have none."""
    reached = []
    for (setting, rows), measure in product(table.items(), measures):
        values = [row.get(measure["key"]) for row in rows]
        ends = [value for value in values if value is not None]
        middle = tables.median(values)
        three = [None] * 3 if middle is None else [middle, min(ends), max(ends)]
        scaled = [None if value is None else value / measure.get("unit", 1) for value in three]
        one = dict(zip(("mid", "lo", "hi"), scaled, strict=True))
        reached.append({"s": setting, "key": measure["key"], **one})
    return reached


def _thin(length: int, points: int) -> list[int]:
    """Places of about ``points`` points: half evenly, half denser at the start."""
    if length <= points:
        return list(range(length))
    even = np.linspace(0, length - 1, points // 2)
    early = np.geomspace(1, length, points // 2) - 1
    return sorted({int(at) for at in np.round(np.concatenate([even, early]))})


def _staleness(runs: Sequence[RecordedRun], members: Sequence[int]) -> list[dict[str, Any]]:
    """Histograms over all seeds of a setting, in bins where there are many."""
    sums: dict[int, NDArray] = {}
    for run, setting in zip(runs, members, strict=True):
        taus = np.array(run.line["histogram"], float)
        if len(taus) > 1:
            before = sums.get(setting, np.zeros(0))
            both = np.zeros(max(len(taus), len(before)))
            both[: len(taus)] += taus
            both[: len(before)] += before
            sums[setting] = both
    histograms = []
    for setting, taus in sums.items():
        width = -(-len(taus) // BINS)
        padded = np.append(taus, np.zeros(-len(taus) % width)).reshape(-1, width)
        shares = padded.sum(axis=1) / taus.sum() / width
        mean = float(taus @ np.arange(len(taus)) / taus.sum())
        x = [*(np.arange(len(shares)) * width).tolist(), len(taus)]
        y = digits([*shares, 0.0])
        histograms.append({"s": setting, "x": x, "y": y, "mean": mean, "most": len(taus) - 1})
    return histograms


def _traced(run: RecordedRun) -> bool:
    return run.folder is not None and (run.folder / "trace.jsonl").exists()


def _timelines(runs: Sequence[RecordedRun]) -> list[dict[str, Any]]:
    timelines: list[dict[str, Any]] = []
    for run in runs:
        if len(timelines) == MOST_TIMELINES or run.folder is None or not _traced(run):
            continue
        chunks = partial(read_trace_chunks, run.folder / "trace.jsonl")
        workers = recorded.read_settings(run.folder)["fleet"]["workers"]  # a study may not say it
        if timeline := summarize_timeline(chunks, workers, run.line["topology"] is not None):
            timelines.append({"name": tables.label_setting(run.axes), **timeline})
    return timelines


def _graphs(runs: Sequence[RecordedRun]) -> list[dict[str, Any]]:
    """One graph a topology, small ones first; one a run where the nodes' losses were recorded."""
    kinds: dict[str, tuple[Any, ...]] = {}
    families: dict[str, int] = {}
    for run in sorted(runs, key=lambda run: abs((run.line["topology"] or {}).get("n", 0) - LIKED)):
        settings = run.line["settings"]
        facts = run.line["topology"]
        if facts is None:
            continue
        if (
            topology := build_topology(settings["topology"], facts["n"], run.seed, run.folder)
        ) is None:
            continue
        metrics: list[dict[str, Any]] = []
        if run.folder is not None and settings.get("record", {}).get("nodes"):
            metrics = [
                row
                for row in recorded.read_rows(run.folder / "metrics.jsonl")
                if "node_loss" in row
            ]
        name, own = _brief(topology.spec), topology.spec is None or topology.spec.name == SAVED
        if metrics or own:  # a graph of one's own has no name that tells it from others
            name = f"{tables.label_setting(run.axes)}: {name}"
        if name not in kinds:
            family = topology.spec.name if topology.spec is not None else ""
            families[family] = families.get(family, 0) + 1
            kinds[name] = families[family], topology, metrics, run
    drawn: list[dict[str, Any]] = []
    for name, (_, topology, metrics, run) in sorted(kinds.items(), key=lambda item: item[1][0]):
        trace = None
        if run.line.get("asynchronous") and (run.folder / "trace.jsonl").exists():
            trace = find_first_arrivals(read_trace_chunks(run.folder / "trace.jsonl"), ARRIVALS)
        if len(drawn) < MOST_GRAPHS and (seen := describe_graph(topology, metrics, trace)):
            drawn.append({"name": name, **seen})
    return drawn


def _brief(spec: Spec | None) -> str:
    """A topology's text without what it need not say."""
    if spec is None or spec.name == SAVED:
        return "graph"
    usual = inspect.signature(TOPOLOGIES[spec.name]).parameters
    options = {k: v for k, v in spec.options.items() if k not in usual or v != usual[k].default}
    return str(Spec(spec.name, options))


def _table(
    groups: dict[int, list[RecordedRun]],
    axes: Sequence[dict[str, Any]],
    tuned: Sequence[str],
    steps: str,
    judged: str,
    splits: dict[str, str],
) -> dict[str, Any]:
    """Medians over the seeds, a row for each setting."""
    runs = [run for mine in groups.values() for run in mine]
    known = dict.fromkeys((*TOLD, *tables.final_columns(run.line for run in runs)))
    keys = [key for key in known if any(key in run.row for run in runs)]
    columns: list[tuple[str, int]] = [(axis["label"], 0) for axis in axes]
    columns += [(key, 1) for key in tuned] + [("seeds", 1)]
    labels = _LABELS | {"step": steps, "floor": tables.label_floor(judged, splits)}
    columns += [(labels.get(key, describe(key, splits).column), 1) for key in keys]
    rows = []
    for mine in groups.values():
        medians: list[float | None] = []
        for key in keys:
            value = tables.median([run.row.get(key) for run in mine])
            unit = 1e6 if key.startswith("bytes") and value is not None else 1
            medians += digits([math.inf if value is None else value / unit])
        first = mine[0]
        values = [first.axes.get(axis["key"], "") for axis in axes]
        rows.append([*values, *(first.row.get(key) for key in tuned), len(mine), *medians])
    marks = [mark_diverging(run.row for run in mine) for mine in groups.values()]
    if any(marks):
        columns.append(("status", 0))
        rows = [[*row, mark] for row, mark in zip(rows, marks, strict=True)]
    note = "Medians over the seeds, at the end of the runs." if len(runs) > len(groups) else ""
    return {"columns": columns, "rows": rows, "note": note}


TOLD = ("gap", *(f"{name}_to_target" for name in tables.REACHED), "floor")
_LABELS = {
    "steps_to_target": "steps to target",
    "seconds_to_target": "s to target",
    "gradients_to_target": "gradients to target",
    "epochs_to_target": "epochs to target",
    "bytes_to_target": "MB to target",
    "epsilon_to_target": "epsilon to target",
}
