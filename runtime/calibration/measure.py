"""Runs one method on real processes for a few seconds, and times its parts."""

import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.base import get_method_name
from offbeat.algorithms.compression.contract import is_rotated
from offbeat.algorithms.gossip import Gossip
from offbeat.core.errors import ComputeError, Diverged
from offbeat.core.randomness import rng
from offbeat.runtime.api import api
from offbeat.runtime.api.callbacks import Callback, StopTraining
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.method_costs import is_compressed
from offbeat.runtime.run.evaluations import Evaluations
from offbeat.runtime.run.records import get_column
from offbeat.workers.layout import find_tensor_shapes
from offbeat.workers.tasks.isolation import guarded
from offbeat.workers.tasks.torch.scope import use_scope

WARM_UP_JOBS = 2  # per worker; the first ones compile, connect and allocate
MIN_JOBS = 4  # per worker, after those; or rounds, if these have several jobs
MAX_COMPRESSED_SIZE = 2**22  # the time of the tensors after these is extrapolated
REPEATS = 3


@dataclass(frozen=True)
class Measurement:
    """One method's real run.

    Args:
        experiment: Its settings.
        trace: Its jobs, ``[k, 7]``.
        final: Its last row of metrics.
        server_s: The processor time that the driver spent per job.
    """

    experiment: Experiment
    trace: NDArray
    final: Mapping[str, float]
    server_s: float

    @property
    def name(self) -> str:
        """The method's name."""
        return get_method_name(self.experiment.algorithm)

    @property
    def steps(self) -> float:
        """The mean number of local steps in a job."""
        if isinstance(self.experiment.algorithm, Gossip):
            return self.experiment.work.steps
        return self.final["gradients"] / len(self.trace)

    def list_job_times(self) -> list[NDArray]:
        """Return the seconds of each worker's jobs, in order."""
        seconds = get_column(self.trace, "end_s") - get_column(self.trace, "start_s")
        order = np.argsort(get_column(self.trace, "job"), kind="stable")
        workers = get_column(self.trace, "worker")[order]
        return [seconds[order][workers == i] for i in range(self.experiment.fleet.workers)]


