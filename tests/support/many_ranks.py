"""The real waits of a meeting on many simulated ranks, with a store that counts its load."""

import os
import random
import threading
from collections import Counter
from contextlib import nullcontext
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import patch

import torch.distributed as dist
from simulated_ranks import LIMIT_S, Simulation

from offbeat.runtime.distributed.comm import exchange_tracker, groups
from offbeat.runtime.distributed.comm.status import StatusBoard
from offbeat.runtime.distributed.loop.meetings import Meetings
from offbeat.runtime.distributed.state.context import ReplicaContext

LATENCY_S = 1e-3


def count_bytes(value):
    if isinstance(value, list | tuple):
        return sum(map(count_bytes, value))
    return len(value) if isinstance(value, str | bytes) else 8 * (value is not None)


class CountingStore:
    """torch's HashStore. Each request follows a random delay, in which other ranks run."""

    def __init__(self, simulation):
        self._simulation = simulation
        self._store = dist.HashStore()
        self.load = Counter()

    def __getattr__(self, name):
        def request(*arguments):
            self._simulation.sleep(LATENCY_S * self._simulation.random.expovariate(1))
            reply = getattr(self._store, name)(*arguments)
            self.load.update(requests=1, bytes=count_bytes([arguments, reply]))
            return reply

        return request


class Rank:
    def __init__(self, simulation, store, arrived, index, ranks):
        self.simulation, self.index = simulation, index
        self._arrived, self._count, self._barriers = arrived, len(ranks), 0
        transport = SimpleNamespace(
            index=index,
            ranks=ranks,
            group=None,
            barrier=self.barrier,
            waiting_for=lambda _: nullcontext(),
        )
        self.board = board = StatusBoard(store, ranks)
        self.exchanges = exchange_tracker.ExchangeTracker(transport, store, board.raise_failure)
        self.exchanges.leave.detach()  # the simulation has ended by then
        connection = SimpleNamespace(
            board=board, exchanges=self.exchanges, transport=transport, store=store, all_ranks=ranks
        )
        monitor = SimpleNamespace(loop="batches()", is_in_batch=False)
        self.meetings = Meetings(ReplicaContext(None, connection, None, None), None, monitor)
        self.kinds = []

    def barrier(self):
        self._barriers += 1
        self._arrived[self._barriers] += 1
        while self._arrived[self._barriers] < self._count:
            self.simulation.sleep(0.05)

    def exchange(self, kind=exchange_tracker.ROUND, blocks=True):
        self.exchanges.count_exchange(kind)
        self.kinds.append(kind)
        if blocks:
            self.barrier()


def run_ranks(count, script, seed=0):
    """Return what ``script`` returns for each ``Rank``, and the store's load and the seconds."""
    simulation = Simulation(random.Random(seed))
    store, arrived, thread = CountingStore(simulation), Counter(), threading.local()
    ranks = list(range(count))

    def run(index):
        thread.rank = index
        return script(Rank(simulation, store, arrived, index, ranks))

    world = {"is_initialized": lambda: True, "get_world_size": lambda: count}
    with (
        patch.multiple(dist, get_rank=lambda: thread.rank, **world),
        patch.object(groups, "time", simulation.time),
        patch.object(exchange_tracker, "find_timeout", lambda _: timedelta(seconds=LIMIT_S)),
        patch.dict(os.environ, TORCHELASTIC_USE_AGENT_STORE="True"),
    ):
        futures = [simulation.submit(run, index) for index in ranks]
        simulation.run()
    return [future.result() for future in futures], {**store.load, "seconds": simulation.now_s}


def wait_for_late_rank(rank):
    """Rank 0 comes to a call a second late, and a second after that needs one more round."""
    rank.exchange()
    rank.simulation.sleep(rank.index == 0)
    assert rank.meetings.do_all_call(is_optional=False)
    if rank.index == 0:
        rank.simulation.sleep(1)
        rank.exchange()
    rank.exchanges.wait_for_all(rank.exchange, lambda: None)
    assert len(rank.kinds) == 2
