"""The script's side of the rounds under torchrun. Each rank has a thread, also within an island."""

import os
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from offbeat.core.array_types import Array
from offbeat.core.errors import ComputeError, ConfigError, Diverged
from offbeat.core.system import call_at_exit_of_child, retain_memory_of_threads
from offbeat.core.tensors import dtype_of, is_finite, is_tensor
from offbeat.runtime.distributed.checks.digests import DigestCheck
from offbeat.runtime.distributed.comm import groups
from offbeat.runtime.distributed.comm.connection import GroupConnection
from offbeat.runtime.distributed.comm.exchange_tracker import ADVICE
from offbeat.runtime.distributed.comm.partitioned import drop_unequal_scales
from offbeat.runtime.distributed.comm.ranks import Ranks
from offbeat.runtime.distributed.comm.transport import Transport, wait_for_stream
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.rounds.contract import RoundMethod, UpdateSource
from offbeat.runtime.distributed.rounds.mailbox import (
    EarlyUpdate,
    Handover,
    RoundMailbox,
    choose_queue_limit,
)
from offbeat.runtime.distributed.rounds.thread import RoundThread
from offbeat.runtime.distributed.rounds.updates import Updates
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.distributed.state.run_position import RunPosition
from offbeat.runtime.distributed.torchrun.exchange import (
    MAX_POLL_S,
    REQUEST_KEYS,
    IslandThreads,
    ScriptPhase,
    ScriptPlace,
    StoreExchange,
)
from offbeat.runtime.distributed.torchrun.gloo_rounds import GlooRounds, RankNote
from offbeat.runtime.experiment.script_server import DETERMINISM_ADVICE

# A straggler's thread may wait in a round during a long evaluation. Scripts keep their own timeout.
IDLE_TIMEOUT = timedelta(days=7)
JOIN_S = 5.0
DIGEST_STEPS = 50  # between two comparisons of replicas that hold one model
DIVERGENCE_ADVICE = (
    "The script probably changes the weights outside optimizer.step(). If it clamps them after "
    "every step, do that in register_step_post_hook of the wrapped optimiser. If it loads or swaps "
    "weights, call optimizer.synchronize() first. If it has a second optimiser, wrap that too."
)


class IslandRanks:
    """The ``ReplicaProcesses`` of a rank, whose own thread sends its part of the model."""

    rank = 0
    weight = 1

    def __init__(self, parameters: LoopParameters, ranks: Ranks) -> None:
        self._ranks = ranks
        self.shapes = [tuple(shape) for shape in parameters.shapes]
        self.dtype = dtype_of(torch.empty(0, dtype=parameters.dtype))

    def find_maxima(self, *values: float) -> list[float]:
        return self._ranks.find_island_maxima(*values)

    def collect(self, vector: Array) -> Array:
        if is_tensor(vector):
            wait_for_stream(vector.device)
        return vector

    def join_vector(self, vector: Array) -> Array:
        return vector

    def scatter_vector(
        self, whole: Array | None, size: int, to_device: bool = False, is_from_thread: bool = True
    ) -> torch.Tensor:
        return torch.as_tensor(whole)


