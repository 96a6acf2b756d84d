"""Topologies that were made in Python, as a run stores them in its folder.

The JSON file holds W, the edges, names and positions of every round of a period. Of a sequence
without a period it holds the first rounds, which is all that reports use. The function behind such
a sequence is pickled beside it, and is loaded only to run the experiment. The four bytes after the
pickle identify the bytecode of the Python that wrote it.
"""

import hashlib
import json
import pickle
import sysconfig
from collections.abc import Mapping
from functools import cached_property
from importlib.util import MAGIC_NUMBER
from pathlib import Path
from typing import Any

import cloudpickle
import networkx as nx
import numpy as np
from scipy import sparse

from offbeat.core.errors import ConfigError
from offbeat.core.imports import CODE_FORBIDDEN, check_code
from offbeat.core.input_rules import is_legacy
from offbeat.core.limits import MAX_WORKERS, check_limit
from offbeat.core.logs import log
from offbeat.core.user_pickle import dump_with_folders
from offbeat.topologies.contract import TOPOLOGIES, Topology, graph_of
from offbeat.topologies.spectral import WINDOW

SAVED = "saved"
PICKLE_SUFFIX = ".pickle"
MAX_SAVED_ROUNDS = 4096  # a longer period is stored like a function
PASS_AGAIN = "Pass it again in Python, as in offbeat.resume(folder, topology=...)."


def own(topology: Topology) -> bool:
    """Return whether it was made in Python, so that a run stores it in its folder."""
    spec = topology.spec
    if spec is not None and spec.name == SAVED:
        return True
    if is_legacy():
        return topology.period == 1 and spec is None
    return spec is None or not spec.portable()


def count_rounds(topology: Topology) -> int:
    """Return how many rounds of a topology are stored."""
    period = topology.period
    return period if period is not None and period <= MAX_SAVED_ROUNDS else WINDOW


def digest(topology: Topology) -> str:
    """Return a digest of W in the rounds that are stored."""
    hashed = hashlib.blake2b(digest_size=16)
    for k in range(count_rounds(topology)):
        w = topology.matrix(k).sorted_indices()
        for part in (w.indptr, w.indices, w.data):
            hashed.update(part.astype("<f8").data)
    return hashed.hexdigest()


def text(topology: Topology) -> str:
    """Return the JSON from which ``saved`` builds a topology with bitwise identical weights."""
    first, *later = (_describe_round(topology, k) for k in range(count_rounds(topology)))
    table = {"n": topology.n, "directed": bool(topology.directed), "names": topology.names, **first}
    if topology.period != 1:
        table |= {"period": topology.period, "later_rounds": later}
    if topology.title:
        table["title"] = topology.title
    return json.dumps(table) + "\n"


def name_topology(topology: Topology) -> str:
    """Return the title of a topology that was made in Python, or else a short description."""
    if topology.title:
        return topology.title
    nodes = f"{topology.n:,} nodes"
    if topology.period is None:
        return f"changing graph of {nodes}"
    if topology.period > 1:
        return f"{topology.period:,} graphs of {nodes} in turn"
    edges = "directed edges" if topology.directed else "edges"
    return f"{nodes}, {topology.graph().number_of_edges():,} {edges}"


def _describe_round(topology: Topology, k: int) -> dict[str, object]:
    graph = topology.graph(k)
    w = topology.matrix(k).tocoo()
    table: dict[str, object] = {
        "w": list(zip(w.row.tolist(), w.col.tolist(), w.data.tolist(), strict=True)),
        "edges": [[int(i), int(j)] for i, j in graph.edges],
    }
    nodes = [graph.nodes[i] for i in range(topology.n)]
    if any("label" in node for node in nodes):
        table["label"] = [str(node.get("label", i)) for i, node in enumerate(nodes)]
    if all(np.shape(node.get("pos")) == (2,) for node in nodes):
        table["pos"] = [np.asarray(node["pos"], float).tolist() for node in nodes]
    return table


def serialize(topology: Topology, name: str) -> dict[str, bytes]:
    """Return the files that store ``topology``, by name; ``name`` is that of the JSON file."""
    contents = {name: text(topology).encode()}
    if count_rounds(topology) != topology.period:
        whole = topology.function if isinstance(topology, SavedTopology) else topology
        try:
            pickled = dump_with_folders(whole, cloudpickle)
        except (pickle.PicklingError, TypeError, AttributeError) as error:
            log.warning("The topology's function cannot be stored (%s). %s", error, PASS_AGAIN)
        else:
            contents[str(Path(name).with_suffix(PICKLE_SUFFIX))] = pickled + MAGIC_NUMBER
    return contents


