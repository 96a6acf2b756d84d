"""``offbeat.study``, which runs a parameter sweep, and the ``StudyResult`` that it returns."""

import html
import math
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import fmean
from time import monotonic
from typing import TYPE_CHECKING, Any

from offbeat.core.errors import ConfigError, OffbeatError
from offbeat.core.logs import log
from offbeat.core.registry import to_plain
from offbeat.runtime.api.seed_groups import Comparison, write_curves
from offbeat.runtime.api.seed_tables import write_table
from offbeat.runtime.api.shown import ProgressBar, render_html_table
from offbeat.runtime.experiment.metrics import TEST_METRICS, describe
from offbeat.runtime.report import report
from offbeat.runtime.report.collection import RunCollection
from offbeat.runtime.report.race_duration import describe_duration
from offbeat.runtime.report.speedups import add_speedups
from offbeat.runtime.studies import table as tables
from offbeat.runtime.studies.graphs import store_graphs
from offbeat.runtime.studies.labels import is_stored_graph
from offbeat.runtime.studies.lines import DROPPED, Line
from offbeat.runtime.studies.runner import Progress, run_study
from offbeat.runtime.studies.study import Cell, Study, build_rows
from offbeat.runtime.studies.study_table import LABEL
from offbeat.runtime.studies.table import Row
from offbeat.runtime.studies.tuning import describe_tuning, warn_of_edges

if TYPE_CHECKING:
    import pandas

MAX_SHOWN = 60  # settings in a printed summary; results.csv has all
SUMMARY_COLUMNS = (
    "steps_to_target",
    "seconds_to_target",
    tables.SPEEDUP,
    "bytes_to_target",
    "floor",
    "loss",
    *TEST_METRICS,
    "barrier",
    "certified",
    "bad_majorities",
    "epsilon",
    "time_s",
    "busy",
    "goodput",
    "gap",
)


