"""How far a run and its data loaders have come.

The position is saved in checkpoints. It also passes to the next *stage*: a further
``DistributedOptimizer`` that the script creates for the same model.
"""

import json
import logging
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass
from typing import Any
from weakref import WeakSet

from offbeat.runtime.distributed.data.feeds import (
    OWN_LOADER,
    BatchFunction,
    Feed,
    FunctionFeed,
    LoaderFeed,
    SamplerFeed,
    derive_shared_feed,
    make_feed,
)
from offbeat.runtime.distributed.reporting.progress import ProgressWriter

log = logging.getLogger("offbeat")

MAX_LOADERS = 8  # the number of loaders that keep their positions


@dataclass
class EpochHistory:
    """What ``optimizer.epoch()`` passes on to the next epoch.

    The field names are keys in saved states.
    """

    steps_per_batch: float = 0.0  # below 1 if gradients are accumulated
    spare_batches: float = 0.0  # batches per rank that did not fill the last step of their epoch
    carries_spare: bool = False  # whether the loop has shown that it accumulates across epochs
    extra_batches: int = 0  # batches beyond the last epoch's end, which the next epoch leaves out
    finished: int | None = None  # the run's whole epochs; None if its step has to show that
    length: int = 0  # the batches per rank of the last epoch that has started
    # The rest describes an epoch that has not ended.
    nodes: int = 0  # the number of replicas
    total: int = 0  # the epoch's batches, for all ranks together
    taken: int = 0  # how many of them have been used
    scheduled: int = 0  # the steps that its schedulers have taken
    ahead: int = 0  # how many of these steps the batches of all ranks have not reached yet


def read_epoch_lengths(text: str) -> list[tuple[int, int]]:
    """Return the ``epoch_lengths`` in what ``RunPosition.state`` returned."""
    return [(first, length) for first, length in json.loads(text).get("epoch_lengths", ())]


