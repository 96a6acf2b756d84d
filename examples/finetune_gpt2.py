"""Fine-tune all of DistilGPT-2 on ranks of unequal speed.

    pip install transformers
    torchrun --nproc-per-node 2 examples/finetune_gpt2.py --method async-allreduce

Try also `--method async-diloco`, `--method allreduce --balance`, and `--method ddp` for comparison.
With four ranks and `--shards 2`, each pair holds one replica by `fully_shard`. After
`--stop-at STEP` or a SIGTERM it saves its state, from which the same command resumes. Without
`--text` it trains on the texts of Python's help(). Held-out windows come from the last tenth.
"""

import argparse
import os
import signal
import time
from contextlib import nullcontext
from pathlib import Path
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler
from transformers import AutoModelForCausalLM, AutoTokenizer

import offbeat

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--method", default="async-allreduce")
parser.add_argument("--model", default="distilbert/distilgpt2")
parser.add_argument("--text", type=Path)
parser.add_argument("--steps", type=int, default=48)
parser.add_argument("--batch-size", type=int, default=2)
parser.add_argument("--length", type=int, default=64, help="tokens in a window")
parser.add_argument("--lr", type=float, default=1e-4)
parser.add_argument("--seed", type=int, default=0, help="of the order of the data, and of dropout")
parser.add_argument("--balance", action="store_true", help="divide a step's windows by speed")
parser.add_argument("--local-steps", type=int, default=4, help="of a DiLoCo")
parser.add_argument("--fragments", type=int, default=1, help="of a DiLoCo")
parser.add_argument("--slowdown", type=float, default=2, help="of the last replica's passes")
parser.add_argument("--shards", type=int, default=1, help="ranks that hold one replica")
parser.add_argument("--stop-at", type=int)
parser.add_argument("--folder", type=Path, default=Path("runs/gpt2"))
options = parser.parse_args()
stops = options.stop_at is not None
if options.method == "ddp" and (options.shards > 1 or options.balance or stops):
    parser.error("--shards, --balance and --stop-at need one of offbeat's methods.")
accumulate = options.batch_size if options.balance else 1  # micro-batches per rank and step

device = torch.device("cpu")
if torch.cuda.is_available():
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
rank, ranks = dist.get_rank(), dist.get_world_size()

text = options.text.read_text() if options.text else " ".join(" ".join(topics.values()).split())
tokens = torch.tensor(AutoTokenizer.from_pretrained(options.model)(text, verbose=False).input_ids)
windows = tokens.unfold(0, options.length, options.length)
training, held_out = windows.tensor_split([len(windows) * 9 // 10])
held_out = held_out[:: max(1, len(held_out) // 32)][:32].contiguous()

torch.manual_seed(options.seed * ranks + rank)
model = AutoModelForCausalLM.from_pretrained(options.model, use_cache=False).to(device)
if options.shards > 1:
    shape = ranks // options.shards, options.shards
    mesh = init_device_mesh(device.type, shape, mesh_dim_names=("replica", "shard"))
    for module in (*model.transformer.h, model):
        fully_shard(module, mesh=mesh["shard"])
inner = torch.optim.AdamW(model.parameters(), lr=options.lr, fused=True)


@torch.no_grad()
def report(when):
    """Print the held-out loss. Every rank evaluates a part of the windows."""
    model.eval()
    own = held_out[: len(held_out) // ranks * ranks].chunk(ranks)[rank].to(device)
    loss = sum(len(x) * model(x, labels=x).loss for x in own.split(4)) / len(own) / ranks
    dist.all_reduce(loss)
    if rank == 0:
        print(f"{when}: held-out loss {loss:.4f}", flush=True)


def train_on(micro_batches, module, optimizer, step):
    """Take a step of the optimiser, at the learning rate of the run's ``step``."""
    optimizer.param_groups[0]["lr"] = options.lr * (1 - step / options.steps)
    for index, batch in enumerate(micro_batches):
        began_s = time.monotonic()
        batch = batch.to(device)
        with optimizer.no_sync() if index < len(micro_batches) - 1 else nullcontext():
            (module.train()(batch, labels=batch).loss / accumulate).backward()
        if rank >= ranks - options.shards:
            time.sleep((options.slowdown - 1) * (time.monotonic() - began_s))
    optimizer.step()
    optimizer.zero_grad()


def train_with_ddp():
    """Train the baseline."""
    wrapper = torch.nn.parallel.DistributedDataParallel(model)
    sampler = DistributedSampler(training, seed=options.seed)
    loader = DataLoader(training, options.batch_size, sampler=sampler)
    for epoch, first in enumerate(range(0, options.steps, len(loader))):
        sampler.set_epoch(epoch)
        for step, batch in zip(range(first, options.steps), loader, strict=False):
            train_on([batch], wrapper, inner, step)
    report(f"step {options.steps}")


def train_with_offbeat():
    """Train, or continue to, until the last step or a stop."""
    local_steps = options.local_steps if "diloco" in options.method else 1
    settings = {"local_steps": local_steps, "fragments": options.fragments}
    if options.balance:
        settings["balance"] = "micro-batches"
    optimizer = offbeat.DistributedOptimizer(model, inner, options.method, **settings)
    size = options.batch_size // accumulate
    sampler = offbeat.SharedBatchSampler(training, size, seed=options.seed)
    loader = DataLoader(training, batch_sampler=sampler)
    path = options.folder / options.method / f"rank-{rank}.pt"
    if path.exists():
        optimizer.load_state_dict(torch.load(path))  # which has this rank's model too
        if rank == 0:
            print(f"resumed at step {optimizer.run_step}", flush=True)
    signal.signal(signal.SIGTERM, lambda *_: optimizer.request_stop())

    for step in range(optimizer.run_step, options.steps):
        if step == options.stop_at:
            optimizer.request_stop()
        for micro_batches in optimizer.batches(loader, accumulate=accumulate):
            train_on(micro_batches, model, optimizer, step)
        if optimizer.should_stop:
            path.parent.mkdir(parents=True, exist_ok=True)
            torch.save(optimizer.state_dict(), path.with_suffix(".new"))
            path.with_suffix(".new").replace(path)
            break
    optimizer.close()
    report(f"step {optimizer.run_step}, after {optimizer.stats().steps} batches")


if options.method == "ddp":
    report("step 0")
    train_with_ddp()
else:
    train_with_offbeat()
dist.destroy_process_group()
