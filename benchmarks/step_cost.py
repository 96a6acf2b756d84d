"""What DistributedOptimizer adds to a step of GPT-2, with its 124M parameters in 148 tensors.

    python benchmarks/step_cost.py [--shrink 16]
    python benchmarks/step_cost.py --cpu [--tokens 512]

The first counts what would make a GPU slow, on the first of four ranks with AdamW and simulated
GPUs. Fused stages count as Inductor schedules them for a GPU, and ``--unfused`` counts the array
code. That needs up to 30 GB. ``--shrink`` divides the tensors and all pieces alike, which nearly
keeps the counts.

The second times a local step in which no round ends, and needs transformers.
"""

import argparse
import logging
import os
import sys
import time
from contextlib import closing
from pathlib import Path
from statistics import median

import torch
import torch.distributed as dist
from common import SAVE, ResultsTable

import offbeat
from offbeat.core.system import retain_freed_memory

sys.path.insert(0, str(Path(__file__).parents[1] / "tests" / "support"))
import ranks
import step_counts

REPEATS = 5
COLUMNS = {
    "operations": "Kernel launches",
    "waits": "Waits",
    "transfers": "Transfers",
    "device_bytes": "Models read and written",
    "memory": "Further models",
}


def count_on_rank(rank, name, shrink, is_fused):
    """The pool sends its function's module by value, which the counters cannot be."""
    logging.getLogger("offbeat").setLevel(logging.ERROR)
    return step_counts.count_step(rank, name, shrink, is_fused)


def count_methods(names, shrink, is_fused):
    ranks.LIMIT_S = 3600.0
    table = ResultsTable("Method", *COLUMNS.values())
    for name in names:
        with closing(ranks.RankPool(4)) as pool:
            counts = pool.run(count_on_rank, name, shrink, is_fused)[0]
        table.add_row(f"`{name}`", *(f"{round(counts[key], 1):,g}" for key in COLUMNS))
    return table


def measure(function):
    began_s = time.thread_time()
    function()
    return time.thread_time() - began_s


def time_local_steps(token_count):
    from transformers import GPT2Config, GPT2LMHeadModel

    tokens = torch.randint(50257, (token_count // 256, 256))
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.set_num_threads(1)
    logging.getLogger("offbeat").setLevel(logging.ERROR)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    retain_freed_memory()  # as the wrapper does, so that page faults do not lengthen the passes
    model = GPT2LMHeadModel(GPT2Config())
    inner = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    marks_s = []
    inner.register_step_pre_hook(lambda *_: marks_s.append(time.thread_time()))
    inner.register_step_post_hook(lambda *_: marks_s.append(time.thread_time()))
    pass_s = min(measure(lambda: model(tokens, labels=tokens).loss.backward()) for _ in range(2))
    print(f"forward and backward pass: {1e3 * pass_s:.0f} ms")
    for method in ("async-diloco", "local-sgd(allreduce=ring)"):
        with offbeat.DistributedOptimizer(model, inner, method, local_steps=100) as optimizer:
            times_s = [(measure(optimizer.step), marks_s[-1] - marks_s[-2]) for _ in range(REPEATS)]
        plain_s = median(plain_s for _, plain_s in times_s)
        added_s = median(total_s - plain_s for total_s, plain_s in times_s)
        print(
            f"{method}: adds {1e3 * added_s:.1f} ms to fused AdamW's {1e3 * plain_s:.0f} ms: "
            f"{added_s / plain_s:.1%} of that and {added_s / (plain_s + pass_s):.2%} of the step"
        )
    dist.destroy_process_group()


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--shrink", type=int, choices=[1, 4, 16, 64], default=1)
    parser.add_argument("--only", default="", help="count the methods whose names contain this")
    parser.add_argument("--unfused", action="store_true", help="count the array code instead")
    parser.add_argument("--save", **SAVE)
    parser.add_argument("--cpu", action="store_true", help="time a local step on the CPU instead")
    parser.add_argument("--tokens", type=int, default=512, help="of a batch; a multiple of 256")
    args = parser.parse_args()
    if args.cpu:
        time_local_steps(args.tokens)
        return
    names = [name for name in step_counts.METHODS if args.only in name]
    table = count_methods(names, args.shrink, is_fused=not args.unfused)
    if args.save:
        table.save()


if __name__ == "__main__":
    main()
