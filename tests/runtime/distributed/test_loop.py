"""What training loops do around a gossip optimiser, compared with loops that mix by hand."""

import copy
import warnings
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.distributed as dist
from gossip_ranks import METHODS, TABLE, N, Trainer, flatten, make_problem, save_and_load
from torch import nn
from torch.optim import lr_scheduler

import offbeat
from offbeat.core.errors import ConfigError

pytestmark = pytest.mark.wide

STEPS = 6


class Net(nn.Module):
    """It has frozen, tied and unused parameters, and buffers."""

    def __init__(self):
        super().__init__()
        self.convolution = nn.Conv2d(2, 3, 2, bias=False)
        self.norm = nn.BatchNorm2d(3)
        self.first, self.tied, self.frozen, self.unused = (nn.Linear(3, 3) for _ in range(4))
        self.tied.weight = self.first.weight
        self.frozen.requires_grad_(False)
        self.register_buffer("mask", torch.tensor([True, True, False]))

    def forward(self, x):
        x = self.norm(self.convolution(x)).tanh().mean((2, 3))
        return self.tied(self.frozen(self.first(x).tanh())) * self.mask


def gather(tensor):
    tensors = [torch.empty_like(tensor.contiguous()) for _ in range(N)]
    dist.all_gather(tensors, tensor.contiguous())
    return torch.stack(tensors)


@torch.no_grad()
def mix_on_ring(model, rank):
    for p in filter(lambda p: p.requires_grad, model.parameters()):
        p.copy_(gather(p)[[rank - 1, rank, (rank + 1) % N]].mean(0))


def train(rank, features, by_hand):
    """Run D-SGD on a ring, and return the model."""
    torch.manual_seed(0 if by_hand else rank)
    dtype = torch.float32 if "scaler" in features else torch.float64
    model = Net().to(dtype)
    if "channels-last" in features:
        model.to(memory_format=torch.channels_last)
    memory = [(p.data_ptr(), p.stride()) for p in model.parameters()]
    groups = [{"params": [p for p in model.parameters() if p.ndim == 1], "lr": 0.2}]
    groups.append({"params": [p for p in model.parameters() if p.ndim > 1], "weight_decay": 0.1})
    optimizer = inner = torch.optim.SGD(groups[: 1 if "add" in features else 2], lr=0.1)
    if "own-step" in features:
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
        inner = None
    forward = model
    local_steps = 2 if "local" in features else 1
    if not by_hand:
        forward = torch.compile(model, backend="aot_eager") if "compile" in features else model
        method = "dsgd" if inner else "dsgd(lr=0.1, momentum=0.5)"
        optimizer = offbeat.DistributedOptimizer(
            forward, inner, method, "ring", local_steps=local_steps
        )
    if "add" in features:
        optimizer.add_param_group(groups[1])
    scheduled = inner if "inner" in features else optimizer
    if "one-cycle" in features:
        scheduler = lr_scheduler.OneCycleLR(scheduled, 0.3, STEPS + 1, cycle_momentum=bool(inner))
    else:
        scheduler = lr_scheduler.LambdaLR(scheduled, lambda step: step / 3)
    scaler = torch.amp.GradScaler("cpu", 256.0, enabled="scaler" in features)
    generator = torch.Generator().manual_seed(rank)
    for step in range(STEPS):
        optimizer.zero_grad()
        for _ in range(2 if "accumulate" in features else 1):
            inputs = torch.randn(4, 2, 3, 3, generator=generator, dtype=dtype)
            loss = (forward(inputs) - rank).square().mean()
            overflows = "scaler" in features and (step, rank) == (2, 1)
            scaler.scale(loss * np.inf if overflows else loss).backward()
        if "clip" in features:
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        scaler.step(optimizer)
        scaler.update()
        scheduler.step()
        if by_hand and (step + 1) % local_steps == 0:
            mix_on_ring(model, rank)
        if "clamp" in features:
            model.first.weight.data.clamp_(-0.2 - 0.1 * rank, 0.3)
        if "reload" in features and step == 2:
            optimizer.load_state_dict(save_and_load(optimizer.state_dict()))
    assert memory == [(p.data_ptr(), p.stride()) for p in model.parameters()]
    tensors = [tensor.flatten().double() for tensor in model.state_dict().values()]
    return np.append(torch.cat(tensors).numpy(), scaler.get_scale())


