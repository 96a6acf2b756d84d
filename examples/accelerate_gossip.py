"""An Accelerate loop in which no rank waits for a slow one: a small network on the digits.

    torchrun --nproc-per-node 4 examples/accelerate_gossip.py

It saves after every epoch. To continue, pass a checkpoint such as runs/accelerate-gossip/epoch-5.
The marked lines are the only changes to an ordinary script.
"""

import math
import sys

import torch
from accelerate import Accelerator
from accelerate.utils import send_to_device
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

import offbeat

EPOCHS = 10
ACCUMULATED = 2  # batches per optimiser step

accelerator = Accelerator(cpu=not torch.cuda.is_available())
torch.manual_seed(0)
images, labels = load_digits(return_X_y=True)
data = TensorDataset(torch.from_numpy(images).float() / 16, torch.from_numpy(labels))
train_set, test_set = random_split(data, [0.8, 0.2])

model = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
model = accelerator.prepare_model(model, evaluation_mode=True)  # <- offbeat: all but DDP
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
gossip = offbeat.DistributedOptimizer(model, optimizer, "async-diloco", local_steps=4)  # <- offbeat
optimizer, test_loader = accelerator.prepare(gossip, DataLoader(test_set, 90))
sampler = offbeat.SharedBatchSampler(train_set, 16)  # <- offbeat: its loader is not prepared
train_loader = DataLoader(train_set, batch_sampler=sampler)
steps_per_epoch = math.ceil(len(train_loader) / ACCUMULATED)

# A prepared scheduler would advance once for each rank.
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(gossip, EPOCHS * steps_per_epoch)
accelerator.register_for_checkpointing(scheduler)
if len(sys.argv) > 1:
    accelerator.load_state(sys.argv[1], map_location="cpu")  # <- offbeat: it has all ranks' states

for epoch in range(gossip.run_step // steps_per_epoch, EPOCHS):  # <- offbeat
    for done in range(0, len(train_loader), ACCUMULATED):
        size = min(ACCUMULATED, len(train_loader) - done)
        for group in gossip.batches(train_loader, accumulate=size):  # <- offbeat: this rank's share
            for inputs, targets in send_to_device(group, accelerator.device):
                accelerator.backward(nn.functional.cross_entropy(model(inputs), targets) / size)
            optimizer.step()
            optimizer.zero_grad()
        scheduler.step()

    with gossip.averaged(), torch.no_grad():  # <- offbeat: evaluate and export the mean model
        hits = [accelerator.gather_for_metrics(model(x).argmax(1) == y) for x, y in test_loader]
        accelerator.print(f"epoch {epoch + 1}: accuracy {torch.cat(hits).float().mean():.3f}")
        accelerator.save_state(f"runs/accelerate-gossip/epoch-{epoch + 1}")

gossip.close()  # <- offbeat: leaves the mean in the model
accelerator.end_training()
