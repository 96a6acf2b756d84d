"""A simulated server whose state stays on the task's device."""

import math
from functools import partial

import numpy as np
import pytest
import torch
from devices import DEVICES, SIMULATED, count_transfers, simulate_named_device  # noqa: F401
from servers import METHODS, WORKS, N, make
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

import offbeat
from offbeat.algorithms.server.arithmetic import divide
from offbeat.algorithms.server.local_sgd import Windows
from offbeat.algorithms.server.method import Finisher, Method, Schedule, StepSize
from offbeat.core.tensors import to_numpy
from offbeat.runtime.api.api import read_checkpoint
from offbeat.runtime.compute import in_process
from offbeat.runtime.server import placement
from offbeat.workers.work.contract import Gradient

ADAMW = {"optimizer": "AdamW(lr=1e-3)", "work": "local-steps(steps=2)"}
COMPRESSED = {"work": "compressed(topk(0.01), 'local-steps(momentum, steps=2)')"}
CASES = {
    "shuffled(lr=0.01)": {"weight_decay": 0.01, "scheduler": "cosine(total=30)"},
    "pure(lr=0.01)": {"work": "compressed(topk(0.01), feedback=ef14)"},
    "fedavg": {"work": "local-steps(momentum, steps=2)"},
    "diloco": ADAMW,
    "delayed-nesterov(c=0.1)": ADAMW,
    "delayed-nesterov": COMPRESSED,
}
# All workers are unavailable when a run is interrupted at 7 s, so jobs are waiting for one.
OUTAGES = [offbeat.Outage(worker=w, from_s=6.0 + w / 4, to_s=7.5 + w) for w in range(3)]
FLEETS = {
    "plain": "3 1..3",
    "outages": offbeat.Fleet(
        workers=3, speeds=[1.0, 1.3, 2.1], outages=OUTAGES, on_outage="reassign"
    ),
    "losses": offbeat.Fleet(
        workers=3, speeds=[1.0, 1.3, 2.1], outages=OUTAGES[1:], on_outage="lose"
    ),
    "links": "3 1..3 links=direct(latency_s=0.3, bandwidth=1e6)",
}


def make_task(device="cpu", width=24, normalised=True):
    torch.manual_seed(0)
    middle = nn.BatchNorm1d(width) if normalised else nn.Tanh()
    model = nn.Sequential(nn.Linear(64, width, bias=False), middle, nn.Linear(width, 64))
    data = TensorDataset(torch.randn(64, 64), torch.randint(64, (64,)))
    return offbeat.TorchTask(model, F.cross_entropy, data, batch=4, device=device)


def assert_same(name, x, expected):
    """The simulated devices compute with the CPU's kernels, and a GPU has its own."""
    assert type(x) is np.ndarray
    np.testing.assert_allclose(x, expected, rtol=0, atol=0 if name in SIMULATED else 5e-3)


@pytest.mark.each(7)
@pytest.mark.parametrize("name", DEVICES)
@pytest.mark.parametrize("method", CASES)
def test_less_than_half_a_model_crosses_per_job(name, method):
    counts = []
    for jobs in (6, 18):
        task = make_task(name, 256)
        options = CASES[method] | {"evaluate": {"steps": 1000}}
        steps = jobs // 3 if method in ("fedavg", "diloco") else jobs
        with count_transfers() as moved:
            result = offbeat.run(task, method, 3, stop={"steps": steps}, **options)
        counts.append(moved.bytes_moved)
    assert (counts[1] - counts[0]) / 12 < 0.5 * result.x.nbytes


@pytest.mark.cover("fleet name")
@pytest.mark.each(43)
@pytest.mark.parametrize("name", DEVICES)
@pytest.mark.parametrize("fleet", FLEETS)
@pytest.mark.parametrize("method", CASES)
def test_runs_resume_and_replay_bitwise_and_move_between_devices(tmp_path, name, fleet, method):
    run = partial(offbeat.run, algorithm=method, fleet=FLEETS[fleet], **CASES[method])
    run = partial(run, evaluate={"seconds": 7})
    expected = run(make_task(), stop={"seconds": 16})
    whole = run(make_task(name), stop={"seconds": 16})
    assert_same(name, whole.x, expected.x)
    for index, (first, second) in enumerate([(name, name), (name, "cpu"), ("cpu", name)]):
        folder = tmp_path / str(index)
        run(make_task(first), stop={"seconds": 7}, folder=folder)
        waiting = read_checkpoint(folder)["loop"]["workers"]["state"]["stranded"]
        assert bool(waiting) == (fleet == "outages")
        resumed = offbeat.resume(folder, task=make_task(second), overrides=["stop.seconds=16"])
        assert_same(name, resumed.x, whole.x)
        if first == second:
            np.testing.assert_array_equal(resumed.x, whole.x)
            np.testing.assert_array_equal(offbeat.replay(folder, task=make_task(name)).x, whole.x)


