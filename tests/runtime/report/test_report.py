"""Reports contain what was recorded, and render in a browser without errors."""

import json
import re
import shutil
import threading
import urllib.error
import urllib.request
from itertools import pairwise
from xml.etree import ElementTree

import matplotlib.image
import networkx as nx
import numpy as np
import pandas
import pytest
from browser import browse, needs_chromium
from cells import Scored
from matplotlib import pyplot as plt

import offbeat
from offbeat import topologies as offbeat_topologies
from offbeat.algorithms.server.method import Finisher, Method, Schedule, StepSize
from offbeat.core.errors import ConfigError
from offbeat.runtime.api import api, figure_style, plots
from offbeat.runtime.api.scenes import describe_graph
from offbeat.runtime.api.trace_summary import COMMUNICATE, COMPUTE, QUEUE, summarize_timeline
from offbeat.runtime.cli import runs
from offbeat.runtime.experiment.loading import from_table
from offbeat.runtime.report import figures, recorded, report, watch
from offbeat.runtime.run.records import TRACE_COLUMNS
from offbeat.runtime.studies import fits, lines
from offbeat.runtime.studies.lines import decode_line, encode_line
from offbeat.runtime.studies.runner import run_study
from offbeat.runtime.studies.study import Study, build_rows
from offbeat.workers.fleet.speeds import Law, Recorded

GOSSIP = {
    "name": "graphs <script>alert(1)</script>",
    "about": "Who talks to whom </script><b>",
    "seeds": 2,
    "experiment": {"task": "least-squares(5)", "stop": {"steps": 300}},
    "grid": {
        "algorithm": ["dsgd(lr=0.01)", "dsgt(lr=0.01)"],
        "topology": ["ring:6", "ring:12", "complete:8", "one-peer-exponential:8"],
    },
    "target": {"loss": 0.5},
}


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    """A study on graphs, a comparison of server methods with its timelines, a gossip run."""
    root = tmp_path_factory.mktemp("report")
    run_study(Study(GOSSIP), root / "study")
    table = {
        "task": "quadratic(3)",
        "algorithm": ["pure", "random"],
        "fleet": {"workers": 5, "speeds": "1..5", "latency_s": 0.5},
        "stop": {"steps": 200},
    }
    runs.prepare_comparison(from_table(table), root / "comparison")
    for name in ("pure", "random"):
        api.resume(root / "comparison" / name)
    for mode in ("synchronous", "asynchronous"):
        options = {"stop": {"steps": 100}, "record": {"nodes": True}, "folder": root / mode}
        offbeat.run("least-squares(5)", "dsgt(lr=0.01)", "6 1..6", "ring", mode=mode, **options)
    return root


def runs_of(found):
    """Return the number of runs of each setting."""
    return [one["runs"] for one in found["settings"]]


def shown(dom):
    """Return the number of panels in each section of a page."""
    parts = re.findall(r'<section id="(\w+)">(.*?)</section>', dom, re.DOTALL)
    return {name: inside.count('<g class="subplot ') for name, inside in parts}


# -- In a browser ---------------------------------------------------------------------------------


@pytest.mark.wide
@needs_chromium
def test_a_browser_shows_every_figure_from_a_file(folders, tmp_path):
    names = ("study", "comparison", "synchronous", "asynchronous")
    page = report.write([folders / name for name in names], tmp_path / "page.html")
    dom, errors = browse(page.as_uri())
    assert errors == []
    assert 'aria-pressed="false"' in dom  # a toggle that is off
    assert "·  ·" not in dom
    assert not re.search(r'class="legendtext"[^>]*>[^<]* · (·|<)', dom)
    found = shown(dom)
    assert found == {
        "configuration": 0,
        "curves": 3,
        "targets": 1,
        "gap": 1,
        "graphs": 6,
        "timeline": 1,
        "staleness": 1,
        "table": 0,
    }
    assert "<svg" in dom
    assert "NaN" not in dom.split("<main>")[1].split("</main>")[0]
    assert "<script>alert" not in dom


