"""A Lightning Trainer as one worker of a run: a small network on the digits.

Start the server in one terminal, and the trainer in two others:

    offbeat serve examples/served/own_loop.toml --out runs/lightning
    python examples/lightning_callback.py tcp://127.0.0.1:5555

The callback is the only change to an ordinary script.
"""

import sys

import torch
from lightning.pytorch import LightningModule, Trainer
from sklearn.datasets import load_digits
from torch import nn

from offbeat.integrations.lightning import LightningCallback


class Digits(LightningModule):
    """A classifier from 64 pixels to 10 classes."""

    def __init__(self):
        """Create the layers."""
        super().__init__()
        self.net = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))

    def training_step(self, batch, batch_idx):
        """Return the loss of a batch."""
        return nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def configure_optimizers(self):
        """Return the optimiser that makes the local steps."""
        return torch.optim.AdamW(self.parameters(), lr=3e-3)


def train(address, **options):
    """Train until the run is over.

    Args:
        address: The server's address.
        options: Further arguments of ``offbeat.join``.
    """
    images, labels = load_digits(return_X_y=True)
    data = torch.utils.data.TensorDataset(
        torch.from_numpy(images).float() / 16, torch.from_numpy(labels)
    )
    trainer = Trainer(
        accelerator="cpu",
        max_epochs=-1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[LightningCallback(address, **options)],  # <- offbeat
    )
    trainer.fit(Digits(), torch.utils.data.DataLoader(data, 32, shuffle=True))
    return trainer


if __name__ == "__main__":
    steps = train(sys.argv[1]).global_step
    print(f"{steps} steps")
