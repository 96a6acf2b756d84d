"""Shared by the commands: creating run folders, running what is in them, printing the results."""

import logging
import re
import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from itertools import chain, count
from pathlib import Path
from shlex import quote
from typing import Any

import typer
from rich.console import Console

from offbeat.core import system
from offbeat.core.atomic_files import write_atomically
from offbeat.core.errors import ComputeError, ConfigError, Diverged, StorageError
from offbeat.core.logs import is_terminal
from offbeat.core.names import replace_unprintable
from offbeat.runtime.api import api
from offbeat.runtime.api.plots import label_runs
from offbeat.runtime.api.shown import ProgressBar, split_table_to_width
from offbeat.runtime.experiment.divergence import DIVERGING
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.metrics import format_value, list_columns
from offbeat.runtime.experiment.splits import get_splits, merge_splits
from offbeat.runtime.run import checkpoint
from offbeat.runtime.run.signals import finish_after_interrupt

INTERRUPTED = 130  # the exit code after Ctrl-C
MAX_NAME_BYTES = 200  # of a folder; file systems allow 255
MAX_WARNINGS = 1000  # that are remembered, so that no note repeats one
RUNS = Path("runs")
DEFAULT_WIDTH = 140  # characters per line, if the output is not a terminal
console = Console(width=None if is_terminal() else DEFAULT_WIDTH, markup=False, emoji=False)


def choose_run_folder(stem: str) -> Path:
    """Return the first unused path runs/STEM-NNN."""
    number = 1
    while (folder := RUNS / f"{stem}-{number:03d}").exists():
        number += 1
    return folder


def locate_replaced_run(folder: Path) -> Path:
    """Return where ``replace_run`` keeps the old run until the new one has ended."""
    return folder.with_name(f".{folder.name}.replaced")


@contextmanager
def replace_run(folder: Path) -> Iterator[None]:
    """Let the block replace the run in ``folder``; the old run is restored if no new one starts.

    Raises:
        ConfigError: The folder holds anything other than runs.
    """
    if not folder.is_dir() or not any(folder.iterdir()):
        yield
        return
    _check_replaced(folder)
    aside = locate_replaced_run(folder)
    try:
        shutil.rmtree(aside, ignore_errors=True)  # left by a process that was killed
        folder.rename(aside)
    except OSError as error:
        raise StorageError(f"{folder}: cannot be replaced ({error.strerror})") from None
    try:
        yield
    finally:
        if any(folder.rglob("*.safetensors")):  # the new run has its first checkpoint
            shutil.rmtree(aside)
        else:
            shutil.rmtree(folder, ignore_errors=True)
            aside.rename(folder)


def _check_replaced(folder: Path) -> None:
    """Raise ConfigError where a folder holds anything but runs."""
    parts = list_compared_runs(folder)
    runs = [part for part in parts if part.is_dir()] or [folder]
    written = {"runs.txt", *api.FIGURE_FILES, *(part.name for part in parts)} if parts else set()
    foreign = {path.name for path in folder.iterdir()} - written if parts else set()
    for run in runs:
        inside = {path.name for path in run.iterdir()}
        foreign |= inside - api.RUN_FOLDER_FILES
        if not parts and "metrics.jsonl" not in inside:
            foreign |= inside
    if foreign or folder.resolve() in (Path.cwd(), *Path.cwd().parents):
        names = ", ".join(sorted(foreign)[:3]) or "the folder you are in"
        raise ConfigError(f"{folder}: holds something other than a run ({names}); left alone")


def list_compared_runs(folder: Path) -> list[Path]:
    """Return the run folders of a comparison in order; empty if ``folder`` is not one."""
    try:
        return [
            folder / line for line in (folder / "runs.txt").read_text(encoding="utf-8").splitlines()
        ]
    except OSError, UnicodeDecodeError:
        return []


def prepare_comparison(experiments: Sequence[Experiment], folder: Path) -> dict[str, Path]:
    """Create a subfolder for each run of a comparison, and return them by label."""
    labels = label_runs(experiments)
    names = name_folders(labels)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if any(folder.iterdir()):
            raise ConfigError(f"{folder}: is not empty; use a new folder, or --overwrite")
        for name, experiment in zip(names, experiments, strict=True):
            api.prepare(experiment, folder / name)
        # Written last, so that every run that it lists can be resumed.
        write_atomically(folder / "runs.txt", ("\n".join(names) + "\n").encode())
    except OSError as error:
        raise StorageError(f"{folder}: cannot be written ({error.strerror})") from None
    return {label: folder / name for label, name in zip(labels, names, strict=True)}


def name_folders(labels: Sequence[str]) -> list[str]:
    """Return a distinct name of one folder for each label, whatever characters it has.

    >>> name_folders(["pure lr=0.1", "file path=../a/g", "file path=../a_g"])
    ['pure lr=0.1', 'file path=.._a_g', 'file path=.._a_g 2']
    """
    names: list[str] = []
    taken = {"runs.txt", *api.FIGURE_FILES}
    for label in labels:
        stem = re.sub(r"^\.|[/\\]", "_", replace_unprintable(label)) or "run"
        stem = stem.encode()[:MAX_NAME_BYTES].decode(errors="ignore")
        stem = system.replace_reserved_characters(stem)
        candidates = chain([stem], (f"{stem} {number}" for number in count(2)))
        names.append(next(name for name in candidates if name.casefold() not in taken))
        taken.add(names[-1].casefold())  # some file systems ignore case
    return names


