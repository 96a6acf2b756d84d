"""Estimates how long a run is, for the learning-rate schedules that follow its progress."""

import math
from collections.abc import Sequence
from typing import NamedTuple

from offbeat.runtime.experiment import training
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.workers.run_progress import RunProgress, plan_job


class RunEnd(NamedTuple):
    """The stop rules that were in force beyond ``since`` gradients; inf where there is none."""

    since: float
    steps: float
    seconds: float
    gradients: float


class RunLength:
    """The expected end of a run, from its stop rules and its speed so far.

    Args:
        experiment: The run's settings.

    Attributes:
        ends: The stop rules, with those from before each resume that changed them. A replay needs
            them all. It is empty unless the schedule ends with the run.
    """

    def __init__(self, experiment: Experiment) -> None:
        stop = experiment.stop
        self._shards = experiment.task.workers
        self._job_steps = experiment.work.steps
        self._has_uneven_rounds = experiment.has_uneven_rounds
        self._warmup_rounds = experiment.warmup_rounds
        self._step_gradients = training.estimate_step_gradients(
            experiment.algorithm, experiment.fleet.workers, experiment.round_steps
        )
        self.ends: list[RunEnd] = []
        if experiment.scheduler is not None and experiment.scheduler.open_ended:
            gradients = stop.gradients or math.inf
            if stop.epochs is not None:
                per_epoch = training.count_epoch_gradients(
                    experiment.task, experiment.work, "stop.epochs"
                )
                gradients = min(gradients, stop.epochs * per_epoch)
            self.ends = [RunEnd(-1, stop.steps or math.inf, stop.seconds or math.inf, gradients)]

    def restore(self, stored: Sequence[Sequence[float]], gradients: int) -> bool:
        """Continue after ``gradients`` with stored ``ends``; return whether the end moved."""
        earlier = [RunEnd(*end) for end in stored]
        if not (earlier and self.ends):
            return False
        current = self.ends[-1]._replace(since=gradients)
        has_moved = current[1:] != earlier[-1][1:]
        self.ends = [*earlier, current] if has_moved else earlier
        return has_moved

    @property
    def depends_on_time(self) -> bool:
        """Whether the schedule ends with a run that may end by its seconds."""
        return bool(self.ends) and self.ends[-1].seconds < math.inf

    def estimate_gradients(
        self, step: float, gradients: float, time_s: float, is_next: bool = False
    ) -> float:
        """Return the gradients at the end of a run that has come this far; inf if not known.

        Args:
            step: Its steps so far.
            gradients: Its gradients so far.
            time_s: Its seconds so far.
            is_next: Whether this is for work that no checkpoint at this point would contain.
        """
        if not self.ends:
            return math.inf
        end = next(end for end in reversed(self.ends) if end.since < gradients + is_next)
        warmup = min(self._warmup_rounds, end.steps)  # rounds of one gradient per node
        by_steps = (end.steps - warmup) * self._step_gradients
        if step > warmup and gradients > warmup * self._shards:
            by_steps = (gradients - warmup * self._shards) * (end.steps - warmup) / (step - warmup)
        by_steps += warmup * self._shards
        by_time = gradients * end.seconds / time_s if time_s and gradients else math.inf
        return min(end.gradients, by_steps, by_time)

    def plan_round(self, k: int, time_s: float, gradients: int = 0) -> RunProgress:
        """Return the progress at the start of round ``k`` of synchronous gossip.

        The ``gradients`` so far count only if the rounds are uneven.
        """
        steps = k * self._job_steps
        position = gradients / self._shards if self._has_uneven_rounds and k else steps
        total = self.estimate_gradients(k, position * self._shards, time_s, is_next=True)
        return RunProgress(position, position / steps if steps else 1.0, total / self._shards)

    def plan_node_job(self, own_jobs: int, gradients: int, time_s: float) -> RunProgress:
        """Return the progress at the next job of an asynchronous node, after ``own_jobs``."""
        position = gradients / self._shards
        total = self.estimate_gradients(position / self._job_steps, gradients, time_s)
        rate = position / (own_jobs * self._job_steps) if own_jobs else 1.0
        return plan_job(position, rate, total / self._shards, self._job_steps)
