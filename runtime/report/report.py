"""Write the report of runs and studies: one HTML page that needs no network.

``collect_data`` computes every number on the page, and ``render_page`` embeds the result as JSON
beside report.js, which only draws it.
"""

import html
import json
import re
from collections.abc import Sequence
from datetime import UTC, datetime
from itertools import zip_longest
from pathlib import Path

from offbeat.core.atomic_files import write_atomically
from offbeat.core.errors import StorageError
from offbeat.core.imports import forbid_code
from offbeat.runtime.experiment import metrics
from offbeat.runtime.report import sections
from offbeat.runtime.report.collection import RunCollection, collect_runs
from offbeat.runtime.report.configuration import describe_configuration
from offbeat.runtime.report.figures import draw
from offbeat.runtime.report.machines import (
    describe_distinct_graphs,
    list_marks,
    tabulate_collectives,
    tabulate_machines,
)
from offbeat.runtime.report.race_caveats import list_race_caveats
from offbeat.runtime.report.recorded import RecordedRun
from offbeat.runtime.report.sections import Column, ReportData
from offbeat.runtime.report.speedups import add_speedups
from offbeat.runtime.report.verdict import describe_verdict
from offbeat.runtime.studies.fits import build_fit_figures
from offbeat.runtime.studies.judge import Judge
from offbeat.runtime.studies.layout import Layout
from offbeat.runtime.studies.lines import VERSION, get_curve, list_curve_names
from offbeat.runtime.studies.table import Target

HERE = Path(__file__).parent
MAX_EVENTS = 1000  # of one run
DEFAULT_X_AXES = ("step", "time_s", "bytes", "epsilon")  # side by side when the page opens


def write(
    folders: Sequence[Path], path: Path, *, figures: bool = False, target: Target | None = None
) -> Path:
    """Write the report of some runs, comparisons or studies, and return its path.

    Args:
        folders: Their folders.
        path: The HTML file to write.
        figures: Whether to also write each figure as PNG, SVG and PDF, into a folder that is named
            after the file, such as report-figures.
        target: The level by which the runs are compared. By default it is that of their study, or
            else the best that all runs which learn have reached.

    Raises:
        ConfigError: A folder has no run or study.
        StorageError: A file cannot be read or written.
    """
    data = collect_data(folders, target=target)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(path, render_page(data).encode())
    except OSError as error:
        raise StorageError(f"{path}: cannot be written ({error.strerror})") from None
    if figures:
        draw(data, path.with_name(f"{path.stem}-figures"))
    return path


def render_page(data: ReportData) -> str:
    """Return the HTML of a report, with data, styles and scripts inlined."""
    # Without "<", no text in the data can close the script tag.
    encoded = json.dumps(data, separators=(",", ":"), allow_nan=False).replace("<", "\\u003c")
    parts = {
        "title": html.escape(data["title"]),
        "css": (HERE / "report.css").read_text(encoding="utf-8"),
        "js": (HERE / "plotly.js").read_text(encoding="utf-8")
        + (HERE / "report.js").read_text(encoding="utf-8"),
        "data": encoded,
    }
    template = (HERE / "report.html").read_text(encoding="utf-8")
    return re.sub(r"\{\{(\w+)\}\}", lambda placeholder: parts[placeholder[1]], template)


@forbid_code()
def collect_data(
    folders: Sequence[Path], live_s: float = 0.0, target: Target | None = None
) -> ReportData:
    """Return everything that the report of ``folders`` shows.

    With ``live_s``, the page fetches new data from its server at that interval.
    """
    title = ", ".join(folder.resolve().name for folder in folders)
    return describe_collection(collect_runs(folders, target), title, live_s)


