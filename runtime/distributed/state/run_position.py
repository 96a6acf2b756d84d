"""How far a run and its loaders are. It is saved, and a new stage continues it."""

import json
import logging
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from typing import Any
from weakref import WeakSet

from offbeat.runtime.distributed.data.feeds import BatchFunction, Feed, FunctionFeed, SamplerFeed
from offbeat.runtime.distributed.reporting.progress import ProgressWriter

log = logging.getLogger("offbeat")

MAX_LOADERS = 8  # that keep their positions


@dataclass
class EpochHistory:
    """What one asynchronous ``epoch`` leaves to the next. The names are keys of a state dict."""

    steps_per_batch: float = 0.0  # below 1 if gradients are accumulated
    spare_batches: float = 0.0  # per rank, which did not fill the last steps of their epochs
    carries_spare: bool = False  # whether the loop has shown that it accumulates across epochs
    extra_batches: int = 0  # beyond the last epoch's end, which the next one leaves out
    # Of an epoch that has not ended:
    nodes: int = 0
    total: int = 0
    taken: int = 0
    scheduled: int = 0
    ahead: int = 0  # those scheduled steps that the batches of all ranks have not reached


class RunPosition:
    """The step of the run, and the feeds of its loaders.

    Attributes:
        step: The steps of the run that this rank has passed through.
        is_in_step: Whether the loop over a step's batches is running.
        counts_calls: Whether calls of ``batches`` advance ``step``, and not the optimiser's steps.
        is_resumed: Whether a state was loaded, and no epoch has started since.
        has_plain_state: Whether the state of a plain optimiser was loaded, which has no step.
        is_step_given: Whether the script has said at which step it resumes.
        function_loader: It serves all functions, since a script may make a lambda in each step.
        feeds: In the order of their first use.
        objects: Those of the script that a machine copies from a peer, by name.
        history: Under ``offbeat launch``, the run, its progress, its batches and its world size.
        stage: Under ``offbeat launch``, the number of the stage that saved the loaded state.
        has_started: Under ``offbeat launch``, whether a stage has started in this process.
        used_optimizers: Under ``offbeat launch``, the optimisers of all stages so far.
        moved_settings: The keys of those optimisers' groups that the loop has changed.
        is_stop_final: Whether the requested stop finishes the run, and is no pause.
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
        self.epoch_batches = 0  # that this rank has taken in all asynchronous epochs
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

    def find_feed(self, loader: Iterable[Any]) -> Feed | None:
        """Return the feed of a loader, if it has one."""
        return next((feed for feed in self.feeds if feed.loader is loader), None)

    def list_sampler_feeds(self) -> list[SamplerFeed]:
        """Return the feeds whose data all ranks share."""
        return [feed for feed in self.feeds if isinstance(feed, SamplerFeed)]

    def add_feed(self, feed: Feed, limit: int) -> None:
        """Add a feed at its saved position, and drop the oldest beyond ``limit``."""
        dropped = [one for one in self.list_sampler_feeds() if one.sampler is feed.sampler]
        for old in dropped or self.feeds[: max(0, len(self.feeds) + 1 - limit)]:
            self.feeds.remove(old)
            if isinstance(old, SamplerFeed):
                self._saved[old.name] = old.state()
        while any(one.name == feed.name for one in self.feeds):
            feed.name += "'"
        if feed.name + "'" in self._saved:
            log.warning(
                "loader: the state has several positions for %s, and assigns them in the order of "
                "first use. To tell loaders apart, give each a SharedBatchSampler with its own "
                "seed.",
                feed.name,
            )
        if feed.name in self._saved:
            feed.restore(self._saved.pop(feed.name))
        elif self._saved and self.is_resumed:
            text = "loader: the state has the position of %s, but not of %s, which starts again."
            log.warning(text, " and ".join(self._saved), feed.name)
        elif self._lacks_data_position and not isinstance(feed, FunctionFeed):
            log.warning(
                "loader: the run resumes at step %d, but the loader starts from its beginning. To "
                "skip the batches that have been used, call optimizer.resume_at(step, loader, "
                "batches=...).",
                self.step,
            )
        self._lacks_data_position = False
        self.feeds.append(feed)

    def resume_at(self, step: int, feed: Feed | None, batches: int) -> None:
        """Continue at ``step``, after ``batches`` per rank. A saved position is kept."""
        if feed is not None and self.find_feed(feed.loader) is None:
            self._saved.setdefault(feed.name, feed.describe_position(batches))
        self._lacks_data_position = step > 0 and not (self._saved or self.feeds)
        self.step = step
        self.is_step_given = True

    def release_sampler_feeds(self) -> None:
        """Drop the feeds whose data all ranks share, and keep their positions."""
        for feed in self.list_sampler_feeds():
            self.feeds.remove(feed)
            self._saved[feed.name] = feed.state()

    def set_used_samples(self, name: str, samples: int) -> None:
        """Let the feed that will get this ``name`` begin after that many ``samples``."""
        self._saved[name] = {"used": [(0, samples)]}

    def state(self, epochs: EpochHistory | None = None) -> str:
        """Return it as JSON, which no library for checkpoints takes apart.

        Args:
            epochs: An earlier history of the epochs, in place of the current one.
        """
        feeds = self._saved | {feed.name: feed.state() for feed in self.feeds}
        step = self.step + self.is_in_step  # its batch has been taken
        state = {"step": step, "epochs": asdict(epochs or self.epochs), "feeds": feeds}
        return json.dumps(
            state | ({"history": self.history, "stage": self.stage} if self.history else {})
        )

    def restore(self, text: str) -> None:
        """Load what ``state`` returned."""
        state = json.loads(text)
        self.step = state["step"]
        self.history, self.stage = state.get("history"), state.get("stage")
        self.epochs = EpochHistory(**state["epochs"])
        self.feeds = []
        self._saved = state["feeds"]
        self.is_resumed = True
        self.is_step_given = False
        self.wants_stop &= not self.should_stop  # a request during the start still holds
        self.should_stop = False
