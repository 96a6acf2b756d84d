"""optimizer=, scheduler= and weight_decay=: against plain PyTorch, and with every method."""

import math
from functools import partial

import numpy as np
import pytest
import torch
from plain_torch import Worker
from torch import nn
from torch.nn import functional as F
from torch.optim import lr_scheduler
from torch.utils.data import TensorDataset
from torch_models import build

import offbeat
from offbeat import ConfigError, LRSchedule
from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.gossip import Gossip
from offbeat.runtime.experiment.fitting import get_own_topology
from offbeat.runtime.experiment.loading import read
from offbeat.workers.tasks import logistic

SGD = partial(torch.optim.SGD, lr=0.1, momentum=0.9)


def train_alone(kind="plain", steps=3, rounds=4, **options):
    """Train with one worker, which equals PyTorch's loop interrupted after every job."""
    task = offbeat.TorchTask(*build(kind), batch=8)
    options.setdefault("work", f"local-steps(steps={steps})")
    return offbeat.run(task, "local-sgd", 1, stop={"steps": rounds}, **options)


def train_plainly(result, optimizer, scheduler=None, kind="plain", steps=12):
    worker = Worker(kind, result.experiment.task, 0, optimizer, scheduler)
    return worker.train(worker.get(), range(steps))


def assert_close(result, expected):
    np.testing.assert_allclose(result.x, expected, rtol=0, atol=1e-10)


STANDARD = {name for name in torch.optim.__all__ if name[0].isupper()} - {"Optimizer"}


@pytest.mark.each(3)
@pytest.mark.parametrize("name", sorted(STANDARD - {"LBFGS", "Muon", "SparseAdam"}))
def test_every_torch_optimiser_keeps_its_state_between_jobs(name):
    kind = "unused parameters"
    result = train_alone(kind, optimizer=getattr(torch.optim, name))
    assert_close(result, train_plainly(result, getattr(torch.optim, name), kind=kind))


def test_muon_and_sparse_adam_train_the_parameters_they_are_made_for(caplog):
    def muon(parameters):
        return torch.optim.Muon([p for p in parameters if p.ndim == 2], lr=0.01)

    result = train_alone(optimizer=muon)
    assert_close(result, train_plainly(result, muon))
    assert "2 trainable parameters (0.bias, ...) are not in it" in caplog.text

    torch.manual_seed(0)
    model = nn.EmbeddingBag(9, 3, sparse=True).double()
    data = TensorDataset(torch.randint(9, (12, 2)), torch.randint(3, (12,)))
    task = offbeat.TorchTask(model, F.cross_entropy, data, batch="full")
    options = {"work": "gradient", "optimizer": torch.optim.SparseAdam, "stop": {"steps": 5}}
    result = offbeat.run(task, "local-sgd", 1, **options)
    optimizer = torch.optim.SparseAdam(model.parameters())
    for _ in range(5):
        optimizer.zero_grad()
        F.cross_entropy(model(data.tensors[0]), data.tensors[1]).backward()
        optimizer.step()
    assert_close(result, model.weight.detach().flatten())


def test_lbfgs_needs_fresh_state_and_then_gets_its_closure():
    lbfgs = partial(torch.optim.LBFGS, max_iter=4)
    with pytest.raises(ConfigError, match=r"LBFGS keeps .* fresh=true"):
        train_alone(optimizer=lbfgs)
    result = train_alone(optimizer=lbfgs, rounds=1, work="local-steps(steps=1, fresh=true)")
    worker = Worker("plain", result.experiment.task, 0, lbfgs)
    inputs, targets = worker.data[worker.task.rows(np.array([0]), np.array([0]))[0]]

    def closure():
        worker.optimizer.zero_grad()
        loss = worker.loss(worker.model(inputs), targets)
        loss.backward()
        return loss

    worker.optimizer.step(closure)
    assert_close(result, worker.get())


def by_dimensions(parameters):
    parameters = list(parameters)
    biases = {"params": [p for p in parameters if p.ndim == 1], "weight_decay": 0.0, "lr": 0.3}
    return SGD([biases, {"params": [p for p in parameters if p.ndim > 1]}], weight_decay=0.1)


