"""Topologies that a study is given as Python objects, stored as files that its cells can name."""

from collections.abc import Mapping
from copy import copy
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np

from offbeat.core.errors import StorageError
from offbeat.core.registry import to_plain
from offbeat.runtime.run.checkpoint import write_atomically
from offbeat.runtime.studies.study_table import FACTORIES, LABEL, PARTS
from offbeat.topologies import Topology, saved
from offbeat.topologies.convert import as_topology

GRAPHS = "graphs"  # in a study's folder
NAMED_KEYS = (*PARTS, *FACTORIES, "fleet")  # whose values a grid may have as a dict, by name


def store_graphs(study: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Return the study's table with a spec in place of each graph, which is written to ``folder``.

    In the experiment, a list of graphs is one time-varying topology. In a grid, each is a value.
    """
    table = _name_values(study, folder)
    if isinstance(base := table.get("experiment"), Mapping) and "topology" in base:
        table["experiment"] = {**base, "topology": _store(base["topology"], folder)}
    if "grid" in table:
        table["grid"] = _store_axis(table["grid"], folder)
    if isinstance(table.get("zip"), list):
        table["zip"] = [_store_axis(group, folder) for group in table["zip"]]
    return table


def _name_values(study: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Return the study with a labelled ``zip`` table for each dict of named values in its grid."""
    grid, groups = study.get("grid"), study.get("zip", [])
    if not isinstance(grid, Mapping) or not isinstance(groups, list):
        return dict(study)
    table = {**study, "grid": dict(grid)}
    for key, named in grid.items():
        if key not in NAMED_KEYS or not isinstance(named, Mapping) or _lists_options(named, key):
            continue
        del table["grid"][key]
        values = [
            _store(value, folder, str(name)) if key == "topology" else value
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


def _store_axis(grid: object, folder: Path) -> object:
    if not isinstance(grid, Mapping) or not isinstance(grid.get("topology"), list | tuple):
        return grid
    return {**grid, "topology": [_store(one, folder) for one in grid["topology"]]}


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
