"""The transfer of an ``OuterRound`` by collectives of ``torch.distributed``.

It asks whether a collective has ended before it waits for it or reads its result. So neither the
host nor a GPU's stream waits for a transfer, until the round demands that.

An all-reduce by parts has two halves. If the ranks train meanwhile, a thread starts the second, on
gloo connections of its own. So no rank depends on when another one polls.
"""

from collections.abc import Callable, Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from offbeat.core.array_types import Array
from offbeat.core.state import Tree, dump_state, load_state
from offbeat.core.tensors import get_device, to_numpy
from offbeat.runtime.distributed.partitioned import PartitionedMean, PendingMean
from offbeat.runtime.distributed.transport import PendingGather, PendingSum, Transport
from offbeat.runtime.experiment.training import has_gradient_rounds
from offbeat.runtime.gossip.node.all_gather import average_frames
from offbeat.runtime.gossip.node.items import load_vector
from offbeat.runtime.gossip.node.network import Network
from offbeat.runtime.gossip.node.outer_round import Result, Update
from offbeat.runtime.gossip.node.pacing import REPORT_FIELDS


class CollectiveTransfer:
    """One rank's ``Transfer``. All ranks must create it together.

    Args:
        transport: Connects the ranks.
        network: The run's settings.
        count_traffic: Receives the "bytes" and "messages" of each transfer.

    Attributes:
        flags: Numbers that a training loop sends with each update, equally many on all ranks.
        mean_flags: Their mean in the last transfer that has ended.
        means: The result, from its arrival until it is taken.
    """

    def __init__(
        self,
        transport: Transport,
        network: Network,
        count_traffic: Callable[[Mapping[str, int]], None],
    ) -> None:
        self._transport = transport
        self._network = network
        self._count_traffic = count_traffic
        self._joined: PendingSum | None = (
            None  # the extras, and the values unless they are separate
        )
        self._separate: PendingSum | PendingGather | PendingMean | None = None
        self._extra_sizes: list[int] = []
        self._device: torch.device | None = None  # of the values
        self.flags = self.mean_flags = np.zeros(0, network.dtype)
        self.means: list[Array] | None = None
        self._by_parts: PartitionedMean | None = None
        self._uses_thread = False
        if network.partition is not None:
            method = network.method
            self._uses_thread = has_gradient_rounds(method) or method.max_delay > 0
            own = transport.open_for_threads() if self._uses_thread else transport
            self._by_parts = PartitionedMean(own, method.compressor, network.partition.sizes)

    def start(self, update: Update) -> None:
        """Start the collectives."""
        transport = self._transport
        values = update.values
        joined = update.list_extras(self._network.dtype)
        extra_bytes = sum(vector.nbytes for vector in joined)
        self._extra_sizes = [len(vector) for vector in joined]
        self._device = get_device(values)
        if update.frames:
            (frame,) = update.frames
            others = len(transport.ranks) - 1
            self._count_traffic({"bytes": others * (len(frame) + extra_bytes), "messages": others})
            self._separate = PendingGather(transport, frame)
        elif self._by_parts is not None and self._network.is_partitioned(update.round):
            self._separate = self._by_parts.start(values)
            self._count_traffic({"bytes": self._by_parts.last_bytes})
            self._count_all_reduce(extra_bytes)
        elif update.is_bfloat16:
            self._count_all_reduce(2 * len(values) + extra_bytes)
            self._separate = transport.start_sum(self._join_shares([values]).bfloat16())
        elif self._network.report_fields:
            self._count_all_reduce(values.nbytes + extra_bytes)
            joined.insert(0, values)
        else:  # plain diloco has the sums and the traffic of an all-reduce of the model alone
            self._count_all_reduce(values.nbytes)
            self._separate = transport.start_sum(self._join_shares([values]))
        self._joined = transport.start_sum(self._join_shares([*joined, self.flags]))
        if self._uses_thread and isinstance(self._separate, PendingMean):
            self._separate.continue_on_thread()

    def _count_all_reduce(self, nbytes: int) -> None:
        assert self._network.all_reduce is not None
        messages = self._network.all_reduce.messages
        self._count_traffic(self._transport.count_all_reduce(nbytes, messages))

    def _join_shares(self, vectors: Sequence[Array]) -> Tensor:
        device = self._transport.device
        tensors = [load_vector(one, device).to(device) for one in vectors]
        return torch.cat(tensors).div_(len(self._transport.ranks))

    @property
    def is_pending(self) -> bool:
        """Whether collectives have started, and have not been waited for."""
        return self._joined is not None

    def is_done(self, node: int) -> bool:
        """Return whether the result has arrived."""
        if all(one is None or one.is_complete() for one in (self._joined, self._separate)):
            self.wait()
        return self.means is not None

    def wait(self) -> None:
        """Wait for the pending collectives, if there are any."""
        if self._joined is None:
            return
        d = self._network.reduced_sizes[0]
        with self._transport.waiting_for(None):  # on a GPU, only reading makes the host wait
            joined = self._joined()
            extras = to_numpy(joined[-sum(self._extra_sizes) - len(self.flags) :])
        mean: Array
        if isinstance(self._separate, PendingGather):
            mean = average_frames(self._separate(), d, self._device)
        else:
            with self._transport.waiting_for(None, stops_host=False):
                summed = joined[:d] if self._separate is None else self._separate().to(joined.dtype)
            mean = to_numpy(summed) if self._device is None else summed.to(self._device)
        *others, self.mean_flags = np.split(extras.copy(), np.cumsum(self._extra_sizes))
        self.means = [mean, *others]
        self._joined = self._separate = None

    def take_result(self) -> Result:
        """Return the result, which has arrived."""
        means, self.means = self.means, None
        assert means is not None
        # Plain diloco has reports only in a training loop.
        return Result.from_means(means, self._network.report_fields or REPORT_FIELDS)

    def state(self) -> dict[str, Tree]:
        """Return the result and the errors. It waits, since a transfer cannot be repeated."""
        self.wait()
        state = {"means": dump_state(self.means)}
        if self._by_parts is not None:
            state["errors"] = dump_state(self._by_parts.state())
        return state

    def restore(self, state: Mapping[str, Tree]) -> None:
        """Load what ``state`` returned."""
        self.means = load_state(None, state["means"])
        if self._by_parts is not None:
            self._by_parts.restore(load_state(None, state["errors"]))
