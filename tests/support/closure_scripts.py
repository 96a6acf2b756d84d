"""Schedules whose functions read a value that differs between the machines of one script."""

import time
from functools import partial

import torch
from scheduled_scripts import report
from torch import nn, optim
from torch.optim import lr_scheduler as lrs

import offbeat


def compute_factor(step, value):
    """Depends on ``value`` already in step 0, as a warm-up does."""
    return 0.9 + 0.1 / (1 + step + value)


class Factor:
    def __init__(self, value):
        self.value = value

    def __call__(self, step):
        return compute_factor(step, self.value)


class Subclass(lrs.LambdaLR):
    def __init__(self, optimizer, value):
        super().__init__(optimizer, lambda step: compute_factor(step, value))


def list_schedules(optimizer, value):
    def closure(step):
        return compute_factor(step, value)

    def follow_warmup(function):
        parts = [lrs.LinearLR(optimizer, total_iters=2), lrs.LambdaLR(optimizer, function)]
        return lrs.SequentialLR(optimizer, parts, [2])

    of_module = eval("lambda step: 1 / (1 + step + VALUE)", {"VALUE": value})
    functions = {
        "closure": closure,
        "default argument": lambda step, value=value: compute_factor(step, value),
        "partial": partial(compute_factor, value=value),
        "callable object": Factor(value),
        "bound method": Factor(value).__call__,
        "partial of an object": partial(Factor(value)),
        "global": of_module,
        "nested closure": lambda step: closure(step) ** 2,
    }
    return {name: partial(lrs.LambdaLR, optimizer, one) for name, one in functions.items()} | {
        "multiplicative": lambda: lrs.MultiplicativeLR(optimizer, closure),
        "multiplicative object": lambda: lrs.MultiplicativeLR(optimizer, Factor(value)),
        "sequential": lambda: follow_warmup(closure),
        "sequential object": lambda: follow_warmup(Factor(value)),
        "cyclic": lambda: lrs.CyclicLR(optimizer, 0.01, 0.1, scale_fn=Factor(value)),
        "subclass": lambda: Subclass(optimizer, value),
    }


SCHEDULES = list(list_schedules(None, 0))


def train(name, schedule, value=None, method="allreduce", steps=8, stop_step=None):
    """Without a ``value``, the schedule reads the clock."""
    torch.manual_seed(0)
    model = nn.Linear(3, 1)
    inner = optim.SGD(model.parameters(), 0.01)
    scheduler = list_schedules(inner, time.monotonic() if value is None else value)[schedule]()
    optimizer = offbeat.DistributedOptimizer(model, inner, method)
    optimizer.register_state(scheduler=scheduler)
    for step in range(optimizer.run_step, steps):
        for batch in optimizer.batches(lambda: torch.ones(2, 3)):
            optimizer.zero_grad()
            model(batch).square().mean().backward()
            optimizer.step()
        scheduler.step()
        if step == stop_step:
            optimizer.request_stop()
        if optimizer.should_stop:
            break
    optimizer.close()
    report(name, step=optimizer.run_step, weights=model.weight[0].tolist())
