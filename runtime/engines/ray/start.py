"""Import, start and stop Ray. A Ray that the user started is left running."""

import logging
import os
import re
import signal
import socket
import sys
import time
import traceback
import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any

import psutil

from offbeat.core import system
from offbeat.core.errors import ComputeError, ConfigError
from offbeat.core.imports import USER_MODULE_PREFIX
from offbeat.core.install import describe_install_command
from offbeat.core.mapped_files import MappedFile
from offbeat.core.script_state import Transfer
from offbeat.core.temp_folders import open_temp_folder
from offbeat.core.user_pickle import has_helper_modules
from offbeat.runtime.compute.shipment import Shipment, names_own_code
from offbeat.runtime.engines.ray.job import read_job_environment
from offbeat.runtime.engines.ray.loopback import loopback_only, override_variables
from offbeat.runtime.engines.ray.slow_start import assign_agent_ports
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.run.signals import defer_interrupts, is_main_thread
from offbeat.workers.tasks.isolation import is_builtin
from offbeat.workers.tasks.torch.device import get_task_device

MIN_VERSION = 2, 40
# Ray's own log lines about events that the run reports itself.
NOISE = "A worker died or was killed|PYTHON worker processes have been|Raylet is terminated"
PROCESSES = {"gcs_server", "raylet"}
START_ATTEMPTS = 4  # of a local Ray that times out
CONNECT_TIMEOUT_S = 5.0  # timeout for connecting to a cluster
CHECK_INTERVAL_S = 1.0  # interval between checks of Ray's processes
FILE_CHECK_S = 30.0  # for the cluster's machines to say whether they have a file
log = logging.getLogger("offbeat")


def load() -> ModuleType:
    """Import Ray, and raise ``ConfigError`` if it is missing, broken or too old."""
    system.require_posix('engine = "ray"')
    try:
        with _environment("RAY_DEDUP_LOGS_SKIP_REGEX", NOISE):  # read when it is imported
            import ray
    except ImportError as error:
        why = "is not installed" if error.name == "ray" else f"cannot be imported ({error})"
        command = describe_install_command("ray")
        raise ConfigError(f'engine = "ray": Ray {why}; {command}') from None
    except Exception as error:  # a broken installation can raise anything
        raise ConfigError(
            f'engine = "ray": Ray cannot be imported ({type(error).__name__}: {error}); '
            "install it again"
        ) from None
    version = str(getattr(ray, "__version__", "0"))
    if tuple(map(int, re.findall(r"\d+", version)[:2])) < MIN_VERSION:
        oldest = ".".join(map(str, MIN_VERSION))
        raise ConfigError(f'engine = "ray" needs Ray {oldest} or newer, not {version}')
    for name, module in [*sys.modules.items()]:
        if name.startswith(USER_MODULE_PREFIX):  # a user's file, which actors cannot import
            ray.cloudpickle.register_pickle_by_value(module)
    return ray


class Session:
    """This process's connection to Ray.

    Args:
        stop: Stops whatever was started. It must be safe to call twice.
        processes: The Ray processes that the session depends on.
    """

    def __init__(self, stop: Callable[[], None], processes: Sequence[psutil.Process] = ()) -> None:
        self.stop = stop
        self._processes = processes
        self._next_s = 0.0

    def check(self) -> None:
        """Check that Ray's processes are alive, because Ray takes a minute to notice by itself.

        Raises:
            ComputeError: One of the processes has died.
        """
        now_s = time.monotonic()
        if now_s < self._next_s:
            return
        self._next_s = now_s + CHECK_INTERVAL_S
        for process in self._processes:
            if not process.is_running() or process.status() == psutil.STATUS_ZOMBIE:
                raise ComputeError(f"Ray is gone: its process {process.pid} died")


