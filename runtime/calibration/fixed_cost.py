"""Measures ``fleet.fixed_cost``: the share of a gradient's time that a smaller batch takes too."""

import statistics
import time
from contextlib import ExitStack
from dataclasses import replace

import numpy as np

from offbeat.core.registry import Unset
from offbeat.runtime.experiment.engines import Ray, Torch
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.workers.fleet.fixed_cost import MIN_SAMPLES, solve_fixed_cost
from offbeat.workers.tasks.batch_window import use_window
from offbeat.workers.tasks.isolation import guarded
from offbeat.workers.tasks.torch.device import get_task_device
from offbeat.workers.tasks.torch.execution import use_cores
from offbeat.workers.tasks.torch.task import TorchTask

SHRINKAGE = 4  # of the smaller batch
MAX_PAIRS = 25  # of a whole and a smaller batch
MAX_SECONDS = 2.0  # after which no further pair is started


def measure_fixed_cost(experiment: Experiment) -> float | None:
    """Time gradients of whole and of smaller batches in this process, and return the fixed share.

    Returns:
        None if batches cannot shrink, or if the workers compute on another kind of device.
    """
    whole = experiment.resizable_batch
    small = max(MIN_SAMPLES, whole // SHRINKAGE)
    if small >= whole or not _has_workers_device(experiment):
        return None
    with ExitStack() as stack:
        if isinstance(task := experiment.task, TorchTask):
            stack.callback(task.stop_loading)
            if not isinstance(experiment.engine, Torch):  # the others' workers use one core
                one_core = replace(task.execution, threads=1)
                stack.enter_context(use_cores(task.torch_model, one_core, workers=1))
        time_ratio = _compare_batches(experiment, small, whole)
    return solve_fixed_cost(time_ratio, small / whole)


def _has_workers_device(experiment: Experiment) -> bool:
    """Return whether the task computes on the same kind of device here as in the workers."""
    engine = experiment.engine
    if isinstance(engine, Torch) or not isinstance(experiment.task, TorchTask):
        return True
    here = get_task_device(experiment.task).partition(":")[0]
    device: str | None = getattr(engine, "device", None)
    if device is None or isinstance(device, Unset):
        return not (isinstance(engine, Ray) and engine.num_gpus and here == "cpu")
    return device.partition(":")[0] == here


def _compare_batches(experiment: Experiment, small: int, whole: int) -> float:
    """Return the time of a gradient of ``small`` samples, relative to one of ``whole``."""
    task = guarded(experiment.task)
    x = np.array(task.initial(experiment.seed))[None]

    def time_gradient(samples: int, draw: int) -> float:
        start_s = time.perf_counter()
        with use_window(0, samples):
            task.gradient(x, np.zeros(1, np.int64), np.array([draw]))
        return time.perf_counter() - start_s

    for samples in (small, whole):  # the first call of each size may compile or allocate
        time_gradient(samples, 0)
    ratios = []
    end_s = time.perf_counter() + MAX_SECONDS
    for draw in range(1, 1 + MAX_PAIRS):
        ratios.append(time_gradient(small, draw) / time_gradient(whole, draw))
        if time.perf_counter() > end_s:
            break
    return statistics.median(ratios)
