"""``offbeat.advise``: measures, screens, tunes and ranks, and writes the results."""

import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import tomli_w

from offbeat.core.errors import ConfigError, OffbeatError, StorageError
from offbeat.runtime.advice.candidates import MIN_GAIN, screen_candidates
from offbeat.runtime.advice.cluster import complete_fleet, fits_memory
from offbeat.runtime.advice.recipe import format_command, format_loop
from offbeat.runtime.advice.result import NO_CONVERGENCE, Advice, judge_candidates, render_page
from offbeat.runtime.advice.search import Search, choose_length
from offbeat.runtime.advice.trials import Trials
from offbeat.runtime.advice.workload import Workload
from offbeat.runtime.api.shown import ProgressBar, open_progress
from offbeat.runtime.experiment import files
from offbeat.runtime.experiment.components import component_to_table
from offbeat.runtime.experiment.loading import read_toml
from offbeat.runtime.run.checkpoint import write_atomically
from offbeat.runtime.studies.lines import CellsFile, Table
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.tasks import Task
from offbeat.workers.tasks.torch.task_file import SCRIPT_MODULE

MINUTES = 10.0
FOLDER = "runs/advice"
PAGE = "advice.html"
WINNER = "winner.toml"


def advise(
    task: Task | str | Path | Mapping[str, Any],
    fleet: Fleet | str | Path | int | Mapping[str, Any] | None = None,
    *,
    minutes: float = MINUTES,
    folder: str | Path = FOLDER,
    progress: Callable[[float], None] | bool = True,
    **settings: Any,
) -> Advice:
    """Find the method and settings that reach the loss of tuned all-reduce soonest on a cluster.

    Args:
        task: The task, as for ``run``, or the path of an experiment file.
        fleet: The cluster, as for ``run``; by default the file's. Its step time, fixed cost and
            the methods' costs are measured on this machine, unless it has them.
        minutes: The budget. No trial starts after it is spent.
        folder: Where the page, the winner's experiment and the trials are written. A call
            continues from the trials that it has.
        progress: Whether to show a progress bar, or a function of the share of the budget spent.
        **settings: Keys of an experiment: ``optimizer``, ``scheduler``, ``weight_decay``, ``seed``,
            the ``topology`` of gossip, and the ``stop`` of an all-reduce run. Of ``work``, only the
            clipping is used.

    Returns:
        The verdict, the ranking, and how to run the winner.

    Raises:
        ConfigError: A setting is invalid, or the model fails or does not learn.
        Diverged: Even all-reduce diverges at every learning rate.
        StorageError: The folder cannot be written.
    """
    if isinstance(minutes, bool) or not (isinstance(minutes, int | float) and 0 < minutes < 1e6):
        raise ConfigError(f"minutes must be a positive number, not {minutes!r}.")
    given = {key: one for key, one in {"fleet": fleet, **settings}.items() if one is not None}
    folder = Path(folder)
    with _report_model_errors(), open_progress(progress, "advise") as bar:

        def show(share: float, label: str) -> None:
            if isinstance(bar, ProgressBar):
                bar(share, label)
            elif bar is not None:
                bar(share)

        workload = Workload(read_settings(task) | given)
        with closing(CellsFile(folder / "trials")) as file:
            advice = _rank_candidates(Trials(workload, file, 60 * minutes, show), folder)
    try:
        _write_winner(advice, workload, folder / WINNER)
        write_atomically(
            advice.page, render_page(advice, component_to_table(workload.reference.task)).encode()
        )
    except OSError as error:
        raise StorageError(f"{folder}: cannot be written ({error.strerror})") from None
    return advice


def read_settings(task: object) -> Table:
    """Return the table of an experiment file, or one with only the task."""
    suffix = Path(task).suffix.lower() if isinstance(task, str | Path) else ""
    if suffix == ".py" and Path(str(task)).is_file():
        return {"task": {"name": "torch", "file": str(task)}}
    if suffix != ".toml" and not isinstance(task, Path):
        return {"task": task}
    path = Path(str(task))
    table = read_toml(path)
    if "task" not in table:
        raise ConfigError(f"{path}: has no task. Pass a task or an experiment, and then the fleet.")
    return {"scheduler": "", **files.resolve_relative_paths(table, path.parent)}


@contextmanager
def _report_model_errors() -> Iterator[None]:
    """Turn an exception in a task file into a message that names its line."""
    try:
        yield
    except OffbeatError:
        raise
    except Exception as error:
        places = [
            f"{frame.f_code.co_filename}, line {line}"
            for frame, line in traceback.walk_tb(error.__traceback__)
            if frame.f_globals.get("__name__") == SCRIPT_MODULE
        ]
        if isinstance(error, SyntaxError):
            places.append(f"{error.filename}, line {error.lineno}")
        if not places:
            raise
        raise ConfigError(
            f"the model failed in {places[-1]}: {type(error).__name__}: {error}"
        ) from error


def _rank_candidates(trials: Trials, folder: Path) -> Advice:
    workload = trials.workload
    has_memory = fits_memory(workload.reference.task.dim, workload.fleet.workers)
    step_s = complete_fleet(trials)
    steps = choose_length(trials, step_s) if has_memory else None
    candidates = screen_candidates(trials, steps or workload.steps)
    if steps is None:
        winner = None
        limit = f"{trials.budget_s / 60:g} minutes" if has_memory else "this machine's memory"
        verdict = f"The model is too large to train within {limit}. {NO_CONVERGENCE}"
    else:
        if steps < workload.steps:
            workload.notes.append(
                f"To fit the budget, allreduce took {steps:,} steps instead of {workload.steps:,}. "
                "Times and settings are for that length; a longer run may rank differently."
            )
        search = Search(trials, candidates, steps)
        search.run()
        spread = workload.fleet.costs.spread if workload.fleet.costs else None
        if spread and spread > MIN_GAIN - 1:
            workload.notes.append(
                f"Measured times varied by {spread:.0%}. A smaller lead is a tie."
            )
        winner, verdict = judge_candidates(candidates, spread or 0.0, search.is_complete)
    ranking = sorted(candidates, key=lambda one: (one is not winner, one.seconds, one.batch_s))
    return Advice(
        verdict, ranking, candidates[0], winner, workload.fleet, workload.notes, folder / PAGE
    )


def _write_winner(advice: Advice, workload: Workload, path: Path) -> None:
    """Write the experiment of the winner's first fresh seed, and add how to run it."""
    winner = advice.winner
    if winner is None:
        if path.exists():
            advice.notes.append(f"{path} is from an earlier command.")
        return
    table = winner.lines[0]["settings"]
    head = f"# {advice.verdict}\n"
    if isinstance(workload.task, str | Mapping):
        table = {"task": workload.task, **table}
        advice.command = format_command(table, path)
    else:
        head += '# task = "torch:model.py"  # add yours, which was made in Python\n'
        advice.command = f"# First add your task to {path}.\n{format_command(table, path)}"
    write_atomically(path, (head + tomli_w.dumps(table)).encode())
    advice.experiment = path
    advice.code = format_loop(workload, winner.settings[0], winner.steps)
