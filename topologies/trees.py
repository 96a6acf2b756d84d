"""Tree topologies, and the spanning trees of any fixed graph."""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray
from scipy import sparse

from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.registry import PositiveInt, Seed
from offbeat.topologies.contract import TOPOLOGIES, Topology
from offbeat.topologies.convert import build_fixed
from offbeat.topologies.weights import Edges, Weights


@TOPOLOGIES.register("tree")
def tree(n: PositiveInt, children: PositiveInt = 2, weights: Weights = "metropolis") -> Topology:
    """A balanced tree with root 0, in which each inner node has ``children`` children."""
    return _join_trees([np.maximum(np.arange(n) - 1, 0) // min(children, n)], weights)


@TOPOLOGIES.register("random-tree")
def random_tree(n: PositiveInt, weights: Weights = "metropolis", seed: Seed = 0) -> Topology:
    """A random recursive tree: each node is attached to a uniformly drawn earlier one."""
    parents = rng(seed, "random-tree").integers(np.maximum(np.arange(n), 1))
    return _join_trees([parents], weights)


@TOPOLOGIES.register("double-binary-tree")
def double_binary_tree(n: PositiveInt, weights: Weights = "metropolis") -> Topology:
    """Two binary trees on the same nodes; the inner nodes of one are leaves of the other.

    In the first, node i has the parent floor(i / 2). The second is the first with the nodes in
    reverse order. RelaySGD sends half of the model over each; other methods use their union.
    """
    parents = np.arange(n) // 2
    return _join_trees([parents, n - 1 - parents[::-1]], weights)


def _join_trees(trees: Sequence[NDArray], weights: Weights = "metropolis") -> Topology:
    """Return the union of trees, each given as its nodes' parents ``[n]``."""
    n = len(trees[0])
    topology = build_fixed(Edges(n, [np.arange(n)] * len(trees), trees), weights)
    topology.trees = tuple(trees)
    return topology


def find_spanning_trees(topology: Topology) -> Topology:
    """Return ``topology`` if it is made of trees, and else a shallow spanning tree of it.

    That is the breadth-first tree from the middle of a long shortest path. A tree keeps its edges.

    Raises:
        ConfigError: The graph changes, is directed or is not connected.

    >>> find_spanning_trees(TOPOLOGIES.parse("path(5)")).trees[0].tolist()
    [1, 2, 2, 2, 3]
    """
    if topology.trees:
        return topology
    if topology.period != 1 or topology.directed:
        problem = "changes between rounds" if topology.period != 1 else "is directed"
        raise ConfigError(
            f"topology: a spanning tree needs a fixed, undirected graph, and this one {problem}. "
            'Use "double-binary-tree", "tree" or "path", for example.'
        )
    links = abs(topology.matrix())
    order, _ = _search(links, 0)
    if len(order) < topology.n:
        raise ConfigError("topology: the graph has no spanning tree. Use a connected one.")
    order, parents = _search(links, order[-1])
    path = _walk_to_root(parents, order[-1])
    _, parents = _search(links, path[len(path) // 2])
    return _join_trees([parents])


def measure_height(parents: NDArray) -> int:
    """Return the largest distance from the root in a tree, given as its nodes' parents ``[n]``."""
    height = 0
    nodes = np.arange(len(parents))
    while (nodes != parents[nodes]).any():
        nodes = np.unique(parents[nodes])
        height += 1
    return height


def _search(links: sparse.csr_array, root: int) -> tuple[NDArray, NDArray]:
    """Return the nodes in breadth-first order from ``root``, and each node's parent."""
    from scipy.sparse.csgraph import breadth_first_order  # slow to load

    order, parents = breadth_first_order(links, root, directed=False)
    parents[root] = root
    return order, parents


def _walk_to_root(parents: NDArray, node: int) -> list[int]:
    path = [node]
    while parents[path[-1]] != path[-1]:
        path.append(parents.item(path[-1]))
    return path
