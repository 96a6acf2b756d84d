"""A plain DistributedDataParallel script in float32, whose model is long enough for formulas.

    torchrun --nproc-per-node 2 fused_script.py OUT [cuda] [compile] [sgd] [patch=ARGUMENTS]

Each rank saves its loss, its weights, and when and on which thread torch.compile has made a graph.
"""

import json
import logging
import os
import sys
import threading
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch._dynamo.utils import counters
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

FEATURES, CLASSES, SAMPLES, BATCH, EPOCHS = 30, 5, 1024, 32, 2
WRAPPERS = []  # plain torch can deadlock if it frees one just after destroy_process_group()


class StageLog(logging.Handler):
    """Notes the name of each fused stage, and whether the main thread has compiled it."""

    def __init__(self):
        super().__init__()
        self.stages = []
        logger = logging.getLogger("offbeat.fast_paths")
        logger.setLevel(logging.DEBUG)
        logger.propagate = False
        logger.addHandler(self)

    def emit(self, record):
        kind, name, *_ = record.getMessage().split()
        if kind == "fused":
            self.stages.append((name, threading.current_thread() is threading.main_thread()))


def connect(uses_gpu):
    if not uses_gpu:
        dist.init_process_group("gloo")
        return torch.device("cpu")
    os.environ |= {"NCCL_HOSTID": f"rank-{os.environ['RANK']}", "NCCL_NET": "Socket"}
    os.environ["NCCL_SOCKET_IFNAME"] = "lo"
    torch.cuda.set_device(0)
    dist.init_process_group("nccl")
    return torch.device("cuda", 0)


def train(out, habits):
    log, device = StageLog(), connect("cuda" in habits)
    torch.manual_seed(0)
    inputs = torch.randn(SAMPLES + 500, FEATURES)
    targets = (inputs @ torch.randn(FEATURES, CLASSES) + torch.randn(len(inputs), CLASSES)).argmax(
        1
    )
    data = TensorDataset(inputs[:SAMPLES], targets[:SAMPLES])
    sampler = DistributedSampler(data)
    loader = DataLoader(data, BATCH, sampler=sampler)
    width = 1501 if "cuda" in habits else 371
    layers = [nn.Linear(FEATURES, width), nn.Tanh(), nn.Linear(width, width), nn.Tanh()]
    model = nn.Sequential(*layers, nn.Linear(width, CLASSES)).to(device)
    compiled = torch.compile(model) if "compile" in habits else model
    WRAPPERS.append(wrapper := DistributedDataParallel(compiled))
    if "sgd" in habits:
        optimizer = torch.optim.SGD(model.parameters(), 0.02, momentum=0.9)
    else:
        optimizer = torch.optim.AdamW(model.parameters(), 0.15 / width)

    graphs = []
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        for x, y in loader:
            nn.functional.cross_entropy(wrapper(x.to(device)), y.to(device)).backward()
            graphs.append(counters["stats"]["unique_graphs"])
            optimizer.step()
            optimizer.zero_grad()
        torch.set_float32_matmul_precision("high")  # which would make torch.compile begin again

    with torch.no_grad():
        held_out = model(inputs[SAMPLES:].to(device)), targets[SAMPLES:].to(device)
        loss = nn.functional.cross_entropy(*held_out).item()
    weights = nn.utils.parameters_to_vector(model.parameters()).detach().cpu()
    result = {"loss": loss, "weights": weights, "graphs": graphs, "stages": log.stages}
    torch.save(result, out / f"{dist.get_rank()}.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    OUT, HABITS = Path(sys.argv[1]), dict(word.partition("=")[::2] for word in sys.argv[2:])
    OUT.mkdir(exist_ok=True)
    if "patch" in HABITS:
        import offbeat

        offbeat.patch_ddp(**json.loads(HABITS["patch"]))
    train(OUT, HABITS)
