"""The graph on which some nodes of a topology go on without the others."""

from collections.abc import Sequence
from contextlib import suppress
from inspect import signature
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray
from scipy import sparse
from scipy.sparse.csgraph import connected_components

from offbeat.core.errors import ConfigError
from offbeat.topologies.contract import TOPOLOGIES, Topology
from offbeat.topologies.matchings import find_pairing_obstacle

WINDOW = 64  # the rounds that stand for a sequence which never repeats


def heal_topology(topology: Topology, members: Sequence[int], in_pairs: bool = False) -> Topology:
    """Return a topology whose node i is ``members[i]``, which are in ascending order.

    A named graph is made again if it exists in that size. Any other loses the missing nodes.
    With ``in_pairs``, a sequence of matchings stays one.
    """
    if len(members) == topology.n:
        return topology
    spec = topology.spec
    if spec is not None and "n" in signature(factory := TOPOLOGIES[spec.name]).parameters:
        with suppress(ConfigError):  # such as a hypercube of seven nodes
            rebuilt: Topology = factory(**{**spec.options, "n": len(members)})
            is_whole = rebuilt.n == len(members) and _count_parts(join_rounds(rebuilt)) == 1
            if is_whole and not (in_pairs and find_pairing_obstacle(rebuilt)):
                return rebuilt
    for node in sorted(set(range(topology.n)) - set(members), reverse=True):
        topology = _remove_node(topology, node, in_pairs)
    return topology


def join_rounds(topology: Topology) -> NDArray[np.bool_]:
    """Return for each [receiver, sender] whether some round has that edge."""
    rounds = range(topology.period or WINDOW)
    edges = np.any([topology.matrix(k).toarray() != 0 for k in rounds], axis=0)
    return edges & ~np.eye(topology.n, dtype=bool)


def _count_parts(edges: NDArray[np.bool_]) -> int:
    return int(connected_components(edges, connection="strong")[0])


def _remove_node(topology: Topology, node: int, in_pairs: bool) -> Topology:
    """Return it without a ``node``, and join that node's neighbours if it would fall apart."""
    edges, rest = join_rounds(topology), np.delete(np.arange(topology.n), node)
    parts = _count_parts(edges)
    # In a directed graph, the rows and the columns cannot both keep their sums otherwise.
    bypasses = topology.directed or _count_parts(edges[np.ix_(rest, rest)]) > parts

    def make_matrix(k: int) -> sparse.csr_array:
        whole = topology.matrix(k).toarray()
        taken, given = whole[rest, node], whole[node, rest]
        is_passed_on = bypasses and taken.sum() > 0
        moved = np.outer(taken, given) / taken.sum() if is_passed_on else np.diag(given)
        return sparse.csr_array(whole[np.ix_(rest, rest)] + moved)

    smaller = Topology(len(rest), make_matrix, period=topology.period, directed=topology.directed)
    if _count_parts(join_rounds(smaller)) <= parts:
        return smaller
    # It has met its neighbours in different rounds.
    neighbours = np.flatnonzero((edges | edges.T)[node, rest]).tolist()
    if not in_pairs:
        return _add_round(smaller, [neighbours])
    path = list(pairwise(neighbours))
    for pairs in filter(None, (path[::2], path[1::2])):
        smaller = _add_round(smaller, pairs)
    return smaller


def _add_round(topology: Topology, groups: Sequence[Sequence[int]]) -> Topology:
    """Return it with a further round after each period, in which each of ``groups`` averages."""
    extra, length = np.eye(topology.n), topology.period or topology.n
    for nodes in groups:
        extra[np.ix_(nodes, nodes)] = 1 / len(nodes)

    def make_matrix(k: int) -> sparse.csr_array:
        passes, place = divmod(k, length + 1)
        return sparse.csr_array(extra) if place == length else topology.matrix(k - passes)

    period = topology.period and length + 1
    return Topology(topology.n, make_matrix, period=period, directed=topology.directed)
