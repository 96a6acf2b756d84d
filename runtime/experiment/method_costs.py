"""Chooses the costs that a simulated run charges, and says when it lacks some that matter."""

import numpy as np

from offbeat.algorithms.base import get_method_name
from offbeat.algorithms.gossip import Gossip
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.workers.fleet.costs import Costs
from offbeat.workers.work.compressed import Compressed
from offbeat.workers.work.costless import Costless

LARGE_MODEL = 1_000_000  # parameters
DENSE_S = 5e-9  # per parameter: about what one core needs to send, receive and apply a vector
NOTABLE_SHARE = 0.1  # of a job's time


def is_compressed(experiment: Experiment) -> bool:
    """Return whether the run's workers or nodes encode what they send."""
    method = experiment.algorithm
    if isinstance(method, Gossip):
        return not method.exact
    work = experiment.work
    if isinstance(work, Costless):  # a plan's, which also stands for work without compression
        return work.nbytes < experiment.task.initial(experiment.seed).nbytes
    return isinstance(work, Compressed)


def find_costs(experiment: Experiment) -> Costs | None:
    """Return the costs that the run's clock charges; None if it is real, or the fleet has none."""
    if experiment.fleet.costs is None or experiment.real:
        return None
    costs = experiment.fleet.costs.for_method(get_method_name(experiment.algorithm))
    if not is_compressed(experiment):
        costs = costs.without_compression()
    return costs if costs.table() else None


def find_compute_factor(experiment: Experiment) -> float:
    """Return the factor by which the run's method multiplies the fleet's compute times."""
    costs = find_costs(experiment)
    return 1.0 if costs is None else costs.compute_factor


def describe_calibration_gaps(
    costs: Costs | None, method: str, parameters: int, compresses: bool
) -> list[str]:
    """Return a note for each way in which a simulation differs from what was calibrated."""
    if costs is None or costs.parameters is None:
        return []
    notes = []
    if costs.parameters != parameters:
        notes.append(
            f"The fleet was calibrated with a model of {costs.parameters:,} parameters, and this "
            f"one has {parameters:,}. Its step times and costs do not apply; calibrate again."
        )
    own = costs.for_method(method)
    if costs.methods and method not in costs.methods:
        notes.append(
            f"The fleet has no costs for {method}, so its simulated times are too short. They "
            f"were measured for {', '.join(costs.methods)}. Add {method} to offbeat calibrate."
        )
    elif compresses and not (own.encode_s or own.decode_s):
        notes.append(
            f"The fleet has no costs of compression for {method}, so its simulated times may be "
            "too short. Calibrate it with its compressor."
        )
    return notes


def describe_fleet_use(experiment: Experiment) -> list[str]:
    """Return notes on a fleet that lacks a cost of this run, or was calibrated for another."""
    fleet = experiment.fleet
    notes = []
    measures_speeds = experiment.real and fleet.law().measured
    if experiment.balance_rules is not None and fleet.fixed_cost is None and not measures_speeds:
        notes.append(
            "The fleet has no fixed_cost, so small batches are assumed to be free of overhead, "
            "which overrates balance. Set fleet.fixed_cost to the share of a gradient's time that "
            "a tiny batch takes too, or measure it with offbeat calibrate."
        )
    if fleet.costs is None or fleet.costs.parameters is None:
        return notes
    if experiment.real:
        notes.append(
            "This real run emulates the calibrated fleet on top of its own speeds and links. To "
            f'run at full speed, use the fleet "{fleet.workers} real".'
        )
        return notes
    name = get_method_name(experiment.algorithm)
    compresses = is_compressed(experiment)
    return notes + describe_calibration_gaps(fleet.costs, name, experiment.task.dim, compresses)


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
        "parameters. A real run may be several times slower. Measure them with offbeat calibrate."
    ]
