"""Makes the Ray engine's ``device`` and ``num_gpus`` agree, and counts the actors that fit on GPUs.

Ray shows an actor only the GPUs that it has reserved, and numbers them from 0.
"""

import copy
import logging
import math
from types import ModuleType
from typing import TYPE_CHECKING

from offbeat.core.errors import ConfigError
from offbeat.core.registry import Unset
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.torch import device as devices

if TYPE_CHECKING:
    from offbeat.runtime.experiment.engines import Ray

log = logging.getLogger("offbeat")
RESOLUTION = 10_000  # Ray counts resources in units of 1 / RESOLUTION


def choose_actor_device(ray: ModuleType, task: Task, options: "Ray") -> str:
    """Return the name of the device that each actor computes on.

    Raises:
        ConfigError: The task cannot use that device, or the actors would not see it.
    """
    if options.num_gpus > 1 and options.num_gpus % 1:
        raise ConfigError(
            f'engine = "ray": num_gpus={options.num_gpus:g} must be a whole number, or less than 1.'
        )
    device = None if isinstance(options.device, Unset) else options.device
    if device == "cpu" and getattr(task, "has_own_device", False):
        # Runs of earlier releases record "cpu" for an engine that left the task where it was.
        device = None if devices.get_task_device(task) != "cpu" else device
    if device is None:
        device = devices.get_task_device(task)
        is_movable = device == "cpu" or device.startswith("cuda")
        if options.num_gpus and devices.is_torch_task(task) and is_movable:
            device = "cuda"
    # A Ray that the user has started may be a cluster, whatever the address.
    devices.check(task, device, here=options.address == "local" and not ray.is_initialized())
    if options.num_gpus and devices.is_torch_task(task):
        _check_reservation(device, options.num_gpus)
    return device


def _check_reservation(device: str, num_gpus: float) -> None:
    """Refuse a GPU that an actor does not see, and warn of reserved GPUs that would be idle."""
    kind, _, index = device.partition(":")
    if kind == "cuda" and index.isdecimal() and int(index) >= math.ceil(num_gpus):
        raise ConfigError(
            f'engine = "ray": with num_gpus={num_gpus:g} an actor sees only its own GPUs, '
            f'numbered from 0, so it has no "{device}". Use device="cuda".'
        )
    if kind == "cpu":
        log.warning(
            f'engine = "ray": the actors reserve GPUs, but compute on device="{device}". Remove '
            "device to use the GPUs, or num_gpus to free them."
        )
    elif num_gpus > 1:
        log.warning(
            f'engine = "ray": each actor reserves {num_gpus:g} GPUs, but a torch task computes on '
            "one. Use num_gpus=1."
        )


def reserve_gpus(ray: ModuleType, count: int, options: "Ray") -> "Ray":
    """Return ``options``; for ``device="cuda"`` alone, with a share of the GPUs for each actor.

    The share is the largest with which all ``count`` actors fit, and at most one GPU.

    Raises:
        ConfigError: Ray knows of no GPU.
    """
    if options.device != "cuda" or options.num_gpus:
        return options
    gpus = sum(int(node["Resources"].get("GPU", 0)) for node in ray.nodes() if node["Alive"])
    if not gpus:
        raise ConfigError(
            'engine = "ray": device="cuda" needs GPUs that Ray can reserve, but it knows of none. '
            'Start Ray with --num-gpus, or use device="cuda:0" to put all actors on that GPU.'
        )
    return share_gpus(gpus, count, options)


def share_gpus(gpus: int, count: int, options: "Ray") -> "Ray":
    """Return ``options`` with the largest share of a GPU that ``count`` actors can each have."""
    reserved = copy.copy(options)
    reserved.num_gpus = RESOLUTION // math.ceil(count / gpus) / RESOLUTION
    return reserved


def keep_gpus_visible(device: str, options: "Ray") -> dict[str, object]:
    """Return the Ray options with which an actor sees a ``device`` that it does not reserve.

    Older versions of Ray hide all GPUs from an actor that reserves none.
    """
    if options.num_gpus or not device.startswith("cuda"):
        return {}
    return {"runtime_env": {"env_vars": {"RAY_EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES": "1"}}}


def list_needs(options: "Ray") -> dict[str, float]:
    """Return the resources that each actor reserves."""
    needs = {"CPU": options.num_cpus, "GPU": options.num_gpus, **(options.resources or {})}
    return {name: amount for name, amount in needs.items() if amount}


def count_room(resources: dict[str, float], needs: dict[str, float], unlimited: int) -> int:
    """Return how many actors fit in a machine or a bundle; ``unlimited`` if they need nothing."""
    counts = (count_fitting_actors(name, resources.get(name, 0.0), needs[name]) for name in needs)
    return min(counts, default=unlimited)


def count_fitting_actors(resource: str, available: float, needed: float) -> int:
    """Return how many actors fit in a machine's amount of a resource.

    The fraction of a GPU that an actor gets cannot be made up of what is left of several.

    >>> count_fitting_actors("CPU", 2, 0.4), count_fitting_actors("GPU", 2, 0.4)
    (5, 4)
    """
    if resource == "GPU" and needed < 1:
        return int(available) * int(1 / needed + 1e-9)
    return int(available / needed + 1e-9)
