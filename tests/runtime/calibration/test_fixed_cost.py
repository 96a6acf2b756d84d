"""The calibration of ``fleet.fixed_cost``, on a clock that the model advances."""

from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import TensorDataset

import offbeat
from offbeat.runtime.calibration import fixed_cost
from offbeat.runtime.calibration.experiments import build_experiments
from offbeat.runtime.calibration.fixed_cost import measure_fixed_cost

BATCH = 16


def build_run(model, batch=BATCH, engine=None):
    data = TensorDataset(torch.randn(64, 1), torch.randn(64, 1))
    task = offbeat.TorchTask(model, torch.nn.MSELoss(), data, batch=batch)
    ((run,), _) = build_experiments({"task": task, "algorithm": "allreduce"}, engine, workers=2)
    return run


@pytest.mark.parametrize("share", [0.0, 0.3, 1.0])
def test_the_share_that_does_not_shrink_is_recovered(monkeypatch, request, share):
    request.addfinalizer(partial(torch.set_num_threads, torch.get_num_threads()))
    torch.set_num_threads(2)
    passes_s = []
    threads = set()

    class Timed(torch.nn.Linear):
        def forward(self, inputs):
            passes_s.append(0.01 * (share + (1 - share) * len(inputs) / BATCH))
            threads.add(torch.get_num_threads())
            return super().forward(inputs)

    run = build_run(Timed(1, 1))
    threads.clear()
    monkeypatch.setattr(fixed_cost, "time", SimpleNamespace(perf_counter=lambda: sum(passes_s)))
    assert measure_fixed_cost(run) == pytest.approx(share, abs=1e-9)
    assert threads == {1}


@pytest.mark.parametrize("batch", ["full", 2])
def test_a_batch_that_cannot_shrink_has_none(batch):
    assert measure_fixed_cost(build_run(torch.nn.Linear(1, 1), batch)) is None


@pytest.mark.parametrize(
    ("engine", "is_measured"),
    [("zmq", True), ("ray", True), ("zmq(device=cuda)", False), ("ray(num_gpus=1)", False)],
)
def test_the_host_does_not_stand_in_for_the_workers_gpu(engine, is_measured):
    run = build_run(torch.nn.Linear(1, 1), engine=engine)
    assert (measure_fixed_cost(run) is not None) == is_measured
