"""Takes batches from the user's loaders, from call to call and from pass to pass."""

import logging
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import copy
from itertools import islice
from typing import Any, Self

from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.data.dealers import Dealer
from offbeat.runtime.distributed.data.prefetching import prefetching
from offbeat.runtime.distributed.data.sampler import (
    BatchPlan,
    Ranges,
    SharedBatchSampler,
    count_run_ranks,
    drawing_from,
    merge_ranges,
)

log = logging.getLogger("offbeat")

OWN_LOADER = "a loader"  # the name of a ``LoaderFeed`` in a state


def find_length(loader: Any) -> int | None:
    """Return the batches in a pass; None if the loader cannot tell."""
    try:
        return len(loader)
    except TypeError:
        return None


class LoaderFeed:
    """The batches of a loader over this rank's own data.

    Attributes:
        name: Identifies it in a state dict.
        is_restored: Whether a loader with ``load_state_dict`` is at the position of this feed.
        depth: How many batches the loader's workers must at least be ahead.
        sets_epoch: Whether a new pass calls ``set_epoch`` of its samplers, or of its stream.
    """

    def __init__(self, loader: Iterable[Any]) -> None:
        self.loader: Any = loader
        self.name = OWN_LOADER
        self.depth = 1
        self.sets_epoch = self.is_restored = True
        outer = getattr(loader, "batch_sampler", None)
        self.sampler: Any = getattr(loader if outer is None else outer, "sampler", None)
        self._shufflers: list[Any] = [
            one for one in (outer, self.sampler) if hasattr(one, "set_epoch")
        ]
        self._length = find_length(loader)
        is_iterable = isinstance(getattr(loader, "dataset", loader), IterableDataset)
        self._is_stream = is_iterable or self._length is None
        self._batches: Iterator[Any] | None = None
        self._taken = 0  # in this pass
        self._epoch: int | None = None  # of the sampler, in this pass
        self._stream_epoch: int | None = None  # of the stream, in this pass
        self._is_stream_set_by_script = False
        self._totals: list[int] = []  # the batches of each node since the first pass began
        self._node = 0  # whose position this is
        self._saved_passes = 0  # that it had completed, in a loaded state
        self._warnings: set[str] = set()

    @property
    def is_reshuffled(self) -> bool:
        """Whether a new pass would have another order, which the script has asked for."""
        has_new_epoch = self._read_epoch() not in (None, self._epoch)
        return has_new_epoch or hasattr(self.sampler, "generator")

    def _read_epoch(self) -> int | None:
        """Return the epoch that the samplers have now; None if they do not show it."""
        epochs = [getattr(one, "epoch", None) for one in (*self._shufflers, self.sampler)]
        return max((one for one in epochs if one is not None), default=None)

    @property
    def batch_size(self) -> int | None:
        """The size of a whole batch, if the loader is a ``DataLoader`` with a ``batch_size``."""
        batches = getattr(self.loader, "batch_sampler", None)
        return batches.batch_size if type(batches) is BatchSampler else None

    @property
    def last_samples(self) -> int | None:
        """The size of the last batch, if the loader is a ``DataLoader`` with a ``batch_size``."""
        batches = getattr(self.loader, "batch_sampler", None)
        if type(batches) is not BatchSampler:
            return None
        if self._is_stream or self._taken != self._length or batches.drop_last:
            return batches.batch_size
        return len(self.sampler) % batches.batch_size or batches.batch_size

    def release_loader(self) -> bool:
        """Give up the loader if the script has too, and return whether it has."""
        try:
            reference = weakref.ref(self.loader)
        except TypeError:  # such as a list
            return False
        self.loader = None
        self.loader = reference()
        return self.loader is None

    def restart(self) -> None:
        """Take the next batch from a new pass."""
        self._batches = self._epoch = self._stream_epoch = None
        self._taken = 0
        self._totals = []

    def count_batches(self, counts: Sequence[int]) -> None:
        """Note how many batches each node takes next, so that one state has all their positions."""
        totals = self._totals or [self._taken] * len(counts)
        self._totals = [total + count for total, count in zip(totals, counts, strict=True)]

    def select_node(self, node: int, nodes: int) -> None:
        """Move from the position of the node that has saved the state to that of this ``node``."""
        if len(self._totals) != nodes:
            self._totals = []
        elif node != self._node and self._length:
            passes, self._taken = divmod(self._totals[node], self._length)
            if self._epoch is not None:
                self._epoch += passes - self._saved_passes
        elif node != self._node:
            self._taken = self._totals[node]
        self._node = node

    def share_generator(self) -> None:
        """Do now, on all ranks, what a loader of Accelerate would do when a rank begins a pass."""
        if getattr(self.loader, "rng_types", None):
            from accelerate.utils import synchronize_rng_states

            synchronize_rng_states(self.loader.rng_types, self.loader.synchronized_generator)

    @contextmanager
    def _without_broadcast(self) -> Iterator[None]:
        if kinds := getattr(self.loader, "rng_types", None):
            self.loader.rng_types = None
        try:
            yield
        finally:
            if kinds:
                self.loader.rng_types = kinds

    def fetch(self, slot: int) -> list[Any]:
        """Return a list of the next batch, which is empty if the loader has no more."""
        with self._without_broadcast(), prefetching(self.loader, self._batches, self.depth):
            if self._batches is None:
                self._batches = self._resume_pass()
            batch = list(islice(self._batches, 1))
            if not batch:
                self._taken = 0
                self._reshuffle_stream()
                self._batches = self._begin_pass(
                    None if self._epoch is None else max(self._epoch + 1, self._read_epoch() or 0)
                )
                batch = list(islice(self._batches, 1))
                if batch and self._is_stream:
                    self._warn("a stream has ended, so this rank repeats it from its beginning.")
        self._taken += len(batch)
        return batch

    @property
    def _stream(self) -> Any:
        """The loader's ``IterableDataset``, if that has a ``set_epoch``; otherwise None."""
        dataset = getattr(self.loader, "dataset", self.loader)
        is_stream = isinstance(dataset, IterableDataset)
        return dataset if is_stream and hasattr(dataset, "set_epoch") else None

    def _read_stream_epoch(self) -> int:
        """Return the epoch that the stream shows, or else the last one that it was given."""
        return int(getattr(self._stream, "epoch", self._stream_epoch) or 0)

    def _reshuffle_stream(self) -> None:
        """Call ``set_epoch`` of a stream for its next pass, unless the script has ever done so."""
        if self._stream is None or self._stream_epoch is None:
            return
        self._is_stream_set_by_script |= self._read_stream_epoch() != self._stream_epoch
        if self.sets_epoch and not self._is_stream_set_by_script:
            self._stream_epoch += 1
            self._stream.set_epoch(self._stream_epoch)

    def _begin_pass(self, epoch: int | None) -> Iterator[Any]:
        if self._stream is not None:
            self._stream_epoch = self._read_stream_epoch()
        if self.sets_epoch and epoch is not None:
            for sampler in self._shufflers:
                sampler.set_epoch(epoch)
        self._epoch = self._read_epoch()
        if self._epoch is None and self._shufflers:  # they keep it under another name
            self._epoch = epoch or 0
        return iter(self.loader)

    def _resume_pass(self) -> Iterator[Any]:
        """Begin the first pass, at the saved position unless the script restores that itself."""
        if self._epoch is not None and not self._taken:  # the script may count its epochs from 1
            self._epoch = max(self._epoch, self._read_epoch() or 0)
        if self.sets_epoch and self._stream is not None and self._stream_epoch:
            self._stream.set_epoch(max(self._stream_epoch, self._read_stream_epoch()))
        batches = self._begin_pass(self._epoch)
        if not self._taken or (self.has_loader_state and self.is_restored):
            return batches
        if self._is_stream:
            self._warn(
                f"the run had taken {self._taken} batches from this rank's stream, whose position "
                "is not in the optimiser's state. They are repeated, unless the script skips them "
                "or restores a StatefulDataLoader."
            )
            return batches
        if self._taken == self._length:
            return iter(())
        for _ in range(self._taken):
            self._discard_batch(batches)
        return batches

    def _discard_batch(self, batches: Iterator[Any]) -> None:
        try:
            next(batches, None)
        except Exception as error:  # nobody needs that batch
            self._warn(f"a batch that is skipped could not be loaded: {error!r}")

    def skip_batch(self) -> None:
        """Pass over the next batch, also if it cannot be loaded."""
        try:
            self.fetch(0)
        except Exception as error:
            self._taken += 1
            self._warn(f"a batch that is skipped could not be loaded: {error!r}")

    def describe_place(self) -> str:
        """Return which batch is next."""
        return f"batch {self._taken} of {self.name}" + (
            f" in epoch {self._epoch}" if self._epoch else ""
        )

    @property
    def has_loader_state(self) -> bool:
        """Whether the loader can save and load its own place, as a StatefulDataLoader can."""
        has_state = hasattr(self.loader, "load_state_dict")
        return has_state and getattr(self.loader, "use_stateful_dataloader", True)

    def read_loader_state(self) -> Any:
        """Return that place; None if it has none."""
        return self.loader.state_dict() if self.has_loader_state else None

    def _warn(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            log.warning("loader: %s", text)

    def state(self) -> dict[str, Any]:
        """Return the position as plain values."""
        state = {"taken": self._taken, "length": self._length, "epoch": self._epoch}
        if self._stream_epoch and not self._is_stream_set_by_script:
            state["stream_epoch"] = self._stream_epoch
        is_unequal = len(set(self._totals)) > 1
        return state | ({"totals": self._totals, "node": self._node} if is_unequal else {})

    def describe_position(self, batches: int) -> dict[str, Any]:
        """Return the state that it has after each rank has taken so many ``batches``."""
        passes, taken = divmod(batches, self._length) if self._length else (0, batches)
        epoch = passes if self._shufflers else None
        return {"taken": taken, "length": self._length, "epoch": epoch}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue at the same share of a pass, whose length depends on the number of ranks."""
        self._taken, self._epoch = state["taken"], state["epoch"]
        self._stream_epoch = state.get("stream_epoch")
        self._totals, self._node = state.get("totals", []), state.get("node", 0)
        if self._totals and state["length"]:
            self._saved_passes = (self._totals[self._node] - self._taken) // state["length"]
        if self._length and state["length"]:
            self._taken = round(self._taken * self._length / state["length"])


class BatchFunction:
    """An endless loader whose batches a script's function returns."""

    _function: Callable[[], Any]

    def use(self, function: Callable[[], Any]) -> Self:
        """Take the next batches from this ``function``, and return the loader."""
        self._function = function
        return self

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        return self._function()


class FunctionFeed(LoaderFeed):
    """The batches of a ``BatchFunction``, which has no position to return to."""

    def __init__(self, loader: BatchFunction) -> None:
        super().__init__(loader)
        self.name = "a function"

    def _resume_pass(self) -> Iterator[Any]:
        return iter(self.loader)


class SamplerFeed:
    """The batches of a loader with a ``SharedBatchSampler``. To the dealer, the loader is a cache.

    Attributes:
        name: Identifies it in a state dict.
        is_derived: Whether the loader has a ``DistributedSampler``, which the ``sampler`` replaces.
        dealer: None until ``deal`` is called.
        slots: How many the run has used since then.
        batch_size: The size of a whole batch.
        depth: How many batches the loader's workers must at least be ahead.
        last_samples: The size of the last batch.
    """

    def __init__(
        self, loader: Iterable[Any], sampler: SharedBatchSampler, is_derived: bool = False
    ) -> None:
        if not getattr(loader, "in_order", True):
            raise ConfigError(
                "loader: with in_order=False it does not show which batches have been used. Leave "
                "in_order out."
            )
        self.loader = loader
        self.sampler = sampler
        self.is_derived = is_derived
        self._source = loader
        if self.is_derived:
            self._source = copy(loader)
            vars(self._source).update(batch_sampler=sampler, _iterator=None)
        order = f"seed {sampler.seed}" if sampler.shuffle else "no shuffling"
        self.name = f"a SharedBatchSampler of {sampler.num_samples} samples with {order}"
        self.batch_size = sampler.batch_size
        self.depth = 1
        self.last_samples = 0
        self.restore({"used": []})

    def is_replaced_by(self, new: "Feed") -> bool:
        """Return whether the script has made the loader of a ``new`` feed in this one's place."""
        if self.is_derived and isinstance(new, SamplerFeed) and new.is_derived:
            return new.name == self.name
        return new.sampler is self.sampler

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue with the samples that are not used yet."""
        self.plan = BatchPlan(self.sampler, merge_ranges(state["used"]))
        self.dealer: Dealer | None = None
        self.slots = 0
        self._batches: Iterator[Any] | None = None
        self._requested: deque[int] = deque()  # from the loader, which returns them in this order
        self._loaded: dict[int, Any] = {}
        self._own: Ranges = []  # the batches that this rank has taken since the last meeting
        self._taken: Ranges = []  # those of all ranks until then
        self._slots_at_meeting = 0

    def state(self) -> dict[str, Any]:
        """Return the position. With a ``ReservingDealer``, it is exact only after a meeting."""
        taken = self._taken if self.slots == self._slots_at_meeting else [(0, self.slots)]
        return {"used": self.plan.find_used(taken)}

    def describe_position(self, batches: int) -> dict[str, Any]:
        """Return the state that it has after each rank has taken so many ``batches``."""
        sampler = self.sampler
        epochs, rest = divmod(batches, len(sampler))
        samples = epochs * sampler.num_samples + rest * sampler.num_replicas * sampler.batch_size
        return {"used": merge_ranges([(0, samples)])}

    def deal(self, dealer: Dealer | None) -> None:
        """Give back what was fetched ahead, and number the slots from 0 again, after a meeting."""
        self.restore(self.state())
        self.dealer = dealer

    def exchange_batches(self, gather: Callable[[Ranges], list[Ranges]]) -> None:
        """Learn at a meeting which batches the other ranks have taken."""
        theirs = [pair for ranges in gather(self._own) for pair in ranges]
        self._taken = merge_ranges(self._taken + theirs)
        self._own = []
        self._slots_at_meeting = self.slots

    def fetch(self, slot: int) -> list[Any]:
        """Return a list of the batch for a slot."""
        dealer = self.dealer
        assert dealer is not None
        wanted = dealer.take(slot, self.plan.find_epoch(slot).batches)

        def request_batch() -> list[int]:
            is_requested = wanted in self._requested
            self._requested.append(dealer.predict(self._requested) if is_requested else wanted)
            return self.plan.list_samples(self._requested[-1])

        depth = 1 if wanted in self._loaded else self.depth  # or it would be requested again
        with (
            drawing_from(self.sampler, request_batch),
            prefetching(self._source, self._batches, depth),
        ):
            if self._batches is None:
                self._batches = iter(self._source)
            while wanted not in self._loaded:
                batch = next(self._batches)
                self._loaded[self._requested.popleft()] = batch
        self._own.append((wanted, wanted + 1))
        self.last_samples = self.plan.count_samples(wanted)
        batch = self._loaded.pop(wanted)
        self._loaded = {key: one for key, one in self._loaded.items() if dealer.holds(key)}
        return [batch]


Feed = LoaderFeed | SamplerFeed


def make_feed(loader: Iterable[Any]) -> Feed:
    """Return the feed of a loader."""
    if isinstance(loader, BatchFunction):
        return FunctionFeed(loader)
    if isinstance(getattr(loader, "sampler", None), SharedBatchSampler):
        raise ConfigError(
            "loader: its SharedBatchSampler yields whole batches. Pass that as batch_sampler, and "
            "not as sampler."
        )
    sampler = getattr(loader, "batch_sampler", None)
    if isinstance(sampler, SharedBatchSampler):
        return SamplerFeed(loader, sampler)
    return LoaderFeed(loader)


def derive_shared_feed(feed: LoaderFeed) -> SamplerFeed | None:
    """Return a feed that all ranks share, if this one reads a ``DistributedSampler`` of them all.

    Raises:
        ConfigError: Its loader draws the batches in a way of its own.
    """
    loader, own = feed.loader, feed.sampler
    if type(own) is not DistributedSampler or own.num_replicas != count_run_ranks():
        return None
    if not (isinstance(loader, DataLoader) and feed.batch_size) or feed.has_loader_state:
        raise ConfigError(
            "loader: the ranks take unequal numbers of batches, so with its DistributedSampler "
            "fast ones would repeat their samples, and slow ones would leave some out. Use a "
            "plain DataLoader with offbeat.SharedBatchSampler."
        )
    sampler = SharedBatchSampler(
        loader.dataset,  # type: ignore[arg-type]
        feed.batch_size,
        shuffle=own.shuffle,
        seed=own.seed,
        drop_last=loader.batch_sampler.drop_last,  # type: ignore[union-attr]
    )
    return SamplerFeed(loader, sampler, is_derived=True)