def describe_collection(collection: RunCollection, title: str, live_s: float = 0.0) -> ReportData:
    """Return everything that the report of these runs shows."""
    if len(Layout([run.axes for run in collection.runs + collection.failed]).settings) > 1:
        collection.set_default_target()
    runs = collection.runs
    add_speedups(runs)
    layout = Layout([run.axes for run in runs])
    judge = collection.judge
    groups = [[runs[index] for index in members] for members in layout.members]
    failures: dict[str, list[RecordedRun]] = {}
    for run in collection.failed:
        failures.setdefault(repr(run.axes), []).append(run)
    with_failures = [group + failures.pop(repr(group[0].axes), []) for group in groups]
    rows = [[run.row for run in group] for group in with_failures]
    if groups:
        # Unlike a tuning criterion, the target applies to every run.
        by_target = Judge(judge.target, metric=judge.metric)
        scores = [by_target.score_rows(seeds, collection.directions) for seeds in rows]
        layout.focus_on(layout.settings[scores.index(min(scores))])

    recorded = list(dict.fromkeys(key for run in runs for key in list_curve_names(run.line)))
    columns = sections.describe_columns(collection, [judge.metric, *recorded])
    x_choices = [key for key in metrics.COSTS if key in recorded]
    candidates = dict.fromkeys(
        (collection.main_metric, judge.metric, *metrics.QUALITIES, *recorded)
    )
    y_choices = [
        key for key in candidates if key not in metrics.COSTS and _has_curve(collection, key)
    ]
    if all(run.is_training_loop for run in runs):  # what a script has recorded comes first
        last = "alive", "seconds_waited", "rate_factor"
        y_choices.sort(key=lambda key: [key == name for name in last])
    measures = sections.list_measures(collection, columns, recorded)
    bounds = [study.bound for study in collection.studies if study.bound is not None]
    target, race = judge.target, collection.race
    if race is not None and race.is_decided:
        target = Target(metric=race.race.metric, level=race.race.limit)
    caveats = [] if race is None else list_race_caveats(race)
    names = sections.name_runs(runs, layout)
    colours = sections.list_run_colours(names, layout)
    # The first seed of every setting comes before any second one.
    order = [index for turn in zip_longest(*layout.members) for index in turn if index is not None]
    scripts = [index for index in order if runs[index].is_training_loop]
    script_graphs = describe_distinct_graphs([(runs[at], names[at]) for at in scripts], colours)
    shown = scripts[: sections.MAX_TIMELINES]
    folders = [(folder, names[index]) for index in shown if (folder := runs[index].folder)]
    order = order if scripts else list(range(len(runs)))
    return ReportData(
        title=title,
        answer=describe_verdict(collection),
        fleet="" if race is None else race.describe_fleet(),
        methods=sections.build_race_table(race),
        about=" ".join(study.about for study in collection.studies if study.about),
        made=f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC, offbeat {VERSION}, runs: {len(runs):,}",
        live_s=live_s,
        notes=collection.notes,
        warnings=caveats + collection.warnings + collection.caveats,
        configuration=describe_configuration(runs + collection.failed),
        axes=layout.axes,
        settings=layout.settings,
        colour=layout.colour_axis,
        columns=columns,
        x=[key for key in DEFAULT_X_AXES if key in x_choices],
        x_choices=x_choices,
        y=y_choices,
        test_y=[key for key in metrics.TEST_METRICS if key in y_choices[1:]],
        curves=sections.summarize_curves(groups, x_choices, y_choices, columns),
        target=None if target is None else {"metric": target.metric, "level": target.level},
        measures=measures,
        reached=sections.summarize_measures(rows, measures),
        staleness=sections.summarize_staleness(groups),
        against=build_fit_figures(
            rows, layout, _label_if_falling(columns[judge.metric]), bounds, collection.graph_keys
        ),
        timelines=sections.summarize_timelines(
            [runs[at] for at in order], [names[at] for at in order], colours
        ),
        timelines_of=sum(bool(run.trace_path or run.timeline_path) for run in runs),
        graphs=[*sections.describe_graphs(runs), *script_graphs[: sections.MAX_GRAPHS]],
        table=sections.build_summary_table(
            collection, layout, [*with_failures, *failures.values()] if runs else []
        ),
        machines=[
            *(table for at in shown for table in tabulate_collectives(names[at], runs[at].line)),
            *(table for one, name in folders for table in tabulate_machines(one, MAX_EVENTS, name)),
        ],
        marks=list_marks([folder for folder, _ in folders]),
    )


def _has_curve(collection: RunCollection, metric: str) -> bool:
    """Return whether some run has ``metric`` before its last evaluation, or has only that one."""
    curves = (get_curve(run.line, metric) for run in collection.runs)
    return not all(metrics.is_final_only(curve[metric]) for curve in curves if metric in curve)


def _label_if_falling(column: Column) -> str | None:
    return column["label"] if column["better"] == metrics.LOWER else None
