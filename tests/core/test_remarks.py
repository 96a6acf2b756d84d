"""A column of remarks changes nothing in an edge list or a trace."""

import pytest

from offbeat import ConfigError
from offbeat.topologies import TOPOLOGIES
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
