"""A study of a user's own graphs, methods and fleets has readable labels."""

import html
import json
import re
import shutil
from itertools import combinations

import networkx as nx
import numpy as np
import pytest
from browser import browse, needs_chromium

import offbeat
from offbeat.runtime.api.figure_style import wrap_label
from offbeat.runtime.cli.new import GOSSIP
from offbeat.runtime.report import figures, report

LONG = "The campus/backbone network of R&D (after the second_fibre_to_the_library_was_laid_in_May)"
NAMES = ["office", LONG, "8 nodes, 7 edges", "changing graph of 8 nodes"]
EXPERIMENT = {
    "task": "logistic(digits, partition=sorted)",
    "algorithm": "dsgd",
    "optimizer": "SGD(lr=0.3)",
    "fleet": {"workers": 8},
    "stop": {"steps": 40},
}
# Stores the width of the page, and the boxes of its titles and legend entries.
MEASURE = """<script>setTimeout(() => {
  const titles = "h1, h2, b, figcaption, .legendtext, text[class$=title]";
  const boxes = [...document.querySelectorAll(titles)]
    .filter((node) => node.textContent)
    .map((node) => [node.textContent, node.getBoundingClientRect()]);
  const { scrollWidth, clientWidth } = document.documentElement;
  document.body.dataset.measured = JSON.stringify({ scrollWidth, clientWidth, boxes });
}, 1000)</script>"""


def make_graphs():
    office, campus = nx.cycle_graph(8), nx.wheel_graph(8)
    office.name, campus.name = NAMES[:2]
    return [office, campus, nx.path_graph(8), lambda k: nx.random_regular_graph(3, 8, seed=k)]


def run_study(folder, **changes):
    table = {"experiment": EXPERIMENT, "target": {"loss": 1.8}, **changes}
    return offbeat.study(table, folder, jobs=1)


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    grid = {"algorithm": ["dsgd", "motef-auto"], "topology": make_graphs()}
    return run_study(tmp_path_factory.mktemp("graphs"), grid=grid)


@pytest.fixture(scope="module")
def one_method(tmp_path_factory):
    return run_study(tmp_path_factory.mktemp("one"), grid={"topology": make_graphs()})


def test_graphs_have_their_names_and_are_drawn_once(study, tmp_path):
    assert [row["topology"] for row in study.rows] == 2 * NAMES
    assert [line[1] for line in study.summary()[2]] == 2 * NAMES
    assert study.table(where={"topology": "office"}).count("office") == 2
    shutil.move(study.folder, tmp_path / "moved")
    try:
        data = report.collect_data([tmp_path / "moved"])
    finally:
        shutil.move(tmp_path / "moved", study.folder)
    assert [scene["name"] for scene in data["graphs"]] == NAMES
    assert ".json" not in json.dumps(data)


def test_the_report_shows_only_the_rate_that_was_used(study):
    rows = report.collect_data([study.folder])["configuration"]
    assert [row for row in rows if "lr = " in row[1]] == [("optimizer", "SGD: lr = 0.3")]
    assert dict(rows)["derived"].startswith("motef")


@pytest.mark.wide
def test_the_keys_of_a_dict_name_graphs_and_fleets_and_keep_the_figure_of_the_gap(tmp_path):
    pairs = [nx.Graph([(i, (i + 1) % 8) for i in range(first, 8, 2)]) for first in (0, 1)]
    graphs = {"a": make_graphs()[0], "a or b": pairs, "c": "complete"}
    fleets = {"even": {"workers": 8}, "slow": "8 stragglers=1x4"}
    result = run_study(tmp_path, grid={"topology": graphs, "fleet": fleets})
    assert [line[:2] for line in result.summary()[2]] == [[g, f] for g in graphs for f in fleets]
    assert "a or b" not in result.table(where={"topology": "a"})
    data = report.collect_data([tmp_path])
    assert sorted(scene["name"] for scene in data["graphs"]) == list(graphs)
    (gap,) = data["against"]
    assert [len(series["x"]) for series in gap["series"]] == [3, 3]


