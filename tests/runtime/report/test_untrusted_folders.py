"""Reading a run executes none of its code, and names in it stay text."""

import csv
import html
import io
import json
import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import networkx as nx
import numpy as np
import pytest
import tomli_w
from rich.console import Console

import offbeat
from offbeat.runtime.api.shown import ProgressBar, build_table
from offbeat.runtime.cli import runs
from offbeat.runtime.experiment.loading import from_table
from offbeat.runtime.report import report, timeline, watch
from offbeat.runtime.studies import table as tables
from offbeat.workers.fleet.traces import local_steps

MINE = """
import networkx as nx
from offbeat.algorithms.gossip.dsgd import dsgd
from offbeat.workers.tasks import quadratic
from offbeat.workers.work.contract import WORK
open("marker", "w").close()
def graph(n: int): return nx.path_graph(n)
def method(lr: float = 0.1, unused: int = 1): return dsgd(lr=lr)
def task(dim: int, workers: int = 4): return quadratic(dim, workers=workers)
def work(): return WORK.parse("local-steps(sgd(lr=0.1), steps=3)")
"""
NAMES = ["acc[val]", "loss[/m]", ":smile:", r"$\nonsense$", "_first", "<b>a&amp;</b>", "{x}"]
CHROMIUM = shutil.which("chromium")


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(MINE)


def read_in_every_way(folder):
    """Return the report's data, after all readers have had the chance to leave a marker."""
    Path("marker").unlink(missing_ok=True)
    report.write([folder], Path("page.html"))
    assert watch.render_status(folder)[1]
    if (folder / "trace.jsonl").exists():
        timeline.export(folder, Path("timeline.json"))
    found = report.collect_data([folder])
    assert not Path("marker").exists()
    return found


@pytest.mark.parametrize("mode", [None, "asynchronous"])
def test_a_run_of_python_files_is_reported_without_them(mode):
    parts = "mine.py:task(3)", "mine.py:method", 4, "mine.py:graph"
    offbeat.run(*parts, work="mine.py:work", mode=mode, stop={"steps": 10}, folder="r")
    found = read_in_every_way(Path("r"))
    assert found["graphs"][0]["rounds"] == [[[0, 1], [1, 2], [2, 3]]]
    assert local_steps(Path("r")) == 3
    assert not Path("marker").exists()


def test_a_graph_function_is_not_called_by_a_report():
    def graph(k):
        Path("marker").touch()
        return nx.gnp_random_graph(4, 0.7, seed=k)

    options = {"stop": {"steps": 100}, "record": {"nodes": True}, "folder": "r"}
    offbeat.run("quadratic(3)", "dsgd", 4, graph, **options)
    (drawn,) = read_in_every_way(Path("r"))["graphs"]
    assert drawn["rounds"][0] == [list(edge) for edge in graph(0).edges]
    assert "stored for the first 32 rounds" in drawn["caption"]


@pytest.mark.wide
def test_a_directed_function_is_not_called_by_a_report():
    def matrix(k):
        Path("marker").touch()
        return (np.eye(4) + np.roll(np.eye(4), 1 + k % 3, axis=0)) / 2

    offbeat.run("quadratic(3)", "dsgd", 4, matrix, stop={"steps": 50}, folder="r")
    assert read_in_every_way(Path("r"))["graphs"][0]["directed"]


def test_terminal_tables_and_progress_bars_show_names_as_they_are(monkeypatch):
    console = Console(file=io.StringIO(), width=200, force_terminal=True, color_system=None)
    console.print(build_table(NAMES, [[f"{name}!" for name in NAMES], ["\x1b[2J"]], title="[red]t"))
    monkeypatch.setattr("offbeat.runtime.api.shown.BAR_DELAY_S", 0)
    with ProgressBar("[/bar]{x}", console) as bar:
        bar(0.5, "[/note]")
    text = console.file.getvalue()
    for name in (*NAMES, *(f"{name}!" for name in NAMES), "[red]t", "[/bar]{x}", "[/note]"):
        assert name in text
    assert "\x1b[2J" not in text


