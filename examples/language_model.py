"""The port of ``language_model_ddp.py``, in which fast workers can take more batches.

torchrun --nproc-per-node 4 examples/language_model.py motef-pairs
"""

import argparse
from contextlib import nullcontext

import torch
from language_model_ddp import HELD_OUT_WINDOWS, STEP_WINDOWS, Transformer, load_windows, scale_rate
from torch.utils.data import DataLoader

import offbeat

EVALUATION_STEPS = 200


def make_loader(train, batch, has_own_text, seed):
    """Return a loader of all kinds of text, or of this rank's part of one kind."""
    if not has_own_text:
        windows = train.flatten(0, 1)
        sampler = offbeat.SharedBatchSampler(windows, batch, seed=seed)
        return DataLoader(windows, batch_sampler=sampler)
    rank = offbeat.get_rank()
    own = train.flatten(0, 1).tensor_split(offbeat.get_world_size())[rank]
    generator = torch.Generator().manual_seed(1000 * seed + rank)
    return DataLoader(own, batch, shuffle=True, drop_last=True, generator=generator)


def main():
    """Train this rank."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("algorithm", nargs="?", default="allreduce")
    parser.add_argument("--own-text", action="store_true", help="give each rank one kind of text")
    parser.add_argument("--accumulate", type=int, default=1, help="micro-batches per step")
    parser.add_argument("--lr", type=float, default=0.02)
    parser.add_argument("--steps", type=int, default=400)
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()

    torch.distributed.init_process_group("gloo")
    batch, rest = divmod(STEP_WINDOWS, offbeat.get_world_size() * args.accumulate)
    if rest:
        parser.error(f"the number of workers times --accumulate must divide {STEP_WINDOWS}.")
    windows = load_windows()
    held_out, train = windows[:, :HELD_OUT_WINDOWS].flatten(0, 1), windows[:, HELD_OUT_WINDOWS:]
    loader = make_loader(train, batch, args.own_text, args.seed)
    torch.manual_seed(args.seed)
    model = Transformer()
    optimizer = torch.optim.AdamW(model.parameters(), args.lr, betas=(0.9, 0.95), fused=True)
    optimizer = offbeat.DistributedOptimizer(model, optimizer, args.algorithm, seed=args.seed)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda s: scale_rate(s, args.steps))

    for step in range(optimizer.run_step, args.steps):
        for micro_batches in optimizer.batches(loader, accumulate=args.accumulate):
            optimizer.zero_grad()
            for index, micro_batch in enumerate(micro_batches):
                with optimizer.no_sync() if index < len(micro_batches) - 1 else nullcontext():
                    (model(micro_batch) / args.accumulate).backward()
            optimizer.step()
        scheduler.step()
        if (step + 1) % EVALUATION_STEPS == 0 or step + 1 == args.steps:
            with optimizer.averaged(), torch.no_grad():
                optimizer.record(val_loss=model(held_out))
    optimizer.close()
    if optimizer.is_main:
        print(f"held-out loss {model(held_out).item():.4f}")
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
