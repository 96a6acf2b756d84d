"""The round thread's exchange under torchrun.

A rank joins a round without an update only if some rank has *requested* that round through the
store, or if rounds are known to be running without it. So nothing is sent while all scripts
evaluate. Each rank of an island exchanges its own shard, and its first rank decides for all.
"""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from numpy.typing import NDArray

from offbeat.runtime.allreduce.buckets import WeightedSum
from offbeat.runtime.allreduce.quorum.attempt import RoundValues
from offbeat.runtime.distributed.checks.digests import Digest
from offbeat.runtime.distributed.comm import groups
from offbeat.runtime.distributed.rounds.mailbox import Handover, RoundMailbox, Step
from offbeat.runtime.distributed.rounds.notes import FinishedRound, RoundNote
from offbeat.runtime.distributed.rounds.updates import RoundTimes, Updates
from offbeat.runtime.distributed.torchrun.gloo_rounds import GlooResult, GlooRounds, RankNote

MIN_POLL_S, MAX_POLL_S = 0.002, 0.1
# Ranks are at most two rounds apart, so an old request cannot overwrite a newer one.
REQUEST_KEYS = [f"request/{slot}" for slot in range(4)]
STOP = -1  # in place of a number of handovers


@dataclass
class ScriptPlace:
    """Where a rank's script is. Like the mailbox, it is under the mailbox's lock.

    Attributes:
        get_step: Returns its step of the run.
        follows_clock: Whether rounds have deadlines. Otherwise they wait for every rank.
        due_rounds: In a meeting, those that all ranks must have ended; else None.
        has_met: Whether it has handed over nothing since all ranks met.
        met_errors: The rounding errors of that meeting, if rounds have followed.
        digest: One of the model, to send with the next round.
        is_urgent: Whether it wants late ranks to join the rounds that its handovers need.
        requested: The rounds that it has asked them for.
        is_stopped: Whether it has closed the optimiser.
    """

    get_step: Callable[[], int]
    follows_clock: bool = False
    due_rounds: int | None = None
    has_met: bool = True
    met_errors: list[Any] | None = None
    digest: Digest | None = None
    is_urgent: bool = False
    requested: int = 0
    is_stopped: bool = False

    def request_rounds(self, store: dist.Store, rounds: int) -> None:
        """Ask the other ranks' threads to take part until that many ``rounds`` have ended."""
        if rounds > self.requested:
            self.requested = rounds
            key = REQUEST_KEYS[rounds % len(REQUEST_KEYS)]
            groups.try_to_set(store, key, f"{rounds} {self.get_step()}")


class IslandThreads:
    """Connects the round threads of one island by ``gloo``, whose first rank ``leads``."""

    def __init__(self, gloo: Any, leads: bool) -> None:
        self._gloo = gloo
        self.leads = leads

    def share(self, number: int) -> int:
        """Return the first rank's ``number``."""
        shared = torch.tensor([number], device="cpu")
        self._gloo.broadcast(shared, 0).wait()
        return int(shared)

    def disconnect(self) -> None:
        """Close the connections."""
        groups.disconnect(self._gloo)
        del self._gloo


