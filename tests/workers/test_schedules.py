"""Schedules in epochs, and those that end with the run, follow the whole run on every worker."""

import math
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.optim import lr_scheduler
from torch.utils.data import TensorDataset

import offbeat
from offbeat import ConfigError
from offbeat.workers.tasks.contract import Task

EPOCH = 80  # gradients
STRAGGLERS = offbeat.Fleet(workers=4, stragglers="2x5")
LOCAL = "local-steps(sgd(lr=1), steps=2)"


class Slope(Task):
    """Its gradient is 1, so two models in a row differ by the learning rate between them."""

    workers = 4
    dim = 1
    gradients_per_epoch = EPOCH

    def __init__(self):
        self.models = {}

    def initial(self, seed):
        return np.zeros(1)

    def gradient(self, x, worker, draw):
        self.models |= dict(
            zip(zip(worker.tolist(), draw.tolist(), strict=True), x[:, 0], strict=True)
        )
        return np.zeros(len(x)), np.ones_like(x)

    def evaluate(self, x):
        return {"loss": 1.0}


def cosine(done):
    return (1 + np.cos(np.pi * np.minimum(done, 1))) / 2


def list_first_rates(scheduler, method, topology, stop):
    """Return each job's worker, the run's gradients and time at its start, and its first rate."""
    task = Slope()
    options = {"work": LOCAL, "scheduler": scheduler, "stop": stop}
    result = offbeat.run(task, method, STRAGGLERS, topology, **options)
    time_s, worker, job, _, _, start_s, _ = result.trace.T
    jobs = zip(worker.astype(int).tolist(), job.astype(int).tolist(), strict=True)
    rates = np.array([task.models[i, 2 * k] - task.models[i, 2 * k + 1] for i, k in jobs])
    return worker, 2 * time_s.searchsorted(start_s, "right"), start_s, rates, result


ASYNCHRONOUS = [("delayed-nesterov", None), ("fedasync", None), ("ad-psgd", "ring")]


@pytest.mark.each(4)
@pytest.mark.parametrize(("method", "topology"), ASYNCHRONOUS)
@pytest.mark.parametrize("stop", [{"steps": 200}, {"epochs": 10}, {"seconds": 300}])
def test_a_cosine_ends_with_the_run_on_fast_and_slow_workers(method, topology, stop):
    _, gradients, start_s, rates, result = list_first_rates("cosine", method, topology, stop)
    done = start_s / 300 if "seconds" in stop else gradients / result.final["gradients"]
    # Of results at one instant, some come after a job's start.
    np.testing.assert_allclose(rates, cosine(done), atol=math.pi / 2 * 3 / 200)
    assert rates.min() > 0


@pytest.mark.parametrize(("method", "topology"), ASYNCHRONOUS)
def test_slow_workers_reach_a_drop_in_epochs_with_the_run(method, topology):
    drop = "step(milestones=[2], unit=epochs)"
    worker, gradients, _, rates, _ = list_first_rates(drop, method, topology, {"epochs": 4})
    np.testing.assert_allclose(rates[gradients < 2 * EPOCH], 1)
    after = gradients >= 2 * EPOCH + 6
    np.testing.assert_allclose(rates[after], 0.1)
    assert set(worker[after]) == {0, 1, 2, 3}


@pytest.mark.parametrize(("method", "topology"), ASYNCHRONOUS)
def test_step_counts_are_each_workers_own(method, topology):
    drop = "step(milestones=[20])"
    *_, rates, result = list_first_rates(drop, method, topology, {"epochs": 4})
    np.testing.assert_allclose(rates, np.where(2 * result.trace[:, 2] < 20, 1, 0.1))


@pytest.mark.parametrize(("method", "topology"), [("local-sgd", None), ("dsgd(lr=1)", "ring")])
def test_in_rounds_the_end_of_the_run_is_the_same_as_its_number_of_steps(method, topology):
    def run(scheduler):
        options = {"work": LOCAL, "scheduler": scheduler, "stop": {"steps": 15}}
        return offbeat.run(Slope(), method, STRAGGLERS, topology, **options).x

    assert run("cosine(warmup=4)") == run("cosine(warmup=4, total=30)")


