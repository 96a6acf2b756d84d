"""Figures and tables for a paper, from results, studies and the command line."""

import csv
import io
import logging
import re
import shutil
import subprocess

import numpy as np
import pytest
import torch
from typer.testing import CliRunner

import offbeat
from offbeat import ConfigError
from offbeat.runtime.api.result_groups import compare_results
from offbeat.runtime.api.seed_groups import draw_curves
from offbeat.runtime.api.seed_tables import Statistic, format_statistic
from offbeat.runtime.cli.commands import app
from offbeat.runtime.report import report
from offbeat.runtime.report.collection import collect_runs

TASK = "logistic(iris, batch=8)"
SEEDS = (0, 1, 2)
METHODS = ("dsgd(lr=0.05)", "dsgt(lr=0.05)")
SETTINGS = {"work": "local-steps(sgd(0.1), steps=3)", "stop": {"steps": 20}}
SWEEP = {
    "seeds": list(SEEDS),
    "experiment": {"task": TASK, "fleet": {"workers": 4}, "stop": {"steps": 60}},
    "grid": {"algorithm": ["pure", "shuffled"]},
    "tune": {"grid": {"algorithm.lr": [0.003, 0.001, 0.01]}, "by": "accuracy", "seeds": [7, 8]},
    "target": {"loss": 0.9},
}


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    """Three seeds of the first method, and then three of the second."""
    root = tmp_path_factory.mktemp("runs")
    return [
        offbeat.run(TASK, method, 4, "ring", seed=seed, folder=root / f"{at}-{seed}", **SETTINGS)
        for at, method in enumerate(METHODS)
        for seed in SEEDS
    ]


@pytest.fixture(scope="module")
def sweep(tmp_path_factory):
    return offbeat.study(SWEEP, tmp_path_factory.mktemp("sweep"), jobs=1)


def read_csv(text):
    return list(csv.DictReader(io.StringIO(text)))


def invoke(*words):
    return CliRunner().invoke(app, list(map(str, words)), catch_exceptions=False).stdout


# -- Figures ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("x", "end", "label"),
    [
        ("time", 60, "seconds"),
        ("steps", 20, "rounds"),
        ("local-steps", 4 * 20 * 3, "local steps of all workers"),
        ("epochs", 4 * 20 * 3 * 8 / 150, "epochs"),
        ("bytes", None, "megabytes sent"),
    ],
)
def test_each_x_axis_shows_the_mean_and_deviation_over_seeds(results, x, end, label):
    (axes,) = draw_curves(compare_results(results, None), "accuracy", x).axes
    assert (axes.get_xlabel(), axes.get_ylabel()) == (label, "train accuracy")
    assert [line.get_label() for line in axes.lines] == ["dsgd", "dsgt"]
    xs, ys = axes.lines[0].get_data()
    assert xs[-1] == pytest.approx(end or results[0].final["bytes"] / 1e6)
    seeds = np.array([result.column("accuracy") for result in results[:3]])
    assert ys == pytest.approx(seeds.mean(axis=0))
    band = axes.collections[0].get_paths()[0].vertices
    upper = seeds.mean(axis=0) + seeds.std(axis=0, ddof=1)
    assert band[band[:, 0] == xs[1], 1].max() == pytest.approx(upper[1])


def test_seeds_with_different_times_are_averaged_where_all_have_values():
    runs = [
        offbeat.run(TASK, "pure", "4 lognormal(1.0)", stop={"steps": 50}, seed=s) for s in SEEDS
    ]
    ((xs, ys),) = [
        line.get_data() for line in draw_curves(compare_results(runs, None)).axes[0].lines
    ]
    assert xs[-1] == min(run.final["time_s"] for run in runs)
    curves = [np.interp(xs, run.column("time_s"), run.column("loss")) for run in runs]
    assert ys == pytest.approx(np.mean(curves, axis=0))


