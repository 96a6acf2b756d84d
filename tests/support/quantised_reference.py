"""The compressed all-reduce in plain PyTorch, tensor by tensor, and training loops that use it."""

from unittest.mock import patch

import numpy as np
import torch
from gossip_ranks import N, flatten, make_problem
from outer_reference import LOCAL_STEPS, LR, PAIRS, SETTINGS, make_task
from plain_two_bits import PlainRotatedMean
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import offbeat
from offbeat.algorithms.compression.arrays import allocate_like
from offbeat.core.tensors import to_numpy


def without_entry_scales():
    """Return a context in which a new loop rounds as with SGD, and as the plain loops here do."""
    return patch("offbeat.runtime.distributed.settings._is_plain_sgd", lambda *_: True)


def round_tensor(values, compressor):
    if compressor == "bf16":
        return values.float().bfloat16().to(values.dtype)
    blocks = nn.functional.pad(values, (0, -len(values) % 128)).view(-1, 128)
    least = blocks.abs().amax(1, keepdim=True).float() * (1 / {"int8": 127, "int4": 7}[compressor])
    mantissa, exponent = torch.frexp(least.clamp(min=2.0**-126))
    step = torch.ldexp((256 * mantissa).ceil() / 256, exponent)
    return ((blocks / step).round() * step).flatten()[: len(values)]


class PlainMean:
    def __init__(self, compressor, sizes, may_be_clipped=False):
        self.may_be_clipped = may_be_clipped
        self.compressor = compressor
        self.sizes = sizes
        self.errors = {}

    def split_blocks(self, vector):
        size = 1 if self.compressor == "bf16" else 128
        return [block for one in vector.split(self.sizes) if len(one) for block in one.split(size)]

    def send(self, sender, values):
        if self.may_be_clipped and sender in self.errors:
            blocks = map(self.split_blocks, (self.errors[sender], values))
            for error, new in zip(*blocks, strict=True):
                if error.abs().max() > new.abs().max() > 0:
                    error.zero_()
        wanted = values + self.errors.get(sender, 0)
        tensors = torch.where(values == 0, 0, wanted).split(self.sizes)
        sent = torch.cat([round_tensor(tensor, self.compressor) for tensor in tensors])
        self.errors[sender] = wanted - sent
        return sent

    def __call__(self, rows):
        total = sum(self.send(i, torch.as_tensor(row)) for i, row in enumerate(rows))
        return self.send("owners", total * (1 / len(rows)))


def run_round(nodes, values, factor=1.0, device=None):
    """Return each node's mean from its ``PartReducer``. The gathered bytes go to ``device``."""
    partition = nodes[0].partition
    sent = [
        to_numpy(node.encode(row, factor)).tobytes()
        for node, row in zip(nodes, values, strict=True)
    ]
    received = [np.frombuffer(b"x" + data, np.uint8, offset=1) for data in sent]  # not aligned
    pairs = zip(nodes, partition.parts, strict=True)
    gathered = np.concatenate([node.average_parts([r[at] for r in received]) for node, at in pairs])
    if device is not None:
        gathered = torch.from_numpy(gathered).to(device)
    outs = [allocate_like(row, row.shape, partition.format.dtype) for row in values]
    for node, out in zip(nodes, outs, strict=True):
        node.decode(gathered, out)
    return outs


def train_allreduce(compressor, steps, may_be_clipped=False, is_sgd=False, is_adaptive=False):
    model, inputs, targets = make_problem()
    parameters = list(model.parameters())
    optimizer = (
        torch.optim.SGD(parameters, LR, 0.9) if is_sgd else torch.optim.AdamW(parameters, LR)
    )
    average = PlainMean(compressor, [p.numel() for p in parameters], may_be_clipped)
    if "rotated" in compressor:
        average = PlainRotatedMean(
            compressor, average.sizes, is_adaptive, [is_sgd] * len(parameters)
        )
    for _ in range(steps):
        losses = [nn.functional.mse_loss(model(inputs[i]), targets[i]) for i in range(N)]
        mean = average([parameters_to_vector(torch.autograd.grad(f, parameters)) for f in losses])
        for p, piece in zip(parameters, mean.split(average.sizes), strict=True):
            p.grad = piece.view_as(p)
        optimizer.step()
    return flatten(model)


def train_diloco(compressor, rounds, pairs, warmup=0):
    """Return the mean model, given each node's steps before and during a transfer."""
    _, inputs, targets = make_problem()
    models = [make_problem()[0] for _ in range(N)]
    optimizers = [torch.optim.AdamW(model.parameters(), lr=LR) for model in models]
    average = PlainMean(compressor, [p.numel() for p in models[0].parameters()])

    def train(i, steps, batch):
        for _ in range(steps):
            optimizers[i].zero_grad()
            nn.functional.mse_loss(models[i](inputs[batch]), targets[batch]).backward()
            optimizers[i].step()
        return parameters_to_vector(models[i].parameters()).detach()

    anchor, *_ = [train(i, warmup, slice(None)) for i in range(N)]
    outer = torch.optim.SGD([anchor], 0.7, 0.5, nesterov=True)
    before, during = np.transpose(pairs)
    for k in range(rounds - warmup):
        sent = torch.stack([train(i, before[i], i) for i in range(N)])
        weights = torch.tensor((before + bool(k) * during) / LOCAL_STEPS)[:, None]
        anchor.grad = average(weights * (anchor - sent)) / weights.mean()
        outer.step()
        for i, model in enumerate(models):
            vector_to_parameters(
                anchor + (train(i, during[i], i) - sent[i]) / 2, model.parameters()
            )
    return np.mean([flatten(model) for model in models], axis=0)


ROUNDS = 6
# Each method, and what returns its mean model after those rounds.
CASES = {
    "allreduce(compressor=int4)": lambda: train_allreduce("int4", ROUNDS, is_sgd=True),
    "allreduce(compressor=int8)": lambda: train_allreduce("int8", ROUNDS, is_sgd=True),
    "allreduce(compressor=bf16)": lambda: train_allreduce("bf16", ROUNDS),
    "diloco(allreduce=ring, momentum=0.5, compressor=int8, warmup_steps=2)": lambda: train_diloco(
        "int8", ROUNDS, [[LOCAL_STEPS, 0]] * N, 2
    ),
    f"async-diloco(compressor=int4, step_counts={PAIRS})": lambda: train_diloco(
        "int4", ROUNDS, PAIRS
    ),
    "allreduce(compressor=rotated2)": lambda: train_allreduce("rotated2", ROUNDS, is_adaptive=True),
}


def assert_resumed_run_is_exact(method, folder, fleet="4 0.002", **options):
    """Assert that a run equals the plain loop, and has the simulator's traffic."""
    settings = SETTINGS if "diloco" in method else SETTINGS | {"work": None}
    if method.startswith("allreduce(compressor=int"):  # AdamW would get per-entry scales
        settings = settings | {"optimizer": f"SGD(lr={LR}, momentum=0.9)"}
    offbeat.run(make_task(), method, fleet, stop={"steps": 4}, folder=folder, **settings, **options)
    overrides = [f"stop.steps={ROUNDS}"]
    result = offbeat.resume(folder, overrides=overrides, task=make_task(), progress=False)
    np.testing.assert_allclose(result.x, CASES[method](), rtol=0, atol=1e-10)
    simulated = offbeat.run(make_task(), method, N, stop={"steps": ROUNDS}, **settings)
    for key in ("bytes", "messages"):
        assert result.facts[key] == simulated.facts[key]
    return result
