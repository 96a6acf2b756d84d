"""Targets, patience, the best model, and callbacks that end a run."""

import json
import math
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

import offbeat
from offbeat import ConfigError
from offbeat.workers.tasks.contract import Task

FAMILIES = [("pure", None), ("fedavg", None), ("dsgd", "ring"), ("ad-psgd", "ring")]


class Curve(Task):
    """A model that counts its steps, and has a given validation loss after each."""

    workers = 1
    dim = 1

    def __init__(self, *losses):
        self.losses = losses

    def initial(self, seed):
        return np.zeros(1)

    def gradient(self, x, worker, draw):
        return np.zeros(len(x)), -np.ones_like(x)

    def evaluate(self, x):
        loss = self.losses[round(x[0])]
        return {"loss": 1.0, "validation_loss": loss, "accuracy": loss}


@pytest.mark.parametrize(
    ("losses", "options", "stopped", "best"),
    [
        ((5, 4, 3, 3, 4, 2, 9, 9, 9, 1), {"patience": 3}, 8, 5),
        ((5, 4, 3, 3, 4, 2), {"patience": 2}, 4, 2),
        ((5, 4, 3.9, 3.8, 1), {"patience": 2, "min_delta": 0.5}, 3, 3),
        ((5, math.nan, 4, math.nan, math.nan, 1), {"patience": 2}, 4, 2),
        ((1, 2, 3), {"patience": 1}, 1, 0),
    ],
)
def test_patience_counts_evaluations_without_an_improvement(losses, options, stopped, best):
    stop = {"steps": 99, **options}
    result = offbeat.run(Curve(*losses), "pure(lr=1)", stop=stop, evaluate={"steps": 1})
    assert (result.reason, result.x[0], result.best.x[0]) == ("patience", stopped, best)
    assert result.best.metrics["validation_loss"] == losses[best]


def test_the_monitored_metric_has_its_own_direction():
    evaluate = {"steps": 1, "monitor": "accuracy"}
    result = offbeat.run(Curve(1, 3, 2, 1), "pure(lr=1)", stop={"steps": 3}, evaluate=evaluate)
    assert (result.reason, result.best.metrics["step"]) == ("steps", 1)


def test_a_final_model_competes_but_does_not_affect_an_extended_run(tmp_path):
    task = Curve(5, 5, 4, 1, 6, 6, 6)
    options = {"evaluate": {"steps": 2}, "folder": tmp_path}
    assert offbeat.run(task, "pure(lr=1)", stop={"steps": 3}, **options).best.x == 3
    assert offbeat.resume(tmp_path, task=task).best.x == 3
    assert offbeat.resume(tmp_path, task=task, overrides=["stop.steps=6"]).best.x == 2
    assert json.loads((tmp_path / "summary.json").read_text())["best_step"] == 2


def make_data(rows, seed):
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(rows, 10, generator=generator)
    return TensorDataset(x, (x[:, 0] + torch.randn(rows, generator=generator) > 0).long())


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(10, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 2))


def make_task():
    validation = make_data(200, 1)
    return offbeat.TorchTask(
        make_model(), F.cross_entropy, make_data(64, 0), validation=validation, batch=8
    )


def measure_validation_loss(model):
    x, y = make_data(200, 1).tensors
    return F.cross_entropy(model.eval()(x), y).item()


@pytest.mark.each(4)
@pytest.mark.parametrize(("method", "topology"), FAMILIES)
def test_the_best_model_survives_a_resume_with_its_buffers(method, topology, tmp_path):
    work = "local-steps(steps=2)" if method == "fedavg" else None
    run = partial(offbeat.run, make_task(), method, "3 1..2", topology, work=work)
    whole = run(stop={"steps": 300, "patience": 4}, evaluate={"steps": 3})
    assert whole.reason == "patience"
    steps = whole.final["step"] - 4
    run(stop={"steps": steps, "patience": 4}, evaluate={"steps": 3}, folder=tmp_path)
    resumed = offbeat.resume(tmp_path, task=make_task(), overrides=["stop.steps=300"])
    assert resumed.final == whole.final
    lowest = whole.column("validation_loss").min()
    assert lowest < whole.final["validation_loss"]
    saved = make_model()
    saved.load_state_dict(offbeat.weights(tmp_path, best=True))
    for model in (whole.model(best=True), resumed.model(best=True), saved):
        assert measure_validation_loss(model) == pytest.approx(lowest, rel=1e-5)
    assert offbeat.resume(tmp_path, task=make_task()).final == whole.final