@pytest.mark.wide
@needs_chromium
def test_a_browser_shows_a_single_run_and_a_study_of_one_cell(folders, tmp_path):
    one = {
        **GOSSIP,
        "name": "one",
        "seeds": 1,
        "grid": {"algorithm": ["dsgd"], "topology": ["ring:6"]},
    }
    run_study(Study(one), tmp_path / "one")
    for folder in (folders / "comparison" / "pure", tmp_path / "one"):
        page = report.write([folder], tmp_path / "page.html")
        dom, errors = browse(page.as_uri())
        assert errors == []
        assert shown(dom)["curves"] >= 2


@pytest.mark.wide
@needs_chromium
@pytest.mark.parametrize("steps", [10, 25], ids=["within a decade", "several decades"])
def test_a_log_axis_labels_no_two_ticks_alike(tmp_path, steps):
    stop = {"steps": steps}
    offbeat.run("quadratic(30)", "minibatch(lr=0.1)", 4, stop=stop, folder=tmp_path / "r")
    dom, _ = browse(report.write([tmp_path / "r"], tmp_path / "page.html").as_uri())
    curves = dom.split('<section id="curves">')[1].split("</section>")[0]
    ticks = re.findall(r'<g class="ytick"><text[^>]*data-unformatted="([^"]*)"', curves)
    assert len(ticks) == len(set(ticks)) >= 3


@pytest.mark.wide
@needs_chromium
def test_a_browser_follows_a_run_on_loopback(folders):
    server = watch.make_server(folders / "comparison", 0, 0.5)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    try:
        dom, errors = browse(f"http://127.0.0.1:{server.server_port}/")
    finally:
        server.shutdown()
        server.server_close()
    assert errors == []
    assert shown(dom)["timeline"] == 1


# -- Contents --------------------------------------------------------------------------------------


def test_a_page_is_self_contained(folders, tmp_path):
    text = report.write([folders / "study"], tmp_path / "page.html").read_text()
    assert text.count("</script>") == 2  # the data cannot close a script tag
    text = text.replace((report.HERE / "plotly.js").read_text(), "")
    assert not re.search(r'(src|href)="(?!data:)', text)
    assert len(text) < 400_000


def test_curves_match_direct_runs(folders):
    found = report.collect_data([folders / "study"])
    assert (found["x"], found["y"][0]) == (["step", "time_s", "bytes"], "loss")
    assert runs_of(found) == [2] * 8
    results = [
        offbeat.run(
            "least-squares(5)", "dsgd(lr=0.01)", topology="ring:6", stop={"steps": 300}, seed=seed
        )
        for seed in (0, 1)
    ]
    names = [one["name"] for one in found["settings"]]
    mine = [one for one in found["curves"] if names[one["s"]] == "dsgd(lr=0.01) · ring:6"]
    assert [one["x"] for one in mine] == found["x_choices"]
    losses = np.array([result.column("loss") for result in results])
    for one in mine:
        unit = found["columns"][one["x"]]["unit"]
        places = np.searchsorted(results[0].column(one["x"]) / unit, np.array(one["at"]) * 0.9999)
        bands = mine[0]["bands"] if one.get("same_as") == "step" else one["bands"]
        for drawn, known in zip(bands["loss"], (np.median, np.min, np.max), strict=True):
            assert drawn == pytest.approx(known(losses[:, places], axis=0).tolist(), rel=1e-4)


def test_the_summary_table_has_medians_of_the_study_rows(folders):
    """Medians over the seeds, in the page's units."""
    made = Study(GOSSIP)
    done = lines.read_cells(folders / "study")
    frame = pandas.DataFrame(build_rows(made, [(c, done[c.key]) for c in made.plan(done)[1]]))
    middle = frame.groupby(["algorithm", "topology"]).median(numeric_only=True)
    shown = report.collect_data([folders / "study"])["table"]
    names = [name for name, _ in shown["columns"]]
    assert len(shown["rows"]) == len(middle) == 8
    for row in shown["rows"]:
        there = dict(zip(names, row, strict=True))
        mine = middle.loc[(there["method"], there["topology"])]
        for name, column, unit in (
            ("gap", "gap", 1),
            ("loss, last fifth", "floor", 1),
            ("loss", "loss", 1),
            ("rounds", "step", 1),
            ("steps to target", "steps_to_target", 1),
            ("MB to target", "bytes_to_target", 1e6),
            ("MB sent", "bytes", 1e6),
            ("farthest node", "loss_worst", 1),
        ):
            assert there[name] == pytest.approx(mine[column] / unit, rel=1e-4), name


