"""What DistributedOptimizer adds to a local step of GPT-2, in CPU time of one thread.

    pip install transformers
    python benchmarks/step_cost.py [--tokens 512]

The model has GPT-2's 124M parameters in 148 tensors, with random values. No round ends.
"""

import argparse
import logging
import os
import time
from statistics import median

import torch
import torch.distributed as dist
from transformers import GPT2Config, GPT2LMHeadModel

import offbeat
from offbeat.core.system import retain_freed_memory

REPEATS = 5


def measure(function):
    began_s = time.thread_time()
    function()
    return time.thread_time() - began_s


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--tokens", type=int, default=512, help="of a batch; a multiple of 256")
    tokens = torch.randint(50257, (parser.parse_args().tokens // 256, 256))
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


if __name__ == "__main__":
    main()