GROUPS = [{"params": "*.bias", "weight_decay": 0.0, "lr": 0.3}]
TABLE = {"name": "SGD", "lr": 0.1, "momentum": 0.9, "weight_decay": 0.1, "groups": GROUPS}


@pytest.mark.parametrize(
    "optimizer",
    [
        by_dimensions,
        lambda model: by_dimensions(model.parameters()),
        TABLE,
        f"sgd(lr=0.1, momentum=0.9, weight_decay=0.1, groups={GROUPS})",
    ],
    ids=["parameters", "model", "table", "text"],
)
def test_parameter_groups_with_a_scheduler_for_each(optimizer):
    scheduler = partial(lr_scheduler.LambdaLR, lr_lambda=[lambda t: 0.9**t, lambda t: 1 / (t + 1)])
    result = train_alone(optimizer=optimizer, scheduler=scheduler)
    assert_close(result, train_plainly(result, by_dimensions, scheduler))


def test_a_factory_may_refer_to_the_users_model_also_with_threads():
    model, loss, data = build("plain")
    task = offbeat.TorchTask(model, loss, data, batch=8)
    options = {"stop": {"steps": 5}, "execution": {"path": "threads", "threads": 1}}
    before = torch.get_num_threads()
    torch.set_num_threads(2)
    try:
        runs = [
            offbeat.run(task, "dsgd", 4, "ring", optimizer=optimizer, **options).x
            for optimizer in (lambda _: by_dimensions(model.parameters()), by_dimensions)
        ]
    finally:
        torch.set_num_threads(before)
    np.testing.assert_array_equal(*runs)


class Counting(torch.optim.Optimizer):
    """Keeps its step count in the group, as some libraries do, or in an attribute."""

    def __init__(self, parameters, hidden=False):
        super().__init__(parameters, {"lr": 0.1, "k": 0})
        self.hidden = hidden
        self.k = 0

    @torch.no_grad()
    def step(self):
        self.k += 1
        for group in self.param_groups:
            group["k"] += 1
            for p in group["params"]:
                p -= group["lr"] / (self.k if self.hidden else group["k"]) * p.grad


def test_state_in_parameter_groups_is_kept_per_worker():
    task = offbeat.TorchTask(*build("plain"), batch="full")
    options = {"task": task, "algorithm": "dsgd", "fleet": 3, "topology": "ring"}
    custom = offbeat.run(**options, optimizer=Counting, stop={"steps": 4})
    fading = {"optimizer": "SGD(lr=0.1)", "scheduler": lambda t: 1 / (t + 1)}
    assert_close(custom, offbeat.run(**options, **fading, stop={"steps": 4}).x)


def warm_then_cosine(optimizer):
    parts = [lr_scheduler.LinearLR(optimizer, 0.1), lr_scheduler.CosineAnnealingLR(optimizer, 8)]
    return lr_scheduler.SequentialLR(optimizer, parts, [4])


def factors(function):
    return partial(lr_scheduler.LambdaLR, lr_lambda=function)


