"""The loop that ``advise`` prints trains what it has simulated."""

import math

import numpy as np
import pytest
import torch
from gossip_ranks import N
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import offbeat
from offbeat.runtime.advice.candidates import RIVALS, SAFE, set_compressor
from offbeat.runtime.advice.recipe import format_loop
from offbeat.runtime.advice.workload import Workload
from offbeat.runtime.api.api import execute

pytestmark = pytest.mark.wide

STEPS = 12
TRAININGS = [
    {"optimizer": "AdamW(lr=0.02)"},
    {"optimizer": "SGD(lr=0.02)", "scheduler": "cosine(warmup=2, final=0.1, scale=0.5)"},
    {
        "optimizer": "SGD(lr=0.02, momentum=0.8)",
        "scheduler": "MultiStepLR(milestones=[4])",
        "work": "local-steps(clip=0.5)",
    },
    {
        "optimizer": {"name": "SGD", "lr": 0.02, "groups": [{"params": "bias", "lr": 0.1}]},
        "scheduler": "cosine(warmup=2, unit=epochs)",
        "weight_decay": 0.1,
    },
]


def make_problem():
    torch.manual_seed(0)
    shards = [TensorDataset(*torch.randn(8, 31).double().split(30, 1)) for _ in range(N)]
    return torch.nn.Linear(30, 1).double(), shards


def run_loop(rank, code):
    model, shards = make_problem()
    names = {"torch": torch, "offbeat": offbeat, "model": model}
    names |= {"math": math, "DataLoader": DataLoader, "DistributedSampler": DistributedSampler}
    names |= {"data": shards[rank if "own data" in code else 0], "device": torch.device("cpu")}
    groups = [{"params": [model.bias], "lr": 0.1}, {"params": [model.weight]}]
    names["optimizer"] = torch.optim.SGD(groups, lr=0.02, weight_decay=0.1)
    names["compute_loss"] = lambda model, batch: mse_loss(model(batch[0]), batch[1])
    exec(code, names)
    whole = [one.full_tensor() if "fully_shard" in code else one for one in model.parameters()]
    return torch.nn.utils.parameters_to_vector(whole).detach().numpy()


def find_setting(name):
    settings = [*SAFE, *(set_compressor(variants[0], None) for variants in RIVALS)]
    return next(one for one in settings if one.name == name)


@pytest.mark.parametrize(
    ("name", "accumulate", "replicas"),
    [
        ("async-allreduce(compressor=int4)", 1, 0),
        ("async-allreduce(compressor=int4)", 1, 2),
        ("async-allreduce with overlap", 2, 0),
        ("async-diloco", 1, 0),
        ("pure", 1, 0),
        ("shuffled", 2, 0),
        ("shuffled", 2, 2),
        ("delayed-nesterov", 1, 0),
        ("delayed-nesterov", 1, 2),
        ("balanced allreduce", 2, 0),
        ("allreduce with micro-batches", 2, 0),
        ("allreduce with micro-batches", 2, 2),
        ("async-allreduce with micro-batches", 2, 2),
        ("async-allreduce(compressor=int4) with micro-batches", 2, 0),
    ],
)
def test_a_loop_that_depends_on_time_fits_shared_data(pool, name, accumulate, replicas):
    model, (data, *_) = make_problem()
    task = offbeat.TorchTask(model, mse_loss, data, batch=2, accumulate=accumulate)
    workload = Workload({"task": task, "fleet": N, "optimizer": "SGD(lr=0.02)"})
    x, *_ = pool.run(run_loop, format_loop(workload, find_setting(name), 120, replicas))
    task = workload.reference.task
    assert task.evaluate(x)["loss"] < task.evaluate(task.initial(0))["loss"] / 100


@pytest.mark.parametrize("training", TRAININGS)
@pytest.mark.parametrize("name", ["allreduce", "diloco", "dsgd", "choco", "motef"])
def test_the_loop_ends_with_the_simulated_model(pool, name, training):
    model, shards = make_problem()
    task = offbeat.TorchTask(model, mse_loss, shards, batch="full")
    workload = Workload({"task": task, "fleet": N, "stop": {"steps": 8}, **training})
    setting = find_setting(name)._replace(rate=2.0)
    simulated = execute(workload.build_experiment(workload.describe_run(setting, STEPS, 0))).x
    real, *_ = pool.run(run_loop, format_loop(workload, setting, STEPS))
    np.testing.assert_allclose(real, simulated, atol=1e-8)
