"""``offbeat advise`` for a size and for a model."""

import math
from pathlib import Path

import pytest
import tomli_w
import torch
from typer.testing import CliRunner

import offbeat
from offbeat import ConfigError
from offbeat.runtime.advice.advise import prepare_advice, read_settings
from offbeat.runtime.advice.choices import Choice
from offbeat.runtime.advice.timing import time_batch
from offbeat.runtime.advice.workload import PROCESS_BYTES
from offbeat.runtime.cli.commands import app
from offbeat.runtime.experiment.components import make_fleet
from offbeat.runtime.experiment.exchange_paths import Deployment
from offbeat.runtime.report.collection import collect_runs
from offbeat.workers.fleet.rates import Rates
from offbeat.workers.tasks.torch.deferred_checks import defer_model_checks

TASK = "logistic:digits"
EQUAL = {"workers": 3, "speeds": 0.1, "fixed_cost": 0.2, "costs": {"step_s": 1e-4}}
PASS_S = 28e9 / Rates().gpu_pass  # for 7B parameters
INT4_S = 2 * PASS_S + 28e9 / Rates().gpu_quantise
MODEL = """
import torch

class Net(torch.nn.Linear):
    def forward(self, x):
        return {forward}

def make():
    x = torch.randn(64, 2)
    return {model}, torch.nn.MSELoss(), torch.utils.data.TensorDataset(x, x[:, :1])
"""


