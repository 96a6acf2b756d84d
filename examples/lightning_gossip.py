"""A Lightning Trainer whose ranks gossip: a small network on the digits.

    torchrun --nproc-per-node 4 examples/lightning_gossip.py

The strategy and the wrapped optimiser are the only changes to an ordinary script.
"""

import torch
from lightning.pytorch import LightningModule, Trainer
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

import offbeat
from offbeat.integrations.lightning import GossipStrategy


class Digits(LightningModule):
    """A classifier from 64 pixels to 10 classes."""

    def __init__(self):
        """Create the layers."""
        super().__init__()
        self.net = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))

    def training_step(self, batch, batch_idx):
        """Return the loss of a batch."""
        return nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def validation_step(self, batch, batch_idx):
        """Log the accuracy of the mean model."""
        correct = self.net(batch[0]).argmax(1) == batch[1]
        self.log("accuracy", correct.float().mean(), sync_dist=True)

    def configure_optimizers(self):
        """Return the optimiser, which also communicates."""
        optimizer = torch.optim.AdamW(self.parameters(), lr=1e-2)
        return offbeat.DistributedOptimizer(self, optimizer, "dsgd", "ring")  # <- offbeat


if __name__ == "__main__":
    torch.manual_seed(0)
    images, labels = load_digits(return_X_y=True)
    data = TensorDataset(torch.from_numpy(images).float() / 16, torch.from_numpy(labels))
    train_set, validation_set = random_split(data, [0.8, 0.2])
    trainer = Trainer(
        strategy=GossipStrategy(),  # <- offbeat
        devices=4,
        max_epochs=10,
        default_root_dir="runs/lightning-gossip",
        enable_progress_bar=False,
    )
    trainer.fit(Digits(), DataLoader(train_set, 32, shuffle=True), DataLoader(validation_set, 90))
    trainer.print(f"validation accuracy {trainer.callback_metrics['accuracy']:.3f}")
