"""Finds out which batch of which DataLoader a script is training on.

A loader is read ahead, by its workers and by libraries: Accelerate by one batch, and Trainer by a
whole step. But the batches are used in their order, and a script reads equally far ahead at each
step. That also shows when it has skipped a batch.
"""

import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, NamedTuple

from torch.utils.data import DataLoader

from offbeat.runtime.distributed.data.feeds import find_length
from offbeat.runtime.unchanged.samplers import find_batch_size

Indices = list[Any]


class BatchSize(NamedTuple):
    """The ``samples`` of a batch, and those that it is ``given`` without a balance.

    Both include the ``further`` ones, which are those of lost ranks.
    """

    samples: int
    given: int
    further: int = 0


class IndexQueue:
    """A pass's batches of indices, of which those that are not drawn yet can be replaced.

    Attributes:
        lock: Hold it while planning, since a prefetching thread may draw meanwhile.
        position: The number of batches that the loader has drawn.
        planned: The batches that take the place of the sampler's, by position.
        sizes: Those of the batches that are drawn, by position.
        first: The sampler's first batch, once that is drawn.
        is_plan_valid: Returns whether all ranks for which ``planned`` was made still take part.
        list_further: Gets the size of the next batch, and returns what to add to it.
    """

    def __init__(self, batches: Iterator[Indices]) -> None:
        self._batches = batches
        self._ahead: deque[Indices] = deque()
        self.lock = threading.RLock()
        self.position = 0
        self.planned: dict[int, Indices] = {}
        self.sizes: list[BatchSize] = []
        self.first: Indices = []
        self.is_plan_valid: Callable[[], bool] = lambda: True
        self.list_further: Callable[[int], Indices] = lambda size: []

    def call_before_first(self, function: Callable[[], None]) -> None:
        """Call a ``function`` just before the sampler draws its first batch."""

        def iterate(batches: Iterator[Indices]) -> Iterator[Indices]:
            function()
            yield from batches

        self._batches = iterate(self._batches)

    def __iter__(self) -> "IndexQueue":
        return self

    def __next__(self) -> Indices:
        with self.lock:
            own = self._ahead.popleft() if self._ahead else next(self._batches)
            if not self.position:
                self.first = own
            if not self.is_plan_valid():
                self.planned.clear()
            batch = self.planned.pop(self.position, own)
            if further := self.list_further(len(batch)):
                batch = [*batch, *further]
            self.position += 1
            self.sizes.append(BatchSize(len(batch), len(own) + len(further), len(further)))
            return batch

    def peek(self, count: int) -> list[Indices]:
        """Return at most so many of the sampler's next batches."""
        self._ahead.extend(map(list, islice(self._batches, max(count - len(self._ahead), 0))))
        return list(islice(self._ahead, count))


class LoaderPass:
    """One iteration over a ``loader``.

    Attributes:
        length: Its number of batches, if that is known.
        batch_size: The size of the script's own batches, if the loader shows it.
        fetched: How many of them the loader has returned.
        used: How many of them the script has trained on or skipped.
        lead: How many the script had read ahead when it used its first.
        is_exhausted: Whether the script has asked for a batch after the last.
        is_prefetched: Whether a thread other than the main one fetches them.
        indices: Its batches of indices, unless they have no size or belong to a saved state.
        fetch_s: The time that the last fetch has taken.
        size: That of the last batch that was used, if it has ``indices``.
    """

    def __init__(self, loader: DataLoader[Any]) -> None:
        self.loader = loader
        self.length = find_length(loader)
        self.batch_size = loader.batch_size or find_batch_size(loader)
        self.fetched = self.used = 0
        self.indices: IndexQueue | None = None
        self.fetch_s = 0.0
        self.size: BatchSize | None = None
        self.is_prefetched = self.is_exhausted = False
        self.lead = self._known_requests = 0
        self._reads_singly = False  # and not a step's batches together
        self._shows_size = False  # whether the model's first input was as long as that batch

    def use_batch(self, seen_size: int | None) -> None:
        """Count a batch on which the model's first input has the length ``seen_size``.

        A script that reads ahead may take two backward passes on one batch, or may have skipped its
        first batches. That length then tells which is meant, if it is the batch's size.
        """
        requests, is_first = self.fetched + self.is_exhausted, not self.used
        new, self._known_requests = requests - self._known_requests, requests
        if is_first:
            self.lead = self.fetched - 1
        elif new == 1 and self.fetched != self.length:
            self._reads_singly = True
        if self._reads_singly and self.lead <= 1 and not self.is_prefetched:
            self.used = min(requests - self.lead, self.fetched)
        else:
            unskipped = self.fetched - self.lead if new and not self.is_prefetched else 0
            self.used = max(min(self.used + 1, self.fetched), unskipped)
        if self.indices is None:
            return
        sizes = self.indices.sizes
        self.size = sizes[self.used - 1]
        self._shows_size |= is_first and seen_size == self.size.samples
        if self._shows_size and seen_size != self.size.samples:
            earlier = [] if new else sizes[max(self.used - 2, 0) : self.used]
            near = [*earlier, *sizes[self.used : self.fetched]]
            self.size = next((size for size in near if size.samples == seen_size), self.size)


