"""One run of ``time_to_loss.py``: a perceptron trains until it has DDP's held-out loss."""

import argparse
import math
from contextlib import nullcontext

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, TensorDataset

import offbeat

STEP_SAMPLES = 1024  # of all workers together
WARMUP_STEPS = 8
DDP_STEPS = 128
MAX_STEPS = 4 * DDP_STEPS
LOCAL_STEPS = 8
EVALUATION_PERIOD = 2 * LOCAL_STEPS


def build_model(seed: int, lr: float) -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(14 * 14, 96), nn.ReLU(), nn.Linear(96, 10))
    return model, torch.optim.AdamW(model.parameters(), lr, betas=(0.9, 0.99))


def scale_rate(step: int) -> float:
    """Return the factor of a linear warm-up, and then of a decay with the inverse square root.

    A cosine would need the length of the run, which differs between the methods.
    """
    return min((step + 1) / WARMUP_STEPS, math.sqrt(WARMUP_STEPS / (step + 1)))


def build_loader(stored: dict, is_iid: bool, batch: int, seed: int) -> DataLoader:
    data = TensorDataset(*stored["train"])
    if is_iid:
        sampler = offbeat.SharedBatchSampler(data, batch, seed=seed)
        return DataLoader(data, batch_sampler=sampler)
    rank = offbeat.get_rank()
    own = TensorDataset(*data[stored["shards"][seed][rank]])
    generator = torch.Generator().manual_seed(1000 * seed + rank)
    return DataLoader(own, batch, shuffle=True, drop_last=True, generator=generator)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("stored", help="the file with the data, its shards and the target")
    parser.add_argument("algorithm")
    parser.add_argument("--balance", action="store_const", const="micro-batches")
    parser.add_argument("--data", choices=["shuffled", "non-IID"], default="shuffled")
    parser.add_argument("--accumulate", type=int, default=1)
    parser.add_argument("--lr", type=float, required=True)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--max-steps", type=int, default=MAX_STEPS)
    args = parser.parse_args()

    torch.distributed.init_process_group("gloo")
    stored = torch.load(args.stored, mmap=True)
    batch = STEP_SAMPLES // (offbeat.get_world_size() * args.accumulate)
    loader = build_loader(stored, args.data == "shuffled", batch, args.seed)
    model, adam = build_model(args.seed, args.lr)
    rounds = {"local_steps": LOCAL_STEPS} if args.algorithm.startswith("async-diloco") else {}
    optimizer = offbeat.DistributedOptimizer(
        model, adam, args.algorithm, balance=args.balance, seed=args.seed, **rounds
    )
    scheduler = LambdaLR(optimizer, scale_rate)
    held_out_inputs, held_out_targets = stored["held out"]
    for step in range(optimizer.run_step, args.max_steps):
        for micro_batches in optimizer.batches(loader, accumulate=args.accumulate):
            optimizer.zero_grad()
            for index, (inputs, targets) in enumerate(micro_batches):
                with optimizer.no_sync() if index < len(micro_batches) - 1 else nullcontext():
                    (cross_entropy(model(inputs), targets) / args.accumulate).backward()
            optimizer.step()
        scheduler.step()
        if (step + 1) % EVALUATION_PERIOD == 0:
            with optimizer.averaged(), torch.no_grad():
                val_loss = cross_entropy(model(held_out_inputs), held_out_targets)
                optimizer.record(val_loss=val_loss)
            if val_loss <= stored["target"]:  # all ranks have evaluated the same model
                break
    optimizer.close()
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
