"""The cheap model of the standard benchmark: a perceptron with an eighth of ResNet-8's parameters.

It classifies Fashion-MNIST at 14 x 14 pixels, and computes in NumPy, for many nodes at once.
"""

import numpy as np

from offbeat.workers.data.images import load_images
from offbeat.workers.data.partition import PARTITIONS
from offbeat.workers.tasks.empirical import EmpiricalRisk, cross_entropy
from offbeat.workers.tasks.mlp import MLP
from offbeat.workers.tasks.shards import Shards

SLOW_NODES = 2  # the last ones
RARE_CLASS = 9


class Perceptron(EmpiricalRisk):
    """Sixteen nodes' shards, evaluated on the test set alone.

    Args:
        partition: A partition's name, or "slow-class": equal random shards, except that only the
            slow nodes hold one class.
        workers: The number of nodes.
        seed: Seeds the partition and the batches.
    """

    def __init__(self, partition: str = "iid", workers: int = 16, seed: int = 0):
        (features, classes), test = map(shrink, load_images("fashion-mnist"))
        if partition == "slow-class":
            parts = give_class_to_slow_nodes(classes, workers, np.random.default_rng(seed))
        else:
            parts = PARTITIONS.parse(partition)(classes, workers, seed)
        shards = Shards(features, classes, parts, sampling="passes", seed=seed, test=test)
        super().__init__(shards, MLP([196, 47, 10], "relu"))
        self.splits = {"loss": "test"}

    def evaluate(self, x):
        inputs, classes = self.shards.test
        logits = self.model.logits(x, inputs)
        accuracy = np.mean(logits.argmax(axis=1) == classes)
        weights = np.full(len(classes), 1 / len(classes), logits.dtype)
        loss = cross_entropy(logits[None], classes[None], weights)[0][0]
        return {"loss": float(loss), "test_accuracy": float(accuracy)}


def shrink(images):
    """Return a split's images, halved in size, flat and standardised, and their classes."""
    pixels = images.pixels.reshape(-1, 28, 28).astype(np.uint16)
    rows = pixels[:, ::2] + pixels[:, 1::2]
    sums = (rows[:, :, ::2] + rows[:, :, 1::2]).reshape(-1, 196).astype(np.float32)
    return (sums / (4 * 255) - 0.286) / 0.353, images.labels


def give_class_to_slow_nodes(classes, workers, rng):
    """Return each node's rows."""
    order = rng.permutation(len(classes))
    order = order[np.argsort(classes[order] == RARE_CLASS, kind="stable")]
    rng.shuffle(order[len(order) * (workers - SLOW_NODES) // workers :])
    return np.array_split(order, workers)
