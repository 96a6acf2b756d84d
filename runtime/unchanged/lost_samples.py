"""Adds the samples of lost ranks to the survivors' batches.

Each survivor derives them from a copy of its own sampler, so that needs no message. All add the
same number in a step. A mean over such a batch is then DDP's mean over all ranks, with no weight.
"""

import math
from collections.abc import Callable
from copy import copy, deepcopy
from functools import partial
from itertools import accumulate, pairwise, zip_longest
from typing import Any

import torch
import torch.distributed as dist

from offbeat.core.logs import log
from offbeat.runtime.unchanged.loaders import Indices, LoaderPass
from offbeat.runtime.unchanged.samplers import WRAPPERS, describe_unknown_sampler, list_samplers

RANK_ATTRIBUTES = "rank", "process_index"  # of DistributedSampler, and of Accelerate's shard
NOT_REPEATABLE = "the script's sampler does not show which samples they would have drawn"


def _copy_samplers(samplers: list[Any]) -> list[Any]:
    """Return copies of nested samplers, which have their own random numbers but the same data."""
    copies = list(map(copy, samplers))
    for outer, inner in pairwise(copies):
        vars(outer).update({name: inner for name in {*WRAPPERS.values()} & vars(outer).keys()})
    for sampler in copies:
        if isinstance(generator := getattr(sampler, "generator", None), torch.Generator):
            sampler.generator = deepcopy(generator)
    return copies


class PassReplay:
    """Lists any rank's batches in the ``current`` pass."""

    def __init__(self, current: LoaderPass) -> None:
        self._samplers: list[Any] = []
        self._loader = current.loader

    def remember_start(self) -> None:
        """Copy the samplers, which are about to draw their first batch."""
        self._samplers = _copy_samplers(list_samplers(self._loader))

    def list_batches(self, rank: int) -> list[Indices]:
        """Return the batches of that ``rank``; none if no sampler knows its own."""
        samplers = _copy_samplers(self._samplers)
        dealers = [(one, name) for one in samplers for name in RANK_ATTRIBUTES if name in vars(one)]
        for sampler, name in dealers:
            setattr(sampler, name, rank)
        with torch.random.fork_rng([]):
            return list(map(list, samplers[0])) if dealers else []


class LostSamples:
    """Keeps count of the samples of the ranks that ``read_lost`` returns, and takes them over.

    Args:
        read_lost: Returns the lost ranks.
        max_growth: The factor by which a batch may grow.
        max_batch: This rank's largest batch in place of that factor, unless it is 0.

    Attributes:
        obstacle: Why the batches must keep their size; "" if they need not.
        taken_over: The lost ranks' samples on which the survivors have trained.
        left_out: Those on which none has.
    """

    def __init__(
        self, read_lost: Callable[[], frozenset[int]], max_growth: float, max_batch: int
    ) -> None:
        self._read_lost = read_lost
        self._max_growth = max_growth
        self._max_batch = max_batch
        self._trained: LoaderPass | None = None
        self._chunks: tuple[PassReplay, frozenset[int], list[Indices]] | None = None
        self._has_explained = False
        self.obstacle = ""
        self.taken_over = self.left_out = 0

    def begin_pass(self, new: LoaderPass) -> None:
        """Prepare a new pass for a loss."""
        if new.indices is not None and not describe_unknown_sampler(new.loader):
            replay = PassReplay(new)
            new.indices.call_before_first(replay.remember_start)
            new.indices.list_further = partial(self._list_own_share, new, replay)

    def _list_own_share(self, current: LoaderPass, replay: PassReplay, size: int) -> Indices:
        """Return what to add to the next batch of a pass, which has ``size`` samples so far."""
        lost, trained, queue = self._read_lost(), self._trained, current.indices
        assert queue is not None
        if not lost or trained is None or self.obstacle:
            return []
        own, theirs = current.loader, trained.loader
        if own.dataset is not theirs.dataset and own.sampler is not theirs.sampler:
            return []  # it may be for an evaluation
        survivors = [rank for rank in range(dist.get_world_size()) if rank not in lost]
        given = current.batch_size or 1
        unit = 2 if given % 2 == 0 and given > 2 else 1  # mixup needs even batches
        if self._chunks is None or self._chunks[:2] != (replay, lost):
            if replay.list_batches(dist.get_rank())[:1] != [list(queue.first)]:
                self.obstacle = NOT_REPEATABLE
                return []
            by_rank = [replay.list_batches(rank) for rank in sorted(lost)]
            self._chunks = replay, lost, _divide_evenly(by_rank, given, unit * len(survivors))
        chunks = self._chunks[2]
        chunk = chunks[queue.position] if queue.position < len(chunks) else []
        room = max((self._max_batch or math.floor(self._max_growth * given)) - size, 0)
        return chunk[survivors.index(dist.get_rank()) :: len(survivors)][: room - room % unit]

    def count_batch(self, current: LoaderPass | None, seen_size: int | None) -> None:
        """Count a batch of this rank, whose first input has had the length ``seen_size``."""
        self._trained = current
        if not (lost := self._read_lost()):
            return
        size = None if current is None else current.size
        further, own = (size.further, size.given - size.further) if size else (0, seen_size or 1)
        taken = further * (dist.get_world_size() - len(lost))
        self.taken_over += taken
        self.left_out += own * len(lost) - taken
        if self.obstacle and not self._has_explained:
            self._has_explained = True
            log.warning("offbeat: the lost ranks' samples are left out, because %s.", self.obstacle)


def _divide_evenly(by_rank: list[list[Indices]], size: int, multiple: int) -> list[Indices]:
    """Return the ranks' samples for each position, and postpone those beyond a ``multiple``.

    >>> _divide_evenly([[[0, 1, 2], [3, 4, 5], [6]]], size=3, multiple=2)
    [[0, 1], [2, 3, 4, 5], [6]]
    """
    pooled = [
        [index for batch in batches for index in batch]
        for batches in zip_longest(*by_rank, fillvalue=[])
    ]
    stream = [index for batch in pooled for index in batch]
    ends = [total - total % multiple for total in accumulate(map(len, pooled))]
    if pooled and len(pooled[-1]) < size * len(by_rank):  # the script takes any size there
        ends[-1] = len(stream)
    return [stream[start:end] for start, end in pairwise([0, *ends])]
