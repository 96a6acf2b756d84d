"""Scripts with many optimisers and schedules. Without a ``method``, they are plain PyTorch."""

import json
import math
import os
import resource
import signal
import time
from pathlib import Path
from unittest.mock import patch

import torch
from torch import nn, optim
from torch.optim import lr_scheduler as lrs
from torch.utils.data import DataLoader

import offbeat

EPOCH = 3  # steps
DEFAULTS = {"lr": 0.02, "decay": 0.01, "beta": 0.9, "gamma": 0.8, "length": 15, "variant": False}


class InverseRoot:
    """A scheduler that torch does not know."""

    def __init__(self, optimizer, scale):
        self.optimizer, self.scale, self.count = optimizer, scale, 0
        self.step()

    def step(self):
        self.count += 1
        for group in self.optimizer.param_groups:
            group["lr"] = self.scale / math.sqrt(self.count)

    def state_dict(self):
        return {"scale": self.scale, "count": self.count}

    def load_state_dict(self, state):
        vars(self).update(state)


class Tally:
    """Counts its updates, in a number or in a vector. It keeps the tensors that it is given."""

    def __init__(self, total, decay):
        self.total, self.decay = [total], decay

    def state_dict(self):
        return {"total": self.total, "decay": self.decay}

    def load_state_dict(self, state):
        vars(self).update(state)


def make_optimizer(kind, model, lr, decay, beta, variant, **_):
    groups = [{"params": [model.weight]}, {"params": [model.bias], "lr": lr / 2, "weight_decay": 0}]
    if kind == "sgd":
        return optim.SGD(groups, lr, beta, weight_decay=decay, nesterov=variant)
    if kind == "rmsprop":
        return optim.RMSprop(groups, lr, weight_decay=decay, momentum=beta, centered=variant)
    rate = torch.tensor(lr, dtype=torch.float64) if kind == "tensor rate" else lr
    return optim.AdamW(groups, rate, (beta, beta + 0.05), weight_decay=decay, amsgrad=variant)


