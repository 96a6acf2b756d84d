"""A multilayer perceptron in closed form, k copies at once."""

from collections.abc import Iterator
from itertools import accumulate, pairwise
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from offbeat.core.randomness import rng
from offbeat.core.registry import Count, Fraction, NonNegative, Seed
from offbeat.workers.data.datasets import Data
from offbeat.workers.tasks.contract import TASKS
from offbeat.workers.tasks.empirical import EmpiricalRisk, cross_entropy
from offbeat.workers.tasks.shards import BatchSize, DType, Mean, Sampling, Shards

__all__ = ["MLP", "mlp"]

Layers = list[tuple[NDArray, NDArray]]  # weights [k, in, out], biases [k, 1, out]


class MLP:
    """Fully connected layers with bias, ReLU or tanh between them, cross-entropy on top.

    Parameters are, layer by layer, the weights ``[in, out]`` and the bias ``[out]``.

    Args:
        sizes: features, hidden widths, classes.
        activation: "relu" or "tanh".
    """

    labelled = True

    def __init__(self, sizes: list[int], activation: str = "relu") -> None:
        self.shapes = list(pairwise(sizes))
        self.relu = activation == "relu"
        self.tensors = [size for i, o in self.shapes for size in (i * o, o)]
        layers = range(len(self.shapes))
        self.tensor_names = [f"{at}.{what}" for at in layers for what in ("weight", "bias")]
        self.dim = sum(self.tensors)
        firsts = accumulate(self.tensors[:-1], initial=0)
        self.matrices = [
            (at, *shape) for at, shape in zip([*firsts][::2], self.shapes, strict=True)
        ]

    def initial(self, seed: int) -> NDArray:
        """Weights from N(0, 2/in) (ReLU; He et al. 2015) or N(0, 1/in) (tanh), biases zero."""
        gain = 2.0 if self.relu else 1.0
        draws = rng(seed, "initial")
        pieces = []
        for i, o in self.shapes:
            pieces += [draws.standard_normal(i * o) * np.sqrt(gain / i), np.zeros(o)]
        return np.concatenate(pieces)

    def layers(self, x: NDArray) -> Layers:
        """Views ``(weights [k, in, out], bias [k, 1, out])`` into rows ``x [k, d]``."""
        layers = []
        at = 0
        for i, o in self.shapes:
            weights = x[:, at : at + i * o].reshape(-1, i, o)
            at += i * o
            layers.append((weights, x[:, at : at + o].reshape(-1, 1, o)))
            at += o
        return layers

    def active(self, z: NDArray, out: NDArray | None = None) -> NDArray:
        """The activation."""
        return np.maximum(z, 0, out=out) if self.relu else np.tanh(z, out=out)

    def rising(self, h: NDArray) -> NDArray:
        """The activation's slope, where it answered ``h``."""
        return (h > 0) if self.relu else (1 - h * h)

    def forward(self, layers: Layers, a: NDArray) -> list[NDArray]:
        """The input of each layer, and the logits last."""
        values = [a]
        for depth, (weights, bias) in enumerate(layers):
            z = np.matmul(values[-1], weights)
            z += bias
            if depth < len(layers) - 1:
                z = self.active(z, z)
            values.append(z)
        return values

    def inputs(self, features: NDArray, labels: NDArray) -> NDArray:
        """The features."""
        return features

    def gradient(
        self, x: NDArray, a: NDArray, y: NDArray | None, c: NDArray
    ) -> tuple[NDArray, NDArray]:
        layers = self.layers(x)
        *values, logits = self.forward(layers, a)
        losses, delta = cross_entropy(logits, y, c)
        return losses, self.backward(x, layers, values, delta)

    def backward(
        self, x: NDArray, layers: Layers, values: list[NDArray], delta: NDArray, more: Any = None
    ) -> NDArray:
        """Gradients ``[k, d]``, of one in the logits, and one more in the last layer's input."""
        gradient = np.empty(x.shape, x.dtype)
        into = self.layers(gradient)
        deltas = self._back(layers, values, delta, more)
        for h, (weights, bias), mine in zip(values[::-1], into[::-1], deltas, strict=False):
            np.matmul(h.transpose(0, 2, 1), mine, out=weights)
            mine.sum(axis=1, keepdims=True, out=bias)
        return gradient

    def _back(
        self, layers: Layers, values: list[NDArray], delta: NDArray, more: Any = None
    ) -> Iterator[NDArray]:
        """Gradients in what each layer answers, from the last on, and behind them in the inputs."""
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
        """See ``wasserstein``."""
        layers = self.layers(x)
        *values, logits = self.forward(layers, a)
        delta = cross_entropy(logits, y, np.ones(a.shape[1], x.dtype))[1]
        return [*self._back(layers, values, delta)][-1]

    def logits(self, x: NDArray, a: NDArray) -> NDArray:
        """``[N, C]`` of inputs ``a [N, f]`` with parameters ``x [d]``."""
        return self.forward(self.layers(x[None]), a[None])[-1][0]

    def hits(self, x: NDArray, a: NDArray, y: NDArray) -> NDArray:
        return self.logits(x, a).argmax(axis=1) == y


@TASKS.register("mlp")
def mlp(
    data: Data = "digits",
    *,
    target: str | None = None,
    workers: Count = 10,
    hidden: list[Count] = [64],  # noqa: B006 - never changed
    activation: Literal["relu", "tanh"] = "relu",
    partition: str = "iid",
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
        hidden: widths of the hidden layers.
        activation: between layers.

    The other arguments are those of ``logistic``.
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