# One worker has 12 batches an epoch.
SCHEDULES = {
    "sequential": (warm_then_cosine, warm_then_cosine),
    "cyclic momentum": (
        "CyclicLR(base_lr=0.01, max_lr=0.2, step_size_up=3)",
        partial(lr_scheduler.CyclicLR, base_lr=0.01, max_lr=0.2, step_size_up=3),
    ),
    "function": (lambda t: 0.8**t, factors(lambda t: 0.8**t)),
    "warm-up": ("warmup(warmup=4)", factors(lambda t: min(1, (t + 1) / 4))),
    "step in epochs": (
        "step(milestones=[0.5, 1.5], warmup=0.25, unit=epochs)",
        factors(lambda t: min(1, (t + 1) / 3) * 0.1 ** ((t >= 6) + (t >= 18))),
    ),
    "cosine to the end": ("cosine", factors(lambda t: (1 + math.cos(math.pi * t / 30)) / 2)),
    "torch in epochs": (
        LRSchedule(partial(lr_scheduler.ExponentialLR, gamma=0.5), unit="epochs"),
        factors(lambda t: 0.5 ** (t // 12)),
    ),
    "function in epochs": (
        LRSchedule(lambda epoch: 1 / (1 + epoch), "epochs"),
        factors(lambda t: 1 / (1 + t / 12)),
    ),
}


@pytest.mark.each(10)
@pytest.mark.filterwarnings("ignore:The epoch parameter")
@pytest.mark.parametrize("name", SCHEDULES)
def test_a_schedule_advances_once_per_local_step(name):
    given, reference = SCHEDULES[name]
    result = train_alone(rounds=10, optimizer=SGD, scheduler=given)
    expected = train_plainly(result, SGD, reference, steps=30)
    assert_close(result, expected)
    if name != "cyclic momentum":  # the built-in optimisers follow the same schedule
        work = "local-steps(momentum(0.1), steps=3)"
        assert_close(train_alone(rounds=10, work=work, scheduler=given), expected)


def test_clipping_and_weight_decay_of_the_run_apply_to_a_torch_optimiser():
    result = train_alone(optimizer=SGD, weight_decay=0.1, work="local-steps(steps=3, clip=0.2)")
    worker = Worker("plain", result.experiment.task, 0, partial(SGD, weight_decay=0.1))
    for draw in range(12):
        worker.backward(draw)
        nn.utils.clip_grad_norm_(worker.parameters, 0.2)
        worker.optimizer.step()
    assert_close(result, worker.get())


STEP_METHODS = ["dsgd", "ad-psgd", "choco", "gradient-push", "deepsqueeze", "sparta"]


@pytest.mark.each(3)
@pytest.mark.parametrize("name", [*STEP_METHODS, "fedasync", "fedbuff"])
def test_the_methods_own_lr_does_not_scale_the_optimisers_step(name):
    """On a NumPy task too, which a torch optimiser steps through its gradients."""
    task = logistic("iris", workers=4, dtype="float64")
    options = {"topology": "ring"} if name in STEP_METHODS else {}
    options |= {"fleet": "4 1..2", "stop": {"steps": 20}}
    expected = offbeat.run(task, f"{name}(lr=0.03)", **options)
    result = offbeat.run(task, f"{name}(lr=0.7)", optimizer="SGD(lr=0.03)", **options)
    assert_close(result, expected.x)
    assert result.notes == [
        f"{name}: lr=0.7 is ignored, because the optimiser sets the learning rate."
    ]
    assert offbeat.run(task, name, optimizer="SGD(lr=0.03)", **options).notes == []


@pytest.mark.each(3)
@pytest.mark.parametrize(
    "options",
    [
        {
            "optimizer": "AdamW(lr=0.1, weight_decay=0)",
            "work": "local-steps(steps=100, fresh=true)",
        },
        {"work": "local-steps(adamw(0.1), steps=100, fresh=true)"},
        {"work": "local-steps(sgd(0.1), steps=100)"},
        {"work": "fedprox(0.1, mu=0.0, steps=100)"},
        {"work": "delta-steps(steps=100)"},
    ],
    ids=lambda options: options["work"],
)
def test_mean_over_samples_weights_the_updates_as_fedavg_does(options):
    """90 samples are +1 and 10 are -1; each worker reaches its own optimum in a job."""
    users = np.array([0] * 90 + [1] * 10)
    data = TensorDataset(torch.ones(100, 1), torch.tensor(1.0 - 2 * users).float()[:, None])
    task = offbeat.TorchTask(
        nn.Linear(1, 1, bias=False),
        F.mse_loss,
        data,
        partition="column",
        labels=users,
        batch="full",
        mean="samples",
    )
    result = offbeat.run(task, "local-sgd", 2, stop={"steps": 2}, **options)
    assert result.x[0] == pytest.approx(0.8, abs=0.02)


UNSCHEDULED = {"adom", "adom-plus", "adiana", "5gcs", "consensus-admm"}
NEEDS_MORE = {"dipaco", "halos"}  # these need a task with paths, or regions


def run_method(name, l2=0.01, **options):
    method = ALGORITHMS[name]()
    if isinstance(method, Gossip):
        options["topology"] = get_own_topology(method) or "ring"
    if (
        method.compatible_work
        and "(" not in method.compatible_work[0]
        and method.compatible_work[0] != "gradient"
    ):
        steps = "local-steps(sgd(0.05), steps=2)"
        options["work"] = f"compressed(topk(0.5), {steps})" if name == "muloco" else steps
    task = logistic("iris", workers=8, dtype="float64", l2=l2)
    # It decays the current model, while a late gradient has the penalty of an older one.
    fleet = 8 if name == "async-allreduce" else "8 1..2"
    return offbeat.run(task, name, fleet, stop={"steps": 6}, **options)


@pytest.mark.each(30)
@pytest.mark.parametrize("name", sorted(set(ALGORITHMS) - NEEDS_MORE - {"qsr"}))
def test_every_method_takes_weight_decay_and_a_schedule(name):
    """Weight decay is the gradient of the task's own L2 penalty, which has no factor 1/2."""
    plain = run_method(name)
    # These read the task's curvature or losses, which weight decay does not change.
    if name not in ("5gcs", "adiana", "adom", "adom-plus", "curriculum", "ranked"):
        np.testing.assert_allclose(
            run_method(name, weight_decay=0.2).x, run_method(name, l2=0.11).x, rtol=0, atol=1e-7
        )
    if name in UNSCHEDULED:
        with pytest.raises(ConfigError, match="no single learning rate to schedule"):
            run_method(name, scheduler="cosine")
        return
    assert_close(run_method(name, scheduler=lambda step: 1.0), plain.x)
    if name == "fedadam":  # the schedule scales the local steps, and the server normalises them
        return
    start = plain.experiment.task.initial(0)
    slower = run_method(name, scheduler=lambda step: 0.01)
    assert np.linalg.norm(slower.x - start) < 0.2 * np.linalg.norm(plain.x - start)


def test_qsr_lengthens_its_rounds_as_a_torch_scheduler_lowers_the_learning_rate():
    options = {"optimizer": "SGD(lr=0.1)", "stop": {"steps": 4}, "evaluate": {"steps": 1}}
    options["scheduler"] = factors(lambda t: (t + 1) / 4 if t < 4 else 1 if t < 8 else 0.5)
    result = offbeat.run("logistic:iris", "qsr(base=2, alpha=0.21, total=100)", 2, **options)
    assert result.column("gradients").tolist() == [0, 8, 16, 50, 84]
    with pytest.raises(ConfigError, match="Set total"):
        offbeat.run("logistic:iris", "qsr", 2, **options)


@pytest.mark.parametrize("mode", ["synchronous", "asynchronous"])
def test_a_constant_factor_is_a_smaller_learning_rate_in_gossip(mode):
    options = {"fleet": "8 1..2", "topology": "ring", "mode": mode, "stop": {"steps": 30}}
    scheduled = offbeat.run("logistic:iris", "dsgt(lr=0.5)", scheduler=lambda k: 0.25, **options)
    expected = offbeat.run("logistic:iris", "dsgt(lr=0.125)", **options)
    np.testing.assert_array_equal(scheduled.x, expected.x)
    assert scheduled.experiment.algorithm.lr == 0.5


def test_toml_holds_optimiser_and_schedule_so_that_resume_needs_no_objects(tmp_path):
    options = {"task": "logistic:iris", "algorithm": "dsgd", "fleet": 4, "topology": "ring"}
    options |= {"optimizer": partial(torch.optim.AdamW, betas=(0.8, 0.9))}
    options |= {"scheduler": partial(lr_scheduler.StepLR, step_size=3), "evaluate": {"steps": 2}}
    offbeat.run(**options, stop={"steps": 4}, folder=tmp_path)
    (stored,) = read(tmp_path / "experiment.toml")
    assert stored.table()["optimizer"] == {"name": "AdamW", "betas": [0.8, 0.9]}
    resumed = offbeat.resume(tmp_path, overrides=["stop.steps=9"])
    np.testing.assert_array_equal(resumed.x, offbeat.run(**options, stop={"steps": 9}).x)
    with pytest.raises(ConfigError, match=r"optimizer\.name is .*SGD"):
        offbeat.resume(tmp_path, optimizer=SGD)


def test_resume_asks_for_a_factory_that_cannot_be_stored(tmp_path):
    task = offbeat.TorchTask(*build("plain"), batch=8)
    train_alone(optimizer=by_dimensions, rounds=2, folder=tmp_path)
    with pytest.raises(ConfigError, match=r"offbeat\.resume\(folder, optimizer=\.\.\.\)"):
        offbeat.resume(tmp_path, task=task)
    more = ["stop.steps=4"]
    resumed = offbeat.resume(tmp_path, task=task, optimizer=by_dimensions, overrides=more)
    assert_close(resumed, train_plainly(resumed, by_dimensions))


MISTAKES = [
    ({"algorithm": "cedas", "optimizer": SGD}, "cedas is its own optimiser"),
    ({"algorithm": "momentum-tracking", "optimizer": SGD}, "tracking is its own optimiser"),
    ({"algorithm": "scaffold", "topology": None, "optimizer": SGD}, "scaffold is its own optim"),
    ({"algorithm": "dsgd(momentum=0.9)", "optimizer": SGD}, "momentum in the optimiser only"),
    ({"optimizer": SGD, "work": "local-steps(adamw)"}, "names an inner optimiser too"),
    ({"optimizer": SGD, "work": "fedprox"}, "an update rule of its own"),
    ({"optimizer": "AdamV"}, 'there is no "AdamV"; did you mean "Adam'),
    ({"optimizer": "SGD(rate=0.1)"}, "unexpected keyword argument 'rate'"),
    ({"optimizer": "SGD(0.1)"}, "pass the options by name"),
    ({"optimizer": SGD(nn.Linear(1, 1).parameters())}, "a class or a factory, not a SGD object"),
    ({"optimizer": lambda _: SGD(nn.Linear(1, 1).parameters())}, "that are not the task's"),
    ({"optimizer": partial(Counting, hidden=True)}, r"keeps state outside its \.state"),
    ({"optimizer": TABLE | {"groups": [{"params": "*.bais"}]}}, "matches no trainable parameter"),
    ({"optimizer": TABLE | {"groups": [{"params": "*", "decay": 0}]}}, 'unknown option "decay"'),
    ({"optimizer": "AdamW", "weight_decay": 0.1}, "weight_decay is set twice"),
    ({"weight_decay": -1}, "weight_decay must be a number >= 0"),
    ({"scheduler": lr_scheduler.ReduceLROnPlateau}, "follows a metric"),
    ({"scheduler": "cosin"}, 'did you mean "cosine"'),
    ({"scheduler": "StepLR"}, "scheduler cannot be made: .*step_size"),
    ({"scheduler": "cosine(unit=rounds)"}, 'unit must be "steps" or "epochs"'),
    ({"scheduler": lambda step: None}, "must return a factor"),
    ({"scheduler": "cosine", "stop": {"wall_s": 5}}, "Set the cosine's total"),
    ({"task": "quadratic", "stop": {"epochs": 1}}, "has no epochs"),
    ({"buffers": "shared"}, 'buffers must be "local" or "average"'),
]


@pytest.mark.parametrize(("options", "message"), MISTAKES, ids=[text for _, text in MISTAKES])
def test_invalid_settings_are_refused_before_the_run(options, message):
    task = offbeat.TorchTask(*build("plain"), batch=8)
    defaults = {"task": task, "algorithm": "dsgd", "fleet": 4, "topology": "ring"}
    with pytest.raises(ConfigError, match=message):
        offbeat.run(**defaults | {"stop": {"steps": 2}} | options)
