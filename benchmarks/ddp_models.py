"""The task file of ``beside_ddp.py``: two models with random data, since only speed matters."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

SAMPLES = 256
CLASSES = 10
WIDTH = 384

Parts = tuple[nn.Module, nn.Module, TensorDataset]


class SequenceClassifier(nn.Module):
    """Four transformer layers over 16 bytes: 7.2M parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(256, WIDTH)
        options = {"dropout": 0.0, "batch_first": True, "norm_first": True}
        layers = [nn.TransformerEncoderLayer(WIDTH, 6, 4 * WIDTH, **options) for _ in range(4)]
        self.layers = nn.Sequential(*layers)
        self.classifier = nn.Linear(WIDTH, CLASSES)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.classifier(self.layers(self.embedding(tokens)).mean(dim=1))


def _add_labels(model: nn.Module, inputs: torch.Tensor) -> Parts:
    return model, nn.CrossEntropyLoss(), TensorDataset(inputs, torch.randint(CLASSES, (SAMPLES,)))


def mlp() -> Parts:
    """5.8M parameters with a short step for their number, as models on a GPU have."""
    torch.manual_seed(0)
    hidden = [nn.Linear(784, 2048), nn.ReLU(), nn.Linear(2048, 2048), nn.ReLU()]
    return _add_labels(nn.Sequential(*hidden, nn.Linear(2048, CLASSES)), torch.randn(SAMPLES, 784))


def transformer() -> Parts:
    """A model whose step is mostly computation."""
    torch.manual_seed(0)
    return _add_labels(SequenceClassifier(), torch.randint(256, (SAMPLES, 16)))
