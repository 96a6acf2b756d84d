"""A script for any server method whose job is one gradient, and the simulator's run to match it.

    rule_script.py FOLDER STAGES

STAGES is a JSON list of options. Each stage trains a new model, and adds a line to
FOLDER/RANK.jsonl. Every node has one batch of its own, and the last is four times as slow.
"""

import io
import json
import sys
import time

import numpy as np
import torch
import torch.distributed as dist
from gossip_script import WIDTH, compute_loss, make_batch, read_weights, write_row
from torch.utils.data import TensorDataset

import offbeat

ADAMW = "AdamW(lr=0.01, betas=[0.5, 0.999])"


def make_model():
    model = torch.nn.Linear(WIDTH, 2, bias=False, dtype=torch.float64)
    torch.nn.init.constant_(model.weight, 0.1)
    return model


def wrap(method, has_optimizer=True, is_island=False, **options):
    model = make_model()
    if is_island:
        model = torch.nn.parallel.DistributedDataParallel(model)
    adamw = torch.optim.AdamW(model.parameters(), 0.01, (0.5, 0.999)) if has_optimizer else None
    return model, offbeat.DistributedOptimizer(model, adamw, method, **options)


def train(method, steps=16, batch_s=0.002, resumes_at=0, pauses_at=0, meets_every=0, **options):
    """Return the final weights, and the worker and the start of each gradient that was used."""
    size = dist.get_world_size() if options.get("is_island") else 1
    node, n = offbeat.get_rank() // size, offbeat.get_world_size() // size
    model, optimizer = wrap(method, **options)
    accumulate, arrivals, first = 4 if "balance" in options else 1, [], optimizer.run_step
    for step in range(first, steps):
        for batches in optimizer.batches(lambda: make_batch(node, 0), accumulate=accumulate):
            optimizer.zero_grad()
            for batch in batches:
                time.sleep(batch_s * (4 if node == n - 1 else 1))
                (compute_loss(model, batch) / accumulate).backward()
            optimizer.step()
        if meets_every and (step + 1) % meets_every == 0:
            with optimizer.averaged():
                pass
        if step + 1 == pauses_at:
            optimizer.request_stop(resumable=True)
        if optimizer.should_stop:
            break
        if step + 1 == resumes_at:
            torch.save(optimizer.state_dict(), saved := io.BytesIO())
            arrivals += optimizer.stats().arrivals
            optimizer.close()
            model, optimizer = wrap(method, **options)
            optimizer.load_state_dict(torch.load(io.BytesIO(saved.getvalue()), weights_only=True))
    optimizer.synchronize()
    arrivals += optimizer.stats().arrivals
    kept = vars(optimizer._replica.stepper._server._method)
    optimizer.close()
    end = {"final": read_weights(model), "arrivals": [one[:3] for one in arrivals], "first": first}
    return end | {"counted": kept.get("arrivals")}


def simulate(folder, method, arrivals, nodes, has_optimizer=True):
    """Return the simulator's model and its delays, if the workers finish in this order.

    Gradient k arrives at second k + 1. That needs a method which leaves no worker without a job.
    """
    ends = [[0] for _ in range(nodes)]
    for second, (worker, *_) in enumerate(arrivals, 1):
        ends[worker].append(second)
    rows = [f"{worker},{s}" for worker, own in enumerate(ends) for s in [*np.diff(own), 10**6]]
    (times := folder / "times.csv").write_text("\n".join(["worker,seconds", *rows]))
    data = [TensorDataset(*make_batch(node, 0)) for node in range(nodes)]
    loss = torch.nn.functional.mse_loss
    task = offbeat.TorchTask(make_model(), loss, data, batch=32, sampling="passes")
    result = offbeat.run(
        task,
        method,
        {"workers": nodes, "speeds": f"trace('{times}')"},
        optimizer=ADAMW if has_optimizer else None,
        stop={"gradients": len(arrivals)},
    )
    return result.x, list(map(tuple, result.trace[:, [1, 3, 4]].tolist()))


if __name__ == "__main__":
    dist.init_process_group("gloo")
    for stage, settings in enumerate(json.loads(sys.argv[-1])):
        write_row(stage, **train(**settings))
    dist.destroy_process_group()
