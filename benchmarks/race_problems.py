"""The problems of the races. They are tiny, so that eight ranks fit on two cores."""

import math
import shutil
import subprocess
from collections.abc import Callable
from functools import cache, partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, cross_entropy, layer_norm, scaled_dot_product_attention
from torch.utils.data import TensorDataset

import offbeat
from offbeat.workers.data.images import load_images
from offbeat.workers.data.partition import PARTITIONS

CHARACTERS = 96  # printable ASCII
CONTEXT = 32
SHORT_CONTEXT = 16
WIDTH = 32
HEADS = 2
BLOCK = 4096  # characters that are held out together
HELD_OUT_EVERY = 50  # blocks


def attend(projected: Tensor) -> Tensor:
    """Return causal self-attention, given each position's query, key and value side by side."""
    query, key, value = projected.unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
    attended = scaled_dot_product_attention(query, key, value, is_causal=True)
    return attended.transpose(1, 2).flatten(2)


def draw_matrix(rows: int, columns: int, std: float) -> nn.Parameter:
    return nn.Parameter(std * torch.randn(rows, columns))


class Block(nn.Module):
    """A causal pre-norm block without biases or gains, which would cost processor time."""

    def __init__(self) -> None:
        super().__init__()
        std = WIDTH**-0.5
        self.project_in = draw_matrix(WIDTH, 3 * WIDTH, std)
        self.project_out = draw_matrix(WIDTH, WIDTH, std / 2)
        self.expand = draw_matrix(WIDTH, 4 * WIDTH, std)
        self.contract = draw_matrix(4 * WIDTH, WIDTH, std / 4)

    def forward(self, x: Tensor) -> Tensor:
        x = x + attend(layer_norm(x, [WIDTH]) @ self.project_in) @ self.project_out
        return x + torch.relu(layer_norm(x, [WIDTH]) @ self.expand) @ self.contract


class Transformer(nn.Module):
    """Two blocks that predict the next character."""

    def __init__(self) -> None:
        super().__init__()
        self.characters = draw_matrix(CHARACTERS, WIDTH, 0.3)
        self.positions = draw_matrix(CONTEXT, WIDTH, 0.3)
        self.blocks = nn.Sequential(Block(), Block())
        self.head = draw_matrix(WIDTH, CHARACTERS, 0.02)

    def forward(self, text: Tensor) -> Tensor:
        x = self.blocks(self.characters[text] + self.positions)
        return layer_norm(x, [WIDTH]) @ self.head


class OneBlockTransformer(nn.Module):
    """One causal pre-norm block that predicts the next character."""

    def __init__(self) -> None:
        super().__init__()
        self.positions = nn.Parameter(torch.randn(SHORT_CONTEXT, WIDTH))
        self.embed = nn.Embedding(CHARACTERS, WIDTH)
        self.project_in = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH))
        self.project_out = nn.Linear(WIDTH, WIDTH)
        self.mlp = nn.Sequential(
            nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.ReLU(), nn.Linear(4 * WIDTH, WIDTH)
        )
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, CHARACTERS))

    def forward(self, text: Tensor) -> Tensor:
        x = self.embed(text) + self.positions
        x = x + self.project_out(attend(self.project_in(x)))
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
def load_text(context: int = CONTEXT) -> tuple[TensorDataset, TensorDataset]:
    """Return training and held-out windows of the King James Bible."""
    if shutil.which("bible") is None:
        raise SystemExit("The race needs the program `bible`. Install the package bible-kjv.")
    words = subprocess.check_output(["bible", "-l80", "gen1:1-rev22:21"]).split()
    text = torch.frombuffer(bytearray(b" ".join(words)), dtype=torch.uint8).long() - ord(" ")
    blocks = text.unfold(0, BLOCK, BLOCK).unfold(1, context + 1, context)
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


def scale_rate(step: float, steps: int, warmup_share: float) -> float:
    """Return the learning rate's factor in a run of ``steps``: a linear warm-up, then a cosine."""
    warmup = math.ceil(warmup_share * steps)
    if step < warmup:
        return (step + 1) / warmup
    return (1 + math.cos(math.pi * min(1, (step - warmup) / (steps - warmup)))) / 2


class Problem(NamedTuple):
    """A model with its data and optimiser. The search for a learning rate starts at ``lr``.

    Each of the last ``own_classes`` workers has a class to itself, and the others share the rest.
    """

    architecture: Callable[[], nn.Module]
    load_data: Callable[[], tuple[TensorDataset, TensorDataset]]
    batch: int
    optimizer: str
    options: dict[str, Any]
    lr: float
    partition: str = "iid"
    warmup_share: float = 0.05
    own_classes: int = 0

    def count_bytes(self) -> int:
        return sum(parameter.nbytes for parameter in self.architecture().parameters())

    def draw_own_classes(self, seed: int) -> Tensor:
        classes = self.load_data()[0].tensors[1].unique()
        return classes[np.random.default_rng(seed).permutation(len(classes))[: self.own_classes]]

    def divide_rows(self, workers: int, seed: int) -> list[Tensor]:
        """Return the rows of the training set that each worker has."""
        targets = self.load_data()[0].tensors[1]
        labels = targets.view(len(targets), -1)[:, 0].numpy()
        own = self.draw_own_classes(seed).numpy()
        rest = np.flatnonzero(~np.isin(labels, own))
        shared = PARTITIONS.parse(self.partition)(labels[rest], workers - len(own), seed)
        parts = [rest[rows] for rows in shared] + [np.flatnonzero(labels == one) for one in own]
        return list(map(torch.tensor, parts))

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

    @torch.no_grad()
    def evaluate_model(self, model: nn.Module) -> tuple[float, float]:
        """Return the held-out loss, which is infinite after divergence, and the accuracy."""
        inputs, targets = self.load_data()[1].tensors
        model.eval()
        outputs = torch.cat([model(chunk) for chunk in inputs.split(200)])
        loss = float(compute_loss(outputs, targets))
        accuracy = float((outputs.argmax(-1) == targets).float().mean())
        return loss if math.isfinite(loss) else math.inf, accuracy

    @torch.no_grad()
    def evaluate_own_classes(self, model: nn.Module, seed: int) -> float | None:
        """Return the held-out accuracy on the classes that single workers have, if any."""
        if not self.own_classes:
            return None
        inputs, targets = self.load_data()[1].tensors
        is_own = torch.isin(targets, self.draw_own_classes(seed))
        return float((model.eval()(inputs[is_own]).argmax(-1) == targets[is_own]).float().mean())


ADAMW = {"betas": (0.9, 0.99)}
PROBLEMS = {  # the problems of the quick race and of ``preset_loss.py``
    "transformer": Problem(
        OneBlockTransformer, partial(load_text, SHORT_CONTEXT), 16, "AdamW", ADAMW, 0.04
    ),
    "cnn": Problem(build_cnn, load_fashion, 32, "SGD", {"momentum": 0.9}, 0.2),
    "non-IID": Problem(
        build_perceptron, load_small_fashion, 32, "AdamW", ADAMW, 0.02, "dirichlet-equal(0.1)"
    ),
}
LONG: dict[str, Any] = {"warmup_share": 0.03}
PROBLEMS |= {
    "long transformer": Problem(Transformer, load_text, 4, "AdamW", ADAMW, 0.01, **LONG),
    "long own classes": PROBLEMS["non-IID"]._replace(partition="iid", own_classes=2, **LONG),
}
