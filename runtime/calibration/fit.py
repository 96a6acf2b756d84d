"""Finds the costs with which the simulator takes as long as a method's real run did.

The real run's jobs are simulated again with their recorded durations, on the measured links. As in
a plan, a small model stands in for the real one, on links that are slower by the same factor. What
was timed directly is charged first, and the time that is still missing is found by bisection.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.base import get_method_name
from offbeat.algorithms.gossip import Gossip
from offbeat.core.errors import ConfigError
from offbeat.runtime.api import api
from offbeat.runtime.api.result import Result
from offbeat.runtime.calibration.measure import (
    WARM_UP_JOBS,
    Measurement,
    measure_compression,
    measure_mean_step,
    time_jobs,
)
from offbeat.runtime.engines.link_probe import LinkTimes
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.loading import from_table
from offbeat.runtime.experiment.training import has_gradient_rounds, has_outer_rounds
from offbeat.runtime.run.records import get_column
from offbeat.workers.fleet.links import describe_switch
from offbeat.workers.fleet.speeds import Clock, Law

STAND_IN_PARAMETERS = 1024
BISECTIONS = 10
MAX_EXTENSIONS = 4  # of a simulation that has fewer jobs than the real run
TOLERANCE = 0.03  # by which directly measured costs may overshoot before they are reduced

CostTable = dict[str, float]


class Fit(NamedTuple):
    """A method's costs, and the seconds in which each worker does one job on average.

    Args:
        costs: The values for ``Costs``.
        real_s: In the real run.
        simulated_s: In its simulation with these costs.
        jobs_s: In a simulation with neither links nor costs.
        transfers_s: What the links alone add to that.
    """

    costs: CostTable
    real_s: float
    simulated_s: float
    jobs_s: float
    transfers_s: float


class _RecordedJobs(Clock):
    """The times of a run's jobs, whatever their local steps. Further ones take the median."""

    def __init__(self, measured: Measurement) -> None:
        recorded = measured.list_job_times()
        everyone = np.concatenate(recorded)
        self._times = [own.tolist() for own in recorded]
        self._medians = [float(np.median(own if len(own) else everyone)) for own in recorded]
        self._first = int(get_column(measured.trace, "job").min())  # 1 in most gossip methods

    def finish(self, worker: int, number: int, start_s: float, steps: int = 1) -> float:
        """Return when ``worker`` ends its job ``number``, if it starts at ``start_s``."""
        times: list[float] = self._times[worker]
        at = number - self._first
        return start_s + (times[at] if 0 <= at < len(times) else self._medians[worker])


def _simulate_stand_in(experiment: Experiment, gradients: int, **fleet: Any) -> Result:
    """Simulate the experiment's method on the small model, until so many gradients are done."""
    method = experiment.algorithm
    table: dict[str, Any] = {
        # It starts at its optimum, so no learning rate can make it diverge.
        "task": f"quadratic({STAND_IN_PARAMETERS}, spread=0)",
        "algorithm": [method],
        "fleet": {"workers": experiment.fleet.workers, **fleet},
        "seed": experiment.seed,
        "evaluate": {},
        "stop": {"gradients": gradients},
    }
    # Jobs take their recorded time, so one step for each is enough.
    needed = getattr(method, "compatible_work", ())
    if not needed or "local-steps" in needed:
        steps = experiment.round_steps // experiment.work.steps  # a round may have several jobs
        table["work"] = f"local-steps(steps={steps})" if needed else "gradient"
    if isinstance(method, Gossip):
        table |= {"topology": [experiment.topology], "replicas": experiment.replicas}
        table["mode"] = experiment.mode
    return api.execute(from_table(table)[0])


def check_stand_in(experiment: Experiment) -> None:
    """Raise ConfigError now if the method could not be fitted after its real run."""
    try:
        _simulate_stand_in(experiment, experiment.fleet.workers, links="direct()")
    except ConfigError as error:
        name = get_method_name(experiment.algorithm)
        raise ConfigError(
            f"{name} cannot be calibrated, because its timing cannot be simulated on a plain "
            f"vector over direct links ({error}). Set its fleet.costs by hand."
        ) from None


