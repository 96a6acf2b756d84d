"""A machine's whole training state: the script's objects and the method's own vectors.

Unless a method says otherwise, all processes of the machine must call it.
"""

import logging
import secrets
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.peers.disk.attempts import Attempt, encode_line, read_line
from offbeat.runtime.distributed.peers.disk.machine_files import (
    NEW_RUN_ADVICE,
    MachineFiles,
    check_same_settings,
    pack_state,
)
from offbeat.runtime.distributed.peers.disk.state_files import STOPPED
from offbeat.runtime.distributed.peers.island import MachineProcesses
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.peers.script.joining import SAVED, Start, describe_stage
from offbeat.runtime.distributed.peers.thread.applied_rounds import (
    AppliedRound,
    dump_round,
    load_round,
)
from offbeat.runtime.distributed.peers.thread.stages import history
from offbeat.runtime.distributed.reporting.run_log import TUNABLE_OPTIONS
from offbeat.runtime.distributed.rounds.contract import RoundMethod
from offbeat.runtime.distributed.state.changed_settings import ChangedSettings
from offbeat.runtime.distributed.state.context import ReplicaContext
from offbeat.runtime.distributed.state.model_state import BufferBackup
from offbeat.runtime.distributed.state.script_setup import (
    describe_changes,
    find_changes,
    show_value,
)
from offbeat.runtime.distributed.state.script_state import ScriptState
from offbeat.runtime.distributed.state.state_codec import StateLayout
from offbeat.runtime.formats.method_names import parse_algorithm

log = logging.getLogger("offbeat")

BACKUP_ROUNDS = 100  # between two backups of the buffers
EARLY_BATCHES = 2  # within these first batches, a state that cannot be copied is an error