def test_a_study_is_reported_after_its_data_are_deleted(tmp_path, monkeypatch):
    data = tmp_path / "a.svm"
    data.write_text("".join(f"{(-1) ** i} 1:{i} 2:{i % 3}\n" for i in range(8)))
    made = Study(
        {
            "experiment": {
                "task": {"name": "logistic", "data": str(data)},
                "algorithm": "pure",
                "fleet": {"workers": 2},
                "stop": {"steps": 5},
            }
        }
    )
    run_study(made, tmp_path / "out")
    data.unlink()
    assert runs_of(report.collect_data([tmp_path / "out"])) == [1]
    assert watch.render_status(tmp_path / "out")[1]


def test_runs_of_another_version_are_shown(folders, tmp_path):
    shutil.copytree(folders / "study", tmp_path / "study")
    path = tmp_path / "study" / lines.CELLS
    first, *others = path.read_bytes().splitlines(keepends=True)
    other = decode_line(first) | {"version": "9.0", "cell": "0"}
    path.write_bytes(b"".join([encode_line(other), *others]))
    found = report.collect_data([tmp_path / "study"])
    assert sum(runs_of(found)) == 16


def test_server_and_gossip_runs_get_clean_shared_labels(folders):
    """Labels have no empty parts, and the step axis is called neither rounds nor server steps."""
    found = report.collect_data([folders / "comparison", folders / "synchronous"])
    assert found["columns"]["step"]["label"] == "steps"
    names = [one["short"] for one in found["settings"]]
    assert len(names) == 3
    assert all(name == name.strip(" ·") and "·  ·" not in name for name in names)


def test_runs_that_differ_in_the_seed_alone_are_one_setting(tmp_path):
    for seed in (1, 2):
        for lr in (0.1, 0.2):
            folder = tmp_path / f"{seed}-{lr}"
            offbeat.run(
                "quadratic(3)", f"pure(lr={lr})", stop={"steps": 50}, seed=seed, folder=folder
            )
    found = report.collect_data(sorted(tmp_path.iterdir()))
    assert [one["name"] for one in found["settings"]] == ["pure lr=0.1", "pure lr=0.2"]
    assert runs_of(found) == [2, 2]


def test_the_slope_of_rounds_against_the_gap_is_fitted():
    gaps = np.array([0.5, 0.1, 0.02, 0.004])
    fit = fits.fit_slope(gaps, 30 * gaps**-1.5)
    assert fit["slope"] == pytest.approx(-1.5)
    assert fit["error"] == pytest.approx(0, abs=1e-6)
    noisy = 30 * gaps**-1.0 * np.array([1.1, 0.9, 1.1, 0.9])
    assert abs(fits.fit_slope(gaps, noisy)["slope"] + 1) < 3 * fits.fit_slope(gaps, noisy)["error"]
    assert fits.fit_slope([0.1, 0.2], [1.0, 2.0]) is None


def test_a_timeline_divides_time_into_compute_communicate_and_wait():
    """A hand-written trace of two workers. Worker 1 gets a second job while it is busy."""
    rows = [  # time_s, worker, job, read_step, step, start_s, end_s
        [1.5, 0, 0, 0, 0, 0.0, 1.0],  # then (at 1.5) worker 1 is given another
        [4.5, 1, 0, 0, 1, 0.0, 4.0],
        [8.5, 1, 1, 1, 2, 4.0, 8.0],
    ]
    found = summarize_timeline(lambda: [np.array(rows)], 2, gossip=False)
    whole = 2 * 8.5
    assert found["shares"]["compute"] == pytest.approx(9 / whole)
    assert found["shares"]["communicate"] == pytest.approx(1.5 / whole)
    assert found["shares"]["wait"] == pytest.approx(1 - 10.5 / whole)
    assert found["shares"]["queue"] == pytest.approx(2.5 / 8.5)  # from 1.5 to 4
    spans = {(kind, worker, start, end) for kind, worker, start, end, _ in found["spans"]}
    assert {(COMPUTE, 1, 4.0, 8.0), (QUEUE, 1, 1.5, 4.0), (COMMUNICATE, 0, 1.0, 1.5)} <= spans
    assert len(TRACE_COLUMNS) == len(rows[0])


