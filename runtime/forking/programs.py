"""Starts ``python -m module``, in a new interpreter or in a fork that behaves like one.

A fork has its own random seeds, runs its exit handlers and flushes its open files.
"""

import gc
import io
import logging
import os
import signal
import subprocess
import sys
import time
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import suppress
from importlib import import_module
from typing import NamedTuple, NoReturn

from offbeat.core import system
from offbeat.runtime.forking.preloading import (
    INTERPRETER_VARIABLES,
    LIBRARY_VARIABLES,
    Preloaded,
    get_preloaded,
)

PYTHON_FLAGS = ("-u", "-P")  # unbuffered output, and the working directory is not on sys.path
STANDARD_STREAMS = {0: 0, 1: 1, 2: 2}
WAIT_POLL_S = 0.01


class Program(NamedTuple):
    """A Python program, and the surroundings in which it starts.

    Attributes:
        module: The name of a module with a function ``main``, which ``python -m`` also calls.
        arguments: The program's ``sys.argv[1:]``.
        environment: All its environment variables.
        directory: Its working directory.
        has_own_session: Whether it leads a new session and process group.
    """

    module: str
    arguments: list[str]
    environment: dict[str, str]
    directory: str = "."
    has_own_session: bool = False

    @property
    def command(self) -> list[str]:
        """The command line that runs the program in a new interpreter."""
        return [sys.executable, *PYTHON_FLAGS, "-m", self.module, *self.arguments]


class ForkedProcess(ABC):
    """A handle on a forked program, with the methods of ``subprocess.Popen`` that control one."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None

    @abstractmethod
    def _read_exit_code(self) -> int | None:
        """Return the exit code without waiting, or None. It is not called again after a code."""

    def poll(self) -> int | None:
        """Return the exit code, which is negative after a signal; None while the process runs."""
        if self.returncode is None:
            self.returncode = self._read_exit_code()
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Return the exit code, or raise ``subprocess.TimeoutExpired`` after so many seconds."""
        start_s = time.monotonic()
        while (code := self.poll()) is None:
            if timeout is not None and time.monotonic() - start_s > timeout:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
            time.sleep(WAIT_POLL_S)
        return code

    def send_signal(self, number: int) -> None:
        """Send a signal, unless the process has ended. A signal handler may call this."""
        if self.returncode is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        """Send SIGTERM."""
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL."""
        self.send_signal(-system.KILLED_CODE)


class ForkedChild(ForkedProcess):
    """A program that this process has forked itself."""

    def _read_exit_code(self) -> int | None:
        return system.poll_child(self.pid)


Process = subprocess.Popen[bytes] | ForkedProcess


def spawn_program(program: Program, descriptors: Mapping[int, int]) -> "subprocess.Popen[bytes]":
    """Start a program in a new interpreter.

    Args:
        program: What to start.
        descriptors: For each descriptor of the program, the one of this process that it copies.
            Above 2, both have the same number.
    """
    return subprocess.Popen(
        program.command,
        stdin=descriptors[0],
        stdout=descriptors[1],
        stderr=descriptors[2],
        pass_fds=[number for number in descriptors if number > 2],
        cwd=program.directory,
        env=program.environment,
        start_new_session=program.has_own_session,
    )


def fork_program(
    program: Program, descriptors: Mapping[int, int], on_start: Callable[[], None] | None = None
) -> ForkedChild:
    """Start a program in a fork of this process, which has called ``preload_modules``.

    If the preloaded libraries do not suit the program, the fork executes a new interpreter.

    Args:
        program: What to start.
        descriptors: For each descriptor of the program, the one of this process that it copies.
        on_start: The fork calls this once it is in its session, and before it closes any file.
    """
    preloaded = get_preloaded()
    assert preloaded is not None
    sys.stdout.flush()
    sys.stderr.flush()
    if pid := system.fork_process(_forget_parent):
        return ForkedChild(pid)
    try:
        if program.has_own_session:
            system.start_session()
        if on_start is not None:
            on_start()
        system.replace_descriptors(descriptors, keep=preloaded.descriptors)
        os.chdir(program.directory)
        if not _can_use_libraries(program, preloaded):
            os.execve(sys.executable, program.command, program.environment)
        _reset_interpreter(program, preloaded)
    except BaseException as error:  # the callers belong to the parent, so nothing may reach them
        sys.__excepthook__(type(error), error, error.__traceback__)
        os._exit(1)
    _run_and_exit(program.module)


def _forget_parent() -> None:
    """Drop the parent's signal handlers, and leave its objects, which may own files, alone."""
    gc.freeze()
    for finalizer in list(vars(weakref.finalize)["_registry"]):  # as of a TemporaryDirectory
        finalizer.atexit = False
    signal.set_wakeup_fd(-1)
    for number in signal.valid_signals():
        if callable(signal.getsignal(number)):
            is_interrupt = number == signal.SIGINT
            signal.signal(number, signal.default_int_handler if is_interrupt else signal.SIG_DFL)


def _can_use_libraries(program: Program, preloaded: Preloaded) -> bool:
    """Return whether the preloaded libraries work in this fork as newly imported ones would."""
    torch = sys.modules.get("torch")
    if torch is not None and torch.cuda._is_in_bad_fork():  # an import has initialised CUDA
        return False
    prefixes = INTERPRETER_VARIABLES + LIBRARY_VARIABLES
    return not preloaded.list_changed_variables(program.environment, prefixes)


def _reset_interpreter(program: Program, preloaded: Preloaded) -> None:
    """Give this fork what a new interpreter would have after the same imports."""
    os.environ.clear()
    os.environ.update(preloaded.added_variables | program.environment)
    sys.argv = [program.module, *program.arguments]
    sys.path[:] = preloaded.path
    sys.orig_argv = program.command
    system.set_process_title(program.command)
    system.skip_inherited_destructors()
    _reopen_standard_streams()
    sys.excepthook = sys.__excepthook__
    logging.root.handlers.clear()
    # Python's own ``random`` and ``tempfile`` take a new seed by themselves.
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()
    if torch := sys.modules.get("torch"):
        torch.default_generator.seed()


def _reopen_standard_streams() -> None:
    """Replace the three streams, which remember properties of the parent's files."""
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        old = getattr(sys, f"__{name}__")
        file = io.FileIO(number, "w" if number else "r", closefd=False)
        file.name = f"<{name}>"
        stream = io.TextIOWrapper(
            file if number else io.BufferedReader(file),
            encoding=getattr(old, "encoding", None),
            errors=getattr(old, "errors", None),
            newline="\n",
            write_through=True,
        )
        vars(stream)["mode"] = "w" if number else "r"
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def _run_and_exit(module: str) -> NoReturn:
    """Call a module's ``main``, and end as the interpreter does after its main module."""
    code = 1
    try:
        import_module(module).main()
        code = 0
    except SystemExit as error:
        if error.code is None or isinstance(error.code, int):
            code = (error.code or 0) % 256
        else:
            print(error.code, file=sys.stderr)
    except BaseException as error:
        sys.last_type, sys.last_value, sys.last_traceback = type(error), error, error.__traceback__
        sys.excepthook(type(error), error, error.__traceback__)
    finally:
        system.exit_interpreter(code)
