"""Scripts with the three presets and AdamW, whose states a release has stored in mid-training.

The stored numbers depend on this file, so do not change what it computes. All is in float64 and
drawn from NumPy, so that every processor agrees.
"""

import io

import numpy as np
import torch
from scheduled_scripts import report
from torch import nn
from unusual_optimizers import as_observer

import offbeat

PRESETS = "shuffled-auto", "delayed-nesterov-auto", "motef-auto"
STORED_STEP, LAST_STEP = 11, 24
# The local steps of delayed Nesterov follow the machines' speeds, so only one is repeatable.
MACHINES = {"shuffled-auto": "ab", "delayed-nesterov-auto": "a", "motef-auto": "ab"}


def draw(shape, *seed):
    return torch.from_numpy(np.random.RandomState(seed).random_sample(shape) * 2 - 1)


def build_model():
    model = nn.Sequential(nn.Linear(4, 3), nn.Tanh(), nn.Linear(3, 2)).double()
    for index, parameter in enumerate(model.parameters()):
        parameter.data = draw(parameter.shape, index)
    return model


def build(preset):
    model = build_model()
    inner = torch.optim.AdamW(model.parameters(), 0.01, weight_decay=0.1)
    topology = "ring" if preset == "motef-auto" else None
    return model, inner, offbeat.DistributedOptimizer(model, inner, preset, topology)


def compute_loss(model, rank, step):
    inputs = draw((8, 4), rank, step)
    return (model(inputs) - inputs[:, :2].sin() - 0.1 * rank).square().mean()


def take_step(model, optimizer, rank, step):
    optimizer.zero_grad()
    compute_loss(model, rank, step).backward()
    optimizer.step()


def flatten(model):
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


def store_state_dicts(rank, preset):
    """Return a rank's state dicts in mid-training, as the bytes of a file."""
    model, _, optimizer = build(preset)
    for step in range(STORED_STEP):
        take_step(model, optimizer, rank, step)
    state = optimizer.state_dict()
    torch.save({"optimizer": state, "model": model.state_dict()}, file := io.BytesIO())
    optimizer.close()
    return file.getvalue()


def continue_state_dicts(rank, preset, states):
    """Return the weights that a rank reaches from its state dicts."""
    model, _, optimizer = build(preset)
    model.load_state_dict(states[rank]["model"])
    optimizer.load_state_dict(states[rank]["optimizer"])
    for step in range(STORED_STEP, LAST_STEP):
        take_step(model, optimizer, rank, step)
    optimizer.close()
    return flatten(model)


def record_updates(model, inner):
    """Make the k-th update independent of who sent it, and return the weights after each.

    Under ``offbeat launch``, AsGrad's gradients arrive in an order that depends on real time.
    """
    weights = {}

    def count_updates():
        return int(inner.state.get(model[0].weight, {}).get("step", 0))

    def replace_gradients(*_):
        for index, parameter in enumerate(model.parameters()):
            noise = draw(parameter.shape, index, count_updates())
            parameter.grad.copy_(parameter.detach() + noise)

    inner.register_step_pre_hook(as_observer(replace_gradients))
    inner.register_step_post_hook(
        as_observer(lambda *_: weights.update({count_updates(): flatten(model)}))
    )
    return weights


def train_launched(name, preset, steps):
    """Report the weights after some of AsGrad's updates, or else those at the end."""
    model, inner, optimizer = build(preset)
    weights = record_updates(model, inner) if preset == "shuffled-auto" else None
    first = optimizer.run_step
    for step in range(first, steps):
        for _ in optimizer.batches(lambda: None):
            take_step(model, optimizer, offbeat.get_rank(), step)
    optimizer.close()
    if weights is None:
        report(name, first=first, weights=[flatten(model)])
    else:  # the number of updates may be off by a few
        report(name, first=first, weights=[weights.get(k) for k in (32, 40)])
