"""Data, traces, graphs, links and hosts are joined by the names of their sites."""

import random
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

import offbeat
from offbeat import ConfigError
from offbeat.runtime.experiment.loading import from_table
from offbeat.topologies import from_networkx, sequences

SITES = {k: f"site-{k}" for k in range(1, 12)}  # site k has k + 1 rows and takes k seconds
TASK = "logistic('d.csv', target='y', partition='column(site)')"


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = [f"{name},{j},{j % 2}\n" for k, name in SITES.items() for j in range(k + 1)]
    Path("d.csv").write_text("site,a,y\n" + "".join(rows))
    write_trace(SITES)


def write_trace(sites):
    rows = [f"{name},{k}\n" for k, name in sites.items()]
    Path("t.csv").write_text("worker,seconds\n" + "".join(rows))


def build_path(seed):
    edges = [(SITES[k], SITES[k + 1]) for k in range(1, 11)]
    random.Random(seed).shuffle(edges)
    return nx.Graph(edges)


def measure_seconds(result):
    seconds = {int(row[1]): round(row[6] - row[5]) for row in result.trace}
    return [seconds[worker] for worker in range(11)]


@pytest.mark.parametrize("seed", range(3))
def test_each_worker_has_the_data_speed_and_neighbours_of_one_site(seed):
    result = offbeat.run(
        TASK, "dsgd", "trace:t.csv", build_path(seed), stop={"steps": 3}, folder="r"
    )
    site = result.experiment.task.sizes - 1
    assert result.experiment.worker_names == tuple(SITES[k] for k in site)
    assert measure_seconds(result) == site.tolist()
    neighbours = result.experiment.topology.matrix().toarray() > 0
    np.testing.assert_array_equal(neighbours, abs(site[:, None] - site) <= 1)
    resumed = offbeat.resume("r", overrides=["stop.steps=6"])
    whole = offbeat.run(TASK, "dsgd", "trace:t.csv", build_path(seed), stop={"steps": 6})
    np.testing.assert_array_equal(resumed.x, whole.x)
    assert resumed.final["time_s"] == whole.final["time_s"]


def test_a_trace_follows_the_graph_if_the_data_have_no_names():
    nx.write_edgelist(build_path(0), "g.txt", data=False)
    result = offbeat.run("quadratic(3)", "dsgd", "trace:t.csv", "file:g.txt", stop={"steps": 2})
    assert [SITES[k] for k in measure_seconds(result)] == list(result.experiment.topology.names)


def test_links_and_hosts_follow_the_data():
    lines = [f"{name},server,{k}000\n" for k, name in SITES.items()]
    Path("l.csv").write_text("source,target,bandwidth\n" + "".join(lines))
    links = {"name": "graph", "file": "l.csv", "workers": list(SITES.values())}
    table = {"task": TASK, "algorithm": "dsgd", "topology": "ring"}
    (experiment,) = from_table(table | {"fleet": {"workers": 11, "links": links}})
    site = (experiment.task.sizes - 1).tolist()
    made = experiment.fleet.links
    assert [made.capacity[made.route(w, -1).shared[0]] / 1000 for w in range(11)] == site
    assert experiment.seat_hosts({name: k for k, name in SITES.items()}) == site
    assert experiment.seat_hosts({f"gpu{k}": k for k in SITES}) == list(SITES)


def test_hosts_that_look_counted_are_still_matched_by_name():
    topology = from_networkx(nx.Graph([("n1", "n0"), ("n0", "n2")]))
    assert topology.seated({"n0": 0, "n1": 1, "n2": 2}) == [1, 0, 2]


@pytest.mark.parametrize(
    ("sites", "message"),
    [
        (SITES | {3: "site-03"}, 'only in the data: "site-3"; only in the trace t.csv: "site-03"'),
        ({k: SITES[k] for k in range(1, 11)}, 'only in the data: "site-11"'),
    ],
)
def test_names_that_do_not_match_are_reported(sites, message):
    write_trace(sites)
    with pytest.raises(ConfigError, match=message):
        offbeat.run(TASK, "pure", "trace:t.csv")


def test_unrelated_names_are_paired_by_position_with_a_note():
    write_trace({k: f"gpu{k}" for k in SITES})
    result = offbeat.run(TASK, "pure", "trace:t.csv", stop={"steps": 60})
    assert measure_seconds(result) == list(SITES)
    assert any("paired in this order" in note for note in result.notes)


def store_in_first_format(table):
    """Run under the first input rules, and leave the folder as releases before them did."""
    from offbeat.runtime.api.api import execute

    result = execute(from_table(table | {"input_rules": 1, "stop": {"steps": 60}})[0], Path("old"))
    lines = Path("old/experiment.toml").read_text().splitlines(keepends=True)
    kept = [line for line in lines if not line.startswith(("format =", "input_rules ="))]
    Path("old/experiment.toml").write_text("".join(kept))
    return result


def test_a_stored_run_keeps_pairing_by_position():
    store_in_first_format({"task": TASK, "algorithm": "pure", "fleet": "trace:t.csv"})
    for steps in (80, 100):  # the first call writes experiment.toml again
        resumed = offbeat.resume("old", overrides=[f"stop.steps={steps}"])
        assert measure_seconds(resumed) == list(SITES)


def test_a_stored_run_keeps_the_insertion_order_of_graphs_that_are_passed_again():
    graphs = [nx.Graph([(0, 1), (2, 3)]), nx.Graph([(1, 2), (3, 0)])]
    table = {"task": "quadratic(3)", "algorithm": "dsgd", "fleet": 4}
    first = from_networkx(graphs[0], allow_disconnected=True)
    stored = store_in_first_format(table | {"topology": sequences.cycle([first, first])})
    again = sequences.cycle([from_networkx(graph, allow_disconnected=True) for graph in graphs])
    np.testing.assert_array_equal(offbeat.replay("old", topology=again).x, stored.x)


def test_a_stored_run_keeps_the_nameless_worker_of_its_trace():
    Path("t.csv").write_text("worker,seconds\nalder,1\n,2\nbirch,9\n")
    stored = store_in_first_format(
        {"task": "quadratic", "algorithm": "pure", "fleet": "trace:t.csv"}
    )
    resumed = offbeat.resume("old", overrides=["stop.steps=80"])
    np.testing.assert_array_equal(resumed.trace[:60], stored.trace[:60])
    assert resumed.experiment.fleet.workers == 3


@pytest.mark.parametrize(("last", "notes"), [(3, 0), (5, 1)])
def test_different_sets_of_numbers_get_a_note(last, notes):
    write_trace({1: 1, 2: 2, 3: last})
    table = {"task": "quadratic", "algorithm": "dsgd", "fleet": "trace:t.csv"}
    assert len(from_table(table | {"topology": nx.path_graph([1, 2, 3])})[0].notes) == notes
