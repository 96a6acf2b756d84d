"""One table, saved in the ways that editors and spreadsheets do, reads back the same."""

import json
import random
import unicodedata
from pathlib import Path

import networkx as nx
import numpy as np
import pandas as pd
import pytest

from offbeat import ConfigError, Fleet
from offbeat.core import input_rules
from offbeat.runtime.experiment.loading import read
from offbeat.runtime.network.hosts import read_hosts
from offbeat.runtime.studies.study import Study
from offbeat.topologies import TOPOLOGIES
from offbeat.workers.data import datasets as data
from offbeat.workers.fleet.traces import read_worker_names, recorded_times

SITES = ["Bern", "Genève", "Málaga", "Zürich"]
CLASSES = ["Mild", "None", "Sévère"]
SEEDS = range(40)
ENCODINGS = ["utf-8", "utf-8-sig", "utf-16"]


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save(header, rows, seed):
    """Write the table to t.csv in a form that the seed chooses."""
    rng = random.Random(seed)
    separator = rng.choice(",;\t")
    decimal = rng.choice(".,") if separator == ";" else "."
    pad, quote, mixed_unicode = (rng.random() < 0.5 for _ in range(3))
    trailing = separator * rng.choice([0, 0, 1, 3])

    def write_cell(value):
        text = repr(value).replace(".", decimal) if isinstance(value, float) else str(value)
        if mixed_unicode:
            text = unicodedata.normalize(rng.choice(["NFC", "NFD"]), text)
        text = f'"{text}"' if quote else text
        return " " * rng.randrange(3) + text + " " * rng.randrange(3) if pad else text

    lines = [separator.join(map(write_cell, row)) + trailing for row in [header, *rows]]
    empty = separator * (len(header) - 1) + trailing
    for _ in range(rng.choice([0, 3])):
        lines.insert(rng.randint(0, len(lines)), rng.choice(["", empty]))
    titles = [[], ["Results"], [f"Results{empty}", empty], ["Exported 3 May, 2024", ""]]
    text = rng.choice(["\n", "\r\n"]).join([*rng.choice(titles), *lines]) + rng.choice(["", "\n"])
    Path("t.csv").write_bytes(text.encode(rng.choice(ENCODINGS)))
    return "t.csv"


@pytest.mark.each(3)
@pytest.mark.parametrize("seed", SEEDS)
def test_data_read_back_the_same(seed):
    rng = np.random.default_rng(seed)
    features, labels, sites = (
        rng.normal(size=(12, 2)).round(4),
        np.arange(12) % 3,
        np.arange(12) % 4,
    )
    rows = [
        [SITES[s], *x, CLASSES[y]] for s, x, y in zip(sites, features.tolist(), labels, strict=True)
    ]
    path = save(["site", "a", "b", "état"], rows, seed)
    found = data.read(path, "float64", target="état", column="site")
    np.testing.assert_array_equal(found.features, features)
    np.testing.assert_array_equal(found.labels, labels)
    assert found.by.tolist() == [SITES[s] for s in sites]


@pytest.mark.parametrize("seed", SEEDS)
def test_graphs_read_back_the_same(seed):
    weights = (np.random.default_rng(seed).integers(1, 50, 4) / 100).tolist()
    rows = [[SITES[i], SITES[(i + 1) % 4], weights[i]] for i in range(4)]
    topology = TOPOLOGIES.parse(f"file:{save(['source', 'target', 'weight'], rows, seed)}")
    assert list(topology.names) == SITES
    assert [topology.matrix()[i, (i + 1) % 4] for i in range(4)] == weights


@pytest.mark.parametrize("seed", SEEDS)
def test_traces_read_back_the_same(seed):
    seconds = np.random.default_rng(seed).uniform(1, 9, (4, 2)).round(2).tolist()
    merged = seed % 2  # the worker's cell spans its rows
    rows = [
        ["" if merged and job else site, seconds[i][job]]
        for i, site in enumerate(SITES)
        for job in range(2)
    ]
    path = Path(save(["worker", "seconds"], rows, seed))
    assert read_worker_names(path) == SITES
    assert recorded_times(path, 4) == seconds


