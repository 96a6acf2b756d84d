"""Carries objects to a process that a run starts, with all that the user's script has set up.

A forked process would inherit that. But Ray's actors are not forked from the script, and neither
CUDA nor threads survive a fork.
"""

import os
import pickle
import platform
import re
import sys
import uuid
from collections.abc import Callable, Iterable, Sequence
from importlib import import_module, invalidate_caches
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import psutil

from offbeat.core.errors import ConfigError
from offbeat.core.linked_pickles import PieceReader, PieceWriter
from offbeat.core.mapped_files import MappedFile, MappedFiles
from offbeat.core.module_state import DEVICE_QUERIES, ModuleRestorer, Surroundings, capture_modules
from offbeat.core.own_modules import is_installed
from offbeat.core.torch_settings import apply_torch_settings, capture_torch_settings

VISIBLE_GPUS = "CUDA_VISIBLE_DEVICES"
# The beginnings of the environment variables that are set for each process.
PROCESS_VARIABLES = VISIBLE_GPUS, "HIP_VISIBLE", "ROCR_VISIBLE", "RAY_", "OMP_NUM_THREADS"
MAX_LISTED = 3  # variables in a message
MAX_REASON_LENGTH = 120
KEEP_VARIABLE = "OFFBEAT_KEEP_GLOBALS"  # names what the receivers keep as their imports make it
KEPT_PATTERN = re.compile(r"(\*|[^\W\d])\S*")
REPLACED = "Workers get your script's value of "  # begins a message that is no warning
NAMES_PER_MESSAGE = 15  # since a process can send its parent only short ones


class Transfer(NamedTuple):
    """What an engine knows about its processes.

    Args:
        cloudpickle: The name of the cloudpickle module to use.
        is_shared: Returns whether they all can map a file.
        has_own_folder: Whether they work in a copy of the working directory.
    """

    cloudpickle: str = "cloudpickle"
    is_shared: Callable[[MappedFile], bool] = MappedFile.is_present
    has_own_folder: bool = False


LOCAL = Transfer()


class Restored(NamedTuple):
    """The result of ``ScriptState.restore``.

    Args:
        value: The objects.
        warnings: About variables that are known to differ from the script's.
        doubts: The variables that may differ, as a list for a message; "" if there are none.
        replaced: Messages that name each variable which now has the script's value.
    """

    value: Any
    warnings: list[str]
    doubts: str
    replaced: Sequence[str] = ()


