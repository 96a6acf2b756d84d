"""``offbeat.advise``: the advice for a model or a size, in place of a script.

The quick answer needs no training. A model then races as a script, if this machine can train it.
"""

import traceback
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import tomli_w

from offbeat.core.atomic_files import write_atomically
from offbeat.core.errors import ConfigError, OffbeatError, StorageError
from offbeat.runtime.advice.quick import give_quick_answer
from offbeat.runtime.advice.result import Advice, Candidate
from offbeat.runtime.advice.script_race import run_race
from offbeat.runtime.advice.script_study import Request, make_request
from offbeat.runtime.advice.workload import Workload
from offbeat.runtime.emulation.fleets import parse_fleet
from offbeat.runtime.experiment import files
from offbeat.runtime.experiment.components import fleet_table
from offbeat.runtime.experiment.loading import read_toml
from offbeat.runtime.report.race_caveats import list_race_caveats
from offbeat.runtime.report.race_verdict import (
    RaceVerdict,
    format_algorithm,
    get_recorded,
    name_entrant,
    write_script_lines,
)
from offbeat.runtime.report.studied import check_minutes
from offbeat.runtime.studies.lines import Table
from offbeat.runtime.studies.runner import Progress
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.tasks import Task
from offbeat.workers.tasks.torch.task_file import SCRIPT_MODULE

MINUTES = 10.0
FOLDER = "runs/advice"


def advise(
    task: Task | str | Path | float | Mapping[str, Any],
    fleet: Fleet | str | Path | int | Mapping[str, Any] | None = None,
    *,
    minutes: float = MINUTES,
    folder: str | Path = FOLDER,
    progress: Progress | bool = True,
    device: str | None = None,
    within: float | None = None,
    **settings: Any,
) -> Advice:
    """Find the soonest method that ends as well as your DDP run, on an emulated cluster.

    The task is trained with each method, as ``offbeat advise --script`` trains a script. Without
    a model, or without the time or the memory for that, the result is the quick answer: the
    soonest all-reduce.

    Args:
        task: The task, as for ``run``; the path of an experiment file; or a count of parameters,
            such as "7B".
        fleet: The cluster, as for ``run``; by default the file's. Its step time is measured on this
            machine, unless it has one.
        minutes: The budget of the race. 0 gives only the quick answer.
        folder: Where the runs and the report are written. A call continues from the runs in it.
        progress: As for ``study``.
        device: What the cluster trains on, such as "cuda". By default it is the fleet's, or CUDA if
            this machine has it or the task is a count, or else the task's.
        within: The share of DDP's loss by which a method may end worse; by default 0.01.
        **settings: Keys of an experiment: ``optimizer``, ``scheduler``, ``weight_decay``, ``seed``,
            and the ``stop`` of an all-reduce run. Of ``work``, only the clipping is used.

    Returns:
        The verdict, the ranking, and the line that follows the advice.

    Raises:
        ConfigError: A setting is invalid, or the model fails.
        StorageError: The folder cannot be written.
    """
    given = {key: one for key, one in {"fleet": fleet, **settings}.items() if one is not None}
    table = read_settings(task) | given
    quick, request = prepare_advice(table, Path(folder), minutes, device, within)
    if request is None:
        return quick
    result, _ = run_race(request, Path(folder), minutes=minutes, progress=progress)
    race = result.study.race
    assert race is not None
    verdict = RaceVerdict(result.study, race)
    if not verdict.is_decided:
        return replace(quick, notes=[verdict.describe(), *quick.notes])
    entrants = verdict.sort_entrants()
    ranking = [
        Candidate(
            name_entrant(one),
            format_algorithm(one.axes),
            one.average("step"),
            one.average("time_s"),
        )
        for one in entrants
    ]
    code = "\n".join(write_script_lines(entrants[0].axes, get_recorded(entrants[0])))
    notes = quick.assumptions + list_race_caveats(verdict)
    page = result.folder / "report.html"
    return Advice(
        verdict.describe(),
        ranking,
        verdict.tabulate(),
        code,
        quick.fleet,
        notes,
        quick.assumptions,
        page,
    )


def prepare_advice(
    table: Table,
    folder: Path,
    minutes: float,
    device: str | None = None,
    within: str | float | None = None,
    tune: Sequence[str] = (),
    also: Sequence[str] = (),
    only: Sequence[str] = (),
) -> tuple[Advice, Request | None]:
    """Return the quick answer for an experiment's settings, and their race if there can be one."""
    check_minutes(minutes)
    with _report_model_errors():
        workload = Workload(table, device)
        quick = give_quick_answer(workload)
        if not (minutes and workload.has_model):
            return quick, None
        if not workload.can_train(workload.fleet.workers):
            quick.notes.append("This machine lacks the memory to train all workers. Try fewer.")
            return quick, None
        workload.check_model()

    from offbeat.runtime.advice.model_script import write_script

    fleet_file = folder / "fleet.toml"
    # A script's batches are whole, and it is charged the fleet's rates.
    fleet = fleet_table(replace(workload.fleet, fixed_cost=None, costs=None, device=None))
    job = {"experiment": workload.table, "steps": workload.steps, "clip": workload.clip}
    try:
        script, *arguments = write_script(folder / "model", job)
        write_atomically(fleet_file, tomli_w.dumps({"fleet": fleet}).encode())
    except OSError as error:
        raise StorageError(f"{folder}: cannot be written ({error.strerror})") from None
    try:
        parse_fleet(str(fleet_file))
    except ConfigError as error:
        quick.notes.append(f"The methods cannot race: {error}")
        return quick, None
    arguments += ["--lr", "{lr}"] if tune else []
    length = str(workload.steps)
    options = workload.device, length, tune, also
    request = make_request(
        Path(script), arguments, str(fleet_file), *options, within=within, only=only
    )
    return quick, request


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
