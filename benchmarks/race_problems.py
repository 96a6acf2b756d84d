"""The problems of the races. They are tiny, so that eight ranks fit on two cores."""

import math
import shutil
import subprocess
from collections.abc import Callable
from functools import cache
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, cross_entropy, scaled_dot_product_attention
from torch.utils.data import TensorDataset

import offbeat
from offbeat.workers.data.images import load_images
from offbeat.workers.data.partition import PARTITIONS

CHARACTERS = 96  # printable ASCII
CONTEXT = 16
WIDTH = 32
HEADS = 2
BLOCK = 4096  # characters that are held out together
HELD_OUT_EVERY = 50  # blocks
WARMUP_SHARE = 0.05


class Transformer(nn.Module):
    """One causal pre-norm block that predicts the next character."""

    def __init__(self) -> None:
        super().__init__()
        self.positions = nn.Parameter(torch.randn(CONTEXT, WIDTH))
        self.embed = nn.Embedding(CHARACTERS, WIDTH)
        self.project_in = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH))
        self.project_out = nn.Linear(WIDTH, WIDTH)
        self.mlp = nn.Sequential(
            nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.ReLU(), nn.Linear(4 * WIDTH, WIDTH)
        )
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, CHARACTERS))

    def forward(self, text: Tensor) -> Tensor:
        x = self.embed(text) + self.positions
        query, key, value = self.project_in(x).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        attended = scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.project_out(attended.transpose(1, 2).flatten(2))
        return self.head(x + self.mlp(x))


def build_cnn() -> nn.Module:
    """Return two convolutions with BatchNorm, and two linear layers."""
    first = [nn.Conv2d(1, 8, 4, stride=3, bias=False), nn.BatchNorm2d(8), nn.ReLU()]
    second = [nn.Conv2d(8, 16, 3, stride=2, bias=False), nn.BatchNorm2d(16), nn.ReLU()]
    head = [nn.Flatten(), nn.Linear(16 * 4 * 4, 64), nn.ReLU(), nn.Linear(64, 10)]
    return nn.Sequential(*first, *second, *head)


def build_perceptron() -> nn.Module:
    return nn.Sequential(nn.Linear(14 * 14, 96), nn.ReLU(), nn.Linear(96, 10))


@cache
def load_text() -> tuple[TensorDataset, TensorDataset]:
    """Return training and held-out windows of the King James Bible."""
    if shutil.which("bible") is None:
        raise SystemExit("The race needs the program `bible`. Install the package bible-kjv.")
    words = subprocess.check_output(["bible", "-l80", "gen1:1-rev22:21"]).split()
    text = torch.frombuffer(bytearray(b" ".join(words)), dtype=torch.uint8).long() - ord(" ")
    blocks = text.unfold(0, BLOCK, BLOCK).unfold(1, CONTEXT + 1, CONTEXT)
    is_held_out = torch.arange(len(blocks)) % HELD_OUT_EVERY == 0
    train, held_out = (
        TensorDataset(windows[:, :-1], windows[:, 1:])
        for windows in (blocks[~is_held_out].flatten(0, 1), blocks[is_held_out].flatten(0, 1))
    )
    return train, held_out


@cache
def load_fashion() -> tuple[TensorDataset, TensorDataset]:
    """Return the normalised training and test sets of Fashion-MNIST."""
    train, held_out = (
        TensorDataset(
            (torch.tensor(split.pixels) / 255 - 0.286) / 0.353, torch.tensor(split.labels).long()
        )
        for split in load_images("fashion-mnist")
    )
    return train, held_out


@cache
def load_small_fashion() -> tuple[TensorDataset, TensorDataset]:
    """Return Fashion-MNIST as vectors of 14 x 14 pixels."""
    train, held_out = (
        TensorDataset(avg_pool2d(split.tensors[0], 2).flatten(1), split.tensors[1])
        for split in load_fashion()
    )
    return train, held_out


def compute_loss(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the mean cross-entropy per image or character."""
    return cross_entropy(outputs.flatten(0, -2), targets.flatten())


def scale_rate(step: float, steps: int) -> float:
    """Return the learning rate's factor in a run of ``steps``: a linear warm-up, then a cosine."""
    warmup = math.ceil(WARMUP_SHARE * steps)
    if step < warmup:
        return (step + 1) / warmup
    return (1 + math.cos(math.pi * min(1, (step - warmup) / (steps - warmup)))) / 2


class Problem(NamedTuple):
    """A model with its data and optimiser. The search for a learning rate starts at ``lr``."""

    title: str
    architecture: Callable[[], nn.Module]
    load_data: Callable[[], tuple[TensorDataset, TensorDataset]]
    batch: int
    optimizer: str
    options: dict[str, Any]
    lr: float
    partition: str = "iid"

    def divide_rows(self, workers: int, seed: int) -> list[Tensor]:
        """Return the rows of the training set that each worker has."""
        targets = self.load_data()[0].tensors[1]
        labels = targets.view(len(targets), -1)[:, 0].numpy()
        return list(map(torch.tensor, PARTITIONS.parse(self.partition)(labels, workers, seed)))

    def build_model(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        return self.architecture()

    def build_optimizer(self, parameters: Any, lr: float) -> torch.optim.Optimizer:
        return getattr(torch.optim, self.optimizer)(parameters, lr, fused=True, **self.options)

    def build_task(self, seed: int, workers: int) -> offbeat.TorchTask:
        """Return the problem as the simulator takes it."""
        train, _ = self.load_data()
        model = self.build_model(seed)
        division: dict[str, Any] = {"partition": self.partition, "workers": workers, "seed": seed}
        return offbeat.TorchTask(model, compute_loss, train, batch=self.batch, **division)

    def count_bytes(self) -> int:
        return sum(parameter.nbytes for parameter in self.architecture().parameters())

    @torch.no_grad()
    def evaluate_model(self, model: nn.Module) -> tuple[float, float]:
        """Return the held-out loss, which is infinite after divergence, and the accuracy."""
        inputs, targets = self.load_data()[1].tensors
        model.eval()
        outputs = torch.cat([model(chunk) for chunk in inputs.split(200)])
        loss = float(compute_loss(outputs, targets))
        accuracy = float((outputs.argmax(-1) == targets).float().mean())
        return loss if math.isfinite(loss) else math.inf, accuracy


PROBLEMS = {
    "transformer": Problem(
        "Transformer", Transformer, load_text, 16, "AdamW", {"betas": (0.9, 0.99)}, 0.04
    ),
    "cnn": Problem("CNN", build_cnn, load_fashion, 32, "SGD", {"momentum": 0.9}, 0.2),
    "non-IID": Problem(
        "Perceptron, non-IID",
        build_perceptron,
        load_small_fashion,
        32,
        "AdamW",
        {"betas": (0.9, 0.99)},
        0.02,
        "dirichlet-equal(0.1)",
    ),
}
IID_PROBLEMS = ("transformer", "cnn")
