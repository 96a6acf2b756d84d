"""A ResNet-8 on Fashion-MNIST, trained by gossip between torchrun's ranks, on NCCL or gloo.

    export TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1
    torchrun --nproc-per-node 4 --max-restarts 3 examples/torchrun_gossip.py

Kill a rank, or stop the command and start it again: training continues from the last epoch that all
ranks saved. Without the variable, ranks that torchrun restarts may look for the dead ones and hang.
The images are read from Debian's package dataset-fashion-mnist, or else downloaded.
"""

import argparse
import os
import shutil
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import offbeat
from offbeat.workers.data.images import load_images
from offbeat.workers.tasks.convnets import build_resnet

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--out", type=Path, default="runs/torchrun", help="a folder that all ranks see")
parser.add_argument("--data", default="fashion-mnist", help="a name, or a folder of images")
parser.add_argument("--epochs", type=int, default=3)
parser.add_argument("--samples", type=int, help="use only so many training and test images")


def train(args, device):
    """Train on this rank of an initialised process group, continuing from any checkpoint."""
    train_set, test_set = (make_dataset(split, args.samples) for split in load_images(args.data))
    sampler = DistributedSampler(train_set)
    loader = DataLoader(train_set, batch_size=32, sampler=sampler)

    torch.manual_seed(0)
    model = build_resnet(train_set[0][0].shape, classes=10, depth=8, norm="batch").to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=1e-4)
    optimizer = offbeat.DistributedOptimizer(model, optimizer, "dsgd", "one-peer-exponential")
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.epochs * len(loader))
    parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler}

    for epoch in range(load_checkpoint(args.out, parts), args.epochs):
        sampler.set_epoch(epoch)
        for images, labels in loader:
            optimizer.zero_grad()
            loss = torch.nn.functional.cross_entropy(model(images.to(device)), labels.to(device))
            loss.backward()
            optimizer.step()
            scheduler.step()
        save_checkpoint(args.out, parts, epoch + 1)

    with optimizer.averaged():
        evaluate_and_save(model, test_set, args.out, device)


def make_dataset(split, samples):
    """Return the first ``samples`` images of a split, normalised, with their labels."""
    images = (torch.tensor(split.pixels[:samples]) / 255 - 0.286) / 0.353
    return TensorDataset(images, torch.tensor(split.labels[:samples]))


def save_checkpoint(out, parts, epochs):
    """Save one file per rank. Their folder gets its final name only once it has all of them."""
    partial = out / f"partial-{epochs:04}"
    partial.mkdir(parents=True, exist_ok=True)
    with open(partial / f"rank-{dist.get_rank()}.pt", "wb") as file:
        torch.save({name: part.state_dict() for name, part in parts.items()}, file)
        file.flush()
        os.fsync(file.fileno())
    dist.barrier()
    if dist.get_rank() == 0:
        older = list(out.glob("epoch-*"))
        partial.rename(out / f"epoch-{epochs:04}")
        for folder in older:
            shutil.rmtree(folder)
        print(f"saved epoch {epochs}", flush=True)


def load_checkpoint(out, parts):
    """Load this rank's file of the newest checkpoint, and return the number of finished epochs."""
    newest = max(out.glob("epoch-*"), default=None)
    if newest is None:
        return 0
    state = torch.load(newest / f"rank-{dist.get_rank()}.pt", "cpu", weights_only=True)
    for name, part in parts.items():
        part.load_state_dict(state[name])
    epochs = int(newest.name.removeprefix("epoch-"))
    if dist.get_rank() == 0:
        print(f"continuing after epoch {epochs}", flush=True)
    return epochs


@torch.no_grad()
def evaluate_and_save(model, test_set, out, device):
    """Print the test accuracy, of which each rank computes a share, and save the model."""
    model.eval()
    share = range(dist.get_rank(), len(test_set), dist.get_world_size())
    correct = torch.zeros((), device=device)
    for images, labels in DataLoader(test_set, batch_size=250, sampler=share):
        correct += (model(images.to(device)).argmax(1) == labels.to(device)).sum()
    dist.all_reduce(correct)
    if dist.get_rank() == 0:
        torch.save(model.state_dict(), out / "model.pt")
        print(f"test accuracy {correct.item() / len(test_set):.4f}", flush=True)


if __name__ == "__main__":
    args = parser.parse_args()
    device = torch.device("cpu")
    if torch.cuda.is_available():
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    train(args, device)
    dist.destroy_process_group()
