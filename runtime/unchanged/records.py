"""The records of an unchanged script under ``offbeat launch``, from its start to its exit.

A script may print an evaluation before its first step, or after it has destroyed its process group.
So these records belong to the process, and each training lends them its status.
"""

from collections.abc import Callable, Mapping, Sequence
from copy import copy
from pathlib import Path
from typing import Any

from torch import Tensor

from offbeat.runtime.distributed.comm.status import RankStatus
from offbeat.runtime.distributed.peers.group.process_group import LinkGroup
from offbeat.runtime.distributed.peers.group.timing import list_collectives
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.reporting.journal import Summarized, journal
from offbeat.runtime.distributed.reporting.progress import Progress, ProgressWriter
from offbeat.runtime.distributed.reporting.run_log import RunLog
from offbeat.runtime.unchanged.batch_losses import BatchLosses


class ScriptRecords:
    """Writes to the journal of a fleet's driver, or else to the machine's run folder.

    Attributes:
        has_own_model: Whether the modules hold this rank's own model, and not the run's.
        details: What the run's summary says of the script.
    """

    def __init__(self, launch: LaunchSettings | None) -> None:
        self._launch = launch
        self._status = RankStatus()
        self._read_others: Callable[[], Progress] = lambda: Progress(0, {})
        self._writer: ProgressWriter | None = None
        self._batch_losses = BatchLosses(LinkGroup.recent_values)
        self.has_own_model = False
        self.details = {"is_own_model": False, "resize_obstacle": "", "needs_ddp": ""}

    def follow(
        self, status: RankStatus, settings: Mapping[str, Any], read_all: Callable[[], Progress]
    ) -> None:
        """Record a new training, with this rank's ``status`` and the ``Setup.settings``."""
        status.evaluations, status.run_step = self._status.evaluations, self._status.run_step
        self._status, self._read_others, launch = status, read_all, self._launch
        if launch is None or launch.has_driver or launch.process_index or self._writer:
            return
        if launch.folder or launch.metrics:
            folder = Path(launch.folder) if launch.folder else None
            run_log = RunLog(folder, settings, launch.names, metrics=launch.metrics)
            self._writer = ProgressWriter(run_log, self._read_progress)
            self._writer.stay_open_at_exit()
            if status.evaluations:
                self._writer.note_evaluation(status.run_step)

    def forget_training(self) -> None:
        """Release the last training, before the next one begins."""
        self._read_others = lambda: Progress(0, {})

    def _read_progress(self) -> Progress:
        assert self._launch is not None
        _, statuses, events = self._read_others()
        step = self._status.run_step
        return Progress(step, {**statuses, self._launch.name: copy(self._status)}, events)

    def note_first_step(self, settings: Mapping[str, Any]) -> None:
        """Add to experiment.toml in a machine's run folder."""
        if self._writer is not None:
            self._writer.run_log.note_first_step(settings)

    def note_backward(self, roots: Sequence[Tensor]) -> None:
        """Note the losses of a training batch."""
        if self._launch is not None and self._launch.metric:
            self._batch_losses.add_backward(roots, self._status.run_step)

    def add_evaluation(self, name: str, value: float) -> None:
        """Record a printed value. It replaces an earlier one of the same step, a running mean."""
        status, step = self._status, self._status.run_step
        kept = [one for one in status.evaluations if one[1] != name]
        status.evaluations = [*kept, (step, name, value, 1)]
        self.details["is_own_model"] = self.has_own_model
        self._batch_losses.add_value(name, value)
        journal.note_status(status)
        if self._writer is not None:
            self._writer.note_evaluation(step)

    def close(self, is_finished: bool, losses: Mapping[str, object]) -> None:
        """Complete the records, with the summary's keys on ``losses``."""
        details = {**self.details, "collectives": list_collectives(), **losses}
        details["batch_losses"] = self._batch_losses.names
        journal.note(Summarized, details)
        if self._writer is not None:
            self._writer.run_log.details = details
            self._writer.close(is_finished)
