"""A script that gossips on non-IID data under either launcher, and its plain PyTorch reference.

    gossip_script.py FOLDER STAGES

STAGES is a JSON list of options. Each stage trains a new model, and adds a line for each step and
one for its end to FOLDER/RANK.jsonl.
"""

import json
import sys
from functools import partial
from pathlib import Path

import networkx as nx
import torch
import torch.distributed as dist

import offbeat
from offbeat.runtime.distributed.comm import overlapping_node
from offbeat.runtime.gossip.node.formulas import SLICE_SIZE

WIDTH, LR = 6, 0.05
GRAPHS = {
    "own path": nx.path_graph,
    "own directed ring": lambda n: nx.cycle_graph(n, nx.DiGraph),
    "own pairs": lambda n: [make_matching(n, first) for first in (0, 1)],
    "own sequence": lambda n: [nx.path_graph(n), nx.star_graph(n - 1), nx.cycle_graph(n)],
}


def make_matching(n, first):
    """Return every other edge of a path, which falls apart without one of its inner nodes."""
    graph = nx.empty_graph(n)
    graph.add_edges_from((i, i + 1) for i in range(first, n - 1, 2))
    return graph


def make_batch(node, step):
    """The targets of a node are those of weights that all equal its number."""
    generator = torch.Generator().manual_seed(1000 * step + node)
    inputs = torch.randn(32, WIDTH, generator=generator, dtype=torch.float64)
    noise = torch.randn(32, 2, generator=generator, dtype=torch.float64) / 10
    return inputs, node * inputs.sum(1, keepdim=True) + noise


def compute_loss(model, batch):
    return torch.nn.functional.mse_loss(model(batch[0]), batch[1])


def compute_gradients(x, step):
    """Return each node's gradient at its row of ``x``."""
    x = x.clone().requires_grad_()
    for node in range(len(x)):
        model = partial(torch.nn.functional.linear, weight=x[node].view(2, WIDTH))
        compute_loss(model, make_batch(node, step)).backward()
    return x.grad


def train_motef_plainly(matrix, n, steps, gamma, lam, compress):
    """Return X after the recursion of MoTEF with SGD. ``matrix(k)`` is W in round k."""
    x = h = g = torch.zeros(n, 2 * WIDTH, dtype=torch.float64)
    m = v = lam * compute_gradients(x, 0)
    for k in range(steps):
        w = torch.as_tensor(matrix(k))
        x = x + gamma * (w @ h - h) - LR * v
        h = h + compress(x - h)
        new_m = (1 - lam) * m + lam * compute_gradients(x, k + 1)
        v, m = v + gamma * (w @ g - g) + new_m - m, new_m
        g = g + compress(v - g)
    return x


def read_weights(model):
    (weight,) = model.parameters()
    return (weight.full_tensor() if hasattr(weight, "full_tensor") else weight).flatten().tolist()


def train(write, method, graph, steps, wrap="", own_step=False, bad_step=-1, **options):
    size, evaluates = dist.get_world_size() if wrap else 1, options.pop("evaluates", True)
    node, n = offbeat.get_rank() // size, offbeat.get_world_size() // size
    model = torch.nn.Linear(WIDTH, 2, bias=False, dtype=torch.float64)
    torch.nn.init.zeros_(model.weight)
    if wrap == "ddp":
        model = torch.nn.parallel.DistributedDataParallel(model)
    elif wrap == "fsdp":
        from torch.distributed.fsdp import fully_shard

        fully_shard(model)
    sgd = None if own_step else torch.optim.SGD(model.parameters(), LR)
    topology = GRAPHS[graph](n) if graph in GRAPHS else graph
    optimizer = offbeat.DistributedOptimizer(model, sgd, method, topology, **options)
    accumulate = 4 if "balance" in options else 1
    for step in range(optimizer.run_step, steps):
        draw = partial(make_batch, node, step)
        for batches in optimizer.batches(draw, accumulate=accumulate):

            def closure(batches=batches, is_bad=(node, step) == (1, bad_step)):
                optimizer.zero_grad()
                loss = sum(compute_loss(model, batch) for batch in batches) / accumulate
                (loss * (torch.nan if is_bad else 1)).backward()
                return loss

            optimizer.record(loss=optimizer.step(closure) if "-vr" in method else closure())
            if "-vr" not in method:
                optimizer.step()
            gossip = getattr(optimizer._replica.stepper, "node", None)
            if gossip is not None and method.startswith("motef"):
                fields = {name: getattr(gossip.node, name).tolist() for name in "mv"}
                write(step=step, nodes=gossip.n, batches=len(batches), **fields)
        if evaluates and step % 7 == 6:
            with optimizer.averaged():
                write(evaluated=step, mean=read_weights(model))
    own, distance = read_weights(model), optimizer.consensus_distance()
    optimizer.close()
    write(own=own, distance=distance, final=read_weights(model))


def write_row(stage, **row):
    with Path(sys.argv[1], f"{offbeat.get_rank()}.jsonl").open("a") as file:
        print(json.dumps({"stage": stage, **row}), file=file)


if __name__ == "__main__":
    dist.init_process_group("gloo")
    for number, settings in enumerate(json.loads(sys.argv[-1])):
        # Only a large model would be compressed during its gradient.
        overlapping_node.SLICE_SIZE = 0 if settings.pop("overlaps", False) else SLICE_SIZE
        train(partial(write_row, number), **settings)
    dist.destroy_process_group()
