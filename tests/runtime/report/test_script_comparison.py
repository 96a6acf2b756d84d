"""The evaluations of scripts, and which run reaches a target first."""

import csv
import json
import math

import pytest
import tomli_w
import torch
from typer.testing import CliRunner

from offbeat.core.errors import ConfigError
from offbeat.runtime.cli.commands import app
from offbeat.runtime.distributed.comm.status import RankStatus
from offbeat.runtime.distributed.reporting.records import Recorder, summarize_statuses
from offbeat.runtime.distributed.reporting.run_log import RunLog, describe_loop
from offbeat.runtime.formats.settings import stamp_settings
from offbeat.runtime.report.recorded import read_runs
from offbeat.runtime.report.report import collect_data
from offbeat.runtime.run.loop_evaluations import Evaluation
from offbeat.runtime.studies.table import Target

SETTINGS = {
    "algorithm": "allreduce",
    "seed": 0,
    "the order of the parameters": "",
    "local_steps": 1,
    "optimizer": "SGD",
}


def write_run(folder, values, step_s, arguments="", name="val_loss"):
    """Write the folder of a fleet that has evaluated ``values``, one in every ten steps."""
    folder.mkdir()
    table = describe_loop(SETTINGS, 2) | {"launch": {"script": f"train.py {arguments}"}}
    (folder / "experiment.toml").write_text(stamp_settings(tomli_w.dumps(table)))
    costs = [
        {"time_s": step * step_s, "step": step, "gradients": 2 * step, "bytes": step}
        for step in range(10 * len(values) - 9)
    ]
    rows = [one | {"loss": 1 / one["step"], name: values[one["step"] // 10]} for one in costs[1:]]
    points = [
        one | {"values": {name: value}} for one, value in zip(costs[::10], values, strict=True)
    ]
    for file, lines in ("metrics.jsonl", rows), ("evaluations.jsonl", points):
        (folder / file).write_text("".join(json.dumps(line) + "\n" for line in lines))
    (folder / "summary.json").write_text(json.dumps(rows[-1] | {"reason": "finished"}))
    (folder / "machines.json").write_text('{"w0": {}}')
    return folder


def test_an_evaluation_is_the_mean_of_its_own_step_over_all_ranks():
    first, second = statuses = RankStatus(), RankStatus()
    recorders = list(map(Recorder, statuses))
    recorders[1].record_evaluation(0, {"val_loss": 9.0, "test_loss": 7.0})
    recorders[0].record(9, {"loss": 5.0})
    for step in 10, 20, 30:
        for value in 1.0, torch.tensor(2.0):
            recorders[0].record_evaluation(step, {"val_loss": value * step, "loss": 0.5})
    stats = summarize_statuses(statuses)
    assert stats.means == {"loss": 5.0, "eval_loss": 0.5, "val_loss": 45.0, "test_loss": 7.0}
    assert (stats.sums["val_loss"], stats.counts["val_loss"]) == (189.0, 7)
    assert len(first.evaluations) + len(second.evaluations) == 6


def test_a_log_gives_each_evaluation_the_time_of_its_meeting(tmp_path):
    statuses = {"a": RankStatus(), "b": RankStatus()}
    recorders = {name: Recorder(status) for name, status in statuses.items()}
    log = RunLog(tmp_path, SETTINGS, list(statuses))
    recorders["a"].record(0, {"loss": 8.0})
    meetings = (5, 100, (4.0, 2.0)), (10, 200, (1.0, math.nan)), (7, 300, (0.5, 0.5))  # a restart
    for step, time_s, values in meetings:
        log.write(step, statuses, {}, Evaluation(step, log._start_s + time_s))
        for recorder, value in zip(recorders.values(), values, strict=True):
            recorder.record_evaluation(step, {"loss": value})
            log.write(step, statuses, {})
    log.close(is_finished=True)
    (run,) = read_runs(tmp_path)
    assert run.line["evaluations"]["step"] == [5, 7]
    assert run.line["evaluations"]["time_s"] == pytest.approx([100, 300])
    assert run.line["evaluations"]["eval_loss"] == [3.0, 0.5]
    assert "eval_loss" not in run.line["curve"]
    assert set(run.line["curve"]["loss"]) == {8.0}


@pytest.fixture
def folders(tmp_path):
    return [
        write_run(tmp_path / "stuck", [4.0, 3.99, 3.98], 0.1, "--lr 1e-9"),
        write_run(tmp_path / "slow", [4.0, 2.0, 1.0], 1.0, "--lr 0.1"),
        write_run(tmp_path / "quick", [4.0, 2.0, 2.0], 0.5, "--lr 0.5"),
    ]


def test_the_report_opens_with_the_time_to_what_all_that_learn_have_reached(folders):
    data = collect_data(folders)
    assert data["target"] == {"metric": "val_loss", "level": 2.0}
    assert data["answer"].startswith("quick reaches val_loss 2 first, after 5 s. Next is slow")
    assert data["measures"][0]["key"] == "seconds_to_target"
    assert data["y"][0] == "val_loss"
    points = next(
        c for c in data["curves"] if (c["s"], c["x"], c.get("only")) == (1, "step", "val_loss")
    )
    assert (points["at"], points["bands"]["val_loss"]) == ([0, 10, 20], [[4, 2, 1]])
    assert data["columns"]["loss"]["is_smoothed"]
    assert "is_smoothed" not in data["columns"]["val_loss"]
    titles = [table["title"] for table in data["machines"]]
    assert titles == [f"Machines of {setting['short']}" for setting in data["settings"]]


@pytest.mark.parametrize(("last_loss", "step_s", "wins"), [(2.0, 4.5, 3), (2.0, 7, 2), (3.0, 3, 2)])
def test_the_answer_says_in_how_many_seeds_the_leader_is_ahead(last_loss, step_s, wins, tmp_path):
    runs = {"a": [(2.0, 1), (2.0, 2), (last_loss, step_s)], "b": [(2.0, 4), (2.0, 5), (2.0, 6)]}
    folders = [
        write_run(tmp_path / f"{name}{seed}", [4.0, loss], seconds, f"{name} --seed {seed}")
        for name, seeds in runs.items()
        for seed, (loss, seconds) in enumerate(seeds)
    ]
    answer = collect_data(folders, target=Target(metric="val_loss", level=2.0))["answer"]
    assert "first, after 20 s." in answer
    assert answer.endswith(f"is ahead in {wins} of 3 seeds.")


def test_runs_on_the_same_graph_share_its_picture(tmp_path):
    path, triangle = "w0 - w1, w1 - w2", "w0 - w1, w0 - w2, w1 - w2"
    graphs = {f"path{index:02}": ([path], 0.3) for index in range(13)}
    graphs |= {
        "triangle": ([triangle], 1.0),
        "varying": ([triangle], 0.5),
        "healed": ([triangle, "w0 - w1"], 1.0),
    }
    for name, (texts, gap) in graphs.items():
        folder = write_run(tmp_path / name, [4.0, 2.0], 1.0, name)
        settings = folder / "experiment.toml"
        settings.write_text(f"spectral_gap = {gap}\n{settings.read_text()}")
        events = [
            {"time_s": step, "step": step, "machine": "all", "event": "graph", "why": text}
            for step, text in enumerate(texts)
        ]
        (folder / "events.jsonl").write_text("".join(json.dumps(one) + "\n" for one in events))
    scenes = collect_data([tmp_path / name for name in graphs])["graphs"]
    assert {scene["name"]: list(map(len, scene["rounds"])) for scene in scenes} == {
        "Graph of path00, and of 12 more": [4],
        "Graph of triangle": [6],
        "Graph of varying": [6],
        "Graph of healed": [6, 2],
    }


def test_a_given_target_decides_in_the_report_the_table_and_the_plot(folders, tmp_path):
    data = collect_data(folders, target=Target(metric="val_loss", level=1.0))
    assert data["answer"].startswith("slow reaches val_loss 1 first, after 20 s. Of 3 settings, 2")
    words = [*map(str, folders), "--target", "val_loss=1"]
    for command, name in ("table", "t.csv"), ("plot", "p.svg"), ("report", "r.html"):
        outcome = CliRunner().invoke(app, [command, *words, "--out", str(tmp_path / name)])
        assert outcome.exit_code == 0, outcome.exception
    rows = csv.DictReader((tmp_path / "t.csv").read_text().splitlines())
    assert [row["seconds_to_target_mean"] for row in rows] == ["", "20.0", ""]
    for text in "val_loss", "val_loss=low", "=1", "val_loss=nan":
        outcome = CliRunner().invoke(app, ["table", *words[:-1], text])
        assert "METRIC=VALUE" in str(outcome.exception) + outcome.output


@pytest.mark.parametrize(("name", "seconds"), [("top1_accuracy", 15.0), ("wins", None)])
def test_a_name_says_which_way_a_metric_is_better(name, seconds, tmp_path):
    folder = write_run(tmp_path / "run", [0.0, 0.5, 1.0], 1.0, name=name)
    target = Target(metric=name, level=0.75)
    if seconds is None:
        with pytest.raises(ConfigError, match="wins>=VALUE"):
            collect_data([folder], target=target)
        words = ["table", str(folder), "--target", "wins>=0.75", "--metric", "seconds_to_target"]
        assert "15" in CliRunner().invoke(app, words).output
    else:
        assert f"after {seconds:g} s" in collect_data([folder], target=target)["answer"]


@pytest.mark.parametrize(
    ("arguments", "runs"),
    [
        (["--seed 1", "--seed 2"], [2]),
        (["--seed=1 --lr 1", "--seed=2 --lr 1", "--seed=2 --lr 2"], [2, 1]),
        (["--seed 1", "--seed 1"], [1, 1]),  # the script may have changed in between
        (["--width 1", "--width 2"], [1, 1]),
    ],
)
def test_launches_are_averaged_if_only_their_seeds_differ(arguments, runs, tmp_path):
    folders = [
        write_run(tmp_path / str(index), [4.0, 2.0], 1.0, text)
        for index, text in enumerate(arguments)
    ]
    assert [setting["runs"] for setting in collect_data(folders)["settings"]] == runs
