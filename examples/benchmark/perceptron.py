"""The image model of the standard benchmark: a perceptron on Fashion-MNIST at 14 x 14 pixels.

It computes in NumPy, for many nodes at once.
"""

import numpy as np

from offbeat.workers.data.images import load_images
from offbeat.workers.data.partition import PARTITIONS
from offbeat.workers.tasks.empirical import EmpiricalRisk, cross_entropy
from offbeat.workers.tasks.mlp import MLP
from offbeat.workers.tasks.shards import Shards


class Perceptron(EmpiricalRisk):
    """The nodes' shards, evaluated on the test set alone.

    Args:
        partition: How the classes are divided among the nodes.
        workers: The number of nodes.
        seed: Seeds the partition and the batches.
    """

    def __init__(self, partition: str = "dirichlet-equal(0.1)", workers: int = 8, seed: int = 0):
        (features, classes), test = map(shrink, load_images("fashion-mnist"))
        parts = PARTITIONS.parse(partition)(classes, workers, seed)
        shards = Shards(features, classes, parts, sampling="passes", seed=seed, test=test)
        super().__init__(shards, MLP([196, 47, 10], "relu"))
        self.splits = {"loss": "test"}

    def evaluate(self, x):
        inputs, classes = self.shards.test
        logits = self.model.logits(x, inputs)
        accuracy = np.mean(logits.argmax(axis=1) == classes)
        weights = np.full(len(classes), 1 / len(classes), logits.dtype)
        loss = float(cross_entropy(logits[None], classes[None], weights)[0][0])
        return {"loss": loss, "test_loss": loss, "test_accuracy": float(accuracy)}


def shrink(images):
    """Return a split's images, halved in size, flat and standardised, and their classes."""
    pixels = images.pixels.reshape(-1, 28, 28).astype(np.uint16)
    rows = pixels[:, ::2] + pixels[:, 1::2]
    sums = (rows[:, :, ::2] + rows[:, :, 1::2]).reshape(-1, 196).astype(np.float32)
    return (sums / (4 * 255) - 0.286) / 0.353, images.labels