class StoreRounds:
    """The ``Rounds`` of one rank, whose means ``method`` applies. Every rank must create it."""

    def __init__(
        self, setup: Setup, connection: GroupConnection, position: RunPosition, method: RoundMethod
    ) -> None:
        parameters = setup.parameters
        self._setup = setup
        self._connection = connection
        self._ranks = connection.ranks
        self._method = method
        self.replicas, self.index = len(connection.ranks.members), connection.transport.index
        self.processes = IslandRanks(parameters, connection.ranks)
        self.meetings = StoreMeetings(self, connection)
        self.free_s = time.monotonic()
        self.version = 0
        self.training_phase = ScriptPhase.LOCK_STEP  # the script's phase between meetings
        mean_bytes = parameters.dim * parameters.dtype.itemsize // setup.fragments
        mean_bytes *= 2 if setup.may_correct_drift else 1
        limit = choose_queue_limit(mean_bytes, int(os.environ.get("LOCAL_WORLD_SIZE", 1)))
        self.mailbox = RoundMailbox(limit, ended_s=time.monotonic())
        self.script = ScriptPlace(partial(getattr, position, "step"))
        advice = DIVERGENCE_ADVICE
        if setup.method_needs is not None:
            advice = f"The method may not be deterministic. {DETERMINISM_ADVICE} {advice}"
        self.check = DigestCheck(parameters, connection, setup.name, advice)

    def use_updates(self, updates: Updates) -> None:
        connection, parameters, ranks = self._connection, self._setup.parameters, self._ranks
        prefix = f"rounds/{ranks.members[0]}"
        self._store = store = dist.PrefixStore(prefix, connection.store)
        for key in REQUEST_KEYS:
            store.compare_set(key, "", "0 0")
        gloo = groups.connect_ranks(ranks.members, store, IDLE_TIMEOUT)
        island = None
        if ranks.is_in_island:
            own_store = dist.PrefixStore(f"island/{connection.island[0]}", connection.store)
            own_gloo = groups.connect_ranks(connection.island, own_store, IDLE_TIMEOUT)
            island = IslandThreads(own_gloo, ranks.leads_island)
        transport = Transport(ranks.group, parameters.device, parameters.dtype, gloo)
        self.updates = updates
        self._gloo = GlooRounds(
            transport,
            updates.layouts,
            parameters.sizes,
            self.processes.dtype,
            self._connect_island(),
        )
        # Neither the thread nor its finaliser may keep this object alive.
        self.exchange = StoreExchange(
            self.mailbox,
            self.script,
            updates,
            self._gloo,
            dist.PrefixStore(prefix, connection.thread_store),
            island,
            partial(_record_round, connection, updates, self.check),
            partial(_warn_of_full_mailbox, connection, self.mailbox.max_means),
        )
        thread = RoundThread(self.mailbox, updates, self.exchange)
        retain_memory_of_threads()  # every round frees and allocates large buffers
        thread.start()
        self._stop = weakref.finalize(self, _stop_thread, thread, self.mailbox, self.script, store)
        call_at_exit_of_child(self._stop)

    def _connect_island(self) -> Transport | None:
        """Return the thread's own connections to the ranks that have the same updates, if any."""
        connection, parameters = self._connection, self._setup.parameters
        if (island := connection.island_transport) is None:
            return None
        store = dist.PrefixStore(f"shares/{island.ranks[0]}", connection.store)
        gloo = groups.connect_ranks(island.ranks, store, IDLE_TIMEOUT)
        return Transport(island.group, parameters.device, parameters.dtype, gloo)

    # -- Handing over ----------------------------------------------------------------------------

    @property
    def next_round(self) -> int:
        with self.mailbox.changed:
            return self.mailbox.next_round + len(self.mailbox.handovers) - self.mailbox.sent

    def follow_clock(self, follows: bool) -> None:
        self.training_phase = ScriptPhase.ON_CLOCK if follows else ScriptPhase.LOCK_STEP
        if self.script.phase is not ScriptPhase.MEETING:
            self.script.enter(self.training_phase)
        self.free_s = time.monotonic()

    def count_samples(self, own: int) -> int:
        is_weighted = self.training_phase is ScriptPhase.ON_CLOCK
        return int(self.processes.find_maxima(own if is_weighted else 0)[0])

    def expect_batch(self, has_batch: bool) -> None:
        self.mailbox.batch_began_s = time.monotonic() if has_batch else None
        if self.mailbox.has_bounded_lead:  # the script may have waited for that bound
            self.free_s = time.monotonic()

    def send_early(self, early: EarlyUpdate | None) -> None:
        with self.mailbox.changed:
            self.mailbox.early = early
            self.mailbox.changed.notify_all()

    def queue_check(self, model: Sequence[Tensor], values: Array) -> None:
        """Do nothing, since no update is rejected."""

    def has_finite_values(self, values: Array) -> bool:
        return is_finite(values)

    def hand_over(self, handover: Handover, source: UpdateSource | None = None) -> int:
        mailbox, script = self.mailbox, self.script
        with mailbox.changed:
            self._raise_failure()
            mailbox.handovers.append(handover)
            script.has_met, script.met_errors = False, None
            needed, own_rounds = self.updates.count_needed_rounds(mailbox), mailbox.next_round + 1
            mailbox.changed.notify_all()
        return needed if self.training_phase is ScriptPhase.ON_CLOCK else own_rounds

    def hurry(self) -> None:
        mailbox = self.mailbox
        with mailbox.changed:
            self.script.is_urgent = bool(mailbox.handovers)
            rounds = mailbox.next_round + (len(mailbox.handovers) > mailbox.sent)
        self.script.request_rounds(self._store, rounds)

    # -- Applying --------------------------------------------------------------------------------

    def catch_up(self) -> None:
        """Apply all means that have arrived; in an island, at any of its ranks."""
        outcomes, before = self.mailbox.outcomes, self.version
        while (
            arrived := int(self.processes.find_maxima(self.version + len(outcomes))[0])
        ) > self.version:
            while self.version < arrived:
                self.wait(lambda: bool(outcomes))
                self._apply_next()
        if self.version > before:
            self._method.finish_means()

    def _apply_next(self) -> None:
        with self.mailbox.changed:
            mean, detail = self.mailbox.outcomes.popleft()
        self._method.apply_mean(mean, detail)
        if mean is not None:
            wait_for_stream(mean.device)  # before the thread's stream reuses its memory
        self.version += 1
        is_due = self._setup.has_late_gradients and self.version % DIGEST_STEPS == 0
        if is_due and self._setup.keeps_copies_equal:
            self.script.digest = self.check.take_digest(self.version)

    def wait_for_rounds(self, rounds: int) -> None:
        if rounds:
            self.hurry()
        (leaders_rounds,) = self.processes.find_maxima(rounds * self._ranks.leads_island)
        self.wait(lambda: self.mailbox.rounds >= leaders_rounds)
        self.free_s = time.monotonic()
        self.catch_up()

    def is_absent(self, replica: int) -> bool:
        return False  # the job ends if a rank does

    def wait_until(self, is_done: Callable[[], bool]) -> None:
        self.catch_up()
        while not is_done():
            self.hurry()
            self.wait(lambda: bool(self.mailbox.outcomes))
            self.catch_up()

    def apply_alone(self, is_done: Callable[[], bool]) -> None:
        """Apply means until ``is_done`` returns True, without the island's other ranks."""
        while not is_done():
            if not self.mailbox.outcomes:
                self.hurry()
                self.wait(lambda: bool(self.mailbox.outcomes))
            self._apply_next()

    def wait(self, is_done: Callable[[], bool]) -> None:
        connection, mailbox = self._connection, self.mailbox
        timeout_s = connection.exchanges.timeout_s
        end_s = time.monotonic() + timeout_s
        with mailbox.changed:
            if is_done():
                return
            with connection.transport.waiting_for(None, stops_host=False):
                while not (mailbox.failure or connection.board.failure):
                    if mailbox.changed.wait_for(is_done, MAX_POLL_S):
                        return
                    if time.monotonic() > end_s:
                        break
        self._raise_failure()
        raise ComputeError(
            f"the other ranks did not join a round within {timeout_s:.0f} s. {ADVICE}"
        )

    def wait_briefly(self, seconds: float) -> None:
        """Wait at most that long for a round to apply."""
        mailbox, transport = self.mailbox, self._connection.transport
        with mailbox.changed, transport.waiting_for(None, stops_host=False):
            mailbox.changed.wait_for(lambda: mailbox.outcomes or mailbox.failure, seconds)
        if not mailbox.outcomes:
            self._raise_failure()

    def _raise_failure(self) -> None:
        self._connection.board.raise_failure()
        if isinstance(failure := self.mailbox.failure, Diverged):
            raise failure
        if failure is not None:
            raise ComputeError(f"{self._setup.name}: a round has failed: {failure}") from failure

    # -- States ----------------------------------------------------------------------------------

    def copy_errors(self) -> list[Any] | None:
        """Return None for a rank that saves alone during a transfer."""
        with self.mailbox.changed:
            if self.script.met_errors is not None or self.mailbox.is_sending:
                return self.script.met_errors
            return self._gloo.copy_errors()

    def restore_errors(self, errors: Sequence[Any] | None) -> None:
        self._gloo.restore_errors(errors)
        if means := self._gloo.list_scaled_means():
            drop_unequal_scales(means, self._ranks)

    def close(self) -> None:
        self._stop()
        self.mailbox.outcomes.clear()
        self.mailbox.handovers.clear()
        self.mailbox.early = None


