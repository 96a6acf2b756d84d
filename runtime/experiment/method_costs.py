"""Chooses the costs that a simulated run charges, and says when it lacks some that matter."""

import numpy as np

from offbeat.algorithms.base import get_method_name
from offbeat.algorithms.gossip import Gossip
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.workers.fleet.costs import Costs
from offbeat.workers.work.compressed import Compressed

LARGE_MODEL = 1_000_000  # parameters
DENSE_S = 5e-9  # per parameter: about what one core needs to send, receive and apply a vector
NOTABLE_SHARE = 0.1  # of a job's time


def is_compressed(experiment: Experiment) -> bool:
    """Return whether the run's workers or nodes encode what they send."""
    method = experiment.algorithm
    if isinstance(method, Gossip):
        return not method.exact
    return isinstance(experiment.work, Compressed)


def find_costs(experiment: Experiment) -> Costs | None:
    """Return the costs that the run's clock charges; None if it is real, or the fleet has none."""
    if experiment.fleet.costs is None or experiment.real:
        return None
    costs = experiment.fleet.costs.for_method(get_method_name(experiment.algorithm))
    if not is_compressed(experiment):
        costs = costs.without_compression()
    return costs if costs.table() else None


def describe_missing_costs(experiment: Experiment, job_s: float) -> list[str]:
    """Return a note if a simulation with jobs of ``job_s`` leaves out a notable share of time."""
    parameters = experiment.task.dim
    if experiment.real or experiment.fleet.costs is not None or parameters < LARGE_MODEL:
        return []
    compresses = is_compressed(experiment)
    if not compresses and DENSE_S * parameters < NOTABLE_SHARE * job_s:
        return []
    left_out = "compressing, decoding and mixing" if compresses else "serialising and applying"
    millions = np.format_float_positional(parameters / 1e6, 1, trim="-")
    return [
        f"The simulated times leave out the method's own costs: {left_out} {millions} million "
        "parameters. A real run may be several times slower. Set fleet.costs to charge for them."
    ]
