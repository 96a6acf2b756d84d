"""A script that stops early, as one with a time limit does."""

import os
import signal
from pathlib import Path

import torch
from safetensors.torch import save_file
from scheduled_scripts import report
from torch import nn, optim

import offbeat
from offbeat.runtime.distributed.peers import launch_settings


class ResettingHandler:
    def __init__(self, optimizer):
        self.optimizer = optimizer

    def __call__(self, number, frame):
        signal.signal(number, signal.SIG_DFL)
        self.optimizer.request_stop()


def train_stage(model, method, steps, budget, by_signal):
    inner = optim.SGD(model.parameters(), 0.01)
    optimizer = offbeat.DistributedOptimizer(model, inner, method)
    signal.signal(signal.SIGUSR1, ResettingHandler(optimizer))
    first = optimizer.run_step
    for step in range(first, steps):
        for batch in optimizer.batches(lambda: torch.ones(2, 3)):
            optimizer.zero_grad()
            model(batch).square().mean().backward()
            optimizer.step()
        if step == first + budget and by_signal:
            signal.raise_signal(signal.SIGUSR1)
        elif step >= first + budget and not by_signal:
            optimizer.request_stop()
        if optimizer.should_stop:
            break
    optimizer.close()
    return optimizer.run_step


def train(name, method="allreduce", steps=40, budget=3, by_signal=False, flag=False, fails=False):
    """Stop after a ``budget`` of steps. With ``flag``, only this machine has ``--continue``.

    If it ``fails``, a second stage raises once, before it has saved anything.
    """
    if flag:
        settings = os.environ[launch_settings.VARIABLE]
        assert '"continues":false' in settings
        os.environ[launch_settings.VARIABLE] = settings.replace(
            '"continues":false', '"continues":true'
        )
    torch.manual_seed(0)
    model = nn.Linear(3, 1)
    step = train_stage(model, method, steps, budget, by_signal)
    report(name, step=step, weights=model.weight[0].tolist())
    if fails and not (marker := Path(f"{name}.failed")).exists():
        marker.touch()
        second = offbeat.DistributedOptimizer(model, optim.SGD(model.parameters()), method)
        raise OSError(f"the data of the second stage is missing at step {second.run_step}")


def train_two_stages(name):
    torch.manual_seed(0)
    model = nn.Linear(3, 1)
    steps = []
    for stage in range(2):
        steps.append(train_stage(model, "allreduce", 40, 3, False))
        torch.save({"model": model.state_dict(), "step": steps[-1]}, f"{name}-{stage}.pt")
        save_file(model.state_dict(), f"{name}-{stage}.safetensors")
    report(name, step=steps)
