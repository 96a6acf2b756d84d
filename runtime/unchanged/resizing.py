"""The balance "batch-size": a slow rank gets a smaller part of each step's samples.

From time to time the ranks exchange their speeds and their samplers' next indices. Each then pools
the batches that all would have loaded for one backward pass, and takes its part of them. So a step
has DDP's samples. ``loss_weights.py`` makes their gradient DDP's.
"""

import math
import sys
from collections.abc import Callable, Iterable, Sequence
from copy import copy
from itertools import islice
from types import TracebackType
from typing import NamedTuple, TypeGuard

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import BatchSampler, DistributedSampler

from offbeat.core import clock
from offbeat.core.logs import log
from offbeat.runtime.distributed.data.feeds import find_length
from offbeat.runtime.unchanged.epochs import EpochEnds
from offbeat.runtime.unchanged.loaders import Indices, LoaderPass
from offbeat.runtime.unchanged.ranks.equalizing import gather_from_all
from offbeat.runtime.unchanged.resize_checks import make_resize_refusal
from offbeat.runtime.unchanged.samplers import list_samplers
from offbeat.workers.fleet.balance import Balance, Balancer
from offbeat.workers.fleet.division import divide_step

MAX_INTERVAL = 32  # steps between two plans; the first ones are 1, 2, 4, ... steps apart
IDLE_STEPS = 16  # after which the log explains why a rank that mostly waits gets no more samples
MIN_SIZE = 2  # BatchNorm fails on one sample, and squeeze() drops its dimension
MIN_SLOWDOWN = 1.2
KEPT_BATCHES = 2  # at the end of a pass, since drawing them makes some samplers begin a new epoch


class Offer(NamedTuple):
    """What a rank tells the others for a plan.

    Attributes:
        rank: The sender. A lost rank's place has a copy of another's offer.
        seconds: Its time for a sample.
        error: The relative standard error of that time.
        waiting_share: The share of its time in which it has waited for others.
        position: That of the first of its next ``batches``.
    """

    rank: int
    seconds: float
    error: float
    waiting_share: float
    position: int
    batches: list[Indices]


