"""A loop with Hugging Face's accelerate as one worker of a run: a small network on the digits.

    offbeat serve examples/served/own_loop.toml --out runs/accelerate
    python examples/accelerate_loop.py tcp://127.0.0.1:5555          # in two terminals

Only the two marked lines differ from an ordinary script.
"""

import sys

import torch
from accelerate import Accelerator
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import offbeat


def train(address, **options):
    """Train until the run is over, and return the number of steps.

    Args:
        address: The server's address.
        options: Further arguments of ``offbeat.join``.
    """
    images, labels = load_digits(return_X_y=True)
    data = TensorDataset(torch.from_numpy(images).float() / 16, torch.from_numpy(labels))
    model = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    accelerator = Accelerator(gradient_accumulation_steps=2)
    loader = DataLoader(data, batch_size=16, shuffle=True)
    # [loop]
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    steps = 0
    with offbeat.join(address, model, optimizer, **options) as run:  # <- offbeat
        while not run.over:
            for inputs, targets in loader:
                with accelerator.accumulate(model):
                    loss = nn.functional.cross_entropy(model(inputs), targets)
                    accelerator.backward(loss)
                    optimizer.step()
                    optimizer.zero_grad()
                if accelerator.sync_gradients:  # the optimiser made a step
                    steps += 1
                    if not run.step(loss):  # <- offbeat
                        break
    # [end]
    return steps


if __name__ == "__main__":
    print(f"{train(sys.argv[1])} steps")
