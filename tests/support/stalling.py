"""Runs of the command line on every engine, whose jobs hang or fail when a file says so."""

import json
import os
import sys
import time
from contextlib import suppress
from pathlib import Path

import numpy as np
import psutil
import tomli_w
from forks import ForkedPopen
from ports import free_port

import offbeat
from offbeat.runtime.api import api

LIMIT_S = 180.0  # timeout for anything that a test waits for
WORKERS = 3
ROLLBACK = "All nodes continue from the checkpoint"  # the log has this once for each rollback
TASK = """
import ctypes, os, time
from pathlib import Path
import numpy as np
from offbeat.extend import Algorithm, Channel, Gossip, Task

HERE = Path({folder!r})


def delay_once(name):
    if (marker := HERE / f"{{name}}-{{os.getpid()}}").exists():
        time.sleep(12)
        marker.unlink()


class Stalling(Task):
    workers, dim = 3, 20

    def initial(self, seed):
        return np.zeros(self.dim)

    def gradient(self, x, worker, draw):
        if draw[0] >= 3:
            pending = HERE / f"pending-{{worker[0]}}-{{os.getpid()}}"
            pending.write_text(str(draw[0]))
            pending.replace(HERE / f"at-{{worker[0]}}-{{os.getpid()}}")  # never seen empty
            self.stall()
        if worker[0] == 1 and (marker := HERE / f"fail-once-{{draw[0]}}").exists():
            marker.unlink()
            raise RuntimeError("CUDA error: unspecified launch failure")
        gradient = (x - worker[:, None]) * (1 + draw[:, None] % 3)
        return (gradient * gradient).sum(1), gradient

    def stall(self):
        if (HERE / f"broken-{{os.getpid()}}").exists() or (HERE / "bug").exists():
            raise RuntimeError("CUDA error: an illegal memory access was encountered")
        if (HERE / f"hung-{{os.getpid()}}").exists() or (HERE / "stuck").exists():
            (HERE / f"stuck-{{os.getpid()}}").touch()
            mutex = ctypes.create_string_buffer(128)
            for _ in range(2):  # a C call that no signal interrupts, as a hung kernel is
                ctypes.CDLL(None).pthread_mutex_lock(mutex)
        if (HERE / "long").exists():
            (HERE / f"stuck-{{os.getpid()}}").touch()
            time.sleep(600)
        delay_once("slow-job")
        time.sleep(0.3 if (HERE / "hold").exists() else 0.0)

    def evaluate(self, x):
        return {{"loss": float((x - 1.5) @ (x - 1.5))}}


class SlowServer(Algorithm):
    def start(self, server):
        for worker in range(server.n):
            server.assign(worker)

    def arrive(self, server, update):
        delay_once("slow-step")
        server.apply(0.001 * update.payload)
        server.assign(update.worker)


class SlowGossip(Gossip):
    def __init__(self):
        super().__init__({{"x": Channel()}})

    def init(self, node):
        node.publish("x", node.x)

    def ask(self, node):
        node.x = node.average("x")
        return node.x

    def tell(self, node, gradient):
        delay_once("slow-step")
        node.x = node.x - 0.001 * gradient
        node.publish("x", node.x)


class SlowAllReduce(Gossip):
    allreduce_scheme = "ring"

    def __init__(self):
        super().__init__({{}})

    def init(self, node):
        pass

    def ask(self, node):
        return node.x

    def tell(self, node, gradient):
        node.all_reduce(gradient)

    def apply_global_mean(self, node, mean):
        delay_once("slow-step")
        node.x = node.x - 0.001 * mean
"""
KINDS = {
    "server": {"algorithm": "minibatch(lr=0.002)"},
    "gossip": {"algorithm": "dsgd(lr=0.002)", "topology": "ring"},
    "asynchronous": {"algorithm": "dsgd(lr=0.002)", "topology": "ring", "mode": "asynchronous"},
    "all-reduce": {"algorithm": "allreduce(lr=0.002, momentum=0.5)"},
    "diloco": {
        "algorithm": "diloco(allreduce=ring)",
        "work": "local-steps(momentum(lr=0.0005), steps=2)",
    },
}
OFFBEAT = sys.executable, "-m", "offbeat"
TORCHRUN = "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"


