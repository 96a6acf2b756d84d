"""The report of a run with one evaluation, and of a graph that varies in time."""

from types import SimpleNamespace

import pytest

from offbeat.runtime.report import machines
from offbeat.runtime.report.sections import summarize_curves
from offbeat.runtime.run.loop_graphs import GRAPH

SQUARE = "a - b, a - c, b - d, c - d"


def test_single_evaluations_at_different_times_give_one_point_with_their_range():
    lines = [
        {"curve": {}, "evaluations": {"time_s": [seconds], "val_loss": [loss]}}
        for seconds, loss in [(9, 1.0), (10, 3.0), (12, 2.0)]
    ]
    group = [SimpleNamespace(line=line) for line in lines]
    (curves,) = summarize_curves([group], ["time_s"], ["val_loss"], {"time_s": {"unit": 1}})
    assert (curves["at"], curves["bands"]) == ([10], {"val_loss": [[2], [1], [3]]})


@pytest.mark.parametrize(
    ("spec", "text", "rounds"),
    [
        ("one-peer-hypercube", SQUARE, [{"ab", "cd"}, {"ac", "bd"}]),
        ("one-peer-hypercube", "a - b, b - c, c - d", [{"ab", "bc", "cd"}]),  # not that graph
        ("ring", "a - b, b - c, c - d, a - d", [{"ab", "bc", "cd", "ad"}]),
        ("the script's own", SQUARE, [{"ab", "cd", "ac", "bd"}]),
    ],
)
def test_a_scripts_graph_is_drawn_round_by_round(spec, text, rounds, monkeypatch, tmp_path):
    event = SimpleNamespace(event=GRAPH, why=text, step=0)
    monkeypatch.setattr(machines, "read_events", lambda folder: [event])
    monkeypatch.setattr(machines, "read_machines", lambda folder: list("abcd"))
    scene = machines.describe_healing(tmp_path, spec=spec)
    drawn = [scene["rounds"][frame["edges"]] for frame in scene["frames"]]
    assert [{"abcd"[min(edge)] + "abcd"[max(edge)] for edge in own} for own in drawn] == rounds
