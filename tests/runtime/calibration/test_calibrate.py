"""``offbeat calibrate``: what it accepts and refuses, and its runs on real processes."""

import time

import pytest
import torch
from typer.testing import CliRunner

import offbeat
from offbeat.core.errors import ConfigError, Diverged
from offbeat.runtime.calibration.experiments import build_experiments, read_experiment
from offbeat.runtime.calibration.measure import measure_mean_step
from offbeat.runtime.calibration.output import HEADER
from offbeat.runtime.cli.commands import app
from offbeat.runtime.engines.torch.launcher import VARIABLES

TASK = "quadratic(5)"
EXPERIMENT = """
task = "logistic:digits"
algorithm = ["shuffled", "choco(compressor='topk(0.1)')", "allreduce", "shuffled(lr=0.01)"]
fleet = "fleet.toml workers=2 stragglers=1x5"
scheduler = "cosine"
stop = { seconds = 1000, accuracy = 0.5 }
record.track = ["tensorboard"]
"""


@pytest.fixture(autouse=True)
def experiment(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "run.toml").write_text(EXPERIMENT)
    return tmp_path / "run.toml"


def test_each_method_gets_one_real_run_without_emulation(experiment):
    runs, notes = build_experiments(read_experiment(experiment))
    assert [run.algorithm.spec.name for run in runs] == ["shuffled", "choco", "allreduce"]
    assert [run.topology and run.topology.spec.name for run in runs] == [None, "ring", "complete"]
    for run in runs:
        assert (str(run.fleet), run.engine.spec.name) == ("2 real", "zmq")
        assert (run.stop.targets, run.record.track) == ({}, [])
        assert run.task is runs[0].task
    assert len(notes) == 2
    assert notes[0].startswith("choco runs on a ring")
    assert notes[1].startswith("shuffled has several settings")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"algorithm": None}, "needs the methods to measure"),
        ({"algorithm": []}, "needs the methods to measure"),
        ({"algorithm": ["pure", "shufled"]}, 'did you mean "shuffled"'),
        ({"algorithm": "halos"}, "halos cannot be calibrated"),
        ({"workers": 1}, "at least two workers"),
        ({"engine": "virtual"}, "measures real processes"),
        ({"engine": "zmq(processes=0)"}, "starts all workers on this machine"),
        ({"engine": "torch"}, "needs a parameter server"),
        ({"engine": "torch", "algorithm": "dsgd"}, "not started by torchrun"),
        ({"seconds": 0}, "seconds must be a positive number"),
        ({"passes": 0}, "passes must be a whole number"),
        ({"optimiser": "SGD"}, 'did you mean "optimizer"'),
        ({"out": "fleet.json"}, 'ends in ".toml"'),
        ({"out": "run.toml", "overwrite": True}, "is not a measured fleet"),
        ({"out": "old.toml"}, "--overwrite"),
    ],
)
def test_mistakes_are_refused_before_any_process_starts(experiment, options, message):
    experiment.with_name("old.toml").write_text(HEADER)
    with pytest.raises(ConfigError, match=message):
        offbeat.calibrate(TASK, **{"algorithm": "pure", "workers": 2} | options)
    assert experiment.read_text() == EXPERIMENT


def test_a_study_is_refused(experiment):
    experiment.write_text("[experiment]\ntask = 'quadratic'")
    with pytest.raises(ConfigError, match="is a study"):
        offbeat.calibrate(experiment)


def test_under_torchrun_the_ranks_are_the_workers(monkeypatch):
    for name, value in zip(VARIABLES, ("0", "3", "127.0.0.1", "1"), strict=True):
        monkeypatch.setenv(name, value)
    table = {"task": TASK, "algorithm": "dsgd", "fleet": "64 1.0", "engine": "ray"}
    ((run,), _) = build_experiments(table)
    assert (run.engine.spec.name, run.fleet.workers) == ("torch", 3)
    with pytest.raises(ConfigError, match="Leave the engine out"):
        build_experiments(table, engine="zmq")