def test_runs_that_differ_in_more_than_the_seed_are_not_averaged():
    runs = [offbeat.run(TASK, "pure", 4 + seed, stop={"steps": 5}, seed=seed) for seed in (0, 1)]
    assert [row["seeds"] for row in read_csv(runs[0].table(None, runs[1], format="csv"))] == [
        "1"
    ] * 2
    (row,) = read_csv(runs[0].table(None, runs[1], labels=["a", "a"], format="csv"))
    assert (row["method"], row["seeds"]) == ("a", "2")


@pytest.mark.wide
@pytest.mark.parametrize("options", [{}, {"metric": "accuracy", "x": "epochs"}])
def test_a_pdf_embeds_truetype_fonts(results, tmp_path, options):
    content = results[0].plot(tmp_path / "figure.pdf", results[3], **options).read_bytes()
    assert b"/FontFile2" in content
    assert b"/Type3" not in content


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"metric": "los"}, 'no curve of "los".*"loss"'),
        ({"x": "hours"}, 'unknown axis "hours".*time, steps, local-steps, epochs, bytes'),
        ({"x": "bytes"}, r"did not record bytes.*compressed\(identity\)"),
        ({"x": "epochs"}, "did not record epochs"),
        ({"labels": ["a", "b"]}, "one label for each of the 1 results"),
        ({"size": (0, 2)}, "size must be"),
    ],
)
def test_an_invalid_figure_is_rejected(tmp_path, options, message):
    result = offbeat.run("quadratic(2)", "pure", 2, stop={"steps": 5})
    with pytest.raises(ConfigError, match=message):
        result.plot(tmp_path / "figure.pdf", **options)
    assert not list(tmp_path.iterdir())


def test_the_advice_for_counting_a_servers_bytes_works(tmp_path):
    options = {"work": "compressed(identity)", "stop": {"steps": 5}}
    assert offbeat.run(TASK, "pure", 2, **options).plot(tmp_path / "f.svg", x="bytes").exists()


# -- Tables ----------------------------------------------------------------------------------------


def test_a_csv_table_has_the_mean_and_sample_deviation(results, tmp_path):
    text = results[0].table(tmp_path / "table.csv", *results[1:], metrics=["loss", "bytes"])
    assert (tmp_path / "table.csv").read_text() == text
    for row, seeds in zip(read_csv(text), (results[:3], results[3:]), strict=True):
        losses = [result.final["loss"] for result in seeds]
        assert float(row["loss_mean"]) == pytest.approx(np.mean(losses))
        assert float(row["loss_std"]) == pytest.approx(np.std(losses, ddof=1))
        assert float(row["bytes_mean"]) == seeds[0].final["bytes"]
        assert row["loss_count"] == row["seeds"] == "3"


def test_markdown_and_latex_tables_escape_their_labels(results):
    options = {"metrics": "step", "labels": ["a_b|50% & $x"] * 3}
    markdown = results[0].table(None, *results[1:3], **options)
    assert markdown.splitlines()[2] == r"| a_b\|50% \& \$x | 3 | 20 ± 0 |"
    latex = results[0].table(None, *results[1:3], format="latex", **options)
    assert r"a\_b\textbar{}50\% \& \$x & 3 & $20 \pm 0$ \\" in latex.splitlines()


