"""A loop whose model has every kind of state, and whose buffers have known values."""

import torch
from torch import nn

import offbeat

TASK = "external(21)"
STEPS = 5  # per job


def make_model(seed=0):
    """BatchNorm first, so that its statistics depend on a worker's data alone."""
    torch.manual_seed(seed)
    net = nn.Sequential(nn.BatchNorm1d(3, momentum=1.0), *(nn.Linear(3, 3) for _ in range(3)))
    net[1].requires_grad_(False)
    net[3].weight = net[2].weight
    net.register_buffer("table", torch.rand(300_000))  # constant, and larger than one message
    return net


def make_batch(worker):
    return torch.arange(12.0).reshape(4, 3) * (worker + 1)


def train(address, net=None, join=offbeat.join, **options):
    net = make_model() if net is None else net
    optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
    with join(address, net, optimizer, **options) as run:
        while not run.over:
            loss = net(make_batch(run.worker)).pow(2).mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            run.step(loss)
    return run.jobs


def assert_complete(state, workers, x=None):
    """Check a saved model against the data of ``workers``, and against the run's vector."""
    first, loaded = make_model(), make_model(seed=1)
    loaded.load_state_dict(state, strict=True)
    batches = torch.stack([make_batch(worker) for worker in workers])
    torch.testing.assert_close(loaded[0].running_mean, batches.mean(1).mean(0))
    torch.testing.assert_close(loaded[0].running_var, batches.var(1).mean(0))
    assert loaded[0].num_batches_tracked > 0
    assert loaded[0].num_batches_tracked % STEPS == 0
    assert torch.equal(loaded[1].weight, first[1].weight)
    assert torch.equal(loaded.table, first.table)
    assert not torch.equal(loaded[3].weight, first[3].weight)
    if x is not None:
        trained = [p for _, p in sorted(loaded.named_parameters()) if p.requires_grad]
        assert torch.equal(nn.utils.parameters_to_vector(trained), torch.tensor(x))
