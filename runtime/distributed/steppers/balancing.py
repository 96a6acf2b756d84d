"""``balance="micro-batches"``: a fast rank takes more of a step's micro-batches than a slow one.

Each rank times its own micro-batches. Its estimate travels with its gradient, so all ranks know all
speeds without a message of their own, and derive the same division from them.
"""

import logging
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from offbeat.core import clock
from offbeat.runtime.distributed.comm.connection import GroupConnection
from offbeat.runtime.distributed.rounds.notes import Speed
from offbeat.runtime.distributed.steppers.step_timer import CudaSpanTimer, SpanTimer
from offbeat.workers.fleet.balance import CHANGE_JOBS, Balance, Balancer
from offbeat.workers.fleet.division import divide_step, find_step_s

log = logging.getLogger("offbeat")


class MicroBatchDivider:
    """Divides each step of one replica. Every rank must create it.

    Attributes:
        node: This replica's index.
        counts: Each node's micro-batches in the current step.
        taken: Those that are in this rank's gradient.
        nominal: Those that would be in it under DDP.
        has_sent: Whether that gradient has left.
        scale: The factor by which this rank's gradient has the weight that it has under DDP.
        count_scale: The same factor for a count of the share's tokens, which the script gives.
        is_dividing: Whether the script is in a step in which the ranks may have unequal counts.
        is_accumulating: Whether its last backward pass was inside ``no_sync``.
        own_speed: This rank's estimate.
    """

    def __init__(
        self, connection: GroupConnection, device: torch.device, names: Sequence[str], node: int
    ) -> None:
        self._connection = connection
        self.node = node
        self._names = names
        self._speeds = np.zeros((len(self._names), 2))
        self._present = list(range(len(self._names)))  # the nodes that take part
        self._delayed = DelayedReader() if device.type == "cuda" else None
        self._timer: SpanTimer | CudaSpanTimer = SpanTimer(connection.transport)
        if self._delayed is not None and not clock.is_emulated():
            self._timer = CudaSpanTimer(device)
        # A GPU's times arrive two steps later, so one of them has to be enough to show a change.
        change_jobs = CHANGE_JOBS if self._delayed is None else 1
        self._balancer = Balancer(Balance(None, None), 1, 1, change_jobs=change_jobs)
        self._named: set[int] = set()  # the nodes that the log has called slow
        self.nominal = self.taken = 0
        self.has_sent = False
        self.counts: list[int] = []
        self.scale = self.count_scale = 1.0
        self.is_dividing = self.is_accumulating = False
        self.own_speed: Speed = 0.0, 0.0

    # -- The division ----------------------------------------------------------------------------

    def divide(self, accumulate: int) -> list[int]:
        """Choose and return ``counts``. In a synchronous method, all ranks get the same."""
        if self._delayed is not None and (values := self._delayed.advance()) is not None:
            self._speeds = np.reshape(values, self._speeds.shape)
        present = self._present
        seconds, errors = self._speeds[present].T
        current = [self.counts[node] for node in present] if self.counts else []
        counts = divide_step(seconds, errors, accumulate, current)
        self.counts = [0] * len(self._names)
        for node, count in zip(present, counts, strict=True):
            self.counts[node] = count
        if min(counts) < accumulate and dist.get_rank() == self._connection.all_ranks[0]:
            self._name_slow_nodes(accumulate)
        return self.counts

    def _name_slow_nodes(self, accumulate: int) -> None:
        seconds = self._speeds[:, 0]
        for node, count in enumerate(self.counts):
            if 0 < count < accumulate and node not in self._named:
                self._named.add(node)
                log.warning(
                    "balance: %s takes %.1f times as long for a micro-batch as the fastest rank. "
                    "It now gets %d of a step's %d, in place of %d.",
                    self._names[node],
                    seconds[node] / seconds[self._present].min(),
                    count,
                    sum(self.counts),
                    accumulate,
                )

    def find_planned_s(self, count: int) -> float:
        """Return when a step should end in which this rank has ``count`` micro-batches."""
        seconds = self._speeds[:, 0]
        return max(find_step_s(seconds, self.counts), float(seconds[self.node]) * count)

    def find_spare_s(self) -> float:
        """Return by how much this rank's share is shorter than the planned step."""
        return self.find_planned_s(self.taken) - float(self._speeds[self.node, 0]) * self.taken

    # -- This rank's part in a step --------------------------------------------------------------

    def begin_share(self, count: int, accumulate: int, keeps_weight: bool) -> None:
        """Start to time ``count`` micro-batches, of which the script expects ``accumulate``.

        If the rank ``keeps_weight``, its gradient counts as if it had as many as the others.
        """
        if self.has_sent:  # else the script accumulates over several steps of the run
            self.nominal = self.taken = 0
        self.nominal += accumulate
        self.taken += count
        self.scale = self.count_scale = self.nominal / self.taken if keeps_weight else 1.0
        self.has_sent = self.is_accumulating = False
        self.is_dividing = True
        self._timer.start(count)

    def keep_gradient(self) -> None:
        """Note that the script itself makes this share's gradient a mean, and gives its weight."""
        self.nominal, self.scale = self.taken, 1.0

    def restart_timer(self, count: int) -> None:
        """Leave the time so far out of the measurement."""
        self._timer.start(count)

    def excluding(self) -> AbstractContextManager[None]:
        """Return a context whose time does not grow with the number of micro-batches."""
        return self._timer.paused()

    def end_work(self) -> None:
        """Update ``own_speed``, now that the share's gradient is complete."""
        self.has_sent = True
        self.is_accumulating = False
        if (seconds := self._timer.stop()) is not None:
            balancer = self._balancer
            balancer.observe(0, seconds, samples=1)
            if estimate := balancer.list_estimates().get(0):
                self.own_speed = estimate.seconds, estimate.error

    def end_share(self) -> None:
        """Note that the script has left the share's loop body."""
        self._timer.cancel()
        self.is_dividing = self.is_accumulating = False
        self.scale = self.count_scale = 1.0

    # -- The speeds of all nodes -----------------------------------------------------------------

    @property
    def table_size(self) -> int:
        """The numbers that an all-reduce has to carry for ``write_speed``."""
        return self._speeds.size

    def write_speed(self, table: Tensor) -> None:
        """Fill ``table`` so that its sum over the ranks has the speeds of all."""
        table.zero_()
        for place, value in enumerate(self.own_speed, 2 * self.node):
            table[place].fill_(value)

    def read_speeds(self, table: Tensor) -> None:
        """Take that sum. The ranks of a node need equal counts, so its slowest one decides."""
        table = self._connection.ranks.reduce_island_maxima(table).to(table.device)
        if self._delayed is None:
            self._speeds = np.reshape(table.tolist(), self._speeds.shape)
        else:
            self._delayed.start(table)

    def set_speeds(self, speeds: Mapping[int, Speed]) -> None:
        """Take the speeds that a round has brought. Other nodes have no part in the next steps."""
        self._present = sorted({*speeds, self.node})
        for node in range(len(self._speeds)):
            self._speeds[node] = speeds.get(node, (0.0, 0.0))


