"""Launches machines in a fraction of a second: their scripts are forks of one process with torch.

The supervisor, the links and the files are the real ones. The arguments are modules to import.
"""

import atexit
import gc
import json
import os
import random
import signal
import socket
import subprocess
import sys
import traceback
from contextlib import suppress
from importlib import import_module
from pathlib import Path

from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.launch.supervisor import Supervisor

LIMIT_S = 120
PRELOADED = (
    "torch._dynamo",
    "scipy.sparse.csgraph",
    "offbeat.runtime.distributed.optimizer",
    "offbeat.runtime.distributed.peers.backend",
)


class ForkedLaunches:
    def __init__(self, *modules):
        self._process = subprocess.Popen(
            [sys.executable, __file__, *PRELOADED, *modules],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
            env=os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"},
        )

    def run(self, folder, function, /, *options, max_restarts=0, **settings):
        """Call ``module.function(name, **own)`` as machine a, b, ... and return the exit codes."""
        request = (
            str(folder),
            *function.split("."),
            options,
            max_restarts,
            settings,
        )
        print(json.dumps(request), file=self._process.stdin, flush=True)
        codes = json.loads(self._process.stdout.readline())
        for path in sorted(folder.glob("*.log")):
            print(f"-- {path.name}\n{path.read_text()[-2500:]}")
        return codes

    def close(self):
        os.killpg(self._process.pid, signal.SIGKILL)
        self._process.communicate()


def fork(function, *arguments):
    if pid := os.fork():
        return pid
    atexit._clear()
    signal.alarm(LIMIT_S)
    try:
        code = function(*arguments) or 0
    except BaseException as error:
        sys.last_value, code = error, getattr(error, "exit_code", getattr(error, "code", 1))
        traceback.print_exc()
    atexit._run_exitfuncs()
    os._exit(code)


def wait(pid):
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


class ForkingSupervisor(Supervisor):
    def _run_once(self, restarts):
        return wait(fork(self._run_script, restarts))

    def _run_script(self, restarts):
        import torch.distributed as dist

        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        os.environ.update(self._launch.to_environment(), TORCHELASTIC_RESTART_COUNT=str(restarts))
        os.environ.update(RANK="0", LOCAL_RANK="0", GROUP_RANK="0", WORLD_SIZE="1")
        os.environ.update(LOCAL_WORLD_SIZE="1", MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        function, options = self._arguments
        function(self._launch.name, **options)


def supervise(function, options, launch, max_restarts):
    with Path(f"{launch.name}.log").open("w") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    return ForkingSupervisor((function, options), launch, max_restarts).run()


def find_ports(count):
    """Return free ones below the ephemeral ports, which any other socket could get meanwhile."""
    ports = set()
    while len(ports) < count:
        with (
            suppress(OSError),
            socket.create_server(("127.0.0.1", random.randrange(12000, 20000))) as one,
        ):
            ports.add(one.getsockname()[1])
    return ports


def launch_machines(folder, module, name, options, max_restarts, settings):
    os.chdir(folder)
    function, count, pids = getattr(import_module(module), name), len(options), []
    names = list("abcd"[:count])
    endpoints = [f"tcp://127.0.0.1:{port}" for port in find_ports(count)]
    for index, own in enumerate(options):
        given = {"min_replicas": count, "folder": f"{folder}/{names[index]}"} | settings
        launch = LaunchSettings(names, endpoints, [1] * count, index, endpoints[index], **given)
        pids.append(fork(supervise, function, own, launch, max_restarts))
    return list(map(wait, pids))


if __name__ == "__main__":
    for module in sys.argv[1:]:
        import_module(module)
    gc.freeze()
    for line in sys.stdin:
        print(json.dumps(launch_machines(*json.loads(line))), flush=True)
