"""An Accelerate loop whose ranks gossip: a small network on the digits.

    torchrun --nproc-per-node 4 examples/accelerate_gossip.py

It saves after every epoch. To continue, pass a checkpoint such as runs/accelerate-gossip/epoch-5.
The marked lines are the only changes to an ordinary script.
"""

import sys

import torch
from accelerate import Accelerator, DataLoaderConfiguration
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

import offbeat

accelerator = Accelerator(
    cpu=not torch.cuda.is_available(),
    gradient_accumulation_steps=2,
    dataloader_config=DataLoaderConfiguration(use_seedable_sampler=True, data_seed=0),
)
torch.manual_seed(0)
images, labels = load_digits(return_X_y=True)
data = TensorDataset(torch.from_numpy(images).float() / 16, torch.from_numpy(labels))
train_set, test_set = random_split(data, [0.8, 0.2])

model = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
model = accelerator.prepare_model(model, evaluation_mode=True)  # <- offbeat: all but DDP
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
gossip = offbeat.DistributedOptimizer(model, optimizer, "dsgd", "ring")  # <- offbeat
optimizer, train_loader, test_loader = accelerator.prepare(
    gossip, DataLoader(train_set, 16, shuffle=True), DataLoader(test_set, 90)
)

first_epoch = 0
if len(sys.argv) > 1:
    accelerator.load_state(sys.argv[1], map_location="cpu")  # <- offbeat: it has all ranks' states
    first_epoch = int(sys.argv[1].rstrip("/").rpartition("-")[2])

for epoch in range(first_epoch, 10):
    train_loader.set_epoch(epoch)
    for inputs, targets in train_loader:
        with accelerator.accumulate(gossip):  # <- offbeat: in place of the model
            accelerator.backward(nn.functional.cross_entropy(model(inputs), targets))
            optimizer.step()
            optimizer.zero_grad()

    with gossip.averaged(), torch.no_grad():  # <- offbeat: evaluate and export the mean model
        hits = [accelerator.gather_for_metrics(model(x).argmax(1) == y) for x, y in test_loader]
        accelerator.print(f"epoch {epoch + 1}: accuracy {torch.cat(hits).float().mean():.3f}")
        accelerator.save_state(f"runs/accelerate-gossip/epoch-{epoch + 1}")

gossip.close()  # <- offbeat: leaves the mean in the model
accelerator.end_training()
