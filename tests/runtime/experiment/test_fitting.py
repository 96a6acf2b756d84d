"""Every command gives a method the settings that it would have in a run of its own."""

import numpy as np
import pytest
from typer.testing import CliRunner

import offbeat
from offbeat import ConfigError, Fleet
from offbeat.runtime.api.api import execute
from offbeat.runtime.api.plots import draw_overview, label_runs
from offbeat.runtime.cli.commands import app
from offbeat.runtime.experiment.loading import from_table, read
from offbeat.runtime.report.whatif import predict
from offbeat.runtime.studies.cell import build_experiment
from offbeat.runtime.studies.plan import plan, write_experiment
from offbeat.runtime.studies.study import Study

BASE = {"task": "quadratic(20)", "fleet": {"workers": 4}, "stop": {"steps": 3}}
RING = {"topology": "ring"}


@pytest.mark.parametrize(
    ("owner", "shared", "other", "own"),
    [
        ("motef", RING, "shuffled", {}),
        ("dsgd", RING | {"mode": "asynchronous", "record": {"nodes": True}}, "pure", {}),
        ("dsgd", RING | {"mode": "asynchronous"}, "allreduce", {}),
        ("choco", RING | {"replicas": "global"}, "diloco", {}),
        ("pure", {"work": "compressed(sign)"}, "choco", RING),
        ("fedavg", {"work": "local-steps(steps=3)"}, "scaffold", {}),
        ("scaffold", {"work": "scaffold"}, "pure", {}),
        ("allreduce", {"balance": "batch"}, "async-diloco", {}),
    ],
)
def test_runs_and_studies_equal_separate_runs(owner, shared, other, own):
    expected = [
        offbeat.run(**BASE, algorithm=owner, **shared).x,
        offbeat.run(**BASE, algorithm=other, **own).x,
    ]
    table = BASE | shared | {"algorithm": [owner, other]}
    cells = Study({"experiment": table}).plan({})[1]
    for experiments in (from_table(table), [build_experiment(cell.table) for cell in cells]):
        assert np.array_equal([execute(one).x for one in experiments], expected)


def test_a_server_method_runs_once_on_a_fleet_of_the_graphs_size():
    table = {"task": "quadratic", "algorithm": ["pure", "dsgd"], "topology": ["ring:6", "star:6"]}
    experiments = from_table(table)
    assert label_runs(experiments) == ["pure", "dsgd ring", "dsgd star"]
    assert [one.fleet.workers for one in experiments] == [6, 6, 6]


def test_a_picture_of_both_kinds_counts_gradients():
    server = offbeat.run("quadratic(3)", "pure", 4, stop={"steps": 20})
    gossip = offbeat.run("quadratic(3)", "dsgd", 4, "ring", stop={"steps": 5})
    axes = draw_overview([server, gossip]).axes[1]
    assert axes.get_xlabel() == "gradients"
    assert [line.get_xdata()[-1] for line in axes.lines] == [20, 20]


def test_a_setting_is_never_dropped_silently():
    with pytest.raises(ConfigError, match="has no topology"):
        from_table(BASE | RING | {"algorithm": ["pure", "shuffled"]})
    methods = {"algorithm": ["allreduce", "async-diloco"]}
    with pytest.raises(ConfigError, match="takes whole batches"):
        Study({"experiment": BASE | methods, "grid": {"balance": ["batch"]}})
    _, second = from_table(BASE | methods | {"balance": "batch"})
    assert "cannot use the given balance" in second.notes[0]


@pytest.mark.wide
def test_one_command_runs_and_reports_both_kinds(tmp_path):
    words = "run --task quadratic --algorithm shuffled --algorithm motef --seconds 20 --out"
    for command in (words.split(), ["report", "--no-figures"], ["table"]):
        result = CliRunner().invoke(app, [*command, str(tmp_path)], catch_exceptions=False)
        assert result.exit_code == 0
    assert "shuffled" in result.output
    assert "motef" in result.output


@pytest.mark.parametrize(
    "recorded",
    [
        "minibatch",
        *(pytest.param(one, marks=pytest.mark.wide) for one in ("fedavg", "dsgd", "allreduce")),
    ],
)
def test_whatif_predicts_the_run_that_a_name_starts(recorded, tmp_path):
    def run(method, **settings):
        graph = "ring" if method == "dsgd" else None
        return offbeat.run("quadratic(5, seed=0)", method, "4 latency_s=5", graph, **settings)

    first = run(recorded, stop={"seconds": 300}, folder=tmp_path)
    level = first.rows[0]["loss"] / 4
    methods = ["minibatch", "fedavg", "diloco", "dylu", "dsgd", "allreduce"]
    *_, predictions = predict(tmp_path, methods, target={"loss": level}, seeds=1)
    every = {"seconds": first.rows[-1]["time_s"] / 200}
    for method, prediction in zip(methods, predictions[1:], strict=True):
        alone = run(method, stop={"seconds": 3000, "loss": level}, evaluate=every, seed=1)
        assert prediction.middle == pytest.approx(alone.time_to("loss", level)), method


@pytest.mark.wide
@pytest.mark.parametrize(
    ("others", "compressor", "count"),
    [(["dsgd", "choco", "motef"], "topk(0.1)", 10), (["async-allreduce"], "int4", 8)],
)
def test_a_plan_without_a_server_matches_runs_of_the_full_model(
    others, compressor, count, tmp_path
):
    task = "mlp(digits, hidden=[256])"
    parameters = len(offbeat.run(task, "pure", stop={"steps": 1}).x)
    fleet = Fleet.parse("5 0.1 stragglers=1x2 bandwidth=1e5")
    methods = ["allreduce", "diloco(allreduce=ring)", "async-diloco", *others]
    found = plan(fleet, parameters, tmp_path, methods, [4], ["identity", compressor], rounds=10)
    assert len(found) == count
    for one in found:
        write_experiment(one, fleet, task, tmp_path / "one.toml")
        (experiment,) = read(tmp_path / "one.toml", {"stop.gradients": 50 * one.steps})
        final = execute(experiment).final
        step_s = final["time_s"] / (final["gradients"] / 5)
        assert one.seconds == pytest.approx(100_000 * step_s, rel=0.02), one
        assert one.day == pytest.approx(86400 * final["bytes"] / final["time_s"], rel=0.02), one


def test_suffixes_are_read_in_any_case(tmp_path):
    path = tmp_path / "cluster.TOML"
    path.write_text("[fleet]\nworkers = 3\nspeeds = [1, 2, 7]\n")
    for fleet in (str(path), f"{path} latency_s=0"):
        assert offbeat.run("quadratic", "allreduce", fleet, stop={"steps": 2}).final["time_s"] == 14
    offbeat.run("quadratic", "allreduce", str(path), stop={"steps": 2}, folder=tmp_path / "run")
    trace = (tmp_path / "run/trace.jsonl").rename(tmp_path / "jobs.JSONL")
    replayed = offbeat.run("quadratic", "allreduce", f"trace:{trace}", stop={"steps": 2})
    assert replayed.final["time_s"] == 14