class ScriptState:
    """A picklable snapshot of a value, and of the state of this process on which it may depend.

    That is ``sys.path``, ``sys.argv``, the working directory, torch's settings, the variables of
    the user's own modules, and the environment variables that the script has set for these.

    Args:
        value: The objects. An error of pickling them is passed on.
        transfer: Describes the receivers.
        modules: The names of further modules that they will import.
        files: The Python files that they will run.

    Attributes:
        kept: The patterns in ``OFFBEAT_KEEP_GLOBALS``. The variables that they name are not sent.
    """

    _entered: ClassVar[uuid.UUID | None] = None  # the snapshot that ``call`` last restored

    def __init__(
        self,
        value: object = None,
        transfer: Transfer = LOCAL,
        modules: Iterable[str] = (),
        files: Iterable[str] = (),
    ) -> None:
        self._id = uuid.uuid4()
        self._host = platform.node()
        self._pid = os.getpid()
        self._home = os.path.expanduser("~")
        self._gpus = os.environ.get(VISIBLE_GPUS)
        self._folder = os.getcwd()
        self._has_own_folder = transfer.has_own_folder
        self._paths = [os.path.abspath(entry) if not entry else str(entry) for entry in sys.path]
        self._own_paths = [entry for entry in self._paths if not is_installed(entry)]
        self._argv = list(sys.argv)
        self._torch_settings = capture_torch_settings()
        self._cloudpickle = transfer.cloudpickle
        writer = PieceWriter(import_module(self._cloudpickle), MappedFiles(transfer.is_shared))
        writer.write_main(value)
        for name in modules:
            writer.modules.add_name(name)
        for path in files:
            writer.modules.add_file(Path(path).expanduser())
        self.kept = _read_kept_patterns()
        self._modules = capture_modules(writer, self.kept)
        self._pieces = writer.finish()
        self._queries_devices = bool(DEVICE_QUERIES & writer.modules.names)
        self._environment = _find_changed_environment(writer.modules.names)

    def restore(
        self, unpickler_class: type[pickle.Unpickler] = pickle.Unpickler, is_moved: bool = False
    ) -> Restored:
        """Put this process into the script's state, and unpickle the value.

        Args:
            unpickler_class: Reads the value and the variables.
            is_moved: Whether this process computes on another device than the script.
        """
        reader = PieceReader(self._pieces, unpickler_class)
        is_remote = platform.node() != self._host
        if not is_remote and os.getpid() == self._pid:
            return Restored(reader.read(0), [], "")
        self._restore_process(is_remote)
        has_other_devices = is_moved or is_remote or os.environ.get(VISIBLE_GPUS) != self._gpus
        restorer = ModuleRestorer(
            self._modules,
            self._pieces,
            reader,
            PieceWriter(import_module(self._cloudpickle), MappedFiles()),
            Surroundings(is_remote, has_other_devices and self._queries_devices, self._home),
        )
        restorer.restore(has_main=False)  # unpickling the value may already read variables
        value = reader.read(0)
        restorer.restore(has_main=True)
        self._apply_settings()  # an import may have changed them
        warnings = []
        if restorer.failures:
            warnings.append(
                f"A worker cannot take over {_list_reasons(restorer.failures)} from your script, "
                "and has what importing the module gives it, which may differ. Make the value "
                "picklable, or set it in the module's file."
            )
        for names in _split_names(restorer.generators):
            warnings.append(
                f"Every worker gets a copy of your script's random generator in {', '.join(names)}"
                ", so all draw the same numbers. To let each keep the generator that its import "
                f'creates, set the environment variable {KEEP_VARIABLE}="{",".join(names)}".'
            )
        replaced = [
            f"{REPLACED}{', '.join(names)}. To keep what the import gives them, list them in the "
            f"environment variable {KEEP_VARIABLE}."
            for names in _split_names(restorer.replaced)
        ]
        unsent = {one.describe(route): why for one in self._modules for route, why in one.unsent}
        unsent |= dict.fromkeys(self.kept, f"it is in {KEEP_VARIABLE}")
        doubts = _list_reasons(restorer.failures | restorer.missing | unsent)
        return Restored(value, warnings, doubts, replaced)

    def call[T](self, function: Callable[..., T], *arguments: object) -> tuple[T, list[str]]:
        """Call a function in the script's state. Each process restores the variables only once.

        Returns:
            The function's result, and the messages of that restoring, for the script's process.
        """
        messages = []
        if ScriptState._entered != self._id:
            restored = self.restore()
            messages = [*restored.replaced, *restored.warnings]
            ScriptState._entered = self._id
        self._apply_settings()
        return function(*arguments), messages

    def _restore_process(self, is_remote: bool) -> None:
        if not self._has_own_folder and os.access(self._folder, os.X_OK):
            os.chdir(self._folder)
        if is_remote or self._has_own_folder:  # it has its own packages
            inside = [path for path in self._own_paths if Path(path).is_relative_to(self._folder)]
            copies = [os.path.abspath(os.path.relpath(path, self._folder)) for path in inside]
            paths = [*sys.path, *copies, *self._own_paths]
        else:
            paths = [*self._paths, *sys.path]
        sys.path[:] = dict.fromkeys(paths)
        invalidate_caches()
        sys.argv[:] = self._argv
        self._apply_settings()

    def _apply_settings(self) -> None:
        for name, value in self._environment.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value
        apply_torch_settings(self._torch_settings)


def is_warning(message: str) -> bool:
    """Return whether a receiver's message is a warning, and does not only list replaced names."""
    return not message.startswith(REPLACED)


def _read_kept_patterns() -> list[str]:
    """Return the patterns in ``OFFBEAT_KEEP_GLOBALS``, or raise ConfigError for an invalid one."""
    patterns = [one.strip() for one in os.environ.get(KEEP_VARIABLE, "").split(",") if one.strip()]
    for pattern in patterns:
        if not KEPT_PATTERN.fullmatch(pattern):
            raise ConfigError(
                f'{KEEP_VARIABLE}: "{pattern}" is not the name of a module or a variable. Write '
                'names with commas between them, as in "data.rng,hosts", or "*" for all.'
            )
    return patterns


def _split_names(names: list[str]) -> list[list[str]]:
    starts = range(0, len(names), NAMES_PER_MESSAGE)
    return [names[start : start + NAMES_PER_MESSAGE] for start in starts]


def _find_changed_environment(names: set[str]) -> dict[str, str | None]:
    """Return those of ``names`` that this process has set, or removed (None), since its start.

    The others describe this machine or hold secrets, and must not reach a cluster.
    """
    initial = psutil.Process().environ()
    return {
        name: os.environ.get(name)
        for name in names & {*initial, *os.environ}
        if os.environ.get(name) != initial.get(name) and not name.startswith(PROCESS_VARIABLES)
    }


def _list_reasons(reasons: dict[str, str]) -> str:
    listed = [f"{name} ({why[:MAX_REASON_LENGTH]})" for name, why in reasons.items()]
    more = f" and {len(listed) - MAX_LISTED} more" if len(listed) > MAX_LISTED else ""
    return ", ".join(listed[:MAX_LISTED]) + more
