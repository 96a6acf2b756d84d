"""``offbeat.advise``: recommends a method for a model and a cluster, and writes how to run it.

It has three stages. The first writes an answer at once, so an interrupted call also leaves one.

1. It simulates the timing of the methods that learn like DDP, without training. The fastest is the
   *safe answer*, which goes to ``safe.toml``.
2. It runs the model, to check it and to measure the times that were assumed so far. If those
   change, it repeats stage 1.
3. It trains the other methods until the budget is spent (``search.py``). The best of all goes to
   ``winner.toml``, and the whole ranking to ``advice.html``.

The package's docstring lists the candidates. ``advise --script`` is in ``script_study.py``.
"""

import textwrap
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import tomli_w

from offbeat.algorithms.gossip import ALGORITHMS, Gossip
from offbeat.core.atomic_files import write_atomically
from offbeat.core.errors import ConfigError, OffbeatError, StorageError
from offbeat.runtime.advice.candidates import Candidate
from offbeat.runtime.advice.cluster import DEVICES, has_unequal_workers
from offbeat.runtime.advice.page import render_page
from offbeat.runtime.advice.recipe import (
    format_command,
    format_loop,
    format_loop_command,
    make_relative,
)
from offbeat.runtime.advice.result import Advice, choose_for_loop, describe_memory, describe_verdict
from offbeat.runtime.advice.search import Search
from offbeat.runtime.advice.timing import complete_fixed_cost, complete_fleet, correct_step_time
from offbeat.runtime.advice.trials import Trials
from offbeat.runtime.advice.workload import DIVIDED, Setting, Workload
from offbeat.runtime.api.shown import ProgressBar, open_progress
from offbeat.runtime.experiment import files
from offbeat.runtime.experiment.loading import read_toml
from offbeat.runtime.experiment.method_costs import LARGE_MODEL
from offbeat.runtime.studies.lines import CellsFile, Table
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.tasks import Task, TorchTask
from offbeat.workers.tasks.torch.device import get_task_device
from offbeat.workers.tasks.torch.task_file import SCRIPT_MODULE

MINUTES = 10.0
FOLDER = "runs/advice"
PAGE = "advice.html"
WINNER = "winner.toml"
SAFE = "safe.toml"
COMMENT_WIDTH = 98  # with "# ", a line has 100 characters
FREE_MICRO_BATCHES = (
    "Assuming that smaller micro-batches take proportionally less time. If a tiny one takes a "
    "fifth of a whole step, add fixed_cost=0.2 to the fleet."
)


def advise(
    task: Task | str | Path | float | Mapping[str, Any],
    fleet: Fleet | str | Path | int | Mapping[str, Any] | None = None,
    *,
    minutes: float = MINUTES,
    folder: str | Path = FOLDER,
    progress: Callable[[float], None] | bool = True,
    device: str | None = None,
    on_safe_answer: Callable[[Advice], None] | None = None,
    on_trials: Callable[[], None] | None = None,
    **settings: Any,
) -> Advice:
    """Find the method and settings that reach the loss of your DDP run soonest on a cluster.

    The methods that learn like DDP are ranked by their speed alone, and the fastest is the safe
    answer. The budget is then spent on training those that trade samples for time.

    Args:
        task: The task, as for ``run``; the path of an experiment file; or a count of parameters,
            such as "7B".
        fleet: The cluster, as for ``run``; by default the file's. Its step time and fixed cost are
            measured on this machine, unless it has them.
        minutes: The budget. No trial starts after it is spent. 0 gives only the safe answer.
        folder: Where the page, the winner's experiment and the trials are written. A call
            continues from the trials that it has.
        progress: Whether to show a progress bar, or a function of the share of the budget spent.
        device: What the advised command trains on, such as "cuda". By default it is the task's
            GPU, or CUDA if this machine has it or the task is a count, or else the CPU.
        on_safe_answer: Called with the safe answer, before anything is trained.
        on_trials: Called before the first trial. It is not called if nothing can be trained.
        **settings: Keys of an experiment: ``optimizer``, ``scheduler``, ``weight_decay``, ``seed``,
            the ``topology`` of gossip, and the ``stop`` of an all-reduce run. Of ``work``, only the
            clipping is used.

    Returns:
        The verdict, the ranking, and how to run the winner.

    Raises:
        ConfigError: A setting is invalid, or the model fails.
        StorageError: The folder cannot be written.
    """
    if isinstance(minutes, bool) or not (isinstance(minutes, int | float) and 0 <= minutes < 1e6):
        raise ConfigError(f"minutes must be a positive number or 0, not {minutes!r}.")
    if device not in (None, *DEVICES):
        raise ConfigError(f"device must be one of {', '.join(DEVICES)}, not {device!r}.")
    settings = {"fleet": fleet, **settings}
    overrides = {key: value for key, value in settings.items() if value is not None}
    folder = Path(folder)
    with _report_model_errors(), open_progress(progress, "advise") as bar:

        def show_progress(share: float, label: str) -> None:
            if isinstance(bar, ProgressBar):
                bar(share, label)
            elif bar is not None:
                bar(share)

        workload = Workload(read_settings(task) | overrides)
        device = _choose_device(workload, device)
        workload.has_gpus = device not in (None, "cpu")
        with closing(CellsFile(folder / "trials")) as trials_file:
            trials = Trials(workload, trials_file, 60 * minutes, show_progress)
            complete_fleet(trials)
            search = Search(trials)
            safe_advice = _write_advice(search, workload, folder / SAFE, device)
            if on_safe_answer is not None:
                on_safe_answer(safe_advice)

            if minutes and workload.can_run_model:
                show_progress(0.0, "checking the model")
                workload.check_model()
                has_fleet_changed = _measure_assumed_times(trials)
                if has_fleet_changed:
                    search = Search(trials)
                    _write_advice(search, workload, folder / SAFE, device)

            if minutes:
                search.run(on_trials)
    advice = _write_advice(search, workload, folder / WINNER, device)
    _write_file(advice.page, render_page(advice))
    return advice


