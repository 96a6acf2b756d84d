"""Times a method on a fleet, without the model."""

import math

import numpy as np

from offbeat.algorithms.base import ALGORITHMS
from offbeat.core.errors import ConfigError
from offbeat.runtime.advice.choices import Choice
from offbeat.runtime.advice.cluster import adapt_fleet, sample_steps
from offbeat.runtime.api import api
from offbeat.runtime.experiment.components import component_to_table
from offbeat.runtime.experiment.exchange_paths import Deployment
from offbeat.runtime.experiment.fitting import get_own_topology
from offbeat.runtime.experiment.loading import from_table
from offbeat.runtime.experiment.training import has_gradient_rounds
from offbeat.runtime.studies.stand_in import build_stand_in
from offbeat.workers.fleet.fleet import Fleet

TIMED_GRADIENTS = 1000
MIN_ROUNDS = 12
STEADY_ROUNDS = 30  # of async-allreduce, if each worker always takes the same time
EQUAL_ROUNDS = 2  # of an all-reduce whose rounds all take the same time
SETTLING_SHARE = 1 / 3  # of a timed run, in which an asynchronous method finds the stragglers


def _count_timed_gradients(choice: Choice, fleet: Fleet) -> int:
    """Return the length of a timed run. An all-reduce needs few rounds if nothing is random."""
    most = max(TIMED_GRADIENTS, MIN_ROUNDS * choice.local_steps * fleet.workers)
    if choice.method not in ("allreduce", "async-allreduce"):
        return most
    has_jitter = fleet.jitter_s or np.any(component_to_table(fleet.links).get("jitter_s", 0))
    steps_s = sample_steps(fleet)
    if fleet.unsteady or has_jitter or not np.allclose(steps_s, steps_s[:, :1]):
        return most
    if choice.method == "allreduce":
        return (MIN_ROUNDS if choice.is_balanced else EQUAL_ROUNDS) * fleet.workers
    if "overlap=true" not in choice.options and np.allclose(steps_s, steps_s[0, 0]):
        return EQUAL_ROUNDS * fleet.workers
    return min(most, STEADY_ROUNDS * fleet.workers)


def time_batch(fleet: Fleet, choice: Choice, deployment: Deployment) -> float:
    """Return the simulated seconds per batch and worker.

    Raises:
        ConfigError: The method cannot run on the fleet.
    """
    method = ALGORITHMS.parse(choice.algorithm)
    settings = {"algorithm": choice.algorithm}
    if topology := get_own_topology(method):
        settings["topology"] = topology
    if choice.is_balanced:
        settings["balance"] = f"micro-batches(count={deployment.accumulate})"
        if not has_gradient_rounds(method):  # the simulator of "allreduce" counts each worker's own
            deployment = deployment._replace(accumulate=1)
    fleet = adapt_fleet(fleet, choice.algorithm, deployment)
    table = build_stand_in(settings, fleet, deployment.parameters, choice.local_steps or 1).table
    gradients = _count_timed_gradients(choice, fleet)
    table["stop"] = {"gradients": gradients}
    table["evaluate"] = {"gradients": math.ceil(SETTLING_SHARE * gradients)}
    table["record"] = {"trace": False}
    (experiment,) = from_table(table)
    experiment.notes.clear()
    result = api.execute(experiment)
    if result.reason == "interrupted":
        raise KeyboardInterrupt
    if result.reason == "idle":
        raise ConfigError("it waits for a worker that never returns")
    first, settled, last = result.rows[0], result.rows[1], result.final
    start = settled if settled["gradients"] < last["gradients"] else first
    steps = (last["gradients"] - start["gradients"]) / fleet.workers
    return float((last["time_s"] - start["time_s"]) / steps)
