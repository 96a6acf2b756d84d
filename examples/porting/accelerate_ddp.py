"""An Accelerate loop with a schedule of Hugging Face: a small network on the digits.

torchrun --nproc-per-node 2 SCRIPT OUT [CHECKPOINT]
"""

import sys

import torch
from accelerate import Accelerator, DataLoaderConfiguration
from accelerate.utils import set_seed
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from transformers import get_scheduler

EPOCHS, BATCH, ACCUMULATE = 4, 16, 4

accelerator = Accelerator(
    cpu=not torch.cuda.is_available(),
    dataloader_config=DataLoaderConfiguration(use_seedable_sampler=True),
    gradient_accumulation_steps=ACCUMULATE,
)
processes = accelerator.num_processes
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
model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
first_step = 0
if len(sys.argv) > 2:
    accelerator.load_state(sys.argv[2], map_location="cpu")
    first_step = int(sys.argv[2].rpartition("-")[2])

for step in range(first_step, EPOCHS * steps_per_epoch):
    if step % steps_per_epoch == 0:
        loader.set_epoch(step // steps_per_epoch)
        batches = iter(loader)
    for _ in range(ACCUMULATE):
        inputs, targets = next(batches)
        with accelerator.accumulate(model):
            accelerator.backward(nn.functional.cross_entropy(model(inputs), targets))
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()

    if (step + 1) % steps_per_epoch == 0:
        with torch.no_grad():
            losses = [
                nn.functional.cross_entropy(model(x), y, reduction="none") for x, y in test_loader
            ]
            loss = accelerator.gather(torch.cat(losses)).mean()
            accelerator.save_state(f"{sys.argv[1]}/step-{step + 1}")
        accelerator.print(f"step {step + 1}, lr {scheduler.get_last_lr()[0]:.6g}, loss {loss:.3f}")

accelerator.end_training()
