"""A multilayer perceptron in NumPy, which computes the gradients of k models at once."""

from collections.abc import Iterator
from itertools import accumulate, pairwise
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from offbeat.core.randomness import rng
from offbeat.core.registry import Fraction, NonNegative, PositiveInt, Seed
from offbeat.workers.data.datasets import Data
from offbeat.workers.data.partition import PartitionLike
from offbeat.workers.tasks.contract import TASKS
from offbeat.workers.tasks.empirical import EmpiricalRisk, cross_entropy
from offbeat.workers.tasks.shards import BatchSize, DType, Mean, Sampling, Shards

Layers = list[tuple[NDArray, NDArray]]  # weights [k, in, out], biases [k, 1, out]


class MLP:
    """Fully connected layers with biases, ReLU or tanh activations and a cross-entropy loss.

    The flat parameters hold each layer's weights ``[in, out]`` followed by its bias ``[out]``.

    Args:
        sizes: The number of features, the hidden widths and the number of classes.
        activation: "relu" or "tanh".
    """

    labelled = True

    def __init__(self, sizes: list[int], activation: str = "relu") -> None:
        self.shapes = list(pairwise(sizes))
        self.relu = activation == "relu"
        self.tensors = [size for i, o in self.shapes for size in (i * o, o)]
        layers = range(len(self.shapes))
        self.tensor_names = [f"{index}.{kind}" for index in layers for kind in ("weight", "bias")]
        self.dim = sum(self.tensors)
        firsts = accumulate(self.tensors[:-1], initial=0)
        self.matrices = [
            (index, *shape) for index, shape in zip([*firsts][::2], self.shapes, strict=True)
        ]

    def initial(self, seed: int) -> NDArray:
        """Return weights from N(0, 2/in) for ReLU (He et al. 2015) or N(0, 1/in); zero biases."""
        gain = 2.0 if self.relu else 1.0
        draws = rng(seed, "initial")
        pieces = []
        for i, o in self.shapes:
            pieces += [draws.standard_normal(i * o) * np.sqrt(gain / i), np.zeros(o)]
        return np.concatenate(pieces)

    def layers(self, x: NDArray) -> Layers:
        """Return each layer's weights ``[k, in, out]`` and bias ``[k, 1, out]`` as views of x."""
        layers = []
        offset = 0
        for i, o in self.shapes:
            weights = x[:, offset : offset + i * o].reshape(-1, i, o)
            offset += i * o
            layers.append((weights, x[:, offset : offset + o].reshape(-1, 1, o)))
            offset += o
        return layers

    def active(self, z: NDArray, out: NDArray | None = None) -> NDArray:
        """Apply the activation function to ``z``."""
        return np.maximum(z, 0, out=out) if self.relu else np.tanh(z, out=out)

    def rising(self, h: NDArray) -> NDArray:
        """Return the activation's derivative, given its output ``h``."""
        return (h > 0) if self.relu else (1 - h * h)

    def forward(self, layers: Layers, a: NDArray) -> list[NDArray]:
        """Return the input of each layer, followed by the logits."""
        values = [a]
        for depth, (weights, bias) in enumerate(layers):
            z = np.matmul(values[-1], weights)
            z += bias
            if depth < len(layers) - 1:
                z = self.active(z, z)
            values.append(z)
        return values

    def inputs(self, features: NDArray, labels: NDArray) -> NDArray:
        return features

    def gradient(
        self, x: NDArray, a: NDArray, y: NDArray | None, c: NDArray
    ) -> tuple[NDArray, NDArray]:
        layers = self.layers(x)
        *values, logits = self.forward(layers, a)
        losses, delta = cross_entropy(logits, y, c)
        return losses, self.backward(x, layers, values, delta)

    def backward(
        self,
        x: NDArray,
        layers: Layers,
        values: list[NDArray],
        delta: NDArray,
        more: NDArray | None = None,
    ) -> NDArray:
        """Backpropagate, and return the parameter gradients ``[k, d]``.

        Args:
            x: The models ``[k, d]``.
            layers: Their views, from ``layers``.
            values: The input of each layer, from ``forward``.
            delta: The gradient with respect to the logits.
            more: An extra gradient with respect to the last layer's input.
        """
        gradient = np.empty(x.shape, x.dtype)
        gradient_layers = self.layers(gradient)
        deltas = self._iter_deltas(layers, values, delta, more)
        for h, (weights, bias), layer_delta in zip(
            values[::-1], gradient_layers[::-1], deltas, strict=False
        ):
            np.matmul(h.transpose(0, 2, 1), layer_delta, out=weights)
            layer_delta.sum(axis=1, keepdims=True, out=bias)
        return gradient

    def _iter_deltas(
        self, layers: Layers, values: list[NDArray], delta: NDArray, more: NDArray | None = None
    ) -> Iterator[NDArray]:
        """Yield the gradients of each layer's output, last layer first, and then of the inputs."""
        for h, (weights, _) in zip(values[::-1], layers[::-1], strict=True):
            yield delta
            delta = np.matmul(delta, weights.transpose(0, 2, 1))
            if more is not None:
                delta = delta + more
                more = None
            if h is not values[0]:
                delta *= self.rising(h)
        yield delta

    def slope(self, x: NDArray, a: NDArray, y: NDArray | None) -> NDArray:
        """Return each sample's gradient with respect to its input, ``[k, B, f]``."""
        layers = self.layers(x)
        *values, logits = self.forward(layers, a)
        delta = cross_entropy(logits, y, np.ones(a.shape[1], x.dtype))[1]
        return [*self._iter_deltas(layers, values, delta)][-1]

    def logits(self, x: NDArray, a: NDArray) -> NDArray:
        """Return the logits ``[N, C]`` of the model ``x [d]`` on the inputs ``a [N, f]``."""
        return self.forward(self.layers(x[None]), a[None])[-1][0]

    def hits(self, x: NDArray, a: NDArray, y: NDArray) -> NDArray:
        return self.logits(x, a).argmax(axis=1) == y


