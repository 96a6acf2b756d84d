"""Carries a rank's rounds under torchrun, as blocking collectives on the round thread.

A rank with an update joins the next round at once. Without one, it joins only if some rank has
*requested* that round through the store, or if rounds are known to be running without it. So
nothing is sent while all scripts evaluate.

Two threads use this file. The script's thread owns ``ScriptPlace``, and the round thread owns
``StoreExchange``. An *island* is the ranks that hold one replica together. Each of them exchanges
its own shard, and the island's leader decides for all when a round begins and what is in it.
"""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum, auto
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
from offbeat.runtime.distributed.rounds.thread import Turn
from offbeat.runtime.distributed.rounds.updates import RoundTimes, Updates
from offbeat.runtime.distributed.torchrun.gloo_rounds import GlooResult, GlooRounds, RankNote

MIN_POLL_S, MAX_POLL_S = 0.002, 0.1
# Ranks are at most two rounds apart, so an old request cannot overwrite a newer one.
REQUEST_KEYS = [f"request/{slot}" for slot in range(4)]
STOP = -1  # a leader announces this in place of a number of handovers, to end its followers


class ScriptPhase(Enum):
    """What the script is doing, which decides when its thread joins a round without an update."""

    LOCK_STEP = auto()  # never: every round waits for every rank
    ON_CLOCK = auto()  # at the round's deadline
    MEETING = auto()  # as soon as the round is due or requested
    STOPPED = auto()  # the optimiser is closed, and the thread ends after its current round


class Role(Enum):
    """A rank's part in its island."""

    ALONE = auto()
    LEADER = auto()
    FOLLOWER = auto()


@dataclass
class ScriptPlace:
    """What a rank's script tells its round thread. The mailbox's lock guards it.

    The script's thread writes it. The round thread only fills ``met_errors``, takes the ``digest``,
    clears ``is_urgent`` and raises ``requested``.

    Attributes:
        get_step: Returns the script's step of the run.
        phase: What the script is doing.
        due_rounds: In a meeting, the number of rounds that all ranks must have ended.
        has_met: Whether the script has handed over nothing since all ranks met.
        met_errors: The compression's rounding errors at that meeting, if rounds have followed.
        digest: A digest of the model, to send with the next round.
        is_urgent: Whether the script wants late ranks to join the rounds that its handovers need.
        requested: The number of rounds that this rank has asked the others for.
    """

    get_step: Callable[[], int]
    phase: ScriptPhase = ScriptPhase.LOCK_STEP
    due_rounds: int = 0
    has_met: bool = True
    met_errors: list[Any] | None = None
    digest: Digest | None = None
    is_urgent: bool = False
    requested: int = 0

    def enter(self, phase: ScriptPhase) -> None:
        """Change the phase, unless the script has stopped."""
        if self.phase is not ScriptPhase.STOPPED:
            self.phase = phase

    def request_rounds(self, store: dist.Store, rounds: int) -> None:
        """Ask the other ranks' threads to take part until that many ``rounds`` have ended."""
        if rounds > self.requested:
            self.requested = rounds
            key = REQUEST_KEYS[rounds % len(REQUEST_KEYS)]
            groups.try_to_set(store, key, f"{rounds} {self.get_step()}")


class IslandThreads:
    """Connects the round threads of one island by the process group ``gloo``."""

    def __init__(self, gloo: Any, leads: bool) -> None:
        self._gloo = gloo
        self.role = Role.LEADER if leads else Role.FOLLOWER

    def share(self, number: int) -> int:
        """Return the leader's ``number``."""
        shared = torch.tensor([number], device="cpu")
        self._gloo.broadcast(shared, 0).wait()
        return int(shared)

    def disconnect(self) -> None:
        """Close the connections."""
        groups.disconnect(self._gloo)
        del self._gloo


