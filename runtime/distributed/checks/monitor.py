"""Knows where a script is while ranks take unequal steps, and refuses what would hang there."""

import atexit
import logging
import sys
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import ClassVar, Literal

import torch
import torch.distributed as dist

from offbeat.core.errors import ComputeError, ConfigError
from offbeat.runtime.distributed.comm import collectives
from offbeat.runtime.distributed.comm.connection import GroupConnection

log = logging.getLogger("offbeat")

LoopName = Literal["batches()", "epoch()"]

COLLECTIVE_IN_LOOP = (
    "{}: the loop or its loader makes a collective call, but the ranks take unequal numbers of "
    "batches. Move the call behind the loop over the batches. If it is an all_reduce for a log, "
    "use optimizer.record() instead. If the model has SyncBatchNorm, use plain BatchNorm."
)
COLLECTIVE_IN_ACCUMULATION = (
    "balance: the script makes a collective call between two micro-batches, but the ranks have "
    "unequal numbers of micro-batches. Move the call before or behind the loop over them. If the "
    "model has SyncBatchNorm, use plain BatchNorm."
)


class ScriptMonitor:
    """Follows one rank's script through a loop with unequal steps.

    Attributes:
        loop: The call whose batches the ranks are sharing; None if all take the same steps.
        is_out_of_step: Whether they may have taken unequal steps since they last met.
    """

    _in_batch: ClassVar["weakref.WeakSet[ScriptMonitor]"] = weakref.WeakSet()

    def __init__(
        self, connection: GroupConnection, device: torch.device, on_exit: Callable[[], None]
    ) -> None:
        self._on_exit = on_exit
        self._epoch: object = None
        self._connection = connection
        self._board = connection.board
        self._device = device
        self.loop: LoopName | None = None
        self.is_out_of_step = False
        self._counter: collectives.CollectiveCounter | None = None  # while collectives are refused
        self._on_collective: Callable[[], None] = self.refuse_collective

    def set_out_of_step(self, is_out_of_step: bool) -> None:
        """Set that attribute. While it is True, ``on_exit`` and its object stay alive."""
        if is_out_of_step and not self.is_out_of_step:
            collectives.observe(self._observe_collective)
            atexit.register(self._wait_at_exit)
        elif self.is_out_of_step and not is_out_of_step:
            collectives.stop_observing(self._observe_collective)
            atexit.unregister(self._wait_at_exit)
        self.is_out_of_step = is_out_of_step

    def end_loop(self) -> None:
        """Note that all ranks take the same steps from now on."""
        self.loop = self._counter = None
        self._in_batch.discard(self)
        self.set_out_of_step(False)

    @property
    def is_in_batch(self) -> bool:
        """Whether the script is in code that other ranks run more or less often."""
        return self in self._in_batch

    @contextmanager
    def in_batch(self, on_collective: Callable[[], None] | None = None) -> Iterator[None]:
        """Refuse the block's collective calls, or call ``on_collective`` before the first."""
        self._in_batch.add(self)
        self._on_collective = on_collective or self.refuse_collective
        self._block = self._counter = block = collectives.CollectiveCounter(self._device)
        try:
            yield
            self.check_batch()
        finally:
            if self._block is block:  # else the script dropped this loop after it began another
                self._counter = None
                self._in_batch.discard(self)

    @contextmanager
    def in_epoch(self) -> Iterator[None]:
        """Allow steps between the block's batches too, which a prefetching thread may draw."""
        self._epoch = epoch = object()
        try:
            yield
        finally:
            if self._epoch is epoch:
                self._epoch = None

    @property
    def may_step_alone(self) -> bool:
        """Whether a step here need not be taken by all ranks."""
        return self.is_in_batch or (self.loop == "epoch()" and self._epoch is not None)

    def allow_collectives(self) -> None:
        """Allow them for the rest of the batch, because all ranks meet in it."""
        self._counter = None

    def refuse_collective(self) -> None:
        """Raise ConfigError on all ranks."""
        self._board.fail_on_all_ranks(COLLECTIVE_IN_LOOP.format(self.loop))

    def check_batch(self) -> None:
        """Refuse a collective call that has started without passing through Python."""
        counter = self._counter
        if counter is not None and counter.has_advanced() and counter is self._counter:
            self._counter = None
            self.refuse_collective()

    def check_only_model(self) -> None:
        """Raise ConfigError if this model steps in a batch of another one."""
        if self._in_batch and not self.may_step_alone:
            raise ConfigError(
                "step(): with an asynchronous method ranks take unequal steps, so no second model "
                "can be trained in its loop. Put both into one module, and pass it to all wrappers."
            )

    @contextmanager
    def in_divided_step(self, is_accumulating: Callable[[], bool]) -> Iterator[None]:
        """Refuse a collective call between micro-batches, of which ranks have unequal numbers."""

        def check_collective(group: dist.ProcessGroup) -> None:
            if is_accumulating() and not self._is_within_island(group):
                self._board.fail_on_all_ranks(COLLECTIVE_IN_ACCUMULATION)

        collectives.observe(check_collective)
        try:
            yield
        finally:
            collectives.stop_observing(check_collective)

    def _is_within_island(self, group: dist.ProcessGroup) -> bool:
        island = self._connection.island
        return group.size() <= len(island) and set(dist.get_process_group_ranks(group)) <= {*island}

    def _observe_collective(self, group: dist.ProcessGroup) -> None:
        if not self._is_within_island(group):
            self.note_collective(has_all_ranks=group.size() >= len(self._connection.all_ranks))

    def note_collective(self, has_all_ranks: bool) -> None:
        """Note that the script is about to wait for other ranks. In a batch, that is refused."""
        if self._counter is not None:
            self._on_collective()
        elif has_all_ranks:
            self._board.own.collectives += 1
            self._board.publish()

    def _wait_at_exit(self) -> None:
        """Let the thread take part in the rounds of the ranks that are still at an earlier step."""
        self._on_exit()
        own = self._board.own
        own.has_ended = True
        self._board.publish()
        self._connection.exchanges.announce_end()
        if hasattr(sys, "last_value") or self.loop != "batches()":
            return  # after an uncaught exception, end at once
        try:
            self._board.wait_for_step(self._connection.exchanges.timeout_s)
        except ComputeError as error:
            log.info("the other ranks have ended: %s", error)