@pytest.mark.parametrize("name", DEVICES)
def test_large_models_update_their_workers_state_in_place(monkeypatch, name):
    run = partial(offbeat.run, algorithm="diloco", fleet=3, stop={"steps": 3}, **ADAMW)
    expected = run(make_task())
    monkeypatch.setattr(in_process, "LARGE_MODEL_BYTES", 1)
    assert_same(name, run(make_task(name)).x, expected.x)


@pytest.mark.wide
@pytest.mark.parametrize("name", DEVICES)
def test_a_checkpoint_stores_a_model_that_jobs_share_once(tmp_path, name):
    offbeat.run(make_task(name), "fedavg", 3, stop={"steps": 2}, folder=tmp_path)
    state = read_checkpoint(tmp_path)
    jobs = state["loop"]["workers"]["state"]["jobs"]
    assert [job["x"] is state["x"] for job in jobs] == [True] * 3


CONVEX_ONLY = {"consensus-admm"}  # it needs a task's exact proximal steps


@pytest.mark.cover
@pytest.mark.each(59)
@pytest.mark.parametrize("name", DEVICES)
@pytest.mark.parametrize("method", sorted(METHODS.keys() - CONVEX_ONLY))
def test_every_method_gives_its_cpu_result_on_a_device(name, method):
    options = {"work": WORKS[method]} if method in WORKS else {}
    here, there = (
        offbeat.run(
            make_task(device, 8, normalised=False),
            make(method),
            f"{N} 1..3",
            stop={"gradients": 80},
            evaluate={"steps": 1000},
            **options,
        )
        for device in ("cpu", name)
    )
    np.testing.assert_allclose(there.x, here.x, rtol=1e-3, atol=1e-5 if name in SIMULATED else 5e-3)


@pytest.mark.parametrize("name", DEVICES)
@pytest.mark.parametrize("custom", ["rule", "look-ahead", "work", "task"])
def test_custom_code_gets_numpy(name, custom):
    seen = set()

    class Rule:
        def __call__(self, server, update, g):
            seen.update(map(type, (server.x, update.x, g)))
            return g

    class Ahead:
        def __call__(self, server):
            seen.add(type(server.x))
            return server.x

    class Work(Gradient):
        def update(self, task, x, *job):
            seen.add(type(x))
            return super().update(task, x, *job)

    def gradient(x, *job):
        seen.add(type(x))
        return offbeat.TorchTask.gradient(task, x, *job)

    task = make_task(name, normalised=False)
    if custom == "task":
        task.gradient = gradient
    plan = Windows(math.inf, ahead=Ahead()) if custom == "look-ahead" else Schedule(Finisher())
    method = Method(plan, [*([Rule()] if custom == "rule" else []), StepSize(0.1)])
    offbeat.run(task, method, 2, work=Work() if custom == "work" else None, stop={"steps": 3})
    assert seen == {np.ndarray}


@pytest.mark.parametrize("name", DEVICES)
def test_state_that_would_fill_the_device_stays_on_the_host(monkeypatch, caplog, name):
    run = partial(offbeat.run, algorithm="diloco", fleet=3, stop={"steps": 2}, **ADAMW)
    expected = run(make_task(name))
    monkeypatch.setattr(placement, "find_memory_bytes", lambda device: 10 * expected.x.nbytes)
    with caplog.at_level("INFO", "offbeat"):
        result = run(make_task(name))
    assert "their state stays on the host" in caplog.text
    np.testing.assert_array_equal(result.x, expected.x)


@pytest.mark.parametrize("name", DEVICES)
def test_a_divergent_run_on_a_device_is_reported(name):
    with pytest.raises(offbeat.Diverged):
        offbeat.run(make_task(name), "pure(lr=1e30)", 3, stop={"steps": 20})


@pytest.mark.parametrize("name", DEVICES)
def test_division_rounds_as_in_numpy(name):
    vector = np.random.default_rng(0).standard_normal(1000, np.float32)
    quotient = divide(torch.tensor(vector, device=name), 7)
    np.testing.assert_array_equal(to_numpy(quotient), vector / 7)
