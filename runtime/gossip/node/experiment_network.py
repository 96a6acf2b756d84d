"""The gossip network of an ``Experiment``, which adds the run's schedule and notes."""

import math
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from offbeat.algorithms.gossip import Gossip
from offbeat.core.tensors import get_device
from offbeat.runtime.experiment.checks import misses_rounds
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.run_length import RunLength
from offbeat.runtime.experiment.training import has_gradient_rounds, is_all_reduce_sgd
from offbeat.runtime.gossip.node.network import Network
from offbeat.runtime.gossip.node.settings import NetworkSettings
from offbeat.workers.layout import find_tensor_shapes
from offbeat.workers.run_progress import RunProgress
from offbeat.workers.tasks.isolation import guarded
from offbeat.workers.work.configured import innermost
from offbeat.workers.work.device_state import accepts_tensors
from offbeat.workers.work.steps import LocalSteps

if TYPE_CHECKING:
    import torch


class ExperimentNetwork(Network):
    """The ``Network`` of a run in which offbeat computes the jobs and sets the learning rate.

    Args:
        experiment: The run's settings.
        is_pipelined: False sends messages and all-reduces undivided, to replay an old trace.
    """

    def __init__(self, experiment: Experiment, is_pipelined: bool = True) -> None:
        self.experiment = experiment
        self._lr_schedule = experiment.bind_method_schedule()
        self._lr: float = getattr(experiment.algorithm, "lr", math.nan)  # only for a schedule
        super().__init__(_make_settings(experiment, self._lr_schedule is not None), is_pipelined)

    def add_note(self, note: str) -> None:
        """Add a warning to the run's notes, once."""
        if note not in self.experiment.notes:
            self.experiment.notes.append(note)

    def set_learning_rate(self, k: int, progress: RunProgress | None = None) -> None:
        if self._lr_schedule is not None:
            factor = self._lr_schedule.factor(k, progress and progress.rescale(self._job_steps))
            self._algorithm.lr = self._lr * factor  # type: ignore[attr-defined]
        if self.experiment.mean_optimizer is not None:
            self.experiment.mean_optimizer.progress = progress
            self.experiment.mean_optimizer.round = k
        if self._algorithm.needs_work_lr:
            work = innermost(self.experiment.work)
            if isinstance(work, LocalSteps):  # the last step of job k + 1; job 0 is reserved
                first = self.find_first_draw(k + 1)
                last = work.steps - 1
                self._algorithm.work_lr = work.follow_run(first, progress).rate(first + last, last)


def _clips_mean(experiment: Experiment) -> bool:
    method = experiment.algorithm
    if getattr(method, "max_grad_norm", None) is not None:
        return True
    steps_on_mean = is_all_reduce_sgd(method) or has_gradient_rounds(method)
    return steps_on_mean and getattr(innermost(experiment.given_work), "clip", None) is not None


def _is_adaptive(experiment: Experiment) -> bool:
    method, optimizer = experiment.algorithm, experiment.optimizer
    steps_on_mean = is_all_reduce_sgd(method) or has_gradient_rounds(method)
    return steps_on_mean and optimizer is not None and not optimizer.is_plain_sgd


def _make_settings(experiment: Experiment, is_scheduled: bool) -> NetworkSettings:
    assert experiment.topology is not None
    assert isinstance(experiment.algorithm, Gossip)
    task = experiment.task
    layout = guarded(task).buffer_layout
    follows_run = experiment.schedule_follows_run
    return NetworkSettings(
        method=experiment.algorithm,
        topology=experiment.topology,
        seed=experiment.seed,
        model=task,
        shapes=find_tensor_shapes(task),
        find_device=partial(_find_job_device, experiment),
        mean_optimizer=experiment.mean_optimizer,
        mean_clip=experiment.mean_clip,
        clips_mean=_clips_mean(experiment),
        is_adaptive=_is_adaptive(experiment),
        gains_from_feedback=experiment.optimizer is None
        or experiment.optimizer.gains_from_feedback,
        task=task,
        work=experiment.work,
        first_progress=RunLength(experiment).plan_round(0, 0.0) if follows_run else None,
        is_scheduled=is_scheduled,
        is_asynchronous=experiment.asynchronous,
        mixed_buffers=layout.floats if layout is not None and experiment.averages_buffers else 0,
        loss=experiment.fleet.loss,
        links=experiment.fleet.links,
        misses_rounds=misses_rounds(experiment.fleet),
    )


def _find_job_device(experiment: Experiment) -> "torch.device | None":
    """Return the device on which the jobs return tensors, or None if they return arrays."""
    task = guarded(experiment.task)
    if not (task.computes_on_device and accepts_tensors(experiment.work)):
        return None
    return get_device(task.load(np.zeros(1, np.float32)))