@TASKS.register("mlp")
def mlp(
    data: Data = "digits",
    *,
    target: str | None = None,
    workers: PositiveInt = 10,
    hidden: list[PositiveInt] = [64],  # noqa: B006 - never changed
    activation: Literal["relu", "tanh"] = "relu",
    partition: PartitionLike = "iid",
    mean: Mean = "workers",
    batch: BatchSize = 32,
    sampling: Sampling = "replacement",
    l2: NonNegative = 0.0,
    nonconvex: NonNegative = 0.0,
    holdout: Fraction = 0.0,
    dtype: DType = "float32",
    seed: Seed = 0,
) -> EmpiricalRisk:
    """A multilayer perceptron with cross-entropy loss.

    Args:
        data: A bundled data set, a Hugging Face data set or a file; see ``offbeat list data``.
        target: The table column that holds the labels.
        workers: Number of workers.
        hidden: Widths of the hidden layers.
        activation: The activation function between layers.
        partition: How the data is divided among workers; see ``offbeat list partitions``.
        mean: Weight all "workers" equally in the objective, or all "samples".
        batch: Number of samples per gradient, or "full".
        sampling: Sample with "replacement", or in "passes" over each worker's reshuffled data.
        l2: Weight of the regulariser sum x_j^2.
        nonconvex: Weight of the regulariser sum x_j^2 / (1 + x_j^2).
        holdout: Fraction of the data that is held out to measure accuracy.
        dtype: Precision of the model and the data.
        seed: Seeds the partition and the sampling.
    """
    shards = Shards.read(
        data,
        workers,
        partition=partition,
        mean=mean,
        batch=batch,
        sampling=sampling,
        holdout=holdout,
        dtype=dtype,
        seed=seed,
        target=target,
    )
    model = MLP([shards.width, *hidden, shards.classes], activation)
    return EmpiricalRisk(shards, model, l2=l2, nonconvex=nonconvex)
