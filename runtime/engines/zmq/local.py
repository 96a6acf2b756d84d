"""Runs workers or peers on this machine: one process imports what they need and forks them.

    python -m offbeat.runtime.engines.zmq.local PIPE,WARNINGS MODULES TORCH ROLE

ROLE is "worker ENDPOINT COUNT KEYS [DEVICE...]" or "peer FOLDER". MODULES is a comma-separated list
of slow imports to do before forking, and TORCH is the caller's torch settings as JSON. PIPE is the
descriptor of a connection to a ``ProcessLauncher``. It carries the pickled objects of
``local_objects``, then commands, and back each child's exit. This process and all its children exit
when it closes, so none is left behind whatever happens to the caller. Where forking is unsafe, as
on macOS, each child is a new interpreter that prepares its work itself. WARNINGS is the
descriptor on which the children send their warnings.
"""

import json
import logging
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path

from offbeat.core import logs, system
from offbeat.core.errors import OffbeatError
from offbeat.core.torch_settings import apply_torch_settings, call_with_torch_settings
from offbeat.runtime.compute.supervisor import ProcessSupervisor
from offbeat.runtime.engines.zmq.launcher import END_S, KILL, START, set_warning_pipe
from offbeat.runtime.engines.zmq.replacement import allow_replacement
from offbeat.runtime.forking.preloading import preload_modules

POLL_S = 0.1


def _run_child(run: Callable[[str], object], warnings: Connection, parent: int, name: str) -> None:
    """Call ``run(name)``, report its error, and exit with the error's code."""
    code = 1
    try:
        system.leave_process_group()  # Ctrl-C goes to the server only, which then ends the run
        system.exit_with_parent(parent)
        signal.signal(signal.SIGINT, signal.default_int_handler)  # the supervisor's request to stop
        allow_replacement(is_supervised=True)
        logs.set_log_identity(node=name)
        set_warning_pipe(warnings)
        run(name)
        code = 0
    except OffbeatError as error:
        code = error.exit_code
        if logs.wants_json_logs():
            logs.log_event("failed", str(error), logging.ERROR, exit_code=code)
        else:
            print(f"offbeat: {name}: {error}", file=sys.stderr, flush=True)
    except KeyboardInterrupt:
        code = 130
    except BaseException:
        logging.exception("%s failed", name)
    finally:
        os._exit(code)


def _prepare_workers(
    objects: bytes, endpoint: str, count: str, keys: str, *device_names: str
) -> tuple[list[str], Callable[[str], object]]:
    import offbeat.runtime.experiment.experiment  # noqa: F401 - imported once, before forking
    from offbeat.runtime.engines.zmq.local_objects import get_device_of
    from offbeat.runtime.engines.zmq.worker import Worker

    names = [f"local-{i}" for i in range(int(count))]

    def run(name: str) -> None:
        device = get_device_of(names.index(name), device_names)
        Worker(endpoint, name, Path(keys) if keys else None, device, objects=objects).run()

    return names, run


def _prepare_peers(objects: bytes, folder: str) -> tuple[list[str], Callable[[str], object]]:
    from offbeat.runtime.engines.zmq.gossip import plan_peer

    return plan_peer(Path(folder), objects)


def _prepare(
    role: str, objects: bytes, arguments: list[str]
) -> tuple[list[str], Callable[[str], object]]:
    """Set up logging, and return the children's names and the function that each one calls."""
    if logs.wants_json_logs():
        logs.enable_json_logs()
    else:
        logging.basicConfig(level="WARNING", format="%(message)s")
    prepare: Callable[..., tuple[list[str], Callable[[str], object]]]
    prepare = _prepare_workers if role == "worker" else _prepare_peers
    return prepare(objects, *arguments)


def _prepare_and_run(role: str, objects: bytes, arguments: list[str], name: str) -> None:
    """Run a child that was not forked, and so has inherited nothing."""
    _, run = _prepare(role, objects, arguments)
    run(name)


def main() -> None:
    """Start the children, and carry out the caller's commands until it says stop or is gone."""
    descriptors, modules, torch_settings, role, *arguments = sys.argv[1:]
    system.exit_with_parent(os.getppid())
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    caller, warnings = (Connection(int(number)) for number in descriptors.split(","))
    objects = caller.recv_bytes()  # unpickled after the fork, which CUDA requires
    preload_modules(filter(None, modules.split(",")))
    settings = json.loads(torch_settings)
    apply_torch_settings(settings)
    names, run = _prepare(role, objects, arguments)
    system.raise_open_file_limit()  # each child takes two descriptors
    if not system.can_fork():
        run = partial(
            call_with_torch_settings, settings, _prepare_and_run, role, objects, arguments
        )
    run = partial(_run_child, run, warnings, os.getpid())
    supervisor = ProcessSupervisor(system.get_child_context())
    for name in names:
        supervisor.start(name, run, name)
    with suppress(EOFError, ConnectionError):  # the caller is gone
        _serve(caller, supervisor, run)
    supervisor.stop(END_S)


def _serve(caller: Connection, supervisor: ProcessSupervisor, run: Callable[[str], object]) -> None:
    while True:
        for ended in supervisor.wait(POLL_S, [caller]):
            caller.send(tuple(ended))
        while caller.poll():
            command, name = caller.recv()
            if command == START:
                supervisor.start(name, run, name)
            elif command != KILL:
                return
            elif name in supervisor:
                caller.send(tuple(supervisor.kill(name)))


if __name__ == "__main__":
    main()
