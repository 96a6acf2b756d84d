"""Lists and functions of networkx graphs as topologies, and the numbering of their nodes."""

import random
import threading

import networkx as nx
import numpy as np
import pytest
from scipy import sparse

import offbeat
from offbeat import ConfigError
from offbeat.topologies import TOPOLOGIES, check, from_matrix, from_networkx, sequences

EVEN = nx.Graph([(0, 1), (2, 3), (4, 5)])
ODD = nx.Graph([(1, 2), (3, 4), (5, 0)])
TASK = "quadratic(4, workers=6)"


def metropolis(graph, n):
    w = np.zeros((n, n))
    for i, j in graph.edges:
        w[i, j] = w[j, i] = 1 / (1 + max(graph.degree[i], graph.degree[j]))
    return w + np.diag(1 - w.sum(axis=1))


def random_graph(k):
    return nx.gnp_random_graph(6, 0.4, seed=k)


def shuffled(graph, seed):
    edges = [
        edge[:: random.Random(seed + at).choice([1, -1])] for at, edge in enumerate(graph.edges)
    ]
    random.Random(seed).shuffle(edges)
    return nx.Graph(edges)


def train(topology, steps=40, **options):
    return offbeat.run(TASK, "dsgd(lr=0.05)", "6 1..3", topology, stop={"steps": steps}, **options)


FORMS = {
    "list": lambda: from_networkx([EVEN, ODD]),
    "tuple": lambda: from_networkx((EVEN, ODD)),
    "function": lambda: from_networkx(lambda k: [EVEN, ODD][k % 2]),
    "cycle of graphs": lambda: sequences.cycle([EVEN, ODD]),
    "cycle of topologies": lambda: sequences.cycle(
        [from_networkx(graph, allow_disconnected=True) for graph in (EVEN, ODD)]
    ),
}


@pytest.mark.parametrize("form", FORMS)
def test_the_two_matchings_of_a_ring_stay_different(form):
    topology = FORMS[form]()
    for k in (0, 1, 2, 101):
        expected = metropolis([EVEN, ODD][k % 2], 6)
        np.testing.assert_array_equal(topology.matrix(k).toarray(), expected)


def test_graphs_matrices_and_a_file_of_the_same_rounds_train_alike(tmp_path):
    lines = [f"{k},{i},{j}\n" for k, graph in enumerate([EVEN, ODD]) for i, j in graph.edges]
    (tmp_path / "t.csv").write_text("round,i,j\n" + "".join(lines))
    expected = train(f"timed:{tmp_path}/t.csv").x
    matrices = [metropolis(EVEN, 6), metropolis(ODD, 6)]
    for given in (
        [EVEN, ODD],
        lambda k: [EVEN, ODD][k % 2],
        matrices,
        np.array(matrices, np.float32),
        [sparse.csr_array(w) for w in matrices],
        lambda k: matrices[k % 2],
    ):
        np.testing.assert_array_equal(train(given).x, expected)


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("rename", [int, str, np.int64, lambda node: node + 1])
def test_integer_nodes_are_numbered_in_ascending_order(seed, rename):
    graph = nx.connected_watts_strogatz_graph(12, 4, 0.5, seed=seed)
    given = nx.relabel_nodes(shuffled(graph, seed), rename)
    np.testing.assert_allclose(from_networkx(given).matrix().toarray(), metropolis(graph, 12))


def test_named_nodes_are_matched_across_rounds_and_absent_ones_rest():
    topology = from_networkx([nx.Graph([("a", "b")]), nx.Graph([("c", "a")])])
    assert topology.names == ("a", "b", "c")
    assert topology.matrix(1).toarray().tolist() == [[0.5, 0, 0.5], [0, 1, 0], [0.5, 0, 0.5]]


def test_a_function_may_introduce_the_fleets_nodes_late():
    result = train(lambda k: nx.Graph([(0, 1)]) if k < 35 else nx.cycle_graph(6))
    assert result.experiment.topology.graph(36).number_of_edges() == 6


def test_an_explicit_matrix_is_indexed_by_node_unless_only_the_graphs_order_fits():
    w = np.array([[0.5, 0.4, 0.1], [0.4, 0.4, 0.2], [0.1, 0.2, 0.7]])
    triangle = nx.Graph([(1, 0), (1, 2), (0, 2)])
    np.testing.assert_array_equal(from_networkx(triangle, w).matrix().toarray(), w)
    path = nx.Graph([(1, 0), (1, 2)])
    in_graph_order = np.array([[0.5, 0.2, 0.3], [0.2, 0.8, 0], [0.3, 0, 0.7]])
    assert from_networkx(path, in_graph_order).matrix()[1, 2] == 0.3


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ([EVEN, EVEN], "all of its rounds together, the graph is in 3 components"),
        ([EVEN, "ring"], "round 1: expected a networkx graph"),
        (lambda k: nx.gnp_random_graph(6, 0.5), "must depend on the round alone"),
        (lambda k: None, "round 0: expected a networkx graph"),
        (lambda: EVEN, "failed for round 0: TypeError"),
        (lambda k: nx.cycle_graph(6 if k < 35 else 7), 'round 35: the nodes "6"'),
        (nx.Graph([(0, 1), ("1", 2)]), "both the nodes 1 and '1'"),
    ],
)
def test_invalid_sequences_are_refused(given, message):
    with pytest.raises(ConfigError, match=message):
        train(given)


