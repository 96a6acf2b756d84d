"""Starts Python commands in milliseconds, as forks of the fork server of ``offbeat launch``.

A test of what a new interpreter imports, or of how it starts, uses ``subprocess`` instead.
"""

import atexit
import os
import runpy
import subprocess
import sys
from functools import cache, partial
from importlib.util import find_spec
from pathlib import Path
from subprocess import Popen
from unittest.mock import patch

from offbeat.runtime.forking.preloading import (
    INTERPRETER_VARIABLES,
    LIBRARY_VARIABLES,
    Preloaded,
    get_preloaded,
)
from offbeat.runtime.forking.programs import Program, fork_program
from offbeat.runtime.forking.server import ForkServer, request_fork
from offbeat.runtime.launch.start_method import PRELOADED

SUPPORT = Path(__file__).parent
MODULES_WITHOUT_TORCH = (
    "offbeat.runtime.cli.commands",
    "offbeat.runtime.engines.zmq.gossip",
    "offbeat.runtime.engines.zmq.server",
    "offbeat.runtime.engines.zmq.worker",
)
MODULES = (
    *PRELOADED,
    *MODULES_WITHOUT_TORCH,
    "offbeat.runtime.launch.fleet.driver",
    "offbeat.runtime.distributed.torchrun.backend",
    "torch.distributed.run",
)
TRAINERS = tuple(  # a value of ``preload``
    f"offbeat.integrations.{name}" for name in ("transformers", "lightning") if find_spec(name)
)
# A command that changes one of these needs a new interpreter.
START_VARIABLES = (*INTERPRETER_VARIABLES, *LIBRARY_VARIABLES, "HF_")
ENVIRONMENT = dict(os.environ)
PYTHONPATH = os.pathsep.join(filter(None, [ENVIRONMENT.get("PYTHONPATH"), str(SUPPORT)]))
TORCHRUN_HANDLER = "torch.distributed.elastic.multiprocessing.subprocess_handler.subprocess_handler"
TORCHRUN_API = "torch.distributed.elastic.multiprocessing.api"


def read_network_namespace():
    """Return the name of the calling thread's network namespace."""
    return os.readlink("/proc/thread-self/ns/net")


NETWORK_NAMESPACE = read_network_namespace()


@cache
def get_server(modules):
    """Return the server that has imported these ``modules``. The first call starts it."""
    with patch("subprocess.Popen", Popen):  # ``run_forked`` may have replaced it
        server = ForkServer([*modules, __name__], ENVIRONMENT | {"PYTHONPATH": PYTHONPATH})
    atexit.register(server.close)
    return server


def needs_new_interpreter(python, environment, options):
    """Return whether a fork of a server would lack something that the caller has set up."""
    if python != sys.executable or options.get("preexec_fn"):
        return True
    if read_network_namespace() != NETWORK_NAMESPACE:
        return True
    changed = Preloaded(ENVIRONMENT).list_changed_variables(environment, START_VARIABLES)
    if changed == ["PYTHONPATH"]:
        folders = environment.get("PYTHONPATH", "").split(os.pathsep)
        return not set(folders) <= set(PYTHONPATH.split(os.pathsep))
    return bool(changed)


class ForkedPopen(subprocess.Popen):
    """A ``Popen`` for ``python -m MODULE``, ``python -c CODE`` or ``python SCRIPT``.

    The process is the server's child, in the server's process group unless it starts a session.
    That server has also imported the modules in ``preload``. Without ``with_torch``, the process
    imports torch itself if it needs it, as a new interpreter would.
    """

    _fork = None

    def __init__(self, args, preload=(), with_torch=True, on_start=None, **options):
        self._on_start = on_start
        self._modules = (*(MODULES if with_torch else MODULES_WITHOUT_TORCH), *preload)
        self._options = options
        super().__init__(args, **options)

    def _execute_child(self, args, *rest):
        python, *words = map(str, args)
        environment = dict(self._options.get("env") or os.environ)
        if get_preloaded() is not None:  # this is a fork of torchrun, whose ranks are its children
            start = partial(fork_program, on_start=self._on_start)
        elif needs_new_interpreter(python, environment, self._options):
            return super()._execute_child(args, *rest)
        else:
            environment["PYTHONPATH"] = PYTHONPATH
            start = partial(request_fork, get_server(self._modules).address)
        pipes = stdin, _, _, stdout, _, stderr = rest[9:15]
        descriptors = {n: n if end == -1 else end for n, end in enumerate((stdin, stdout, stderr))}
        descriptors |= {number: number for number in self._options.get("pass_fds", ())}
        directory = os.fspath(self._options.get("cwd") or ".")
        has_own_session = self._options.get("start_new_session", False)
        self._fork = start(
            Program(__name__, words, environment, directory, has_own_session), descriptors
        )
        self.pid, self._child_created = self._fork.pid, True
        self._close_pipe_fds(*pipes)

    def _internal_poll(self, **options):
        if self._fork is None:
            return super()._internal_poll(**options)
        with self._waitpid_lock:
            self.returncode = self._fork.poll()
        return self.returncode

    def _wait(self, timeout):
        if self._fork is None:
            return super()._wait(timeout)
        self.returncode = self._fork.wait(timeout)
        return self.returncode