@dataclass(frozen=True, repr=False)
class StudyResult:
    """The results of a study.

    Args:
        study: The study that was run.
        rows: One dict per run, with its varied and tuned settings, its seed and its results.
        folder: The folder with the study's files.
        splits: The data that each metric is measured on, as ``{"loss": "train"}``.
        directions: Whether each custom metric of the task is better "lower" or "higher".
        reused: How many of the rows the folder already had.
        metric: The evaluation by which a script without a target is compared.
    """

    study: Study
    rows: list[Row]
    folder: Path
    splits: Mapping[str, str] = field(default_factory=dict)
    directions: Mapping[str, str] = field(default_factory=dict)
    reused: int = field(default=0, compare=False)
    metric: str | None = None
    # By name, why a file that ``study`` writes is missing or out of date.
    _unwritten: dict[str, Exception] = field(default_factory=dict, init=False, compare=False)

    @property
    def tuning(self) -> str | None:
        """What was tuned, by which metric and on which seeds; None if nothing was tuned."""
        return describe_tuning(self.study, self.splits, self.directions)

    @property
    def warnings(self) -> list[str]:
        """A message for each tuned key whose best value is at the edge of its candidates."""
        return warn_of_edges(self.study, (row for row in self._label_rows() if not row["error"]))

    def _label_rows(self) -> list[Row]:
        """Return the rows with labels in place of their complete settings."""
        labels = self.study.read_labels(self.folder)
        keys = self.study.shown_keys
        return [row | {key: labels.get(key, row[key]) for key in keys} for row in self.rows]

    def frame(self) -> "pandas.DataFrame":
        """Return ``rows`` as a pandas ``DataFrame``."""
        import pandas

        return pandas.DataFrame(self.rows)

    def report(self) -> Path:
        """Write report.html into the study's folder, and return its path."""
        return report.write([self.folder], self.folder / "report.html")

    def plot(
        self,
        path: str | Path,
        *,
        metric: str | None = None,
        x: str | None = None,
        where: Mapping[str, object] | None = None,
        size: tuple[float, float] | None = None,
        log: bool | None = None,
    ) -> Path:
        """Plot one metric for each setting: its mean over seeds, and one standard deviation.

        Args:
            path: The file to write. Its suffix selects the format, such as .pdf, .svg or .png.
            metric: The metric on the y axis. By default, the one that the study was tuned by, or
                its target's, or the loss.
            x: The x axis: "time" (the default), "steps", "local-steps", "epochs", "bytes" or
                "epsilon".
            where: Keeps only some settings, as ``{"topology": ["ring", "complete"]}``.
            size: The width and height in inches.
            log: Whether the y axis is logarithmic. By default it is if lower values are better.

        Returns:
            The path of the file.

        Raises:
            ConfigError: A run did not record the metric or the x axis, or ``where`` matches no run.
            StorageError: The file cannot be written.
        """
        return write_curves(self._compare(where), path, metric, x, size, log)

    def table(
        self,
        path: str | Path | None = None,
        *,
        metrics: str | Sequence[str] | None = None,
        where: Mapping[str, object] | None = None,
        format: str | None = None,
    ) -> str:
        """Tabulate the mean and standard deviation over seeds, with one row per setting.

        Args:
            path: The file to write, ending in .csv, .md or .tex; or None to write no file.
            metrics: Columns of ``rows``, such as "test_accuracy" or "seconds_to_target". By
                default, the tuning criterion, the cost of the target, and losses and accuracies.
            where: Keeps only some settings, as ``{"topology": ["ring", "complete"]}``.
            format: "csv", "markdown" or "latex". By default, the path's suffix, or Markdown.

        Returns:
            The table as text.

        Raises:
            ConfigError: No run has one of the metrics, or ``where`` matches no run.
            StorageError: The file cannot be written.
        """
        return write_table(self._compare(where), path, metrics, format)

    def _compare(self, where: Mapping[str, object] | None) -> Comparison:
        """Return the runs of ``rows``, with their curves from the folder, grouped by setting."""
        study = self.study.for_folder(self.folder)
        collection = RunCollection()
        collection.add_study(study, study.read_done(self.folder), self.folder)
        return collection.compare(where)

    def summary(self) -> tuple[list[str], int, list[list[str]]]:
        """Return a table of medians over the seeds, with one row per setting.

        Returns:
            The headings, the number of leading columns that name the setting, and the rows as text.
        """
        study = self.study
        varied = study.shown_keys
        tuned = study.tuned_keys
        present = {key for row in self.rows for key in row}
        if "goodput" in present and study.judge.by != "busy":
            present.discard("busy")  # nearly the same
        if self.metric not in (None, "loss"):  # a training loss would invite a wrong ranking
            present -= {"loss", *([] if study.tuned_metric else ["floor"])} - {study.judge.by}
        criterion = [study.judge.by] if study.judge.by else []
        wanted = dict.fromkeys((*criterion, *SUMMARY_COLUMNS, self.metric or study.judge.metric))
        columns = [key for key in wanted if key in present]
        labels = tables.label_derived_columns(study.judge.metric, self.splits)
        headings = [key.removeprefix(LABEL) for key in (*varied, *tuned)]
        headings += [labels.get(key) or describe(key, self.splits).column for key in columns]

        groups = tables.group_rows(self._label_rows(), varied)
        names = [tables.drop_arguments(list(map(str, axis))) for axis in zip(*groups, strict=True)]
        marks = [tables.describe_status(group) for group in groups.values()]
        if any(marks):
            headings.append("status")
        lines = []
        for index, group in enumerate(groups.values()):
            line = [axis[index] for axis in names]
            line += [str(group[0].get(key, "")) for key in tuned]
            for key in columns:
                better = tables.find_column_direction(key, study.judge.metric, self.directions)
                line.append(_format_median(group, key, better))
            if any(marks):
                line.append(marks[index])
            lines.append(line)
        return headings, len(varied) + len(tuned), lines

    def _repr_html_(self) -> str:
        headings, _, lines = self.summary()
        notes = filter(None, [self.tuning, *self.warnings])
        paragraphs = "".join(f"<p>{html.escape(note)}</p>" for note in notes)
        return render_html_table(headings, lines[:MAX_SHOWN]) + paragraphs

    def __repr__(self) -> str:
        return f"<StudyResult {self.study.name}: {len(self.rows)} runs in {self.folder}>"


