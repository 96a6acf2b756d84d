"""Records a machine's batches for ``calibrate --hosts``, or its steps for ``advise --hosts``.

The earlier half of the shares is the warm-up. So the longer a script compiles or fills its caches,
the longer it runs. The script is then ended without its exit handlers, which might save a model.
"""

import json
import os
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import NoReturn

import msgspec
import psutil
import torch

from offbeat.runtime.distributed.batch_timer import BatchTimer, ShareTime, UnchangedTimer
from offbeat.runtime.distributed.comm.status import RankStatus
from offbeat.runtime.distributed.comm.transport import wait_for_stream
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.reporting.journal import journal
from offbeat.runtime.distributed.settings import Setup

TIMING_FILE = "timing.jsonl"  # in the machine's run folder
READY, DONE = "ready", "done"  # suffixes of files beside that folder, which its neighbours see
ENDED_CODE = 75  # the exit code of a script that offbeat has ended
MIN_TIMED_SHARES = 5
MAX_TIMED_SHARES = 2000
POLL_S = 0.02


class ModelOpened(msgspec.Struct, tag=True):
    """The shares that follow train a model with so many trainable and frozen parameters."""

    parameters: int
    device: str
    frozen: int = 0


class ShareTimed(msgspec.Struct, tag=True):
    """The script has finished a share."""

    share: ShareTime


class ScriptEnded(msgspec.Struct, tag=True):
    """The script was ended before it had been timed in full."""

    reason: str


class StepEnded(msgspec.Struct, tag=True):
    """In a race, the run has reached a ``step``, and this machine has taken so many ``batches``."""

    step: int
    batches: int
    time_s: float


TimingEntry = ModelOpened | ShareTimed | ScriptEnded | StepEnded


def write_entry(launch: LaunchSettings, entry: TimingEntry) -> None:
    """Add an entry to the machine's file."""
    line = json.dumps(msgspec.to_builtins(entry))  # unlike msgspec, it takes any file's name
    with Path(launch.folder, TIMING_FILE).open("ab", buffering=0) as file:
        file.write(f"{line}\n".encode())


def read_entries(folder: Path) -> list[TimingEntry]:
    """Return the entries in a machine's run folder. A kill may have cut off the last one."""
    path = folder / TIMING_FILE
    lines = path.read_bytes().split(b"\n")[:-1] if path.exists() else []
    return [msgspec.convert(json.loads(line), TimingEntry) for line in lines]


def get_marker(launch: LaunchSettings, name: str, stage: str) -> Path:
    """Return the file that exists once the machine ``name`` of this host has reached a stage."""
    return Path(launch.folder).with_name(f"{name}.{stage}")


def kill_descendants() -> None:
    """Kill the processes that this one has started, and theirs."""
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            child.kill()


def end_script() -> NoReturn:
    """End this process at once, so that no handler or ``finally`` block of the script runs."""
    try:
        kill_descendants()
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(ENDED_CODE)


def end_early(launch: LaunchSettings, reason: str, script_pid: int | None = None) -> NoReturn:
    """End a script that cannot be timed, also from a loader's worker or a process that saves."""
    write_entry(launch, ScriptEnded(reason))
    if script_pid not in (None, os.getpid()):
        psutil.Process(script_pid).kill()
    end_script()


class ShareRecorder:
    """Writes the shares of all the script's ``DistributedOptimizer`` objects.

    The machines of a host begin together, and each goes on until all are timed. An unchanged
    script needs all machines, so it goes on until the command stops them.
    """

    def __init__(self) -> None:
        self._model: ModelOpened | None = None
        self._times_s: list[float] = []
        self._is_done = False

    def prepare_share(self, launch: LaunchSettings, model: ModelOpened) -> None:
        """Wait for the neighbours before the first share, and begin again for another model."""
        if self._model is None:
            get_marker(launch, launch.name, READY).touch()
            while not _have_neighbours_reached(launch, READY):
                time.sleep(POLL_S)
        if model != self._model and not self._is_done:
            self._model, self._times_s = model, []
            write_entry(launch, model)

    def add_share(self, launch: LaunchSettings, share: ShareTime) -> None:
        """Record a share, and end the script if no further one is needed."""
        assert launch.timing is not None
        if not self._is_done:
            write_entry(launch, ShareTimed(share))
            self._times_s.append(share.seconds)
            timed_s = self._times_s[(len(self._times_s) + 1) // 2 :]
            is_long = sum(timed_s) >= launch.timing.seconds or len(timed_s) >= MAX_TIMED_SHARES
            if is_long and len(timed_s) >= MIN_TIMED_SHARES:
                self._is_done = True
                get_marker(launch, launch.name, DONE).touch()
        if (
            self._is_done
            and not launch.kind.has_global_ranks
            and _have_neighbours_reached(launch, DONE)
        ):
            end_script()


def _have_neighbours_reached(launch: LaunchSettings, stage: str) -> bool:
    assert launch.timing is not None
    return all(get_marker(launch, name, stage).exists() for name in launch.timing.neighbours)


@cache
def _get_recorder() -> ShareRecorder:
    return ShareRecorder()


def make_timer(
    launch: LaunchSettings, setup: Setup, read_collective_s: Callable[[], float]
) -> BatchTimer | None:
    """Return the timer of a machine's first process, and None for its others."""
    if launch.process_index:
        return None
    device, recorder = setup.parameters.device, _get_recorder()
    trainable = sum(p.numel() for p in setup.parameters.trainable.values())
    frozen = sum(p.numel() for p in setup.parameters.module.parameters() if not p.requires_grad)
    model = ModelOpened(trainable, device.type, frozen)

    def wait_for_device() -> None:
        if device.type == "mps":  # it has no streams
            torch.mps.synchronize()
        wait_for_stream(device)

    before_share = partial(recorder.prepare_share, launch, model)
    after_share = partial(recorder.add_share, launch)
    if launch.kind.draws_own_batches:
        return UnchangedTimer(before_share, after_share, wait_for_device, read_collective_s)
    return BatchTimer(before_share, after_share, wait_for_device)


def select_timed_steps(ends: Sequence[StepEnded]) -> Sequence[StepEnded]:
    """Return the later half, which begins with the end of the warm-up's last step."""
    return ends[max(len(ends) - 1, 0) // 2 :]


class StepRecorder:
    """Writes when the steps of a race end. The script goes on until the command stops it."""

    def __init__(self, launch: LaunchSettings) -> None:
        self._launch = launch
        self._ends: list[StepEnded] = []
        self._is_done = False

    def note_status(self, status: RankStatus) -> None:
        """Record a status that has a new step, and mark the machine once it has enough."""
        launch, timing = self._launch, self._launch.timing
        assert timing is not None
        is_new = not self._ends or status.run_step > self._ends[-1].step
        if self._is_done or not (status.steps and is_new):
            return
        self._ends.append(StepEnded(status.run_step, status.batches, time.perf_counter()))
        write_entry(launch, self._ends[-1])
        first, last = select_timed_steps(self._ends)[0], self._ends[-1]
        steps = last.step - first.step
        is_long = last.time_s - first.time_s >= timing.seconds or steps >= MAX_TIMED_SHARES
        if is_long and steps >= timing.race_steps:
            self._is_done = True
            get_marker(launch, launch.name, DONE).touch()


def record_race(launch: LaunchSettings) -> None:
    """Have a machine's first process record its steps, if it is in a race."""
    if not (launch.is_calibrated or launch.process_index):
        journal.on_status = StepRecorder(launch).note_status
