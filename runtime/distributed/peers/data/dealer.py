"""Decides when a machine takes a batch under ``offbeat launch``, and which batch it gets.

With an asynchronous method, a machine takes batches until the run has had enough for the script's
step. It knows their count from the last round, and estimates the rest. So the others make up for a
failed machine automatically. With a synchronous method, each live machine takes one batch per step.
"""

import itertools
import logging
import math
from collections.abc import Iterable, Sequence
from contextlib import nullcontext
from typing import Any, NamedTuple

from torch.utils.data import DistributedSampler

from offbeat.core import clock
from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.checks.monitor import ScriptMonitor
from offbeat.runtime.distributed.data.dealers import Dealer
from offbeat.runtime.distributed.data.feeds import Feed, LoaderFeed, SamplerFeed, make_feed
from offbeat.runtime.distributed.data.sampler import Ranges, SharedBatchSampler, merge_ranges
from offbeat.runtime.distributed.loop.backend import Deal, Shares, StepRequest
from offbeat.runtime.distributed.peers.data.epoch_lengths import EpochLengths
from offbeat.runtime.distributed.peers.data.same_batches import SAME_BATCHES, digest_batch
from offbeat.runtime.distributed.peers.disk.loader_positions import keeping_place
from offbeat.runtime.distributed.peers.script.meetings import PeerMeetings
from offbeat.runtime.distributed.peers.script.session import PeerSession, Phase
from offbeat.runtime.distributed.peers.thread.ledger import NEVER
from offbeat.runtime.distributed.peers.thread.member import MAX_WANTED_BATCHES, TakenBatch
from offbeat.runtime.distributed.state.context import ReplicaContext
from offbeat.runtime.distributed.state.run_position import MAX_LOADERS
from offbeat.runtime.distributed.steppers.base import Stepper

log = logging.getLogger("offbeat")

LOOKAHEAD_ROUNDS = 3  # a machine reserves batches for this many rounds
ROUNDING = 1e-4  # the tolerance of a count of batches, which has fractions with ``balance``


class ListDealer(Dealer):
    """Lets a loader prefetch the batches that are reserved for this process."""

    def __init__(self) -> None:
        self.upcoming: list[int] = []

    def predict(self, requested: Sequence[int]) -> int:
        upcoming, last = self.upcoming, requested[-1]
        later = upcoming[upcoming.index(last) + 1 :] if last in upcoming else []
        return later[0] if later else last  # repeating a batch only advances the loader

    def holds(self, batch: int) -> bool:
        return batch in self.upcoming


class DealtFeed(SamplerFeed):
    """Reads those batches of a ``SharedBatchSampler`` that the ledger reserves for a machine."""

    def __init__(self, feed: SamplerFeed, session: PeerSession) -> None:
        loader = feed.loader
        super().__init__(loader, feed.sampler, feed.is_derived)
        self._session = session
        self._start: Ranges | None = None
        self._list = ListDealer()
        self.fetches_ahead = getattr(loader, "num_workers", 0) * (
            getattr(loader, "prefetch_factor", None) or 0
        )

    @property
    def key(self) -> str:
        """The sampler's name in the ledger, with the settings that its batch numbers need."""
        sampler = self.sampler
        return f"{self.name}, batch_size={sampler.batch_size}, drop_last={sampler.drop_last}"

    def _update_plan(self) -> None:
        start = self._session.applied.starts.get(self.name, [])
        if start != self._start:
            self.restore({"used": start})
            self._start, self.dealer = start, self._list

    def expect(self, upcoming: list[int]) -> None:
        """Set the batches that this process will fetch next."""
        self._update_plan()
        self._list.upcoming = upcoming
        self._own.clear()  # the ledger records which batches were used

    def find_epoch_end(self, number: int) -> int:
        """Return the first batch after the epoch of batch ``number``."""
        self._update_plan()
        return self.plan.find_epoch(number).batches.stop

    def name_batch(self, number: int) -> str:
        """Return a name for a batch that stays valid after a restart of all machines."""
        self._update_plan()
        return f"place {self.plan.find_place(number)} of {self.key}"

    def state(self) -> dict[str, Any]:
        self._update_plan()
        session = self._session
        used = session.applied.used.get(self.key, [])
        if session.updates.has_rare_rounds and session.has_started and session.island.is_leader:
            with session.mailbox.changed:
                recent = session.member.predict_used(self.key, session.state.is_in_batch)
            used = merge_ranges([*used, *recent])
        return {"used": self.plan.find_used(used)}


