"""Run folders as the command line makes, goes on with, and reports on them."""

import re
import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from itertools import chain, count
from pathlib import Path
from typing import Any

import typer
from rich.console import Console

from offbeat.core.errors import ComputeError, ConfigError, Diverged, StorageError
from offbeat.core.logs import at_terminal
from offbeat.core.names import replace_unprintable
from offbeat.runtime.api import api
from offbeat.runtime.api.plots import label_runs
from offbeat.runtime.api.shown import ProgressBar, split_table_to_width
from offbeat.runtime.experiment.divergence import DIVERGING
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.metrics import columns, said
from offbeat.runtime.experiment.splits import get_splits, merge_splits
from offbeat.runtime.run import checkpoint
from offbeat.runtime.run.checkpoint import write_whole

INTERRUPTED = 130
MAX_NAME_BYTES = 200  # of a folder; file systems allow 255
RUNS = Path("runs")
WIDE = 140  # characters a line, where no terminal says
console = Console(width=None if at_terminal() else WIDE, markup=False, emoji=False)


def fresh(stem: str) -> Path:
    """A new run folder."""
    number = 1
    while (folder := RUNS / f"{stem}-{number:03d}").exists():
        number += 1
    return folder


@contextmanager
def replaced(folder: Path) -> Iterator[None]:
    """Remove a former run, and nothing that is not one; it comes back where no other begins."""
    if not folder.is_dir() or not any(folder.iterdir()):
        yield
        return
    _check_replaced(folder)
    aside = folder.with_name(f".{folder.name}.replaced")
    try:
        shutil.rmtree(aside, ignore_errors=True)  # of a process that was killed
        folder.rename(aside)
    except OSError as error:
        raise StorageError(f"{folder}: cannot be replaced ({error.strerror})") from None
    try:
        yield
    finally:
        if any(folder.rglob("*.safetensors")):  # its first checkpoint
            shutil.rmtree(aside)
        else:
            shutil.rmtree(folder, ignore_errors=True)
            aside.rename(folder)


def _check_replaced(folder: Path) -> None:
    """Raise ConfigError where a folder holds anything but runs."""
    parts = parts_of(folder)
    runs = [part for part in parts if part.is_dir()] or [folder]
    written = {"runs.txt", *api.DRAWN, *(part.name for part in parts)} if parts else set()
    foreign = {path.name for path in folder.iterdir()} - written if parts else set()
    for run in runs:
        inside = {path.name for path in run.iterdir()}
        foreign |= inside - api.WRITTEN
        if not parts and "metrics.jsonl" not in inside:
            foreign |= inside
    if foreign or folder.resolve() in (Path.cwd(), *Path.cwd().parents):
        names = ", ".join(sorted(foreign)[:3]) or "the folder you are in"
        raise ConfigError(f"{folder}: holds something other than a run ({names}); left alone")


def parts_of(folder: Path) -> list[Path]:
    """The run folders of a comparison, in its order."""
    try:
        return [folder / line for line in (folder / "runs.txt").read_text().splitlines()]
    except (OSError, UnicodeDecodeError):
        return []


def prepare_all(experiments: Sequence[Experiment], folder: Path) -> dict[str, Path]:
    """A folder for each run of a comparison, by label."""
    labels = label_runs(experiments)
    names = name_folders(labels)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if any(folder.iterdir()):
            raise ConfigError(f"{folder}: is not empty; give a new folder, or --overwrite")
        for name, experiment in zip(names, experiments, strict=True):
            api.prepare(experiment, folder / name)
        # Last: where it is, every run can be resumed.
        write_whole(folder / "runs.txt", ("\n".join(names) + "\n").encode())
    except OSError as error:
        raise StorageError(f"{folder}: cannot be written ({error.strerror})") from None
    return {label: folder / name for label, name in zip(labels, names, strict=True)}


def name_folders(labels: Sequence[str]) -> list[str]:
    """Return a distinct name of one folder for each label, whatever characters it has.

    >>> name_folders(["pure lr=0.1", "file path=../a/g", "file path=../a_g"])
    ['pure lr=0.1', 'file path=.._a_g', 'file path=.._a_g 2']
    """
    names: list[str] = []
    taken = {"runs.txt", *api.DRAWN}
    for label in labels:
        stem = re.sub(r"^\.|[/\\]", "_", replace_unprintable(label)) or "run"
        stem = stem.encode()[:MAX_NAME_BYTES].decode(errors="ignore")
        candidates = chain([stem], (f"{stem} {number}" for number in count(2)))
        names.append(next(name for name in candidates if name.casefold() not in taken))
        taken.add(names[-1].casefold())  # some file systems ignore case
    return names


