"""Runs workers or peers on this machine: one process imports what they need and forks them.

    python -m offbeat.runtime.engines.zmq.local MODULES TORCH worker ENDPOINT COUNT KEYS [DEVICE...]
    python -m offbeat.runtime.engines.zmq.local MODULES TORCH peer FOLDER

MODULES is a comma-separated list of slow imports to do before forking, and TORCH is the caller's
torch settings as JSON. Standard input carries the pickled objects of ``local_objects``, after their
length. This process and all its children exit when it closes, so none is left behind whatever
happens to the caller. Where forking is unsafe, as on macOS, each child is a new interpreter that
prepares its work itself.
"""

import json
import logging
import os
import select
import signal
import sys
import time
from collections.abc import Callable
from functools import partial
from logging import getLogger
from multiprocessing.process import BaseProcess
from pathlib import Path

from offbeat.core import logs, system
from offbeat.core.errors import OffbeatError
from offbeat.core.torch_settings import apply_torch_settings, call_with_torch_settings
from offbeat.runtime.engines.zmq.transport.launcher import END_S, LENGTH_BYTES

log = getLogger("offbeat.net")
MAX_RESTARTS = 10  # per child
PAUSE_S = 0.2  # before a restart


def _start_child(run: Callable[[str], object], name: str) -> BaseProcess:
    """Start a child that calls ``run(name)``."""
    child = system.get_child_context().Process(target=_run_child, args=(run, name, os.getpid()))
    child.start()
    return child


def _run_child(run: Callable[[str], object], name: str, parent: int) -> None:
    """Call ``run(name)``, report its error, and exit with the error's code."""
    code = 1
    try:
        system.leave_process_group()  # Ctrl-C goes to the server only, which then ends the run
        system.exit_with_parent(parent)
        logs.set_log_identity(node=name)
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
    """Start the children and restart those that die, until standard input closes."""
    modules, torch_settings, role, *arguments = sys.argv[1:]
    system.exit_with_parent(os.getppid())
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    length = int.from_bytes(sys.stdin.buffer.read(LENGTH_BYTES), "big")
    objects = sys.stdin.buffer.read(length)  # unpickled after the fork, which CUDA requires
    for name in filter(None, modules.split(",")):
        __import__(name)
    settings = json.loads(torch_settings)
    apply_torch_settings(settings)
    names, run = _prepare(role, objects, arguments)
    system.raise_open_file_limit()  # each child takes two descriptors
    if not system.can_fork():
        run = partial(
            call_with_torch_settings, settings, _prepare_and_run, role, objects, arguments
        )
    children = {name: _start_child(run, name) for name in names}
    restart_at_s: dict[str, float] = {}  # when to restart each dead child
    restarts = dict.fromkeys(names, 0)
    code = 0
    while children or restart_at_s:
        if select.select([0], [], [], PAUSE_S / 2)[0] and not os.read(0, 1):
            break
        for name, child in list(children.items()):
            if child.exitcode is None:
                continue
            code = child.exitcode
            children.pop(name).close()
            if code > 1:  # it reported an error that a restart would repeat
                restarts[name] = MAX_RESTARTS
            if code != 0 and restarts[name] < MAX_RESTARTS:
                restart_at_s[name] = time.monotonic() + PAUSE_S
        for name in [name for name, when_s in restart_at_s.items() if time.monotonic() >= when_s]:
            del restart_at_s[name]
            restarts[name] += 1
            children[name] = _start_child(run, name)
    sys.exit(code if _stop_children(list(children.values())) else 0)


def _stop_children(children: list[BaseProcess]) -> bool:
    """Ask the children to exit and kill those that do not; return whether none had to be killed."""
    for child in children:
        child.terminate()
    end_s = time.monotonic() + END_S
    while (left := [child for child in children if child.is_alive()]) and time.monotonic() < end_s:
        time.sleep(0.01)
    for child in left:
        child.kill()
    return not left


if __name__ == "__main__":
    main()
