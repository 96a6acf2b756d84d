"""Resumes at a step that it names, and weights its batches. It writes FOLDER/RANK.pt."""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, TensorDataset

import offbeat

FIRST_STEP, STEPS, BATCH, SAMPLES = 7, 12, 4, 60


def make_data():
    generator = torch.Generator().manual_seed(0)
    inputs, targets = torch.randn(2, SAMPLES, 5, generator=generator, dtype=torch.float64)
    masks = torch.rand(SAMPLES, 5, generator=generator) < 0.6
    return TensorDataset(inputs, targets, masks, torch.arange(SAMPLES))


def make_model():
    torch.manual_seed(0)
    return torch.nn.Linear(5, 5).double()


def list_losses(model, inputs, targets, masks, indices):
    return (model(inputs) - targets)[masks].square()


def main():
    place = offbeat.get_rank(), offbeat.get_world_size()
    dist.init_process_group("gloo")
    data, network = make_data(), make_model()
    loader = DataLoader(data, batch_sampler=offbeat.SharedBatchSampler(data, BATCH))
    model = torch.nn.parallel.DistributedDataParallel(network)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = offbeat.DistributedOptimizer(model, optimizer, "allreduce")
    optimizer.resume_at(FIRST_STEP, loader, batches=FIRST_STEP)
    used = []
    for _ in range(optimizer.run_step, STEPS):
        for batch in optimizer.batches(loader):
            used.append(batch[3].tolist())
            count = optimizer.weigh_batch(batch[2].sum())
            optimizer.zero_grad()
            (list_losses(model, *batch).sum() / count).backward()
            optimizer.step()
    optimizer.close()
    torch.save((place, network.state_dict(), used), Path(sys.argv[1], f"{place[0]}.pt"))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
