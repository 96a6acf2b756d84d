"""Sizes of tasks and runs, checked against the limits and the memory before anything is built."""

import inspect
import math
from collections.abc import Callable, Mapping
from itertools import pairwise
from typing import Any

from offbeat.core.limits import MAX_DIMENSION, MAX_WORKERS, check_limit, check_memory
from offbeat.core.registry import parse_call
from offbeat.workers.tasks import TASKS

Options = Mapping[str, Any]

PARAMETER_BYTES = 4  # float32; NumPy tasks may take twice that
SERVER_COPIES = 4  # the initial and the current model, what a job reads, and its result
NODE_COPIES = 2  # of each gossip node: its model and its gradient
WORKER_BYTES = 500  # of its queue and its job; about 900 were measured with a server
NODE_BYTES = 200

# Task -> the bytes that it allocates, at least.
TASK_BYTES: dict[str, Callable[[Options], int]] = {
    "quadratic": lambda o: 8 * o["dim"] * o["workers"],
    "saddle": lambda o: 8 * o["dim"],
    "external": lambda o: PARAMETER_BYTES * o["dim"],
    "least-squares": lambda o: 8 * o["dim"] * max(o["dim"], o["rows"] * o["workers"]),
    "bilinear": lambda o: 8 * o["dim"] * o["samples"] * o["workers"],
    "leading-eigenvectors": lambda o: 8 * o["dim"] * max(o["dim"], o["samples"] * o["workers"]),
    "mixtures": lambda o: PARAMETER_BYTES * o["features"] * (o["samples"] + o["hidden"]),
    "mlp": lambda o: PARAMETER_BYTES * sum(map(math.prod, pairwise([1, *o["hidden"], 1]))),
}


def check_task_size(given: object, defaults: Options) -> None:
    """Raise ConfigError if a built-in task's spec string or table asks for too much.

    Args:
        given: The task. Other mistakes in it are reported when it is built.
        defaults: Options that the experiment fills in, such as ``workers``.
    """
    if (found := _read_options(given, defaults)) is None:
        return
    name, options = found
    setting = f'task "{name}"'
    sizes = {key: value for key, value in options.items() if type(value) is int and key != "seed"}
    for key, value in sizes.items():
        if key == "workers":
            check_limit(setting, value, MAX_WORKERS, "workers")
        else:
            check_limit(f"{setting}, {key}", value, MAX_DIMENSION, "elements")
    if "batch" in sizes:
        check_memory(setting, f"batches of {sizes['batch']:,} samples", 8 * sizes["batch"])
    check_task_size(options.get("task"), {**defaults, **sizes})  # the task that it wraps
    widths = options.get("hidden")
    valid = isinstance(widths, list) and all(type(width) is int for width in widths)
    try:
        nbytes = TASK_BYTES[name](sizes | ({"hidden": widths} if valid else {}))
    except KeyError, TypeError:  # no estimate, or options of the wrong type
        return
    shown = (f"{key}={value}" for key, value in options.items() if key in (*sizes, "hidden"))
    check_memory(setting, f"its arrays for {', '.join(shown)}", nbytes)


def _read_options(given: object, defaults: Options) -> tuple[str, dict[str, Any]] | None:
    """Return the name and all options of a registered task; None for anything else."""
    args: list[Any] = []
    if isinstance(given, str):
        name, args, options = parse_call(given, TASKS.kind)
    elif isinstance(given, Mapping):
        name = str(given.get("name"))
        options = dict(given)
    else:
        return None
    if name not in set(TASKS) or not TASKS[name].__module__.startswith("offbeat."):
        return None
    parameters = inspect.signature(TASKS[name]).parameters
    usual = {key: parameter.default for key, parameter in parameters.items()}
    if "workers" in usual and "workers" in defaults:
        usual["workers"] = defaults["workers"]
    return name, usual | dict(zip(parameters, args, strict=False)) | options


def check_run_memory(workers: int, dim: int, stacked_nodes: bool) -> None:
    """Raise ConfigError if the models and queues of a run cannot fit into this process.

    Args:
        workers: The number of workers.
        dim: The parameters of the model.
        stacked_nodes: Whether this process holds the models of all gossip nodes.
    """
    copies = NODE_COPIES * workers if stacked_nodes else SERVER_COPIES
    worker_bytes = NODE_BYTES if stacked_nodes else WORKER_BYTES
    nbytes = copies * dim * PARAMETER_BYTES + workers * worker_bytes
    what = f"{workers:,} workers with a model of {dim:,} parameters"
    check_memory("fleet.workers and task", what, nbytes)