class BatchTurn(NamedTuple):
    """Whether the machine takes a batch now, and which.

    Attributes:
        reserved: Its reserved batches.
        stop_step: The step at which the run stops.
        batches: How many batches each process takes.
        epoch_end: The first batch after the script's epoch, if the machines are not in lock step.
    """

    is_due: bool
    reserved: list[int]
    stop_step: int
    batches: int
    epoch_end: int


class LedgerDealer:
    """The ``StepDealer`` that gives a machine its batches, from reservations in the ``Ledger``."""

    def __init__(
        self,
        context: ReplicaContext,
        stepper: Stepper,
        monitor: ScriptMonitor,
        session: PeerSession,
        meetings: PeerMeetings,
    ) -> None:
        self._meetings = meetings
        self.epoch_lengths = EpochLengths(context, session, meetings)
        self._setup = context.setup
        self._connection = context.connection
        self._stepper = stepper
        self._monitor = monitor
        self.position = context.position
        self._session = session
        self._state = session.state
        self._has_had_batch = False
        self._digests: list[bytes] = []  # of the first batches of its own loader
        self.position.release_sampler_feeds()  # those of an earlier stage

    @property
    def is_lock_step(self) -> bool:
        """Whether the next step of the optimiser waits for every live machine."""
        is_shared = self._setup.is_timed and not self._setup.draws_own_batches
        return not is_shared or self._stepper.current is not self._stepper

    def deal_step(self, request: StepRequest) -> Deal:
        if not self._monitor.is_out_of_step:  # after a meeting
            self._stepper.follow_clock(True)
        self._monitor.loop = "batches()"
        self._monitor.is_out_of_step = True
        self._session.has_dealt = True
        self._session.script.begin_step()
        with self._session.requesting() as requests:
            requests.step = self.position.step
            requests.place = self._meetings.pass_place(is_last=True)
        feed = self.position.find_feed(request.loader) or self._add_loader(request.loader)
        return Deal(feed, self._iterate_shares(feed, request), self.is_lock_step)

    def _iterate_shares(self, feed: Feed, request: StepRequest) -> Shares:
        session, state, transport = self._session, self._state, self._connection.transport
        step, has_stepped = self.position.step, False
        if not self._has_had_batch and self._has_missed_step():
            yield from self._yield_discarded_batch(feed, request.size)
        while (numbers := self._take_batch(feed, request)) is not None:
            began_s, version = clock.read_s() - transport.waited_s, session.applied.version
            self._has_had_batch, state.turn_step = True, step
            self._stepper.expect_step(True)
            try:
                yield numbers
            except GeneratorExit:
                if self.is_lock_step:
                    self._stepper.expect_step(False)
                    if session.applied.version == version or self._setup.draws_own_batches:
                        state.turn_step, state.unfinished_step = step - 1, step
                    session.script.end_step(state.turn_step == step, is_interrupted=True)
                raise
            has_stepped = True
            self._stepper.expect_step(False)
            self._check_first_batches()
            state.finish_batch()
            with session.requesting() as requests:
                requests.durations_s.append(clock.read_s() - transport.waited_s - began_s)
        session.script.end_step(has_stepped, is_interrupted=False)

    def note_early_batch(self, feed: Feed, batch: object) -> None:
        session = self._session
        if (
            isinstance(feed, LoaderFeed)
            and session.island.is_leader
            and not self._setup.draws_own_batches
        ):
            self._digests.append(digest_batch(batch))
            if len(set(self._digests)) > 1:
                with session.requesting() as requests:
                    requests.first_batches = b"".join(self._digests)

    def _check_first_batches(self) -> None:
        """Raise ConfigError if another machine's last note has this one's first batches."""
        session = self._session
        if not session.island.is_leader:
            return
        own, launch = session.member.requests.first_batches, session.launch
        for node, note in session.member.notes.items():
            if own and note.first_batches == own and node != launch.index:
                raise ConfigError(SAME_BATCHES.format(launch.name, launch.names[node]))

    def _has_missed_step(self) -> bool:
        """Return whether the model that the machine has copied is beyond the script's step."""
        session, step = self._session, self.position.step
        if session.phase is Phase.SKIPPED or session.script.pending is None:
            return session.phase is Phase.SKIPPED
        if self.is_lock_step:
            return session.script.is_behind or self._state.turn_step >= step
        # A batch now would take the model past a meeting, at which all must evaluate the same.
        has_met = session.island.share(lambda: session.member.ledger.met > step)
        has_stopped = session.island.share(lambda: session.member.ledger.stop_step < NEVER)
        return session.script.is_behind or session.script.repeats_step or has_met or has_stopped

    def _yield_discarded_batch(self, feed: Feed, count: int) -> Shares:
        """Yield a batch whose result is undone, since a script may need one in its first step."""
        island, files, numbers = self._session.island, self._state.files, [0] * count
        if isinstance(feed, DealtFeed):
            sound = (n for n in itertools.count() if feed.name_batch(n) not in files.fatal_batches)
            numbers = list(itertools.islice(sound, count * island.size))
            files.note_batches(list(map(feed.name_batch, numbers)))
            feed.expect(numbers := numbers[island.rank :: island.size])
        self._has_had_batch = True
        self._stepper.expect_step(True)
        with keeping_place(feed) if self._session.script.repeats_step else nullcontext():
            yield numbers
        self._stepper.expect_step(False)
        files.note_batches(())

    def _take_batch(self, feed: Feed, request: StepRequest) -> list[int] | None:
        """Return the numbers of this process's next batches; None if the step is over."""
        session, position, island = self._session, self.position, self._session.island
        wants_stop, is_terminated = island.find_maxima(
            position.wants_stop, session.terminated_s < math.inf
        )
        if is_terminated:
            self._leave_after_round()
        elif wants_stop:
            with session.requesting() as requests:
                requests.wants_stop = True
        session.is_lock_step = self.is_lock_step
        turn = session.wait(lambda: self._find_turn(feed, request.size, request.size), is_turn=True)
        if turn is not None and turn.is_due:
            count = request.size
            if request.is_divided:
                count = self._stepper.divide_step(request.size)[session.launch.index]
            key = feed.key if isinstance(feed, DealtFeed) else ""
            if key and len(turn.reserved) < count * island.size:
                session.flush()
                with session.requesting() as requests:
                    requests.needs = key, count * island.size
            turn = session.wait(
                lambda: self._claim_turn(self._find_turn(feed, count, request.size), key, request),
                is_for_batch=True,
                is_turn=True,
            )
        if turn is None:
            position.should_stop = is_terminated > 0 or session.phase is not Phase.SKIPPED
            return None
        position.should_stop = position.step + 1 >= turn.stop_step
        if not turn.is_due:
            return None
        if isinstance(feed, LoaderFeed):
            self._begin_own_batches(feed, turn.batches)
            return [0] * turn.batches
        assert isinstance(feed, DealtFeed)
        numbers = turn.reserved[: turn.batches * island.size]
        self._state.files.note_batches(list(map(feed.name_batch, numbers)))
        upcoming = turn.reserved[island.rank :: island.size]
        feed.expect(upcoming)
        return upcoming[: turn.batches]

    def _begin_own_batches(self, feed: LoaderFeed, count: int) -> None:
        files = self._state.files
        if (place := feed.describe_place()) in files.fatal_batches:
            self._connection.warn_on_first_rank(
                f"the script has died twice in {place}, which is skipped."
            )
            for _ in range(count):
                feed.skip_batch()
        self._state.write_loader_positions()
        files.note_batches([feed.describe_place()])

    def _skip_fatal_batches(self, feed: DealtFeed) -> None:
        """Mark as used each reserved batch in which this script has crashed too often."""
        member, fatal = self._session.member, self._state.files.fatal_batches
        for number in member.list_reserved(feed.key) if fatal else ():
            if feed.name_batch(number) in fatal:
                skipped = TakenBatch(self.position.step, feed.key, [number], share=0)
                member.requests.batches.append(skipped)
                text = "the script has died twice in a batch, which is skipped. Its samples are %s."
                log.warning(text, feed.plan.list_samples(number))

    def _is_batch_due(self, run_batches: float | None) -> bool:
        """Return whether to take a batch, during which all machines take ``run_batches``."""
        session, step = self._session, self.position.step
        ledger = session.member.ledger
        if session.script.pending is not None:
            return False
        if self.is_lock_step:
            return self._state.turn_step < step < ledger.stop_step
        if not self._has_had_batch:  # a script may need one in its first step
            return True
        uncounted = sum(batch.share > 0 for batch in session.member.requests.batches)
        estimate = ledger.batches + uncounted * (run_batches or session.round_batches)
        is_short = estimate + ROUNDING < (step + 1) * session.launch.world_size
        return is_short and ledger.met <= step and ledger.stop_step == NEVER

    def _find_epoch_duty(
        self, feed: DealtFeed, reserved: list[int], size: int
    ) -> tuple[bool | None, int]:
        """Return whether the epoch's end demands a batch, forbids one or neither, and that end.

        A machine takes no batch of the next epoch early, and in an epoch's last step it takes all
        that are still reserved for it. Otherwise a run of whole epochs would end without the
        batches of its slow machines. A step has ``size`` batches per process.
        """
        session, step = self._session, self.position.step
        member, ledger, world_size = (
            session.member,
            session.member.ledger,
            session.launch.world_size,
        )
        if self.is_lock_step or session.script.pending:
            return None, NEVER
        used = sum(end - start for start, end in ledger.used.get(feed.key, ()))
        step_end = used + round(((step + 1) * world_size - ledger.batches) * size)
        epoch_end = feed.find_epoch_end(max(step_end - world_size * size, 0))
        member.requests.epoch_step = step + math.ceil((epoch_end - step_end) / (world_size * size))
        # A meeting may rely on the promise of a note that is still on its way.
        is_running = max(ledger.met, member.next_step) <= step and ledger.stop_step == NEVER
        if not (is_running and self._has_had_batch):
            return None, epoch_end
        if not reserved or reserved[0] < epoch_end:
            return (True if epoch_end <= step_end else None), epoch_end
        return (False if epoch_end >= step_end else None), epoch_end

    def _find_turn(self, feed: Feed, count: int, size: int) -> BatchTurn | None:
        """Return whether to take ``count`` batches, in a step of ``size`` batches per process."""
        session, step = self._session, self.position.step
        member, ledger = session.member, session.member.ledger
        member.requests.lacks_job, member.requests.epoch_step = False, NEVER
        if ledger.has_ended and ledger.stop_step == NEVER:
            last_step = max(status.run_step for status in ledger.statuses.values())
            if step >= last_step:
                raise ConfigError(
                    f"batches(): the other machines have ended the run at step {last_step}. Take "
                    "the same steps on all, and leave early by optimizer.request_stop()."
                )
        if (member.is_announcing_stop or ledger.is_choosing_stop) and not ledger.has_ended:
            return None
        round_steps, run_batches = session.method.estimate_pace()
        reserved, duty, epoch_end = [], None, NEVER
        if isinstance(feed, DealtFeed):
            for other in ledger.reserved.keys() - {feed.key}:
                if other.startswith(f"{feed.name}, "):
                    raise ConfigError(
                        f"loader: it has {feed.key} here, but the run has {other}. Use the same on "
                        "all machines, and give a second sampler another seed."
                    )
            divider = self._stepper.divider
            most = count if divider is None else max(count, divider.taken)
            ahead = max(feed.fetches_ahead, most) if feed.fetches_ahead else 0
            batches = (most * LOOKAHEAD_ROUNDS * round_steps + ahead) * session.island.size
            member.requests.wants[feed.key] = min(batches, MAX_WANTED_BATCHES // MAX_LOADERS)
            self._skip_fatal_batches(feed)
            reserved = member.list_reserved(feed.key)
            duty, epoch_end = self._find_epoch_duty(feed, reserved, size)
        is_due = self._is_batch_due(run_batches) if duty is None else duty
        is_due &= not ledger.has_ended
        if is_due and self._has_had_batch and not (self._stepper.has_job or self.is_lock_step):
            # Machines in a later step may keep their jobs until this one has come there too.
            if all(ledger.statuses[node].run_step <= step for node in ledger.sources):
                member.requests.lacks_job = True
                return None
            is_due = bool(duty)
        return BatchTurn(is_due, reserved, ledger.stop_step, count, epoch_end)

    def _claim_turn(
        self, turn: BatchTurn | None, sampler: str, request: StepRequest
    ) -> BatchTurn | None:
        """Take the batches of a turn that is due. A share of ``balance`` ends with its epoch."""
        requests, processes = self._session.member.requests, self._session.island.size
        if turn is None:
            return None
        if turn.is_due and sampler and len(turn.reserved) < turn.batches * processes:
            requests.needs = sampler, turn.batches * processes
            return None
        requests.needs = "", 0
        if not turn.is_due:
            return turn
        left = sum(number < turn.epoch_end for number in turn.reserved)
        if request.is_divided and 0 < left < len(turn.reserved):
            turn = turn._replace(batches=min(turn.batches, math.ceil(left / processes)))
        numbers, share = turn.reserved[: turn.batches * processes], turn.batches / request.size
        requests.batches.append(TakenBatch(self.position.step, sampler, numbers, share))
        self._session.mailbox.batch_began_s = clock.read_s()
        return turn

    def _add_loader(self, loader: Iterable[Any]) -> Feed:
        feed, size = self.position.make_feed(loader), self._session.launch.script_place[1]
        sampler = feed.sampler
        is_split = isinstance(sampler, SharedBatchSampler | DistributedSampler)
        if is_split and sampler.num_replicas != size:
            raise ConfigError(
                f"loader: its sampler is for {sampler.num_replicas} ranks, but the machines "
                f"have {size}; torch.distributed knows only this machine. Use "
                "offbeat.SharedBatchSampler without num_replicas, or give DistributedSampler "
                "offbeat.get_world_size() and offbeat.get_rank()."
            )
        if isinstance(feed, SamplerFeed):
            feed = DealtFeed(feed, self._session)
        self.position.add_feed(feed, MAX_LOADERS)
        if isinstance(feed, LoaderFeed) and self._state.has_loaded:
            self._restore_own_loader(feed)
        return feed

    def _restore_own_loader(self, feed: LoaderFeed) -> None:
        """Restore a loader's position from this machine's disk, since a peer cannot know it."""
        state = self._state
        if any(registered is feed.loader for registered in self.position.objects.values()):
            return
        run, script = state.applied.position.run, state.script
        if state.files.loaders.restore(feed, run, script.step, script.repeats_step):
            return
        feed.is_restored = state.has_checkpoint
        if feed.has_loader_state and state.has_checkpoint:
            self._connection.warn_on_first_rank(
                "loader: it continues from the script's checkpoint, which is older than the model, "
                "so it repeats batches. To keep its place, pass a run folder as --out."
            )

    def move_feed(self, loader: Iterable[Any], samples: int, keeps_saved: bool) -> None:
        """Set a loader's position, unless the machine has joined and the ledger decides it."""
        if samples and not (self._session.has_started or self.position.history):
            self.position.set_used_samples(make_feed(loader).name, samples)

    def check_step(self, warns: bool) -> None:
        if not self.position.is_in_step:
            raise ConfigError(
                "step(): under offbeat launch, machines come and go, so the optimiser has to give "
                'out the batches. Train in "for batch in optimizer.batches(loader)", or start the '
                "script with torchrun."
            )

    def restore(self) -> None:
        pass

    def _leave_after_round(self) -> None:
        session = self._session
        session.terminated_s = min(session.terminated_s, clock.read_s())
        session.flush()
        session.wait(lambda: not session.mailbox.handovers or None)
        session.leave_for_sigterm()
