"""Labels in [[zip]]: short names for settings, which change no run."""

import csv

import pytest

import offbeat
from offbeat.core.errors import ConfigError
from offbeat.runtime.report.collection import collect_runs
from offbeat.runtime.studies.lines import read_cells
from offbeat.runtime.studies.study import Study

SETTINGS = {"algorithm": ["dsgd", "dsgd", "allreduce"], "topology": ["ring", "star", ""]}
LABELS = {"method": ["gossip", "gossip", "exact"], "graph": ["sparse", "hub", ""]}


def make_table(**group):
    return {
        "experiment": {"task": "quadratic", "fleet": {"workers": 4}, "stop": {"steps": 5}},
        "grid": {"fleet.speeds": [1.0, 2.0]},
        "zip": [SETTINGS | group],
        "tune": {"grid": {"algorithm.lr": [0.001, 0.01]}},
    }


def test_labels_replace_the_settings_in_tables_and_repeat_no_run(tmp_path):
    plain = offbeat.study(make_table(), tmp_path, jobs=1)
    cells = read_cells(tmp_path)
    result = offbeat.study(make_table(label=LABELS), tmp_path, jobs=1)
    assert read_cells(tmp_path) == cells
    assert [row["loss"] for row in result.rows] == [row["loss"] for row in plain.rows]

    headings, text_columns, lines = result.summary()
    assert headings[:text_columns] == ["fleet.speeds", "method", "graph", "algorithm.lr"]
    assert [line[1:3] for line in lines[:3]] == [
        ["gossip", "sparse"],
        ["gossip", "hub"],
        ["exact", "no graph"],
    ]
    assert "speeds 1.0 · gossip · sparse;" in result.warnings[0]
    with (tmp_path / "results.csv").open() as file:
        first = next(csv.DictReader(file))
    assert (first["label.graph"], first["topology"]) == ("sparse", "ring")

    text = result.table(where={"method": "gossip", "label.graph": "hub"}, format="csv")
    assert [row["graph"] for row in csv.DictReader(text.splitlines())] == ["hub", "hub"]
    stored = collect_runs([tmp_path]).runs[0]
    assert stored.axes == {"fleet.speeds": 1.0, "label.method": "gossip", "label.graph": "sparse"}


@pytest.mark.parametrize(
    ("table", "problem"),
    [
        (make_table(label={"method": ["a", "a", "b"]}), 'several settings have the label "a"'),
        (make_table(label={"method": ["a", "b"]}), "the same length"),
        (make_table(label={"method": [1, 2, 3]}), "a list of strings"),
        (make_table(label=["a", "b", "c"]), "under a heading"),
        (make_table() | {"grid": {"label.method": ["a"]}}, r"Put labels in a \[\[zip\]\]"),
        (make_table() | {"tune": {"grid": {"label.method": ["a"]}}}, "Put labels in"),
        (
            make_table(label=LABELS)
            | {"bound": {"name": "b", "axis": "topology", "x": [1], "y": [1]}},
            "labels hide the values of topology",
        ),
    ],
)
def test_invalid_labels_are_refused(table, problem):
    with pytest.raises(ConfigError, match=problem):
        Study(table)
