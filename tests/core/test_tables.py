"""Tables as people and programs save them are read rightly, or refused with the cause."""

from pathlib import Path

import networkx as nx
import numpy as np
import pandas as pd
import pytest

import offbeat
from offbeat import ConfigError
from offbeat.core.text_files import read_text
from offbeat.deploy.remote.host_lists import read_host_list
from offbeat.runtime.cli.commands import app
from offbeat.topologies import TOPOLOGIES
from offbeat.workers.data import load
from offbeat.workers.data.csv_files import read_frame
from offbeat.workers.fleet.traces import recorded_times


@pytest.mark.parametrize(
    "text",
    [
        'source,target,Notes\na,b,"fibre, new"\nb,c,slow; see #4\n',
        "Our sites\ncomment;from;to\n1,5 km;a;b\n;b;c\nto do;;\n",
        "source target remark\na b the old line\nb c\n",
    ],
)
def test_an_edge_list_ignores_remarks(text, tmp_path):
    (tmp_path / "edges.csv").write_text(text)
    topology = TOPOLOGIES["file"](tmp_path / "edges.csv")
    assert topology.names == ("a", "b", "c")
    assert list(topology.graph().edges) == [(0, 1), (1, 2)]


def test_a_trace_ignores_remarks_but_not_a_column_of_units(tmp_path):
    path = tmp_path / "times.csv"
    path.write_text("worker;note;seconds\na;2.5;0,5\nb;;1,5\n")
    assert recorded_times(path, 2) == [[0.5], [1.5]]
    path.write_text("worker,duration,unit\na,5,ms\nb,1,s\n")
    with pytest.raises(ConfigError, match='unknown column "unit"'):
        recorded_times(path, 2)


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save(text, encoding="utf-8"):
    Path("t.csv").write_bytes(text.encode(encoding))
    return Path("t.csv")


def read_graph(text, **options):
    return TOPOLOGIES["file"](save(text), **options)


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ('source,target\n"head","GPU #0"\n"head","GPU #1"\n', ("head", "GPU #0", "GPU #1")),
        ("source,target\nGPU #0,head\nhead,GPU #1\n", ("GPU #0", "head", "GPU #1")),
        ('"#a" "b # c" # new\n"b # c" "%d"\n', ("#a", "b # c", "%d")),
        ('a,b # the 5" line\nb,"c, ""d"""\n', ("a", "b", 'c, "d"')),
        ("1,2 #new, 2nd\n2,3 #1\n", ("1", "2", "3")),
        ("New\u00a0York,a\nb,New York\n", ("New York", "a", "b")),
        ("a b #new\nb C#\n", ("a", "b", "C#")),
    ],
)
def test_a_hash_is_a_comment_only_outside_names(text, names):
    assert read_graph(text).names == names


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("head,GPU #A\nhead,GPU #B\n", "line 1.* put quotes around names"),
        ("head,Rack # 1\nhead,Rack # 2\n", "put quotes around names"),
        ("from,to\na,b\n#REF!,b\n", "line 3.* error value"),
        ('from,to,notes\na,b,"old\nb,c,new\n', "lacks its closing quote"),
        ("0,1\n1,server\n0,server\n", "may be a header or data"),
    ],
)
def test_an_ambiguous_edge_list_is_refused(text, cause):
    with pytest.raises(ConfigError, match=cause):
        read_graph(text)


