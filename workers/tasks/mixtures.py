"""Classification of Gaussian mixtures: the toy problem of asynchronous Local-SGD.

It follows google-deepmind/asyncdiloco, the code released with arXiv:2401.09135. Each class is a
mixture of clusters whose centres lie on the unit sphere. The model is a perceptron with one hidden
layer, and the loss is measured on part of the training data.
"""

from typing import Literal

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.registry import NonNegative, PositiveInt, Seed
from offbeat.workers.data.partition import PARTITIONS
from offbeat.workers.tasks.contract import TASKS
from offbeat.workers.tasks.empirical import EmpiricalRisk, cross_entropy
from offbeat.workers.tasks.mlp import MLP
from offbeat.workers.tasks.shards import Sampling, Shards

EVALUATED = 2048  # samples at a time


class Perceptron(MLP):
    """An ``MLP`` that is initialised like ``torch.nn.Linear``."""

    def initial(self, seed: int) -> NDArray:
        """Return weights and biases drawn from U(-1, 1) / sqrt(fan_in)."""
        draws = rng(seed, "initial")
        sizes = [(i, i * o + o) for i, o in self.shapes]
        return np.concatenate([draws.uniform(-1, 1, size) / np.sqrt(i) for i, size in sizes])


class Mixtures(EmpiricalRisk):
    """An MLP classification task that is evaluated on ``evaluated`` evenly spaced samples."""

    def __init__(self, shards: Shards, model: MLP, evaluated: int) -> None:
        super().__init__(shards, model)
        count = len(shards.labels)
        self._evaluated_rows = np.linspace(0, count - 1, min(evaluated, count)).astype(int)

    def evaluate(self, x: NDArray) -> dict[str, float]:
        """Return the loss and the accuracy on the evaluation samples."""
        model = self.model
        total = 0.0
        correct = 0
        assert isinstance(model, MLP)
        for rows in np.array_split(
            self._evaluated_rows, -(-len(self._evaluated_rows) // EVALUATED)
        ):
            a = self.shards.features[rows]
            y = self.shards.labels[rows]
            logits = model.logits(x, a)
            correct += int((logits.argmax(axis=1) == y).sum())
            weights = np.full(len(rows), 1.0 / len(self._evaluated_rows))
            total += float(cross_entropy(logits[None].astype(float), y[None], weights)[0][0])
        return {"loss": total, "accuracy": correct / len(self._evaluated_rows)}


@TASKS.register("mixtures")
def mixtures(
    hidden: PositiveInt = 128,
    *,
    workers: PositiveInt = 4,
    samples: PositiveInt = 4096,
    features: PositiveInt = 512,
    classes: PositiveInt = 4,
    clusters: PositiveInt = 1,
    noise: NonNegative = 0.5,
    batch: PositiveInt = 32,
    partition: str = "iid",
    sampling: Sampling = "passes",
    evaluated: PositiveInt = 10_000,
    dtype: Literal["float32", "float64"] = "float32",
    seed: Seed = 0,
) -> Mixtures:
    """A perceptron that classifies Gaussian mixtures: the toy problem of asyncdiloco.

    The defaults give its small problem. ``samples=128000, clusters=8, hidden=65000`` give its
    large one.

    Args:
        hidden: Width of the hidden layer.
        workers: Number of workers.
        samples: Total number of samples, divided equally among the clusters.
        features: Dimension of the data.
        classes: Number of classes.
        clusters: Number of clusters per class.
        noise: Standard deviation of each coordinate around its cluster's centre.
        batch: Number of samples per gradient.
        partition: How the data is divided among workers; see ``offbeat list partitions``.
        sampling: Sample with "replacement", or in reshuffled "passes".
        evaluated: Number of training samples on which the loss is measured.
        dtype: Precision of the model and the data.
        seed: Seeds the data, the partition and the sampling.
    """
    count = classes * clusters
    if classes < 2:
        raise ConfigError(f"mixtures: needs two classes or more, not {classes}")
    if samples < count:
        raise ConfigError(
            f"mixtures: {samples} samples cannot fill {classes} x {clusters} clusters"
        )
    draws = rng(seed, "mixtures")
    centres = draws.standard_normal((count, features))
    centres /= np.linalg.norm(centres, axis=1, keepdims=True)
    cluster = np.repeat(np.arange(count), samples // count)
    data = draws.standard_normal((len(cluster), features), np.float32).astype(dtype)
    data *= noise
    data += centres.astype(dtype)[cluster]
    labels = cluster // clusters
    parts = PARTITIONS.parse(partition)(labels, workers, seed)
    shards = Shards(data, labels, parts, batch=batch, sampling=sampling, seed=seed, classes=classes)
    return Mixtures(shards, Perceptron([features, hidden, classes]), evaluated)
