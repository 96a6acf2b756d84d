"""The time that PyTorch's DistributedDataParallel (DDP) needs to average a gradient on a fleet.

DDP divides the gradient into buckets, and all-reduces each round a ring as soon as the backward
pass has filled it. Each of n workers sends 2 (n - 1) / n of a bucket to its successor, in 2 (n - 1)
hops. Short segments follow each other on the link, so the hops' latency shows only if the link is
not the limit. Nothing is encrypted.

A bucket can start only when the slowest worker has it. So the last bucket ends at the latest of the
times that the workers compute, each from its own backward pass.

A communication hook works on each bucket, and sends other bytes for it. PowerSGD runs three
all-reduces for a bucket, of which each waits for the one before, and so does the next bucket.
"""

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from offbeat.runtime.emulation.links import find_stream_rate
from offbeat.runtime.gossip.node.network import Uplink
from offbeat.workers.fleet.fleet import Fleet

FIRST_BUCKET_BYTES, BUCKET_BYTES = 2**20, 25 * 2**20  # DDP's defaults
SEGMENT_BYTES = 2**20  # that a worker receives at most, before it passes them on


def divide_into_ddp_buckets(sizes: Sequence[float]) -> list[list[int]]:
    """Return each bucket's indices into ``sizes``, which are in the order of the backward pass."""
    buckets: list[list[int]] = [[]]
    nbytes = 0.0
    for index, size in enumerate(sizes):
        if nbytes >= (BUCKET_BYTES if len(buckets) > 1 else FIRST_BUCKET_BYTES):
            buckets.append([])
            nbytes = 0.0
        buckets[-1].append(index)
        nbytes += size
    return buckets


def list_ddp_buckets(sizes: Sequence[float]) -> list[float]:
    """Return the bytes of each bucket of tensors with these ``sizes``, from the last tensor on.

    >>> [size // 2**20 for size in list_ddp_buckets([10 * 2**20] * 6)]
    [10, 30, 20]
    """
    backwards = sizes[::-1]
    return [sum(backwards[i] for i in bucket) for bucket in divide_into_ddp_buckets(backwards)]


class HookCosts(NamedTuple):
    """What a communication hook sends and does in one step.

    Attributes:
        sent_bytes: For each tensor, its bytes in each of the hook's all-reduces.
        work_s: The time of its computations on all tensors.
    """

    sent_bytes: Sequence[Sequence[float]]
    work_s: float


class DDPRing:
    """A ring of a ``fleet``'s workers in their order, for tensors of these ``sizes`` in bytes.

    Attributes:
        sent_share: The bytes that the ``hook`` sends, as a share of the tensors' bytes.
    """

    def __init__(self, fleet: Fleet, sizes: Sequence[float], hook: HookCosts | None = None) -> None:
        self._n = n = fleet.workers
        self._buckets = list_ddp_buckets(sizes)
        hook = hook or HookCosts([[size] for size in sizes], work_s=0.0)
        self._work_s = hook.work_s
        self._has_dependent_transfers = len(hook.sent_bytes[0]) > 1
        backwards = hook.sent_bytes[::-1]
        self._transfers = [  # the bytes of each bucket's all-reduces
            [sum(column) for column in zip(*(backwards[i] for i in bucket), strict=True)]
            for bucket in divide_into_ddp_buckets(sizes[::-1])
        ]
        self.sent_share = sum(map(sum, self._transfers)) / sum(sizes)
        routes = [Uplink(fleet, 0, i).route((i + 1) % n) for i in range(n)]
        rates = [min(route.bandwidth, find_stream_rate(fleet, route)) for route in routes]
        if fleet.links is not None:
            crossings = Counter(link for route in routes for link in route.shared)
            rates += [fleet.links.capacity[link] / count for link, count in crossings.items()]
        self._rate = min(rates)
        self._latency_s = sum(route.latency_s + route.jitter_s for route in routes) / n

    def find_remaining_s(self, backward_s: float) -> float:
        """Return how long the all-reduce lasts beyond the end of a backward pass of that length."""
        hops, total = 2 * (self._n - 1), sum(self._buckets)
        ready_s = sent_s = end_s = -backward_s
        for bucket_bytes, transfers in zip(self._buckets, self._transfers, strict=True):
            ready_s += (backward_s + self._work_s) * bucket_bytes / total
            for nbytes in filter(None, transfers):
                start_s = max(ready_s, end_s) if self._has_dependent_transfers else ready_s
                sent_s = max(sent_s, start_s) + hops * nbytes / self._n / self._rate
                hop_s = self._latency_s + min(nbytes / self._n, SEGMENT_BYTES) / self._rate
                end_s = max(end_s, sent_s + self._latency_s, start_s + hops * hop_s)
        return max(end_s, 0.0)