class BatchResizer:
    """Plans the sizes of this rank's batches, which grow by at most the factor ``max_growth``.

    A ``max_batch`` other than 0 is this rank's limit in place of that factor. ``read_lost`` returns
    the ranks without which the run goes on.

    Attributes:
        has_resized: Whether any rank has had, or is about to have, a batch of another size.
    """

    def __init__(
        self, max_growth: float, max_batch: int, read_lost: Callable[[], frozenset[int]] = frozenset
    ) -> None:
        self._read_lost = read_lost
        self._ranks: list[int] = []  # of the last plan, to which the other lists belong
        self._max_batch = max_batch
        self._max_batches: list[int] = []  # of all ranks
        self._max_growth = max_growth
        self._balancer = Balancer(Balance(None, None), 1, 1)
        self._seconds = self._errors = np.zeros(0)  # of all ranks, for one sample
        self._sizes: list[int] = []  # of all ranks' whole batches
        self._named: set[int] = set()  # the ranks that the log has called slow
        self._steps = self._step_batches = 0
        self._due_step = 1
        self._has_grown = self._has_explained = self._has_planned = self.has_resized = False
        self._began_s = self._waited_s = 0.0
        self._last: LoaderPass | None = None
        self._model = nn.Module()
        self._began_training: set[bool] = set()  # the modes in which the ranks began later epochs
        self._is_training_at_start = False

    def add_time(self, seconds: float, samples: int) -> None:
        """Note the time of a batch."""
        self._balancer.observe(0, seconds / samples, samples=1)

    def add_wait(self, seconds: float) -> None:
        """Note that this rank has waited for others."""
        self._waited_s += seconds

    def begin_pass(self, new: LoaderPass) -> None:
        """Plan a new epoch's first batches, if every rank can derive the others' without a message.

        The loader's workers draw them before the first step. But the pass may also be for an
        evaluation, so this needs a script that has been in training mode whenever an epoch began.
        """
        if self._last is None or new.loader is not self._last.loader:
            return
        self._is_training_at_start = all(module.training for module in self._model.children())
        batches, loader = new.loader.batch_sampler, new.loader
        if not _shows_all_ranks(batches):
            return
        if self._is_training_at_start and self._began_training == {True}:
            ahead = loader.num_workers * (loader.prefetch_factor or 0) + 1
            count = self._round_to_steps(ahead) + self._step_batches
            self._plan(new, 0, [_list_batches(batches, rank, count) for rank in self._ranks])

    def check_pass(self, epochs: EpochEnds, obstacle: str, model: nn.Module) -> None:
        """Raise ConfigError on all ranks, unless the pass that they agree on can be resized."""
        current, self._model = epochs.agreed, model
        samples = current and find_length(current.loader.dataset)
        if current and 0 < self._max_batch < (current.batch_size or 0):
            obstacle = f"a host's max_batch of {self._max_batch} is below the script's batch size"
        own = obstacle, samples, self._is_training_at_start, self._max_batch
        obstacles, lengths, modes, max_batches = zip(*gather_from_all(own), strict=True)
        self._max_batches = list(max_batches)
        obstacle = next(filter(None, obstacles), epochs.obstacle)
        if obstacle or len(set(lengths)) > 1:
            raise make_resize_refusal(obstacle or "the ranks have different data sets")
        self._began_training |= set(modes) if self._last is not None else set()
        self._last, self._due_step = current, 0

    def follow_step(self, batches: int) -> bool:
        """Plan the next batches if that is due after a step of so many, and return whether it was.

        All ranks must call it.
        """
        self._steps, self._step_batches, current = self._steps + 1, batches, self._last
        if self._steps == 1:
            self._began_s, self._waited_s = clock.read_s(), 0.0
        if self._steps < self._due_step or current is None or current.indices is None:
            return False
        interval = min(self._steps, MAX_INTERVAL)
        self._due_step = self._steps + interval
        estimate, queue = self._balancer.list_estimates().get(0), current.indices
        seconds, error = (estimate.seconds, estimate.error) if estimate else (0.0, 0.0)
        with queue.lock:
            # A step's batches get one size, since a script may divide by the tokens of them all.
            start = current.used + self._round_to_steps(queue.position - current.used)
            skipped = start - queue.position
            count = skipped + 2 * interval * batches
            if not isinstance(list_samplers(current.loader)[-1], DistributedSampler):
                count = min(count, (current.length or 0) - KEPT_BATCHES - queue.position)
            upcoming = queue.peek(max(count, 0))[skipped:]
            share = self._waited_s / (clock.read_s() - self._began_s or 1)
            own = Offer(dist.get_rank(), seconds, error, share, start, upcoming)
            offers = [one for rank, one in enumerate(gather_from_all(own)) if one.rank == rank]
            if (ranks := [offer.rank for offer in offers]) != self._ranks:
                self._ranks, self._sizes = ranks, []
                queue.planned.clear()
            self._seconds, self._errors = np.array([(one.seconds, one.error) for one in offers]).T
            self._sizes = self._divide(current.batch_size or 1, self._sizes)
            if _shows_all_ranks(current.loader.batch_sampler):  # for ``begin_pass``, at the latest
                self.has_resized |= len(set(self._sizes)) > 1
            first = max(offer.position for offer in offers)
            self._plan(current, first, [one.batches[first - one.position :] for one in offers])
        if self._has_planned:
            self._report_sizes(current.batch_size or 1)
        self._explain_waits([offer.waiting_share for offer in offers], current.batch_size or 1)
        return True

    @property
    def _place(self) -> int:
        return self._ranks.index(dist.get_rank())

    def _round_to_steps(self, batches: int) -> int:
        return math.ceil(batches / self._step_batches) * self._step_batches

    def _plan(self, current: LoaderPass, first: int, by_rank: Iterable[list[Indices]]) -> None:
        """Take this rank's part of all ranks' batches from the position ``first`` on."""
        assert current.indices is not None
        ranks, rank = self._ranks, self._place
        current.indices.is_plan_valid = lambda: self._read_lost().isdisjoint(ranks)
        for position, batches in enumerate(zip(*by_rank, strict=False), first):
            size = len(batches[0])
            if all(len(batch) == size for batch in batches):
                sizes = self._sizes if size == current.batch_size else self._divide(size, ())
                if len(set(sizes)) > 1:
                    self.has_resized = self._has_planned = True
                pooled, start = [index for batch in batches for index in batch], sum(sizes[:rank])
                current.indices.planned[position] = pooled[start : start + sizes[rank]]

    def _divide(self, size: int, current: Sequence[int]) -> list[int]:
        """Return the ranks' sizes in place of ``size``, preferring the ``current`` ones."""
        unit = 2 if size % 2 == 0 and size > 2 else 1  # mixup needs even batches
        grown = math.floor(self._max_growth * (size // unit))
        most = [self._max_batches[rank] // unit or grown for rank in self._ranks]
        before = [own // unit for own in current]
        counts = divide_step(unit * self._seconds, self._errors, size // unit, before, most)
        sizes = [unit * count for count in counts]
        while min(sizes) < min(size, MIN_SIZE):
            sizes[sizes.index(max(sizes))] -= 1
            sizes[sizes.index(min(sizes))] += 1
        return sizes

    def _report_sizes(self, size: int) -> None:
        if self._sizes[self._place] > size and not self._has_grown:
            self._has_grown = True
            self._explain_memory_errors(size)
        for rank, own, seconds in zip(self._ranks, self._sizes, self._seconds, strict=True):
            if own < size and rank not in self._named and not self._place:
                self._named.add(rank)
                log.warning(
                    "balance: rank %d takes %.1f times as long for a sample as the fastest. Its "
                    "batches now have %d samples in place of %d, and the largest have %d.",
                    *(rank, seconds / self._seconds.min(), own, size, max(self._sizes)),
                )

    def _explain_waits(self, shares: list[float], size: int) -> None:
        """Say once why nothing is resized, if a rank mostly waits."""
        is_idle = self._steps >= IDLE_STEPS and max(shares) > 0.5 and not self._has_planned
        if not is_idle or self._has_explained or self._place:
            return
        self._has_explained = True
        if min(shares) > max(shares) / 2:
            reason = "all ranks wait, as for slow links. Use a compressor"
        elif self._seconds.max() > MIN_SLOWDOWN * self._seconds.min():
            reason = (
                f"batches of {size} samples cannot grow within max_growth and max_batch, or "
                "the loader has drawn them before they could be planned"
            )
        else:
            reason = (
                f"rank {self._ranks[np.argmin(shares)]} loses its time outside the loader, the "
                "forward pass and the backward pass"
            )
        log.warning(
            "balance: rank %d waits for %.0f%% of the time, but no batch is resized, because %s.",
            *(self._ranks[np.argmax(shares)], 100 * max(shares), reason),
        )

    def _explain_memory_errors(self, size: int) -> None:
        show_error = sys.excepthook

        def add_advice(
            kind: type[BaseException], error: BaseException, traceback: TracebackType | None
        ) -> None:
            is_out_of_memory = isinstance(error, torch.OutOfMemoryError | MemoryError)
            if is_out_of_memory or "can't allocate memory" in str(error):
                error.add_note(
                    f"offbeat: balance has raised this rank's batch from {size} to "
                    f"{self._sizes[self._place]} samples. Limit that with the balance "
                    '"batch-size(max_growth=1.2)" or with max_batch in the host file, or '
                    "accumulate smaller batches."
                )
            show_error(kind, error, traceback)

        sys.excepthook = add_advice


def _shows_all_ranks(batches: object) -> TypeGuard[BatchSampler]:
    """Return whether a rank can derive the others' batches from its own batch sampler."""
    return type(batches) is BatchSampler and type(batches.sampler) is DistributedSampler


def _list_batches(own: BatchSampler, rank: int, count: int) -> list[Indices]:
    """Return the first batches that another ``rank`` draws from its DistributedSampler."""
    theirs = copy(own)
    theirs.sampler = copy(own.sampler)
    vars(theirs.sampler)["rank"] = rank
    return list(islice(theirs, count))