def _format_median(rows: Sequence[Row], key: str, better: str | None) -> str:
    median = tables.median([row.get(key) for row in rows], better)
    if median is None:
        return ""
    if key.startswith("bytes"):
        median /= 1e6
    return f"{median:,.0f}" if 1e4 <= median < 1e9 else f"{median:,.4g}"


def find_study_folder(name: str, folder: str | Path | None) -> Path:
    """Return ``folder``, or by default runs/NAME; raise ConfigError if that would leave runs/."""
    if folder is not None:
        return Path(folder)
    if not name.strip(".") or "/" in name:
        raise ConfigError(f'name: no folder can be called "{name}". Change it, or pass --out.')
    return Path("runs") / name


def study(
    source: Study | str | Path | Mapping[str, Any],
    folder: str | Path | None = None,
    *,
    jobs: int = 2,
    quick: bool = False,
    overrides: Sequence[str] = (),
    engine: str = "processes",
    retry: bool = False,
    folders: bool = False,
    progress: Progress | bool = True,
    minutes: float | None = None,
) -> StudyResult:
    """Run a grid of experiments with tuning and seeds. Runs that the folder has are not repeated.

    It writes results.csv, results.parquet and report.html, and logs a warning if a tuned value is
    at the edge of its candidates. If one of those files cannot be written, it logs the cause and
    still returns the result.

    Args:
        source: The path of a study file, or a dict with the same keys. In a dict, a topology may be
            a networkx graph, or a list or function of graphs. Its grid may name values, as in
            ``{"topology": {"office": graph, "ring": "ring"}}``.
        folder: The folder for the results. The default is runs/NAME.
        jobs: The number of runs at a time.
        quick: Whether to apply the study's ``[quick]`` section.
        overrides: Changes to the study's keys, such as ``["seeds=5"]``.
        engine: Where runs are computed: "processes", "ray" or "ray:ADDRESS".
        retry: Whether to repeat runs that failed.
        folders: Whether each run keeps a run folder, with its trace and checkpoints.
        progress: Whether to show a progress bar in a terminal or notebook; or a function that
            receives the number of runs done, the number to do, and the number that failed.
        minutes: A budget. The first run that ends after it is the last, and the same call goes on
            from there.

    Returns:
        The rows of all runs, with methods for figures, tables and a report.

    Raises:
        ConfigError: The study is invalid. This is found before any run starts.
        StorageError: The folder cannot be read or written.
    """
    deadline_s = monotonic() + 60 * check_minutes(minutes)
    if isinstance(source, Study):
        sweep = source
    elif isinstance(source, Mapping):
        graph_folder = find_study_folder(str(source.get("name", "study")), folder)
        sweep = Study.made(to_plain(store_graphs(source, graph_folder)), overrides, quick)
    else:
        sweep = Study.read(Path(source), overrides, quick)
    folder = find_study_folder(sweep.name, folder)
    if sweep.script is not None:  # its runs choose the tuned metric, which the result needs
        sweep = sweep.for_folder(folder)
    labels = sweep.read_labels(folder)
    new_keys = set()
    prints_runs = progress is True and sweep.script is not None and not sys.stderr.isatty()
    needs_estimate = progress is True and sweep.has_race

    def print_estimate(lines: Iterable[Line]) -> None:
        nonlocal needs_estimate
        times_s = [line["wall_s"] for line in lines if "error" not in line]
        if needs_estimate and times_s:
            needs_estimate = False
            text = describe_duration(sweep, len(times_s), fmean(times_s), jobs, minutes)
            print(text, file=sys.stderr)

    if needs_estimate:
        stored = sweep.read_done(folder)
        if sweep.plan(stored)[0]:
            print_estimate(stored[key] for key in sweep.planned if key in stored)

    def note_run(cell: Cell, line: Line, done: int, total: int) -> None:
        new_keys.add(cell.key)
        print_estimate([line])
        if prints_runs:
            keys = [key for key in cell.axes if key not in sweep.labelled_keys]
            name = tables.label_setting({key: labels.get(key, cell.axes[key]) for key in keys})
            outcome = f"failed: {line['error']}" if "error" in line else "finished"
            outcome = line["error"] if DROPPED in line else outcome
            count = done if sweep.has_race else f"{done}/{total}"  # a race plans as it goes
            print(f"[{count}] {name}, seed {cell.seed}: {outcome}", file=sys.stderr)

    with ProgressBar(sweep.name) as bar:

        def report_progress(done: int, total: int, failed: int) -> None:
            if callable(progress):
                progress(done, total, failed)
            elif progress:
                failures = f", {failed:,} failed" if failed else ""
                bar(done / total, f"{done:,} of {total:,}{failures}")

        cells = run_study(
            sweep,
            folder,
            jobs=jobs,
            engine=engine,
            retry=retry,
            folders=folders,
            progress=report_progress,
            on_run=note_run,
            deadline_s=deadline_s,
        )
    rows = build_rows(sweep, cells)
    metric = None if sweep.script is None else _add_gains(rows, sweep, folder)
    for row, (cell, _) in zip(rows, cells, strict=True):
        for key in (key for key, value in cell.axes.items() if is_stored_graph(value)):
            row[key] = labels.get(key, row[key])
    lines = [line for _, line in cells]
    directions = {key: way for line in lines for key, way in line.get("better", {}).items()}
    reused = sum(cell.key not in new_keys for cell, _ in cells)
    splits = tables.collect_splits(lines)
    result = StudyResult(sweep, rows, folder, splits, directions, reused, metric)
    for warning in result.warnings:
        log.warning("%s", warning)
    _write_files(result)
    return result


