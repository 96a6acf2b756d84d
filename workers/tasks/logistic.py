"""Logistic regression, binary and multinomial."""

import numpy as np
from numpy.typing import NDArray
from scipy.special import expit, softmax

from offbeat.core.registry import Finite, Fraction, NonNegative, PositiveInt, Seed
from offbeat.workers.data.datasets import Data
from offbeat.workers.data.partition import PartitionLike
from offbeat.workers.tasks.contract import TASKS
from offbeat.workers.tasks.empirical import EmpiricalRisk, cross_entropy
from offbeat.workers.tasks.shards import BatchSize, DType, Features, Inputs, Mean, Sampling, Shards

LARGE = 1e30  # if the squared margins sum to less, all losses are finite


class Binary:
    """Binary logistic regression: log(1 + exp(-y <a, x>)), with labels 0/1 read as y = -1/+1.

    It works on the preprocessed inputs -y a, so it needs no labels.

    Args:
        features: Number of features, which is also the number of parameters.
        start: The initial value of every parameter.
    """

    labelled = False
    bend = 0.25
    """The largest curvature of a sample's loss in <a, x>."""

    def __init__(self, features: int, start: float = 0.0) -> None:
        self.dim = features
        self.start = start

    def initial(self, seed: int) -> NDArray:
        return np.full(self.dim, self.start)

    def inputs(self, features: Features, labels: NDArray) -> Features:
        """Return -y a, computed in place."""
        self._zero = np.zeros((), features.dtype)
        sign = (1 - 2 * labels).astype(features.dtype)
        if isinstance(features, np.ndarray):
            features *= sign[:, None]
        else:
            features.data *= np.repeat(sign, np.diff(features.indptr))
        return features

    def gradient(
        self, x: NDArray, a: Inputs, y: NDArray | None, c: NDArray
    ) -> tuple[NDArray, NDArray]:
        return self.judged(x, a, y, c)[:2]

    def judged(
        self, x: NDArray, a: Inputs, y: NDArray | None, c: NDArray
    ) -> tuple[NDArray, NDArray, NDArray]:
        """Return the losses, the gradients and the correct predictions ``[k, B]`` in one pass."""
        u = np.matvec(a, x)  # minus the margin
        losses = np.vecdot(np.logaddexp(self._zero, u), c)
        hits = u < 0
        return losses, self._compute_gradients(u, a, c), hits

    def slopes(self, x: NDArray, a: Inputs, c: NDArray) -> NDArray | None:
        """Return only the gradients, in half the time; None if a loss might not be finite."""
        u = np.matvec(a, x)
        return self._compute_gradients(u, a, c) if np.vdot(u, u) < LARGE else None

    def _compute_gradients(self, u: NDArray, a: Inputs, c: NDArray) -> NDArray:
        p = expit(u, out=u)
        p *= c
        gradients: NDArray = np.vecmat(p, a)
        return gradients

    def hessian(self, x: NDArray, v: NDArray, a: Inputs, c: NDArray) -> NDArray:
        """Return the Hessian-vector products ``[k, d]``: sum_b c_b p_b (1 - p_b) a_b <a_b, v>."""
        p = expit(np.matvec(a, x))
        return np.vecmat(c * p * (1 - p) * np.matvec(a, v), a)

    def slope(self, x: NDArray, a: NDArray, y: NDArray | None) -> NDArray:
        """Return each sample's gradient with respect to its input, ``[k, B, f]``."""
        return expit(np.matvec(a, x))[:, :, None] * x[:, None]

    def hits(self, x: NDArray, a: Features, y: NDArray) -> NDArray:
        """Return which samples are classified correctly. One on the boundary counts as wrong."""
        return a @ x < 0


