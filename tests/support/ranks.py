"""A pool of real ``torch.distributed`` processes on loopback, which run functions of test files."""

import gc
import os
import signal
import sys
import traceback
from datetime import timedelta
from importlib import import_module
from multiprocessing.connection import wait
from tempfile import TemporaryDirectory

import cloudpickle
import torch
import torch.distributed as dist
import torch.multiprocessing as mp

LIMIT_S = 120.0
PRELOADED = [
    "torch._dynamo",
    "scipy.sparse.csgraph",
    "offbeat.runtime.distributed.optimizer",
    "gossip_ranks",
]


def serve(rank, size, store, connection):
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    # With few cores, gloo's thread would preempt the one that holds its lock, and spin on it.
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    torch.set_num_threads(1)
    timeout = timedelta(seconds=LIMIT_S)
    dist.init_process_group("gloo", f"file://{store}", timeout, world_size=size, rank=rank)
    while (request := connection.recv_bytes()) != b"":
        function, arguments = cloudpickle.loads(request)
        try:
            outcome = True, function(rank, *arguments)
        except Exception:
            outcome = False, traceback.format_exc()
        connection.send_bytes(cloudpickle.dumps(outcome))


def fork_rank(rank, store, connections):
    if (pid := os.fork()) == 0:
        try:
            for other in connections[rank + 1 :]:
                other.close()
            serve(rank, len(connections), store, connections[rank])
        except EOFError:  # the tests have ended
            pass
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(1)
    connections[rank].close()
    return pid


def launch_ranks(control):
    """Import once what takes seconds. Each request replaces the ranks, until ``control`` closes."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the pool ends them
    for name in PRELOADED:
        import_module(name)
    gc.freeze()  # or each rank would scan, and so copy, all that was imported
    while True:
        try:
            connections = control.recv()
        except EOFError:
            os._exit(0)  # torch takes seconds to unload
        with TemporaryDirectory() as folder:
            store = f"{folder}/store"
            pids = [fork_rank(rank, store, connections) for rank in range(len(connections))]
            control.poll(None)
            for pid in pids:
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)


class RankPool:
    """``size`` ranks in one gloo group. They start again after a call that failed."""

    def __init__(self, size):
        self.size = size
        self._launcher = None
        self._connections = []
        self._call_count = 0

    def _start(self):
        context = mp.get_context("spawn")
        if self._launcher is None:
            self._control, theirs = context.Pipe()
            self._launcher = context.Process(target=launch_ranks, args=(theirs,), daemon=True)
            self._launcher.start()
            theirs.close()
        pipes = [context.Pipe() for _ in range(self.size)]
        self._connections = [ours for ours, _ in pipes]
        self._control.send([theirs for _, theirs in pipes])

    def run(self, function, *arguments):
        """Return ``function(rank, *arguments)`` of each rank. Its module is pickled by value."""
        if not self._connections:
            self._start()
        self._call_count += 1
        module = sys.modules[function.__module__]
        cloudpickle.register_pickle_by_value(module)
        request = cloudpickle.dumps((function, arguments))
        cloudpickle.unregister_pickle_by_value(module)  # or it would affect later tests
        for connection in self._connections:
            connection.send_bytes(request)
        results = {}
        try:
            while len(results) < self.size:
                waiting = [one for one in self._connections if one not in results]
                ready = wait(waiting, LIMIT_S)
                assert ready, "the ranks hang"
                for connection in ready:
                    succeeded, results[connection] = cloudpickle.loads(connection.recv_bytes())
                    assert succeeded, results[connection]
        except BaseException:
            self.restart()
            raise
        return [results[connection] for connection in self._connections]

    def restart(self):
        """End the ranks. The next call starts new ones."""
        if self._connections and self._launcher.is_alive():
            self._control.send([])  # or they would stay as zombies until the next call
        self._connections = []
        self._call_count = 0

    def restart_after(self, calls):
        """End the ranks if they have served that many ``calls``."""
        if self._call_count >= calls:
            self.restart()

    def close(self):
        if self._launcher is not None:
            self._control.close()
            self._launcher.join()
        self._launcher = None
        self._connections = []