def test_graphs_have_their_edges_round_by_round_and_losses_where_recorded(folders):
    graphs = {one["name"]: one for one in report.collect_data([folders / "study"])["graphs"]}
    changing = graphs["one-peer-exponential(n=8)"]
    assert [len(edges) for edges in changing["rounds"]] == [8, 8, 8]
    assert "not recorded" in changing["caption"]
    assert all("loss" not in frame for frame in changing["frames"])
    (ring,) = report.collect_data([folders / "synchronous"])["graphs"]
    metrics = recorded.read_rows(folders / "synchronous" / "metrics.jsonl")
    assert ring["frames"][-1]["loss"] == pytest.approx(metrics[-1]["node_loss"], rel=1e-3)
    (pairs,) = report.collect_data([folders / "asynchronous"])["graphs"]
    assert {len(frame["active"]) for frame in pairs["frames"]} == {1}


@pytest.mark.wide
def test_every_figure_is_also_a_file(folders, tmp_path):
    found = [folders / "study", folders / "comparison", folders / "synchronous"]
    report.write(found, tmp_path / "page.html", figures=True)
    files = {path.name: path for path in (tmp_path / "page-figures").iterdir()}
    names = ("progress", "targets", "gap", "graphs", "timeline", "staleness")
    assert set(files) == {f"{name}.{kind}" for name in names for kind in ("png", "svg", "pdf")}
    for name, path in files.items():
        if name.endswith("png"):
            picture = matplotlib.image.imread(path)
            assert picture.std() > 0.02, f"{name} is empty"
        elif name.endswith("svg"):
            assert ElementTree.parse(path).getroot().tag.endswith("svg")


def test_a_long_legend_covers_no_curve():
    figure, axes = plt.subplots(layout="constrained")
    for name in range(figure_style.MAX_INSIDE_LEGEND + 1):
        axes.plot([1, 2], label=f"setting {name}")
    figure_style.add_legend(figure, axes)
    figure.canvas.draw()
    (beside,) = figure.legends
    assert beside.get_window_extent().x0 > axes.get_window_extent().x1
    plt.close(figure)


@pytest.mark.parametrize("ratio", [3, 20])
def test_no_two_ticks_overlap(ratio):
    steps = [190 * ratio**at for at in range(3)]
    data = {
        "settings": [{"short": str(at), "line": {"color": "red"}} for at in range(3)],
        "reached": [
            {"s": at, "key": "steps_to_target", "mid": mid, "lo": mid, "hi": mid}
            for at, mid in enumerate(steps)
        ],
        "target": None,
        "measures": [{"key": "steps_to_target", "label": "steps"}],
    }
    figure = figures._draw_measures(data)
    figure.canvas.draw()
    labels = [tick.label1 for tick in figure.axes[0].xaxis._update_ticks()]
    boxes = [label.get_window_extent() for label in labels if label.get_text()]
    assert len(boxes) >= 2
    assert all(one.x1 < other.x0 for one, other in pairwise(boxes))


def test_a_folder_without_a_run_is_rejected(tmp_path):
    with pytest.raises(ConfigError, match="neither a run"):
        report.collect_data([tmp_path])


# -- Runs of Python objects ----------------------------------------------------------------------


def grid_of_names():
    """Nine nodes with names that are no numbers."""
    return nx.grid_2d_graph(3, 3)


LAW = Law(1.0, lambda means, seed: Recorded([[1.0, 2.0]] * 4))


def alternating():
    """Return a topology that alternates between two graphs."""
    graphs = [offbeat_topologies.TOPOLOGIES.parse(name) for name in ("ring:4", "complete:4")]
    return offbeat_topologies.Topology(4, lambda k: graphs[k].matrix(), period=2)