class StoreMeetings:
    """The ``RoundMeetings`` of one rank."""

    def __init__(self, rounds: StoreRounds, connection: GroupConnection) -> None:
        self._rounds = rounds
        self._connection = connection
        self._ranks = connection.ranks

    def _set_due_rounds(self, rounds: int) -> None:
        with self._rounds.mailbox.changed:
            self._rounds.script.enter(ScriptPhase.MEETING)
            self._rounds.script.due_rounds = rounds
            self._rounds.mailbox.changed.notify_all()

    def begin(self) -> None:
        """From now on, join every requested round at once, and no other."""
        self._set_due_rounds(0)

    def poll(self) -> None:
        if self._rounds.mailbox.outcomes and not self._ranks.is_in_island:
            self._rounds.catch_up()

    def reach_common_round(self) -> None:
        mailbox, script, ranks = self._rounds.mailbox, self._rounds.script, self._ranks
        with mailbox.changed:
            own, unsent = mailbox.next_round, mailbox.handovers[mailbox.sent :]
            while unsent:
                unsent = unsent[self._rounds.updates.count_sendable(unsent, own) :]
                own += 1
        (rounds,) = ranks.find_island_maxima(max(ranks.gather(own * ranks.leads_island)))
        self._set_due_rounds(int(rounds))
        with mailbox.changed:
            self._rounds.wait(lambda: mailbox.rounds >= rounds)
            self._rounds.exchange.store_step(self._rounds.updates.take_held())
            mailbox.ended_s = time.monotonic()
            script.enter(self._rounds.training_phase)
            script.met_errors = script.digest = None
            script.has_met = True
        self._rounds.catch_up()
        self._connection.board.publish()

    def check_model(self, is_comparable: bool) -> None:
        own = self._rounds.check.take_digest(self._rounds.version) if is_comparable else None
        self._rounds.check.compare([one for one in self._ranks.gather(own) if one is not None])

    def wait_for_end(self) -> None:
        """Return at once, since all ranks have just met."""


