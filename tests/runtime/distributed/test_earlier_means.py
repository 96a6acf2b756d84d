"""Without ``no_sync()``, a compressor encodes only what each backward pass has added."""

import pytest
import torch
from gossip_ranks import N
from torch import nn

import offbeat

ENTRIES, BATCHES = 4096, 32


def accumulate(rank, compressor, drops_half):
    torch.manual_seed(0)
    gradients = torch.randn(ENTRIES) + torch.randn(BATCHES, N, ENTRIES)
    gradients[BATCHES // 2 :, :, :128] = 0
    model = nn.Linear(ENTRIES, 1, bias=False)
    inner = torch.optim.AdamW(model.parameters())
    with offbeat.DistributedOptimizer(model, inner, f"allreduce(compressor={compressor})") as outer:
        for number, batch in enumerate(gradients):
            if drops_half and number == BATCHES // 2:
                outer.zero_grad(set_to_none=False)
            model(batch[rank]).sum().backward()
        found = model.weight.grad[0].clone()
        outer.step()
    return found, gradients[drops_half * BATCHES // 2 :].sum(0).mean(0)


@pytest.mark.parametrize("drops_half", [False, True])
@pytest.mark.parametrize(("compressor", "error"), [("rotated2", 0.15), ("int4", 0.03)])
def test_the_error_does_not_grow_with_the_batches(compressor, error, drops_half, pool):
    ranks = pool.run(accumulate, compressor, drops_half)
    for found, exact in ranks:
        assert torch.equal(found, ranks[0][0])
        assert (found - exact).norm() < error * exact.norm()
        assert bool(found[:128].any()) != drops_half
