"""Topologies that a study is given as Python objects, stored as files that its cells can name."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from offbeat.core.errors import StorageError
from offbeat.runtime.run.checkpoint import write_atomically
from offbeat.topologies import Topology, saved
from offbeat.topologies.convert import as_topology

GRAPHS = "graphs"  # in a study's folder


def store_graphs(study: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Return the study's table with a spec in place of each graph, which is written to ``folder``.

    In the experiment, a list of graphs is one time-varying topology. In a grid, each is a value.
    """
    table = dict(study)
    if isinstance(base := table.get("experiment"), Mapping) and "topology" in base:
        table["experiment"] = {**base, "topology": _store(base["topology"], folder)}
    if "grid" in table:
        table["grid"] = _store_axis(table["grid"], folder)
    if isinstance(table.get("zip"), list):
        table["zip"] = [_store_axis(group, folder) for group in table["zip"]]
    return table


def _store_axis(grid: object, folder: Path) -> object:
    if not isinstance(grid, Mapping) or not isinstance(grid.get("topology"), list | tuple):
        return grid
    return {**grid, "topology": [_store(one, folder) for one in grid["topology"]]}


def _store(given: object, folder: Path) -> object:
    topology = as_topology(given)
    if not isinstance(topology, Topology):
        return topology
    if topology.spec is not None and not saved.own(topology):
        return topology.spec.table()
    path = folder.resolve() / GRAPHS / f"{saved.digest(topology)}.json"
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        for name, data in saved.serialize(topology, path.name).items():
            write_atomically(path.with_name(name), data)
    except OSError as error:
        raise StorageError(f"{path.parent}: cannot be written ({error.strerror})") from None
    return {"name": saved.SAVED, "path": str(path)}
