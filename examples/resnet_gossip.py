"""A ResNet-8 with BatchNorm on Fashion-MNIST: 16 nodes of unequal speed gossip on a ring.

    python examples/resnet_gossip.py
    python examples/resnet_gossip.py --standard --topology complete

It takes a few minutes on two cores. The images are read from Debian's package
dataset-fashion-mnist if it is installed, and downloaded otherwise.
"""

import argparse
from functools import partial

import torch
from torch.utils.data import TensorDataset

import offbeat
from offbeat.workers.data.images import load_images
from offbeat.workers.tasks.convnets import build_resnet

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--topology", default="ring")
parser.add_argument("--seed", type=int, default=0)
parser.add_argument(
    "--standard",
    action="store_true",
    help="the usual benchmark: equal shards with alpha = 1, shuffled passes, a warm-up",
)
args = parser.parse_args()

train_set, test_set = (
    TensorDataset((torch.tensor(split.pixels) / 255 - 0.286) / 0.353, torch.tensor(split.labels))
    for split in load_images("fashion-mnist")
)
torch.manual_seed(args.seed)
model = build_resnet((1, 28, 28), classes=10, depth=8, norm="batch")  # or any nn.Module
loss = torch.nn.CrossEntropyLoss()

data = {"partition": "dirichlet(0.1)"}
scheduler = partial(torch.optim.lr_scheduler.MultiStepLR, milestones=[350, 500])
if args.standard:
    data = {"partition": "dirichlet-equal(1.0)", "sampling": "passes"}
    scheduler = "step(milestones=[3, 4.25], warmup=0.5, unit=epochs)"

task = offbeat.TorchTask(model, loss, train_set, test=test_set, batch=32, **data)
result = offbeat.run(
    task,
    "dsgd",
    "16 lognormal(1.0)",
    args.topology,
    optimizer=partial(torch.optim.SGD, lr=0.1, momentum=0.9, nesterov=True, weight_decay=1e-4),
    scheduler=scheduler,
    stop={"epochs": 5},
    seed=args.seed,
)
print(f"test accuracy of the averaged model: {result.final['test_accuracy']:.3f}")

images, labels = test_set.tensors
recomputed = result.model(recompute_buffers=True).eval()
with torch.no_grad():
    predictions = torch.cat([recomputed(batch).argmax(1) for batch in images.split(250)])
print(f"with recomputed BatchNorm statistics: {(predictions == labels).float().mean():.3f}")