class StoreExchange:
    """A ``RoundExchange`` of blocking collectives.

    Args:
        mailbox: That of the thread.
        script: Where the script is.
        updates: Chooses the layout of each round.
        gloo: Runs the rounds.
        store: Has the requests.
        island: The other threads of this rank's replica, if it has several ranks.
        on_round: Receives the notes of each round, and this rank's bytes in it.
        on_full: Called while other ranks wait because the mailbox is full.
    """

    joins_early = True

    def __init__(
        self,
        mailbox: RoundMailbox,
        script: ScriptPlace,
        updates: Updates,
        gloo: GlooRounds,
        store: dist.Store,
        island: IslandThreads | None,
        on_round: Callable[[Sequence[RankNote], int], None],
        on_full: Callable[[], None],
    ) -> None:
        self._mailbox = mailbox
        self._script = script
        self._updates = updates
        self._gloo = gloo
        self._store = store
        self._island = island
        self._on_round = on_round
        self._on_full = on_full
        self._is_follower = island is not None and not island.leads
        self._leaders_count: int | None = None  # of handovers in the next round
        self._requester_step: int | None = None  # of the run, on a rank that waits for that round
        self._idle_s = -math.inf  # when it last saw that no rank did
        self._seen: object = None  # the script's state when the thread last looked
        self._result: GlooResult | None = None
        self._messages: dict[int, NDArray] = {}  # of that round, by sender

    @contextmanager
    def running(self) -> Iterator[None]:
        try:
            yield
        finally:
            self._gloo.disconnect()
            if self._island is not None:
                self._island.disconnect()

    def is_over(self, now_s: float) -> bool:
        if self._is_follower:
            return self._leaders_count == STOP
        is_over = self._script.is_stopped and not self._mailbox.is_sending
        if is_over and self._island is not None:
            self._share_with_island(STOP)
        return is_over

    def _share_with_island(self, count: int) -> int:
        assert self._island is not None
        with self._gloo.explaining_errors():
            return self._island.share(count)

    # -- Waiting for the turn --------------------------------------------------------------------

    def _describe_script(self) -> object:
        script, early = self._script, self._mailbox.early
        ready = 0 if early is None else early.ready
        return len(self._mailbox.handovers), ready, script.due_rounds, script.is_stopped

    def _is_listening(self, now_s: float, deadline_s: float) -> bool:
        """Return whether a request would matter now. Only then does it ask the store."""
        if self._is_follower or self._mailbox.handovers or self._mailbox.is_sending:
            return False
        if self._script.due_rounds is not None:
            return self._mailbox.rounds >= self._script.due_rounds
        return self._script.follows_clock and not now_s < deadline_s < math.inf

    def sleep(self, seconds: float, deadline_s: float) -> None:
        now_s = time.monotonic()
        with self._mailbox.changed:
            is_ending = self._leaders_count == STOP or self._script.is_stopped
            if self._seen == self._describe_script() and not is_ending:
                self._mailbox.changed.wait(min(seconds, self.choose_pause_s(now_s, deadline_s)))

    def choose_pause_s(self, now_s: float, deadline_s: float) -> float:
        """Return the time until it asks the store, which grows while no round runs."""
        script = self._script
        if script.due_rounds is None and not (script.follows_clock and deadline_s < math.inf):
            return MAX_POLL_S
        if script.due_rounds is None and now_s < deadline_s:
            return deadline_s - now_s
        return min(max((now_s - self._mailbox.ended_s) / 20, MIN_POLL_S), MAX_POLL_S)

    def poll(self, now_s: float, deadline_s: float) -> bool:
        if self._result is not None:
            return True
        if self._is_follower and self._leaders_count is None:
            self._leaders_count = self._share_with_island(0)
        self._seen = self._describe_script()
        may_join_early = self._has_step_deadline(deadline_s)
        if self._is_listening(now_s, deadline_s) and not may_join_early:
            self._requester_step = self._read_request()
            if self._requester_step is None:
                self._idle_s = now_s
        return False

    def _has_step_deadline(self, deadline_s: float) -> bool:
        """Return whether it joins at this deadline also without a request, so need not look."""
        mailbox = self._mailbox
        if self._script.due_rounds is not None or mailbox.is_full or deadline_s == math.inf:
            return False
        with mailbox.changed:
            times = RoundTimes(mailbox.ended_s, math.inf, mailbox.batch_began_s, self.joins_early)
            return self._updates.find_deadline_s(times) < math.inf

    def _read_request(self) -> int | None:
        """Return the run step of a rank that waits for the next round; None if none does."""
        with groups.explaining_lost_store():
            texts = self._store.multi_get(REQUEST_KEYS)
        requests = [map(int, text.split()) for text in texts]
        ended = self._mailbox.rounds
        return min((step for rounds, step in requests if rounds > ended), default=None)

    @property
    def is_ready(self) -> bool:
        if not self._is_follower:
            return not self._script.is_stopped
        count = self._leaders_count
        if count is None or count == STOP:
            return False
        return len(self._mailbox.handovers) >= count or self._script.is_stopped

    @property
    def requested_s(self) -> float:
        return math.inf if self._requester_step is None else self._idle_s

    def find_forced_turn_s(self, now_s: float, deadline_s: float) -> float | None:
        mailbox, script, requester_step = self._mailbox, self._script, self._requester_step
        if self._is_follower:
            return now_s
        if script.due_rounds is not None:
            is_due = requester_step is not None or mailbox.rounds < script.due_rounds
            return now_s if is_due else math.inf
        if not script.follows_clock:
            return math.inf
        if not (mailbox.is_full or deadline_s == math.inf):
            return None
        if mailbox.is_full and requester_step is not None:
            self._on_full()
        # It joins all the same if its script may be waiting for the requester.
        is_ahead = requester_step is not None and requester_step < script.get_step()
        return now_s if is_ahead and mailbox.batch_began_s is None else math.inf

    # -- A round ---------------------------------------------------------------------------------

    def count_handovers(self, sendable: int) -> int:
        if self._script.has_met and self._script.met_errors is None:
            self._script.met_errors = self._gloo.copy_errors()
        if self._leaders_count is None:
            return sendable
        return min(self._leaders_count, len(self._mailbox.handovers))

    def send_early(self, values: WeightedSum, ready: int) -> None:
        self._gloo.send_early(self._updates.choose_layout(self._mailbox.rounds), values, ready)

    def start(
        self,
        now_s: float,
        handovers: Sequence[Handover],
        values: RoundValues,
        note: RoundNote,
    ) -> None:
        message = None
        if isinstance(values, dict):  # all get the same, since gossip uses the process group
            message, values = values[0], None
        if self._script.is_urgent:  # its update may have to wait for its turn
            self._script.request_rounds(self._store, self._mailbox.rounds + 1)
        if self._island is not None and not self._is_follower:
            self._share_with_island(len(handovers))
        with self._mailbox.changed:
            own, self._script.digest = RankNote(note, self._script.digest), None
        edits = {index: one for handover in handovers for index, one in handover.edits.items()}
        layout = self._updates.choose_layout(self._mailbox.rounds)
        own.nbytes = 0 if message is None else len(message)
        result = self._gloo.run_round(layout, values, own, edits)
        if self._updates.layouts[layout].is_addressed:
            self._messages = self._gloo.gather_messages(message, result.notes)
        copies = len(result.notes) - 1
        self._result = result._replace(sent_bytes=result.sent_bytes + copies * own.nbytes)

    def take_round(self, now_s: float) -> FinishedRound:
        assert self._result is not None
        (mean, notes, edits, sent_bytes), self._result = self._result, None
        self._leaders_count = self._requester_step = None
        self._idle_s = -math.inf
        self._on_round(notes, sent_bytes)
        updates = dict(enumerate(note.update for note in notes))
        messages, self._messages = self._messages, {}
        return FinishedRound(
            self._mailbox.rounds, mean, updates, frozenset(updates), edits, messages=messages
        )

    def store_step(self, step: Step | None) -> None:
        self._script.is_urgent &= bool(self._mailbox.handovers)
        if step is not None:
            mean = None if step.mean is None else torch.as_tensor(step.mean)
            self._mailbox.outcomes.append(Step(mean, step.detail))