@pytest.mark.wide
@pytest.mark.skipif(shutil.which("pdflatex") is None, reason="pdflatex is not installed")
def test_a_latex_table_compiles(results, tmp_path):
    labels = [r"[a]_%&#$^~\{}<>|", "*b"] * 3
    results[0].table(tmp_path / "table.tex", *results[1:], labels=labels, metrics=["loss", "bytes"])
    document = r"\documentclass{article}\usepackage{booktabs}\begin{document}\input{table}"
    (tmp_path / "paper.tex").write_text(document + r"\end{document}")
    command = ["pdflatex", "-halt-on-error", "paper.tex"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout


@pytest.mark.parametrize(
    ("statistic", "text"),
    [
        (Statistic(0.91234, 0.00456, 3, 3), "0.9123 ± 0.0046"),
        (Statistic(1234.5, 120.4, 3, 3), "1234 ± 120"),
        (Statistic(0.123456, None, 1, 1), "0.1235"),
        (Statistic(0.5, 1e-17, 2, 2), "0.500000 ± 0.000000"),
        (Statistic(0.0, 0.0, 2, 2), "0 ± 0"),
        (Statistic(-3e-9, None, 1, 3), "-3e-9 (1/3)"),
        (Statistic(None, None, 0, 3), "- (0/3)"),
    ],
)
def test_statistics_are_rounded_to_their_deviation(statistic, text):
    assert format_statistic(statistic) == text


def test_an_invalid_table_is_rejected(results, tmp_path):
    with pytest.raises(ConfigError, match='Unknown table format "xlsx"'):
        results[0].table(tmp_path / "table.xlsx")
    with pytest.raises(ConfigError, match=r'no run has "los".*"loss"'):
        results[0].table(metrics=["los"])
    with pytest.raises(ConfigError, match="The first argument is the path"):
        results[0].table(*results[1:])
    with pytest.raises(ConfigError, match="not a list"):
        results[0].table(None, results[1:])


# -- Studies ---------------------------------------------------------------------------------------


def test_a_study_table_matches_its_rows(sweep):
    frame = sweep.frame().groupby("algorithm")
    for row in read_csv(sweep.table(format="csv")):
        seeds = frame.get_group(row["method"])
        assert float(row["algorithm.lr"]) == seeds["algorithm.lr"].iloc[0]
        assert float(row["accuracy_mean"]) == pytest.approx(seeds["accuracy"].mean())
        assert float(row["accuracy_std"]) == pytest.approx(seeds["accuracy"].std())


@pytest.mark.wide
def test_failed_and_unreached_seeds_are_counted(tmp_path):
    grid = {"algorithm": ["pure(lr=1e-9)", "pure(lr=1e200)"]}
    experiment = {"task": "quadratic(2)", "stop": {"steps": 30}}
    table = {"seeds": 2, "experiment": experiment, "grid": grid, "target": {"loss": 1e-9}}
    result = offbeat.study(table, tmp_path, jobs=1)
    slow, failed = read_csv(result.table(metrics=["loss", "steps_to_target"], format="csv"))
    assert (slow["loss_count"], slow["steps_to_target_count"]) == ("2", "0")
    assert (failed["seeds"], failed["loss_count"], failed["loss_mean"]) == ("2", "0", "")


@pytest.mark.wide
def test_a_study_whose_runs_all_failed_has_a_report_but_no_figure(tmp_path):
    experiment = {"task": "quadratic(2)", "algorithm": "pure", "stop": {"steps": 30}}
    table = {"experiment": experiment, "tune": {"grid": {"algorithm.lr": [1e200, 1e201]}}}
    result = offbeat.study(table, tmp_path, jobs=1)
    assert "1 cells failed" in result.report().read_text()
    with pytest.raises(ConfigError, match="nothing to plot"):
        result.plot(tmp_path / "figure.pdf")


def test_a_study_shows_the_metric_and_seeds_it_was_tuned_by(sweep):
    assert re.search(r'algorithm.lr .*highest "final train accuracy", on seeds 7, 8', sweep.tuning)
    assert sweep.tuning.endswith("The results are from seeds 0, 1, 2.")
    assert "train accuracy" in sweep.summary()[0]
    data = report.collect_data([sweep.folder])
    assert data["notes"] == [sweep.tuning]
    assert data["y"][0] == data["measures"][0]["key"] == "accuracy"
    (axes,) = draw_curves(collect_runs([sweep.folder]).compare()).axes
    assert axes.get_ylabel() == "train accuracy"


@pytest.mark.wide
@pytest.mark.parametrize(
    ("candidates", "warning"),
    [
        ([0.003, 0.01, 0.001], "0.01 is the largest candidate. Add larger"),
        ([300.0, 0.1, 30.0], "0.1 is the smallest candidate. Add smaller"),
        ([0.1, 0.001, 300.0], None),
    ],
)
def test_a_study_warns_of_a_best_value_at_the_edge(tmp_path, caplog, candidates, warning):
    """The edge is the extreme value, wherever that is in the list."""
    experiment = {"task": TASK, "algorithm": "minibatch", "stop": {"steps": 10}}
    table = {"experiment": experiment, "tune": {"grid": {"algorithm.lr": candidates}}}
    with caplog.at_level(logging.WARNING):
        result = offbeat.study(table, tmp_path, jobs=1)
    assert result.warnings == caplog.messages == report.collect_data([tmp_path])["warnings"]
    assert [warning in message for message in result.warnings] == ([True] if warning else [])
    assert result.rows[0]["tuned_at_edge"] == bool(warning)
    assert "on seed 0. The results are from seed 0; set tune.seeds" in result.tuning


def test_where_selects_settings(sweep, tmp_path):
    (row,) = read_csv(sweep.table(where={"algorithm": "shuffled"}, format="csv"))
    assert row["method"] == "shuffled"
    with pytest.raises(ConfigError, match=r"no run has algorithm = dsgd.*pure, shuffled"):
        sweep.plot(tmp_path / "figure.pdf", where={"algorithm": ["pure", "dsgd"]})
    with pytest.raises(ConfigError, match='"algoritm" is not a varied setting'):
        sweep.table(where={"algoritm": "pure"})


# -- The command line and the report ---------------------------------------------------------------


@pytest.mark.wide
def test_commands_group_run_folders_by_seed(results, sweep, tmp_path):
    folders = [result.folder for result in results]
    printed = invoke("table", *folders, "--metric", "loss", "--format", "csv")
    assert printed == results[0].table(None, *results[1:], metrics="loss", format="csv")
    for source in (folders, [sweep.folder]):
        invoke("plot", *source, "--x", "epochs", "--out", tmp_path / "epochs.svg")
    epochs = collect_runs(folders).runs[0].line["curve"]["epoch"]
    assert epochs[-1] == pytest.approx(4 * 20 * 3 * 8 / 150)
    path = tmp_path / "figure.pdf"
    invoke("plot", *folders, "--metric", "accuracy", "--x", "bytes", "--size", 3, 2, "--out", path)
    assert b"/MediaBox [ 0 0 216 144 ]" in path.read_bytes()


def test_the_table_command_reads_a_study(sweep, tmp_path):
    invoke("table", sweep.folder, "--where", "algorithm=pure", "--out", tmp_path / "table.tex")
    expected = sweep.table(where={"algorithm": "pure"}, format="latex")
    assert (tmp_path / "table.tex").read_text() == expected


def test_a_report_shows_the_task_data_and_configuration(results, sweep):
    rows = report.collect_data([result.folder for result in results])["configuration"]
    sections = dict(rows)
    assert sections["task"].startswith("logistic: ")
    assert "data = iris, partition = iid" in sections["data"]
    assert [text.partition(":")[0] for key, text in rows if key == "algorithm"] == ["dsgd", "dsgt"]
    assert (sections["seed"], sections["stop"]) == ("0 | 1 | 2", "steps = 20")
    assert "data = iris" in dict(report.collect_data([sweep.folder])["configuration"])["data"]


def test_a_report_describes_a_torch_task_made_in_python(tmp_path):
    data = torch.utils.data.TensorDataset(torch.eye(8), torch.arange(8) % 2)
    loss = torch.nn.CrossEntropyLoss()
    task = offbeat.TorchTask(torch.nn.Linear(8, 2), loss, data, test=data, partition="sorted")
    offbeat.run(task, "pure", 2, stop={"steps": 4}, folder=tmp_path)
    sections = dict(report.collect_data([tmp_path])["configuration"])
    assert "model = Linear, trainable_parameters = 18" in sections["task"]
    assert "train_samples = 8, test_samples = 8, partition = sorted" in sections["data"]
