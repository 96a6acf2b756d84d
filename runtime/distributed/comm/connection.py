"""A replica's means of reaching the other ranks."""

import logging
import secrets
import threading
import weakref
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import torch.distributed as dist

from offbeat.core.errors import ComputeError, ConfigError, Diverged
from offbeat.runtime.distributed.batch_timer import BatchTimer
from offbeat.runtime.distributed.comm.collectives import unobserved
from offbeat.runtime.distributed.comm.exchange_tracker import ExchangeTracker
from offbeat.runtime.distributed.comm.groups import open_store
from offbeat.runtime.distributed.comm.inner_ddp import InnerDDP
from offbeat.runtime.distributed.comm.ranks import Ranks, find_island, find_replicating_group
from offbeat.runtime.distributed.comm.status import StatusBoard
from offbeat.runtime.distributed.comm.transport import Transport
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.emulation.batches import BatchPacer

log = logging.getLogger("offbeat")


class GroupConnection:
    """The collectives and the store of one replica. Every rank must create it.

    Attributes:
        ranks: Those that are the nodes: one of each island.
        all_ranks: The ranks of all nodes.
        island: Those that hold this rank's model with it.
        island_transport: Connects those, if they all have the whole model and the same gradient.
        inner_ddp: The wrappers that average their gradients.
        store: Keys that ``all_ranks`` share.
        thread_store: The same keys, for requests that are made beside the script.
        counts: The "bytes" that this rank has sent in training, among the node's other counters.
        pacer: On an emulated fleet, it holds a gradient back until its worker would have it.
            Under ``offbeat calibrate``, it times the batches.
        lock: Held while communicating, which the script and the background thread both do.
    """

    def __init__(self, ranks: Ranks, parameters: LoopParameters) -> None:
        self.ranks = ranks
        self.transport = Transport(ranks.group, parameters.device, parameters.dtype)
        names = dict(ranks.gather_with_islands((dist.get_rank(), secrets.token_hex(8))))
        self.all_ranks = sorted(names)
        self.island = find_island(parameters.module)
        self.island_transport = None
        if (group := find_replicating_group(parameters.module)) is not None:
            self.island_transport = Transport(group, parameters.device, parameters.dtype)
        self.inner_ddp = InnerDDP(parameters.module)
        prefix = f"offbeat/{names[self.all_ranks[0]]}"
        self.store = open_store(prefix)
        self.thread_store = open_store(prefix, for_threads=True)
        self.board = StatusBoard(self.store, self.all_ranks)
        self.exchanges = ExchangeTracker(self.transport, self.store, self.board.raise_failure)
        self.counts: Counter[str] = Counter()
        self.pacer: BatchPacer | BatchTimer | None = None
        self.lock = threading.RLock()
        self._world = weakref.ref(dist.group.WORLD)
        self._has_failed = False
        self._warnings: set[str] = set()

    @property
    def is_usable(self) -> bool:
        """Whether no exchange has failed, and the process group still exists."""
        has_world = dist.is_initialized() and self._world() is dist.group.WORLD
        return has_world and not self._has_failed

    @contextmanager
    def communicating(self) -> Iterator[None]:
        """Hold the lock during the block, and note if an exchange fails in it."""
        with self.lock, unobserved():
            try:
                yield
            except ComputeError, Diverged:
                self._has_failed = True
                with suppress(ComputeError):  # the store may be gone too
                    self.board.fetch_notices(self.store)
                if isinstance(self.board.failure, ConfigError):  # why the other rank has left
                    self.board.raise_failure()
                raise

    def warn_once(self, text: str, *arguments: object) -> None:
        """Log a warning, unless this replica has logged it before."""
        if text not in self._warnings:
            self._warnings.add(text)
            log.warning(text, *arguments)

    def warn_on_first_rank(self, text: str, *arguments: object) -> None:
        """Like ``warn_once``, for what all ranks notice."""
        if dist.get_rank() == self.all_ranks[0]:
            self.warn_once(text, *arguments)
