"""Runs workers or peers on this machine: one process imports what they need and forks them.

    python -m offbeat.runtime.engines.zmq.local MODULES worker ENDPOINT COUNT KEYS
    python -m offbeat.runtime.engines.zmq.local MODULES peer FOLDER

MODULES is a comma-separated list of slow imports to do before forking. Standard input carries the
pickled objects of ``local_objects``, after their length. This process and all its children exit
when it closes, so none is left behind whatever happens to the caller.
"""

import ctypes
import logging
import os
import select
import signal
import sys
import time
from collections.abc import Callable
from logging import getLogger
from pathlib import Path

from offbeat.core import logs
from offbeat.core.errors import OffbeatError
from offbeat.runtime.engines.zmq.transport.launcher import END_S, LENGTH_BYTES

log = getLogger("offbeat.net")
MAX_RESTARTS = 10  # per child
PAUSE_S = 0.2  # before a restart
PR_SET_PDEATHSIG = 1


def _die_with_parent() -> None:
    """Have this process killed when its parent dies."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def _fork(run: Callable[[str], object], name: str) -> int:
    """Fork a child that calls ``run(name)``, and return its pid."""
    parent = os.getpid()
    if pid := os.fork():
        return pid
    code = 1
    try:
        os.setpgid(0, 0)  # Ctrl-C goes to the server only, which then ends the run
        _die_with_parent()
        os.close(0)
        if os.getppid() != parent:
            os._exit(1)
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
    objects: bytes, endpoint: str, count: str, keys: str
) -> tuple[list[str], Callable[[str], object]]:
    import offbeat.runtime.experiment.experiment  # noqa: F401 - imported once, before forking
    from offbeat.runtime.engines.zmq.worker import Worker

    def run(name: str) -> None:
        Worker(endpoint, name, Path(keys) if keys else None, objects=objects).run()

    return [f"local-{i}" for i in range(int(count))], run


def _prepare_peers(objects: bytes, folder: str) -> tuple[list[str], Callable[[str], object]]:
    from offbeat.runtime.engines.zmq.gossip import plan_peer

    return plan_peer(Path(folder), objects)


def main() -> None:
    """Start the children and restart those that die, until standard input closes."""
    modules, role, *arguments = sys.argv[1:]
    _die_with_parent()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    length = int.from_bytes(sys.stdin.buffer.read(LENGTH_BYTES), "big")
    objects = sys.stdin.buffer.read(length)  # unpickled after the fork, which CUDA requires
    for name in filter(None, modules.split(",")):
        __import__(name)
    if logs.wants_json_logs():
        logs.enable_json_logs()
    else:
        logging.basicConfig(level="WARNING", format="%(message)s")
    prepare: Callable[..., tuple[list[str], Callable[[str], object]]]
    prepare = _prepare_workers if role == "worker" else _prepare_peers
    names, run = prepare(objects, *arguments)
    pids = {_fork(run, name): name for name in names}
    restart_at_s: dict[str, float] = {}  # when to restart each dead child
    restarts = dict.fromkeys(names, 0)
    code = 0
    while pids or restart_at_s:
        if select.select([0], [], [], PAUSE_S / 2)[0] and not os.read(0, 1):
            break
        while pids:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                break
            name = pids.pop(pid)
            code = os.waitstatus_to_exitcode(status)
            if code > 1:  # it reported an error that a restart would repeat
                restarts[name] = MAX_RESTARTS
            if code != 0 and restarts[name] < MAX_RESTARTS:
                restart_at_s[name] = time.monotonic() + PAUSE_S
        for name in [name for name, when_s in restart_at_s.items() if time.monotonic() >= when_s]:
            del restart_at_s[name]
            restarts[name] += 1
            pids[_fork(run, name)] = name
    for pid in pids:
        os.kill(pid, signal.SIGTERM)
    end_s = time.monotonic() + END_S
    while pids and time.monotonic() < end_s:
        pid, _ = os.waitpid(-1, os.WNOHANG)
        pids.pop(pid, None)
        if not pid:
            time.sleep(0.01)
    sys.exit(code if not pids else 0)  # any remaining children are killed with this process


if __name__ == "__main__":
    main()
