"""The network side of a machine's round thread under ``offbeat launch``.

It passes messages between the links and ``QuorumRounds``, decides when to enter a round without an
update, detects a hung script, and explains long waits to the user.
"""

import faulthandler
import logging
import math
import os
import secrets
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from statistics import median_high
from typing import Any

import msgspec
from numpy.typing import NDArray

from offbeat.core import clock
from offbeat.core.errors import ComputeError, Diverged, PeerError, Refused
from offbeat.core.logs import REMINDER_INTERVAL_S, Reminder
from offbeat.runtime.allreduce.buckets import WeightedSum
from offbeat.runtime.allreduce.quorum import snapshots
from offbeat.runtime.allreduce.quorum.attempt import InvalidMessage, RoundValues
from offbeat.runtime.allreduce.quorum.rounds import QuorumRounds, decode_item
from offbeat.runtime.distributed.comm.status import RankStatus
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.peers.thread.fetching import StateFetcher
from offbeat.runtime.distributed.peers.thread.graph_relay import GraphRelay
from offbeat.runtime.distributed.peers.thread.member import RunMember
from offbeat.runtime.distributed.peers.thread.stages import StageIsOver, StageLinks
from offbeat.runtime.distributed.reporting.journal import MeanArrived, RoundEntered, journal
from offbeat.runtime.distributed.reporting.records import summarize_statuses
from offbeat.runtime.distributed.rounds.graph_messages import GOSSIP
from offbeat.runtime.distributed.rounds.graph_updates import CallMismatch, GraphUpdates
from offbeat.runtime.distributed.rounds.mailbox import Handover, Step
from offbeat.runtime.distributed.rounds.notes import FinishedRound, RoundNote
from offbeat.runtime.distributed.rounds.thread import Turn
from offbeat.runtime.emulation.machine import EmulatedMachine
from offbeat.runtime.gossip.live.messages import Envelope
from offbeat.runtime.messaging.effects import Send
from offbeat.runtime.network.links import CLOSED, LinkEvent
from offbeat.runtime.run.loop_folder import describe_save

log = logging.getLogger("offbeat")

LEAVE = "leave"  # the kind of a machine's last message, which carries a ``Departure``
IDLE_S = 0.1
POLL_S = 0.05  # a waiting script begins an empty round after this interval,
POLL_SHARE = 0.1  # or after this share of its wait or its batch time, if that is longer
START_TIMEOUTS = 3  # a run waits for all machines for this many timeouts before it starts
MODELLESS_S = 3.0  # the model counts as lost if no machine has had it for this long
MAX_START_S = 1800.0
AWAY_FACTOR = 12  # an evaluation or a save may take this many times as long as a batch may

# Opens the links, given the functions that wake the thread and reply to ``offbeat status``.
LinkOpener = Callable[[Callable[[], None], Callable[[], dict[str, Any]]], StageLinks]

# These errors follow from a round's result, and so end the run on every machine. A machine that
# raises one leaves at once, which cancels the round for slower peers, so it sends them the error.
SHARED_ERRORS = {"calls": CallMismatch, "diverged": Diverged}


class Departure(msgspec.Struct, array_like=True):
    """Why a machine leaves.

    Attributes:
        why: The reason, for the log.
        has_crashed: Whether it may restart, so that its batches stay reserved.
        shared_error: A key of ``SHARED_ERRORS`` and the error's message, if it has raised one.
    """

    why: str
    has_crashed: bool
    shared_error: tuple[str, str] | None = None


