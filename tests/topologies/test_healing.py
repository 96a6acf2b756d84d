"""The graphs on which some nodes go on without the others."""

import random

import networkx as nx
import numpy as np
import pytest

from offbeat import ConfigError
from offbeat.runtime.distributed.settings import make_topology
from offbeat.topologies.healing import heal_topology, join_rounds

MATCHINGS = [nx.Graph([(0, 1), (2, 3), (4, 5), (6, 7)]), nx.Graph([(1, 2), (3, 4), (5, 6)])]
UNEVEN = nx.DiGraph([*nx.cycle_graph(8, nx.DiGraph).edges, (0, 4), (0, 2), (5, 1)])
NAMED = [
    "ring",
    "star",
    "torus(2, 4)",
    "hypercube",
    "exponential",
    "one-peer-exponential",
    "matching",
    "tree",
    "barbell",
]


def list_edges(given, members):
    edges = join_rounds(heal_topology(make_topology(given, 8, 0), members))
    return {(members[i], members[j]) for i, j in np.argwhere(edges) if i < j}


@pytest.mark.parametrize("given", [*NAMED, nx.star_graph(7), nx.path_graph(8), UNEVEN, MATCHINGS])
def test_any_members_can_reach_their_mean(given):
    topology, draw = make_topology(given, 8, 0), random.Random(0)
    for size in range(1, 9):
        healed = heal_topology(topology, sorted(draw.sample(range(8), size)))
        assert nx.is_strongly_connected(nx.DiGraph(join_rounds(healed)))
        for k in range(6):
            w = healed.matrix(k).toarray()
            np.testing.assert_allclose([w.sum(0), w.sum(1)], np.ones((2, size)))
            assert w.min() >= 0
            assert healed.directed or np.allclose(w, w.T)


SPOKES = [nx.compose(nx.empty_graph(8), nx.Graph([(0, leaf)])) for leaf in range(1, 8)]


@pytest.mark.parametrize(
    "given", ["one-peer-hypercube", "hyper-hypercube", "base(peers=2)", MATCHINGS, SPOKES]
)
def test_matchings_can_stay_matchings(given):
    topology, draw = make_topology(given, 8, 0), random.Random(0)
    for size in range(1, 9):
        healed = heal_topology(topology, sorted(draw.sample(range(8), size)), in_pairs=True)
        assert nx.is_strongly_connected(nx.DiGraph(join_rounds(healed)))
        for k in range(healed.period):
            w = healed.matrix(k).toarray()
            np.testing.assert_allclose([w.sum(0), w.sum(1)], np.ones((2, size)))
            assert max(degree for _, degree in healed.graph(k).degree) <= 1


def test_a_named_ring_stays_a_ring_and_a_users_is_joined_only_where_it_would_split():
    assert list_edges("ring", [0, 1, 3, 4]) == {(0, 1), (1, 3), (3, 4), (0, 4)}
    assert list_edges(nx.cycle_graph(8), range(7)) == set(nx.path_graph(7).edges)
    assert list_edges(nx.path_graph(8), [0, 1, 3, 4]) == {(0, 1), (1, 3), (3, 4)}


def test_a_directed_graph_gets_weights_only_on_its_edges():
    w = make_topology(UNEVEN, 8, 0).matrix().toarray()
    assert {(j, i) for i, j in np.argwhere(w) if i != j} == set(UNEVEN.edges)
    with pytest.raises(ConfigError, match="reaches every other"):
        make_topology(nx.path_graph(8, nx.DiGraph), 8, 0)