def list_schedules(optimizer, lr, gamma, length, **_):
    def make_pair():
        return [
            lrs.LinearLR(optimizer, 0.1, total_iters=2),
            lrs.CosineAnnealingLR(optimizer, length),
        ]

    return {
        "none": list,
        "formula": list,
        "decay by hand": list,
        "cosine": lambda: [lrs.CosineAnnealingLR(optimizer, length)],
        "unregistered": lambda: [lrs.CosineAnnealingLR(optimizer, length)],
        "milestones": lambda: [lrs.MultiStepLR(optimizer, [1, length // 5], gamma)],
        "closure": lambda: [lrs.LambdaLR(optimizer, lambda step: gamma * (1 - step / length))],
        "multiplied": lambda: [lrs.MultiplicativeLR(optimizer, lambda _: gamma)],
        "sequential": lambda: [lrs.SequentialLR(optimizer, make_pair(), [2])],
        "chained": lambda: [lrs.ChainedScheduler(make_pair())],
        "two": make_pair,
        "one cycle": lambda: [lrs.OneCycleLR(optimizer, lr, length)],
        "cyclic": lambda: [lrs.CyclicLR(optimizer, lr / 10, lr, length // 3)],
        "restarts": lambda: [lrs.CosineAnnealingWarmRestarts(optimizer, length // 5, 2)],
        "plateau": lambda: [lrs.ReduceLROnPlateau(optimizer, factor=0.5, patience=1)],
        "decay and plateau": lambda: [
            lrs.ExponentialLR(optimizer, gamma),
            lrs.ReduceLROnPlateau(optimizer, factor=0.5, patience=1),
        ],
        "custom": lambda: [InverseRoot(optimizer, lr * gamma)],
    }


SCHEDULES = list(list_schedules(None, **DEFAULTS))
OPTIMIZERS = "sgd", "adamw", "rmsprop", "tensor rate"


def report(name, **fields):
    with Path(f"{name}.jsonl").open("a") as file:
        file.write(json.dumps(fields) + "\n")


def list_settings(optimizer):
    return [
        float(value)
        for one in optimizer.param_groups
        for value in (one["lr"], one["weight_decay"], *one.get("betas", [one.get("momentum")]))
    ]


def make_data():
    return torch.randn(600, 3, generator=torch.Generator().manual_seed(0))


def make_loader(rank):
    """Each machine has the plain loop's batches, with the rows in an order of its own.

    The gradients are then the same, and the run does not refuse the batches as equal.
    """
    return DataLoader(make_data().view(-1, 4, 3).roll(rank, 1).view(-1, 3), 4)


def act(name, event, place, step, optimizer):
    """Do what the ``event`` of a step, a place and an action says, once. None is every step."""
    marker = Path(f"{name}.acted")
    if not event or event[1] != place or event[0] not in (None, step) or marker.exists():
        return
    if event[0] is not None:
        marker.touch()
    match event[2]:
        case "raise":
            raise OSError("the validation set cannot be read")
        case "stop":
            optimizer.request_stop()
        case "pause":
            optimizer.request_stop(resumable=True)
        case "fill":
            resource.setrlimit(resource.RLIMIT_FSIZE, (4000, 4000))
        case number:
            if number == "SIGUSR1":
                signal.signal(signal.SIGUSR1, lambda *_: optimizer.request_stop())
            os.kill(os.getpid(), signal.Signals[number])


def train(
    name,
    method=None,
    kind="adamw",
    schedule="cosine",
    pace="step",
    event=None,
    checkpoint_step=None,
    batch_s=0,
    **changes,
):
    """The schedulers step after each "step", after each "epoch", or within each "batch"."""
    settings = DEFAULTS | changes
    torch.manual_seed(0)
    model = nn.Linear(3, 1)
    optimizer = inner = make_optimizer(kind, model, **settings)
    schedulers = list_schedules(inner, **settings)[schedule]()
    tallies = {"small": Tally(0, settings["gamma"]), "large": Tally(torch.zeros(2), 0.5)}
    loader = make_loader(offbeat.get_rank() if method else 0)
    batches = iter(loader)
    if method:
        options = {
            "dsgd": {"topology": "ring"},
            "async-diloco": {"local_steps": 2},
            "delayed-nesterov-auto": {"local_steps": 2},
        }
        optimizer = offbeat.DistributedOptimizer(
            model, inner, method, **options.get(method.partition("(")[0], {})
        )
        named = {f"scheduler{index}": one for index, one in enumerate(schedulers)}
        optimizer.register_state(**tallies, **({} if schedule == "unregistered" else named))
    owners, path = [optimizer, model, *schedulers], Path(f"{name}.pt")
    for one, state in zip(owners, torch.load(path) if path.exists() else (), strict=False):
        one.load_state_dict(state)

    def step_schedulers(step):
        for one in schedulers:
            one.step(*[1.0] * isinstance(one, lrs.ReduceLROnPlateau))
            act(name, event, "after a scheduler", step, optimizer)

    for step in range(optimizer.run_step if method else 0, settings["length"]):
        for group in inner.param_groups:
            if schedule == "formula":
                group["lr"] = settings["lr"] * (1 - step / settings["length"])
            elif schedule == "decay by hand" and step % 2:
                group["lr"] = group["lr"] * 0.7
        act(name, event, "before the batch", step, optimizer)
        for batch in optimizer.batches(loader) if method else [next(batches)]:
            time.sleep(batch_s)
            optimizer.zero_grad()
            act(name, event, "in the batch", step, optimizer)
            model(batch).square().mean().backward()
            optimizer.step()
            act(name, event, "after the update", step, optimizer)
            if pace == "batch":
                step_schedulers(step)
        if not (method and optimizer._replica.loop.team.is_behind):
            report(name, step=step, settings=list_settings(inner))
        act(name, event, "in validation", step, optimizer)
        for one in tallies.values():
            one.total[0] += 1
        if pace == "step" or (pace == "epoch" and (step + 1) % EPOCH == 0):
            step_schedulers(step)
        act(name, event, "at the end", step, optimizer)
        if step == checkpoint_step:
            torch.save([one.state_dict() for one in owners], path)
        if method and optimizer.should_stop:
            break
    if method:
        optimizer.close()
    counts = [tallies["small"].total[0], int(tallies["large"].total[0][0])]
    report(name, weights=model.weight[0].tolist(), counts=counts, decay=tallies["small"].decay)


def train_on_simulated_gpu(name, length):
    from simulated_device import simulate

    with simulate("cuda"):
        model = nn.Linear(3, 1).to("cuda:0")
        inner = optim.SGD(model.parameters(), 0.01)
        optimizer = offbeat.DistributedOptimizer(model, inner, "async-allreduce")
        early, lazy = Tally(torch.zeros(2).to("cuda:0"), 0), Tally(0, 0)
        optimizer.register_state(early=early, lazy=lazy)
        for _ in range(optimizer.run_step, length):
            for batch in optimizer.batches(lambda: torch.ones(2, 3)):
                optimizer.zero_grad()
                model(batch.to("cuda:0")).sum().backward()
                optimizer.step()
            for one in early, lazy:
                one.total[0] += torch.ones(2).to("cuda:0")
        optimizer.close()
        report(name, counts=[one.total[0].cpu().tolist() for one in (early, lazy)])


def show_saves(name):
    """Report the status and the metrics, once they have a save of both machines."""
    from prometheus_client import generate_latest

    model = nn.Linear(3, 1)
    optimizer = offbeat.DistributedOptimizer(model, optim.SGD(model.parameters()), "allreduce")
    while not optimizer.should_stop:
        for batch in optimizer.batches(lambda: torch.ones(2, 3)):
            model(batch).sum().backward()
            optimizer.step()
        time.sleep(0.1)
        loop = optimizer._replica.loop
        metrics = generate_latest(loop.position.log.run_log.exporter).decode()
        if name == "a" and metrics.count("offbeat_machine_save_age_seconds{") == 2:
            report(name, status=loop.team._session.exchange.describe(), metrics=metrics)
            optimizer.request_stop()
    optimizer.close()


def train_with_added_group(name, length):
    """Its scheduler is not registered, so a new launch passes through the earlier steps."""
    model = nn.Linear(3, 1)
    inner = optim.SGD([model.weight], 0.1)
    scheduler = lrs.ExponentialLR(inner, 0.9)
    optimizer = offbeat.DistributedOptimizer(model, inner, "allreduce")
    loader = make_loader(offbeat.get_rank())
    for step in range(optimizer.run_step, length):
        if step == 2:
            optimizer.add_param_group({"params": [model.bias], "lr": 0.1})
        for batch in optimizer.batches(loader):
            model.zero_grad()
            model(batch).square().mean().backward()
            optimizer.step()
        scheduler.step()
    optimizer.close()
    report(name, rates=[group["lr"] for group in inner.param_groups])


def train_with_rare_loader_notes(name, **options):
    with patch("offbeat.runtime.distributed.peers.disk.loader_positions.MAX_TIME_SHARE", 1e-9):
        train(name, **options)
