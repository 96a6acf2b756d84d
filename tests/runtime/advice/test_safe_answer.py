"""The safe answer does not wait for the model, which is checked afterwards."""

import tomllib
from pathlib import Path

import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

import offbeat
from offbeat.runtime.advice.workload import REFERENCE, Workload
from offbeat.runtime.api.api import execute
from offbeat.runtime.experiment.loading import from_table
from offbeat.workers.tasks.torch.deferred_checks import defer_model_checks

MODEL = """
import torch
from torch import nn

def make():
    print("loaded")
    x = torch.randn(96, 2)
    data = torch.utils.data.TensorDataset(x, x.argmax(1))
    model = nn.Sequential(nn.Linear(2, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))
    model.register_forward_hook(lambda *_: print("forward"))
    return model, nn.CrossEntropyLoss(), data, {"test": data, "buffers": "average"}
"""
TASK = "torch('model.py', batch=8)"
NO_TRIALS = 1e-9  # minutes


@pytest.fixture(autouse=True)
def model_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("model.py").write_text(MODEL)
    with register_optimizer_step_post_hook(lambda *_: print("step")):
        yield


def advise(fleet, minutes=NO_TRIALS, **settings):
    settings = {"on_safe_answer": lambda _: print("answer"), "progress": False, **settings}
    return offbeat.advise(TASK, fleet, minutes=minutes, **settings)


@pytest.mark.parametrize("stop", [{"epochs": 5}, {"steps": 30, "test_accuracy": 0.9}])
def test_the_model_is_loaded_once_and_runs_only_after_the_answer(capsys, stop):
    advice = advise("2 50ms", stop=stop)
    events = capsys.readouterr().out.split()
    assert events[:2] == ["loaded", "answer"]
    assert set(events[2:]) == {"forward", "step"}
    assert advice.winner.steps == 30


def test_a_model_that_is_too_large_to_train_here_never_runs(capsys, monkeypatch):
    for module in ("workload", "search"):
        monkeypatch.setattr(f"offbeat.runtime.advice.{module}.find_memory_limit", lambda: 1000)
    monkeypatch.setattr("offbeat.runtime.advice.timing.TIMED_GRADIENTS", 50)
    advice = advise("2 50ms latency_s=1s", minutes=10, stop={"steps": 64})
    assert capsys.readouterr().out.split() == ["loaded", "answer"]
    assert "GB of memory" in advice.verdict


def test_a_large_model_is_timed_after_the_answer(monkeypatch):
    monkeypatch.setattr("offbeat.runtime.advice.timing.MAX_TIMED_PARAMETERS", 10)
    monkeypatch.setattr("offbeat.runtime.advice.timing.measure_task", lambda task: (0, 3))
    monkeypatch.setattr("offbeat.runtime.advice.timing.measure_mean_step", lambda run: 1)
    results = []
    results.append(advise(2, on_safe_answer=results.append))
    for advice, step_s in zip(results, (1, 4), strict=True):
        assert advice.winner.batch_s == pytest.approx(step_s)
        (note,) = (one for one in advice.notes if "steps of" in one)
        assert note.startswith(f"Assuming steps of {step_s} s")
    assert tomllib.loads(results[0].experiment.read_text())["fleet"]["speeds"] == 4


def test_a_faulty_model_is_still_reported():
    Path("model.py").write_text(MODEL.replace("nn.Linear(4, 2)", "nn.Linear(5, 2)"))
    with pytest.raises(offbeat.ConfigError, match="shapes cannot be multiplied"):
        advise("2 50ms")


def test_a_trial_equals_the_run_of_a_task_that_was_checked_at_once():
    workload = Workload({"task": TASK, "fleet": 2})
    table = workload.describe_run(REFERENCE, 4, seed=0)
    found = execute(workload.build_experiment(table))
    expected = execute(*from_table(table | {"task": TASK}))
    assert found.final["test_accuracy"] == expected.final["test_accuracy"]
    states = (one.model().state_dict() for one in (found, expected))
    torch.testing.assert_close(*states, rtol=0, atol=0)


@pytest.mark.parametrize("offset", [0, 200])  # large targets almost hide the broadcast
def test_a_run_checks_a_task_whose_checks_were_deferred(offset):
    torch.manual_seed(0)
    data = torch.utils.data.TensorDataset(torch.randn(32, 2), offset + torch.arange(32.0))
    with defer_model_checks():
        task = offbeat.TorchTask(torch.nn.Linear(2, 1), torch.nn.MSELoss(), data)
    with pytest.raises(offbeat.ConfigError, match="shape"):
        offbeat.run(task, "allreduce", 2)