def check_minutes(minutes: object) -> float:
    """Return a budget in minutes, which is infinite for None; or raise ConfigError."""
    if minutes is None:
        return math.inf
    if isinstance(minutes, bool) or not isinstance(minutes, int | float) or not minutes >= 0:
        raise ConfigError(f"minutes must be a positive number or 0, not {minutes!r}.")
    return minutes


def _add_gains(rows: Sequence[Row], study: Study, folder: Path) -> str | None:
    """Add the gains over ``ddp`` to a script's rows, and return the metric of a default target."""
    collection = RunCollection()
    collection.add_study(study, study.read_done(folder), folder)
    collection.set_default_target()
    add_speedups(collection.runs)
    compared = {run.row["cell"]: run.row for run in collection.runs if tables.SPEEDUP in run.row}
    for row in rows:
        found = compared.get(row["cell"], {})
        row |= {key: found[key] for key in (*tables.TO_TARGET, tables.SPEEDUP) if key in found}
    return collection.main_metric if study.target is None else None


def _write_files(result: StudyResult) -> None:
    """Write the tables and the report. None of them is worth the loss of the result."""
    writers: dict[str, Callable[[], Path]] = {
        "results.csv": partial(tables.write, result.rows, result.folder / "results.csv"),
        "results.parquet": partial(tables.write, result.rows, result.folder / "results.parquet"),
        "report.html": result.report,
    }
    for name, write in writers.items():
        try:
            write()
        except Exception as error:
            result._unwritten[name] = error
            log.warning(
                "%s could not be written (%s: %s). The runs are saved, so once the cause is fixed, "
                "the same study writes it without repeating them.",
                result.folder / name,
                type(error).__name__,
                error,
                exc_info=not isinstance(error, OffbeatError),
            )
