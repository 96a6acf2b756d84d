"""A Lightning Trainer: a small network on the digits.

torchrun --nproc-per-node 2 SCRIPT OUT [CHECKPOINT]
"""

import os
import sys

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import offbeat
from offbeat.integrations.lightning import DistributedStrategy


class Digits(LightningModule):
    """A classifier from 64 pixels to 10 classes."""

    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(64, 32), nn.Tanh(), nn.Linear(32, 10))

    def training_step(self, batch, batch_idx):
        return nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def validation_step(self, batch, batch_idx):
        self.log("loss", self.training_step(batch, batch_idx), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.02)
        optimizer = offbeat.DistributedOptimizer(self, optimizer, "allreduce")
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


torch.manual_seed(0)
pixels, digits = map(torch.from_numpy, load_digits(return_X_y=True))
images = pixels.float() / 16
loader = DataLoader(TensorDataset(images[:1536], digits[:1536]), 16, shuffle=True)
validation_loader = DataLoader(TensorDataset(images[1536:], digits[1536:]), 90)
trainer = Trainer(
    strategy=DistributedStrategy(balance="micro-batches"),
    devices=int(os.environ["LOCAL_WORLD_SIZE"]),
    max_epochs=4,
    accumulate_grad_batches=4,
    callbacks=[ModelCheckpoint(sys.argv[1], "{step}", save_top_k=-1)],
    logger=False,
    enable_progress_bar=False,
)
trainer.fit(
    Digits(), loader, validation_loader, ckpt_path=sys.argv[2] if len(sys.argv) > 2 else None
)
rate, loss = trainer.optimizers[0].param_groups[0]["lr"], trainer.callback_metrics["loss"]
trainer.print(f"step {trainer.global_step}, lr {rate:.6g}, loss {loss:.3f}")