def run_and_report(
    parts: dict[str, Path],
    folder: Path,
    experiment: Experiment | None = None,
    metrics: str = "",
    role: str = "run",
    fail_on_divergence: bool = True,
    **options: Any,
) -> None:
    """Start or resume runs, then print their table and draw their picture.

    If one run diverges, the others still run.

    Args:
        parts: The run folders, by label.
        folder: Where the picture is written.
        experiment: The settings of a single new run; None resumes the folders.
        metrics: The port or address at which to serve Prometheus metrics; "" for none.
        role: The label of this process in those metrics.
        fail_on_divergence: Also raise Diverged for a run whose loss is finite, but has risen far.
        **options: Further arguments of ``offbeat.resume``.
    """
    with finish_after_interrupt(), ExitStack() as served:
        callbacks = []
        if metrics:
            from offbeat.runtime.run.prometheus import Exporter

            callbacks = [served.enter_context(closing(Exporter(metrics, role)))]
        results, diverged = _run_all(parts, folder, experiment, callbacks=callbacks, **options)
    if results:
        _print_results(results, folder)
    if fail_on_divergence:
        rising = [label for label, result in results.items() if result.diverging]
        diverged += [f"{label}: {DIVERGING}. Lower the learning rate." for label in rising]
    if diverged:
        raise Diverged("\n".join(diverged))


class _WarningCollector(logging.Handler):
    """Remembers the first ``MAX_WARNINGS`` different warnings."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.messages: set[str] = set()

    def emit(self, record: logging.LogRecord) -> None:
        if len(self.messages) < MAX_WARNINGS:
            self.messages.add(record.getMessage())


@contextmanager
def _collect_warnings() -> Iterator[set[str]]:
    """Yield the set of warnings that offbeat logs in the block, which the user has then seen."""
    collector = _WarningCollector()
    logger = logging.getLogger("offbeat")
    logger.addHandler(collector)
    try:
        yield collector.messages
    finally:
        logger.removeHandler(collector)


def _run_all(
    parts: dict[str, Path], folder: Path, experiment: Experiment | None, **options: Any
) -> tuple[dict[str, api.Result], list[str]]:
    """Run ``parts`` until one is interrupted; return the results and any divergence errors."""
    results: dict[str, api.Result] = {}
    diverged: list[str] = []
    for label, part in parts.items():
        try:
            with _collect_warnings() as warned, ProgressBar(label, console) as progress:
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
            can_resume = checkpoint.has_checkpoint(part / "checkpoint")
            hint = f"\nthe last checkpoint is intact: offbeat resume {quote(str(folder))}"
            raise ComputeError(f"{error}{hint if can_resume else ''}") from None
        for note in result.notes:
            if note not in warned:
                console.print(note, style="yellow", markup=False)
        results[label] = result
        if result.reason == "interrupted":
            break
    return results, diverged


JOB_COUNTS = ("lost", "reassigned", "cancelled")


def _print_results(results: dict[str, api.Result], folder: Path) -> None:
    """Print the table of results and notes on them, and write the picture."""
    gossip = all(result.experiment.topology is not None for result in results.values())
    left_out = {"gradients"} | ({"grad_norm", "staleness_max"} if gossip else set())
    splits = merge_splits(get_splits(result.experiment) for result in results.values())
    titles = list_columns(*(result.final for result in results.values()), splits=splits)
    titles = {key: title for key, title in titles.items() if key not in left_out}
    titles |= {"step": "rounds"} if gossip else {}
    if not all(result.experiment.real for result in results.values()):
        titles["time_s"] = "virtual s"
    rows = [
        [label, *(format_value(key, r.final[key]) if key in r.final else "" for key in titles)]
        for label, r in results.items()
    ]
    for row, result in zip(rows, results.values(), strict=True):
        if result.diverging:
            row[0] += f" ({DIVERGING})"
    console.print(*split_table_to_width(["method", *titles.values()], rows, console.width))
    for label, result in results.items():
        if result.reason == "idle":
            print_plain(f"{label}: ended early, because no unfinished job will ever return")
        if result.reason == "patience":
            print_plain(f"{label}: ended early, because stop.patience ran out")
        if (best := result.best) is not None:
            value = format_value(best.monitor, best.metrics[best.monitor])
            print_plain(f"{label}: best {best.monitor} {value}, at step {best.metrics['step']:,}")
        counts = [f"{result.facts[k]} {k}" for k in JOB_COUNTS if result.facts.get(k)]
        if counts:
            print_plain(f"{label}: jobs {', '.join(counts)}")
        if lost := result.facts.get("messages_lost"):
            print_plain(f"{label}: {lost:,} of {result.facts['messages']:,} messages lost")
        if dropped := result.facts.get("gradients_dropped"):
            print_plain(f"{label}: {dropped:,} gradients dropped, being older than max_delay")
    if any(result.reason == "interrupted" for result in results.values()):
        print_plain(f"interrupted; continue with: offbeat resume {quote(str(folder))}")
        raise typer.Exit(INTERRUPTED)
    from offbeat.runtime.api.plots import write_overview

    try:
        drawn = write_overview(list(results.values()), folder / "picture.png", list(results))
        print_plain(f"picture: {drawn}")
    except ConfigError as error:  # matplotlib is missing; the run is complete without a picture
        print_plain(f"no picture: {error}")
    except StorageError:
        raise
    except Exception as error:  # a fault in drawing must not pass for a failure of the run
        print_plain(f"no picture: {type(error).__name__}: {error}")


def print_plain(text: str) -> None:
    """Print plain text without wrapping it, so that paths can be copied."""
    console.print(text, soft_wrap=True, highlight=False, markup=False)