@pytest.mark.each(3)
@pytest.mark.parametrize(
    ("method", "options"),
    [
        ("pure(lr=1)", {}),
        ("allreduce(lr=1)", {}),
        ("allreduce", {"optimizer": "SGD(lr=1)"}),
        ("dsgd(lr=1)", {"topology": "ring"}),
        ("ad-psgd(lr=1)", {"topology": "ring"}),
        ("local-sgd", {"work": "fedprox(lr=1, mu=0, steps=1)"}),
    ],
)
def test_a_cosine_over_seconds_halves_the_distance(method, options):
    run = partial(offbeat.run, Slope(), method, STRAGGLERS, stop={"seconds": 1000}, **options)
    assert run(scheduler="cosine").x / run().x == pytest.approx(0.5, abs=0.01)


@pytest.mark.each(3)
@pytest.mark.parametrize(
    ("method", "options"),
    [
        ("dylu", {"work": "local-steps(steps=4)"}),
        ("local-sgd", {"work": "compressed(topk(0.5), local-steps(steps=2))"}),
        ("pure", {}),
        ("dsgd", {"topology": "ring"}),
        ("ad-psgd", {"topology": "ring", "work": "local-steps(steps=2)"}),
    ],
)
def test_an_extended_run_trains_on_and_replays_exactly(method, options, tmp_path):
    options = options | {"scheduler": "cosine", "stop": {"steps": 20}, "folder": tmp_path}
    first = offbeat.run("quadratic(5)", method, "4 1..5", **options)
    assert not offbeat.resume(tmp_path).notes
    second = offbeat.resume(tmp_path, overrides=["stop.steps=21"])
    assert not np.array_equal(second.x, first.x)
    third = offbeat.resume(tmp_path, overrides=["stop.steps=100", "stop.seconds=1e4"])
    assert "follows the new stop rules" in third.notes[0]
    assert abs(third.x - second.x).max() > 0.01
    assert np.array_equal(offbeat.replay(tmp_path).x, third.x)


@pytest.mark.parametrize(
    ("method", "options"),
    [
        ("allreduce", {"scheduler": "cosine(total=20)"}),
        ("pure", {"scheduler": lambda step: max(0, 1 - step / 20)}),
        ("local-sgd", {"work": "local-steps(steps=2, total=40)"}),
        ("allreduce", {"optimizer": "SGD", "scheduler": "OneCycleLR(max_lr=0.1, total_steps=20)"}),
    ],
)
def test_extending_a_run_beyond_a_schedule_of_fixed_length_warns(method, options, tmp_path):
    offbeat.run("quadratic(5)", method, 2, stop={"steps": 10}, folder=tmp_path, **options)
    resume = partial(offbeat.resume, tmp_path, scheduler=options.get("scheduler"))
    assert not resume(overrides=["stop.steps=20"]).notes
    assert "the rate is about 0" in resume(overrides=["stop.steps=30"]).notes[0]


def make_task(**options):
    generator = torch.Generator().manual_seed(0)
    data = TensorDataset(torch.randn(48, 5, generator=generator).double(), torch.arange(48) % 3)
    torch.manual_seed(0)
    return offbeat.TorchTask(nn.Linear(5, 3).double(), F.cross_entropy, data, **options), data


def train_plainly(make_optimizer, make_scheduler=None, clip=None):
    _, data = make_task()
    torch.manual_seed(0)
    model = nn.Linear(5, 3).double()
    optimizer = make_optimizer(model.parameters())
    scheduler = make_scheduler and make_scheduler(optimizer)
    for _ in range(12):
        optimizer.zero_grad()
        F.cross_entropy(model(data.tensors[0]), data.tensors[1]).backward()
        if clip:
            nn.utils.clip_grad_norm_(model.parameters(), clip)
        optimizer.step()
        if scheduler:
            scheduler.step()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def train(method="allreduce", workers=2, **options):
    return offbeat.run(make_task(batch="full")[0], method, workers, stop={"steps": 12}, **options)


