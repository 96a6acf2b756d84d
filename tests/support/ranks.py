"""A pool of real ``torch.distributed`` processes on loopback, which run functions of test files."""

import os
import sys
import traceback
from contextlib import ExitStack, suppress
from datetime import timedelta
from multiprocessing.connection import Connection, Pipe, wait
from tempfile import TemporaryDirectory

import cloudpickle
import torch
import torch.distributed as dist
from forks import ForkedPopen

LIMIT_S = 120.0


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


class RankPool:
    """``size`` ranks in one gloo group. They start again after a call that failed.

    They are forks of a server that has also imported the modules in ``preload``.
    """

    def __init__(self, size, preload=()):
        self.size = size
        self._preload = preload
        self._resources = ExitStack()
        self._connections = []
        self._call_count = 0

    def _start(self):
        folder = self._resources.enter_context(TemporaryDirectory())
        for rank in range(self.size):
            ours, theirs = Pipe()
            self._connections.append(self._resources.enter_context(ours))
            with theirs:
                arguments = [rank, self.size, f"{folder}/store", theirs.fileno(), *sys.path]
                command = [sys.executable, __file__, *map(str, arguments)]
                process = ForkedPopen(command, pass_fds=[theirs.fileno()], preload=self._preload)
            self._resources.callback(process.wait)
            self._resources.callback(process.kill)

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
        self._resources.close()
        self._connections = []
        self._call_count = 0

    def restart_after(self, calls):
        """End the ranks if they have served that many ``calls``."""
        if self._call_count >= calls:
            self.restart()

    def close(self):
        self.restart()


if __name__ == "__main__":
    rank, size, store, descriptor, *sys.path[:] = sys.argv[1:]
    with suppress(EOFError):  # the tests have ended
        serve(int(rank), int(size), store, Connection(int(descriptor)))
    os._exit(1)