@pytest.mark.parametrize("seed", SEEDS[:15])
def test_links_and_timed_edges_read_back_the_same(seed):
    rows = [[site, "server", 1000.5 * (i + 1)] for i, site in enumerate(SITES)]
    path = save(["source", "target", "bandwidth"], rows, seed)
    links = Fleet(workers=4, links={"name": "graph", "file": path, "workers": SITES}).links
    assert [links.capacity[links.route(i, -1).shared[0]] for i in range(4)] == [r[2] for r in rows]
    rows = [[k, SITES[k], SITES[k + 1]] for k in range(3)]
    timed = TOPOLOGIES.parse(f"timed:{save(['round', 'source', 'target'], rows, seed)}")
    assert [list(timed.graph(k).edges) for k in range(3)] == [[(k, k + 1)] for k in range(3)]


@pytest.mark.parametrize("text", [",1\na,2\n", "a,1\nb,2\na,3\n,4\n"])
def test_a_blank_worker_that_is_not_a_merged_cell_is_refused(text):
    Path("t.csv").write_text("worker,seconds\n" + text)
    with pytest.raises(ConfigError, match=r"line \d.* has no worker"):
        Fleet.parse("trace:t.csv")


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("form", ["edges", "both directions", "neighbours", "node and neighbours"])
def test_lists_that_begin_with_the_node_count(seed, form):
    graph = nx.connected_watts_strogatz_graph(8, 4, 0.5, seed=seed) if seed else nx.cycle_graph(8)
    rows = {
        "edges": graph.edges,
        "both directions": graph.to_directed().edges,
        "neighbours": [graph[i] for i in range(8)],
        "node and neighbours": [[i, *graph[i]] for i in range(8)],
    }[form]
    Path("g.txt").write_text("8\n" + "".join(" ".join(map(str, row)) + "\n" for row in rows))
    found = TOPOLOGIES.parse("file:g.txt").graph()
    assert {*map(frozenset, found.edges)} == {*map(frozenset, graph.edges)}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("4\n0 1\n1 2\n", "cut off from the largest: 3"),
        ("2\n0 1\n1 2\n", "counts 2 nodes, but its edges join 3"),
        ("5\n1 4\n0 2\n1 3\n2 4\n0 3\n", "may list 5 edges or the neighbours of 5 nodes"),
    ],
)
def test_a_node_count_is_checked(text, message):
    Path("g.edges").write_text(text)
    with pytest.raises(ConfigError, match=message):
        TOPOLOGIES.parse("file:g.edges")


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_byte_order_marks(encoding):
    Path("h.toml").write_text('[[hosts]]\nname = "a"\naddress = "127.0.0.1"\n', encoding)
    assert read_hosts(Path("h.toml")).hosts[0].name == "a"
    Path("d.svm").write_text("1 1:0.5\n-1 1:0.25\n", encoding)
    assert data.load("d.svm")[0].tolist() == [[0.5], [0.25]]
    Path("e.toml").write_text('task = "quadratic(3)"\nalgorithm = "pure"\n', encoding)
    assert read(Path("e.toml"))[0].task.dim == 3


@pytest.mark.parametrize("y", [[1, 0], [1.0, 0.0], [[1], [0]], ["b", "a "]])
@pytest.mark.parametrize("encoding", ENCODINGS)
def test_labels_of_leaf_npz_and_parquet(y, encoding):
    users = {name: {"x": [[0.5], [1.5]], "y": y} for name in ("10", "2")}
    leaf = {"users": list(users), "num_samples": [2, 2], "user_data": users}
    Path("d.json").write_text(json.dumps(leaf), encoding)
    found = data.read("d.json", column="user")
    assert (found.labels.tolist(), found.by.tolist()) == ([1, 0, 1, 0], [10, 10, 2, 2])
    np.savez("d.npz", train_images=np.eye(2), train_labels=y)
    assert data.load("d.npz")[1].tolist() == [1, 0]
    pd.DataFrame({"a": [1, 2], "y": y}).to_parquet("d.parquet")
    assert data.load("d.parquet", target="y")[1].tolist() == [1, 0]


