"""An ordinary training loop as a worker or gossip node: a small network on the digits.

With a parameter server, start it in one terminal and the loop in two others:

    offbeat serve examples/served/own_loop.toml --out runs/own-loop
    python examples/own_loop.py tcp://127.0.0.1:5555

For gossip, start the nodes n0, n1 and n2 in three terminals:

    python examples/own_loop.py examples/served/own_gossip.toml examples/served/hosts.toml n0

Ray starts the loops itself:

    cd examples && offbeat run served/own_ray.toml

Only the three marked lines differ from an ordinary script.
"""

import sys

import torch
from sklearn.datasets import load_digits
from torch import nn

import offbeat


def train(address, **options):
    """Train until the run is over.

    Args:
        address: A server's address, a gossip experiment file, or "ray".
        options: Further arguments of ``offbeat.join``.
    """
    images, labels = load_digits(return_X_y=True)
    images, labels = torch.from_numpy(images).float() / 16, torch.from_numpy(labels)
    torch.manual_seed(0)  # gossip nodes must start from the same model
    model = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    generator = torch.Generator()  # each process draws different samples
    generator.seed()

    # [loop]
    with offbeat.join(address, model, optimizer, **options) as run:  # <- offbeat
        print(f"joined; {sum(p.numel() for p in model.parameters())} parameters", flush=True)
        while not run.over:  # <- offbeat
            rows = torch.randint(len(labels), (32,), generator=generator)
            loss = nn.functional.cross_entropy(model(images[rows]), labels[rows])
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            run.step(loss)  # <- offbeat
        # [end]
        print(f"{run.jobs} jobs done")
    accuracy = (model(images).argmax(1) == labels).float().mean()
    print(f"accuracy of this worker's model: {accuracy:.3f}")


if __name__ == "__main__":
    address, *node = sys.argv[1:]
    train(address, **dict(zip(("hosts", "name"), node, strict=False)))
