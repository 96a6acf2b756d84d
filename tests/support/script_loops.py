"""A small training loop on a rank, and DiLoCo written with torch alone to compare it with."""

import numpy as np
import torch
import torch.distributed as dist
from gossip_ranks import flatten, make_problem
from torch import nn

import offbeat

DILOCO = "diloco(allreduce=ring)"
LOCAL_STEPS = 3
_, INPUTS, TARGETS = make_problem()


def make_model(seed=0):
    return make_problem(seed)[0]


def compute_loss(model):
    return nn.functional.mse_loss(model(INPUTS[dist.get_rank()]), TARGETS[dist.get_rank()])


def train(model, optimizers, steps):
    for _ in range(steps):
        model.zero_grad()
        compute_loss(model).backward()
        for optimizer in optimizers:
            optimizer.step()


def wrap(model, method=DILOCO, inner=None, **options):
    inner = inner or torch.optim.AdamW(model.parameters(), lr=0.01)
    steps = 1 if method.startswith(("allreduce", "async-allreduce")) else LOCAL_STEPS
    return offbeat.DistributedOptimizer(model, inner, method, local_steps=steps, **options)


def assert_same(found, expected, text=""):
    np.testing.assert_allclose(flatten(found), flatten(expected), 0, 1e-10, err_msg=text)


class PlainDiLoCo:
    """An optimiser. Its anchors have at least float32."""

    def __init__(self, model, inner=None, group=None):
        self.inner = inner or [torch.optim.AdamW(model.parameters(), lr=0.01)]
        self.group = group
        self.anchors = {
            p: p.detach().to(torch.promote_types(p.dtype, torch.float32), copy=True)
            for p in model.parameters()
        }
        self.outer = torch.optim.SGD(self.anchors.values(), lr=0.7, momentum=0.9, nesterov=True)
        self.steps = 0

    def compute_mean(self, tensor):
        share = tensor.detach() / dist.get_world_size(self.group)
        dist.all_reduce(share, group=self.group)
        return share

    def step(self):
        for optimizer in self.inner:
            optimizer.step()
        self.steps += 1
        if self.steps % LOCAL_STEPS == 0:
            for p, anchor in self.anchors.items():
                anchor.grad = self.compute_mean(anchor.to(p.dtype).to(anchor.dtype) - p)
            self.outer.step()
            for p, anchor in self.anchors.items():
                p.data.copy_(anchor)

    def restart(self, parameters):
        for p in parameters:
            self.anchors[p].copy_(self.compute_mean(p))
            self.outer.state[self.anchors[p]]["momentum_buffer"].zero_()

    def average(self):
        for p in self.anchors:
            p.data.copy_(self.compute_mean(p))
