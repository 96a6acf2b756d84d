"""The transfer of an ``OuterRound`` by collectives of ``torch.distributed``.

It asks whether a collective has ended before it waits for it or reads its result. So neither the
host nor a GPU's stream waits for a transfer, until the round demands that.

An all-reduce by parts has two halves, and an all-gather may have to be repeated. If the ranks train
meanwhile, a thread starts the second collective, on gloo connections of its own. No poll does.
"""

from collections.abc import Callable, Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from offbeat.core.array_types import Array
from offbeat.core.state import Tree, dump_state, load_state
from offbeat.core.tensors import get_device, is_tensor, to_numpy
from offbeat.runtime.allreduce.all_gather import average_frames
from offbeat.runtime.allreduce.buckets import Layout
from offbeat.runtime.allreduce.outer_round import Result, Update
from offbeat.runtime.allreduce.pacing import REPORT_FIELDS
from offbeat.runtime.distributed.comm.partitioned import PartitionedMean, PendingMean
from offbeat.runtime.distributed.comm.transport import PendingGather, PendingSum, Transport
from offbeat.runtime.experiment.training import has_gradient_rounds, has_outer_rounds
from offbeat.runtime.gossip.node.network import Network
from offbeat.runtime.messaging.items import load_vector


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
        self._joined: PendingSum | None = None  # the extras, and the values unless separate
        self._separate: PendingSum | PendingGather | PendingMean | None = None
        self._extra_sizes: list[int] = []
        self._device: torch.device | None = None  # of the values
        self.flags = self.mean_flags = np.zeros(0, network.dtype)
        self.means: list[Array] | None = None
        self._length = 0  # of the values
        self._buffer: Tensor | None = None  # which ``allocate`` has made for the next ones
        self._kept: Tensor | None = None  # the last such buffer, to be used again
        method = network.method
        is_gathered = has_outer_rounds(method) and method.gathers_updates
        has_two_collectives = is_gathered or network.partition is not None
        self._uses_thread = has_two_collectives and (
            has_gradient_rounds(method) or method.max_delay > 0
        )
        self._side = transport.open_for_threads() if self._uses_thread else transport
        self._by_parts: list[PartitionedMean] = []  # for each fragment
        if network.partition is not None:
            self.divide([network.partition.sizes])

    def divide(self, fragments: Sequence[Sequence[int]]) -> None:
        """Expect updates of these ``fragments`` in turn, each given by its tensors' sizes."""
        if self._network.partition is not None:
            compressor, settings = self._network.method.compressor, self._network.settings
            rules = {"scales_entries": settings.is_adaptive, "may_be_clipped": settings.clips_mean}
            partitions = []
            for sizes in fragments:
                fed_back = [settings.gains_from_feedback] * len(sizes)
                layout = Layout(compressor, sizes, None, fed_back=fed_back, **rules)
                form = self._network.dtype, len(self._side.ranks)
                partitions.append(layout.make_partition(range(len(sizes)), *form))
            self._by_parts = [PartitionedMean(self._side, one) for one in partitions]

    def allocate(self, like: Array, buffer_entries: int) -> Array:
        """Return memory for the next update's values, in which it sums them without a copy."""
        extras = buffer_entries + len(self._transport.ranks) * REPORT_FIELDS + len(self.flags)
        tensor = like if is_tensor(like) else torch.from_numpy(like)
        if self._kept is not None and len(self._kept) >= len(like) + extras:
            self._buffer = self._kept
        else:
            self._kept = None
            self._buffer = tensor.new_empty(len(like) + extras)
        # Small blocks would split the host's freed one. A GPU needs it for activations meanwhile.
        if tensor.is_cpu and self._network.method.exact:
            self._kept = self._buffer
        values = self._buffer[: len(like)]
        return values if is_tensor(like) else values.numpy()

    def start(self, update: Update) -> None:
        """Start the collectives."""
        transport = self._transport
        values = update.values
        joined = update.list_extras(self._network.dtype)
        extra_bytes = sum(vector.nbytes for vector in joined)
        self._extra_sizes = [len(vector) for vector in joined]
        self._device = get_device(values)
        self._length = len(values)
        buffer, self._buffer = self._buffer, None
        if update.frames:
            (frame,) = update.frames
            others = len(transport.ranks) - 1
            self._count_traffic({"bytes": others * (len(frame) + extra_bytes), "messages": others})
            self._separate = PendingGather(self._side, frame)
        elif self._network.is_partitioned(update.round):
            turn = update.round - self._network.warmup_rounds
            by_parts = self._by_parts[turn % len(self._by_parts)]
            self._separate = by_parts.start(values)
            self._count_traffic({"bytes": by_parts.last_bytes})
            self._count_all_reduce(extra_bytes)
        elif update.is_bfloat16:
            self._count_all_reduce(2 * len(values) + extra_bytes)
            self._separate = transport.start_sum(self._join_shares([values], buffer).bfloat16())
        elif self._network.report_fields:
            self._count_all_reduce(values.nbytes + extra_bytes)
            joined.insert(0, values)
        else:  # plain diloco has the sums and the traffic of an all-reduce of the model alone
            self._count_all_reduce(values.nbytes)
            self._separate = transport.start_sum(self._join_shares([values], buffer))
        shares = self._join_shares([*joined, self.flags], None if self._separate else buffer)
        self._joined = transport.start_sum(shares)
        if self._uses_thread and isinstance(self._separate, PendingMean | PendingGather):
            self._separate.continue_on_thread()

    def _count_all_reduce(self, nbytes: int) -> None:
        assert self._network.all_reduce is not None
        messages = self._network.all_reduce.messages
        self._count_traffic(self._transport.count_all_reduce(nbytes, messages))

    def _join_shares(self, vectors: Sequence[Array], buffer: Tensor | None) -> Tensor:
        """Return the vectors as one, divided by the ranks. A ``buffer`` begins with the first."""
        if buffer is None:
            device = self._transport.device
            joined = torch.cat([load_vector(one, device).to(device) for one in vectors])
        else:
            lengths = [len(one) for one in vectors]
            joined = buffer[: sum(lengths)]
            for piece, extra in zip(joined.split(lengths)[1:], vectors[1:], strict=True):
                piece.copy_(load_vector(extra, buffer.device))
        return joined.div_(len(self._transport.ranks))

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
        d = self._length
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
        for index, by_parts in enumerate(self._by_parts):
            state[name_errors(index)] = dump_state(by_parts.state())
        return state

    def restore(self, state: Mapping[str, Tree]) -> None:
        """Load what ``state`` returned."""
        self.means = load_state(None, state["means"])
        for index, by_parts in enumerate(self._by_parts):
            by_parts.restore(load_state(None, state.get(name_errors(index))))


def name_errors(fragment: int) -> str:
    """Return the key under which a state has the rounding errors of a fragment."""
    return f"errors {fragment}" if fragment else "errors"