class PeerExchange:
    """The ``RoundExchange`` that sends a machine's updates to its peers, and receives results.

    Args:
        launch: The list of machines and the timeouts.
        member: The state that this machine's script shares with the round thread.
        zeros: A vector of the model's size and type.
        open_links: Opens the connections to the other machines.
        is_checkpoint: Whether the script has loaded a checkpoint, which may be of another run.
        may_restart: Returns whether a restart would find a saved state on this machine's disk.
        emulation: Schedules the thread if the fleet is emulated.
    """

    joins_early = False

    def __init__(
        self,
        launch: LaunchSettings,
        member: RunMember,
        zeros: NDArray,
        open_links: LinkOpener,
        *,
        is_checkpoint: bool = False,
        may_restart: Callable[[], bool] = lambda: False,
        emulation: EmulatedMachine | None = None,
    ) -> None:
        self._may_restart = may_restart
        self._fetcher = StateFetcher(launch, member, zeros.nbytes)
        self._launch = launch
        self._member = member
        self._mailbox = member.mailbox
        self._snapshots = member.healer.snapshots
        self._workers: frozenset[int] = frozenset()  # machines able to train after the last round
        self._rounds = QuorumRounds(
            member,
            me=launch.index,
            n=len(launch.names),
            min_members=launch.min_replicas,
            position=member.position,
            nonce=secrets.randbits(62),
            layouts=member.updates.layouts,
            dtype=zeros.dtype,
            choose_layout=member.updates.choose_layout,
            is_checkpoint=is_checkpoint,
        )
        self._relay = None
        if isinstance(member.updates, GraphUpdates):
            self._relay = GraphRelay(member, member.updates, self._rounds)
        self._woken = threading.Event()
        self._turns: AbstractContextManager[None] = nullcontext()
        if emulation is not None:
            self._woken, self._turns = emulation.woken, emulation.scheduler.expect_round_thread()
        self._began_s = member.mailbox.ended_s
        self._requested_s = math.inf
        self._sent_s = self._began_s  # when this machine last entered a round
        self._in_view_s = self._began_s  # when this machine joined its current view
        self._modelless_s = math.inf  # since when no reachable machine has had the model
        self._reported_s = -math.inf  # when a long wait was last logged
        self._last_wait: object = None  # what the script was waiting for in the last update
        self._reminder: Reminder | None = Reminder(now_s=self._began_s)  # None in a view
        self._pause_reason = ""  # why there are no rounds
        self._why_leaving = ""
        self._is_hanging = self._has_crashed = False
        self._departed: set[int] = set()
        self.links = open_links(self.wake, self.describe)

    @property
    def has_joined(self) -> bool:
        """Whether this machine has ever been in a view, the agreed set of a round's members."""
        return self.links.is_established

    def wake(self) -> None:
        """Wake the round thread, so that it handles new requests and messages."""
        self._woken.set()

    def sleep(self, seconds: float, deadline_s: float) -> None:
        self._woken.wait(min(seconds, clock.stretch_tick_s(IDLE_S)))

    # -- The end ---------------------------------------------------------------------------------

    def leave(self, why: str, has_crashed: bool) -> None:
        """Ask the round thread to notify the peers and exit."""
        self._has_crashed = has_crashed
        self._why_leaving = self._why_leaving or why
        self.wake()

    def is_over(self, now_s: float) -> bool:
        member = self._member
        if self._why_leaving or member.ledger.has_ended:
            return True
        with self._mailbox.changed:
            factor = AWAY_FACTOR if self._mailbox.batch_began_s is None else 1
            self._is_hanging = member.is_away_for(factor * self._launch.hang_timeout_s, now_s)
        if self._is_hanging:
            self._why_leaving = f"its script has hung for {now_s - member.requests.seen_s:.0f} s"
        return self._is_hanging

    @contextmanager
    def running(self) -> Iterator[None]:
        with self._turns:
            yield
            self._disconnect()

    def _disconnect(self) -> None:
        if (failure := self._mailbox.failure) is not None:
            is_behind = isinstance(failure, StageIsOver)
            self._why_leaving = str(failure) if is_behind else f"it has failed: {failure}"
        try:
            self._announce_departure()
        finally:
            self.links.close()
        if self._is_hanging:
            text = "%s ends, because %s. If it was only slow, raise --hang-timeout-s."
            log.error(text, self._launch.name, self._why_leaving)
            faulthandler.dump_traceback()
            os._exit(ComputeError.exit_code)

    def _announce_departure(self) -> None:
        """Notify the peers. At the run's end, stay until all have finished the last round."""
        views = self._rounds.views
        why = self._why_leaving or "the run has ended"
        departure = Departure(why, self._has_crashed or self._is_hanging)
        for name, error_type in SHARED_ERRORS.items():
            if isinstance(self._mailbox.failure, error_type):
                departure.shared_error = name, str(self._mailbox.failure)
        item = msgspec.msgpack.encode(departure)
        self.links.is_leaving = True
        self.links.send(Send(node, LEAVE, 0, (item,)) for node in views.own.links)
        end_s = clock.read_s() + self._launch.timeout_s
        is_staying = self._member.ledger.has_ended and self._mailbox.failure is None
        while is_staying and (now_s := clock.read_s()) < end_s:
            self.poll(now_s, math.inf)
            if views.own.links <= self._departed:
                return
            self._woken.wait(min(end_s - now_s, clock.stretch_tick_s(IDLE_S)))

    # -- Messages --------------------------------------------------------------------------------

    def poll(self, now_s: float, deadline_s: float) -> bool:
        rounds = self._rounds
        self._woken.clear()
        self._read_messages(now_s)
        is_starting = now_s < self._began_s + START_TIMEOUTS * self._launch.timeout_s
        rounds.wait_for_all(is_starting and self.links.expects_all(now_s))
        self._advance_rounds(now_s)
        if self._relay is not None:
            self._relay.advance(self.links.send)
        is_requested = rounds.is_ready and rounds.is_requested
        self._requested_s = min(self._requested_s, now_s) if is_requested else math.inf
        with self._mailbox.changed:
            self._report_pause(now_s)
            self._report_wait(now_s)
            self._fetcher.advance(now_s, rounds.members, rounds.last_source)
            self.links.send(self._snapshots.outbox)
            self._snapshots.outbox.clear()
        return self._member.has_result

    def _advance_rounds(self, now_s: float) -> None:
        while True:
            try:
                return self.links.send(self._rounds.advance(self.links.send))
            except InvalidMessage as error:
                self._reject(error.node, error, now_s)

    def _read_messages(self, now_s: float) -> None:
        for item in self.links.receive(now_s):
            if isinstance(item, LinkEvent):
                self._change_link(item, now_s)
                continue
            try:
                self._read_message(item, now_s)
            except PeerError as error:
                self._reject(item.frm, error, now_s)

    def _read_message(self, message: Envelope, now_s: float) -> None:
        node, fields = message.frm, (message.kind, message.number, message.items)
        if message.kind == LEAVE:
            departure = decode_item(next(iter(message.items), None), Departure)
            self._raise_shared_error(departure)
            self._departed.add(node)
            self._note_departure(node, departure.why, departure.has_crashed, now_s)
        elif message.kind == GOSSIP and self._relay is not None:
            self._relay.receive(message)
        elif message.kind in snapshots.KINDS:
            with self._mailbox.changed:
                self._fetcher.receive(node, *fields, now_s)
                self._mailbox.changed.notify_all()
        else:
            self._rounds.receive(node, *fields)

    def _raise_shared_error(self, departure: Departure) -> None:
        if departure.shared_error is None:
            return
        name, text = departure.shared_error
        if name not in SHARED_ERRORS:
            raise PeerError("a machine has left with an unknown kind of error")
        if not self.links.is_leaving:
            raise SHARED_ERRORS[name](text)

    def _reject(self, node: int, error: PeerError, now_s: float) -> None:
        self.links.reject(node, error)
        why = f"it has sent an invalid message ({error})"
        self._change_link(LinkEvent(node, False, why), now_s)
        with self._mailbox.changed:
            self._snapshots.forget(node)

    def _change_link(self, event: LinkEvent, now_s: float) -> None:
        node, reasons = event.node, self._member.reasons
        self._rounds.set_link(node, event.is_up)
        if self._relay is not None:
            self._relay.forget(node)
        journal.note(RoundEntered, self._member.position.digest.hex())  # the round begins again
        with self._mailbox.changed:
            self._fetcher.set_link(node, event.is_up, now_s)
        if event.is_up:
            self._departed.discard(node)
            reasons.pop(node, None)
        elif node not in reasons:
            self._note_departure(node, event.why, event.why == CLOSED, now_s)

    def _note_departure(self, node: int, why: str, has_crashed: bool, now_s: float) -> None:
        with self._mailbox.changed:
            self._member.reasons[node] = why
            end_s = now_s + self._launch.hang_timeout_s if has_crashed else now_s
            self._member.restarting[node] = end_s
            self._mailbox.changed.notify_all()  # the script may be waiting for that machine

    # -- A round ---------------------------------------------------------------------------------

    @property
    def is_ready(self) -> bool:
        requests = self._member.requests
        is_copying_model = requests.snapshot is not None or requests.is_loading
        if self._mailbox.is_full and is_copying_model:
            return False  # another round would overflow the queue, and restart the copy
        return self._rounds.is_ready and not self._member.ledger.has_ended

    @property
    def requested_s(self) -> float:
        return self._requested_s

    def _describe_wait(self) -> object:
        requests = self._member.requests
        is_ending = requests.is_closed, self._member.is_announcing_stop
        return requests.meeting, requests.needs, requests.posting, is_ending

    def choose_turn(self, now_s: float, deadline_s: float) -> Turn | float:
        rounds, member = self._rounds, self._member
        if member.is_waiting:
            is_new = self._last_wait != self._describe_wait()
            return Turn.NOW if is_new or rounds.is_requested else self._find_poll_s()
        if rounds.is_requested and self._mailbox.has_bounded_lead:
            return Turn.AT_DEADLINE
        if not rounds.is_requested or self._launch.kind.draws_own_batches:
            return Turn.WAIT
        if member.is_away_for(self._launch.timeout_s, now_s):
            return Turn.NOW
        if not rounds.position.rounds or self._mailbox.is_full:  # all begin together
            return Turn.WAIT
        return Turn.AT_DEADLINE if member.has_model else Turn.NOW

    def _find_poll_s(self) -> float:
        """Return when a script that still waits begins the next empty round."""
        requests, ended_s = self._member.requests, self._mailbox.ended_s
        scale_s = max(ended_s - requests.waiting_s, median_high(requests.durations_s))
        return ended_s + max(POLL_S, POLL_SHARE * scale_s)

    def count_handovers(self, sendable: int) -> int:
        return sendable

    def send_early(self, values: WeightedSum, ready: int) -> None:
        self._rounds.send_early(values, ready)

    def start(
        self, now_s: float, handovers: Sequence[Handover], values: RoundValues, note: RoundNote
    ) -> None:
        if self._relay is not None:  # gossip messages must arrive before those of this round
            self._relay.flush(self.links.send)
        with self._mailbox.changed:
            whole_note = self._member.make_note(now_s, handovers, note)
            self._last_wait = self._describe_wait()
        self._sent_s = now_s
        journal.note(RoundEntered, self._member.position.digest.hex())
        if self._member.updates.drops_errors(handovers) and not self._rounds.is_sending:
            self._rounds.clear_errors()
        self._rounds.contribute(values, msgspec.msgpack.encode(whole_note))

    def take_round(self, now_s: float) -> FinishedRound:
        key = self._member.position.digest.hex()
        finished = self._member.take_round(now_s)
        if finished.mean is not None or finished.messages:
            journal.note(MeanArrived, key)
        before, self._workers = self._workers, finished.active - finished.unavailable
        if self._member.updates.voids_errors(finished, self._workers != before):
            self._rounds.clear_errors()
        if self._member.has_lost_all_models and not self._member.ledger.has_ended:
            self._rounds.end_view()
        return finished

    def store_step(self, step: Step | None) -> None:
        self._member.store_step(step)

    # -- Warnings and status ---------------------------------------------------------------------

    def _report_pause(self, now_s: float) -> None:
        launch, member = self._launch, self._member
        if self._rounds.members or member.ledger.has_ended:
            if not self.has_joined:
                self.links.is_established = True
                self._mailbox.changed.notify_all()
            elif self._pause_reason:
                member.add_event("resumed", launch.index, "")
            self._pause_reason, self._reminder = "", None
        elif self._reminder is None:  # the last poll may be long ago, so the pause counts from now
            self._reminder = Reminder(now_s=now_s)
        elif self._reminder.due(now_s):
            was_paused, self._pause_reason = bool(self._pause_reason), self._explain_pause()
            if not self.has_joined and now_s > self._began_s + MAX_START_S:
                raise Refused(
                    f"{launch.name} gives up, and the run may be over: {self._pause_reason}"
                )
            if self.has_joined and not was_paused:
                member.add_event("paused", launch.index, self._pause_reason)
            else:
                log.warning("%s waits: %s", launch.name, self._pause_reason)
        member.is_paused = bool(self._pause_reason)
        self._check_model_exists(now_s)

    def _check_model_exists(self, now_s: float) -> None:
        """Raise an error if waiting cannot bring the model back."""
        launch, modelless = self._launch, self._rounds.modelless
        self._modelless_s = min(self._modelless_s, now_s) if modelless else math.inf
        if now_s - self._modelless_s < min(launch.timeout_s, MODELLESS_S):
            return
        if self._may_restart():
            raise ComputeError(
                "no machine has the model in memory, so this one loads its saved state."
            )
        if len(modelless) == len(launch.names):
            raise Refused(
                "the run had trained, but all machines have lost the model, and none has a saved "
                "state. To begin at step 0, launch it once more on all machines. To keep the state "
                "on disk, give each a run folder with --out."
            )

    def _report_wait(self, now_s: float) -> None:
        """Log whom the script waits for, if a wait is long although the run is not paused."""
        launch, member = self._launch, self._member
        if not self._rounds.members:  # ``_report_pause`` explains this wait
            self._in_view_s = now_s
        since_s = max(member.requests.waiting_s, self._in_view_s)
        # On slow links a healthy step takes long, so only a wait without transfers is reported.
        transfer_s = self.links.find_last_transfer_s(now_s) if member.has_model else -math.inf
        is_due = now_s - max(since_s, transfer_s) > launch.timeout_s
        has_reported_this_wait = self._reported_s > since_s
        is_report_recent = self._reported_s > now_s - REMINDER_INTERVAL_S
        if not is_due or (has_reported_this_wait and is_report_recent):
            return
        self._reported_s = now_s
        if not member.has_model:
            whom = self._fetcher.describe_wait()
        elif (nodes := self._rounds.list_awaited()) and now_s - self._sent_s > launch.timeout_s / 2:
            whom = ", ".join(launch.names[node] for node in nodes) + " to take part in the round"
        else:
            whom = member.describe_wait()
        log.warning("%s has waited %.0f s for %s", launch.name, now_s - since_s, whom)

    def _explain_pause(self) -> str:
        launch, views = self._launch, self._rounds.views
        reached = views.own.links | {launch.index}
        missing = ", ".join(name for node, name in enumerate(launch.names) if node not in reached)
        if self._rounds.modelless:
            return f"no machine that it reaches has the model.{missing and f' Start {missing}.'}"
        if len(reached) < launch.min_replicas:
            return (
                f"it reaches {len(reached)} of {len(launch.names)} machines, but min_replicas is "
                f"{launch.min_replicas}. Start or reconnect {missing}."
            )
        if len(reached) < views.count_needed():
            wait_s = START_TIMEOUTS * launch.timeout_s
            return f"the run starts with {missing}, or without after {wait_s:g} s."
        if missing:
            return f"machines train together only if all reach each other. It lacks {missing}."
        return "the other machines do not all reach each other yet."

    def describe(self) -> dict[str, Any]:
        """Return the reply to ``offbeat status``. It takes no lock, so heartbeats never wait."""
        launch, member = self._launch, self._member
        ledger = member.ledger
        statuses = dict(ledger.statuses)
        present = self._rounds.members or (launch.index, *self._rounds.views.own.links)
        machines, saves = [], member.list_saves()
        for node, name in enumerate(launch.names):
            status = statuses.get(node, RankStatus())
            state = "training" if node in ledger.sources else "catching up"
            if node not in present or self._pause_reason:
                state = "paused" if node in present else "absent"
            machines.append(
                {
                    "node": name,
                    "state": state,
                    "why": member.reasons.get(node, ""),
                    "steps": status.steps,
                    "seconds_waited": status.seconds_waited,
                    "bytes": status.bytes_sent,
                    **describe_save(saves.get(name)),
                }
            )
        summary = summarize_statuses([statuses.get(node, RankStatus()) for node in present])
        return {
            "node": launch.name,
            "state": machines[launch.index]["state"],
            "why": self._pause_reason,
            "step": member.run_step,
            "means": summary.means,
            "machines": machines,
        }
