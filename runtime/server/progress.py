"""Tells each job of a parameter-server run, and each server step, how far the run has come."""

import numpy as np

from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.experiment import training
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.run_length import RunLength
from offbeat.workers.run_progress import PROGRESS, RunProgress, plan_job
from offbeat.workers.work.configured import find_local_epochs


class ServerProgress:
    """Computes the positions of a schedule that follows the run.

    Args:
        experiment: The run's settings.
        length: Estimates the run's end.
    """

    def __init__(self, experiment: Experiment, length: RunLength) -> None:
        assert experiment.scheduler is not None
        self._length = length
        self._in_epochs = experiment.scheduler.unit == "epochs"
        self._shards = experiment.task.workers
        self._workers = experiment.fleet.workers
        self._cohort = training.get_cohort(experiment.algorithm) or self._workers
        epochs = find_local_epochs(experiment.work)
        # If jobs differ in length by their shard, the steps of an average one.
        self._mean_steps = None if epochs is None else epochs.epochs * float(epochs.batches.mean())
        self._samples_shards = bool(getattr(experiment.algorithm, "any_shard", False))

    def mark_job(self, job: Job, step: int, gradients: int, time_s: float) -> None:
        """Add the run's progress to the server inputs of a new job."""
        position = gradients / self._shards
        total = self._length.estimate_gradients(step, gradients, time_s) / self._shards
        own_steps = job.number * job.steps if self._samples_shards else job.draw
        if own_steps and position and self._cohort == self._workers:
            rate = position / own_steps
        else:  # the job is taken to last a round, however rarely its worker is sampled
            rate = self._cohort / self._shards * (self._mean_steps or job.steps) / job.steps
        progress = plan_job(position, rate, total, job.steps)
        job.note = (job.note or {}) | {PROGRESS: np.array(progress, np.float64)}

    def locate_step(self, step: int, gradients: int, time_s: float) -> RunProgress:
        """Return the progress at a server step, whose last result ``gradients`` already counts."""
        total = self._length.estimate_gradients(step + 1, gradients, time_s)
        if self._in_epochs:
            return RunProgress(max(0, gradients - 1), 1.0, total)
        return RunProgress(step, 1.0, total * (step + 1) / max(1, gradients))