def run_under_each_name():
    folders = [Path(f"r{at}") for at in range(len(NAMES))]
    for folder, name in zip(folders, NAMES, strict=True):
        offbeat.run("quadratic(3)", "pure", 2, stop={"steps": 10}, folder=folder)
        settings = folder / "experiment.toml"
        settings.write_text(settings.read_text().replace('"pure"', json.dumps(f"python:{name}")))
    return folders


@pytest.mark.wide
def test_figures_show_names_as_they_are():
    import matplotlib as mpl

    result = offbeat.run("quadratic(3)", "pure", 2, stop={"steps": 10})
    with mpl.rc_context({"svg.fonttype": "none"}):
        report.write(run_under_each_name(), Path("page.html"), figures=True)
        offbeat.runtime.api.plots.write_overview([result] * len(NAMES), "picture.svg", NAMES)
    for path in ("page-figures/progress.svg", "page-figures/targets.svg", "picture.svg"):
        text = html.unescape(Path(path).read_text())
        assert [name for name in NAMES if name.rpartition(":")[2] not in text] == [], path


@pytest.mark.wide
@pytest.mark.skipif(CHROMIUM is None, reason="no Chromium is installed")
def test_the_legends_of_the_page_show_names_as_they_are(tmp_path):
    page = report.write(run_under_each_name(), tmp_path / "page.html")
    flags = ["--headless", "--no-sandbox", "--dump-dom", "--virtual-time-budget=5000"]
    flags += ["--disable-background-networking", f"--user-data-dir={tmp_path}/profile"]
    dom = subprocess.run([CHROMIUM, *flags, page.as_uri()], capture_output=True, text=True).stdout
    legends = re.findall(r'<text class="legendtext"[^>]*>(.*?)</text>', dom)
    assert "<b>a&amp;</b>" in map(html.unescape, legends)


def test_exported_csv_has_no_formulas():
    cells = ["=1+1", "+A1", "-A1", "@SUM(A1)", "\t=1", "-0.5", "plain"]
    tables.write([{"=name": cell, "loss": -1.5} for cell in cells], Path("t.csv"))
    header, *rows = csv.reader(Path("t.csv").read_text().splitlines())
    assert header == ["'=name", "loss"]
    assert [row[0] for row in rows] == [*(f"'{cell}" for cell in cells[:5]), "-0.5", "plain"]
    assert rows[0][1] == "-1.5"


def test_the_runs_of_a_comparison_stay_inside_its_folder(monkeypatch):
    labels = ["../../a", "/b", "..", "runs.txt", "c\nd", "é" * 300, "é" * 301, "A", "a"]
    monkeypatch.setattr(runs, "label_runs", lambda experiments: labels)
    experiments = from_table({"task": "quadratic(2)", "algorithm": ["pure"] * len(labels)})
    parts = runs.prepare_comparison(experiments, Path("x/y/out"))
    stored = {path.parent for path in Path().rglob("experiment.toml")}
    assert stored == set(parts.values()) == set(runs.list_compared_runs(Path("x/y/out")))
    assert [path.parent for path in stored] == [Path("x/y/out")] * len(labels)


@pytest.mark.wide
@pytest.mark.parametrize("recorded", [True, False])
def test_a_study_of_python_files_is_reported_without_them(recorded):
    methods = ["mine.py:method", "mine.py:method(0.05)", "mine.py:method(lr=0.02)"]
    experiment = {"task": "mine.py:task(3)", "topology": "mine.py:graph", "stop": {"steps": 10}}
    table = {"experiment": experiment, "grid": {"algorithm": methods, "fleet.workers": [3, 4]}}
    rows = offbeat.study(table, "s", jobs=1, folders=True).rows
    if not recorded:  # as by earlier releases
        stored = tomllib.loads(Path("s/study.toml").read_text())
        del stored["code_parts"]
        Path("s/study.toml").write_text(tomli_w.dumps(stored))
    found = read_in_every_way(Path("s"))
    at = found["table"]["columns"].index(("loss", 1))
    shown = {(f"mine.py:{row[0]}", row[1]): row[at] for row in found["table"]["rows"]}
    expected = {(row["algorithm"], row["fleet.workers"]): row["loss"] for row in rows}
    assert shown == pytest.approx(expected, rel=1e-4)