@pytest.mark.wide
def test_the_command_writes_a_fleet_that_its_experiment_then_uses(experiment):
    done = CliRunner().invoke(app, ["calibrate", "run.toml", "--seconds", "0.3", "--passes", "1"])
    assert done.exit_code == 0, done.output
    assert "[2/4] choco on 2 workers" in done.output
    costs = offbeat.Fleet.parse("fleet.toml").costs
    assert list(costs.methods) == ["shuffled", "choco", "allreduce"]
    assert costs.for_method("choco").encode_s > 0
    assert costs.spread is None
    assert costs.evaluation_s > 0
    assert offbeat.Fleet.parse("fleet.toml").fixed_cost is not None
    options = ["--fleet", "fleet.toml", "--workers", "5", "--set", "algorithm=shuffled"]
    done = CliRunner().invoke(app, ["run", "run.toml", *options, "--set", "record.track=[]"])
    assert done.exit_code == 0, done.output
    assert "calibrate" not in done.output


@pytest.mark.wide
def test_a_users_model_is_measured_worker_by_worker():
    class Waiting(torch.nn.Linear):
        def forward(self, inputs):
            time.sleep(float(inputs[0, 0]) * self.training)
            return super().forward(inputs)

    waits_s = [0.01, 0.1]
    data = [[(torch.tensor([wait_s]), torch.zeros(1))] * 4 for wait_s in waits_s]
    task = offbeat.TorchTask(Waiting(1, 1), torch.nn.MSELoss(), data, batch=2)
    fractions = []
    options = {"optimizer": torch.optim.AdamW, "work": "local-steps(steps=2)"}
    fleet = offbeat.calibrate(
        task, "local-sgd", seconds=0.3, passes=1, progress=fractions.append, **options
    )
    assert fleet.workers == 2
    means_s = fleet.law().spec.options["mean"]
    assert all(mean_s >= wait_s for mean_s, wait_s in zip(means_s, waits_s, strict=True))
    assert fractions == sorted(fractions)
    assert (fractions[0], fractions[-1]) == (0, 1)
    assert offbeat.run(task, "local-sgd", fleet, stop={"steps": 3}, **options).final["time_s"] > 0.6


@pytest.mark.wide
def test_a_method_that_diverges_is_named_and_nothing_is_written(experiment):
    with pytest.raises(Diverged, match="pure diverged before it was measured"):
        offbeat.calibrate(TASK, "pure(lr=1000)", 2, out="fleet.toml")
    assert not experiment.with_name("fleet.toml").exists()


@pytest.mark.wide
def test_the_step_after_an_all_reduce_is_that_of_the_users_optimizer():
    steps = []

    class Counting(torch.optim.SGD):
        def step(self):
            steps.append(None)
            super().step()

    task = offbeat.TorchTask(torch.nn.Linear(1, 1), torch.nn.MSELoss(), [(torch.ones(1),) * 2] * 4)
    table = {"task": task, "algorithm": "allreduce", "optimizer": Counting}
    ((run,), _) = build_experiments(table, workers=2)
    initial = run.task.initial(0).copy()
    steps.clear()
    assert measure_mean_step(run) > 0
    assert steps
    assert (run.task.initial(0) == initial).all()


@pytest.mark.wide
def test_a_large_model_gets_the_hosts_rates(experiment, monkeypatch):
    monkeypatch.setattr("offbeat.runtime.calibration.calibrate.LARGE_MODEL", 5)
    monkeypatch.setattr("offbeat.runtime.calibration.rates.ENTRIES", 2**18)
    fleet = offbeat.calibrate(TASK, "allreduce", 2, seconds=0.1, passes=1, out="fleet.toml")
    assert offbeat.Fleet.parse("fleet.toml").rates == fleet.rates
    stated = vars(type(fleet.rates)())
    measured = {name for name, rate in vars(fleet.rates).items() if rate != stated[name]}
    assert measured == {name for name in stated if "gpu" not in name}
