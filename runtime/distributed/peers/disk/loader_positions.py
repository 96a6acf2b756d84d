"""Saves the positions of loaders without a ``SharedBatchSampler``, which no peer can know."""

import logging
import math
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from pathlib import Path
from typing import Any

from offbeat.core import clock
from offbeat.core.errors import ConfigError, PeerError
from offbeat.runtime.distributed.data.feeds import Feed, LoaderFeed, find_length
from offbeat.runtime.distributed.peers.disk.note_files import NoteFiles
from offbeat.runtime.distributed.state.state_codec import decode_state, encode_state

log = logging.getLogger("offbeat")

MAX_TIME_SHARE = 0.02  # the share of the time that may be spent on writing positions
TIMED_WRITES = 5


class LoaderPositions:
    """Writes and restores the loader positions of the process with this local ``rank``.

    One file is written before every batch if that is cheap, and a second with each saved state.
    """

    def __init__(self, notes: NoteFiles, rank: int) -> None:
        self._notes = notes
        self._latest = f"loaders-{rank}.bin"
        self._with_state = f"loaders-{rank}-saved.bin"
        self._next_s = -math.inf
        self._durations_s = deque([0.0], TIMED_WRITES)
        self._has_warned = False
        self._skipped: tuple[str, int, dict[str, Any]] | None = None  # the last unwritten positions

    def write(self, feeds: Sequence[Feed], run: str, step: int, is_with_state: bool) -> None:
        """Save the loaders' positions at a ``step``, unless the last write is too recent."""
        own = [feed for feed in feeds if isinstance(feed, LoaderFeed)]
        began_s = clock.read_s()
        self._skipped = None
        if not own:
            return
        if began_s < self._next_s and not is_with_state:
            if not any(feed.has_loader_state for feed in own):  # reading that may be slow
                self._skipped = run, step, {feed.name: (feed.state(), None) for feed in own}
            return
        name = self._with_state if is_with_state else self._latest
        try:
            positions = {feed.name: (feed.state(), feed.read_loader_state()) for feed in own}
            self._notes.write(
                name, encode_state((run, step, positions), "its state_dict()").tobytes()
            )
        except ConfigError as error:
            if not self._has_warned:
                text = "loader: its place is not saved, so a restart may repeat batches: %s"
                log.warning(text, error)
            self._has_warned = True
        self._durations_s.append(clock.read_s() - began_s)
        self._next_s = began_s + min(self._durations_s) / MAX_TIME_SHARE

    def write_skipped(self) -> None:
        """After a failed batch, save the positions before it if ``write`` had skipped them."""
        if self._skipped is not None:
            self._notes.write(self._latest, encode_state(self._skipped, "its place").tobytes())

    def restore(self, feed: LoaderFeed, run: str, step: int, is_at_end: bool) -> bool:
        """Restore a feed's last position up to ``step``, and return whether one was found."""
        found: list[tuple[int, Any]] = []
        for path in filter(Path.exists, map(self._notes.find, [self._with_state, self._latest])):
            try:
                saved_run, saved_step, positions = decode_state(path.read_bytes())
            except (PeerError, OSError) as error:  # it is not synced, so a power cut may tear it
                log.warning("loader: %s cannot be read: %s", path, error)
                continue
            if saved_run == run and saved_step <= step and feed.name in positions:
                found.append((saved_step, positions[feed.name]))
        if not found:
            return False
        # Only the place that came with the state can be at the end of the step.
        feed_state, loader_state = max(
            found if is_at_end else reversed(found), key=lambda one: one[0]
        )[1]
        feed.restore(feed_state)
        if loader_state is not None:
            feed.loader.load_state_dict(loader_state)
        return True


@contextmanager
def keeping_place(feed: Feed) -> Iterator[None]:
    """Rewind a loader after the block, if possible, so that it yields those batches again."""
    if not isinstance(feed, LoaderFeed) or not (feed.has_loader_state or find_length(feed.loader)):
        yield
        return
    feed_state, loader_state = deepcopy((feed.state(), feed.read_loader_state()))
    yield
    feed.restart()
    feed.restore(feed_state)
    if loader_state is not None:
        feed.loader.load_state_dict(loader_state)
