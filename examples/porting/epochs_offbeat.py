"""A loop by epochs: a convolutional network with BatchNorm on the digits.

torchrun --nproc-per-node 2 SCRIPT OUT [CHECKPOINT]
"""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import offbeat

EPOCHS = 6
BATCH = 128  # of all ranks

dist.init_process_group("gloo")
world_size = offbeat.get_world_size()
out = Path(sys.argv[1])
out.mkdir(parents=True, exist_ok=True)
torch.manual_seed(0)
pixels, digits = map(torch.from_numpy, load_digits(return_X_y=True))
images = pixels.float().view(-1, 1, 8, 8) / 16
data = TensorDataset(images[:1500], digits[:1500])
loader = DataLoader(data, batch_sampler=offbeat.SharedBatchSampler(data, BATCH // world_size))

model = nn.Sequential(
    nn.Conv2d(1, 8, 3), nn.BatchNorm2d(8), nn.ReLU(), nn.Flatten(), nn.Linear(8 * 6 * 6, 10)
)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
optimizer = offbeat.DistributedOptimizer(model, optimizer, "async-allreduce")
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=2, gamma=0.5)
optimizer.register_state(scheduler=scheduler)
if len(sys.argv) > 2:
    saved = torch.load(sys.argv[2])
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    scheduler.load_state_dict(saved["scheduler"])
    done = saved["epoch"] * len(loader)
    optimizer.resume_at(done, loader, batches=done)

for epoch in range(optimizer.count_epochs(loader), EPOCHS):
    model.train()
    for inputs, targets in optimizer.epoch(loader):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
    scheduler.step()

    model.eval()
    saved = {"scheduler": scheduler.state_dict(), "epoch": epoch + 1}
    with torch.no_grad(), optimizer.averaged():
        loss = nn.functional.cross_entropy(model(images[1500:]), digits[1500:])
        saved |= {"model": model.state_dict(), "optimizer": optimizer.gather_state_dict()}
        if optimizer.is_main:
            torch.save(saved, out / f"epoch-{epoch + 1}.pt")
            step, rate = (epoch + 1) * len(loader), scheduler.get_last_lr()[0]
            print(f"step {step}, lr {rate:.6g}, loss {loss:.3f}")

optimizer.close()
dist.destroy_process_group()
