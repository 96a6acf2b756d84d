"""A run whose loss ends far above its start is marked wherever its outcome is shown."""

import json
import math
import sys

import pytest
from forks import run_forked

import offbeat
from offbeat.runtime.cli import runs
from offbeat.runtime.experiment.divergence import describe_divergence
from offbeat.runtime.report import report

METHODS = {"unstable": "minibatch(lr=2.1)", "stable": "minibatch(lr=0.1)"}


@pytest.mark.parametrize(
    ("losses", "diverging"),
    [
        ([2.0, 100.0, 1.0], False),
        ([2.0, 3.9], False),
        ([2.0, 4.1], True),
        ([2.0, math.inf], True),
        ([-2.0, -1.0], False),
        ([-2.0, -9.0], False),
        ([-2.0, 5.0], True),
        ([0.0, 1e-3], False),
        ([1e-33, 1e-20], False),
        ([0.0, 1e3], True),
        ([None, math.nan, 1.0, 5.0, None], True),
        ([None], False),
    ],
)
def test_the_criterion(losses, diverging):
    assert (describe_divergence(losses) is not None) == diverging


@pytest.mark.wide
def test_result_table_and_report_mark_the_diverging_run_only(tmp_path, capsys):
    results = {
        label: offbeat.run("quadratic(5)", method, 2, stop={"steps": 30}, folder=tmp_path / label)
        for label, method in METHODS.items()
    }
    for label, result in results.items():
        summary = json.loads((tmp_path / label / "summary.json").read_text())
        marks = [result.diverging, "diverging" in str(result), "diverging" in summary]
        marks.append(any("the loss rose from" in note for note in result.notes))
        marks.append(offbeat.resume(tmp_path / label).diverging)
        assert marks == [label == "unstable"] * 5
    runs._print_results(results, tmp_path)
    table = capsys.readouterr().out
    assert "unstable (diverging)" in table
    assert table.count("(diverging)") == 1
    page = report.collect_data([tmp_path / label for label in METHODS])
    assert [row[-1] for row in page["table"]["rows"]] == ["diverging", ""]
    assert "lr=2.1" in page["warnings"][0]


@pytest.mark.wide
@pytest.mark.parametrize(("flags", "code"), [([], 7), (["--no-fail-on-divergence"], 0)])
def test_the_command_fails_for_a_diverging_run_and_keeps_its_results(tmp_path, flags, code):
    words = ["run", "--task", "quadratic(5)", "--algorithm", "minibatch(lr=2.0)", "--steps", "30"]
    command = [sys.executable, "-m", "offbeat", *words, "--out", tmp_path / "run", *flags]
    assert run_forked(command).returncode == code
    assert offbeat.resume(tmp_path / "run").diverging


def test_nodes_that_drift_apart_count_as_diverging_although_their_mean_is_good():
    method = "choco(lr=0.01, gamma=1.0, compressor='topk(0.1)')"
    result = offbeat.run("quadratic(40)", method, 8, "ring", stop={"steps": 300}, progress=False)
    assert result.final["consensus"] > 1000
    assert describe_divergence(result.column("loss")) is None
    assert result.diverging


def test_a_study_marks_its_diverging_settings(tmp_path):
    experiment = {"task": "quadratic(5)", "stop": {"steps": 30}}
    source = {"experiment": experiment, "grid": {"algorithm": list(METHODS.values())}}
    study = offbeat.study(source, tmp_path / "study", jobs=1)
    assert [row["diverging"] for row in study.rows] == [True, False]
    assert [line[-1] for line in study.summary()[2]] == ["diverging", ""]