@pytest.mark.parametrize(
    "scheduler",
    [
        partial(lr_scheduler.OneCycleLR, max_lr=0.1, total_steps=13),
        partial(lr_scheduler.CyclicLR, base_lr=0.01, max_lr=0.1, step_size_up=3),
    ],
)
def test_a_scheduler_may_give_plain_sgd_its_momentum(scheduler):
    sgd = partial(torch.optim.SGD, lr=0.1)
    expected = train_plainly(sgd, scheduler)
    np.testing.assert_allclose(train(optimizer=sgd, scheduler=scheduler).x, expected, atol=1e-12)
    local = train("fedavg", 1, optimizer=sgd, scheduler=scheduler, work="local-steps(steps=1)")
    np.testing.assert_allclose(local.x, expected, atol=1e-12)
    assert "also cycles the momentum" in train(scheduler=scheduler).notes[0]


class OwnRate(torch.optim.Optimizer):
    """Like the Adafactor of transformers, it has lr=None. Like Opacus, it needs zero_grad()."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": None})
        self.is_cleared = False

    def zero_grad(self, set_to_none=True):
        self.is_cleared = True
        super().zero_grad(set_to_none)

    @torch.no_grad()
    def step(self):
        assert self.is_cleared
        self.is_cleared = False
        for parameter in self.param_groups[0]["params"]:
            count = self.state[parameter]["step"] = self.state[parameter].get("step", 0) + 1
            parameter -= parameter.grad / count


class ReportedRate(lr_scheduler.LRScheduler):
    def get_lr(self):
        return [0.0]


def test_an_optimiser_may_choose_its_own_rate_and_need_zero_grad():
    result = train(optimizer=OwnRate, scheduler=ReportedRate)
    np.testing.assert_allclose(result.x, train_plainly(OwnRate, ReportedRate), atol=1e-12)
    with pytest.raises(ConfigError, match="chooses its own learning rate"):
        train(optimizer=OwnRate, scheduler="cosine")


class Wrapping(torch.optim.Optimizer):
    """Like the DPOptimizer of Opacus, it does not call the constructor of its base class."""

    def __init__(self, parameters):
        self.inner = torch.optim.SGD(parameters, lr=0.1)
        self.param_groups, self.state = self.inner.param_groups, self.inner.state

    def zero_grad(self, set_to_none=True):
        self.inner.zero_grad(set_to_none)

    def step(self):
        self.inner.step()


def test_an_optimiser_may_wrap_another():
    np.testing.assert_allclose(train(optimizer=Wrapping).x, train_plainly(Wrapping), atol=1e-12)


@pytest.mark.parametrize("clip", [0.05, 1000.0])
def test_allreduce_without_an_optimiser_clips_the_mean_gradient(clip):
    result = train(
        "allreduce(lr=0.5, momentum=0.9)",
        work=f"local-steps(steps=1, clip={clip})",
        weight_decay=0.1,
        scheduler="cosine",
    )
    sgd = partial(torch.optim.SGD, lr=0.5, momentum=0.9, weight_decay=0.1)
    expected = train_plainly(sgd, partial(lr_scheduler.CosineAnnealingLR, T_max=12), clip)
    np.testing.assert_allclose(result.x, expected, atol=1e-5)  # torch adds 1e-6 to the norm
    scaled = train("dsgd", topology="ring", work=f"local-steps(steps=1, clip={clip})")
    assert "local-steps(sgd(lr=1)" in scaled.notes[0]


@pytest.mark.parametrize(
    ("method", "options"),
    [
        ("allreduce", {}),
        ("dsgd", {"topology": "ring", "optimizer": "SGD", "work": "local-steps(steps=2)"}),
    ],
)
def test_one_epoch_of_passes_in_synchronous_gossip_visits_each_sample_once(method, options):
    data = TensorDataset(torch.eye(48).double(), torch.zeros(48))
    model = nn.Linear(48, 1, bias=False).double()
    task = offbeat.TorchTask(model, lambda out, _: out.mean(), data, batch=3, sampling="passes")
    result = offbeat.run(task, method, 4, stop={"epochs": 1}, **options)
    moved = task.initial(0) - result.x
    np.testing.assert_allclose(moved, moved.mean(), rtol=1e-9)
