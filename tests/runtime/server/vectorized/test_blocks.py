"""Vectorised arrivals match the reference path in bits, records, checkpoints and errors."""

import numpy as np
import pytest
from safetensors import safe_open

import offbeat
from offbeat import Diverged
from offbeat.algorithms.server.method import Clip, Finisher, Method, Schedule, StepSize
from offbeat.core.fast_paths import REFERENCE_PATH_VARIABLE
from offbeat.runtime.server.vectorized.blocks import ArrivalBlocks

TASK = "logistic(batch=4)"


def recorded(folder):
    """Return a run's parsed files by name. safetensors writes header keys in any order."""
    files = {f.name: f.read_bytes() for f in folder.glob("*.jsonl")}
    last = max((folder / "checkpoint").iterdir())
    with safe_open(last, "numpy") as held:
        tensors = {key: held.get_tensor(key).tobytes() for key in held.keys()}  # noqa: SIM118
        return files | {last.name: held.metadata() | tensors}


def singly(monkeypatch):
    monkeypatch.setenv(REFERENCE_PATH_VARIABLE, "1")


@pytest.mark.each(3)
@pytest.mark.parametrize(
    ("method", "speeds", "marks"),
    [
        ("pure", "1", {"steps": 40}),  # all jobs end together
        ("pure", "poisson", {"steps": 40}),  # many do, and some jobs take no time
        ("pure", "lognormal", {"seconds": 7.5}),
        ("pure", "1..10", {"seconds": 7.5}),
        ("pure", "1", {"seconds": 0.5, "steps": 7}),  # evaluations at and between arrival times
        ("random", "poisson", {"seconds": 1.0, "gradients": 1}),
        ("random", "exponential", {"steps": 40}),
        ("shuffled", "markov", {"seconds": 7.5}),
        ("shuffle-once", "exponential", {"gradients": 33}),
        ("delay-adaptive(concurrency=4)", "exponential", {"steps": 40}),
        ("fedasync", "1..10", {"steps": 40}),
        ("fedasync(weight='hinge', a=2.0, b=1)", "exponential", {"steps": 3}),
    ],
)
def test_run_folders_are_equal(tmp_path, monkeypatch, method, speeds, marks):
    taken = []
    run = ArrivalBlocks.run
    monkeypatch.setattr(ArrivalBlocks, "run", lambda *a: taken.append(run(*a)) or taken[-1])
    for name in ("blocks", "singly"):
        options = {"stop": {"steps": 300}, "evaluate": marks, "folder": tmp_path / name}
        offbeat.run(TASK, method, f"10 {speeds}", **options)
        singly(monkeypatch)
    assert sum(taken) > 250
    blocks, one_by_one = (recorded(tmp_path / name) for name in ("blocks", "singly"))
    assert len(blocks) == 3
    assert blocks == one_by_one


def test_a_non_finite_gradient_is_reported_at_its_arrival(monkeypatch):
    said = []
    for _ in range(2):
        with pytest.raises(Diverged) as told:
            offbeat.run("least-squares", "pure(lr=30.0)", "10 1..10", stop={"steps": 10**4})
        said.append(str(told.value))
        singly(monkeypatch)
    assert said[0] == said[1]


@pytest.mark.parametrize("stop", [{"seconds": 50.0}, {"steps": 9000, "loss": 1.0}])
def test_a_run_ends_at_the_same_step_as_on_the_reference_path(monkeypatch, stop):
    parts, ends = (TASK, "random", "10 lognormal"), {"stop": stop, "evaluate": {"seconds": 2.5}}
    blocks = offbeat.run(*parts, **ends)
    singly(monkeypatch)
    one_by_one = offbeat.run(*parts, **ends)
    assert blocks.reason == one_by_one.reason != "steps"
    assert (blocks.metrics, blocks.final) == (one_by_one.metrics, one_by_one.final)


def test_custom_rules_are_called_for_each_arrival():
    class Half(StepSize):
        def __call__(self, server, update, g):
            return 0.5 * super().__call__(server, update, g)

    def end(*rules):
        method = Method(Schedule(Finisher()), list(rules))
        return offbeat.run(TASK, method, "10", stop={"steps": 100}).x

    np.testing.assert_array_equal(end(Half(0.2)), end(StepSize(0.1)))
    np.testing.assert_array_equal(end(Clip(1e9), StepSize(0.1)), end(StepSize(0.1)))


class Own:
    """A task that writes into its input and rejects non-finite models."""

    workers, dim = 10, 3

    def __init__(self, curvature):
        self.curvature = curvature

    def initial(self, seed):
        return np.ones(3)

    def gradient(self, x, worker, draw):
        assert np.isfinite(x).all()
        draw %= 5
        worker += draw
        g = self.curvature * x + 0.1 * worker[:, None]
        return (x**2).sum(axis=1), np.where(np.abs(g) < 1e6, g, np.nan)

    def evaluate(self, x):
        return {"loss": float((x**2).sum())}


def test_custom_tasks_see_the_same_inputs_as_on_the_reference_path(monkeypatch):
    traces, said = [], []
    for _ in range(2):
        ends = {"stop": {"steps": 300}, "evaluate": {"steps": 300}}
        traces.append(offbeat.run(Own(1.0), "pure", "10 1..10", **ends).trace)
        with pytest.raises(Diverged) as told:
            offbeat.run(Own(90.0), "pure", "10 1..10", **ends)
        said.append(str(told.value))
        singly(monkeypatch)
    np.testing.assert_array_equal(*traces)
    assert said[0] == said[1]