def start(address: str = "local") -> Session:
    """Make sure that Ray is running in this process.

    If Ray is already initialised, it is used and left running. Otherwise "local" starts a private
    Ray, and any other address joins that cluster and uploads this package to it.

    Raises:
        ConfigError: Ray is missing, too old or broken, the address is a URL, or the cluster is
            unreachable.
    """
    ray = load()
    if ray.is_initialized():
        _warn_of_upload(ray)
        return Session(lambda: None)
    if address == "local":
        return _start_local(ray)
    if "://" in address:
        raise ConfigError(
            f'engine = "ray": the address "{address}" is not supported, because offbeat uses '
            "neither Ray Client nor the dashboard. Start the run on a node of the cluster, for "
            'example with ray job submit, and use address = "auto" or the head\'s "host:6379".'
        )
    import offbeat

    try:
        _check_reachable(address)
        with _keep_sigterm_handler(), _keep_debugger():
            paths = list(offbeat.__path__)  # ray job submit fails on a module object
            # Ray refuses a field that the job has too. The nodes then need offbeat installed.
            has_modules = "py_modules" in (read_job_environment() or {})
            upload = None if has_modules else {"py_modules": paths}
            ray.init(address, runtime_env=upload, **_make_quiet_options())
    except Exception as error:  # Ray raises many different types
        raise ConfigError(
            f'engine = "ray": cannot join a cluster at "{address}" ({_first_line(error)}); '
            'use address = "local" to start one'
        ) from None
    _warn_of_upload(ray)
    return Session(ray.shutdown)


def _warn_of_upload(ray: ModuleType) -> None:
    """Warn if Ray uploaded the working directory, as Ray 2.60 does under ``uv run``."""
    if ray.get_runtime_context().runtime_env.get("working_dir"):
        log.warning(
            "Ray copies %s to the cluster's machines, without the files in .gitignore; actors read "
            "from and write to that copy",
            Path.cwd(),
        )


class PrivateCopy:
    """Unpickles as a private copy of its contents, in the state of the sender's script.

    Arrays in Ray's object store are shared by all processes on a machine, and torch would write
    into them.

    Args:
        held: The contents.
        source: The device of the task among them.
        target: The device on which the tensors of ``source`` are unpickled; None for the same.
        experiment: The run, whose task the receiver checks.
    """

    def __init__(
        self,
        held: Any,
        source: str = "cpu",
        target: str | None = None,
        experiment: Experiment | None = None,
    ) -> None:
        self._held = held
        self._source = source
        self._target = target
        self._experiment = experiment

    def __reduce__(self) -> tuple[Any, ...]:
        ray = load()
        environment = ray.get_runtime_context().runtime_env if ray.is_initialized() else {}
        transfer = Transfer("ray.cloudpickle", _is_on_all_nodes, "working_dir" in environment)
        shipment = Shipment(self._held, self._source, self._experiment, transfer)
        return Shipment.load, (shipment, self._target)


def _is_on_all_nodes(file: MappedFile) -> bool:
    """Return whether every machine of the cluster can map a file."""
    # Ray is pickling on this thread, and a call would disturb its count of references.
    with ThreadPoolExecutor(1) as thread:
        is_shared = thread.submit(_ask_nodes_for_file, file).result()
    if not is_shared:
        log.warning(
            f'engine = "ray": not every machine has the memory-mapped file {file.path}, so each '
            "actor gets a copy in memory. Put it on a file system that they share."
        )
    return is_shared


def _ask_nodes_for_file(file: MappedFile) -> bool:
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy as On

    ray = load()
    if not ray.is_initialized():
        return False
    nodes = {node["NodeID"] for node in ray.nodes() if node["Alive"]}
    ask = ray.remote(num_cpus=0)(lambda file: file.is_present())
    calls = [
        ask.options(scheduling_strategy=On(node, soft=False)).remote(file)
        for node in nodes - {ray.get_runtime_context().get_node_id()}
    ]
    try:
        return all(ray.get(calls, timeout=FILE_CHECK_S))
    except ray.exceptions.RayError as error:
        log.warning("a machine did not look for %s: %s", file.path, last_line(error))
        return False


def copy_if_mutable[Held](
    held: Held, *parts: Any, device: str | None = None, experiment: Experiment | None = None
) -> Held | PrivateCopy:
    """Wrap ``held`` in ``PrivateCopy`` if any of ``parts`` uses torch or user code.

    The first part is the task, which the receiver moves to ``device``, and checks if it is that of
    ``experiment``.
    """
    shared = all(is_builtin(part) and not hasattr(part, "to") for part in parts)
    if (
        shared
        and not has_helper_modules()
        and not (experiment and names_own_code(held, experiment))
    ):
        return held
    return PrivateCopy(held, get_task_device(parts[0]), device, experiment)


def _check_reachable(address: str) -> None:
    """Check that "host:port" accepts connections, because Ray would retry for minutes."""
    host, _, port = address.rpartition(":")
    if host and port.isdecimal():
        socket.create_connection((host.strip("[]"), int(port)), CONNECT_TIMEOUT_S).close()