def _measure_assumed_times(trials: Trials) -> bool:
    """Replace the fleet's assumed times by measured ones, and return whether any has changed."""
    has_changed = correct_step_time(trials)
    if has_unequal_workers(trials.workload.fleet):  # only then are micro-batches timed
        has_changed |= complete_fixed_cost(trials)
    return has_changed


def read_settings(task: object) -> Table:
    """Return the settings that ``task`` stands for: an experiment file's, or only the task."""
    suffix = Path(task).suffix.lower() if isinstance(task, str | Path) else ""
    if suffix == ".py" and Path(str(task)).is_file():
        return {"task": {"name": "torch", "file": str(task)}}
    if suffix != ".toml" and not isinstance(task, Path):
        return {"task": task}
    path = Path(str(task))
    table = read_toml(path)
    if "task" not in table:
        raise ConfigError(f"{path}: has no task. Pass a task or an experiment, and then the fleet.")
    # A file without a scheduler has a constant rate, and not the default schedule of ``advise``.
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


def _choose_device(workload: Workload, requested: str | None) -> str | None:
    """Return the kind of device of the advised command; None for a NumPy task."""
    import torch

    if not workload.has_model:
        return requested or "cuda"
    task = workload.reference.task
    if not isinstance(task, TorchTask):
        if requested not in (None, "cpu"):
            raise ConfigError(f"device: only a torch task can train on {requested}. Remove device.")
        return None
    task_device = get_task_device(task).partition(":")[0]
    if requested == "cpu" and task_device != "cpu":
        raise ConfigError(
            f"device: the task is on {task_device}. Remove its device to train on the CPU."
        )
    if requested is not None:
        return requested
    return "cuda" if task_device == "cpu" and torch.cuda.is_available() else task_device


def _write_advice(search: Search, workload: Workload, path: Path, device: str | None) -> Advice:
    """Write the experiment of the best method so far to ``path``, and return the advice.

    An experiment file cannot shard a model. So if sharding is better, the advised training loop
    has another candidate than that file.
    """
    winner = search.winner
    loop_winner = choose_for_loop(search)
    verdict = describe_verdict(search, workload)
    _write_experiment(path, workload, winner, verdict)

    if loop_winner is not winner or _needs_script(winner.settings[0]):
        command = format_loop_command(workload.fleet)
    else:
        command = format_command(path, workload.fleet, device)
        if not _can_write_task(workload):
            command = f"# First add your task to {path.name}.\n{command}"

    return Advice(
        verdict=verdict,
        ranking=_rank_candidates(search, loop_winner),
        reference=search.plain[0],
        winner=winner,
        fleet=workload.fleet,
        notes=_list_notes(workload, loop_winner),
        page=path.with_name(PAGE),
        experiment=path,
        command=command,
        code=format_loop(
            workload, loop_winner.settings[0], loop_winner.steps, loop_winner.replicas
        ),
    )


def _needs_script(setting: Setting) -> bool:
    """Return whether only a user's script runs ``setting`` in the way that it was timed."""
    # AsGrad and delayed Nesterov were timed as a script runs them, without a server.
    is_server_method = not isinstance(ALGORITHMS.parse(setting.algorithm), Gossip)
    return is_server_method or setting.balance == DIVIDED


def _can_write_task(workload: Workload) -> bool:
    """Return False if the task is a Python object or only a size, which no file can name."""
    return workload.has_model and isinstance(workload.task, str | Mapping)


def _write_experiment(path: Path, workload: Workload, winner: Candidate, verdict: str) -> None:
    """Write the user's whole job with the winning method, and the verdict as a comment."""
    table = workload.describe_run(winner.settings[0], winner.steps, workload.seed)
    comment = "".join(f"# {line}\n" for line in textwrap.wrap(verdict, COMMENT_WIDTH))
    if _can_write_task(workload):
        table = {"task": workload.task, **table}
    else:
        comment += '# task = "torch:model.py"  # add yours\n'
    _write_file(path, comment + tomli_w.dumps(files.rewrite_paths(table, make_relative)))


def _rank_candidates(search: Search, loop_winner: Candidate) -> list[Candidate]:
    """Return all candidates: the advised ones first, and then the others by their time."""
    winner = search.winner
    sharded = [] if search.merged is None else [search.merged]

    def find_rank(candidate: Candidate) -> tuple[bool, bool, float, float]:
        return (
            candidate is not loop_winner,
            candidate is not winner,
            candidate.seconds,
            candidate.batch_s,
        )

    return sorted([*search.plain, *sharded, *search.launched, *search.rivals], key=find_rank)


def _list_notes(workload: Workload, advised: Candidate) -> list[str]:
    """Return what was assumed, and for a large model the memory of the advised method."""
    notes = list(workload.notes)
    if advised.settings[0].balance == DIVIDED and workload.fleet.fixed_cost is None:
        notes.append(FREE_MICRO_BATCHES)
    if workload.parameters >= LARGE_MODEL:
        notes.append(describe_memory(advised, workload))
    return notes


def _write_file(path: Path, text: str) -> None:
    try:
        write_atomically(path, text.encode())
    except OSError as error:
        raise StorageError(f"{path.parent}: cannot be written ({error.strerror})") from None