@pytest.mark.each(6)
@pytest.mark.parametrize("mode", ["synchronous", "asynchronous"])
@pytest.mark.parametrize(
    "given", [[EVEN, ODD], random_graph, sequences.dropout(nx.cycle_graph(6), 0.3)]
)
def test_a_run_resumes_and_replays_from_its_folder_alone(tmp_path, given, mode):
    whole = train(given, 70, mode=mode)
    train(given, 40, mode=mode, folder=tmp_path)
    resumed = offbeat.resume(tmp_path, overrides=["stop.steps=70"])
    np.testing.assert_array_equal(resumed.x, whole.x)
    np.testing.assert_array_equal(offbeat.replay(tmp_path).x, whole.x)
    np.testing.assert_array_equal(offbeat.replay(tmp_path, topology=given).x, whole.x)
    with pytest.raises(ConfigError, match="differs from that of the run: topology"):
        offbeat.replay(tmp_path, topology=[ODD, EVEN])


@pytest.mark.wide
def test_a_function_that_cannot_be_pickled_is_passed_again(tmp_path):
    lock = threading.Lock()

    def locked(k):
        with lock:
            return random_graph(k)

    result = train(locked, folder=tmp_path)
    with pytest.raises(ConfigError, match="was not stored"):
        offbeat.replay(tmp_path)
    np.testing.assert_array_equal(offbeat.replay(tmp_path, topology=locked).x, result.x)


@pytest.mark.cover
@pytest.mark.wide
@pytest.mark.parametrize("engine", ["zmq", "ray(workers_per_actor=3)"])
@pytest.mark.parametrize("given", [nx.cycle_graph(6), [EVEN, ODD], lambda k: random_graph(k)])
def test_other_engines_train_on_the_same_graphs(tmp_path, engine, given):
    live = train(given, engine=engine, clock="real", pace=0.001, folder=tmp_path)
    np.testing.assert_allclose(live.x, train(given).x, rtol=1e-10)
    np.testing.assert_array_equal(offbeat.replay(tmp_path).x, live.x)
    resumed = offbeat.resume(tmp_path, overrides=["stop.steps=50"])
    np.testing.assert_allclose(resumed.x, train(given, 50).x, rtol=1e-10)


@pytest.mark.parametrize("body", ["[EVEN, ODD]", "lambda k: [EVEN, ODD][k % 2]"])
def test_a_factory_in_a_file_may_return_graphs(tmp_path, body):
    (tmp_path / "mine.py").write_text(
        f"import networkx as nx\nEVEN = nx.Graph({[*EVEN.edges]})\nODD = nx.Graph({[*ODD.edges]})\n"
        f"def graphs():\n    return {body}\n"
    )
    np.testing.assert_array_equal(train(f"{tmp_path}/mine.py:graphs").x, train([EVEN, ODD]).x)


def test_self_loop_weights_are_used_or_refused(tmp_path):
    w = np.array([[0.9, 0.1, 0], [0.1, 0.7, 0.2], [0, 0.2, 0.8]])
    graph = nx.from_numpy_array(w)
    np.testing.assert_allclose(from_networkx(graph).matrix().toarray(), w)
    graph.edges[1, 1]["weight"] = 0.9
    for weights in (None, "attribute", "lazy(attribute)"):
        with pytest.raises(ConfigError, match=r"self-loop of node 1 .* row sums to 1\.2"):
            from_networkx(graph, weights)
    assert from_networkx(graph, "metropolis").matrix()[0, 1] == 1 / 3
    for write, name in ((nx.write_weighted_edgelist, "g.txt"), (nx.write_graphml, "g.graphml")):
        write(graph, tmp_path / name)
        with pytest.raises(ConfigError, match="self-loop of node 1"):
            TOPOLOGIES.parse(f"file:{tmp_path / name}")


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("symmetric", [True, False])
def test_a_float32_matrix_keeps_the_mean(seed, symmetric):
    rng = np.random.default_rng(seed)
    w = sum(share * np.eye(9)[rng.permutation(9)] for share in rng.dirichlet(np.ones(5)))
    w = ((w + w.T) / 2 if symmetric else w).astype(np.float32)
    check(w)
    topology = from_matrix(w)
    exact = topology.matrix().toarray()
    assert topology.directed != symmetric
    np.testing.assert_allclose(exact, w, rtol=0, atol=1e-6)
    np.testing.assert_allclose([exact.sum(axis=0), exact.sum(axis=1)], 1, rtol=0, atol=1e-11)


@pytest.mark.wide
def test_a_study_compares_graphs_lists_and_functions(tmp_path):
    topologies = ["ring", nx.path_graph(6), [EVEN, ODD], lambda k: nx.star_graph(5)]
    experiment = {"task": TASK, "algorithm": "dsgd(lr=0.05)", "fleet": "6 1..3"}
    table = {"experiment": experiment | {"stop": {"steps": 40}}, "grid": {"topology": topologies}}
    found = offbeat.study(table, tmp_path, jobs=1)
    assert [row["loss"] for row in found.rows] == [train(one).final["loss"] for one in topologies]
    assert found.report().is_file()