class Raise:
    def __init__(self, error):
        self.error = error

    def on_evaluation(self, row):
        if row["step"] >= 300:
            raise self.error


@pytest.mark.each(3)
@pytest.mark.parametrize(("method", "topology"), FAMILIES)
def test_a_callback_ends_a_run_at_its_evaluation_and_loses_nothing(method, topology, tmp_path):
    work = "local-steps(steps=2)" if method == "fedavg" else None
    options = {"work": work, "evaluate": {"steps": 100}}
    run = partial(offbeat.run, "quadratic(5)", method, "4 1..3", topology, **options)
    expected = run(stop={"steps": 300}).x
    stopped = run(stop={"steps": 5000}, callbacks=[Raise(offbeat.StopTraining)])
    assert stopped.reason == "callback"
    np.testing.assert_array_equal(stopped.x, expected)
    with pytest.raises(ZeroDivisionError):
        run(stop={"steps": 400}, callbacks=[Raise(ZeroDivisionError)], folder=tmp_path)
    np.testing.assert_array_equal(offbeat.replay(tmp_path).x, expected)
    np.testing.assert_array_equal(offbeat.resume(tmp_path).x, run(stop={"steps": 400}).x)


@pytest.mark.wide
@pytest.mark.parametrize("bound", [{"epochs": 10_000}, {"epochs": 20}, {"seconds": 1e6}])
def test_a_run_stops_soon_after_its_target_whatever_its_bound(bound):
    task = offbeat.TorchTask(make_model(), F.cross_entropy, make_data(640, 0))
    run = partial(offbeat.run, task, "shuffled(lr=0.01)", 4, stop={"loss": 0.56, **bound})
    needed = run(evaluate={"steps": 3}).final["step"]
    result = run()
    assert result.reason == "target loss"
    assert result.final["step"] <= 1.2 * needed


def test_a_target_makes_the_evaluations_of_a_short_run_no_rarer():
    task = offbeat.TorchTask(make_model(), F.cross_entropy, make_data(640, 0))
    result = offbeat.run(task, "shuffled", 4, stop={"loss": 0.0, "steps": 40})
    assert len(result.rows) > 10


def test_a_growing_interval_doubles_up_to_the_regular_one():
    evaluate = {"steps": 25, "initial": 3}
    steps = offbeat.run("quadratic(2)", "pure", stop={"steps": 600}, evaluate=evaluate).column(
        "step"
    )
    doubling = [*range(0, 60, 3), *range(60, 120, 6), *range(120, 240, 12), *range(240, 480, 24)]
    assert steps.tolist() == [*doubling, 480, 500, 525, 550, 575, 600]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"stop": {"patience": 3}}, "may never run out"),
        ({"stop": {"steps": 5, "min_delta": 0.1}}, "without patience"),
        ({"stop": {"steps": 5, "patiense": 3}}, 'did you mean "patience"'),
        ({"stop": {"steps": 5, "monitor": "loss"}}, "a key of evaluate"),
        ({"stop": {"steps": 5, "patience": 3}, "evaluate": {}}, "never evaluates"),
        ({"evaluate": {"monitor": "validation_loss"}}, "has no metric"),
        ({"evaluate": {"monitor": "step"}}, "only grows"),
        ({"evaluate": {"initial": 2}}, "steps or gradients"),
    ],
)
def test_mistakes_are_named(options, message):
    with pytest.raises(ConfigError, match=message):
        offbeat.run("quadratic(2)", "pure", **options)


def test_a_run_without_a_best_model_says_how_to_get_one(tmp_path):
    task = offbeat.TorchTask(make_model(), F.cross_entropy, make_data(64, 0))
    result = offbeat.run(task, "pure", 2, stop={"steps": 1}, folder=tmp_path)
    for read in (result.model, partial(offbeat.weights, tmp_path)):
        with pytest.raises(ConfigError, match="kept no best model"):
            read(best=True)