def assign_slots(counts: Sequence[int], node: int) -> list[int]:
    """Return which of a step's micro-batches a ``node`` takes, if the nodes take these ``counts``.

    Under DDP they are dealt in turn. Each node keeps as many of those as it can, so equal counts
    change nothing, and a new division changes few.

    >>> [assign_slots([3, 2, 1], node) for node in range(3)]
    [[0, 3, 5], [1, 4], [2]]
    """
    nodes = len(counts)
    accumulate = sum(counts) // nodes
    slots = [turn * nodes + node for turn in range(min(counts[node], accumulate))]
    if counts[node] > accumulate:
        spare = [
            turn * nodes + other
            for other, count in enumerate(counts)
            for turn in range(count, accumulate)
        ]
        first = sum(max(count - accumulate, 0) for count in counts[:node])
        slots += spare[first : first + counts[node] - accumulate]
    return sorted(slots)


class DelayedReader:
    """Reads a small tensor from a GPU one whole step later, so that the GPU's queue stays full."""

    def __init__(self) -> None:
        self._buffers: list[Tensor] = []  # that of the current step, and that of the one before
        self._events: list[torch.cuda.Event | None] = [None, None]

    def start(self, tensor: Tensor) -> None:
        """Queue a copy of ``tensor``, in place of any other of the current step."""
        if not self._buffers:
            self._buffers = [
                torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=True)
                for _ in self._events
            ]
        self._buffers[0].copy_(tensor, non_blocking=True)
        self._events[0] = event = torch.cuda.Event()
        event.record(torch.cuda.current_stream(tensor.device))

    def advance(self) -> list[float] | None:
        """Begin the next step, and return the values of the last step but one, if it had any."""
        self._buffers.reverse()
        event, self._events = self._events[1], [None, self._events[0]]
        if event is None:
            return None
        event.synchronize()
        return self._buffers[0].tolist()