def _stop_thread(
    thread: RoundThread, mailbox: RoundMailbox, script: ScriptPlace, store: dist.Store
) -> None:
    """End the thread, which then closes its connections."""
    if not thread.is_alive:
        return
    with mailbox.changed:
        script.enter(ScriptPhase.STOPPED)
        mailbox.changed.notify_all()
        if mailbox.is_sending:
            script.request_rounds(store, mailbox.rounds + 1)
    thread.join(JOIN_S)
    is_exiting = not threading.main_thread().is_alive()
    if is_exiting and thread.is_alive:  # it waits for a rank that has stalled
        groups.break_connections()
        thread.join(JOIN_S)


def _record_round(
    connection: GroupConnection,
    updates: Updates,
    check: DigestCheck,
    notes: Sequence[RankNote],
    sent_bytes: int,
) -> None:
    connection.counts["bytes"] += sent_bytes
    connection.board.own.late, connection.board.own.dropped = updates.late, updates.dropped
    try:
        for digest in filter(None, (note.digest for note in notes)):
            check.add(digest)
    except ConfigError as error:  # other scripts may need further rounds to get to it
        connection.board.failure = error


def _warn_of_full_mailbox(connection: GroupConnection, means: int) -> None:
    connection.warn_once(
        "this rank is %d rounds behind and has no memory for more, so the others wait for it.",
        means,
    )
