"""A user's directed graphs get suitable weights, and a disconnected sequence gets a note."""

import networkx as nx
import numpy as np
import pytest

import offbeat
from offbeat.topologies import TOPOLOGIES, from_networkx
from offbeat.topologies.healing import heal_topology

RING = nx.cycle_graph(3, nx.DiGraph)
ONE_WAY = [nx.DiGraph([edge]) for edge in RING.edges]


@pytest.mark.parametrize("graphs", [ONE_WAY, lambda k: ONE_WAY[k % 3]], ids=["list", "function"])
def test_push_sum_finds_the_optimum_over_edges_without_a_way_back(graphs):
    weights = from_networkx(graphs).matrix(0).toarray()
    assert weights.tolist() == [[0.5, 0, 0], [0.5, 1, 0], [0, 0, 1]]
    result = offbeat.run("quadratic", "gradient-push(lr=0.01)", 3, graphs, stop={"steps": 1000})
    assert result.final["distance2"] < 1e-3 * result.metrics[0]["distance2"]


def test_push_sum_loses_no_mass_when_such_a_sequence_heals():
    healed = heal_topology(from_networkx(ONE_WAY), [0, 2])
    np.testing.assert_allclose([healed.matrix(k).sum(axis=0) for k in range(healed.period)], 1)


def test_other_methods_refuse_such_an_edge_in_any_round():
    with pytest.raises(offbeat.ConfigError, match="suit gradient-push only"):
        offbeat.run("quadratic", "dsgd", 3, [RING, ONE_WAY[0]])
    with pytest.raises(offbeat.ConfigError, match="round 40 has an edge that lies on no cycle"):
        offbeat.run("quadratic", "dsgd", 3, lambda k: RING if k < 40 else ONE_WAY[0])


def test_a_directed_graph_from_a_file_gets_doubly_stochastic_weights(tmp_path):
    nx.write_graphml(nx.DiGraph([*RING.edges, (0, 2)]), tmp_path / "a.graphml")
    weights = TOPOLOGIES["file"](tmp_path / "a.graphml").matrix()
    np.testing.assert_allclose([weights.sum(axis=0), weights.sum(axis=1)], 1)


@pytest.mark.parametrize(("edges", "notes"), [([(0, 1), (2, 3)], 1), ([(0, 1), (2, 3), (1, 2)], 0)])
def test_a_sequence_that_never_connects_its_nodes_gets_a_note(edges, notes):
    result = offbeat.run(
        "quadratic", "dsgd", 4, lambda k: nx.Graph([edges[k % len(edges)]]), stop={"steps": 2}
    )
    assert sum("together leave 2 groups" in note for note in result.notes) == notes