class SavedTopology(Topology):
    """A topology that was read from a run folder.

    Args:
        path: The JSON file.
        table: Its contents.

    Attributes:
        stored_rounds: How many rounds the JSON file holds.
    """

    def __init__(self, path: Path, table: Mapping[str, Any]) -> None:
        n = int(table["n"])
        directed = bool(table["directed"])
        check_limit("n", n, MAX_WORKERS, "nodes")
        rounds = [_read_round(one, n, directed) for one in (table, *table.get("later_rounds", ()))]
        self._path = path
        self._rounds = rounds
        self.stored_rounds = len(rounds)
        period = table.get("period", 1)  # without code, a very long one is only known in part
        super().__init__(
            n,
            self._find_matrix,
            graph=self._find_graph,
            period=None if CODE_FORBIDDEN.get() and period != len(rounds) else period,
            directed=directed,
            names=table.get("names"),
        )
        self.title = str(table.get("title", ""))

    @property
    def is_complete(self) -> bool:
        """Whether all rounds are known without running code."""
        return self.period == self.stored_rounds

    @cached_property
    def function(self) -> Topology:
        """The pickled topology, which has the later rounds. Loading it runs code."""
        path = self._path.with_suffix(PICKLE_SUFFIX)
        if not path.is_file():
            raise ConfigError(f"{path}: the topology's function was not stored. {PASS_AGAIN}")
        check_code(path)
        pickled = path.read_bytes()
        if b"CodeType" in pickled and not _is_own_bytecode(pickled, path.parent):
            raise ConfigError(
                f"{path}: another version of Python has compiled the topology's function, and "
                f"Python {sysconfig.get_python_version()} cannot run it. {PASS_AGAIN}"
            )
        try:
            topology: Topology = pickle.loads(pickled)
            same = digest(topology) == digest(self)
        except Exception as error:  # user code may raise anything
            why = f"{type(error).__name__}: {error}"
            raise ConfigError(f"{path}: cannot be loaded ({why}). {PASS_AGAIN}") from error
        if not same:
            raise ConfigError(
                f"{path}: the function now returns other graphs than it did. {PASS_AGAIN}"
            )
        return topology

    def _find_matrix(self, k: int) -> sparse.csr_array:
        return self._rounds[k][0] if k < self.stored_rounds else self.function.matrix(k)

    def _find_graph(self, k: int) -> nx.Graph:
        return self._rounds[k][1] if k < self.stored_rounds else self.function.graph(k)


def _is_own_bytecode(pickled: bytes, folder: Path) -> bool:
    """Return whether this version of Python wrote a pickle. Another's code would crash it."""
    if not pickled.endswith(pickle.STOP):
        return pickled.endswith(MAGIC_NUMBER)
    record = folder / "environment.json"  # before run folders of format 3, only this tells
    environments = json.loads(record.read_bytes()) if record.is_file() else []
    versions = {one.get("Python", "").rpartition(".")[0] for one in environments}
    return versions == {sysconfig.get_python_version()}


def _read_round(
    table: Mapping[str, Any], n: int, directed: bool
) -> tuple[sparse.csr_array, nx.Graph]:
    i, j, w = zip(*table["w"], strict=True)
    if len(w) < n:
        raise ValueError(f"{len(w)} weights for {n} nodes")
    matrix = sparse.csr_array((w, (i, j)), shape=(n, n))
    graph = graph_of(sparse.csr_array((n, n)), directed)
    graph.add_edges_from(table["edges"])
    for key in ("label", "pos"):
        nx.set_node_attributes(graph, dict(enumerate(table.get(key, []))), key)
    return matrix, graph


@TOPOLOGIES.register(SAVED)
def saved(path: str) -> Topology:
    """A graph, matrix or sequence of these that a run from Python stored in its folder."""
    try:
        return SavedTopology(Path(path), json.loads(Path(path).read_text(encoding="utf-8")))
    except (OSError, ValueError, KeyError, TypeError, RecursionError) as error:
        raise ConfigError(f"{path}: is not a topology that a run has stored ({error})") from None