def test_parquet_columns_are_used_or_named(caplog):
    columns = {"age": [3, 4], "text": [[0.5, 1.5]] * 2, "note": ["a", "b"], "y": [0, 1]}
    frame = pd.DataFrame(columns | {"site": ["u", "v"], "id": [7, 9]})
    frame.set_index(["site", "id"]).to_parquet("d.parquet")
    found = data.read("d.parquet", target="y", column="site")
    assert (found.features.tolist(), found.by.tolist()) == ([[3, 0.5, 1.5], [4, 0.5, 1.5]], [*"uv"])
    assert '"note" (not numbers)' in caplog.text
    assert '"id" (the table\'s index)' in caplog.text


def test_stored_runs_keep_their_classes_features_and_workers():
    Path("d.csv").write_text("a,y\n1,yes \n2,no\n3,yes\n")
    Path("t.csv").write_text("worker,seconds\nalder,1\n,1\n")
    pd.DataFrame({"x": [[0.5]] * 2, "age": [3, 4], "y": [0, 1]}).to_parquet("d.parquet")
    with input_rules.use(input_rules.LEGACY):
        assert data.load("d.csv", target="y")[1].tolist() == [2, 0, 1]
        assert data.load("d.parquet", target="y")[0].shape == (2, 1)
        assert Fleet.parse("trace:t.csv").workers == 2


def test_paths_are_relative_to_the_experiment_file(caplog):
    Path("sub").mkdir()
    Path("sub/g.edges").write_text("0 1\n1 2\n")
    Path("sub/d.csv").write_text("a,y\n" + "1,0\n2,1\n" * 3)
    Path("sub/t.csv").write_text("worker,seconds\n0,1\n1,2\n2,3\n")
    Path("sub/mine.py").write_text(
        "from offbeat.algorithms.gossip.dsgd import dsgd\ndef method():\n    return dsgd()\n"
    )
    Path("sub/e.toml").write_text(
        "task = \"logistic('d.csv', target='y')\"\nalgorithm = 'mine.py:method'\n"
        "topology = \"dropout(file('g.edges'))\"\nfleet = 'trace:t.csv'\n"
    )
    (experiment,) = read(Path("sub/e.toml"))
    beside = {Path("sub", name).resolve() for name in ("g.edges", "d.csv", "t.csv", "mine.py")}
    assert set(experiment.files()) == beside
    Path("g.edges").write_text("0 2\n1 2\n")
    assert Path("g.edges").resolve() in read(Path("sub/e.toml"))[0].files()
    assert '"g.edges" is read from the working directory' in caplog.text


def test_likely_typos_and_summary_rows_are_reported():
    Path("d.csv").write_text("a,y\n1,yes\n2,no\n3,Yes\n")
    with pytest.raises(ConfigError, match='"Yes" and "yes" may be one name or two'):
        data.load("d.csv", target="y")
    with input_rules.use(input_rules.LENIENT):
        assert data.load("d.csv", target="y")[1].tolist() == [2, 1, 0]
    Path("t.csv").write_text("worker,seconds\ngpu1,1\ngpu2,2\nGPU1,3\n")
    with pytest.raises(ConfigError, match='"gpu1" and "GPU1" may be one name or two'):
        read_worker_names(Path("t.csv"))
    Path("t.csv").write_text("worker,seconds\na,1\nb,2\nTotal,3\n")
    with pytest.raises(ConfigError, match=r"line 4.* summarises the rows above"):
        Fleet.parse("trace:t.csv")


def test_a_header_cell_may_have_a_line_break():
    Path("d.csv").write_text('a,"weight\n(kg)",y\n1,2,0\n3,4,1\n')
    assert data.load("d.csv", target="y")[0].tolist() == [[1, 2], [3, 4]]


def test_paths_are_relative_to_the_study_file():
    Path("sub").mkdir()
    for name in ("a", "b"):
        Path(f"sub/{name}.csv").write_text("a,y\n" + "1,0\n2,1\n" * 3)
        Path(f"sub/{name}.edges").write_text("0 1\n1 2\n")
    Path("sub/s.toml").write_text(
        "[experiment]\ntask = \"logistic('a.csv', target='y')\"\nalgorithm = 'dsgd'\n"
        "[grid]\ntopology = ['file:a.edges', 'file:b.edges']\ntask.data = ['a.csv', 'b.csv']\n"
    )
    assert set(Study.read(Path("sub/s.toml")).files) == {
        str(path.resolve()) for path in Path("sub").glob("[ab].*")
    }
