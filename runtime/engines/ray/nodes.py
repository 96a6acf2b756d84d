"""The nodes of a Ray cluster on which actors may be placed."""

from types import ModuleType

HEAD = "node:__internal_head__"  # a resource that only the head has

Resources = dict[str, float]


def list_draining_nodes() -> set[str]:
    """Return the nodes that Ray is about to remove, as before a spot machine is taken."""
    from ray import is_initialized
    from ray._private.state import state

    return set(state.get_draining_nodes()) if is_initialized() else set()


def list_open_nodes(ray: ModuleType) -> dict[str, Resources]:
    """Return the resources of the nodes that accept new actors."""
    draining = list_draining_nodes()
    alive = {node["NodeID"]: node["Resources"] for node in ray.nodes() if node["Alive"]}
    return {node: resources for node, resources in alive.items() if node not in draining}


def is_idle_head(resources: Resources) -> bool:
    """Return whether a node is a head without CPUs, which is how users keep work off it."""
    return HEAD in resources and not resources.get("CPU")


def expects_workers(ray: ModuleType) -> bool:
    """Return whether the cluster has had other nodes than its head, or has an autoscaler."""
    from ray._private.state import state

    has_autoscaler = hasattr(state, "get_cluster_config") and state.get_cluster_config() is not None
    return has_autoscaler or any(HEAD not in node["Resources"] for node in ray.nodes())