class _Replay:
    """Simulates a measured run again, with any costs."""

    def __init__(self, measured: Measurement, link: LinkTimes) -> None:
        self._experiment = measured.experiment
        self._jobs = len(measured.trace)
        clock = _RecordedJobs(measured)
        self._speeds = Law(1.0, lambda means, seed: clock)
        self._gradients = self._jobs
        free = self._run()
        for _ in range(MAX_EXTENSIONS):  # a method may choose the steps of its jobs itself
            if len(free.trace) + self._experiment.fleet.workers > self._jobs:
                break
            self._gradients = math.ceil(free.final["gradients"] * self._jobs / len(free.trace))
            free = self._run()
        self._compared = min(self._jobs, len(free.trace))
        self.real_s = self._count_seconds(measured.trace)
        self.jobs_s = self._count_seconds(free.trace)
        real_bytes = _count_job_bytes(self._experiment, measured.final, self._jobs)
        small_bytes = _count_job_bytes(free.experiment, free.final, len(free.trace))
        self.job_bytes = round(real_bytes[0])
        self._scale, down_scale = real_bytes / small_bytes
        up = link.bandwidth / float(self._scale)
        down = link.bandwidth / float(down_scale)
        self._links = describe_switch(up, link.latency_s)
        self._links |= {"down": down, "shared": {"server": [down, up]}}

    def simulate(self, costs: CostTable) -> float:
        """Return the seconds in which each worker does one job on average."""
        scaled = costs | {"byte_s": costs.get("byte_s", 0.0) * float(self._scale)}
        if not isinstance(self._experiment.algorithm, Gossip):  # the stand-in does not compress
            scaled["step_s"] = costs.get("step_s", 0.0) + costs.get("decode_s", 0.0)
        return self._count_seconds(self._run(links=self._links, costs=scaled).trace)

    def _run(self, **fleet: Any) -> Result:
        return _simulate_stand_in(self._experiment, self._gradients, speeds=self._speeds, **fleet)

    def _count_seconds(self, trace: NDArray) -> float:
        return time_jobs(trace, self._experiment.fleet.workers, self._compared)


def _count_job_bytes(experiment: Experiment, final: Mapping[str, float], jobs: int) -> NDArray:
    """Return the bytes that a worker sends and receives per job, ``[2]``."""
    if "bytes" not in final:
        return np.full(2, float(experiment.task.initial(experiment.seed).nbytes))
    sent = max(1, final["bytes"]) / jobs
    if "bytes_down" not in final:
        return np.array([sent, sent])
    return np.array([sent, max(1, final["bytes_down"]) / (jobs + final["outstanding"])])