class MachineState:
    """Applies rounds to a machine's training state, and copies, saves and loads that state.

    Attributes:
        script: The model, the optimisers and the registered objects.
        applied: The last round that was applied to the model.
        turn_step: The last step of the run in which the model has had a batch.
        is_in_batch: Whether the script is in that batch.
        unfinished_step: A step that the script has left before its gradient had a mean; else -1.
        batches: The number of batches that this process has finished.
        has_loaded: Whether a peer's or a saved state has replaced that of the script.
        has_checkpoint: Whether the script had loaded a checkpoint of its own before that.
        has_ended: Whether the script has left its loop for good, and without an error.
        has_stopped: Whether that is after a stop which finishes the run.
        settings: The stage's settings. ``prepare_start`` sets them, and also ``files``.
    """

    applied: AppliedRound
    settings: dict[str, str]
    files: MachineFiles
    _own_frozen: Mapping[str, bytes]  # the digests of the frozen parameters that the script has set
    _first_frozen: Mapping[str, bytes]  # and of those with which the run has begun

    def __init__(
        self,
        launch: LaunchSettings,
        context: ReplicaContext,
        island: MachineProcesses,
        method: RoundMethod,
    ) -> None:
        setup = context.setup
        self._launch = launch
        self._setup = setup
        self._island = island
        self._optimizers = context.optimizers
        self._position = context.position
        self._method = method
        self.script = ScriptState(setup.parameters, context.optimizers, context.position)
        self._buffers = BufferBackup(setup.parameters)
        self.turn_step = self.unfinished_step = -1
        self.batches = 0
        self.is_in_batch = self.has_loaded = self.has_checkpoint = self.has_ended = False
        self.has_stopped = self._was_stopped = self._is_reopened = False
        self._sends_last_step = False
        self._is_changing = False  # stays True if a change fails halfway
        self._saved_mark = 0.0, 0, False  # ``_mark_progress`` of the saved state

    # -- The start -------------------------------------------------------------------------------

    def prepare_start(self) -> tuple[Start, dict[int, int] | None]:
        """Load the saved state if it is ahead of the script's, and describe the result.

        If the saved state is of a later stage, also return the steps at which earlier ones ended.
        """
        position, launch, script = self._position, self._launch, self.script
        self.settings = describe_stage(self._setup, position)
        self.files = files = MachineFiles(launch, self._island, len(self._island.zeros))
        if launch.continues and not files.keeps_state:
            raise ConfigError(
                "--continue needs the saved state, but this machine keeps none. Pass the --out of "
                "the earlier launch, and leave out --save-every-s 0."
            )
        self.turn_step = position.step - 1
        self._method.load_shared(None)
        script.start()
        self._first_frozen = self._own_frozen = script.model.update_frozen_digests()
        saved, stage = files.read_state(), position.stage or 0
        later_ends = saved["ends"] if saved and saved["stage"] > stage else None
        if saved and saved["stage"] == stage:
            self._load_saved(saved)
        if launch.continues and files.is_new_launch and self._island.is_leader:
            self._report_continue(saved, stage)
        lost = None if self.has_loaded else self._find_lost_run(later_ends is not None)
        self._buffers.update()
        files.earlier.save_failure, files.earlier.restarts_as_main = "", False
        self.note_attempt()
        place = script.pending["of step"]["position"] if script.pending else position.state()
        digest = secrets.token_bytes(16)
        if launch.kind.has_global_ranks:  # DDP has given all the weights of rank 0
            digest = bytes(16)
        elif len(launch.names) > 1 and lost is None:  # machines with equal states need no copy
            state = self._read_comparable(script.model.frozen_digests)
            compared = state, script.setup["functions"], self._was_stopped
            digest = StateLayout(compared).compute_digest()
        start = Start(
            script.step,
            place,
            digest,
            is_saved=self.has_loaded,
            lost=lost,
            is_stopped=self._was_stopped,
            is_reopened=self._is_reopened,
        )
        return start, later_ends

    def _load_saved(self, saved: dict[str, Any]) -> None:
        path, step = self.files.states.path, saved["of step"]["step"]
        check_same_settings(path, saved["settings"], {key: self.settings[key] for key in SAVED})
        self.files.has_own_state = True
        if step <= self._position.step and self._has_resumed_itself and not history.lacks_model:
            return
        saved["of step"]["is from disk"] = True
        has_checkpoint = self._position.is_resumed and self._position.step > 0
        try:
            settings = self.script.compare_with(saved)
            settings.apply()
            self.load(saved)
            self._method.load_own(saved.get("own", {}))
        except ConfigError as error:
            raise ConfigError(f"{path} cannot be continued: {error} {NEW_RUN_ADVICE}") from error
        old, new = (
            dict.fromkeys(TUNABLE_OPTIONS, "its default") | parse_algorithm(source["algorithm"])[1]
            for source in (saved["settings"], self.settings)
        )
        settings.changes += find_changes("the method", old, new)
        stop = self._island.share(lambda: read_line(path / STOPPED, list[int]))
        is_at_stop = stop == [saved["stage"], step + saved["of step"]["is repeated"]]
        if is_at_stop and self._launch.continues:
            # The flag does not undo a stop of this same launch, after which the script has failed.
            own_stop = Path(self._launch.scratch, STOPPED)
            self._is_reopened = stop != self._island.share(lambda: read_line(own_stop, list[int]))
        if is_at_stop and not (settings.changes or has_checkpoint or self._is_reopened):
            self._was_stopped, saved["turn"], self.turn_step = True, step, step
            saved["of step"] |= {"is in step": True, "is repeated": True}
        self._saved_mark = self._mark_progress()
        if self._island.is_leader:
            self._report_load(saved, settings)

    def _report_load(self, saved: dict[str, Any], settings: ChangedSettings) -> None:
        path, step = self.files.states.path, saved["of step"]["step"]
        text = f"{self._launch.name} has loaded its state of step {step} from {path}."
        advice = " To begin at step 0 or from an older checkpoint, pass another --run or --out."
        log.warning("%s%s", text, advice if self.files.keeps_state else "")
        if settings.changes:
            rate = saved["of step"]["groups"][0].get("lr")
            now = "" if rate is None else f" The rate is now {show_value(float(rate))}."
            text = "from step %d on, the script changes %s.%s"
            log.warning(text, step, describe_changes(settings.changes), now)
        if settings.unclear:
            log.warning(
                "the script would change %s, but that may be the run's progress, so the saved "
                "state counts. To change it, set it in the loop, or pass another --run.",
                describe_changes(settings.unclear),
            )
        if self._was_stopped:
            log.warning(
                "the run was finished by request_stop(), and takes no further step. To train on, "
                "add --continue to offbeat launch. For a pause, call request_stop(resumable=True)."
            )

    def _report_continue(self, saved: dict[str, Any] | None, stage: int) -> None:
        if self._is_reopened:
            log.warning("--continue: request_stop() had finished the run, which now trains on.")
        elif saved is None and not stage:
            log.warning(
                "--continue: %s has no saved state, so this machine copies another's or begins at "
                "step 0. If that is not intended, pass the --out and --run of the earlier launch.",
                self.files.states.path,
            )
        elif self.has_loaded:
            log.warning(
                "--continue changes nothing, since request_stop() has not finished this run. If "
                "it has reached its last step, raise the number of steps in the script."
            )

    def note_join(self, is_finished: bool) -> None:
        """After joining, record whether the state that the machines chose is a finished run."""
        was_stopped = self._was_stopped
        self._was_stopped = was_stopped and is_finished
        if not self._island.is_leader or was_stopped == is_finished:
            return
        if was_stopped:
            log.warning("another machine continues the run, so this one trains on too.")
        elif self._launch.continues:
            log.warning(
                "--continue came too late, or this machine lacks the run's last state: the others "
                "have finished the run. Start all machines with --continue."
            )

    @property
    def _has_resumed_itself(self) -> bool:
        """Whether the script has loaded a checkpoint, or has come from an earlier stage."""
        optimizers = self._optimizers.in_use.values()
        has_moments = any(getattr(optimizer, "state", None) for optimizer in optimizers)
        return bool(self._position.step or has_moments)

    def _find_lost_run(self, is_in_later_stage: bool) -> Attempt | None:
        """Return the run's last known progress if this machine has lost its model; else None."""
        earlier, stage = self.files.earlier, self._position.stage or 0
        is_fresh = not self._has_resumed_itself
        if is_fresh and earlier.batches and earlier.stage >= stage:
            return earlier
        if is_fresh and self.files.has_lost_state:
            return Attempt(batches=1)
        return Attempt() if history.lacks_model or is_in_later_stage else None

    # -- Rounds and batches ------------------------------------------------------------------------

    @contextmanager
    def _changing(self) -> Iterator[None]:
        self._is_changing = True
        yield
        self._is_changing = False

    def set_applied(self, outcome: AppliedRound, is_start: bool = False) -> None:
        """Record the last round that was applied to the model."""
        self.applied = outcome._replace(mean=None, detail=None)
        place, size = outcome.position, self._launch.world_size
        self._position.history = place.run, place.progress, outcome.batches, size
        if is_start and not self.has_loaded:
            self._saved_mark = outcome.batches, self._position.step, False

    def apply(self, outcome: AppliedRound, mean: Tensor | None) -> None:
        """Apply a round, with this process's part of its ``mean``."""
        with self._changing(), self.script.applying_round():
            if outcome.is_restored:
                self._method.load_shared(self._method.read_shared())
                self.script.reset_bad_moments()
                self.turn_step -= self.is_in_batch
            elif outcome.version != self.applied.version:
                self._method.apply_mean(mean, outcome.detail)
        if outcome.is_left_out or outcome.is_restored:
            self._buffers.restore()
        elif outcome.position.rounds % BACKUP_ROUNDS == 1:
            self._buffers.update()
        self.set_applied(outcome)

    def undo_bad_batch(self) -> None:
        """Repair the buffers and the optimisers' states after values that were not finite."""
        self._buffers.restore()
        self.script.reset_bad_moments()

    def finish_batch(self) -> None:
        """Count a finished batch, and occasionally check that the state can be copied.

        Raises:
            ConfigError: The state cannot be copied, and the run has only just begun.
        """
        self.batches += 1
        self.files.note_batches(())
        self.note_attempt(has_batch=True)
        is_due = self.batches.bit_count() <= 1  # after batches 1, 2, 4, 8, ...
        if not is_due or len(self._launch.names) == 1 or not self._launch.kind.keeps_state:
            return
        try:
            self.script.check_encodable()
        except Exception as error:  # in the script's state_dict() too
            has_just_begun = self.batches <= EARLY_BATCHES and not self.has_loaded
            if isinstance(error, ConfigError) and has_just_begun:
                raise
            log.warning("a machine that returns could not copy the state: %s", error)

    def note_attempt(self, has_batch: bool = False, has_ended: bool = False) -> None:
        """Write the script's progress for the supervisor. This call is not collective."""
        attempt = self.files.earlier
        if has_batch:
            attempt.own_batches += 1
            attempt.stage, attempt.step = self._position.stage or 0, self._position.step
            attempt.run, attempt.batches = self.applied.position.run, int(self.applied.batches)
        attempt.has_ended = has_ended
        attempt.is_paused = has_ended and self._position.should_stop and not self.has_stopped
        self.files.note_attempt(attempt)

    # -- Copies ----------------------------------------------------------------------------------

    @property
    def _repeats_step(self) -> bool:
        """Whether a script that loads a copy has to repeat the code after the last step."""
        if not self.script.can_repeat_step:
            return False
        is_unfinished = self.unfinished_step == self._position.step - 1
        is_at_stop = self.has_stopped or (self._was_stopped and self.has_ended)
        is_at_stop |= self._sends_last_step
        return is_unfinished or is_at_stop or self.script.is_pass_incomplete(self.has_ended)

    def _mark_progress(self) -> tuple[float, int, bool]:
        repeats = self._repeats_step
        return self.applied.batches, self.script.step - repeats, repeats or self.script.repeats_step

    def _read_comparable(self, known: Mapping[str, bytes]) -> dict[str, Any]:
        """Return the state, without what differs between machines that have the same model."""
        script = self.script
        shared = self._method.read_shared()  # its collectives come before the script's own code
        # In a batch, it is copied only before the batch has changed the model.
        turn = script.pending["turn"] if script.pending else self.turn_step - self.is_in_batch
        method = {"method": shared, "keys": sorted(self._method.state_keys), "turn": turn}
        return script.read(self._repeats_step, known) | method

    def _read(self, known: Mapping[str, bytes] | None) -> dict[str, Any]:
        """Return the state without the ``known`` frozen parameters; with None, without any."""
        digests = self.script.model.update_frozen_digests()
        return self._read_comparable(digests if known is None else known) | {
            "round": dump_round(self.applied),
            "stage": history.count - 1,
            "ends": history.ends,
            "settings": self.settings,
            "setup": self.script.setup,
            "first frozen": dict(self._first_frozen),
            "loop": self.script.history.read(),
        }

    def pack(self, known: Mapping[str, bytes], is_earlier: bool) -> NDArray[np.uint8] | None:
        """Serialise the state for a peer that already has the ``known`` frozen parameters.

        After a stop, a peer whose script ``is_earlier`` repeats the last step. If it began at the
        next one, it would run one more pass of its loop before it could see the stop.
        """
        self._sends_last_step = is_earlier and self._position.should_stop
        try:
            with self._setup.parameters.unmerging_adapters():
                return pack_state(lambda: self._read(known), self._island)
        finally:
            self._sends_last_step = False

    def load_copy(self, state: dict[str, Any]) -> None:
        """Load a peer's state, and name the settings of this script that it replaces."""
        settings = self.script.compare_with(state)
        # A copy does not replace a closure, and the links have already warned of those.
        changes = [change for change in settings.changes if not settings.is_from_closure(change)]
        if changes and self._island.is_leader:
            log.warning(
                "%s has another script than the run: it changes %s. It continues from the run's "
                "state. To change a setting, stop all machines, and change it on each.",
                self._launch.name,
                describe_changes(changes),
            )
        self.load(state)

    def load(self, state: dict[str, Any]) -> None:
        """Load a peer's or a saved state. It is pending until the script reaches its step."""
        self.has_checkpoint |= self._position.is_resumed and not self.has_loaded
        self._report_replaced_frozen(state)
        self._load_model(state)
        self.has_loaded = True
        self._buffers.update()
        self.set_applied(load_round(state["round"]))

    def _report_replaced_frozen(self, state: dict[str, Any]) -> None:
        """Warn if the script's frozen weights match neither the run's first nor latest ones."""
        latest = state["model"]["digests"]
        self._first_frozen = first = state.get("first frozen", latest)
        own = self._own_frozen
        names = [
            name
            for name in own
            if own[name] not in (first.get(name, own[name]), latest.get(name, own[name]))
        ]
        if names and not (self.has_loaded or self._island.rank):
            log.warning(
                'model: the script has set other values than the run\'s for the frozen "%s"%s, as '
                "when it loads another base model. The run's values replace them. To train with "
                "the script's, begin a new run in another --out.",
                names[0],
                f" and {len(names) - 1} more" if len(names) > 1 else "",
            )

    def _load_model(self, state: dict[str, Any]) -> None:
        with self._changing(), self._setup.parameters.unmerging_adapters():
            self.script.load(state)
            self._method.load_shared(state["method"])
        self._optimizers.is_stepping = False
        self.turn_step = state["turn"]

    def resume(self) -> None:
        """Reload the pending state at its step, since the script may have changed it since."""
        assert self.script.pending is not None
        self._load_model(self.script.pending)
        self.script.finish_load()

    # -- Saving ----------------------------------------------------------------------------------

    @property
    def is_intact(self) -> bool:
        """Whether no change of the state has failed halfway. This call is not collective."""
        is_damaged = bool(self._setup.parameters.damage)
        return not (self._is_changing or self._optimizers.is_stepping or is_damaged)

    @property
    def has_unsaved_progress(self) -> bool:
        """Whether the state is intact and newer than the last save. This is not collective."""
        mark = self._mark_progress()
        return self.is_intact and self.applied.batches > 0 and mark > self._saved_mark

    def save(self, in_background: bool, is_alone: bool = False) -> None:
        """Save the state, or warn. With ``is_alone``, only the first process calls this."""
        self._saved_mark = self._mark_progress()
        states, frozen = self.files.states, self._setup.parameters.frozen
        if obstacle := self._find_obstacle(is_alone):
            states.wait()
            states.report_failure(obstacle)
            return
        find_digests = self.script.model.update_frozen_digests

        def read() -> dict[str, Any]:
            own, state = self._method.read_own(), self._read(None)
            point = [state["stage"], state["of step"]["step"], self.applied.batches]
            return state | {"own": own, "point": point}

        with self._setup.parameters.unmerging_adapters():
            self.files.save(read, frozen, find_digests, in_background, is_alone)
        self.files.has_own_state = states.is_writing or states.last_save is not None
        self.write_loader_positions(is_with_state=True)

    def _find_obstacle(self, is_alone: bool) -> str:
        """Return why the model cannot be saved now; "" if it can."""
        if is_alone and self._island.is_sharded:
            return "the model is sharded, and the script has ended without optimizer.close()"
        is_model = (self._position.is_in_step and not is_alone) or self._method.restore_model()
        if self.has_ended or (is_model if is_alone else all(self._island.gather(is_model))):
            return ""
        return "the script has swapped in other weights"

    def save_last(self, is_sound: Callable[[], bool], is_alone: bool) -> None:
        """Save after the machine has left, and tell the supervisor if that fails."""
        files = self.files
        if not self._launch.kind.keeps_state:  # it restarts from the script's own checkpoints
            return
        if (damage := self._setup.parameters.damage) and files.keeps_state:
            log.warning("%s This machine does not save such a model as its state.", damage)

        def is_due() -> bool:
            # Without a run folder, only a crash is a reason to save.
            is_wanted = (is_alone or files.keeps_state) and self.is_intact and is_sound()
            if is_wanted and self.has_unsaved_progress:
                return True
            files.states.wait()
            return is_wanted and bool(files.states.failure)

        def tell_supervisor(failure: str) -> None:
            files.earlier.save_failure = failure if files.keeps_state else ""
            files.note_attempt(files.earlier)

        shortage = files.earlier.save_failure  # if that has ended the script
        tell_supervisor(f"{files.states.path}: the script was killed during its last save.")
        if is_due() if is_alone else self._island.share(is_due):
            self.save(in_background=False, is_alone=is_alone)
        tell_supervisor(shortage or files.states.failure)
        if self.has_stopped and self._island.is_leader:
            files.notes.write(STOPPED, encode_line([history.count - 1, self._position.step]))
        files.notes.flush()

    def write_loader_positions(self, is_with_state: bool = False) -> None:
        """Save the positions of this process's loaders. This call is not collective."""
        is_batch_lost = self.unfinished_step == self._position.step - 1 and self._repeats_step
        if is_batch_lost:
            self.files.loaders.write_skipped()
        elif self.script.pending is None:
            place = self.applied.position.run, self._position.step - self._repeats_step
            self.files.loaders.write(self._position.feeds, *place, is_with_state)
