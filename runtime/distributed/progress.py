"""Lets ranks see each other's progress without waiting, so that unequal loops do not hang.

Each rank writes its number of exchanges to the process group's store, which takes no reply. A rank
whose loop has ended reads these numbers, and keeps exchanging until all loops have.
"""

import json
import logging
import threading
import time
import weakref
from collections.abc import Callable
from typing import NamedTuple

import torch.distributed as dist

from offbeat.core.errors import ComputeError
from offbeat.runtime.distributed.transport import Transport

log = logging.getLogger("offbeat")

POLL_S = 0.001, 0.05  # the first and the longest pause between two reads of the store
WARN_AFTER_S = 60.0
ADVICE = (
    "Every rank must call averaged(), synchronize(), consensus_distance() and load_state_dict(). "
    "If ranks have unequal numbers of batches, call optimizer.synchronize() after the loop."
)


class Position(NamedTuple):
    """How far a rank is.

    Attributes:
        exchanges: The steps in which it has communicated, including those without a batch.
        meetings: How often it has begun to wait for all others.
    """

    exchanges: int = 0
    meetings: int = 0


class Progress:
    """The positions of all ranks of a transport.

    Args:
        transport: The ranks.
        name: The same on all of them, and never used before in this store.
    """

    def __init__(self, transport: Transport, name: str) -> None:
        self._transport = transport
        self._store: dist.Store | None = transport.group.get_group_store()
        self._keys = [f"offbeat/{name}/{rank}" for rank in transport.ranks]
        self._position = Position()
        self._publish()
        transport.barrier()
        watched = weakref.ref(transport)
        threading.Thread(target=_warn_of_long_waits, args=(watched,), daemon=True).start()

    def count_exchange(self) -> None:
        """Announce an exchange, before it begins."""
        self._position = self._position._replace(exchanges=self._position.exchanges + 1)
        self._publish()

    def wait_for_all(self, exchange_idly: Callable[[], None]) -> None:
        """Return once all ranks have called this, and take part in their exchanges until then.

        Raises:
            ComputeError: They did not come within the process group's timeout.
        """
        self._position = self._position._replace(meetings=self._position.meetings + 1)
        self._publish()
        while self._wait_for_news():
            exchange_idly()
        self._transport.barrier()  # nobody moves on while another still reads the positions

    def _wait_for_news(self) -> bool:
        """Return True once a rank is ahead of this one, or False once all are where it is."""
        if self._store is None:
            raise ComputeError(f"the rank that hosts the process group's store has ended. {ADVICE}")
        pause_s, longest_s = POLL_S
        timeout_s = self._store.timeout.total_seconds()
        end_s = time.monotonic() + timeout_s
        with self._transport.waiting_for(None):
            while time.monotonic() < end_s:
                positions = [
                    Position(*json.loads(text)) for text in self._store.multi_get(self._keys)
                ]
                if any(one.exchanges > self._position.exchanges for one in positions):
                    return True
                if all(one == self._position for one in positions):
                    return False
                time.sleep(pause_s)
                pause_s = min(2 * pause_s, longest_s)
        raise ComputeError(f"the other ranks did not arrive within {timeout_s:.0f} s. {ADVICE}")

    def _publish(self) -> None:
        if self._store is None:
            return
        try:
            self._store.set(self._keys[self._transport.index], json.dumps(self._position))
        except dist.DistError as error:
            # Rank 0 may host the store, and end a few steps before a distant rank does.
            log.info("the process group's store is gone: %s", error)
            self._store = None


def _warn_of_long_waits(watched: "weakref.ref[Transport]") -> None:
    """Log every wait that has lasted ``WARN_AFTER_S``, for as long as the transport exists."""
    while (transport := watched()) is not None:
        waiting = transport.waiting
        rank = transport.ranks[transport.index]
        del transport
        if waiting is not None and (waited_s := time.monotonic() - waiting[0]) > WARN_AFTER_S:
            text = "rank %d has waited %.0f s for ranks %s. %s"
            log.warning(text, rank, waited_s, waiting[1], ADVICE)
        time.sleep(WARN_AFTER_S / 2)
