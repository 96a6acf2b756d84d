"""Applies the environment variables that a script sets before ``import torch``.

A forked script finds torch already imported, and so does a machine's first process, which hosts the
store. So the script's own import is watched. A number of threads is applied on the spot. For any
other variable that torch reads while it is imported, the supervisor starts the script again in a
new interpreter that has the variable from the beginning.
"""

import builtins
import logging
import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING

import psutil
from threadpoolctl import ThreadpoolController

from offbeat.runtime.distributed.peers.disk.attempts import read_line, write_line
from offbeat.runtime.forking.preloading import LIBRARY_VARIABLES, Preloaded

if TYPE_CHECKING:
    from _typeshed import StrOrBytesPath

log = logging.getLogger("offbeat")

RESTART_REQUEST = "restart-request"  # a file in the supervisor's scratch folder
# The variables from which each library takes its number of threads. The first that is set counts.
THREAD_VARIABLES = {
    "numpy": ("OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS"),
    "torch": ("MKL_NUM_THREADS", "OMP_NUM_THREADS"),
}
# Prefixes of the variables of torch._dynamo, which a new interpreter imports later than torch.
COMPILER_VARIABLES = ("TORCHDYNAMO_", "TORCHINDUCTOR_", "TORCH_COMPILE", "TORCH_DYNAMO_")


def _find_file(scratch: Path, rank: int) -> Path:
    return scratch / f"early-variables-{rank}.json"


def _read_variables(scratch: Path, rank: int) -> dict[str, str | None]:
    """Return the early variables that a rank has reported so far; None for one that it removes."""
    return read_line(_find_file(scratch, rank), dict[str, str | None])


def add_to_environment(environment: Mapping[str, str], scratch: Path, rank: int) -> dict[str, str]:
    """Return a rank's environment with the early variables that it has reported."""
    variables = {**environment, **_read_variables(scratch, rank)}
    return {name: value for name, value in variables.items() if value is not None}


def has_restart_request(scratch: Path) -> bool:
    """Return whether a rank has ended to be started with its early variables."""
    return (scratch / RESTART_REQUEST).exists()


def take_restart_request(scratch: Path) -> bool:
    """Like ``has_restart_request``, and forget that."""
    is_requested = has_restart_request(scratch)
    (scratch / RESTART_REQUEST).unlink(missing_ok=True)
    return is_requested


class EarlyVariables:
    """Watches the script of one ``rank``, in a process that has ``preloaded`` torch."""

    def __init__(self, preloaded: Preloaded, scratch: Path, rank: int) -> None:
        self._preloaded = preloaded
        self._scratch = scratch
        self._rank = rank
        self._awaited = ["numpy", "torch"]  # the libraries that the script has not imported yet
        self._import = builtins.__import__
        self._putenv = os.putenv

    def watch(self) -> None:
        """Begin to watch. Call this just before the script runs."""
        builtins.__import__ = self._watch_import

    def _watch_import(
        self,
        name: str,
        globals: Mapping[str, object] | None = None,
        locals: Mapping[str, object] | None = None,
        fromlist: Sequence[str] | None = (),
        level: int = 0,
    ) -> ModuleType:
        library = name.partition(".")[0]
        if level == 0 and library in self._awaited:
            count = self._awaited.index(library) + 1  # torch imports NumPy
            imported, self._awaited = self._awaited[:count], self._awaited[count:]
            if library == "torch":
                self._note_torch_import()
            for library in imported:
                self._set_threads(library)
        return self._import(name, globals, locals, fromlist, level)

    def _note_torch_import(self) -> None:
        if builtins.__import__ == self._watch_import:
            builtins.__import__ = self._import
        known = _read_variables(self._scratch, self._rank)
        late = {
            name: os.environ.get(name)
            for name in self._preloaded.list_changed_variables(os.environ, LIBRARY_VARIABLES)
            if name not in known and not _is_thread_count(name)
        }
        if late:
            log.warning(
                "offbeat: %s sets %s before it imports torch, which was already imported for it. "
                "So it is started again in a new interpreter. To start faster, export that in the "
                "shell.",
                sys.argv[0],
                ", ".join(late),
            )
            write_line(_find_file(self._scratch, self._rank), known | late)
            (self._scratch / RESTART_REQUEST).touch()
            os._exit(1)
        if "torch._dynamo" in sys.modules:
            os.putenv = self._watch_putenv

    def _set_threads(self, library: str) -> None:
        """Give a library the threads that it would have chosen, had it been imported just now."""
        names = THREAD_VARIABLES[library]
        wanted = next(filter(None, map(os.environ.get, names)), "")
        loaded = next(filter(None, map(self._preloaded.environment.get, names)), "")
        if wanted == loaded or not wanted.isdecimal() or not int(wanted):
            return
        if library == "numpy":
            threads = min(int(wanted), psutil.cpu_count() or 1)
            ThreadpoolController().select(internal_api="openblas").limit(limits=threads)
        else:
            torch = sys.modules["torch"]
            cores = psutil.cpu_count(logical=False) if torch.backends.mkl.is_available() else None
            torch.set_num_threads(min(int(wanted), cores or int(wanted)))  # MKL's own limit

    def _watch_putenv(self, name: "StrOrBytesPath", value: "StrOrBytesPath") -> None:
        """Warn of a variable of torch's compiler that the script sets after ``import torch``."""
        self._putenv(name, value)
        variable = {os.fsdecode(name): os.fsdecode(value)}
        environment = self._preloaded.environment | variable
        for late in self._preloaded.list_changed_variables(environment, COMPILER_VARIABLES):
            log.warning(
                "offbeat: %s may have no effect, because torch's compiler was imported before the "
                "script was forked. Set it before import torch, or pass --start-method spawn.",
                late,
            )


def _is_thread_count(name: str) -> bool:
    """Return whether a variable is a number of threads that can be applied after the import."""
    is_known = any(name in names for names in THREAD_VARIABLES.values())
    return is_known and os.environ.get(name, "").isdecimal()