@pytest.mark.wide
def test_parts_from_files_are_labelled_without_their_paths(tmp_path):
    (tmp_path / "mine.py").write_text(GOSSIP.format(name="Mine"))
    (tmp_path / "racks.txt").write_text("0 1\n1 2\n2 3\n3 0\n")
    (tmp_path / "lab.toml").write_text("[fleet]\nworkers = 4\n")
    grid = {
        "algorithm": [f"{tmp_path}/mine.py:Mine"],
        "topology": [f"file('{tmp_path}/racks.txt')", "star"],
        "fleet": [f"{tmp_path}/lab.toml"],
    }
    experiment = {"task": "quadratic", "stop": {"steps": 5}}
    result = run_study(tmp_path / "study", experiment=experiment, grid=grid)
    assert result.summary()[2][0][:3] == ["Mine", "racks", "lab.toml"]
    assert "racks" in result.table(where={"topology": grid["topology"][0]})
    data = report.collect_data([result.folder])
    assert str(tmp_path) not in json.dumps(data | {"configuration": []})


def test_single_runs_are_labelled_by_their_graphs(tmp_path):
    first, second = (
        offbeat.run("quadratic", "dsgd", 8, graph, stop={"steps": 2}, folder=tmp_path / str(index))
        for index, graph in enumerate(make_graphs()[::2])
    )
    assert "dsgd office" in first.table(None, second)
    data = report.collect_data([first.folder, second.folder])
    assert [one["short"] for one in data["settings"]] == NAMES[::2]


def test_the_titles_of_drawn_graphs_do_not_overlap(study):
    figure = figures._draw_graphs(report.collect_data([study.folder]))
    figure.draw_without_rendering()
    boxes = [axes.title.get_window_extent() for axes in figure.axes]
    assert len(boxes) == 4
    assert not any(one.overlaps(other) for one, other in combinations(boxes, 2))


@pytest.mark.wide
def test_the_figure_of_the_gap_names_one_methods_graphs_and_its_slope(one_method):
    (gap,) = report.collect_data([one_method.folder])["against"]
    fit, *markers = figures._draw_fit(gap).axes[0].lines
    expected = np.array([[row["gap"], row["steps_to_target"]] for row in one_method.rows])
    assert [line.get_label() for line in markers] == list(map(wrap_label, NAMES))
    assert np.concatenate([line.get_xydata() for line in markers]) == pytest.approx(expected)
    assert len({line.get_color() for line in (fit, *markers)}) == 5
    assert f"slope {np.polyfit(*np.log(expected).T, 1)[0]:.2f}" in fit.get_label()


def overlap(one, other):
    sides = ("left", "right"), ("top", "bottom")
    return all(min(one[b], other[b]) - max(one[a], other[a]) > 1 for a, b in sides)


@pytest.mark.wide
@needs_chromium
@pytest.mark.parametrize("width", [500, 1280])
@pytest.mark.parametrize("fixture", ["study", "one_method"])
def test_a_browser_shows_no_overlapping_titles_and_does_not_scroll_sideways(
    fixture, width, tmp_path, request
):
    study = request.getfixturevalue(fixture)
    page = tmp_path / "page.html"
    page.write_text((study.folder / "report.html").read_text() + MEASURE)
    dom, errors = browse(page.as_uri(), f"--window-size={width},900")
    assert errors == []
    measured = json.loads(html.unescape(re.search(r'data-measured="(.*?)"', dom)[1]))
    assert measured["scrollWidth"] == measured["clientWidth"] <= width
    boxes = measured["boxes"]
    assert {*NAMES, "spectral gap"} <= {text for text, _ in boxes}
    assert any(": slope" in text for text, _ in boxes)
    assert [text for text, box in boxes if box["right"] > measured["clientWidth"]] == []
    assert [(a[0], b[0]) for a, b in combinations(boxes, 2) if overlap(a[1], b[1])] == []