class StallingRun:
    """A run whose jobs are slow until ``release``. As a context manager, it ends all processes.

    Args:
        folder: Where everything is written.
        kind: A key of KINDS.
        engine: An engine's spec, or "separate" for commands that are started one by one.
        flags: For the command that runs the method: run, serve or peer.
    """

    def __init__(self, folder: Path, kind: str, engine: str, *flags: str, **settings):
        self.folder, self.kind, self.engine, self.flags = folder, kind, engine, flags
        (folder / "stalling_task.py").write_text(TASK.format(folder=str(folder)))
        self.table = {
            "task": f"{folder / 'stalling_task.py'}:Stalling",
            "fleet": {"workers": WORKERS, "speeds": "real"},
            "stop": {"steps": 67 * WORKERS},  # a server then ends with a whole round, in any order
            "evaluate": {"steps": 50},
            **KINDS[kind],
            **settings,
        }
        self.port = free_port()
        hosts = [
            {"name": f"n{i}", "address": "127.0.0.1", "port": free_port()} for i in range(WORKERS)
        ]
        (folder / "hosts.toml").write_text(tomli_w.dumps({"hosts": hosts}))
        (folder / "e.toml").write_text(tomli_w.dumps(self.table))
        (folder / "hold").touch()
        self.processes, self._all = [], []

    def __enter__(self):
        return self

    def __exit__(self, *error):
        for process in self.list_processes():
            with suppress(psutil.NoSuchProcess):
                process.kill()
        for process in self.processes:
            process.wait()

    @property
    def has_peers(self):
        return self.engine == "separate" and self.kind != "server"

    @property
    def folders(self):
        names = [f"n{i}" for i in range(WORKERS)] if self.has_peers else ["run"]
        return [self.folder / name for name in names]

    def list_commands(self):
        if self.has_peers:
            peer = *OFFBEAT, "peer", "e.toml", "--hosts", "hosts.toml", "--suspect-after-s", "3"
            return [(*peer, *self.flags, "--node", f.name, "--out", f.name) for f in self.folders]
        if self.engine == "separate":
            address = f"tcp://127.0.0.1:{self.port}"
            serve = *OFFBEAT, "serve", "e.toml", "--bind", address, "--out", "run", *self.flags
            join = *OFFBEAT, "join", address, "--task", "stalling_task.py"
            return [(*serve, "--suspect-after-s", "3"), *[join] * WORKERS]
        words = "run", "e.toml", "--engine", self.engine, "--out", "run"
        if (self.folder / "run").exists():
            words = "resume", "run"
        if self.engine == "torch":
            ranks = f"--nproc-per-node={WORKERS}"
            return [(sys.executable, *TORCHRUN, ranks, "-m", "offbeat", *words, *self.flags)]
        return [(*OFFBEAT, *words, *self.flags)]

    def start(self):
        self.processes = [self.start_command(command) for command in self.list_commands()]
        return self

    def start_command(self, command):
        environment = os.environ | {"GLOO_SOCKET_IFNAME": "lo", "COLUMNS": "1000"}
        with (self.folder / "log").open("a") as log:
            options = {"cwd": self.folder, "stdout": log, "stderr": log, "env": environment}
            return ForkedPopen(command, with_torch=self.engine == "torch", **options)

    def list_processes(self):
        """Return the commands' processes and all their descendants, including former ones."""
        for pid in [process.pid for process in self.processes if process.poll() is None]:
            with suppress(psutil.NoSuchProcess):
                process = psutil.Process(pid)
                self._all += [process, *process.children(recursive=True)]
        self._all = [*{process.pid: process for process in self._all}.values()]
        return self._all

    @property
    def log(self):
        return " ".join((self.folder / "log").read_text().split())

    def wait_for(self, condition):
        end_s = time.monotonic() + LIMIT_S
        while not (found := condition()):
            assert time.monotonic() < end_s, (self.folder / "log").read_text()
            time.sleep(0.05)
        return found

    def find_process(self, worker, other_than=()):
        """Return the pid of a process that computes for ``worker``."""

        def find():
            assert all(p.poll() is None for p in self.processes), (self.folder / "log").read_text()
            pids = {int(path.name.split("-")[2]) for path in self.folder.glob(f"at-{worker}-*")}
            return {pid for pid in pids - set(other_than) if psutil.pid_exists(pid)}

        return max(self.wait_for(find))

    def wait_for_progress(self, worker, pid):
        """Wait until a process is two jobs further than any of its worker's has been so far."""

        def read_draw(path):
            return int(path.read_text())

        furthest = max(map(read_draw, self.folder.glob(f"at-{worker}-*")))
        own = self.folder / f"at-{worker}-{pid}"
        self.wait_for(lambda: read_draw(own) >= furthest + 4)  # a job has up to two draws

    def release(self):
        for name in ("hold", "long", "stuck"):
            (self.folder / name).unlink(missing_ok=True)

    @property
    def has_ended(self):
        return None not in [process.poll() for process in self.processes]

    def join(self, rollbacks=0):
        """Wait for all commands, and return their exit codes.

        The time limit starts again at each of the first ``rollbacks`` returns to a checkpoint,
        because the processes then start again, and ranks need seconds to import torch.
        """
        for seen in range(rollbacks):
            self.wait_for(lambda seen=seen: self.has_ended or self.log.count(ROLLBACK) > seen)
        self.wait_for(lambda: self.has_ended)
        return [process.returncode for process in self.processes]

    def read_summary(self):
        return json.loads((self.folders[0] / "summary.json").read_text())

    def check_equals_simulation(self):
        """Check that every step was applied exactly once."""
        (self.folder / "bug").unlink(missing_ok=True)
        simulated = offbeat.run(**self.table | {"fleet": WORKERS}, progress=False)
        x = np.mean([api.read_checkpoint(folder)["x"] for folder in self.folders], axis=0)
        np.testing.assert_allclose(x, simulated.x, rtol=0, atol=1e-12)