def fit_costs(measured: Measurement, link: LinkTimes) -> Fit:
    """Return the costs with which a simulation on ``link`` takes as long as the real run."""
    replay = _Replay(measured, link)
    encode_s, decode_s = measure_compression(measured.experiment)
    is_gossip = isinstance(measured.experiment.algorithm, Gossip)
    if is_gossip:
        timed = {"encode_s": encode_s, "message_s": link.message_s, "byte_s": link.byte_s}
    else:
        decode_s = min(decode_s, measured.server_s)
        timed = {"step_s": measured.server_s - decode_s}
    timed["decode_s"] = decode_s
    linked_s = replay.simulate({})
    transfers_s = linked_s - replay.jobs_s
    # What is still missing goes to one cost, which a job pays at least ``uses`` times.
    remainder, uses = ("step_s", 1) if is_gossip else ("message_s", 4)
    method = measured.experiment.algorithm
    only_reduces = isinstance(method, Gossip) and not method.channels
    hides_transfers = has_outer_rounds(method) or (
        has_gradient_rounds(method) and method.usual_delay > 0
    )
    if only_reduces and not hides_transfers and replay.real_s - linked_s > transfers_s:
        # An all-reduce handles each segment while the next one travels, so a slower link will hide
        # some of that time. If this link hides it already, only the rest can be seen.
        timed["step_s"] = measure_mean_step(measured.experiment)
        remainder, uses = "byte_s", replay.job_bytes

    def reduce(share: float) -> CostTable:
        return {key: share * value for key, value in timed.items()}

    def add(seconds: float) -> CostTable:
        return timed | {remainder: timed.get(remainder, 0.0) + seconds}

    timed_s = replay.simulate(timed)
    if timed_s > (1 + TOLERANCE) * replay.real_s:  # as when a GPU does what the host was timed for
        costs = reduce(_bisect(lambda share: replay.simulate(reduce(share)), replay.real_s, 1.0))
    elif timed_s < replay.real_s:
        jobs_per_round = measured.experiment.round_steps // measured.experiment.work.steps
        most_s = jobs_per_round * replay.real_s / uses
        costs = add(_bisect(lambda s: replay.simulate(add(s)), replay.real_s, most_s))
    else:
        costs = timed
    simulated_s = replay.simulate(costs)
    if not is_gossip:  # a worker's recorded jobs include it; ``estimate_speeds`` takes it out
        shortest_s = min(own.min() for own in measured.list_job_times() if len(own))
        costs = costs | {"encode_s": min(encode_s, float(shortest_s) / 2)}
    return Fit(costs, replay.real_s, simulated_s, replay.jobs_s, transfers_s)


def _bisect(simulate: Callable[[float], float], wanted_s: float, high: float) -> float:
    """Return the value from 0 to ``high`` at which the rising ``simulate`` reaches ``wanted_s``."""
    low = 0.0
    for _ in range(BISECTIONS):
        middle = (low + high) / 2
        if simulate(middle) < wanted_s:
            low = middle
        else:
            high = middle
    return low


class Speeds(NamedTuple):
    """The workers' compute times, over all methods.

    Args:
        mean: Each worker's seconds per gradient.
        sigma: The spread of each worker's jobs, as that of a log-normal distribution.
        factors: By how much each measurement's gradients take longer than that.
        unmeasured: The workers that finished no job after their warm-up, and get the others' mean.
    """

    mean: list[float]
    sigma: list[float]
    factors: list[float]
    unmeasured: list[int]


def estimate_speeds(measurements: Sequence[Measurement], fits: Sequence[Fit]) -> Speeds:
    """Split the seconds of the recorded gradients into a worker's part and a method's part."""
    workers = measurements[0].experiment.fleet.workers
    relative: list[list[float]] = [[] for _ in range(workers)]  # to the mean of the same method
    variations: list[list[float]] = [[] for _ in range(workers)]  # squared, relative to own mean
    method_means = []
    for measured, fit in zip(measurements, fits, strict=True):
        is_gossip = isinstance(measured.experiment.algorithm, Gossip)
        encode_s = 0.0 if is_gossip else fit.costs["encode_s"]
        times = {  # ``encode_s`` may be that of a slower pass
            worker: np.maximum(own - encode_s, own / 2)[WARM_UP_JOBS:] / measured.steps
            for worker, own in enumerate(measured.list_job_times())
            if len(own) > WARM_UP_JOBS
        }
        method_means.append(float(np.mean([own.mean() for own in times.values()])))
        for worker, own in times.items():
            relative[worker].append(own.mean() / method_means[-1])
            if len(own) > 1:
                variations[worker].append(own.var(ddof=1) / own.mean() ** 2)
    overall_s = float(np.median(method_means))
    return Speeds(
        [overall_s * float(np.mean(own or 1.0)) for own in relative],
        [math.sqrt(math.log1p(np.median(own or 0.0))) for own in variations],
        [seconds / overall_s for seconds in method_means],
        [worker for worker, own in enumerate(relative) if not own],
    )
