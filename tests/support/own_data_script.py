"""Scripts for ranks with their own data, under either launcher: own_data_script.py FOLDER STAGES

STAGES is a JSON list of options, each with the ``name`` of a function. A stage adds a line to
FOLDER/RANK.jsonl.
"""

import json
import sys

import torch
import torch.distributed as dist
from gossip_script import write_row
from torch import nn

import offbeat


def train_epochs(method, lengths, epochs=3, **options):
    """Return the batches that this rank has taken, and the steps at which the epochs ended."""
    rank = offbeat.get_rank()
    torch.manual_seed(rank)  # so that all but one machine begin by copying the model
    model, loader = nn.Linear(2, 1), range(lengths[rank])
    inner = torch.optim.SGD(model.parameters(), 0.01)
    optimizer = offbeat.DistributedOptimizer(model, inner, method, **options)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    taken, ends = [], []
    for _ in range(epochs):
        for batch in optimizer.epoch(loader, scheduler=scheduler):
            optimizer.zero_grad()
            model(torch.ones(2)).square().sum().backward()
            optimizer.step()
            taken.append(batch)
        ends.append([optimizer.run_step, scheduler.last_epoch])
    optimizer.close()
    return {"taken": taken, "ends": ends, "final": model.weight.tolist()}


def train_with_norm(method, steps, stalls=False, **options):
    """Return BatchNorm's means. Its input is 3 on the last rank, and 1 on the others."""
    is_last = offbeat.get_rank() == offbeat.get_world_size() - 1
    model = nn.Sequential(nn.BatchNorm1d(1), nn.Linear(1, 1))
    model[0].num_batches_tracked += 10**6  # as in a pretrained model
    model.register_buffer("constant", torch.tensor([0.1, -torch.inf]))
    inner = torch.optim.SGD(model.parameters(), 0.01)
    optimizer = offbeat.DistributedOptimizer(model, inner, method, **options)
    batch = torch.tensor([[-1.0], [1.0]]) + (3 if is_last else 1)
    store, taken = dist.PrefixStore(f"norm {method}", dist.group.WORLD.get_group_store()), 0
    for _ in range(steps):
        for inputs in optimizer.batches(lambda: batch):
            taken += 1
            if stalls and is_last and taken == 4:  # the first rounds wait for all
                store.wait([f"done {rank}" for rank in range(offbeat.get_rank())])
            optimizer.zero_grad()
            model(inputs).square().sum().backward()
            optimizer.step()
    store.set(f"done {offbeat.get_rank()}", "")
    own = model[0].running_mean.item()
    with optimizer.averaged():
        averaged = model[0].running_mean.item()
    optimizer.close()
    assert torch.equal(model.constant, torch.tensor([0.1, -torch.inf]))
    return {"own": own, "averaged": averaged, "closed": model[0].running_mean.item()}


def train_quadratic(method, steps, meets_at=None, fails=False, **options):
    """Return the minimiser of the sum of the ranks' losses (rank + 1) (x - rank)^2 / 2.

    Local steps without a correction end nearer to the plain mean of the ranks' minimisers.
    """
    rank, model = offbeat.get_rank(), nn.Linear(8, 1, bias=False)
    scales = torch.linspace(0.3, 1, 8)  # so that quantisation rounds
    nn.init.zeros_(model.weight)
    inner = torch.optim.SGD(model.parameters(), 0.1)
    optimizer = offbeat.DistributedOptimizer(model, inner, method, local_steps=4, **options)

    def closure():
        optimizer.zero_grad()
        ((rank + 1) * (model.weight - rank * scales).square().sum() / 2).backward()

    first = optimizer.run_step
    for step in range(first, steps):
        for _ in optimizer.batches(lambda: None):
            optimizer.step(closure)
        if step + 1 == meets_at:
            optimizer.synchronize()
    optimizer.close()
    assert not fails, "so that the run is not finished"
    return {"first": first, "final": (model.weight[0] / scales).tolist()}


if __name__ == "__main__":
    dist.init_process_group("gloo")
    for stage, settings in enumerate(json.loads(sys.argv[-1])):
        write_row(stage, **globals()[settings.pop("name")](**settings))
    dist.destroy_process_group()
