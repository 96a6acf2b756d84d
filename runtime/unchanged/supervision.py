"""What ``offbeat launch`` adds to an unchanged script, so that a failure loses none of its work."""

import os
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import nn
from torch.optim import Optimizer

from offbeat.core.logs import log
from offbeat.runtime.distributed.peers.disk.attempts import LAST_STATE, SAVED_STEPS, STEP_MARK
from offbeat.runtime.distributed.peers.group.parcels import Courier
from offbeat.runtime.distributed.peers.group.timing import list_copied_calls
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.torch_internals import wrap_attribute
from offbeat.runtime.run.loop_folder import name_state_folder
from offbeat.runtime.unchanged import resuming
from offbeat.runtime.unchanged.checkpoint_plans import write_on_first_rank
from offbeat.runtime.unchanged.last_state import LastState
from offbeat.runtime.unchanged.loaders import LoaderPass
from offbeat.runtime.unchanged.lost_samples import LostSamples


class Supervision:
    """The part of one rank, for the whole life of its script.

    Attributes:
        courier: Reaches the other ranks, once the script has a process group.
        last_state: Saves the model if a machine is lost.
        lost_samples: Takes over the samples of lost ranks; None if the run needs all.
        is_repeat: Whether an earlier attempt has left files.
    """

    def __init__(self, launch: LaunchSettings) -> None:
        self.launch = launch
        self._mark = Path(launch.scratch, STEP_MARK)
        folder = Path(launch.folder, name_state_folder(launch.run)) if launch.folder else None
        path = folder / LAST_STATE if folder else Path(f"{launch.name}-{LAST_STATE}").absolute()
        self.last_state = LastState(path, keeps_model=not launch.needs_all_machines)
        is_noting = launch.timing is None and not launch.process_index
        self._saved_steps = resuming.SavedSteps(
            folder / SAVED_STEPS if folder and is_noting else None
        )
        self.courier: Courier | None = None
        self.lost_samples: LostSamples | None = None
        has_restarted = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
        has_records = bool(launch.folder) and Path(launch.folder, "metrics.jsonl").exists()
        self.is_repeat = has_restarted or has_records or launch.is_continued
        self._script = os.getpid(), threading.get_ident()
        wrap_attribute(torch, "save", self._save)
        if not launch.needs_all_machines:
            write_on_first_rank(lambda: True)

    def _save(self, save: Callable[..., None], *given: Any, **named: Any) -> None:
        save(*given, **named)
        if self._script == (os.getpid(), threading.get_ident()):
            self._saved_steps.note_save(self.last_state.list_parts()[0], self.last_state.step)

    def read_lost_ranks(self) -> frozenset[int]:
        """Return the ranks without which the run goes on."""
        return frozenset() if self.courier is None else self.courier.lost_ranks

    def find_first_step(
        self,
        modules: Sequence[nn.Module],
        optimizers: Sequence[Optimizer],
        current: LoaderPass | None,
        takes_steps: bool,
    ) -> int:
        """Return the step from which the script has resumed. All ranks must call this.

        Raises:
            ConfigError: They have resumed from different points.
        """
        launch = self.launch
        if self.courier is None or not launch.may_resume or launch.timing is not None:
            return 0
        own = resuming.read_starting_point(
            launch.name, modules, optimizers, current, self._saved_steps, self.is_repeat
        )
        ranks = range(launch.world_size)
        found = self.courier.gather("the first step", ranks, msgspec.msgpack.encode(own))
        points = [
            msgspec.msgpack.decode(one, type=resuming.StartingPoint) for one in found.values()
        ]
        if any(point.is_repeat for point in points) or len(set(launch.computers)) > 1:
            resuming.check_same_point(points, may_differ_in_steps=takes_steps)
        return resuming.choose_first_step(points)

    def begin_step(self) -> None:
        """Show the supervisor that the script has finished the files that it has written."""
        if self.launch.copy_lists and not self.launch.process_index:
            self._mark.touch()

    def summarize_losses(self) -> dict[str, object]:
        """Return what the run's summary says of lost machines, and log the samples that it cost."""
        lost, samples = self.read_lost_ranks(), self.lost_samples
        if not lost or samples is None or self.courier is None:
            return {}
        left_out = max(samples.left_out, 0)
        if self.courier.rank == min(set(range(self.launch.world_size)) - lost):
            text = "offbeat: of the lost ranks' samples, %d were taken over, and %d left out."
            log.warning(text, samples.taken_over, left_out)
        return {
            "lost_machines": list(dict.fromkeys(map(self.courier.name_machine, sorted(lost)))),
            "samples_taken_over": samples.taken_over,
            "samples_left_out": left_out,
            "copied_calls": list_copied_calls(),
        }
