"""Whether a simulated server keeps its state on the task's device, and how that state moves.

On a device, the model, the jobs' models and results, the rules' state and the workers' moments are
tensors. Evaluations, results and checkpoints get NumPy arrays, as they do from any other server.
"""

import logging
import math
from types import SimpleNamespace
from typing import TYPE_CHECKING

from numpy.typing import NDArray

from offbeat.algorithms.server import Algorithm
from offbeat.algorithms.server.method import (
    Method,
)
from offbeat.core.state import MovedArrays, Tree, move_arrays
from offbeat.core.tensors import is_tensor, to_numpy
from offbeat.runtime.compute.in_process import InProcessBackend
from offbeat.runtime.experiment.engines import Virtual
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.server.scheduler import JobScheduler
from offbeat.workers.tasks import TorchTask
from offbeat.workers.tasks.isolation import is_builtin
from offbeat.workers.work.device_state import accepts_tensors

if TYPE_CHECKING:
    import torch

log = logging.getLogger("offbeat")

MAX_MEMORY_SHARE = 0.5  # of a GPU; the rest is left for data and activations
SERVER_MODELS = 6  # the model, the rules' state and the temporaries of a step


def choose_device(
    experiment: Experiment, scheduler: JobScheduler, x: NDArray
) -> "torch.device | None":
    """Return the device for the state of a server with the model ``x [d]``; None for the host."""
    task = experiment.task
    if not isinstance(task, TorchTask) or not task.computes_on_device:
        return None
    # A replay computes in this process, but must round as the recorded run's server did.
    is_simulated = isinstance(experiment.engine, Virtual) and not experiment.real
    if not is_simulated or type(scheduler.backend) is not InProcessBackend:
        return None
    if type(task).gradient is not TorchTask.gradient or "gradient" in vars(task):
        return None
    if not accepts_tensors(experiment.work) or not runs_on_tensors(experiment.algorithm):
        return None
    # Each worker has a job's model and result, and its state before and after that job.
    state_bytes = sum(rows.nbytes for rows in scheduler.store.rows.values())
    nbytes = (2 * scheduler.n + SERVER_MODELS) * x.nbytes + 2 * state_bytes
    if nbytes > MAX_MEMORY_SHARE * find_memory_bytes(task.device):
        log.info(
            "the server and the workers may need %.1f GB, too much for %s: their state stays on "
            "the host, and is copied for each job",
            nbytes / 1e9,
            task.device,
        )
        return None
    return task.device


def find_memory_bytes(device: "torch.device") -> float:
    """Return the size of a CUDA GPU's memory; inf for other devices, which may use the host's."""
    import torch

    if device.type != "cuda" or not torch.cuda.is_initialized():
        return math.inf
    return float(torch.cuda.get_device_properties(device).total_memory)


def runs_on_tensors(method: object) -> bool:
    """Return whether all parts of a server method are built in, and compute on tensors too."""
    if not isinstance(method, Method) or not is_builtin(method):
        return False
    if not all(map(is_builtin, getattr(method.schedule, "policies", ()))):
        return False
    return all(
        getattr(rule, "accepts_tensors", False) and getattr(rule, "combine", None) is None
        for rule in method.rules
    )


def move_rules(method: Algorithm, device: "torch.device", moved: MovedArrays) -> None:
    """Move the state of a method's rules to ``device``. ``moved`` is as in ``move_arrays``."""
    assert isinstance(method, Method)
    for rule in method.rules:
        updates = [value for value in vars(rule).values() if isinstance(value, SimpleNamespace)]
        for owner in (rule, *updates):
            vars(owner).update(move_arrays(vars(owner), device, moved))


def fetch_tensors(tree: Tree, fetched: dict[int, NDArray]) -> Tree:
    """Return a state tree with arrays in place of its tensors.

    Args:
        tree: Nested dictionaries, lists and tuples.
        fetched: The array of each tensor so far, by its id, so that a shared one is stored once.
    """
    if is_tensor(tree):
        if id(tree) not in fetched:
            fetched[id(tree)] = to_numpy(tree)
        return fetched[id(tree)]
    if isinstance(tree, dict):
        return {key: fetch_tensors(item, fetched) for key, item in tree.items()}
    if isinstance(tree, list | tuple):
        return [fetch_tensors(item, fetched) for item in tree]
    return tree
