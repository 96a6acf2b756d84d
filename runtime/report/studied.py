"""A study from its file or table to what it found: the runs, a table of them, a page."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from offbeat.core.errors import ConfigError, extra
from offbeat.core.registry import plain
from offbeat.runtime.api.shown import ProgressBar, render_html_table
from offbeat.runtime.experiment.divergence import mark_diverging
from offbeat.runtime.experiment.metrics import TEST_METRICS, describe
from offbeat.runtime.report import report
from offbeat.runtime.studies import study as studies
from offbeat.runtime.studies import table as tables
from offbeat.runtime.studies.graphs import store_graphs

MAX_SHOWN = 60  # settings; the table has all
SHOWN = {
    "steps_to_target": "steps to target",
    "seconds_to_target": "virtual s to target",
    "bytes_to_target": "MB to target",
    "floor": "last fifth",
    "loss": "loss",
    **{key: describe(key).column for key in TEST_METRICS},
    "barrier": "barrier",
    "certified": "certified",
    "bad_majorities": "bad majorities",
    "epsilon": "epsilon",
    "time_s": "virtual s",
    "busy": "busy",
    "goodput": "goodput",
    "gap": "gap",
}


@dataclass(frozen=True, repr=False)
class StudyResult:
    """What a study found.

    Args:
        study: what was run.
        rows: one a cell: its axes, its seed, and what came of it.
        folder: of the runs and the table.
        splits: the data that each metric is measured on, as ``{"loss": "train"}``.
    """

    study: studies.Study
    rows: list[dict[str, Any]]
    folder: Path
    splits: Mapping[str, str] = field(default_factory=dict)

    def frame(self) -> Any:
        """The rows as a pandas ``DataFrame``."""
        return extra("pandas", "report", "Studied.frame").DataFrame(self.rows)

    def report(self) -> Path:
        """Write the page about it; see ``offbeat report``."""
        return report.write([self.folder], self.folder / "report.html")

    def summary(self) -> tuple[list[str], int, list[list[str]]]:
        """Medians over the seeds, a line a setting: heads, how many name the setting, lines."""
        study = self.study
        names = [*study.axes, *(key for group in study.zipped for key in group)]
        groups = tables.group_rows(self.rows, names)
        tuned = list(study.tune.grid) if study.tune else []
        there = {key for row in self.rows for key in row}
        hidden = "busy" if "goodput" in there else ""  # nearly the same
        columns = [key for key in SHOWN if key in there and key != hidden]
        cells = [
            tables.drop_arguments([str(v) for v in column]) for column in zip(*groups, strict=True)
        ]
        lines = []
        for at, group in enumerate(groups.values()):
            medians = []
            for key in columns:
                value = tables.median([row.get(key) for row in group])
                unit = 1e6 if key.startswith("bytes") else 1.0
                form = ",.0f" if value is not None and 1e4 <= value / unit < 1e9 else ",.4g"
                medians.append("" if value is None else f"{value / unit:{form}}")
            best = [str(group[0].get(key, "")) for key in tuned]
            lines.append([*(column[at] for column in cells), *best, *medians])
        labels = {key: f"{self.splits[key]} {SHOWN[key]}" for key in SHOWN if key in self.splits}
        labels["floor"] = tables.label_floor(study.judge.metric, self.splits)
        heads = [*names, *tuned, *(labels.get(key, SHOWN[key]) for key in columns)]
        marks = [mark_diverging(group) for group in groups.values()]
        if any(marks):
            heads.append("status")
            lines = [[*line, mark] for line, mark in zip(lines, marks, strict=True)]
        return heads, len(names) + len(tuned), lines

    def _repr_html_(self) -> str:
        heads, _, lines = self.summary()
        return render_html_table(heads, lines[:MAX_SHOWN])

    def __repr__(self) -> str:
        return f"<Studied {self.study.name}: {len(self.rows)} runs in {self.folder}>"


def find_study_folder(study: studies.Study, folder: Path | None) -> Path:
    """Where the results of ``study`` are, ``folder`` if one is given."""
    return _find_folder(study.name, folder)


def _find_folder(name: str, folder: str | Path | None) -> Path:
    if folder is None and (not name.strip(".") or "/" in name):
        raise ConfigError(f'no folder can be called "{name}"; say where with --out')
    return Path("runs") / name if folder is None else Path(folder)


def study(
    source: studies.Study | str | Path | Mapping[str, Any],
    folder: str | Path | None = None,
    *,
    jobs: int = 2,
    quick: bool = False,
    overrides: Sequence[str] = (),
    engine: str = "processes",
    retry: bool = False,
    folders: bool = False,
    progress: studies.Progress | bool = True,
) -> StudyResult:
    """Run the cells of a study that are not done yet, and write its table.

    Args:
        source: its file, a table like one, or a ``Study``. A table may have graphs, and lists or
            functions of graphs, wherever a file names a topology.
        folder: of its results, which may hold some; runs/NAME if absent.
        jobs: cells at a time.
        quick: as the section quick of the file says.
        overrides: keys of the file with other values, ``["seeds=5"]``.
        engine: where cells run: "processes", "ray" or "ray:ADDRESS".
        retry: whether cells that failed are run again.
        folders: whether every cell keeps a run folder.
        progress: whether a bar is shown where there is a terminal or a notebook; or what is called
            with the cells done, of how many, and how many failed.

    Raises:
        ConfigError: before anything runs; StorageError.
    """
    if isinstance(source, studies.Study):
        made = source
    elif isinstance(source, Mapping):
        where = _find_folder(str(source.get("name", "study")), folder)
        made = studies.Study.made(plain(store_graphs(source, where)), overrides, quick)
    else:
        made = studies.Study.read(Path(source), overrides, quick)
    extra("pyarrow", "report", "a study's table")  # before hours of runs
    folder = find_study_folder(made, None if folder is None else Path(folder))
    with ProgressBar(made.name) as bar:

        def show(done: int, of: int, failed: int) -> None:
            bar(done / of, f"{done:,} of {of:,}" + (f", {failed:,} failed" if failed else ""))

        told = show if progress is True else progress or (lambda done, of, failed: None)
        cells = studies.run(
            made, folder, jobs=jobs, engine=engine, retry=retry, folders=folders, progress=told
        )
    rows = tables.build_rows(made, cells)
    for kind in ("csv", "parquet"):
        tables.write(rows, folder / f"results.{kind}")
    return StudyResult(made, rows, folder, tables.collect_splits(line for _, line in cells))
