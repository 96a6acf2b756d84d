r"""Asynchronous DiLoCo under torchrun, in a job that continues when a machine is lost for good.

Start this on each machine, with a checkpoint that all of them can read:

    export TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1
    torchrun --nnodes 1:4 --nproc-per-node 2 --max-restarts 3 --rdzv-backend c10d \
        --rdzv-endpoint HOST:29400 examples/torchrun_elastic.py /shared/checkpoint.pt
"""

import argparse
from pathlib import Path

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import offbeat

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("checkpoint", type=Path)
parser.add_argument("--epochs", type=int, default=20)
args = parser.parse_args()

dist.init_process_group("gloo")
pixels, digits = load_digits(return_X_y=True)
inputs, labels = torch.tensor(pixels / 16).float(), torch.tensor(digits)
data = TensorDataset(inputs[:1500], labels[:1500])
loader = DataLoader(data, batch_sampler=offbeat.SharedBatchSampler(data, batch_size=16))

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
optimizer = offbeat.DistributedOptimizer(model, optimizer, "async-diloco", local_steps=8)

first_epoch = 0
if args.checkpoint.exists():
    saved = torch.load(args.checkpoint, weights_only=True)
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])  # on any number of ranks
    first_epoch = saved["epoch"] + 1

for epoch in range(first_epoch, args.epochs):
    for _ in range(len(loader)):
        for batch, targets in optimizer.batches(loader):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(batch), targets).backward()
            optimizer.step()
    state = optimizer.gather_state_dict()
    with optimizer.averaged():
        if dist.get_rank() == 0:
            unfinished = args.checkpoint.with_suffix(".partial")
            torch.save(
                {"model": model.state_dict(), "optimizer": state, "epoch": epoch}, unfinished
            )
            unfinished.replace(args.checkpoint)
            accuracy = (model(inputs[1500:]).argmax(1) == labels[1500:]).float().mean()
            print(f"epoch {epoch}, {dist.get_world_size()} ranks: {accuracy:.3f}", flush=True)
optimizer.close()
dist.destroy_process_group()
