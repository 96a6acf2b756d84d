"""Trees, spanning trees and the regular graph that is redrawn in every round."""

import networkx as nx
import numpy as np
import pytest

from offbeat.core.errors import ConfigError
from offbeat.topologies import TOPOLOGIES, from_networkx
from offbeat.topologies.trees import find_spanning_trees, measure_height


def to_graph(parents):
    graph = nx.empty_graph(len(parents))
    graph.add_edges_from((i, j) for i, j in enumerate(parents.tolist()) if i != j)
    return graph


@pytest.mark.parametrize("n", [1, 2, 7, 16])
@pytest.mark.parametrize("children", [1, 2, 3])
def test_tree_is_the_balanced_tree_of_networkx(n, children):
    graph = TOPOLOGIES.parse(f"tree(children={children})", n=n).graph()
    assert nx.utils.edges_equal(graph.edges, nx.full_rary_tree(children, n).edges)


def test_random_trees_are_trees_and_depend_on_the_seed():
    first, second = (TOPOLOGIES.parse("random-tree", n=20, seed=seed).graph() for seed in (0, 1))
    assert nx.is_tree(first)
    assert nx.is_tree(second)
    assert not nx.utils.edges_equal(first.edges, second.edges)


@pytest.mark.parametrize("n", [1, 2, 5, 16])
def test_no_node_has_more_than_four_edges_in_two_binary_trees(n):
    first, second = map(to_graph, TOPOLOGIES.parse("double-binary-tree", n=n).trees)
    assert nx.is_tree(first)
    assert nx.utils.edges_equal(first.edges, [(i, i // 2) for i in range(1, n)])
    assert nx.utils.edges_equal(second.edges, [(n - 1 - i, n - 1 - j) for i, j in first.edges])
    assert max(first.degree[i] + second.degree[i] for i in range(n)) <= 4


@pytest.mark.parametrize("spec", ["ring(9)", "path(8)", "star(5)", "torus(3, 4)", "complete(1)"])
def test_a_spanning_tree_uses_the_graphs_edges_and_is_shallow(spec):
    topology = TOPOLOGIES.parse(spec)
    (parents,) = find_spanning_trees(topology).trees
    assert nx.is_tree(to_graph(parents))
    assert all(topology.graph().has_edge(*edge) for edge in to_graph(parents).edges)
    assert measure_height(parents) == nx.radius(topology.graph())


@pytest.mark.parametrize(
    ("topology", "problem"),
    [
        (TOPOLOGIES.parse("matching(4)"), "changes between rounds"),
        (TOPOLOGIES.parse("exponential(8)"), "is directed"),
        (from_networkx(nx.empty_graph(3), allow_disconnected=True), "no spanning tree"),
    ],
)
def test_some_graphs_have_no_spanning_tree(topology, problem):
    with pytest.raises(ConfigError, match=problem):
        find_spanning_trees(topology)


@pytest.mark.parametrize(("n", "degree"), [(16, 7), (16, 1), (9, 6), (5, 4)])
def test_epidemic_graphs_are_regular_with_equal_weights(n, degree):
    topology = TOPOLOGIES.parse(f"epidemic(degree={degree})", n=n)
    for k in range(5):
        matrix = topology.matrix(k).toarray()
        np.testing.assert_array_equal(matrix, matrix.T)
        assert ((matrix > 0).sum(axis=1) == degree + 1).all()
        assert set(matrix[matrix > 0]) == {1 / (degree + 1)}


def test_epidemic_graphs_are_redrawn_and_not_merely_relabelled():
    topology = TOPOLOGIES.parse("epidemic(degree=3)", n=16)
    assert len({sum(nx.triangles(topology.graph(k)).values()) for k in range(20)}) > 1
    again = TOPOLOGIES.parse("epidemic(degree=3)", n=16)
    assert (again.matrix(7) != topology.matrix(7)).nnz == 0
    with pytest.raises(ConfigError, match="n x degree even"):
        TOPOLOGIES.parse("epidemic(degree=3)", n=5)
