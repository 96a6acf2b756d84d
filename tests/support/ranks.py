"""A pool of real ``torch.distributed`` processes on loopback, which run functions of test files."""

import os
import sys
import traceback
from datetime import timedelta
from multiprocessing.connection import wait
from tempfile import TemporaryDirectory

import cloudpickle
import torch
import torch.distributed as dist
import torch.multiprocessing as mp

LIMIT_S = 120.0


def serve(rank, size, store, connection):
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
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
    """``size`` ranks in one gloo group. They start again after a call that failed."""

    def __init__(self, size):
        self.size = size
        self._processes = []

    def _start(self):
        self._folder = TemporaryDirectory()
        context = mp.get_context("spawn")
        pipes = [context.Pipe() for _ in range(self.size)]
        self._connections = [ours for ours, _ in pipes]
        for rank, (_, theirs) in enumerate(pipes):
            arguments = rank, self.size, f"{self._folder.name}/store", theirs
            self._processes.append(context.Process(target=serve, args=arguments, daemon=True))
            self._processes[-1].start()

    def run(self, function, *arguments):
        """Return ``function(rank, *arguments)`` of each rank. Its module is pickled by value."""
        if not self._processes:
            self._start()
        module = sys.modules[function.__module__]
        cloudpickle.register_pickle_by_value(module)
        request = cloudpickle.dumps((function, arguments))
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
            self.close()
            raise
        return [results[connection] for connection in self._connections]

    def close(self):
        for process in self._processes:
            process.kill()
            process.join()
        if self._processes:
            self._folder.cleanup()
        self._processes = []
