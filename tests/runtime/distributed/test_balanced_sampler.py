"""``BalancedBatchSampler`` on real ranks, of which the last is four times slower per sample."""

import time

import pytest
import torch
from gossip_ranks import N
from torch import nn
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, TensorDataset

import offbeat
from offbeat.core.errors import ConfigError

pytestmark = pytest.mark.wide

BATCH = 32
STEPS = 12  # per epoch
EPOCHS = 3


def make_problem():
    torch.manual_seed(0)
    size = N * BATCH * STEPS
    return nn.Linear(4, 1).double(), TensorDataset(*torch.randn(size, 5).double().split([4, 1], 1))


def train(rank, method, topology, weighting):
    model, data = make_problem()
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = offbeat.DistributedOptimizer(model, inner, method, topology)
    whole = BatchSampler(DistributedSampler(data), BATCH, drop_last=True)
    sampler = offbeat.BalancedBatchSampler(whole, optimizer, weights=weighting)
    batches = []
    for epoch in range(EPOCHS):
        sampler.sampler.set_epoch(epoch)
        for inputs, targets in DataLoader(data, batch_sampler=sampler):
            time.sleep(0.002 * len(inputs) * (4 if rank == N - 1 else 1))
            optimizer.zero_grad()
            nn.functional.mse_loss(model(inputs), targets).backward()
            optimizer.step()
            batches.append((inputs, targets))
    optimizer.synchronize()
    return model.weight.detach(), batches, sampler.samples


@pytest.mark.parametrize(
    ("method", "topology", "weighting"),
    [("allreduce", None, "equal"), ("dsgd", "complete", "equal"), ("allreduce", None, "samples")],
)
def test_the_slow_rank_gets_smaller_batches_and_its_weight(pool, method, topology, weighting):
    weights, batches, samples = zip(*pool.run(train, method, topology, weighting), strict=True)
    assert [len(own) for own in batches] == [EPOCHS * STEPS] * N
    assert [sum(len(inputs) for inputs, _ in own) for own in batches] == list(samples)
    assert samples[-1] < 0.6 * min(samples[:-1])
    model, _ = make_problem()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in zip(*batches, strict=True):
        optimizer.zero_grad()
        if weighting == "samples":
            step = [map(torch.cat, zip(*step, strict=True))]
        sum(nn.functional.mse_loss(model(x), y) / len(step) for x, y in step).backward()
        optimizer.step()
    torch.testing.assert_close(weights[0], model.weight.detach(), rtol=0, atol=1e-12)


def test_other_samplers_and_optimizers_are_refused():
    optimizer = torch.optim.SGD(nn.Linear(1, 1).parameters())
    with pytest.raises(ConfigError, match="has no batch_size"):
        offbeat.BalancedBatchSampler([[0, 1]], optimizer)
    with pytest.raises(ConfigError, match="optimizer is a SGD"):
        offbeat.BalancedBatchSampler(BatchSampler(range(4), 2, False), optimizer)