def run_forked(command, preload=(), with_torch=True, **options):
    """Like ``subprocess.run``, with a ``ForkedPopen``."""
    with patch("subprocess.Popen", partial(ForkedPopen, preload=preload, with_torch=with_torch)):
        return subprocess.run(command, **options)


def fork_supervisor(command, **options):
    """Start the supervisor of the ZeroMQ engine, with torch if its ``command`` asks for that."""
    slow_imports = command[4].split(",")
    return ForkedPopen(command, with_torch="torch" in slow_imports, **options)


def make_torchrun_fork_ranks():
    """Have torchrun fork its ranks, and hold each until the last has been forked.

    Its store's thread looks up the name of each rank that connects. In a fork made during such a
    lookup, glibc gives that thread's resolver state to a new thread, which on ending closes the
    number of the resolver's socket. By then that number can belong to gloo, which aborts.
    """
    context = sys.modules[TORCHRUN_API].SubprocessContext

    def start_ranks(self, start=context._start):
        read_end, write_end = os.pipe()

        def wait_for_last_fork():
            os.close(write_end)
            os.read(read_end, 1)

        vars(sys.modules[TORCHRUN_HANDLER])["Popen"] = partial(
            ForkedPopen, on_start=wait_for_last_fork
        )
        try:
            start(self)
        finally:
            os.close(write_end)
            os.close(read_end)

    context._start = start_ranks
    # Checking for GPUs would initialise CUDA, and each rank would then need a new interpreter.
    without_gpus = patch("torch.accelerator.is_available", lambda: False)
    config = sys.modules["torch.distributed.launcher.api"].LaunchConfig
    config.__post_init__ = without_gpus(config.__post_init__)


def main():
    """In a fork, do what ``python`` does with the words in ``sys.argv``."""
    words = sys.argv[2:] if sys.argv[1] == "-u" else sys.argv[1:]
    # If a preloaded library has initialised CUDA, this is a new interpreter, which cannot fork.
    if words[:2] == ["-m", "torch.distributed.run"] and get_preloaded() is not None:
        make_torchrun_fork_ranks()
    sys.orig_argv = [sys.executable, *words]
    if "DEVICE_COUNTS_NAME" in os.environ and "torch" in sys.modules:
        from child_devices import enter_child  # child_site does this when torch is imported

        enter_child()
    if words[0] == "-m":
        sys.path.insert(0, os.getcwd())
        sys.argv = words[1:]
        sys.modules.pop(words[1] if "." in words[1] else "", None)  # or runpy would warn
        runpy.run_module(words[1], run_name="__main__", alter_sys=True)
    elif words[0] == "-c":
        sys.path.insert(0, "")
        sys.argv = ["-c", *words[2:]]
        sys.modules["__main__"] = type(sys)("__main__")
        exec(compile(words[1], "<string>", "exec"), vars(sys.modules["__main__"]))
    else:
        sys.path.insert(0, os.path.dirname(os.path.realpath(words[0])))
        sys.argv = words
        script = sys.modules["__main__"] = type(sys)("__main__")
        script.__file__ = os.path.abspath(words[0])
        exec(compile(Path(words[0]).read_bytes(), script.__file__, "exec"), vars(script))


if __name__ == "__main__":
    main()