def compare(rank, features):
    with warnings.catch_warnings():
        warnings.simplefilter("error", UserWarning)
        return train(rank, features, False), train(rank, features, True)


@pytest.mark.each(4)
@pytest.mark.parametrize(
    "features",
    [
        "one-cycle clip accumulate channels-last clamp reload",
        "one-cycle inner reload",
        "inner local reload",
        "add",
        "own-step one-cycle clamp reload",
        "own-step clip accumulate channels-last",
        "compile",
        "compile own-step",
        "scaler",
        "scaler clip local",
    ],
)
def test_dsgd_equals_a_loop_that_mixes_by_hand(features, pool):
    tolerance = 1e-5 if "scaler" in features else 1e-12
    for found, expected in pool.run(compare, features.split()):
        np.testing.assert_allclose(found, expected, rtol=0, atol=tolerance, equal_nan=False)


def overflow_once(rank, method, uses_scaler):
    model, inputs, targets = make_problem()
    optimizer = offbeat.DistributedOptimizer(model.float(), None, method, "ring")
    scaler = torch.amp.GradScaler("cpu", 256.0, enabled=uses_scaler)
    for step in range(STEPS):
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(inputs[rank].float()), targets[rank].float())
        if (step, rank) == (2, 1):
            loss = loss * (np.inf if uses_scaler else 0)
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
    return flatten(model)


def test_a_method_with_its_own_step_takes_a_rejected_gradient_as_zero(pool):
    found, expected = (pool.run(overflow_once, "motef", scales) for scales in (True, False))
    np.testing.assert_array_equal(found, expected)


def warm_up(rank, name, graph):
    trainer = Trainer(rank, name, graph)
    if "lr" not in trainer.optimizer.defaults:
        return None
    scheduler = lr_scheduler.LambdaLR(trainer.optimizer, lambda step: max(step - 3, 0) / 4)
    start = flatten(trainer.model)
    for step in range(10):
        if step == 4:
            np.testing.assert_allclose(trainer.read_mean(), start, rtol=0, atol=1e-12)
        trainer.run(1)
        scheduler.step()
    return np.abs(trainer.read_mean() - start).max()


FIRST_ROWS = list(dict(reversed(TABLE)).items())[::-1]


@pytest.mark.wide
@pytest.mark.parametrize(("name", "graph"), FIRST_ROWS)
def test_a_method_rests_while_its_schedule_is_zero(name, graph, pool):
    for distance in pool.run(warm_up, name, graph):
        assert distance is None or 1e-4 < distance < 10


def edit_parameters(rank, name, graph, own_step=None):
    """Shift the parameters twice, with gradients of zero; return how far the mean has moved."""
    with patch.dict("gossip_ranks.METHODS", {name: (own_step, False, 1)} if own_step else {}):
        trainer = Trainer(rank, name, graph)
    trainer.batch = torch.empty(0, 5).double(), torch.empty(0, 2).double()
    for group in trainer.optimizer.param_groups:
        group["weight_decay"] = 0.0
    trainer.run(2)
    start = trainer.read_mean()
    for shift in (rank, 1.0):  # 2.5 on average
        for p in trainer.model.parameters():
            p.data += shift
        trainer.read_mean()
        saved = trainer.save()
        trainer.load(saved)
    np.testing.assert_allclose(trainer.read_mean() - start, 2.5, rtol=0, atol=1e-12)
    try:
        trainer.run(STEPS)
    except ConfigError as error:
        return str(error)
    return trainer.read_mean() - start