@pytest.fixture(scope="module")
def python_runs(tmp_path_factory):
    """Runs whose task, method, graph or fleet is a Python object."""
    root = tmp_path_factory.mktemp("python_runs")
    stop = {"steps": 60}
    server = "shuffled(lr=0.05)", "4 1..4"
    offbeat.run(Scored({"auc": "higher"}), *server, stop=stop, folder=root / "task")
    for name, lr in (("method", 0.1), ("other", 0.01)):
        made = Method(Schedule(Finisher()), [StepSize(lr)])
        offbeat.run("quadratic(3)", made, server[1], stop=stop, folder=root / name)
    gossip = "least-squares(5)", "dsgd(lr=0.01)"
    offbeat.run(*gossip, topology=grid_of_names(), stop=stop, folder=root / "graph")
    offbeat.run(*gossip, topology=np.full((3, 3), 1 / 3), stop=stop, folder=root / "matrix")
    offbeat.run(*gossip, topology=alternating(), stop=stop, folder=root / "alternating")
    fleet = offbeat.Fleet(workers=4, speeds=LAW)
    offbeat.run("quadratic(3)", "pure", fleet, stop=stop, folder=root / "fleet")
    return root


@pytest.mark.wide
def test_runs_of_python_objects_are_reported(python_runs, tmp_path):
    folders = sorted(python_runs.iterdir())
    found = report.collect_data(folders)
    report.write(folders, tmp_path / "page.html")
    names = [one["name"] for one in found["settings"]]
    assert sum(runs_of(found)) == len(set(names)) == 7
    mine = [name for name in names if name.startswith("Method")]
    assert mine == ["Method · method", "Method · other"]
    losses = {
        names[one["s"]]: one["bands"]["loss"][0][-1] for one in found["curves"] if one["bands"]
    }
    last_loss = recorded.read_rows(python_runs / "other" / "metrics.jsonl")[-1]["loss"]
    assert losses["Method · other"] == pytest.approx(last_loss, rel=1e-4)
    assert "auc" in found["y"]
    assert found["columns"]["auc"]["better"] == "higher"
    drawn = {one["n"]: sum(map(len, one["rounds"])) for one in found["graphs"]}
    assert drawn == {9: 12, 4: 10, 3: 3}
    assert watch.render_status(python_runs / "task")[1]


def test_a_python_graph_is_restored_from_the_run_folder(python_runs, tmp_path):
    """The node names and the exact mixing matrix survive a move of the folder."""
    shutil.copytree(python_runs / "graph", tmp_path / "moved")
    kept = api.load_experiment(tmp_path / "moved").topology
    made = offbeat_topologies.from_networkx(grid_of_names())
    assert (kept.matrix().toarray() == made.matrix().toarray()).all()
    assert kept.graph().nodes[3]["label"] == "(1, 0)"
    more = api.resume(tmp_path / "moved", overrides=["stop.steps=90"])
    whole = offbeat.run(
        "least-squares(5)", "dsgd(lr=0.01)", topology=grid_of_names(), stop={"steps": 90}
    )
    assert (more.x == whole.x).all()
    assert (api.replay(tmp_path / "moved").x == whole.x).all()


def test_resume_errors_name_the_argument_to_pass(python_runs, tmp_path):
    given = {
        "task": Scored({"auc": "higher"}),
        "algorithm": Method(Schedule(Finisher()), [StepSize(0.1)]),
        "fleet": offbeat.Fleet(workers=4, speeds=LAW),
    }
    kinds = ("task", "task"), ("method", "algorithm"), ("fleet", "fleet")
    for name, kind in kinds:
        shutil.copytree(python_runs / name, tmp_path / name)
        for again in (api.resume, api.replay):
            with pytest.raises(ConfigError, match=rf"offbeat.resume\(folder, {kind}=\.\.\.\)"):
                again(tmp_path / name)
            result = again(tmp_path / name, **{kind: given[kind]})
            assert result.final["step"] == 60


@pytest.mark.wide
@pytest.mark.parametrize(
    "ask", [lambda at: report.collect_data([at]), watch.render_status, recorded.read_settings]
)
def test_passing_a_file_suggests_its_folder(ask, folders):
    for path in (folders / "study" / "study.toml", folders / "synchronous" / "metrics.jsonl"):
        with pytest.raises(ConfigError, match=rf"is a file.* {path.parent}$"):
            ask(path)


