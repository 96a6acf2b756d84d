"""What every engine gives the processes that it starts: objects, the script's state and a check.

The driver makes a ``Shipment``. A process calls its ``load``, and ``check_task`` once the task is
on its device. The engine carries the warnings back, and ``report_warning`` shows them.

The user's modules are imported and then corrected variable by variable, since pickling a module by
value fails at its first lock.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from offbeat.core.logs import log, report_fault
from offbeat.core.own_modules import refers_to_user_code
from offbeat.core.script_state import LOCAL, ScriptState, Transfer, is_warning
from offbeat.runtime.compute.loss_check import Reference, find_difference, measure_references
from offbeat.runtime.experiment.code_files import list_code_files
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.torch import device as devices
from offbeat.workers.work.contract import OwnLoop

# That of the last shipment. Ray loads one while it unpickles an actor's arguments.
_pending_checks: list[Callable[[Task], list[str]]] = []
_logged: set[str] = set()  # in the driver, the lists of replaced names since the last shipment


class Shipment:
    """A picklable snapshot of objects for a run's processes.

    Args:
        value: The objects, or None if the processes build them from the run's settings. An error
            of pickling them is passed on.
        source: The device of the task among them.
        experiment: The run, whose task the processes check.
        transfer: Describes the processes.
    """

    def __init__(
        self,
        value: object,
        source: str = "cpu",
        experiment: Experiment | None = None,
        transfer: Transfer = LOCAL,
    ) -> None:
        self._source = source
        self._seed = 0 if experiment is None else experiment.seed
        work = None if experiment is None else experiment.work
        loop = work.loop if isinstance(work, OwnLoop) else None
        modules = [loop.partition(":")[0]] if isinstance(loop, str) else []
        files = list_code_files(experiment.table()) if experiment and value is None else []
        # First, since a batch may open files that cannot be pickled.
        self._state = ScriptState(value, transfer, modules, files)
        self._references: list[Reference] = []
        if experiment is not None and not experiment.own_loops:
            self._references = measure_references(experiment.task, self._seed)
        if self._state.kept:  # with generators of their own, only a loss without them must agree
            self._references = [one._replace(platform=None) for one in self._references]
        _logged.clear()

    def load(self, device: str | None = None) -> Any:
        """Enter the script's state, and return the objects for a process on ``device``."""
        unpickler_class = devices.choose_unpickler(self._source, device)
        is_moved = device not in (None, self._source)
        value, warnings, doubts, replaced = self._state.restore(unpickler_class, is_moved)
        messages = [*replaced, *warnings]
        _pending_checks[:] = [partial(_check_loss, self._seed, self._references, messages, doubts)]
        return value


def names_own_code(value: object, experiment: Experiment) -> bool:
    """Return whether built-in parts run a user's code, such as a loop or a schedule's function."""
    return experiment.own_loops or refers_to_user_code(value)


def check_task(task: Task) -> list[str]:
    """Return what a shipment has replaced, and warnings if this process still differs."""
    return _pending_checks.pop()(task) if _pending_checks else []


def _check_loss(
    seed: int, references: list[Reference], warnings: list[str], doubts: str, task: Task
) -> list[str]:
    losses = find_difference(task, seed, references)
    if losses is None:
        return warnings
    cause = (
        "global state that the script has changed in an installed package, an attribute that "
        "pickling drops, or a file that differs on the worker"
    )
    if doubts:
        cause = f"a variable that did not reach the worker: {doubts}. It may also be {cause}"
    warning = (
        f"A worker's loss differs from your script's on the same batch and model ({losses[0]:.5g} "
        f"instead of {losses[1]:.5g}), so it trains something else. The likely cause is {cause}. "
        "Keep such a value in the model or the data set, or set it when their module is imported."
    )
    return [*warnings, warning]


def report_warning(notes: list[str], warning: str) -> None:
    """Log a process's warning and add it to the run's notes, unless another has given it.

    A list of replaced names is only logged.
    """
    if not is_warning(warning):
        if warning not in _logged:
            _logged.add(warning)
            log.info("%s", warning)
        return
    subject = warning.partition("(")[0]
    if not any(note.startswith(subject) for note in notes):
        report_fault(notes, "differs", warning, why=warning)
