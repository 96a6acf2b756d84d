"""A machine's part in a run under ``offbeat launch``: it joins, applies rounds, and leaves.

Three parties share the work:

- The script's thread runs this file, and owns the model and every attribute of ``PeerSession``.
  The exception is ``terminated_s``, which the thread that notices SIGTERM may lower.
- The round thread exists only in the machine's first process, its *leader*, and talks to the other
  machines. It shares the mailbox and the ``RunMember`` with the script, under the mailbox's lock.
- The machine's other processes have no round thread. In ``PeerSession.wait``, the leader chooses
  each next ``Duty`` and broadcasts it, and all processes carry it out.
"""

import atexit
import logging
import math
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum, auto
from functools import partial
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist

from offbeat.core import clock, system
from offbeat.core.errors import FINAL_CODES, ComputeError
from offbeat.core.tensors import is_tensor
from offbeat.runtime.allreduce.quorum.healing import OpenRequest
from offbeat.runtime.allreduce.quorum.snapshots import Snapshot, SnapshotRequest
from offbeat.runtime.distributed.comm.groups import find_timeout
from offbeat.runtime.distributed.comm.status import RankStatus
from offbeat.runtime.distributed.model.parameters import copy_to_tensor
from offbeat.runtime.distributed.peers.disk.attempts import ATTEMPT, INTERRUPTED, Attempt, read_line
from offbeat.runtime.distributed.peers.disk.machine_files import CopyFailed, pack_state
from offbeat.runtime.distributed.peers.fleet.driven import find_emulation
from offbeat.runtime.distributed.peers.fleet.emulated_costs import count_updates
from offbeat.runtime.distributed.peers.island import MachineProcesses
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.peers.script.duties import (
    Action,
    ApplyRound,
    Duty,
    EndWait,
    LoadSnapshot,
    ServePeers,
    SkipStage,
    Unshared,
)
from offbeat.runtime.distributed.peers.script.joining import Start, connect_machine, join_lines
from offbeat.runtime.distributed.peers.script.machine_state import MachineState
from offbeat.runtime.distributed.peers.script.skipped_saves import skip_saves_of
from offbeat.runtime.distributed.peers.thread.applied_rounds import AppliedRound, dump_round
from offbeat.runtime.distributed.peers.thread.exchange import PeerExchange
from offbeat.runtime.distributed.peers.thread.ledger import NEVER
from offbeat.runtime.distributed.peers.thread.member import (
    HandoverLabel,
    RunMember,
    ScriptRequests,
)
from offbeat.runtime.distributed.peers.thread.stages import StageInfo, StageIsOver, history
from offbeat.runtime.distributed.reporting.journal import Blocked, journal
from offbeat.runtime.distributed.rounds.contract import RoundMethod
from offbeat.runtime.distributed.rounds.gradient_updates import GradientDetail
from offbeat.runtime.distributed.rounds.mailbox import (
    Handover,
    RoundMailbox,
    choose_queue_limit,
)
from offbeat.runtime.distributed.rounds.server_updates import ServerDetail
from offbeat.runtime.distributed.rounds.thread import RoundThread
from offbeat.runtime.distributed.rounds.updates import Updates
from offbeat.runtime.distributed.state.context import ReplicaContext
from offbeat.runtime.distributed.state.mappings import map_file
from offbeat.runtime.distributed.state.script_setup import list_shared_settings
from offbeat.runtime.distributed.state.state_codec import decode_state
from offbeat.runtime.emulation.turns import EmulatedCondition

log = logging.getLogger("offbeat")


PAUSE_S = 0.1  # a waiting process checks for signals at this interval
LEAVE_S = 10.0  # this long after SIGTERM, a machine leaves even if its last update is unsent
MAX_REASON = 300  # characters
RESTARTS_AS_MAIN = (
    "%s has taken over optimizer.is_main, which was false there before the loop. Its script now "
    "restarts with is_main true, so that it runs that set-up too."
)


class Phase(Enum):
    """Where a machine is in one stage of the run. It never returns to an earlier phase."""

    NEW = auto()  # the optimiser exists, and the machine has not connected
    JOINING = auto()  # it has connected, and waits for the others or for their model
    TRAINING = auto()  # the script is in its loop
    FINISHING = auto()  # the loop has ended, and the machine stays until the others' have too
    LEFT = auto()
    SKIPPED = auto()  # it has left because the others are in a later stage
    ABANDONED = auto()  # the optimiser was closed in the phase NEW