# -- Pictures -----------------------------------------------------------------------------------

GRID = {
    "experiment": {"task": "quadratic(3)", "stop": {"steps": 30}},
    "grid": {
        "algorithm": ["pure", "shuffled"],
        "algorithm.lr": [1e-6, 0.01, 0.02, 0.1],
        "fleet.workers": [4, 6],
    },
}


@pytest.fixture(scope="module")
def grid(tmp_path_factory):
    """Sixteen settings; the smallest step size, the first value, is the worst."""
    root = tmp_path_factory.mktemp("grid")
    run_study(Study(GRID), root)
    return report.collect_data([root])


def test_a_large_report_opens_at_the_best_setting(grid):
    shown = figures._select_settings(grid)
    floors = {one["s"]: one["mid"] for one in grid["reached"] if one["key"] == "floor"}
    assert len(shown) < 16
    assert min(floors, key=floors.get) in shown
    assert figures._describe_selection(grid).endswith(
        f"(as in the best setting): {len(shown)} of 16 runs"
    )


def test_settings_have_distinct_line_styles(grid):
    for group in (grid["settings"], *(one["series"] for one in grid["against"])):
        assert len({str(one["line"]) for one in group}) == len(group)


def test_fits_join_settings_that_differ_only_along_the_axis(folders, grid):
    (one,) = [one for one in grid["against"] if one["x"] == "algorithm.lr"]
    names = sorted(series["name"].partition(": slope")[0] for series in one["series"])
    assert names == ["pure · n 4", "pure · n 6", "shuffled · n 4", "shuffled · n 6"]
    assert all(series["x"] == [1e-6, 0.01, 0.02, 0.1] for series in one["series"])
    (gap,) = report.collect_data([folders / "study"])["against"]
    assert [series["name"].partition(": slope")[0] for series in gap["series"]] == ["dsgd", "dsgt"]


@pytest.mark.wide
def test_epsilon_is_an_axis_and_a_bound_is_drawn(tmp_path):
    sent = "compressed('identity', feedback='clip-noise(100.0, noise=1.0)')"
    bound = {"name": "theory", "axis": "algorithm.lr", "x": [0.05, 0.2], "y": [4.0, 1.0]}
    table = {
        "experiment": {"task": "quadratic(2, spread=10)", "algorithm": "local-sgd", "work": sent},
        "grid": {"fleet.workers": [4, 8], "algorithm.lr": [0.05, 0.1, 0.2]},
        "target": {"distance2": 0.1},
        "bound": bound,
    }
    table["experiment"] |= {"stop": {"steps": 100}, "evaluate": {"steps": 2}}
    run_study(Study(table), tmp_path)
    found = report.collect_data([tmp_path])
    assert "epsilon" in found["x"]
    assert "epsilon to target" in [name for name, _ in found["table"]["columns"]]
    (figure,) = [one for one in found["against"] if one["x"] == "algorithm.lr"]
    assert [one["name"] for one in figure["series"]] == ["n 4", "n 8", "theory"]
    assert figure["series"][-1]["fit"] == {"x": bound["x"], "y": bound["y"]}
    assert {path.stem for path in figures.draw(found, tmp_path)} >= {figure["id"]}


def test_a_rising_metric_gets_no_fit_and_a_linear_axis(tmp_path):
    rising = {
        "experiment": {"task": "logistic:digits", "algorithm": "pure", "stop": {"steps": 20}},
        "grid": {"algorithm.lr": [0.01, 0.1, 1.0]},
        "target": {"accuracy": 0.5},
    }
    run_study(Study(rising), tmp_path)
    found = report.collect_data([tmp_path])
    assert found["against"] == []
    assert found["measures"][-1]["better"] == "higher"
    figure = figures._draw_progress(found)
    assert figure.axes[0].get_yscale() == "linear"


def test_runs_have_distinct_line_styles_and_labels():
    names = ["ring", "matching", "base", "path", "star", "complete", "simple-base", "hypercube"]
    results = [
        offbeat.run(
            "least-squares(5)", f"{method}(lr=0.01)", topology=f"{name}:8", stop={"steps": 2}
        )
        for name in names
        for method in ("dsgd", "dsgt")
    ]
    assert len({str(style) for style in plots._style_runs(results)}) == 16
    assert len(set(plots.label_runs([result.experiment for result in results]))) == 16
    assert len(set(figure_style.DASHES)) == len(figure_style.DASHES) >= 8


