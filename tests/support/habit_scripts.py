"""Habits of scripts for DDP, under either launcher. Each function returns its rank's result."""

import json
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import offbeat


def take_steps(model, optimizer, inputs, steps):
    for _ in range(optimizer.run_step, steps):
        for batch in optimizer.batches(lambda: inputs):
            optimizer.zero_grad()
            (model(batch) - 2).square().mean().backward()
            optimizer.step()


def find_error(function, *arguments):
    try:
        function(*arguments)
    except offbeat.ConfigError as error:
        return str(error)
    return ""


def gather_values(method, slow_s=0.0):
    """The last rank takes ``slow_s`` longer to validate."""
    rank, model = offbeat.get_rank(), nn.Linear(2, 1)
    optimizer = offbeat.DistributedOptimizer(
        model, torch.optim.SGD(model.parameters(), 0.1), method
    )
    seen = {"first": optimizer.all_gather(rank), "steps": []}
    for step in range(1, 4):
        take_steps(model, optimizer, torch.ones(2), step)
        seen["steps"].append(optimizer.all_gather(None if rank else step))
    with optimizer.averaged():
        time.sleep(slow_s * (rank == offbeat.get_world_size() - 1))
        rows = optimizer.all_gather({"sum": torch.tensor(rank + 0.5), "name": f"r{rank}"})
    seen["rows"] = [[row["sum"].item(), row["name"]] for row in rows]
    seen["errors"] = [find_error(optimizer.all_gather, one) for one in (model, torch.ones(10**6))]
    for _ in optimizer.batches(lambda: None):
        seen["errors"].append(find_error(optimizer.all_gather, 1))
        model(torch.ones(2)).sum().backward()
        optimizer.step()
    dist.barrier()
    seen["all_reduce"] = find_error(dist.all_reduce, torch.ones(1))
    optimizer.close()
    return seen


def make_embedding(kind):
    torch.manual_seed(0)
    table = getattr(nn, kind)(6, 4, max_norm=1.0, dtype=torch.float64)
    return nn.Sequential(table, nn.Linear(4, 1, dtype=torch.float64))


def train_embedding(method, kind="Embedding"):
    """Each rank reads other rows, and only the first evaluates between the steps."""
    rank, model = offbeat.get_rank(), make_embedding(kind)
    inner, tokens = torch.optim.Adam(model.parameters(), 0.05), torch.tensor([[rank, 5]])
    optimizer = offbeat.DistributedOptimizer(model, inner, method)
    take_steps(model, optimizer, tokens, 20)
    optimizer.synchronize()
    if not rank:
        model(torch.arange(6)[None])
    take_steps(model, optimizer, tokens, 60)
    optimizer.close()
    weights = model[0].weight.tolist()
    return {"weights": weights, "loss": (model(tokens) - 2).square().mean().item()}


def train_on_base(base, steps):
    """Train behind a frozen weight of value ``base``, beside a frozen one that the loop changes."""
    model = nn.Sequential(nn.Linear(1, 1, bias=False).requires_grad_(False), nn.Linear(1, 1))
    model.teacher = nn.Parameter(torch.zeros(1), requires_grad=False)
    nn.init.constant_(model[0].weight, base)
    inner = torch.optim.SGD(model[1].parameters(), 0.1)
    inner.register_step_post_hook(lambda *_: model.teacher.add_(1))
    with offbeat.DistributedOptimizer(model, inner, "allreduce") as optimizer:
        take_steps(model, optimizer, torch.ones(1), steps)
    return model[0].weight.item()


def report(name, function, **options):
    """Write what a function returns on the machine of that ``name`` to NAME.json."""
    Path(f"{name}.json").write_text(json.dumps(globals()[function](**options)))