class LoaderWatch:
    """Follows the passes over all loaders.

    Attributes:
        training: The pass from which the last training batch has come.
        latest: The pass that has returned the last batch, unless that was for an evaluation.
        fetches: The number of batches that all loaders have returned.
        on_pass: Is called with each new pass that has ``indices``, before it draws any.
        on_end: Is called when the script has come to the end of the training's pass.
    """

    def __init__(self) -> None:
        self._passes: weakref.WeakKeyDictionary[object, LoaderPass] = weakref.WeakKeyDictionary()
        self.latest: LoaderPass | None = None
        self.training: LoaderPass | None = None
        self.fetches = 0
        self.on_pass: Callable[[LoaderPass], None] = lambda new: None
        self.on_end: Callable[[], None] = lambda: None

    def begin_pass(
        self, iterator: object, loader: DataLoader[Any], batches: Iterator[Any]
    ) -> Iterator[Any]:
        """Note a new pass, and return the batches of indices that it is to load."""
        self._passes[iterator] = new = LoaderPass(loader)
        if new.batch_size and type(iterator).__module__ == DataLoader.__module__:
            new.indices = batches = IndexQueue(batches)
            self.on_pass(new)
        return batches

    def fetch_batch(self, fetch: Callable[[object], Any], iterator: object) -> Any:
        """Return the next batch of a loader's ``iterator``."""
        began_s = time.monotonic()
        try:
            batch = fetch(iterator)
        except StopIteration:
            if (ended := self._passes.get(iterator)) is not None:
                ended.is_exhausted = True
                is_used_up = ended.used == ended.fetched or not ended.lead
                if ended is self.training and is_used_up and not ended.is_prefetched:
                    self.on_end()
            raise
        if (own := self._passes.get(iterator)) is not None:
            own.fetched += 1
            own.is_prefetched |= threading.current_thread() is not threading.main_thread()
            self.fetches += 1
            own.fetch_s = time.monotonic() - began_s
            self.latest = own
        return batch

    def note_evaluation(self) -> None:
        """Note that the latest batch is for an evaluation, unless its loader is known to train."""
        latest, training = self.latest, self.training
        if latest is not None and (training is None or latest.loader is not training.loader):
            self.latest = None

    def use_batch(self, seen_size: int | None) -> None:
        """Count a training batch. See ``LoaderPass.use_batch``."""
        latest = self.latest
        if latest is not None and latest.used < latest.fetched and not self._has_next_batch(latest):
            self.training = latest
        if self.training is not None:
            self.training.use_batch(seen_size)

    def _has_next_batch(self, latest: LoaderPass) -> bool:
        """Return whether the training's pass is read ahead, and the script has not left it."""
        current = self.training
        if current is None or current.used == current.fetched:
            return False
        if current.fetched != current.length:
            return current in self._passes.values()
        # Batches that the script has skipped, as a resumed one may, are never used.
        is_last = current.used + 1 == current.length and latest.fetched <= current.lead
        return latest.loader is not current.loader or is_last

    @property
    def has_parallel_pass(self) -> bool:
        """Whether the script draws from another loader together with the training's."""
        current = self.training
        others = (one for one in self._passes.values() if one is not current)
        return current is not None and any(one.fetched == current.fetched for one in others)
