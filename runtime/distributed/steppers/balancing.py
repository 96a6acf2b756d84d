"""``balance="micro-batches"``: a fast rank takes more of a step's micro-batches than a slow rank.

With ``accumulate=4``, two ranks might take 6 and 2 micro-batches in place of 4 each. The
micro-batches that a rank takes in one step are its *share*.

Each rank times its own micro-batches. Its estimate travels with its gradient, so all ranks know all
speeds without a further message, and derive the same division from them. The time runs from
fetching the batches to the end of the last backward pass.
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
from offbeat.runtime.distributed.rounds.notes import UNKNOWN_SPEED, Speed
from offbeat.runtime.distributed.steppers.step_timer import CudaSpanTimer, SpanTimer
from offbeat.workers.fleet.balance import CHANGE_JOBS, Balance, Balancer
from offbeat.workers.fleet.division import divide_step, find_step_s

log = logging.getLogger("offbeat")


class MicroBatchDivider:
    """Chooses and times one replica's share of each step. Every rank must create a divider.

    Attributes:
        node: This replica's index.
        counts: The number of micro-batches that each node takes in the current step.
        taken: The number of micro-batches in this rank's gradient.
        nominal: The number of micro-batches that the gradient would have under DDP.
        has_sent: Whether that gradient is complete and has been sent.
        scale: The factor that gives this rank's gradient the weight that it has under DDP.
        count_scale: The same factor for the token count that the script passes to ``weigh_batch``.
        is_dividing: Whether the script is in a step in which the ranks may have unequal counts.
        is_accumulating: Whether the script's last backward pass was inside ``no_sync``.
        own_speed: This rank's seconds per micro-batch, and their relative error.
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
        # A GPU's times arrive two steps later, so a single time must be enough to show a change.
        change_jobs = CHANGE_JOBS if self._delayed is None else 1
        self._balancer = Balancer(Balance(None, None), 1, 1, change_jobs=change_jobs)
        self._named: set[int] = set()  # the nodes that the log has called slow
        self.nominal = self.taken = 0
        self.has_sent = False
        self.counts: list[int] = []
        self.scale = self.count_scale = 1.0
        self.is_dividing = self.is_accumulating = False
        self.own_speed: Speed = UNKNOWN_SPEED

    # -- The division ----------------------------------------------------------------------------

    def divide(self, accumulate: int) -> list[int]:
        """Choose and return ``counts``. In a synchronous method, all ranks get the same list."""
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
        """Return the planned duration of a step in which this rank has ``count`` micro-batches."""
        seconds = self._speeds[:, 0]
        return max(find_step_s(seconds, self.counts), float(seconds[self.node]) * count)

    def find_spare_s(self) -> float:
        """Return the seconds by which this rank's share is shorter than the planned step."""
        return self.find_planned_s(self.taken) - float(self._speeds[self.node, 0]) * self.taken

    # -- This rank's part in a step --------------------------------------------------------------

    def begin_share(self, count: int, accumulate: int, keeps_weight: bool) -> None:
        """Start to time ``count`` micro-batches, where the script expects ``accumulate``.

        With ``keeps_weight``, this rank's gradient counts as if it had ``accumulate``
        micro-batches. A rank that has its own data needs that.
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
        """Leave this share's gradient unscaled, because the script normalises and weights it."""
        self.nominal, self.scale = self.taken, 1.0

    def restart_timer(self, count: int) -> None:
        """Start to time ``count`` micro-batches again, discarding the time so far."""
        self._timer.start(count)

    def excluding(self) -> AbstractContextManager[None]:
        """Return a context that is not timed, for work that is the same for any share."""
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
        """Record that the script has left the loop body of this share."""
        self._timer.cancel()
        self.is_dividing = self.is_accumulating = False
        self.scale = self.count_scale = 1.0

    # -- The speeds of all nodes -----------------------------------------------------------------

    @property
    def table_size(self) -> int:
        """The number of entries in the table that ``write_speed`` fills."""
        return self._speeds.size

    def write_speed(self, table: Tensor) -> None:
        """Write this rank's speed into ``table``, so that the ranks' sum has all speeds."""
        table.zero_()
        for place, value in enumerate(self.own_speed, 2 * self.node):
            table[place].fill_(value)

    def read_speeds(self, table: Tensor) -> None:
        """Read all speeds from the sum of the tables that ``write_speed`` has filled.

        The ranks of a node need equal counts, so the node's slowest rank decides.
        """
        table = self._connection.ranks.reduce_island_maxima(table).to(table.device)
        if self._delayed is None:
            self._speeds = np.reshape(table.tolist(), self._speeds.shape)
        else:
            self._delayed.start(table)

    def set_speeds(self, speeds: Mapping[int, Speed]) -> None:
        """Use the speeds that came with a round. Nodes that are not listed get no share."""
        self._present = sorted({*speeds, self.node})
        for node in range(len(self._speeds)):
            self._speeds[node] = speeds.get(node, UNKNOWN_SPEED)


def assign_slots(counts: Sequence[int], node: int) -> list[int]:
    """Return which of a step's micro-batches a ``node`` takes, if the nodes take these ``counts``.

    Under DDP the micro-batches are dealt in turn. Each node keeps as many of its usual ones as it
    can, so equal counts change nothing, and a new division moves few micro-batches.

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
        self._buffers: list[Tensor] = []  # for the current step, and for the step before
        self._events: list[torch.cuda.Event | None] = [None, None]

    def start(self, tensor: Tensor) -> None:
        """Queue a copy of ``tensor`` to the host. It replaces an earlier copy of the same step."""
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
