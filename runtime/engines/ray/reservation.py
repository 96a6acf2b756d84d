"""Places actors within the caller's placement group, such as that of a Ray Tune trial.

Ray does that by itself only for actors that have no scheduling strategy.
"""

import time
from itertools import cycle, islice
from types import ModuleType
from typing import TYPE_CHECKING, Any

from offbeat.core.logs import log
from offbeat.runtime.engines.ray.gpus import count_room, list_needs, share_gpus

if TYPE_CHECKING:
    from offbeat.runtime.experiment.engines import Ray

RELEASE_S = 5.0  # for the actors of the caller's previous run to release their resources
POLL_S = 0.1


def place_in_reservation(
    ray: ModuleType, count: int, options: "Ray"
) -> tuple["Ray", list[dict[str, Any]]] | None:
    """Return ``options`` with each actor's GPUs, and the Ray options of ``count`` actors.

    Returns None if this process is in no placement group that includes its children, or if they
    do not fit into it.
    """
    from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy as Within

    context = ray.get_runtime_context()
    group = ray.util.get_current_placement_group()
    if group is None or not context.should_capture_child_tasks_in_placement_group:
        return None
    held = context.get_assigned_resources()
    bundles = _subtract_from_bundles(group.bundle_specs, held)
    lacks_gpus = options.device == "cuda" and not options.num_gpus
    if lacks_gpus and (gpus := sum(int(bundle.get("GPU", 0)) for bundle in bundles)):
        options, lacks_gpus = share_gpus(gpus, count, options), False
    # The caller mostly waits for its actors, so they may compute on CPUs that it holds itself.
    cpus = sum(bundle.get("CPU", 0) for bundle in group.bundle_specs)
    choices = [options.num_cpus, *([0.0] if 0 < count * options.num_cpus <= cpus else [])]
    for num_cpus in [] if lacks_gpus else choices:
        needs = {
            name: one for name, one in list_needs(options).items() if num_cpus or name != "CPU"
        }
        room = sum(count_room(bundle, needs, count) for bundle in bundles)
        if room >= count and _await_resources(ray, group.id.hex(), needs, count):
            actor = {"num_cpus": num_cpus, "num_gpus": options.num_gpus, "max_restarts": 0}
            spread = range(len(bundles)) if options.placement == "spread" else [0]
            indices = islice(cycle([-1] if needs else spread), count)  # -1 is any that has room
            return options, [
                {
                    **actor,
                    "resources": options.resources,
                    "scheduling_strategy": Within(group, index, True),
                }
                for index in indices
            ]
    log.warning(
        f'engine = "ray": the placement group of this process has no room for {count} actors, so '
        "they wait for resources outside it. Add a bundle for each actor, after that of the Tune "
        "trial itself."
    )
    return None


def _subtract_from_bundles(
    bundles: list[dict[str, float]], held: dict[str, float]
) -> list[dict[str, float]]:
    """Return the bundles without what the caller holds of the first one that it fits into."""
    for index, bundle in enumerate(bundles):
        if all(bundle.get(name, 0) >= amount for name, amount in held.items() if name != "bundle"):
            rest = {name: amount - held.get(name, 0) for name, amount in bundle.items()}
            return [*bundles[:index], rest, *bundles[index + 1 :]]
    return bundles


def _await_resources(ray: ModuleType, group: str, needs: dict[str, float], count: int) -> bool:
    """Return whether the group's resources are free, and not in use by its other members."""
    end_s = time.monotonic() + RELEASE_S
    while time.monotonic() < end_s:
        free = ray.available_resources()
        if (
            count_room({name: free.get(f"{name}_group_{group}", 0) for name in needs}, needs, count)
            >= count
        ):
            return True
        time.sleep(POLL_S)
    return False
