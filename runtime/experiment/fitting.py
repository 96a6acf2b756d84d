"""Gives a method its part of the settings that several methods share."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from offbeat.algorithms.base import ALGORITHMS, get_method_name
from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.server import Algorithm
from offbeat.runtime.experiment.checks import MODES, is_compatible
from offbeat.runtime.experiment.components import make_part
from offbeat.runtime.experiment.training import (
    STEPPED_BY_METHOD,
    can_divide_steps,
    can_lose_nodes,
    find_optimizer_use,
    has_gradient_rounds,
    has_unequal_jobs,
    is_gradient_or_clip,
)
from offbeat.topologies import TOPOLOGIES
from offbeat.workers.fleet.balance import Balance
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.work.compressed import Compressed
from offbeat.workers.work.contract import (
    WORK,
    Work,
    as_work,
    find_personal_layer,
    get_server_input_shapes,
    get_update_size,
)

Method = Algorithm | Gossip

DEFAULT_TOPOLOGY = "ring"
GOSSIP_KEYS = "topology", "mode", "replicas"
# The optimiser comes first, because it limits the work that a method takes.
TRAINING_KEYS = "optimizer", "scheduler", "work", "balance", "min_replicas"
ANY_SIZE = 1024  # of a model, for the shapes of messages


class Fitted(NamedTuple):
    """A method's settings, and a note for each change that the user may not expect."""

    table: dict[str, Any]
    notes: list[str]


def fit_settings(
    table: Mapping[str, Any], method: object, compared: Sequence[Method] | None = None
) -> Fitted:
    """Return an experiment's settings for ``method``, without those that are meant for others.

    >>> fit_settings({"topology": "torus", "fleet": 9}, "shuffled").table
    {'fleet': 9, 'algorithm': 'shuffled'}
    >>> fit_settings({"work": "compressed(sign)"}, "choco").table
    {'algorithm': 'choco', 'topology': 'ring'}

    Args:
        table: The shared settings. Of a list of modes or balancing rules, the suitable ones stay.
        method: A spec string, a table or an object.
        compared: The methods that the settings were written for. A setting that none of them
            takes is a mistake, and stays so that it is reported. None stands for all methods.
    """
    built: Method = make_part(ALGORITHMS, method)
    name = get_method_name(built)
    fitted = {**table, "algorithm": method}
    notes = []

    def is_for_others(key: str, value: object) -> bool:
        if _takes_setting(built, key, value, fitted):
            return False
        return compared is None or any(_takes_setting(one, key, value, table) for one in compared)

    for key in (*GOSSIP_KEYS, *TRAINING_KEYS):
        if table.get(key) is None:
            continue
        values = table[key] if isinstance(table[key], list) else [table[key]]
        suitable = [value for value in values if not is_for_others(key, value)]
        if len(suitable) == len(values):
            continue
        if suitable:
            fitted[key] = suitable
            continue
        del fitted[key]
        if key == "topology":
            fitted |= _size_fleet(table.get("fleet", {}), values[0])
        elif key == "balance" and "micro-batches" in str(values) and can_divide_steps(built):
            notes.append(
                f"{name} runs without the given balance, which a comparison gives only to the "
                "all-reduces and the presets. To use it, run that method alone."
            )
        elif key in TRAINING_KEYS or isinstance(built, Gossip):
            notes.append(f"{name} cannot use the given {key}, and runs without that setting.")
    record = table.get("record")
    if isinstance(record, Mapping) and record.get("nodes") and is_for_others("nodes", True):
        fitted["record"] = {**record, "nodes": False}
    may_lack_graph = compared is None or any(
        get_own_topology(one) or not needs_topology(one) for one in compared
    )
    lacks_graph = needs_topology(built) and "topology" not in fitted and not get_own_topology(built)
    if lacks_graph and may_lack_graph:
        fitted["topology"] = DEFAULT_TOPOLOGY
        notes.append(f"{name} runs on a {DEFAULT_TOPOLOGY}. Set topology for another graph.")
    return Fitted(fitted, notes)


def needs_topology(method: Method) -> bool:
    """Return whether ``method`` sends to neighbours, and not only to a server or by all-reduce."""
    return isinstance(method, Gossip) and bool(method.channels)


def get_own_topology(method: Method) -> str | None:
    """Return the name of the graph that ``method`` uses by default, if it has one."""
    return method._default_topology if isinstance(method, Gossip) else None


def _takes_setting(method: Method, key: str, value: object, table: Mapping[str, Any]) -> bool:
    if key == "optimizer":
        return find_optimizer_use(method) is not None
    if key == "scheduler":
        return bool(method.schedulable)
    if key == "balance":
        if value != "" and Balance.parse(value).micro_batches is not None:
            # Other methods have run without it in the comparisons of earlier releases.
            is_preset = get_method_name(method).endswith(("-auto", "motef-pairs", "asgrad"))
            is_meant = method.optimizer_use == "mean" or is_preset
            return is_meant and can_divide_steps(method)
        return value == "" or not has_unequal_jobs(method)
    if key == "min_replicas":
        return can_lose_nodes(method)
    if key == "work":
        return _takes_work(method, as_work(make_part(WORK, value, seed=0)), "optimizer" in table)
    if not isinstance(method, Gossip):
        return (key, value) == ("replicas", "links")
    if key != "mode" or value not in MODES:
        return True
    if value == "synchronous":
        return method.synchronous
    return method.asynchronous and not (method.needs_rounds or method.pauses)


def _takes_work(method: Method, work: Work, has_optimizer: bool) -> bool:
    if isinstance(method, Gossip) and (isinstance(work, Compressed) or find_personal_layer(work)):
        return False
    if has_gradient_rounds(method):
        return is_gradient_or_clip(work)
    has_own_messages = get_server_input_shapes(work, ANY_SIZE) or (
        get_update_size(work, ANY_SIZE) != ANY_SIZE
    )
    is_general = not (work.half or has_own_messages)
    if has_optimizer and find_optimizer_use(method) in STEPPED_BY_METHOD:
        return work.steps == 1 and is_general
    if not method.compatible_work:
        return is_general
    return is_compatible(method.compatible_work, work, seed=0)


def _size_fleet(fleet: object, topology: object) -> dict[str, Any]:
    """Return the fleet with the size of the graph, if that is what gave it its size."""
    if not isinstance(fleet, Mapping) or "workers" in fleet:
        return {}
    nodes = make_part(TOPOLOGIES, topology, n=Fleet.workers).n
    return {} if nodes == Fleet.workers else {"fleet": {**fleet, "workers": nodes}}
