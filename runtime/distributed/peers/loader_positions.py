"""Keeps the places of a process's own loaders on its disk, since no peer can know them."""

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
from offbeat.runtime.distributed.peers.note_files import NoteFiles
from offbeat.runtime.distributed.state.state_codec import decode_state, encode_state

log = logging.getLogger("offbeat")

MAX_TIME_SHARE = 0.02  # that is spent on writing them
TIMED_WRITES = 5


class LoaderPositions:
    """The files of the process with this ``rank`` on its machine.

    One is written before as many batches as is cheap, and the other with each saved state.
    """

    def __init__(self, notes: NoteFiles, rank: int) -> None:
        self._notes = notes
        self._latest = f"loaders-{rank}.bin"
        self._with_state = f"loaders-{rank}-saved.bin"
        self._next_s = -math.inf
        self._durations_s = deque([0.0], TIMED_WRITES)
        self._has_warned = False
        self._skipped: tuple[str, int, dict[str, Any]] | None = None  # a place that was not due

    def write(self, feeds: Sequence[Feed], run: str, step: int, is_with_state: bool) -> None:
        """Note where the loaders are in a ``step`` of a ``run``, if that is due."""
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
        """Note the place before the last batch, which has failed, if ``write`` has left it out."""
        if self._skipped is not None:
            self._notes.write(self._latest, encode_state(self._skipped, "its place").tobytes())

    def restore(self, feed: LoaderFeed, run: str, step: int, is_at_end: bool) -> bool:
        """Move a feed to its last place up to a ``step``, and return whether one is known."""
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
        of_feed, of_loader = max(found if is_at_end else reversed(found), key=lambda one: one[0])[1]
        feed.restore(of_feed)
        if of_loader is not None:
            feed.loader.load_state_dict(of_loader)
        return True


@contextmanager
def keeping_place(feed: Feed) -> Iterator[None]:
    """Have a process's own loader give the batches of the block once more, if it can."""
    if not isinstance(feed, LoaderFeed) or not (feed.has_loader_state or find_length(feed.loader)):
        yield
        return
    of_feed, of_loader = deepcopy((feed.state(), feed.read_loader_state()))
    yield
    feed.restart()
    feed.restore(of_feed)
    if of_loader is not None:
        feed.loader.load_state_dict(of_loader)