EDITABLE = ["motef", "dsgd", "dsgd, local steps", "dsgd, overlapped", "dsgd, own step", "dsgt"]
EDITABLE += [
    "choco",
    "choco, overlapped",
    "beer",
    "motef-vr",
    "sparta",
    "motef, AdamW",
    "dsgt, AdamW",
]
EDITABLE += ["gradient-push", "gossip-pga", "local-sgd", "deepsqueeze"]
OWN_STEPS = [name for name, (_, wraps, _) in METHODS.items() if not wraps]


@pytest.mark.each(8)
@pytest.mark.parametrize("name", list(dict.fromkeys(EDITABLE + OWN_STEPS)))
def test_an_edit_of_the_parameters_counts_once_or_is_refused(name, pool):
    for moved in pool.run(edit_parameters, name, dict(FIRST_ROWS)[name]):
        if name in EDITABLE or name == "allreduce, own step":
            np.testing.assert_allclose(moved, 2.5, rtol=0, atol=1e-12)
        else:
            assert "parameters were modified between two steps" in moved


@pytest.mark.wide
@pytest.mark.parametrize(
    "method",
    [
        "choco(order=overlapped)",
        "sparta",
        "gossip-pga(period=3)",
        "momentum-tracking(order=adapt-then-combine)",
    ],
)
def test_an_edit_counts_once_also_without_a_wrapped_optimiser(method, pool):
    for moved in pool.run(edit_parameters, "other", "ring", method):
        np.testing.assert_allclose(moved, 2.5, rtol=0, atol=1e-12)


def evaluate_mean(rank, method):
    torch.manual_seed(rank)
    model = Net()
    inner = torch.optim.SGD(model.parameters(), lr=0.1) if method != "motef" else None
    graph = None if method == "allreduce" else "ring"
    optimizer = offbeat.DistributedOptimizer(model, inner, method, graph)
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.randn(4, 2, 3, 3) + rank).square().mean().backward()
        optimizer.step()
    own = copy.deepcopy(model.state_dict())
    saved = optimizer.state_dict()["offbeat"].get("parameters")
    models = gather(torch.from_numpy(flatten(model))).double()
    spread = (models - models.mean(0)).square().sum(1).mean().sqrt().item()
    assert optimizer.consensus_distance() == pytest.approx(spread, rel=1e-4, abs=1e-6)

    def evaluate():
        with optimizer.averaged(), optimizer.averaged():
            for name, value in model.state_dict().items():
                mean = gather(own[name]).mean(0) if value.is_floating_point() else own[name]
                torch.testing.assert_close(value, mean)
            assert saved is None or saved.equal(optimizer.state_dict()["offbeat"]["parameters"])
            model(torch.randn(4, 2, 3, 3))  # it changes the buffers
            model.mask = ~model.mask
            optimizer.step()

    with pytest.raises(ConfigError, match=r"step\(\) was called inside averaged"):
        evaluate()
    torch.testing.assert_close(model.state_dict(), own, rtol=0, atol=0)
    return spread


@pytest.mark.each(3)
@pytest.mark.parametrize("method", ["dsgd", "motef", "allreduce"])
def test_averaged_gives_the_mean_model_and_restores_the_own_bitwise(method, pool):
    for spread in pool.run(evaluate_mean, method):
        assert (spread > 1e-4) == (method != "allreduce")


class Clock:
    """It advances only while a request is awaited."""

    now = 0.0

    def monotonic(self):
        return self.now


def count_waits(rank):
    trainer = Trainer(rank, "dsgd", "ring")
    clock = Clock()
    wait = dist.Work.wait

    def wait_a_second(work):
        clock.now += 1
        return wait(work)

    before = trainer.optimizer.seconds_waited
    with patch("offbeat.core.clock.time", clock), patch.object(dist.Work, "wait", wait_a_second):
        trainer.run(3)
    return trainer.optimizer.seconds_waited - before, clock.now


def test_seconds_waited_is_the_time_spent_in_waits(pool):
    for reported, waited in pool.run(count_waits):
        assert reported == pytest.approx(waited)
        assert waited > 0