@pytest.fixture
def advise(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("offbeat.runtime.advice.timing.TIMED_GRADIENTS", 150)
    defaults = {"optimizer": "SGD(lr=0.1)", "stop": {"steps": 32}, "progress": False}
    return lambda *arguments, **settings: offbeat.advise(*arguments, **defaults | settings)


def write_model(forward="super().forward(x)", model="Net(2, 1)"):
    Path("model.py").write_text(MODEL.format(forward=forward, model=model))


@pytest.mark.each(4)
@pytest.mark.parametrize(
    ("fleet", "line", "ddp_s", "step_s"),
    [
        ("1s stragglers=1x4", '"allreduce", balance="micro-batches"', 4 + PASS_S, 5 / 4 + PASS_S),
        # The ring carries 42 GB, and begins a third into DDP's step. int4 sends an eighth,
        # which the backward pass hides.
        ("4s bandwidth=21Gbit/s", "(compressor=int4)", 4 / 3 + 16 + PASS_S, 4 + INT4_S),
        ("1s bandwidth=84GB/s", '"ddp"', 1 + PASS_S, 1 + PASS_S),
        ("1s links=direct(bandwidth=84GB/s)", '"ddp"', 1 + PASS_S, 1 + PASS_S),
    ],
)
def test_the_clock_answers_for_a_count_of_parameters(advise, fleet, line, ddp_s, step_s):
    advice = advise("7B", f"4 {fleet}")
    assert line in advice.code
    assert advice.reference.seconds == pytest.approx(32 * ddp_s, rel=0.01)
    assert advice.winner.seconds == pytest.approx(32 * step_s, rel=0.03)
    assert advice.verdict.startswith("Keep DDP" if "ddp" in line else "Use ")
    assert advice.page is None


def test_two_bits_are_listed_but_not_advised_without_a_race(advise):
    advice = advise("1B", "2 1s bandwidth=100Mbit/s")
    assert advice.winner.algorithm == "allreduce(compressor=int4)"
    assert "rotated2" in advice.ranking[1].algorithm
    assert advice.winner.seconds / advice.ranking[1].seconds == pytest.approx(2, rel=0.1)
    assert "may end worse" in advice.verdict


@pytest.mark.wide
def test_ddp_waits_for_machines_that_a_method_to_race_does_without(advise):
    advice = advise("1M", "4 1s availability=preemption(30, 10) on_outage=lose")
    assert advice.ranking[1].algorithm.startswith("async-allreduce")
    assert "async all-reduce would be another" in advice.verdict


def test_a_method_without_calibrated_costs_pays_those_of_allreduce(advise):
    advice = advise(TASK, EQUAL | {"costs": {"methods": {"allreduce": {"step_s": 1}}}}, minutes=0)
    assert [one.seconds for one in advice.ranking] == pytest.approx([32 * 1.1] * 6, rel=0.01)


def test_a_model_that_is_too_large_to_train_here_never_runs(advise, monkeypatch):
    monkeypatch.setattr("offbeat.runtime.advice.workload.find_memory_limit", lambda: 1000)
    write_model(forward="1 / 0")
    advice = advise("model.py", 2)
    assert "lacks the memory" in advice.notes[-1]
    assert advice.fleet.speeds == 1


@pytest.mark.parametrize(("workers", "races"), [(2, True), (3, False)])
def test_a_race_needs_the_memory_for_all_workers(tmp_path, monkeypatch, workers, races):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(
        "offbeat.runtime.advice.workload.find_memory_limit", lambda: 2.5 * PROCESS_BYTES
    )
    write_model()
    table = read_settings("model.py") | {"fleet": f"{workers} 1s", "stop": {"steps": 32}}
    quick, request = prepare_advice(table, tmp_path / "advice", minutes=1)
    note = "This machine lacks the memory to train all workers. Try fewer."
    assert (note not in quick.notes) == races
    assert (request is not None) == races
    assert (tmp_path / "advice").exists() == races
    assert quick.fleet.workers == workers


def test_a_fleet_that_no_script_can_run_on_gets_the_quick_answer(advise):
    advice = advise(TASK, "2 1s on_outage=pause outages=[{worker=1, from_s=5, to_s=6}]")
    assert "an outage kills the script" in advice.notes[-1]


def test_a_missing_step_time_is_measured(advise, monkeypatch):
    monkeypatch.setattr("offbeat.runtime.advice.workload.measure_task", lambda task: (0, 3))
    monkeypatch.setattr("offbeat.runtime.advice.workload.measure_mean_step", lambda run: 1)
    assert advise(TASK, 2, minutes=0).winner.seconds == pytest.approx(32 * 4, rel=0.01)


def test_only_a_changed_job_changes_the_command_of_the_race(advise):
    write_model()
    table = read_settings("model.py") | {"fleet": "2 1s"}
    first, same, other = (
        prepare_advice(table | {"optimizer": f"SGD(lr={lr})"}, Path("out"), 1)[1].command
        for lr in (1, 1, 2)
    )
    assert first == same != other


@pytest.mark.parametrize(
    ("forward", "model", "message"),
    [
        ("x", "Missing()", r"model\.py, line 10: NameError"),
        ("x +", "Net(2, 1)", r"model\.py, line 6: SyntaxError"),
        ("super().forward(x)", "Net(5, 1)", "shapes cannot be multiplied"),
    ],
)
def test_a_failing_model_is_reported(advise, tmp_path, forward, model, message):
    path = tmp_path / "model.py"
    path.write_text(MODEL.format(forward=forward, model=model))
    with pytest.raises(ConfigError, match=message):
        advise(f"torch:{path}", EQUAL)


@pytest.mark.parametrize(
    ("fleet", "message"),
    [
        (None, "needs a fleet"),
        ("eight", "cannot read the fleet"),
        ("absent.toml", "there is no file"),
        ("1", "at least two"),
        (EQUAL | {"costs": {"parameters": 5}}, "Calibrate again"),
    ],
)
def test_an_unusable_fleet_is_reported(advise, fleet, message):
    with pytest.raises(ConfigError, match=message):
        advise(TASK, fleet)


def test_the_command_takes_an_experiment_file(advise):
    Path("mine.TOML").write_text(tomli_w.dumps({"task": TASK, "algorithm": "dsgd", "fleet": EQUAL}))
    words = ["advise", "mine.TOML", "--steps", "32", "--minutes", "0"]
    output = CliRunner().invoke(app, words, catch_exceptions=False).output
    assert output.startswith("Keep DDP: no method that takes its steps is a tenth sooner. Your 32")
    assert "cosine" not in output


@pytest.mark.wide
@pytest.mark.parametrize("task", ["quadratic(4, noise=0)", "torch('model.py', batch='full')"])
def test_the_races_ddp_trains_as_the_simulator_does(advise, task):
    write_model()
    settings = {"optimizer": "SGD(lr=0.1)", "scheduler": "cosine(warmup=2)", "stop": {"steps": 8}}
    advice = advise(task, "2 1s", minutes=1e-9, **settings)
    assert "no verdict yet" in advice.notes[0]
    (run,) = collect_runs([Path("runs/advice")]).runs
    expected = offbeat.run(task, "allreduce", 2, seed=0, **settings).final["loss"]
    assert run.row["train_loss"] == pytest.approx(expected, rel=1e-4)


@pytest.mark.soak
def test_a_model_gets_the_race_and_the_verdict_of_a_script(advise):
    write_model()
    advice = advise("torch('model.py', batch=8)", "2 1s stragglers=1x4")
    assert ": it ends as well as ddp" in advice.verdict
    assert "With equal speeds" in advice.verdict
    assert advice.code in advice.verdict
    assert advice.reference.seconds == pytest.approx(32 * 4, rel=0.05)
    assert all(math.isfinite(one.seconds) for one in advice.ranking)
    assert advice.page.exists()


@pytest.mark.parametrize(
    ("algorithm", "steps", "seconds"),
    [
        ("pure(compressor=int4)", 1, 1 + 7 * 66 / 512),
        ("delayed-nesterov-auto", 8, 1 + 1.75 / 8),
        ("delayed-nesterov-auto(correct_drift=true)", 8, 1 + 3.5 / 8),
    ],
)
def test_a_scripts_core_methods_are_timed_without_a_server(algorithm, steps, seconds):
    """A model takes a second on a link. A server's link would carry eight of them each way."""
    rates = dict.fromkeys(vars(Rates()), 1e30)
    fleet = make_fleet({"workers": 8, "speeds": 1.0, "bandwidth": 1e9, "rates": rates})
    batch_s = time_batch(
        fleet, Choice(algorithm, local_steps=steps), Deployment(250_000_000, False)
    )
    assert batch_s == pytest.approx(seconds, rel=0.05)


@pytest.mark.parametrize("offset", [0, 200])  # large targets almost hide the broadcast
def test_a_run_checks_a_task_whose_checks_were_deferred(offset):
    torch.manual_seed(0)
    data = torch.utils.data.TensorDataset(torch.randn(32, 2), offset + torch.arange(32.0))
    with defer_model_checks():
        task = offbeat.TorchTask(torch.nn.Linear(2, 1), torch.nn.MSELoss(), data)
    with pytest.raises(offbeat.ConfigError, match="shape"):
        offbeat.run(task, "allreduce", 2)
