"""A loop by steps without a loader: a tiny language model on random windows of a text.

torchrun --nproc-per-node 2 SCRIPT OUT [CHECKPOINT]
"""

import inspect
import math
import sys
from contextlib import nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import offbeat

STEPS, SAVE_EVERY = 40, 20
MICRO_BATCHES = 8  # of all ranks in one step
BATCH, LENGTH = 16, 4

dist.init_process_group("gloo")
rank, world_size = offbeat.get_rank(), offbeat.get_world_size()
accumulate = MICRO_BATCHES // world_size
out = Path(sys.argv[1])
out.mkdir(parents=True, exist_ok=True)
torch.manual_seed(1337 + rank)
windows = torch.tensor(list(inspect.getsource(inspect).encode())).unfold(0, LENGTH + 1, 1)


def get_batch():
    """Return random windows of the text, and the byte that follows each."""
    rows = windows[torch.randint(len(windows), (BATCH,))]
    return rows[:, :-1], rows[:, -1]


model = nn.Sequential(nn.Embedding(256, 16), nn.Flatten(), nn.Linear(16 * LENGTH, 256))
optimizer = torch.optim.AdamW(model.parameters())
optimizer = offbeat.DistributedOptimizer(model, optimizer, "async-allreduce")
if len(sys.argv) > 2:
    saved = torch.load(sys.argv[2])
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    optimizer.resume_at(saved["step"])

for step in range(optimizer.run_step, STEPS):
    optimizer.param_groups[0]["lr"] = 0.01 * (1.1 + math.cos(math.pi * step / STEPS))
    for micro_batches in optimizer.batches(get_batch, accumulate=accumulate):
        for index, (inputs, targets) in enumerate(micro_batches):
            with optimizer.no_sync() if index < len(micro_batches) - 1 else nullcontext():
                (nn.functional.cross_entropy(model(inputs), targets) / accumulate).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    if (step + 1) % SAVE_EVERY == 0:
        state = optimizer.gather_state_dict()
        saved = {"model": model.state_dict(), "optimizer": state, "step": step + 1}
        if optimizer.is_main:
            torch.save(saved, out / f"step-{step + 1}.pt")

optimizer.close()
loss = nn.functional.cross_entropy(model(windows[::50, :-1]), windows[::50, -1])
if optimizer.is_main:
    print(f"step {step + 1}, lr {optimizer.param_groups[0]['lr']:.6g}, loss {loss:.3f}")
dist.destroy_process_group()
