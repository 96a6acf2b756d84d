"""An Accelerate loop with a schedule of Hugging Face: a small network on the digits.

torchrun --nproc-per-node 2 SCRIPT OUT [CHECKPOINT]
"""

import sys
from contextlib import nullcontext

import torch
from accelerate import Accelerator, DataLoaderConfiguration
from accelerate.utils import send_to_device, set_seed
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from transformers import get_scheduler

import offbeat

EPOCHS, BATCH, ACCUMULATE = 4, 16, 4

accelerator = Accelerator(
    cpu=not torch.cuda.is_available(),
    dataloader_config=DataLoaderConfiguration(use_seedable_sampler=True),
)
if not torch.distributed.is_initialized():  # Accelerate makes no group of one process
    torch.distributed.init_process_group("gloo")
processes = offbeat.get_world_size()
set_seed(0)
pixels, digits = map(torch.from_numpy, load_digits(return_X_y=True))
images = pixels.float() / 16
data = TensorDataset(images[:1536], digits[:1536])
test_loader = accelerator.prepare(DataLoader(TensorDataset(images[-256:], digits[-256:]), 64))
steps_per_epoch = len(data) // (BATCH * ACCUMULATE * processes)

model = nn.Sequential(nn.Linear(64, 32), nn.Tanh(), nn.Linear(32, 10))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
loader = DataLoader(data, BATCH, shuffle=True)
# This length counts all processes' batches, and a prepared scheduler advances once for each.
updates = (EPOCHS + 1) * len(loader) // ACCUMULATE
scheduler = get_scheduler("linear", optimizer, 5 * processes, updates)
# Replace the loader only here, where prepare() has divided its length.
loader = DataLoader(data, batch_sampler=offbeat.SharedBatchSampler(data, BATCH))
model = accelerator.prepare_model(model, evaluation_mode=True)  # all but DDP
wrapper = offbeat.DistributedOptimizer(model, optimizer, "allreduce", balance="micro-batches")
wrapper.register_state(scheduler=scheduler)
optimizer, _ = accelerator.prepare(wrapper, scheduler)  # it saves and loads the scheduler
if len(sys.argv) > 2:
    accelerator.load_state(sys.argv[2], map_location="cpu")
    first_step = int(sys.argv[2].rpartition("-")[2])
    wrapper.resume_at(first_step, loader, batches=first_step * ACCUMULATE)

for step in range(wrapper.run_step, EPOCHS * steps_per_epoch):
    for micro_batches in wrapper.batches(loader, accumulate=ACCUMULATE):
        for index, batch in enumerate(micro_batches):
            inputs, targets = send_to_device(batch, accelerator.device)
            with wrapper.no_sync() if index < len(micro_batches) - 1 else nullcontext():
                loss = nn.functional.cross_entropy(model(inputs), targets)
                accelerator.backward(loss / ACCUMULATE)
        optimizer.step()
        optimizer.zero_grad()
    for _ in range(processes):
        scheduler.step()

    if (step + 1) % steps_per_epoch == 0:
        with torch.no_grad(), wrapper.averaged():
            losses = [
                nn.functional.cross_entropy(model(x), y, reduction="none") for x, y in test_loader
            ]
            loss = accelerator.gather(torch.cat(losses)).mean()
            accelerator.save_state(f"{sys.argv[1]}/step-{step + 1}")
        accelerator.print(f"step {step + 1}, lr {scheduler.get_last_lr()[0]:.6g}, loss {loss:.3f}")

wrapper.close()
accelerator.end_training()
