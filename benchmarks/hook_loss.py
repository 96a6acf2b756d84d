"""Compare the loss of PyTorch's PowerSGD hook and of the int4 all-reduce with that of DDP.

Four gloo ranks train a small transformer on the same batches, with DDP's learning rate. Nothing is
timed. It needs the Debian packages iproute2 and bible-kjv.
"""

import os
from functools import partial

os.environ |= {"OMP_NUM_THREADS": "1", "TORCH_CPP_LOG_LEVEL": "ERROR"}

import torch
import torch.distributed as dist
from common import arguments, save_rows, where
from race_cluster import enter_cluster, run_ranks
from race_problems import PROBLEMS, compute_loss, scale_rate
from race_settings import DDP, POWER_SGD
from race_training import wrap_in_ddp
from real_size_settings import CONTENDERS, RANKS

import offbeat

PROBLEM = PROBLEMS["long transformer"]
BATCH = 8


def train(name: str, steps: int) -> float | None:
    """Train as one rank. The first returns the held-out loss."""
    data, contender = PROBLEM.load_data()[0], CONTENDERS[name]
    wrapped = model = PROBLEM.build_model(seed=1)
    batches = torch.randint(len(data), (steps, RANKS, BATCH))[:, dist.get_rank()]
    optimizer = PROBLEM.build_optimizer(model.parameters(), PROBLEM.lr)
    if contender.hook:
        wrapped = wrap_in_ddp(contender, model)
    else:
        optimizer = offbeat.DistributedOptimizer(model, optimizer, contender.method)
    schedule = partial(scale_rate, steps=steps, warmup_share=PROBLEM.warmup_share)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, schedule)
    for rows in batches:
        inputs, targets = data[rows]
        optimizer.zero_grad()
        compute_loss(wrapped(inputs), targets).backward()
        optimizer.step()
        scheduler.step()
    dist.barrier()
    return None if dist.get_rank() else PROBLEM.evaluate_model(model)[0]


def main() -> None:
    save = {"action": "store_true", "help": "replace the docs' results"}
    args = arguments(__doc__, quick_help="20 steps in place of 600", save=save)
    if args.save and args.quick:
        raise SystemExit("--save needs the docs' runs. Remove --quick.")
    enter_cluster(RANKS)
    print(where())
    rows = []
    for name in DDP, POWER_SGD, "allreduce, int4":
        loss = run_ranks(partial(train, name, 20 if args.quick else 600), RANKS, None)
        rows.append({"contender": name, "loss": f"{loss:.4f}"})
        print(rows[-1], flush=True)
    if args.save:
        save_rows("hook_loss.csv", rows)


if __name__ == "__main__":
    main()
