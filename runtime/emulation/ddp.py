"""The time that PyTorch's DistributedDataParallel (DDP) needs to average a gradient on a fleet.

DDP divides the gradient into buckets, and all-reduces each round a ring as soon as the backward
pass has filled it. Each of n workers sends 2 (n - 1) / n of a bucket to its successor, in 2 (n - 1)
hops. Short segments follow each other on the link, so the hops' latency shows only if the link is
not the limit. Nothing is encrypted.

A bucket can start only when the slowest worker has it. So the last bucket ends at the latest of the
times that the workers compute, each from its own backward pass.
"""

from collections import Counter
from collections.abc import Sequence

from offbeat.runtime.emulation.links import find_stream_rate
from offbeat.runtime.gossip.node.network import Uplink
from offbeat.workers.fleet.fleet import Fleet

FIRST_BUCKET_BYTES, BUCKET_BYTES = 2**20, 25 * 2**20  # DDP's defaults
SEGMENT_BYTES = 2**20  # that a worker receives at most, before it passes them on


def list_ddp_buckets(sizes: Sequence[float]) -> list[float]:
    """Return the bytes of each bucket of tensors with these ``sizes``, from the last tensor on.

    >>> [size // 2**20 for size in list_ddp_buckets([10 * 2**20] * 6)]
    [10, 30, 20]
    """
    buckets: list[float] = [0]
    for size in reversed(sizes):
        if buckets[-1] >= (BUCKET_BYTES if len(buckets) > 1 else FIRST_BUCKET_BYTES):
            buckets.append(0)
        buckets[-1] += size
    return buckets


class DDPRing:
    """A ring of a ``fleet``'s workers in their order, for tensors of these ``sizes`` in bytes."""

    def __init__(self, fleet: Fleet, sizes: Sequence[float]) -> None:
        self._n = n = fleet.workers
        self._buckets = list_ddp_buckets(sizes)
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
        for nbytes in self._buckets:
            ready_s += backward_s * nbytes / total
            sent_s = max(sent_s, ready_s) + hops * nbytes / self._n / self._rate
            hop_s = self._latency_s + min(nbytes / self._n, SEGMENT_BYTES) / self._rate
            end_s = max(end_s, sent_s + self._latency_s, ready_s + hops * hop_s)
        return max(end_s, 0.0)
