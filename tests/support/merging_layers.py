"""A layer whose adapter merges in ``eval()``, and a script for ``launch_functions`` with it."""

import json
from pathlib import Path

import torch
from torch import nn

import offbeat


class MergedInEval(nn.Module):
    """A frozen matrix with an adapter of rank 2, which behaves as a layer of loralib does."""

    def __init__(self, merges):
        super().__init__()
        self.merges, self.merged = merges, False
        self.weight = nn.Parameter(torch.randn(6, 6), requires_grad=False)
        self.left, self.right = nn.Parameter(torch.randn(6, 2)), nn.Parameter(torch.zeros(2, 6))

    def train(self, mode=True):
        if self.merges and self.merged == mode:
            self.weight.data.addmm_(self.left.data, self.right.data, alpha=-1 if mode else 1)
            self.merged = not mode
        return super().train(mode)

    def forward(self, inputs):
        return inputs @ (self.weight if self.merged else self.weight + self.left @ self.right)


def fine_tune(name, steps):
    """End with a merged adapter. Write the first step, and the change of the frozen weights."""
    torch.manual_seed(0)
    model = MergedInEval(merges=True).double()
    pretrained = model.weight.clone()
    inner = torch.optim.AdamW([model.left, model.right], 0.05)
    optimizer = offbeat.DistributedOptimizer(model, inner, "allreduce")
    first = optimizer.run_step
    for _ in range(first, steps):
        for inputs in optimizer.batches(lambda: torch.eye(6).double()):
            model.train()
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
        model.eval()
    optimizer.close()
    change = (model.train().weight - pretrained).abs().max().item()
    Path(f"{name}.json").write_text(json.dumps([first, change]))
