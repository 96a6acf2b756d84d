"""Topologies that a study is given as Python objects, stored as files that its cells can name."""

from collections.abc import Mapping, Set
from copy import copy
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np

from offbeat.core.atomic_files import write_atomically
from offbeat.core.errors import StorageError
from offbeat.core.registry import to_plain
from offbeat.runtime.studies.script_command import is_script_table
from offbeat.runtime.studies.study_table import FACTORIES, LABEL, PARTS
from offbeat.topologies import Topology, saved
from offbeat.topologies.convert import as_topology

GRAPHS = "graphs"  # in a study's folder
NAMED_KEYS = (*PARTS, *FACTORIES, "fleet")  # whose values a grid may have as a dict, by name


def store_graphs(study: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Return the study's table with a spec in place of each graph, which is written to ``folder``.

    In the experiment, a list of graphs is one time-varying topology. In a grid, each is a value.
    """
    keys = _find_graph_keys(study)
    table = _name_values(study, folder, keys)
    if isinstance(base := table.get("experiment"), Mapping) and "topology" in base:
        table["experiment"] = {**base, "topology": _store(base["topology"], folder)}
    if "grid" in table:
        table["grid"] = _store_axes(table["grid"], folder, keys)
    if isinstance(table.get("zip"), list):
        table["zip"] = [_store_axes(group, folder, keys) for group in table["zip"]]
    return table


def _find_graph_keys(study: Mapping[str, Any]) -> set[str]:
    """Return the axes whose values may be graphs. Those of a script may have any name."""
    keys, zipped = {"topology"}, study.get("zip")
    if is_script_table(study.get("experiment")):
        for grid in [study.get("grid"), *(zipped if isinstance(zipped, list) else ())]:
            for key, values in grid.items() if isinstance(grid, Mapping) else ():
                values = list(values.values()) if isinstance(values, Mapping) else values
                if isinstance(values, list | tuple) and _is_topology(values):
                    keys.add(key)
    return keys


def _name_values(study: Mapping[str, Any], folder: Path, graph_keys: Set[str]) -> dict[str, Any]:
    """Return the study with a labelled ``zip`` table for each dict of named values in its grid."""
    grid, groups = study.get("grid"), study.get("zip", [])
    if not isinstance(grid, Mapping) or not isinstance(groups, list):
        return dict(study)
    table = {**study, "grid": dict(grid)}
    for key, named in grid.items():
        may_be_named = key in NAMED_KEYS or is_script_table(study.get("experiment"))
        if not may_be_named or not isinstance(named, Mapping) or _lists_options(named, key):
            continue
        del table["grid"][key]
        values = [
            _store(value, folder, str(name)) if key in graph_keys else value
            for name, value in named.items()
        ]
        table["zip"] = [*table.get("zip", []), {key: values, LABEL + key: list(map(str, named))}]
    return table


def _lists_options(table: Mapping[str, Any], key: str) -> bool:
    """Return whether a dict in a grid varies the options of a part, as {"lr": [0.1, 1]} does."""
    return all(
        _lists_options(value, key)
        if isinstance(value, Mapping)
        else isinstance(to_plain(value), list) and not (key == "topology" and _is_topology(value))
        for value in table.values()
    )


def _is_topology(values: Any) -> bool:
    """Return whether a list or an array is a mixing matrix, or a sequence of graphs."""
    is_matrix = isinstance(values, np.ndarray) and values.ndim > 1
    return is_matrix or any(isinstance(one, nx.Graph | Topology) for one in values)


def _store_axes(grid: object, folder: Path, graph_keys: Set[str]) -> object:
    if not isinstance(grid, Mapping):
        return grid
    return {
        key: [_store(one, folder) for one in values]
        if key in graph_keys and isinstance(values, list | tuple)
        else values
        for key, values in grid.items()
    }


def _store(given: object, folder: Path, title: str = "") -> object:
    topology = as_topology(given)
    if not isinstance(topology, Topology):
        return topology
    if topology.spec is not None and not saved.own(topology):
        return topology.spec.table()
    if title:
        topology = copy(topology)
        topology.title = title
    path = folder.resolve() / GRAPHS / f"{saved.digest(topology)}.json"
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        for name, data in saved.serialize(topology, path.name).items():
            write_atomically(path.with_name(name), data)
    except OSError as error:
        raise StorageError(f"{path.parent}: cannot be written ({error.strerror})") from None
    return {"name": saved.SAVED, "path": str(path)}