class StoreExchange:
    """The ``RoundExchange`` under torchrun, which decides when to join a round, and runs it.

    Args:
        mailbox: Holds the script's updates, and the results of the rounds.
        script: What the script is doing.
        updates: Chooses the layout of each round.
        gloo: Runs the rounds.
        store: Holds all ranks' requests for rounds.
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
        self._role = Role.ALONE if island is None else island.role
        self._leaders_count: int | None = None  # the handovers announced for the next round
        self._requester_step: int | None = None  # the run step of a rank that waits for that round
        self._unrequested_s = -math.inf  # when the store last showed no such rank
        self._seen_script: object = None  # ``_describe_script()`` at the last poll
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
        if self._role is Role.FOLLOWER:
            return self._leaders_count == STOP
        if self._script.phase is not ScriptPhase.STOPPED or self._mailbox.is_sending:
            return False
        if self._role is Role.LEADER:
            self._share_with_island(STOP)
        return True

    def _share_with_island(self, count: int) -> int:
        assert self._island is not None
        with self._gloo.explaining_errors():
            return self._island.share(count)

    # -- Waiting for the turn --------------------------------------------------------------------

    def _describe_script(self) -> object:
        """Return a value that changes whenever the script gives the thread something to do."""
        script, early = self._script, self._mailbox.early
        ready_buckets = 0 if early is None else early.ready
        return len(self._mailbox.handovers), ready_buckets, script.phase, script.due_rounds

    def sleep(self, seconds: float, deadline_s: float) -> None:
        now_s = time.monotonic()
        with self._mailbox.changed:
            is_ending = self._leaders_count == STOP or self._script.phase is ScriptPhase.STOPPED
            if self._seen_script == self._describe_script() and not is_ending:
                self._mailbox.changed.wait(min(seconds, self._choose_pause_s(now_s, deadline_s)))

    def _choose_pause_s(self, now_s: float, deadline_s: float) -> float:
        """Return the time until the thread next reads the store. It grows while no round runs."""
        if self._script.phase is not ScriptPhase.MEETING:
            if self._script.phase is not ScriptPhase.ON_CLOCK or deadline_s == math.inf:
                return MAX_POLL_S
            if now_s < deadline_s:
                return deadline_s - now_s
        return min(max((now_s - self._mailbox.ended_s) / 20, MIN_POLL_S), MAX_POLL_S)

    def poll(self, now_s: float, deadline_s: float) -> bool:
        if self._result is not None:
            return True
        if self._role is Role.FOLLOWER and self._leaders_count is None:
            self._leaders_count = self._share_with_island(0)  # blocks until the leader's turn
        self._seen_script = self._describe_script()
        if self._would_request_matter(now_s, deadline_s):
            self._requester_step = self._read_request()
            if self._requester_step is None:
                self._unrequested_s = now_s
        return False

    def _would_request_matter(self, now_s: float, deadline_s: float) -> bool:
        """Return whether another rank's request could make this one join a round now."""
        mailbox, phase = self._mailbox, self._script.phase
        if self._role is Role.FOLLOWER or mailbox.handovers or mailbox.is_sending:
            return False
        if phase is ScriptPhase.MEETING:
            return mailbox.rounds >= self._script.due_rounds
        if phase is not ScriptPhase.ON_CLOCK or now_s < deadline_s < math.inf:
            return False
        if mailbox.is_full or deadline_s == math.inf:
            return True
        with mailbox.changed:  # some methods join at their deadline also without a request
            times = RoundTimes(mailbox.ended_s, math.inf, mailbox.batch_began_s, self.joins_early)
            return self._updates.find_deadline_s(times) == math.inf

    def _read_request(self) -> int | None:
        """Return the run step of a rank that waits for the next round; None if none does."""
        with groups.explaining_lost_store():
            texts = self._store.multi_get(REQUEST_KEYS)
        requests = [map(int, text.split()) for text in texts]
        ended = self._mailbox.rounds
        return min((step for rounds, step in requests if rounds > ended), default=None)

    @property
    def is_ready(self) -> bool:
        is_stopped = self._script.phase is ScriptPhase.STOPPED
        if self._role is not Role.FOLLOWER:
            return not is_stopped
        if self._leaders_count is None or self._leaders_count == STOP:
            return False
        return is_stopped or len(self._mailbox.handovers) >= self._leaders_count

    @property
    def requested_s(self) -> float:
        return math.inf if self._requester_step is None else self._unrequested_s

    def choose_turn(self, now_s: float, deadline_s: float) -> Turn:
        mailbox, script, requester_step = self._mailbox, self._script, self._requester_step
        if self._role is Role.FOLLOWER:  # its leader has begun the round
            return Turn.NOW
        if script.phase is ScriptPhase.MEETING:
            is_due = requester_step is not None or mailbox.rounds < script.due_rounds
            return Turn.NOW if is_due else Turn.WAIT
        if script.phase is not ScriptPhase.ON_CLOCK:
            return Turn.WAIT
        if not mailbox.is_full and deadline_s < math.inf:
            return Turn.AT_DEADLINE
        if requester_step is None:
            return Turn.WAIT
        if mailbox.is_full:
            self._on_full()
        # Between two batches, this script may itself be waiting for a requester that is behind.
        may_deadlock = requester_step < script.get_step() and mailbox.batch_began_s is None
        return Turn.NOW if may_deadlock else Turn.WAIT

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
        if isinstance(values, dict):  # messages by receiver, which are all the same here
            message, values = values[0], None
        if self._script.is_urgent:  # its update may have to wait for its turn
            self._script.request_rounds(self._store, self._mailbox.rounds + 1)
        if self._role is Role.LEADER:
            self._share_with_island(len(handovers))
        with self._mailbox.changed:
            own = RankNote(note, self._script.digest)
            self._script.digest = None
        edits = {index: edit for handover in handovers for index, edit in handover.edits.items()}
        layout = self._updates.choose_layout(self._mailbox.rounds)
        own.nbytes = 0 if message is None else len(message)
        result = self._gloo.run_round(layout, values, own, edits)
        if self._updates.layouts[layout].is_addressed:
            self._messages = self._gloo.gather_messages(message, result.notes)
        copies = len(result.notes) - 1
        self._result = result._replace(sent_bytes=result.sent_bytes + copies * own.nbytes)

    def take_round(self, now_s: float) -> FinishedRound:
        assert self._result is not None
        mean, notes, edits, sent_bytes = self._result
        self._result = self._leaders_count = self._requester_step = None
        self._unrequested_s = -math.inf
        self._on_round(notes, sent_bytes)
        updates = dict(enumerate(note.update for note in notes))
        messages, self._messages = self._messages, {}
        return FinishedRound(
            self._mailbox.rounds, mean, updates, frozenset(updates), edits, messages=messages
        )

    def store_step(self, step: Step | None) -> None:
        if not self._mailbox.handovers:
            self._script.is_urgent = False
        if step is not None:
            mean = None if step.mean is None else torch.as_tensor(step.mean)
            self._mailbox.outcomes.append(Step(mean, step.detail))