class RunPosition:
    """The step that a script has reached in its run, and the positions of its loaders.

    Attributes:
        step: The number of steps of the run that this rank has passed through.
        is_in_step: Whether the loop over a step's batches is running.
        counts_calls: Whether calls of ``batches`` advance ``step``, and not the optimiser's steps.
        wants_stop: Whether this rank has requested a stop.
        should_stop: Whether the run has reached the step at which all ranks stop.
        is_resumed: Whether a state was loaded, and no epoch has started since.
        has_plain_state: Whether the state of a plain optimiser was loaded, which has no step.
        is_step_given: Whether the script has specified the step at which it resumes.
        function_loader: The single loader for all functions that the script passes in place of a
            loader, since it may make a new lambda in each step.
        epoch_lengths: Under ``offbeat launch``, the first step and the length of each epoch over
            the machines' own loaders whose length differs from that of the epoch before.
        step_size: The batches and the samples of all ranks in a step; 0 where that is not known.
        shares_sampler: Returns whether the ranks must share the samples of a ``DistributedSampler``
            that shuffles or does not, since they take unequal numbers of batches.
        feeds: A ``Feed`` for each loader, in the order of their first use.
        objects: The script's registered objects, which a machine copies from a peer, by name.
        history: Under ``offbeat launch``, the run, its progress, its batches and its world size.
        stage: Under ``offbeat launch``, the number of the stage that saved the loaded state.
        has_started: Under ``offbeat launch``, whether a stage has started in this process.
        used_optimizers: Under ``offbeat launch``, the optimisers of all stages so far.
        moved_settings: The keys of those optimisers' groups that the loop has changed.
        is_stop_final: Whether the requested stop finishes the run, rather than pausing it.
    """

    def __init__(self) -> None:
        self.step = 0
        self.is_in_step = False
        self.counts_calls = False
        self.wants_stop = False
        self.should_stop = False
        self.is_resumed = False
        self.has_plain_state = False
        self.is_step_given = False
        self.function_loader = BatchFunction()
        self.epochs = EpochHistory()
        self.epoch_lengths: list[tuple[int, int]] = []
        self.step_size = 0, 0
        self._saved_step_size: tuple[int, ...] = 0, 0
        self._saved_epoch_length = 0
        self._is_in_epoch = False
        self.epoch_batches = 0  # the batches that this rank has taken in all asynchronous epochs
        self.shares_sampler: Callable[[bool], bool] = lambda shuffles: False
        self.feeds: list[Feed] = []
        self.has_log = False
        self.log: ProgressWriter | None = None  # on the first rank
        self.objects: dict[str, Any] = {}
        self.history: tuple[str, int, float, int] | None = None
        self.stage: int | None = None
        self.has_started = self.is_stop_final = False
        self.used_optimizers: WeakSet[object] = WeakSet()
        self.moved_settings: set[str] = set()
        self._lacks_data_position = False  # after a resume at a step that the script has given
        self._saved: dict[str, Any] = {}  # the positions of loaders without a feed, by name
        self._warnings: set[str] = set()

    def count_epochs(self, length: int) -> int:
        """Return the finished epochs. ``length`` is for a run that has not counted them."""
        epochs = self.epochs
        if epochs.finished is None:
            return self.step // length
        return epochs.finished + (0 < epochs.total <= epochs.taken)  # saved in its last batch

    def begin_epoch(self, length: int) -> None:
        """Note that an epoch of so many batches per rank begins or continues."""
        epochs = self.epochs
        if self._is_in_epoch and not 0 < epochs.total <= epochs.taken:  # the script has left it
            self.end_epoch()
        self._is_in_epoch = True
        if length or epochs.finished is None:
            epochs.finished, epochs.length = self.count_epochs(length) if length else 0, length
        if 0 < epochs.total <= epochs.taken:
            epochs.total = epochs.taken = 0
        saved, self._saved_epoch_length = self._saved_epoch_length, 0
        if saved and length and saved != length:
            self._warn_once(
                "epoch(): an epoch had %d steps, and now has %d. So run_step // len(loader) is not "
                "the number of the epoch, and a schedule in steps ends at another epoch. Begin the "
                "loop at optimizer.count_epochs(loader).",
                saved,
                length,
            )

    def end_epoch(self) -> None:
        """Count an epoch that has had all its batches."""
        self._is_in_epoch = False
        if self.epochs.finished is not None:
            self.epochs.finished += 1

    def set_step_size(self, batches: int, samples: int) -> str:
        """Note the size of a step, and return a warning if a loaded state has had another."""
        (old_batches, old_samples), self._saved_step_size = self._saved_step_size, (0, 0)
        self.step_size = batches, samples
        old, new, unit = old_samples, samples, "samples"
        if not (old and new):
            old, new, unit = old_batches, batches, "batches"
        if not (old and new) or old == new:
            return ""
        return (
            f"a step had {old} {unit} before step {self.step}, and now has {new}. The same steps "
            "then train on other amounts of data. To keep the size, change accumulate or the batch."
        )

    def find_feed(self, loader: Iterable[Any]) -> Feed | None:
        """Return the feed of ``loader``, or None if it has no feed yet."""
        return next((feed for feed in self.feeds if feed.loader is loader), None)

    def make_feed(self, loader: Iterable[Any]) -> Feed:
        """Return a new feed for a loader. One that has a position of its own continues there."""
        feed = make_feed(loader)
        if not isinstance(feed, LoaderFeed) or isinstance(self.find_feed(loader), LoaderFeed):
            return feed
        is_shared = self.shares_sampler(getattr(feed.sampler, "shuffle", False))
        shared = derive_shared_feed(feed) if is_shared else None
        if shared is not None and OWN_LOADER in self._saved:
            self._warn_once(
                "loader: the state has each rank's own position in its DistributedSampler, so fast "
                "ranks repeat samples while slow ones leave some out. Use a SharedBatchSampler."
            )
            return feed
        return shared or feed

    def list_sampler_feeds(self) -> list[SamplerFeed]:
        """Return the feeds whose data all ranks share."""
        return [feed for feed in self.feeds if isinstance(feed, SamplerFeed)]

    def add_feed(self, feed: Feed, limit: int) -> None:
        """Add ``feed`` at its saved position, and drop the oldest feeds beyond ``limit``."""
        # A loader that is made again in each epoch takes the place, and the name, of the last one.
        self.feeds = [
            old for old in self.feeds if not (type(old) is LoaderFeed and old.release_loader())
        ]
        dropped = [other for other in self.list_sampler_feeds() if other.is_replaced_by(feed)]
        for old in dropped or self.feeds[: max(0, len(self.feeds) + 1 - limit)]:
            self.feeds.remove(old)
            if isinstance(old, SamplerFeed):
                self._saved[old.name] = old.state()
        while any(other.name == feed.name for other in self.feeds):
            feed.name += "'"
        if feed.name + "'" in self._saved:
            self._warn_once(
                "loader: the state has several positions for %s, and assigns them in the order of "
                "first use. To tell loaders apart, give each a SharedBatchSampler with its own "
                "seed.",
                feed.name,
            )
        if feed.name in self._saved:
            feed.restore(self._saved.pop(feed.name))
        elif self._saved and self.is_resumed:
            text = "loader: the state has the position of %s, but not of %s, which starts again."
            self._warn_once(text, " and ".join(self._saved), feed.name)
        elif self._lacks_data_position and not isinstance(feed, FunctionFeed):
            log.warning(
                "loader: the run resumes at step %d, but the loader starts from its beginning. To "
                "skip the batches that have been used, call optimizer.resume_at(step, loader, "
                "batches=...).",
                self.step,
            )
        self._lacks_data_position = False
        self.feeds.append(feed)

    def _warn_once(self, text: str, *arguments: object) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            log.warning(text, *arguments)

    def resume_at(self, step: int, feed: Feed | None, batches: int) -> None:
        """Continue at ``step``, after ``batches`` per rank. A saved position is kept."""
        if feed is not None and self.find_feed(feed.loader) is None:
            self._saved.setdefault(feed.name, feed.describe_position(batches))
        self._lacks_data_position = step > 0 and not (self._saved or self.feeds)
        if step != self.step:
            self.epochs.finished = None
        self.step = step
        self.is_step_given = True

    def skip_used_batches(self, loader: Iterable[Any], accumulate: int) -> None:
        """After ``resume_at`` without a loader, move a shared sampler past the earlier steps.

        Any other loader is the script's own, which may have skipped those batches already.
        """
        if self._lacks_data_position and isinstance(feed := self.make_feed(loader), SamplerFeed):
            self.resume_at(self.step, feed, self.step * accumulate)

    def release_sampler_feeds(self) -> None:
        """Drop the feeds whose data all ranks share, and keep their positions."""
        for feed in self.list_sampler_feeds():
            self.feeds.remove(feed)
            self._saved[feed.name] = feed.state()

    def set_used_samples(self, name: str, samples: int) -> None:
        """Make the future feed with this ``name`` start after the first ``samples`` samples."""
        self._saved[name] = {"used": [(0, samples)]}

    def state(self, epochs: EpochHistory | None = None) -> str:
        """Return the position as a JSON string, which no checkpoint library takes apart.

        Args:
            epochs: An earlier history of the epochs, in place of the current one.
        """
        feeds = self._saved | {feed.name: feed.state() for feed in self.feeds}
        step = self.step + self.is_in_step  # a step counts once its batch has been taken
        state = {"step": step, "epochs": asdict(epochs or self.epochs), "feeds": feeds}
        if any(size := max(self.step_size, self._saved_step_size, key=any)):
            state["step_size"] = size
        if self.epoch_lengths:
            state["epoch_lengths"] = self.epoch_lengths
        if self.history:
            state |= {"history": self.history, "stage": self.stage}
        return json.dumps(state)

    def restore(self, text: str) -> None:
        """Load what ``state`` returned."""
        state = json.loads(text)
        self.step = state["step"]
        self.history, self.stage = state.get("history"), state.get("stage")
        self.epochs, self._is_in_epoch = EpochHistory(**state["epochs"]), False
        self.epoch_lengths = read_epoch_lengths(text)
        if not any(self.step_size):  # else this process has compared them already
            self._saved_step_size = tuple(state.get("step_size", (0, 0)))
            self._saved_epoch_length = self.epochs.length
        self.feeds = []
        self._saved = state["feeds"]
        self.is_resumed = True
        self.is_step_given = False
        self.wants_stop &= not self.should_stop  # a request during the start still holds
        self.should_stop = False