class PeerSession:
    """A machine's membership in one stage of the run. All its processes must make each call.

    Attributes:
        phase: Where the machine is in this stage.
        state: The machine's training state.
        compares_models: Whether an update goes with a fingerprint of the model.
        has_dealt: Whether the script has begun a step. Until then, it can move to any step.
        is_lock_step: Whether the method's steps wait for every live machine.
        terminated_s: When SIGTERM came; inf if it has not.
        waited_for: With gossip, the seconds for which the script has waited for each neighbour.
        on_leave: Functions to call if it leaves without ``finish``, with whether the run has ended.
    """

    member: RunMember
    exchange: PeerExchange
    updates: Updates

    def __init__(
        self, launch: LaunchSettings, context: ReplicaContext, method: RoundMethod
    ) -> None:
        setup, connection = context.setup, context.connection
        self.launch = launch
        self.method = method
        self._connection = connection
        self._position = context.position
        self._module = setup.parameters.module
        self.island = island = MachineProcesses(setup.parameters, connection.island_transport)
        self.state = MachineState(launch, context, island, method)
        self.script = self.state.script
        mean_bytes = island.zeros.nbytes // setup.fragments * (2 if setup.may_correct_drift else 1)
        limit = choose_queue_limit(mean_bytes, len(launch.names) if launch.emulation else 1)
        self.mailbox = RoundMailbox(limit, ended_s=clock.read_s())
        self._emulation = find_emulation(launch)
        if self._emulation is not None:
            self.mailbox.changed = EmulatedCondition(self._emulation.scheduler.script)
        self.phase = Phase.NEW
        self.compares_models = setup.keeps_copies_equal
        self.has_dealt = self.is_lock_step = False
        self.round_batches: float = launch.world_size  # of all machines, in the last step
        self._was_not_main = False  # whether ``is_main`` has been False before the start
        self.terminated_s = math.inf
        self.waited_for = connection.transport.waited_for
        self.on_leave: list[Callable[[bool], None]] = []

    @property
    def has_started(self) -> bool:
        """Whether the machine has ever connected, so that its leader has a ``member``."""
        return self.phase not in (Phase.NEW, Phase.ABANDONED)

    @property
    def is_connected(self) -> bool:
        """Whether the machine takes part in the rounds now."""
        return self.phase in (Phase.JOINING, Phase.TRAINING, Phase.FINISHING)

    @property
    def is_over(self) -> bool:
        """Whether the machine will take part in no further round."""
        return self.phase in (Phase.LEFT, Phase.SKIPPED, Phase.ABANDONED)

    @property
    def applied(self) -> AppliedRound:
        """The last round that was applied to the model."""
        return self.state.applied

    def find_is_main(self) -> bool:
        """Return ``optimizer.is_main``. Only a machine that has joined can ask the run."""
        launch = self.launch
        if not self.island.is_leader or self.phase is Phase.SKIPPED:
            return False
        if self.has_started:
            with self.mailbox.changed:
                return self.member.ledger.main == launch.index
        if os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") == "0" or len(launch.names) == 1:
            is_main = launch.index == 0
        else:  # another machine has probably taken over
            is_main = read_line(Path(launch.scratch, ATTEMPT), Attempt).restarts_as_main
        self._was_not_main |= not is_main
        return is_main

    # -- Joining ---------------------------------------------------------------------------------

    def start(self) -> None:
        """Join the run, and get its model."""
        position = self._position
        if (position.stage or 0) > history.count:  # it has loaded a checkpoint of a later stage
            history.count, history.lacks_model = position.stage or 0, False
        position.stage = history.count
        history.count += 1
        if self._emulation is not None:
            self._emulation.scheduler.start()
        start, later_ends = self.state.prepare_start()
        self.state.set_applied(self.island.share(lambda: self._connect(start)), is_start=True)
        self.phase = Phase.JOINING
        if later_ends is not None:
            self._skip_stage(later_ends)
        self.wait(lambda: self._may_begin() or None)
        if self.is_connected:
            self.state.note_join(self.island.share(lambda: self.member.ledger.is_stop_final))
            self.phase = Phase.TRAINING
        history.lacks_model = self.phase is Phase.SKIPPED

    def _may_begin(self) -> bool:
        """Return whether the machine has joined. An emulation also awaits the first copies."""
        has_joined, emulation = self.exchange.has_joined, self._emulation
        return has_joined and (emulation is None or emulation.meet_with_model())

    def _connect(self, start: Start) -> AppliedRound:
        self.mailbox.ended_s = clock.read_s()
        settings, files = join_lines(self.state.settings), self.state.files
        shared = list_shared_settings(self.script.setup)
        stage = StageInfo(
            self._position.stage or 0,
            settings,
            dict(history.ends),
            script=shared.required,
            closures=shared.closures,
        )
        self.member, self.exchange = connect_machine(
            self.launch,
            stage,
            self.island,
            self.mailbox,
            self.updates,
            start,
            lambda: files.has_own_state,
        )
        self.member.requests.was_not_main = self._was_not_main
        self.member.read_last_save = lambda: files.states.last_save
        if self._position.log is not None:
            self._position.log.run_log.list_saves = self.member.list_saves
        first_round = self.member.describe_round()
        self._thread = RoundThread(self.mailbox, self.updates, self.exchange)
        self._thread.start()
        atexit.register(self._leave_at_exit)
        return first_round

    # -- Handing over ----------------------------------------------------------------------------

    @contextmanager
    def requesting(self) -> Iterator[ScriptRequests]:
        """Yield the script's requests under the lock, and wake the round thread afterwards."""
        if not self.island.is_leader:  # nobody reads those of the other processes
            yield ScriptRequests(RankStatus(), 0.0)
            return
        with self.mailbox.changed:
            yield self.member.requests
        self.exchange.wake()

    def add_handover(
        self, handover: Handover, label: HandoverLabel, is_partial: bool = False
    ) -> int:
        """Give the thread an update, and return the rounds that the next batch has to wait for."""
        if not self.island.is_leader or self.is_over or self.script.pending is not None:
            return 0
        with self.mailbox.changed:
            self.member.hand_over(handover, label, is_partial)
            needed = self.updates.count_needed_rounds(self.mailbox)
        self.exchange.wake()
        return needed

    def flush(self) -> None:
        """Hand over all batches, also those that have had no step."""
        self.method.flush()
        self.add_handover(Handover(), HandoverLabel())

    # -- Waiting ---------------------------------------------------------------------------------

    def wait[T](
        self, decide: Callable[[], T | None], is_for_batch: bool = False, is_turn: bool = False
    ) -> T | None:
        """Apply rounds and serve peers, until ``decide`` returns a value in the leader.

        Args:
            decide: Returns None to keep waiting. Once the machine has left, the result is None.
            is_for_batch: Whether to apply rounds beyond a meeting that the script has yet to
                reach. Otherwise the model stops there, so all machines evaluate the same one.
            is_turn: Whether the script is about to take a batch or end, and so can load a state.
        """
        position = self._position
        next_meeting = position.step + 1 if position.is_in_step else position.step
        limit = NEVER if is_for_batch else next_meeting
        choose_duty = partial(self._choose_duty, decide, limit, is_turn, clock.read_s())
        while self.is_connected:
            duty = self.island.share(choose_duty)
            if isinstance(duty, ApplyRound):
                self._apply(duty)
                continue
            self.method.finish_means()
            match duty:
                case EndWait():
                    return duty.value
                case ServePeers():
                    self._serve(duty.known, duty.requests.take() or [], duty.are_earlier)
                case LoadSnapshot():
                    self._load(duty, is_turn)
                case SkipStage():
                    self._skip_stage(duty.ends)
                case Action.RESUME:
                    self.state.resume()
                case Action.SAVE:
                    self.state.save(in_background=True)
                case Action.LEAVE:
                    self.leave_for_sigterm()
        return None

    def _choose_duty[T](
        self, decide: Callable[[], T | None], limit: int, is_turn: bool, began_s: float
    ) -> Duty | EndWait[T]:
        """Return the most urgent duty. Without one, pause briefly and return ``Action.WAIT``."""
        member, mailbox, script = self.member, self.mailbox, self.script
        with mailbox.changed:
            member.requests.seen_s = now_s = clock.read_s()
            member.requests.waiting_s = math.inf
            self._connection.counts["bytes"] = self.exchange.links.bytes_sent
            if isinstance(mailbox.failure, StageIsOver):
                return SkipStage(mailbox.failure.later.ends)
            if mailbox.failure is not None:
                raise mailbox.failure
            is_in_loop = self.phase is Phase.TRAINING
            if not member.has_model:
                if (snapshot := self._fetch_snapshot()) is not None:
                    return LoadSnapshot(system.find_file_path(snapshot.data), Unshared(snapshot))
            elif script.pending and is_turn and not (is_in_loop and script.is_behind):
                return Action.RESUME  # the script has reached the step of the state that it copied
            elif mailbox.outcomes and not script.pending and self.applied.met < limit:
                return self._take_round()
            elif served := self._choose_requests(now_s, began_s):
                return self._accept_requests(served)
            elif self._is_save_due(now_s, is_turn):
                return Action.SAVE
            elif (value := decide()) is not None or member.ledger.has_ended:
                return EndWait(value)
            if now_s > self.terminated_s + LEAVE_S:
                return Action.LEAVE
            self._check_timeout(now_s - began_s)
            member.requests.waiting_s = began_s
            self._pause()
            self._connection.transport.waited_s += clock.read_s() - now_s
            journal.note(Blocked, now_s)
        return Action.WAIT

    def _check_timeout(self, waited_s: float) -> None:
        """Raise ComputeError if an unchanged script has waited for longer than DDP would."""
        if not (self.launch.kind.has_global_ranks and self.phase is Phase.TRAINING):
            return
        if waited_s > (limit_s := find_timeout(dist.group.WORLD).total_seconds()):
            raise ComputeError(
                f"{self.launch.name} has waited {limit_s:g} s for the other ranks' gradients. Let "
                "all ranks take the same steps, or raise the timeout of init_process_group()."
            )

    def _pause(self) -> None:
        """Wait for a change of the mailbox, whose lock the caller holds, or for a tick."""
        requests, pause_s = self.member.requests, clock.stretch_tick_s(PAUSE_S)
        requests.seen_s += pause_s - PAUSE_S  # a longer emulated pause must not look like a hang
        self.mailbox.changed.wait(pause_s)
        requests.seen_s = clock.read_s()

    def _take_round(self) -> ApplyRound:
        """Take the oldest round out of the mailbox. Its mean is scattered apart from the duty."""
        outcome = self.member.take_outcome()
        mean = outcome.mean
        size = 0 if mean is None else len(mean)
        if size and self.member.healer.has_backlog:  # a peer needs what the step may overwrite
            mean = copy_to_tensor(mean)
        return ApplyRound(outcome._replace(mean=None), size, Unshared(mean))

    def _apply(self, duty: ApplyRound) -> None:
        outcome, before, mean = duty.outcome, self.applied, None
        if isinstance(outcome.detail, ServerDetail) and outcome.detail.is_encoded:
            if (data := duty.mean.take()) is not None:  # the method decodes and scatters it
                mean = data if is_tensor(data) else torch.from_numpy(np.require(data, None, "W"))
        elif duty.size and outcome.version != before.version:
            is_gradient = isinstance(outcome.detail, GradientDetail)
            mean = self.island.scatter_vector(duty.mean.take(), duty.size, to_device=is_gradient)
        if outcome.version != before.version and not outcome.is_restored:
            self.round_batches = outcome.batches - before.batches or self.round_batches
            if self.island.is_leader and not self.method.applies_means_later:
                with self.mailbox.changed:
                    self.member.healer.clear_backlog()
        if (pacer := self._connection.pacer) is not None and self.phase is Phase.TRAINING:
            pacer.add_updates(count_updates(outcome, has_values=mean is not None))
        self.state.apply(outcome, mean)

    # -- Copies of the state -----------------------------------------------------------------------

    def _fetch_snapshot(self) -> Snapshot | None:
        """Ask for a peer's state, and return it once it has arrived."""
        step = self._position.step if self.has_dealt else 0  # else the script can still go back
        request = SnapshotRequest(0, step=step, frozen=self.script.model.frozen_digests)
        if (snapshot := self.member.take_snapshot(request)) is not None:
            return snapshot
        if self.member.ledger.has_ended:
            raise ComputeError("the run has ended before this machine had its model.")
        if self.terminated_s < math.inf:
            raise SystemExit(INTERRUPTED)  # its script has nothing to save
        self.exchange.wake()
        return None

    def _load(self, duty: LoadSnapshot, is_turn: bool) -> None:
        data = map_file(duty.path)
        self.island.gather(None)  # all processes have opened it
        duty.snapshot.take()
        self.state.load_copy(decode_state(data))
        if self.island.is_leader:
            with self.mailbox.changed:
                self.member.finish_loading(self.applied)
        if is_turn and not self.script.is_behind:
            self.script.finish_load()

    def _choose_requests(self, now_s: float, began_s: float) -> list[OpenRequest]:
        """Return the peers' requests that a single copy of the state can serve now."""
        requests = self.member.healer.list_requests()
        if not requests or self.member.is_restoring:
            return []
        if backlogs := [wanted for wanted in requests if wanted.results is not None]:
            return backlogs[:1]
        # Between two steps, the script's objects may be of either step, so avoid copying there.
        is_stuck = now_s > max(self.mailbox.ended_s, began_s) + self.launch.timeout_s
        is_outside = self.phase is not Phase.TRAINING or not self.has_dealt
        is_step_known = is_outside or self._position.is_in_step or self.script.pending is not None
        is_method_ready = self.method.can_be_copied and self.method.can_admit_peer
        if not (is_method_ready and (is_step_known or is_stuck)):
            return []
        # A peer's script cannot go back, so first reach its step, if that is possible without it.
        needs_peer = self.is_lock_step and not self.updates.has_rare_rounds
        step = NEVER if is_stuck or is_outside or needs_peer else self.script.step
        due = [wanted for wanted in requests if wanted.request.step <= step]
        return [wanted for wanted in due if wanted.request.frozen == due[0].request.frozen]

    def _accept_requests(self, served: list[OpenRequest]) -> ServePeers:
        for request in served:
            self.member.healer.snapshots.accept(request.node)
        self.exchange.wake()
        known = served[0].request.frozen if served[0].results is None else None
        are_earlier = all(peer.request.step < self._position.step for peer in served)
        return ServePeers(known, Unshared(served), are_earlier)

    def _serve(
        self, known: dict[str, bytes] | None, served: list[OpenRequest], are_earlier: bool
    ) -> None:
        """Offer the peers this machine's state, or if ``known`` is None, their missed rounds."""
        if known is None and not self.island.is_leader:
            return
        data, why = None, ""
        try:
            if known is None:
                backlog = list(map(dump_round, served[0].results or ()))
                data = pack_state(lambda: backlog, self.island, is_alone=True)
            else:
                data = self.state.pack(known, are_earlier)
        except CopyFailed as error:
            why = str(error)
        for request in served:
            with self.mailbox.changed:
                if why:
                    name = self.launch.names[request.node]
                    log.warning("%s gets no copy of the state: %s", name, why)
                    self.member.healer.refuse(request, why)
                else:
                    self.member.healer.offer(request, self.applied.position, data)
            self.exchange.wake()

    def _is_save_due(self, now_s: float, is_turn: bool) -> bool:
        is_paused = self.member.is_paused
        if self.is_lock_step and self.state.turn_step >= self._position.step:
            is_turn = False  # a resumed script would find no batch left in this step
        if not (is_turn or is_paused):
            return False
        if not self.state.files.is_save_due(now_s, is_paused):
            return False
        return self._has_sound_model() and self.state.has_unsaved_progress

    def _has_sound_model(self) -> bool:
        """Return whether the run could resume from this model. Only the leader asks."""
        has_model = self.exchange.has_joined and self.member.model_round is not None
        return has_model and self.method.can_be_copied

    # -- Leaving ---------------------------------------------------------------------------------

    def finish(self) -> None:
        """Take part without batches until all machines are done, and leave with the last model."""
        if not self.is_connected:
            return
        self.phase = Phase.FINISHING
        self.state.has_ended = True
        self.script.end_pass()
        is_final, is_terminated = self.island.find_maxima(
            self._position.is_stop_final, self.terminated_s < math.inf
        )
        with self.requesting() as requests:
            requests.is_closed = True
            requests.is_stop_final = bool(is_final) and not is_terminated
        self.wait(lambda: None, is_for_batch=True, is_turn=True)
        if not self.is_over:
            history.ends[history.count - 1] = self._position.step
            self._disconnect("the run has ended")
            if is_terminated and self.island.is_leader:  # the script may have left its loop early
                for function in self.on_leave:
                    function(False)
            self.state.has_stopped = self.island.share(lambda: self.member.ledger.is_stop_final)
            self.state.save_last(self._has_sound_model, is_alone=False)
            self.state.note_attempt(has_ended=True)
        self._position.stage = history.count

    def _skip_stage(self, ends: dict[int, int]) -> None:
        history.ends |= ends
        history.lacks_model = True
        self._disconnect("the others are in a later stage")
        self.phase = Phase.SKIPPED
        skip_saves_of(self._module)
        log.warning(
            "the other machines are in a later stage, so this one passes through this stage "
            "without batches. Its model is not the run's until the next DistributedOptimizer has "
            "joined them."
        )

    def _disconnect(self, why: str, has_crashed: bool = False) -> None:
        if self.island.is_leader:
            atexit.unregister(self._leave_at_exit)
            self.exchange.leave(why, has_crashed)
            if self._emulation is not None:
                self._emulation.scheduler.wait_for_round_thread()
            self._thread.join()
            closes_links = self.member.ledger.has_ended and not self.launch.kind.has_global_ranks
            if self._emulation is not None and closes_links:
                self._emulation.wait_for_other_machines(self.launch.timeout_s)
        self.phase = Phase.LEFT

    def leave_for_sigterm(self) -> None:
        """Leave now, and save the state."""
        if not self.is_over:
            self._leave("it has received SIGTERM", has_crashed=False)
            self.state.save_last(self._has_sound_model, is_alone=False)

    def leave_alone(self, why: str, has_crashed: bool) -> None:
        """Leave and save without collective calls, since other processes may have exited."""
        if self.is_connected and self.island.is_leader:
            if has_crashed and self._was_not_main and self.find_is_main():
                log.warning(RESTARTS_AS_MAIN, self.launch.name)
                self.state.files.earlier.restarts_as_main = True
                self.state.note_attempt()
            self._leave(why, has_crashed)
            if has_crashed or self.state.files.keeps_state:
                self.state.save_last(self._has_sound_model, is_alone=True)
        if not self.is_over:
            self.phase = Phase.LEFT if self.has_started else Phase.ABANDONED

    def _leave(self, why: str, has_crashed: bool) -> None:
        self._disconnect(why, has_crashed)
        if self.island.is_leader:
            if not self.member.ledger.has_ended:
                self.member.add_event("left", self.launch.index, why)
            for function in self.on_leave:
                function(self.member.ledger.has_ended)

    def _leave_at_exit(self) -> None:
        """Stay in the rounds after a script ends without ``close``, to keep the quorum."""
        member, mailbox, error = self.member, self.mailbox, getattr(sys, "last_value", None)
        if error is None and not self._position.is_in_step:
            self.state.has_ended = True
            self.add_handover(Handover(), HandoverLabel())
            end_s = clock.read_s() + self.launch.hang_timeout_s
            with mailbox.changed:
                member.requests.is_closed = member.requests.has_exited = True
                member.requests.waiting_s = clock.read_s()
                self.exchange.wake()
                while not (member.ledger.has_ended or mailbox.failure):
                    member.requests.seen_s = clock.read_s()
                    if member.requests.seen_s > min(end_s, self.terminated_s):
                        break
                    mailbox.outcomes.clear()
                    self._pause()
        why = "its script has ended" if error is None else f"its script has failed: {error!r}"
        is_final = getattr(error, "exit_code", None) in FINAL_CODES or self.terminated_s < math.inf
        self.leave_alone(why[:MAX_REASON], has_crashed=error is not None and not is_final)