def _start_local(ray: ModuleType, tries: int = START_ATTEMPTS) -> Session:
    """Start a private Ray that listens on loopback only, in a temporary folder.

    Ray gives its agents 15 s to start however busy the machine is. A retry avoids that limit.
    """
    if os.environ.get("RAY_ADDRESS"):
        log.warning('RAY_ADDRESS is ignored; use engine = "ray(address=auto)" to follow it')
    confinement = ExitStack()
    # Ray's sockets need a short path.
    folder = str(confinement.enter_context(open_temp_folder("ray-", system.SHORT_TEMP_FOLDER)))

    def stop() -> None:
        with defer_interrupts():
            ray.shutdown()
            confinement.close()

    try:
        confinement.enter_context(loopback_only())
        if tries < START_ATTEMPTS:
            confinement.enter_context(assign_agent_ports())
        with (
            # ray.init would wait forever for a prestarted worker that takes over 60 s to register.
            _environment("RAY_prestart_worker_first_driver", "0"),
            # By default the raylet exits if its agent for runtime environments needs over 30 s.
            _environment("RAY_agent_register_timeout_ms", "300000"),
            _keep_working_folder(ray),
            _keep_sigterm_handler(),
            _keep_debugger(),
        ):
            ray.init("local", include_dashboard=False, _temp_dir=folder, **_make_quiet_options())
    except BaseException as error:
        kill_unfinished_node(error)
        stop()
        if isinstance(error, ConfigError) or not isinstance(error, Exception):
            raise
        if tries > 1 and "timed out" in str(error):
            log.warning("Ray did not start in time, so trying again; is this machine busy?")
            return _start_local(ray, tries - 1)
        raise ConfigError(f'engine = "ray": Ray does not start ({_first_line(error)})') from None
    began = [child for child in psutil.Process().children() if child.name() in PROCESSES]
    return Session(stop, began)


def kill_unfinished_node(error: BaseException) -> None:
    """End the processes of a Ray node whose constructor has raised ``error``.

    ``ray.shutdown()`` does not know that node, and only the traceback still refers to it.
    """
    for frame, _ in traceback.walk_tb(error.__traceback__):
        node: Any = frame.f_locals.get("self")
        if frame.f_globals.get("__name__") == "ray._private.node" and hasattr(
            node, "all_processes"
        ):
            node.kill_all_processes(check_alive=False, wait=True)
            return


@contextmanager
def _environment(name: str, value: str) -> Iterator[None]:
    """Set an environment variable temporarily, unless the user has set it."""
    given = name in os.environ
    os.environ.setdefault(name, value)
    try:
        yield
    finally:
        if not given:
            del os.environ[name]


@contextmanager
def _keep_working_folder(ray: ModuleType) -> Iterator[None]:
    """Keep actors in the current folder.

    Under ``uv run``, Ray 2.60 would otherwise run them in a copy of the working directory that
    lacks the files in .gitignore.
    """
    constants = ray._private.ray_constants
    name = "RAY_ENABLE_UV_RUN_RUNTIME_ENV"
    before = getattr(constants, name, False)
    setattr(constants, name, False)
    try:
        yield
    finally:
        setattr(constants, name, before)


@contextmanager
def _keep_sigterm_handler() -> Iterator[None]:
    """Restore a handler that Ray replaces with its own, which would exit without saving."""
    handler = signal.getsignal(signal.SIGTERM)
    try:
        yield
    finally:
        if callable(handler) and is_main_thread():
            signal.signal(signal.SIGTERM, handler)


def _keep_debugger() -> AbstractContextManager[None]:
    """Restore the debugger of ``breakpoint()``, which Ray replaces even beyond its shutdown."""
    return override_variables({"PYTHONBREAKPOINT": os.environ.get("PYTHONBREAKPOINT")})


def _make_quiet_options() -> dict[str, object]:
    namespace = f"offbeat-{uuid.uuid4().hex[:8]}"
    return {"namespace": namespace, "log_to_driver": False, "logging_level": "ERROR"}


def _first_line(error: Exception) -> str:
    return f"{type(error).__name__}: {error}".split("\n")[0]


def last_line(error: Exception) -> str:
    """Return the last line of an error's text, which may be a traceback."""
    return str(error).strip().split("\n")[-1]
