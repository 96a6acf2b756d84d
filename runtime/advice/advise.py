"""``offbeat.advise``: answers from the clock, then from trials, and writes the results."""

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
from offbeat.runtime.advice.workload import DIVIDED, Workload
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

    The methods that learn like DDP are ranked by the clock alone. The budget is then spent on
    training those that trade samples for time.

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
        on_safe_answer: Called with the answer of the clock, before anything is trained.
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
    given = {key: one for key, one in {"fleet": fleet, **settings}.items() if one is not None}
    folder = Path(folder)
    with _report_model_errors(), open_progress(progress, "advise") as bar:

        def show(share: float, label: str) -> None:
            if isinstance(bar, ProgressBar):
                bar(share, label)
            elif bar is not None:
                bar(share)

        workload = Workload(read_settings(task) | given)
        device = _choose_device(workload, device)
        workload.has_gpus = device not in (None, "cpu")
        with closing(CellsFile(folder / "trials")) as file:
            trials = Trials(workload, file, 60 * minutes, show)
            complete_fleet(trials)
            search = Search(trials)
            advice = _write_advice(search, workload, folder / SAFE, device)
            if on_safe_answer is not None:
                on_safe_answer(advice)
            if minutes and workload.can_run_model:
                show(0.0, "checking the model")
                workload.check_model()
                is_corrected = correct_step_time(trials)
                if has_unequal_workers(workload.fleet):  # micro-batches depend on it
                    is_corrected |= complete_fixed_cost(trials)
                if is_corrected:
                    search = Search(trials)
                    _write_advice(search, workload, folder / SAFE, device)
            if minutes:
                search.run(on_trials)
    advice = _write_advice(search, workload, folder / WINNER, device)
    _write_file(advice.page, render_page(advice))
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


def _choose_device(workload: Workload, given: str | None) -> str | None:
    """Return the kind of device of the advised command; None for a NumPy task."""
    import torch

    if not workload.has_model:
        return given or "cuda"
    task = workload.reference.task
    if not isinstance(task, TorchTask):
        if given not in (None, "cpu"):
            raise ConfigError(f"device: only a torch task can train on {given}. Remove device.")
        return None
    own = get_task_device(task).partition(":")[0]
    if given == "cpu" and own != "cpu":
        raise ConfigError(f"device: the task is on {own}. Remove its device to train on the CPU.")
    return given or ("cuda" if own == "cpu" and torch.cuda.is_available() else own)


def _write_advice(search: Search, workload: Workload, path: Path, device: str | None) -> Advice:
    """Write the user's whole job with the best method so far, and return the advice."""
    winner, looped = search.winner, choose_for_loop(search)
    # AsGrad and delayed Nesterov were timed as a script runs them, without a server.
    is_gossip = isinstance(ALGORITHMS.parse(winner.settings[0].algorithm), Gossip)
    needs_loop = looped is not winner or winner.settings[0].balance == DIVIDED or not is_gossip
    verdict = describe_verdict(search, workload)
    table = workload.describe_run(winner.settings[0], winner.steps, workload.seed)
    head = "".join(f"# {line}\n" for line in textwrap.wrap(verdict, 98))
    first = ""
    if workload.has_model and isinstance(workload.task, str | Mapping):
        table = {"task": workload.task, **table}
    else:
        head += '# task = "torch:model.py"  # add yours\n'
        if not needs_loop:  # whose command does not read the file
            first = f"# First add your task to {path.name}.\n"
    _write_file(path, head + tomli_w.dumps(files.rewrite_paths(table, make_relative)))

    ranking = [*search.plain, *filter(None, [search.merged]), *search.launched, *search.rivals]
    ranking.sort(key=lambda one: (one is not looped, one is not winner, one.seconds, one.batch_s))
    command = format_loop_command(workload.fleet)
    if not needs_loop:
        command = first + format_command(path, workload.fleet, device)
    notes = [describe_memory(looped, workload)] if workload.parameters >= LARGE_MODEL else []
    if looped.settings[0].balance == DIVIDED and workload.fleet.fixed_cost is None:
        notes.insert(0, FREE_MICRO_BATCHES)
    return Advice(
        verdict,
        ranking,
        search.plain[0],
        winner,
        workload.fleet,
        [*workload.notes, *notes],
        page=path.with_name(PAGE),
        experiment=path,
        command=command,
        code=format_loop(workload, looped.settings[0], looped.steps, looped.replicas),
    )


def _write_file(path: Path, text: str) -> None:
    try:
        write_atomically(path, text.encode())
    except OSError as error:
        raise StorageError(f"{path.parent}: cannot be written ({error.strerror})") from None
