"""Warns when a run is extended beyond the end of its learning-rate schedule."""

from collections.abc import Callable
from functools import partial

import numpy as np

from offbeat.algorithms.gossip import Gossip
from offbeat.runtime.experiment import training
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.workers.work.configured import ScheduledWork, innermost
from offbeat.workers.work.contract import iter_layers
from offbeat.workers.work.steps import LocalSteps

SPENT = 1e-3  # a learning rate up to this share of its peak trains no more
POINTS = 20  # at which the schedule is read, before and after the checkpoint
MIN_SPENT_POINTS = 3  # a cosine that ends with the run has one
MIN_LOOKAHEAD = 10_000  # steps; a torch scheduler has to make each of them


def describe_spent_schedule(experiment: Experiment, step: int, gradients: int) -> list[str]:
    """Return a warning if the steps that follow a checkpoint have a learning rate of about 0."""
    if experiment.scheduler is not None and experiment.scheduler.open_ended:
        return []
    step_gradients = training.estimate_step_gradients(
        experiment.algorithm, experiment.fleet.workers, experiment.round_steps
    )
    if step and gradients:
        step_gradients = max(1, round(gradients / step))
    found = _find_rates(experiment, step_gradients)
    end = training.estimate_gradients(
        experiment.stop, experiment.task, experiment.work, step_gradients
    )
    if found is None or (end is not None and end <= gradients):
        return []
    read_rate, unit = found
    now = gradients / unit
    last = min((end or 2 * gradients) / unit, now + max(now, MIN_LOOKAHEAD))
    before, after = (
        np.array([read_rate(int(position)) for position in np.linspace(low, high, POINTS, False)])
        for low, high in ((0.0, now), (now, last))
    )
    spent = after <= SPENT * max(before.max(), after.max())
    if spent.sum() < MIN_SPENT_POINTS and not spent[0]:
        return []
    return [
        "scheduler: the run is extended beyond the end of its learning-rate schedule, where the "
        "rate is about 0 and the model no longer changes. Lengthen the schedule in the run's "
        "experiment.toml and resume with changed=True (--changed). A cosine without total always "
        "ends with the run."
    ]


def _find_rates(
    experiment: Experiment, step_gradients: int
) -> tuple[Callable[[int], float], float] | None:
    """Return the learning rate by position, and the run's gradients per position."""
    in_epochs = experiment.scheduler is not None and experiment.scheduler.unit == "epochs"
    is_gossip = isinstance(experiment.algorithm, Gossip)
    method_unit = 1 if in_epochs and not is_gossip else step_gradients
    if experiment.has_gradient_rounds:  # its schedule counts the gradients per node
        method_unit = experiment.fleet.workers
    if (schedule := experiment.bind_method_schedule()) is not None:
        return schedule.factor, method_unit
    shards = experiment.task.workers
    for layer in iter_layers(experiment.work):
        if isinstance(layer, ScheduledWork):
            return layer.rates.factor, shards
    mean = experiment.mean_optimizer
    rule = innermost(experiment.work) if mean is None else mean.steps
    unit = method_unit if experiment.has_server_optimizer else shards
    return (partial(rule.rate, step=0), unit) if isinstance(rule, LocalSteps) else None