class Multinomial:
    """Softmax regression. The parameters are a flattened matrix ``[features, classes]``."""

    labelled = True
    bend = 0.5
    """The largest curvature of a sample's loss in its logits."""

    def __init__(self, features: int, classes: int, start: float = 0.0) -> None:
        self.shape = features, classes
        self.dim = features * classes
        self.start = start

    def initial(self, seed: int) -> NDArray:
        return np.full(self.dim, self.start)

    def inputs(self, features: Features, labels: NDArray) -> Features:
        return features

    def gradient(
        self, x: NDArray, a: Inputs, y: NDArray | None, c: NDArray
    ) -> tuple[NDArray, NDArray]:
        return self._backpropagate(np.matmul(a, x.reshape(-1, *self.shape)), a, y, c)

    def judged(
        self, x: NDArray, a: Inputs, y: NDArray | None, c: NDArray
    ) -> tuple[NDArray, NDArray, NDArray]:
        logits = np.matmul(a, x.reshape(-1, *self.shape))
        hits = np.empty(logits.shape[:2], bool)
        return *self._backpropagate(logits, a, y, c, hits), hits

    def _backpropagate(
        self, logits: NDArray, a: Inputs, y: NDArray | None, c: NDArray, hits: NDArray | None = None
    ) -> tuple[NDArray, NDArray]:
        losses, residual = cross_entropy(logits, y, c, hits)
        return losses, np.matmul(a.transpose(0, 2, 1), residual).reshape(len(logits), -1)

    def hessian(self, x: NDArray, v: NDArray, a: Inputs, c: NDArray) -> NDArray:
        """Return the Hessian-vector products: sum_b c_b a_b ((diag p_b - p_b p_b') V' a_b)'."""
        p = softmax(np.matmul(a, x.reshape(-1, *self.shape)), axis=2)
        direction = np.matmul(a, v.reshape(-1, *self.shape))
        direction = c[:, None] * p * (direction - (p * direction).sum(axis=2, keepdims=True))
        return np.matmul(a.transpose(0, 2, 1), direction).reshape(x.shape)

    def slope(self, x: NDArray, a: NDArray, y: NDArray | None) -> NDArray:
        """Return each sample's gradient with respect to its input, ``[k, B, f]``."""
        w = x.reshape(-1, *self.shape)
        residual = cross_entropy(np.matmul(a, w), y, np.ones(a.shape[1], x.dtype))[1]
        return np.matmul(residual, w.transpose(0, 2, 1))

    def hits(self, x: NDArray, a: Features, y: NDArray) -> NDArray:
        return (a @ x.reshape(self.shape)).argmax(axis=1) == y


@TASKS.register("logistic")
def logistic(
    data: Data = "digits",
    *,
    target: str | None = None,
    workers: PositiveInt = 10,
    partition: PartitionLike = "iid",
    mean: Mean = "workers",
    batch: BatchSize = 32,
    sampling: Sampling = "replacement",
    l2: NonNegative = 0.0,
    nonconvex: NonNegative = 0.0,
    intercept: bool = False,
    start: Finite = 0.0,
    holdout: Fraction = 0.0,
    dtype: DType = "float32",
    seed: Seed = 0,
) -> EmpiricalRisk:
    """Logistic regression: binary for two classes, multinomial for more.

    Args:
        data: A bundled data set, a Hugging Face data set or a file; see ``offbeat list data``.
            Large sparse files stay sparse.
        target: The table column that holds the labels.
        workers: Number of workers.
        partition: iid, contiguous, sorted, classes(c), dirichlet(alpha), quantity(alpha),
            clusters or column(name); see ``offbeat list partitions``.
        mean: Weight all "workers" equally in the objective, or all "samples".
        batch: Number of samples per gradient, or "full".
        sampling: Sample with "replacement", or in "passes" over each worker's reshuffled data.
        l2: Weight of the regulariser sum x_j^2.
        nonconvex: Weight of the regulariser sum x_j^2 / (1 + x_j^2).
        intercept: Append a constant feature of 1.
        start: The initial value of every parameter.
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
        intercept=intercept,
        dtype=dtype,
        seed=seed,
        target=target,
        sparse=True,
    )
    if shards.classes == 2:
        return EmpiricalRisk(shards, Binary(shards.width, start), l2=l2, nonconvex=nonconvex)
    model = Multinomial(shards.width, shards.classes, start)
    return EmpiricalRisk(shards, model, l2=l2, nonconvex=nonconvex)