def go_on(
    parts: dict[str, Path],
    folder: Path,
    experiment: Experiment | None = None,
    metrics: str = "",
    role: str = "run",
    **options: Any,
) -> None:
    """Run or resume the runs in ``parts``, then report on them; one that diverges stops alone.

    Args:
        parts: their folders, by label.
        folder: of the report.
        experiment: of a run that is new.
        metrics, role: see ``transport.metrics.Exporter``; "": nowhere.
        options: see ``api.resume``.
    """
    with ExitStack() as served:
        told = []
        if metrics:
            from offbeat.runtime.engines.zmq.transport.metrics import Exporter

            told = [served.enter_context(closing(Exporter(metrics, role)))]
        results, diverged = _all(parts, folder, experiment, callbacks=told, **options)
    if results:
        _report(results, folder)
    if diverged:
        raise Diverged("\n".join(diverged))


def _all(
    parts: dict[str, Path], folder: Path, experiment: Experiment | None, **options: Any
) -> tuple[dict[str, api.Result], list[str]]:
    """The results of ``parts``, up to one that is interrupted, and what is said of the diverged."""
    results: dict[str, api.Result] = {}
    diverged: list[str] = []
    for label, part in parts.items():
        try:
            with ProgressBar(label, console) as progress:
                if experiment is not None:
                    result = api.execute(experiment, part, progress=progress, **options)
                else:
                    result = api.resume(part, progress=progress, **options)
        except Diverged as error:
            if len(parts) == 1:
                raise
            diverged.append(f"{label}: {error}")
            continue
        except ComputeError as error:
            again = checkpoint.exist(part / "checkpoint")
            hint = f"\nthe last checkpoint is intact: offbeat resume {folder}" if again else ""
            raise ComputeError(f"{error}{hint}") from None
        for note in result.notes:
            console.print(note, style="yellow", markup=False)
        results[label] = result
        if result.reason == "interrupted":
            break
    return results, diverged


JOBS = ("lost", "reassigned", "cancelled")


def _report(results: dict[str, api.Result], folder: Path) -> None:
    """The table, the picture, and where things are."""
    from offbeat.runtime.api.plots import write_overview

    gossip = any(result.experiment.topology is not None for result in results.values())
    left_out = {"gradients"} | ({"grad_norm", "staleness_max"} if gossip else set())
    splits = merge_splits(get_splits(result.experiment) for result in results.values())
    titles = columns(*(result.final for result in results.values()), splits=splits)
    titles = {key: title for key, title in titles.items() if key not in left_out}
    titles |= {"step": "rounds"} if gossip else {}
    if not all(result.experiment.real for result in results.values()):
        titles["time_s"] = "virtual s"
    rows = [
        [label, *(said(key, r.final[key]) if key in r.final else "" for key in titles)]
        for label, r in results.items()
    ]
    for row, result in zip(rows, results.values(), strict=True):
        if result.diverging:
            row[0] += f" ({DIVERGING})"
    console.print(*split_table_to_width(["method", *titles.values()], rows, console.width))
    for label, result in results.items():
        if result.reason == "idle":
            say(f"{label}: ended early, no job is left that will ever come back")
        counts = [f"{result.facts[k]} {k}" for k in JOBS if result.facts.get(k)]
        if counts:
            say(f"{label}: jobs {', '.join(counts)}")
        if lost := result.facts.get("messages_lost"):
            say(f"{label}: {lost:,} of {result.facts['messages']:,} messages lost")
    if any(result.reason == "interrupted" for result in results.values()):
        say(f"interrupted; go on with: offbeat resume {folder}")
        raise typer.Exit(INTERRUPTED)
    try:
        drawn = write_overview(list(results.values()), folder / "picture.png", list(results))
        say(f"picture: {drawn}")
    except ConfigError as error:  # matplotlib is not here; the run is whole without
        say(f"no picture: {error}")


def say(text: str) -> None:
    """Plain text, on one line: paths are to be copied."""
    console.print(text, soft_wrap=True, highlight=False, markup=False)