@pytest.mark.parametrize("sep", ",;\t")
@pytest.mark.parametrize("index", [True, False])
@pytest.mark.parametrize("has_names", [True, False])
def test_what_pandas_writes_is_read(sep, index, has_names):
    def write(rows, *columns):
        labels = range(2 * len(rows), 0, -2)  # as after sorting and filtering
        frame = pd.DataFrame(rows, labels, columns if has_names else None)
        return frame.to_csv(sep=sep, index=index)

    assert read_graph(write([["a", "b"], ["b", "c"]], "from", "to")).names == ("a", "b", "c")
    weighted = read_graph(write([[0, 1, 0.5], [1, 2, 0.25]], "from", "to", "weight")).matrix()
    assert weighted.diagonal().tolist() == [0.5, 0.25, 0.75]
    trace = save(write([["a", 0.5], ["b", 1.5]], "worker", "seconds"))
    assert recorded_times(trace, 2) == [[0.5], [1.5]]
    data = save(write([[0.5, "x"], [1.5, "y"]], "a", "1"))
    assert load(str(data), target="1")[0].tolist() == [[0.5], [1.5]]


def test_data_may_have_remarks_and_headings_in_another_case():
    features, labels = load(str(save("Title, May\nA,KIND,Notes\n1,x,ok\n2,y,\n")), target="kind")
    assert (features.tolist(), labels.tolist()) == ([[1], [2]], [0, 1])
    with pytest.raises(ConfigError, match="summarises"):
        load(str(save("kind,a\nx,1\ny,2\nTotal,3\n")), target="kind")


def test_a_matrix_below_column_numbers_is_read():
    w = [[0.75, 0.25], [0.25, 0.75]]
    for index in (True, False):
        assert read_graph(pd.DataFrame(w).to_csv(index=index)).matrix().toarray().tolist() == w


