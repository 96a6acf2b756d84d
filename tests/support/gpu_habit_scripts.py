"""Scripts for ``launch_functions`` with the habits and the sizes of GPU jobs."""

import json
import math
import time
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from simulated_device import simulate
from torch import nn

import offbeat
from offbeat.algorithms.compression import compiled
from offbeat.core.errors import ConfigError


def wrap(model, method="allreduce", topology=None):
    inner = torch.optim.AdamW(model.parameters(), 0.001)
    return offbeat.DistributedOptimizer(model, inner, method, topology)


def take_step(model, optimizer):
    for _ in optimizer.batches(lambda: 0):
        optimizer.zero_grad()
        sum(p.square().sum() for p in model.parameters()).backward()
        optimizer.step()


def write_result(name, value):
    Path(f"{name}.json").write_text(json.dumps(value))


def share_file(name):
    model = nn.Linear(2, 1)
    optimizer = wrap(model)
    take_step(model, optimizer)
    with pytest.raises(
        ConfigError, match=r"dist.all_reduce\(\) reaches only .* optimizer.all_gather"
    ):
        dist.all_reduce(torch.ones(1))
    dist.all_reduce(torch.ones(1), group=dist.new_group())
    if name == "a":
        time.sleep(0.5)
        Path("early").write_text("")
    dist.barrier()
    assert Path("early").exists()
    with optimizer.averaged():
        if name == "a":
            Path("model").write_text("final")
        arrivals = optimizer.all_gather(None)
    write_result(name, [len(arrivals), Path("model").read_text()])
    optimizer.close()
    print("closed")
    dist.barrier()
    dist.barrier()


def keep_best(name, fails_at, has_tensor):
    model = nn.Linear(2, 1)
    optimizer = wrap(model)
    best = {"is_new": True, **dict.fromkeys("wxyz", 0), "loss": math.inf, "steps": []}
    if has_tensor:  # such a dict is not copied in every step
        best["weights"] = torch.ones(3)
    optimizer.register_state(best=best)
    first = optimizer.run_step
    for step in range(first, 10):
        take_step(model, optimizer)
        best["loss"] = min(best["loss"], abs(step - 2))
        best["steps"].append(step)
        if step == 0:
            del best["is_new"]
        if step == fails_at:
            raise RuntimeError("the script fails")
    optimizer.close()
    write_result(name, [first > 2, "is_new" in best, best["loss"], best["steps"]])


def list_compiled_loops(name):
    model = nn.Linear(1500, 1500)
    with wrap(model, "motef-auto", "ring") as optimizer:
        before = sorted(compiled._loaded)
        for _ in range(3):
            take_step(model, optimizer)
    write_result(name, [before, sorted(compiled._loaded)])


def count_gpu_reads(name, layers):
    with simulate("cuda") as gpu:
        model = nn.Sequential(*(nn.Linear(256, 256) for _ in range(layers))).to("cuda:0")
        with wrap(model, "motef-auto", "ring") as optimizer:
            reads = []
            for _ in range(5):
                before = gpu.synchronizations
                take_step(model, optimizer)
                reads.append(gpu.synchronizations - before)
    write_result(name, min(reads[2:]))
