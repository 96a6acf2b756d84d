"""Adapters that are merged into frozen weights for an evaluation, against a run without merging."""

import pytest
import torch
from gossip_ranks import N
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


def build_model(library, merges):
    """Return a model, a function that merges its adapter, and one that takes it out."""
    torch.manual_seed(0)
    if library == "loralib":
        model = nn.Sequential(MergedInEval(merges)).double()
        return model, model.eval, model.train
    from peft import LoraConfig, get_peft_model

    model = get_peft_model(nn.Sequential(nn.Linear(6, 6)), LoraConfig(r=2, target_modules=["0"]))
    calls = (model.merge_adapter, model.unmerge_adapter) if merges else (tuple, tuple)
    return model.double(), *calls


def fine_tune(rank, library, method, merges, merges_inside, unmerges_inside):
    """Return the outputs at each evaluation and after ``close``, and the frozen weights' change."""
    model, merge, unmerge = build_model(library, merges)
    frozen = next(p for p in model.parameters() if not p.requires_grad)
    pretrained, probe = frozen.clone(), torch.eye(6).double()
    inputs, targets = torch.randn(N, 2, 8, 6).double()[rank]
    inner = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 0.05)
    graph = "ring" if method == "dsgd" else None
    optimizer = offbeat.DistributedOptimizer(model, inner, method, graph)
    outputs = []
    for _ in range(3):
        for _ in range(5):
            optimizer.zero_grad()
            nn.functional.mse_loss(model(inputs), targets).backward()
            optimizer.step()
        if not merges_inside:
            merge()
        with optimizer.averaged():
            if merges_inside:
                merge()
            outputs.append(model(probe).detach())
            if unmerges_inside:
                unmerge()
        if not unmerges_inside:
            unmerge()
    merge()
    optimizer.close()
    outputs.append(model(probe).detach())
    unmerge()
    return torch.stack(outputs), (frozen - pretrained).abs().max().item()


@pytest.mark.parametrize("library", ["loralib", pytest.param("peft", marks=pytest.mark.soak)])
@pytest.mark.parametrize("merges_inside", [False, True])
@pytest.mark.parametrize("unmerges_inside", [False, True])
def test_merging_changes_neither_the_training_nor_the_frozen_weights(
    pool, library, merges_inside, unmerges_inside
):
    if library == "peft":
        pytest.importorskip("peft")
    places = merges_inside, unmerges_inside
    expected, _ = pool.run(fine_tune, library, "dsgd", False, *places)[0]
    for outputs, change in pool.run(fine_tune, library, "dsgd", True, *places):
        assert change < 1e-12
        torch.testing.assert_close(outputs, expected, rtol=0, atol=1e-10)


@pytest.mark.parametrize("method", ["allreduce", "async-allreduce", "asgrad", "async-diloco"])
@pytest.mark.parametrize("merges_inside", [False, True])
def test_frozen_weights_survive_with_other_methods(pool, method, merges_inside):
    for _, change in pool.run(fine_tune, "loralib", method, True, merges_inside, False):
        assert change < 1e-12