@pytest.mark.parametrize("encoding", ["cp1252", "utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("text", ["Genève;Köln\n", "é", "nœud – 1 €\n", "^\nœ^~~;µ", ""])
def test_short_texts_keep_their_letters(text, encoding):
    assert read_text(save(text, encoding)) == text


@pytest.mark.parametrize("text", ["ab京9a 阪阪Z^", "^\n1^к^в~~;", "# coding: cp1252\né"])
def test_valid_utf8_is_never_taken_for_another_encoding(text):
    assert read_text(save(text)) == text


@pytest.mark.parametrize(
    "text",
    [
        ";\nworker;seconds\na;0,5\nb;1,5\n",
        ";Times | May\n;worker;seconds\n;a;0,5\n;b;1,5\n",
        "sep=;\nworker;;seconds\na;;0.5\nb;;1.5\n",
        "worker\tseconds\na\t0,5\nb\t1,5\n",
    ],
)
def test_a_trace_may_begin_with_an_empty_cell_or_a_title(text):
    assert recorded_times(save(text), 2) == [[0.5], [1.5]]


@pytest.mark.parametrize(
    "text", ["worker,start,end\na,46085.41667,46085.41672\n", "host,start,duration\na,46085,6e-5\n"]
)
def test_day_numbers_are_not_seconds(text):
    with pytest.raises(ConfigError, match="day numbers"):
        recorded_times(save(text), 1)
    assert recorded_times(save("worker,start,end\na,0,5\na,46085,46087\n"), 1) == [[5, 2]]


def test_a_slurm_trace_may_have_passed_through_a_spreadsheet():
    text = 'May\nState,JobID,NodeList,Start,End\ncompleted,1,"n[1,3]",2026-05-01,2026-05-02\n'
    assert recorded_times(save(text), 2) == [[86400], [86400]]


ARCS = nx.DiGraph([(node, (node + hop) % 8) for node in range(8) for hop in (1, 2, 4)])
ARC_LINES = "\n".join(nx.generate_edgelist(ARCS, data=False))


def test_a_list_of_arcs_is_never_read_as_undirected():
    with pytest.raises(ConfigError, match=r"but 0, 1 only in one\. Set directed=true"):
        read_graph(ARC_LINES)
    expected = offbeat.topologies.from_networkx(ARCS).matrix().toarray()
    for topology in (
        read_graph(ARC_LINES, directed=True),
        read_graph(f"% asym unweighted\n{ARC_LINES}"),
        read_graph(f"# Directed graph: arcs.txt\n{ARC_LINES}"),
    ):
        assert topology.directed
        np.testing.assert_array_equal(topology.matrix().toarray(), expected)
    assert read_graph(ARC_LINES, directed=False).graph().number_of_edges() == 20
    with pytest.raises(ConfigError, match="leave directed out"):
        read_graph("\n".join(nx.generate_gml(ARCS)), directed=False)


def test_a_run_of_format_2_continues_with_the_graph_and_times_that_it_was_made_with():
    Path("arcs.txt").write_text(ARC_LINES)
    rows = "".join(f"{worker},46085,{46086 + worker}\n" for worker in range(8))
    trace = save(f"worker,start,end\n{rows}")
    Path("e.toml").write_text(
        "input_rules = 2\ntask = 'quadratic(3)'\nalgorithm = 'dsgd'\nstop.steps = 3\n"
        f"topology = 'file:arcs.txt'\nfleet = 'trace:{trace}'\n"
    )
    app(["run", "e.toml", "--out", "run"], standalone_mode=False)
    stored = Path("run/experiment.toml")
    text = stored.read_text().replace("format = 4", "format = 2")
    stored.write_text(text.replace("input_rules = 2\n", ""))
    resumed = offbeat.resume("run", overrides=["stop.steps=6"])
    graph = nx.Graph(ARCS)
    expected = offbeat.run("quadratic(3)", "dsgd", "8 1..8", graph, stop={"steps": 6})
    np.testing.assert_allclose(resumed.x, expected.x)
    assert resumed.final["time_s"] == 6 * 8


@pytest.mark.parametrize(
    "text",
    [
        "host,slots\ngpu1,2\ngpu2,2\n",
        "Our lab\n\nGPUs;Hostname;Notes\n2;gpu1;by the window\n2.0;gpu2;\n",
        "Host Slots\ngpu[1-2] 2\n",
        "# the lab\nHostname\ngpu1:2\ngpu2:2\n",
        ",host,slots\n0,gpu1,2\n1,gpu2,2\n",
    ],
)
def test_a_header_in_a_host_file_is_no_host(text):
    assert read_host_list(str(save(text))) == {"gpu1": 2, "gpu2": 2}


def test_a_table_of_hosts_has_users_but_no_unknown_columns():
    assert read_host_list(str(save("user,host\nops,gpu1\n,gpu2\n"))) == {"ops@gpu1": 1, "gpu2": 1}
    with pytest.raises(ConfigError, match='unknown column "port"'):
        read_host_list(str(save("host,slots,port\ngpu1,2,22\n")))


@pytest.mark.parametrize("saves", [1, 2, 3])
def test_an_index_that_pandas_has_saved_again_is_no_feature(saves):
    part = pd.DataFrame({"x": [0.5, 1.5, 2.5], "label": ["a", "b", "a"]})
    pd.concat([part, part]).to_csv("t.csv")
    for _ in range(saves):
        pd.read_csv("t.csv").to_csv("t.csv", index=saves > 1)
    assert list(read_frame(Path("t.csv"), ",", None)) == ["x", "label"]


@pytest.mark.parametrize("last", ["Total,2.0,", ",2.0,Total", "3,2.0,TOTAL:"])
def test_a_total_is_no_class_in_any_column(last):
    with pytest.raises(ConfigError, match="summarises the others"):
        load(str(save(f"n,x,label\n1,0.5,a\n2,1.5,b\n{last}\n")))


@pytest.mark.parametrize("weight", [0.5, 0.7])
def test_weights_that_mix_only_in_one_direction_need_directed(weight):
    path = save("".join(f"{k},{(k + 1) % 4},{weight}\n" for k in range(4)))
    with pytest.raises(ConfigError, match="set directed=true"):
        TOPOLOGIES["file"](path)
    matrix = TOPOLOGIES["file"](path, directed=True).matrix().toarray()
    np.testing.assert_allclose(np.linalg.matrix_power(matrix, 200), 0.25)
