"""The loop that ``advise`` prints trains what it has simulated."""

import numpy as np
import pytest
import torch
from gossip_ranks import N
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, TensorDataset

import offbeat
from offbeat.runtime.advice.candidates import CANDIDATES
from offbeat.runtime.advice.recipe import format_loop
from offbeat.runtime.advice.workload import Workload
from offbeat.runtime.api.api import execute

pytestmark = pytest.mark.wide

STEPS = 12
TRAININGS = [
    {"optimizer": "AdamW(lr=0.02)"},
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
    names["loader"] = DataLoader(shards[rank], batch_size=8)
    names["compute_loss"] = lambda model, batch: mse_loss(model(batch[0]), batch[1])
    exec(code, names)
    with names["optimizer"].averaged():
        x = torch.nn.utils.parameters_to_vector(model.parameters()).detach().numpy()
    names["optimizer"].close()
    return x


@pytest.mark.parametrize("training", TRAININGS)
@pytest.mark.parametrize("name", ["allreduce", "diloco", "dsgd", "choco", "motef"])
def test_the_loop_ends_with_the_simulated_model(pool, name, training):
    model, shards = make_problem()
    task = offbeat.TorchTask(model, mse_loss, shards, batch="full")
    workload = Workload({"task": task, "fleet": N, "stop": {"steps": 8}, **training})
    setting = next(one[0] for one in CANDIDATES if one[0].name == name)._replace(rate=2.0)
    simulated = execute(workload.build_experiment(workload.describe_run(setting, STEPS, 0))).x
    real, *_ = pool.run(run_loop, format_loop(workload, setting, STEPS))
    np.testing.assert_allclose(real, simulated, atol=1e-8)