def test_runs_of_very_different_length_get_a_log_x_axis():
    """The evaluation at 0 is masked instead of being clipped to the edge."""
    short, long = (
        offbeat.run("quadratic(3)", "pure", stop={"steps": steps}) for steps in (50, 1000)
    )
    axes = plots.draw_overview([short, long]).subfigs[0].axes[1]
    assert axes.get_xscale() == "log"
    x = axes.lines[0].get_transform().transform(np.column_stack(axes.lines[0].get_data()))
    assert np.isnan(x[0]).any()
    assert np.isfinite(x[1:]).all()


# -- Watching --------------------------------------------------------------------------------


def test_an_unfinished_run_is_shown_as_far_as_recorded(folders, tmp_path):
    whole = folders / "comparison" / "pure"
    shutil.copytree(whole, tmp_path / "run")
    (tmp_path / "run" / "summary.json").unlink()
    path = tmp_path / "run" / "metrics.jsonl"
    lines = path.read_bytes().splitlines(keepends=True)
    path.write_bytes(b"".join(lines[:51]) + lines[51][:20])  # it is just being written
    _, ended = watch.render_status(tmp_path / "run")
    assert not ended
    assert watch._estimate_progress(
        tmp_path / "run", recorded.read_rows(path)[-1]
    ) == pytest.approx(0.5)
    assert watch.render_status(whole)[1]
    found = report.collect_data([tmp_path / "run"])
    assert found["curves"][0]["at"][-1] == 100


def test_watch_counts_the_cells_of_an_unfinished_study(folders, tmp_path):
    assert watch.render_status(folders / "study")[1]
    made = Study(GOSSIP)
    shutil.copytree(folders / "study", tmp_path / "study")
    path = tmp_path / "study" / lines.CELLS
    path.write_bytes(b"".join(path.read_bytes().splitlines(keepends=True)[:5]))
    shown, ended = watch.render_status(tmp_path / "study")
    assert not ended
    assert "5 runs done, 11 to go" in str(shown.renderables[0])
    assert len(made.plan(lines.read_cells(tmp_path / "study"))[0]) == 11


def test_the_live_server_accepts_only_local_hosts(folders):
    server = watch.make_server(folders / "comparison", 0, 2.0)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    address = f"http://127.0.0.1:{server.server_port}"
    try:
        assert server.server_address[0] == "127.0.0.1"
        found = json.load(urllib.request.urlopen(f"{address}/data.json", timeout=30))
        assert (found["live_s"], runs_of(found)) == (2.0, [1, 1])
        for path, host, code in (("/", "evil.example", 403), ("/../x", "localhost", 404)):
            request = urllib.request.Request(address + path, headers={"Host": host})
            with pytest.raises(urllib.error.HTTPError) as error:
                urllib.request.urlopen(request, timeout=30)
            assert error.value.code == code
            error.value.close()
        with pytest.raises(ConfigError, match="port"):
            watch.make_server(folders / "comparison", server.server_port, 2.0)
    finally:
        server.shutdown()
        server.server_close()


def test_graph_scenes_use_node_names():
    cities = offbeat_topologies.from_networkx(nx.path_graph(["oslo", "bern", "rome"]))
    trace = np.array([[2.0, 1, 0, 0, 0, 0.0, 2.0]])
    made = describe_graph(cities, [], trace)
    assert list(made["names"]) == ["oslo", "bern", "rome"]
    assert made["frames"][0]["caption"] == "2 s: node bern finishes job 0"


@pytest.mark.parametrize(("length", "is_inside"), [(10, True), (60, False)])
def test_a_legend_with_a_long_name_goes_beside_the_figure(length, is_inside):
    figure = figure_style.new_figure((4, 3))
    axes = figure.subplots()
    axes.plot([0, 1], label="a" * length)
    figure_style.add_legend(figure, axes)
    assert (axes.get_legend() is not None) == is_inside
    assert bool(figure.legends) != is_inside
