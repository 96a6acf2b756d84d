"""Finds out which batch of which DataLoader a script is training on.

A loader is read ahead, by its workers and by libraries: Accelerate by one batch, and Trainer by a
whole step. But the batches are used in their order, so the k-th backward pass of an epoch belongs
to its k-th batch.
"""

import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

from torch.utils.data import DataLoader

from offbeat.runtime.distributed.data.feeds import find_length

Indices = list[Any]


class IndexQueue:
    """A pass's batches of indices, of which those that are not drawn yet can be replaced.

    Attributes:
        lock: Hold it while planning, since a prefetching thread may draw meanwhile.
        position: The number of batches that the loader has drawn.
        planned: The batches that take the place of the sampler's, by position.
        sizes: The size of each batch that is drawn but not used, and the sampler's own size of it.
    """

    def __init__(self, batches: Iterator[Indices]) -> None:
        self._batches = batches
        self._ahead: deque[Indices] = deque()
        self.lock = threading.RLock()
        self.position = 0
        self.planned: dict[int, Indices] = {}
        self.sizes: deque[tuple[int, int]] = deque()

    def __iter__(self) -> "IndexQueue":
        return self

    def __next__(self) -> Indices:
        with self.lock:
            own = self._ahead.popleft() if self._ahead else next(self._batches)
            batch = self.planned.pop(self.position, own)
            self.position += 1
            self.sizes.append((len(batch), len(own)))
            return batch

    def peek(self, count: int) -> list[Indices]:
        """Return at most so many of the sampler's next batches."""
        self._ahead.extend(map(list, islice(self._batches, max(count - len(self._ahead), 0))))
        return list(islice(self._ahead, count))


class LoaderPass:
    """One iteration over a ``loader``.

    Attributes:
        length: Its number of batches, if that is known.
        fetched: How many of them the loader has returned.
        used: How many of them the script has trained on.
        indices: Its batches of indices, if they may be resized.
        fetch_s: The time that the last fetch has taken.
        is_torchs: Whether its iterator is DataLoader's own, and not one with a state to save.
    """

    def __init__(self, loader: DataLoader[Any], iterator: object) -> None:
        self.loader = loader
        self.length = find_length(loader)
        self.fetched = self.used = 0
        self.indices: IndexQueue | None = None
        self.fetch_s = 0.0
        self._size = 1, 1  # of the last batch that was used, as in ``IndexQueue.sizes``
        self.is_torchs = type(iterator).__module__ == DataLoader.__module__

    @property
    def batch_size(self) -> int | None:
        """The size of the script's own batches, if the loader shows it."""
        return self.loader.batch_size or getattr(self.loader.batch_sampler, "batch_size", None)

    def use_batch(self, seen_size: int | None) -> float:
        """Count a batch, and return its size as a multiple of the size that the script has set.

        ``seen_size`` is the length of the model's first input. It shows if the script has skipped
        a batch, or takes a second backward pass on one.
        """
        is_new = self.used < self.fetched
        self.used += is_new
        if self.indices is None:
            return 1.0
        sizes, waiting = self.indices.sizes, self.fetched - self.used
        if is_new:
            self._size = sizes.popleft()
        if seen_size != self._size[0]:
            later = (pair for pair in islice(sizes, waiting) if pair[0] == seen_size)
            size, own = next(later, self._size)
            return size / own
        return self._size[0] / self._size[1]


class LoaderWatch:
    """Follows the passes over all loaders. With ``resizes``, their batches can be replaced.

    Attributes:
        training: The pass from which the last training batch has come.
    """

    def __init__(self, resizes: bool) -> None:
        self._resizes = resizes
        self._passes: weakref.WeakKeyDictionary[object, LoaderPass] = weakref.WeakKeyDictionary()
        self._latest: LoaderPass | None = None  # that has returned a batch
        self.training: LoaderPass | None = None

    def begin_pass(
        self, iterator: object, loader: DataLoader[Any], batches: Iterator[Any]
    ) -> Iterator[Any]:
        """Note a new pass, and return the batches of indices that it is to load."""
        self._passes[iterator] = new = LoaderPass(loader, iterator)
        if self._resizes and new.is_torchs and loader.batch_sampler is not None:
            new.indices = batches = IndexQueue(batches)
        return batches

    def fetch_batch(self, fetch: Callable[[object], Any], iterator: object) -> Any:
        """Return the next batch of a loader's ``iterator``."""
        began_s = time.monotonic()
        batch = fetch(iterator)
        if (own := self._passes.get(iterator)) is not None:
            own.fetched += 1
            own.fetch_s = time.monotonic() - began_s
            self._latest = own
        return batch

    def note_evaluation(self) -> None:
        """Note that the latest batch is for an evaluation, unless its pass is known to train."""
        if self._latest is not self.training and self._latest is not None:
            if self.training is None or self._latest.loader is not self.training.loader:
                self._latest = None

    def use_batch(self, seen_size: int | None) -> float:
        """Count a training batch. See ``LoaderPass.use_batch``."""
        current, latest = self.training, self._latest
        if latest is not None and latest is not current and latest.used < latest.fetched:
            if current is None or not self._has_next_batch(current):
                self.training = current = latest
        return 1.0 if current is None else current.use_batch(seen_size)

    def _has_next_batch(self, current: LoaderPass) -> bool:
        """Return whether a pass has been read ahead, and the script has not left it since."""
        if current.used == current.fetched:
            return False
        if current.fetched != current.length:
            return current in self._passes.values()
        # If the script has skipped batches, as a resumed one may, they are never used.
        assert self._latest is not None
        return self._latest.loader is not current.loader or current.used + 1 == current.length