def time_jobs(trace: NDArray, workers: int, jobs: int | None = None) -> float:
    """Return the seconds in which each worker does one job on average, in the first ``jobs``."""
    times_s = np.sort(get_column(trace, "time_s"))[:jobs]
    # Whole rounds only, since the jobs of a synchronous round end almost together.
    marks_s = times_s[workers - 1 :: workers]
    # Workers that start together on a shared link need several jobs to drift apart.
    marks_s = marks_s[max(WARM_UP_JOBS - 1, len(marks_s) // 4) :]
    return float(marks_s[-1] - marks_s[0]) / (len(marks_s) - 1)


class _Stopwatch(Callback):
    """A callback that ends a run ``seconds`` after its warm-up, once it has enough jobs."""

    def __init__(
        self, experiment: Experiment, seconds: float, progress: Callable[[float], None]
    ) -> None:
        self._workers = experiment.fleet.workers
        jobs_per_round = experiment.round_steps // experiment.work.steps
        self._min_jobs = WARM_UP_JOBS + MIN_JOBS * jobs_per_round
        self._seconds = seconds
        self._progress = progress
        self._warm: tuple[int, float, float] | None = None  # jobs, run time and processor time
        self.server_s = 0.0

    def on_progress(self, status: Mapping[str, Any]) -> None:
        """Update the driver's time per job, and stop the run if it is long enough."""
        jobs = status["jobs"]
        if jobs < WARM_UP_JOBS * self._workers:
            return
        self._warm = self._warm or (jobs, status["time_s"], time.thread_time())
        first_jobs, first_s, first_cpu_s = self._warm
        if jobs > first_jobs:
            self.server_s = (time.thread_time() - first_cpu_s) / (jobs - first_jobs)
        by_jobs = jobs / self._workers / self._min_jobs
        done = min(1.0, by_jobs, (status["time_s"] - first_s) / self._seconds)
        self._progress(done)
        if done == 1:
            raise StopTraining


def measure_method(
    experiment: Experiment, seconds: float, progress: Callable[[float], None]
) -> Measurement:
    """Run an experiment for about ``seconds`` after its warm-up.

    Raises:
        Diverged: The method does not train with these settings.
        ComputeError: The run failed, or ended before it could be timed.
        KeyboardInterrupt: It was interrupted.
    """
    name = get_method_name(experiment.algorithm)
    workers = experiment.fleet.workers
    stopwatch = _Stopwatch(experiment, seconds, progress)
    try:
        result = api.execute(experiment, callbacks=[stopwatch])
    except Diverged as error:
        raise Diverged(f"{name} diverged before it was measured: {error}") from None
    if result.reason == "interrupted":
        raise KeyboardInterrupt
    if len(result.trace) <= (WARM_UP_JOBS + 1) * workers:
        raise ComputeError(
            f"{name} ended after {len(result.trace)} jobs ({result.reason}), too few to measure."
        )
    return Measurement(experiment, result.trace, result.final, stopwatch.server_s)


def measure_compression(experiment: Experiment) -> tuple[float, float]:
    """Return the seconds to encode what one job sends, and to decode one message, on this host."""
    if not is_compressed(experiment):
        return 0.0, 0.0
    method = experiment.algorithm
    owner: Any = method if isinstance(method, Gossip) else experiment.work
    vectors = max(1, len(method.channels)) if isinstance(method, Gossip) else 1
    size = experiment.work.update_size(experiment.task.dim)
    shapes = []
    length = 0
    for shape in find_tensor_shapes(experiment.task):
        if length < MAX_COMPRESSED_SIZE:
            shapes.append(shape)
            length += math.prod(shape)
    from offbeat.algorithms.compression.partition import Partition, PartReducer

    compressor = owner.compressor.for_shapes(shapes)
    dtype = experiment.task.initial(experiment.seed).dtype
    x = rng(0, "calibrate").standard_normal((1, length)).astype(dtype)
    if getattr(method, "adds_by_parts", False) and is_rotated(compressor):  # it sends no message
        reducer = PartReducer(Partition(compressor, [length], x.dtype, 1), 0)
        data = reducer.encode(x[0])
        encode_s = _time_fastest(lambda: reducer.encode(x[0]))
        return encode_s * size / length, _time_fastest(lambda: reducer.decode(data)) * size / length
    compress = partial(compressor.compress, x, rng(0, "calibrate", 1))
    messages = [compress() for _ in range(REPEATS)]
    encode_s = _time_fastest(lambda: compress().encode())
    decode_s = _time_fastest(lambda: messages.pop().dense())
    return vectors * encode_s * size / length, decode_s * size / length


def measure_mean_step(experiment: Experiment) -> float:
    """Return the seconds of the step that follows an all-reduce, on this host."""
    x = np.array(experiment.task.initial(experiment.seed))
    mean = np.full_like(x, 1e-3)
    optimizer = experiment.mean_optimizer
    if optimizer is None:
        return _time_fastest(lambda: x - 0.1 * mean)
    optimizer.warm_up(x)
    return _time_fastest(partial(optimizer.step_in_place, x, mean, optimizer.init_state(x), 0))


def measure_evaluation(experiment: Experiment) -> float:
    """Return the seconds of one of a run's regular evaluations in this process."""
    task = guarded(experiment.task)
    x = task.initial(experiment.seed)
    with use_scope(Evaluations(experiment, recorded=True).scope(x, None)):
        return _time_fastest(partial(task.evaluate, x))


def _time_fastest(function: Callable[[], object]) -> float:
    """Return the shortest time of a few calls; of one, if that takes over a second."""
    best_s = math.inf
    for _ in range(REPEATS):
        start_s = time.perf_counter()
        function()
        best_s = min(best_s, time.perf_counter() - start_s)
        if best_s > 1:
            break
    return best_s
