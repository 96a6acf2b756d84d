"""Logistic regression, binary and multinomial."""

import numpy as np
from numpy.typing import NDArray
from scipy.special import expit, softmax

from offbeat.core.registry import Count, Finite, Fraction, NonNegative, Seed
from offbeat.workers.data.datasets import Data
from offbeat.workers.tasks.contract import TASKS
from offbeat.workers.tasks.empirical import EmpiricalRisk, cross_entropy
from offbeat.workers.tasks.shards import BatchSize, DType, Features, Inputs, Mean, Sampling, Shards

__all__ = ["Binary", "Multinomial", "logistic"]

LARGE = 1e30  # margins whose squares sum to less have finite losses


class Binary:
    """log(1 + exp(-y <a, x>)), labels 0/1 read as y = -1/+1; d = features.

    Its inputs are -y a, which is all that loss and gradient ask for.
    """

    labelled = False
    bend = 0.25
    """The largest curvature of a sample's loss in <a, x>."""

    def __init__(self, features: int, start: float = 0.0) -> None:
        self.dim = features
        self.start = start

    def initial(self, seed: int) -> NDArray:
        """``start`` in every coordinate."""
        return np.full(self.dim, self.start)

    def inputs(self, features: Features, labels: NDArray) -> Features:
        """-y a."""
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
        """What ``gradient`` answers, and ``hits [k, B]``, which cost no look at the data more."""
        u = np.matvec(a, x)  # minus the margin
        losses = np.vecdot(np.logaddexp(self._zero, u), c)
        hits = u < 0
        return losses, self._slopes(u, a, c), hits

    def slopes(self, x: NDArray, a: Inputs, c: NDArray) -> NDArray | None:
        """Gradients alone, in half the time; None where a loss may not be finite."""
        u = np.matvec(a, x)
        return self._slopes(u, a, c) if np.vdot(u, u) < LARGE else None

    def _slopes(self, u: NDArray, a: Inputs, c: NDArray) -> NDArray:
        p = expit(u, out=u)
        p *= c
        gradients: NDArray = np.vecmat(p, a)
        return gradients

    def hessian(self, x: NDArray, v: NDArray, a: Inputs, c: NDArray) -> NDArray:
        """``[k, d]``: sum_b c_b p_b (1 - p_b) a_b <a_b, v>."""
        p = expit(np.matvec(a, x))
        return np.vecmat(c * p * (1 - p) * np.matvec(a, v), a)

    def slope(self, x: NDArray, a: NDArray, y: NDArray | None) -> NDArray:
        """See ``wasserstein``."""
        return expit(np.matvec(a, x))[:, :, None] * x[:, None]

    def hits(self, x: NDArray, a: Features, y: NDArray) -> NDArray:
        """See ``Model``; a sample on the boundary is missed."""
        return a @ x < 0


class Multinomial:
    """Softmax regression; parameters ``[features, classes]``, flat."""

    labelled = True
    bend = 0.5
    """The largest curvature of a sample's loss in its logits."""

    def __init__(self, features: int, classes: int, start: float = 0.0) -> None:
        self.shape = features, classes
        self.dim = features * classes
        self.start = start

    def initial(self, seed: int) -> NDArray:
        """``start`` in every coordinate."""
        return np.full(self.dim, self.start)

    def inputs(self, features: Features, labels: NDArray) -> Features:
        """The features."""
        return features

    def gradient(
        self, x: NDArray, a: Inputs, y: NDArray | None, c: NDArray
    ) -> tuple[NDArray, NDArray]:
        return self._back(np.matmul(a, x.reshape(-1, *self.shape)), a, y, c)

    def judged(
        self, x: NDArray, a: Inputs, y: NDArray | None, c: NDArray
    ) -> tuple[NDArray, NDArray, NDArray]:
        logits = np.matmul(a, x.reshape(-1, *self.shape))
        hits = np.empty(logits.shape[:2], bool)
        return *self._back(logits, a, y, c, hits), hits

    def _back(
        self, logits: NDArray, a: Inputs, y: NDArray | None, c: NDArray, hits: NDArray | None = None
    ) -> tuple[NDArray, NDArray]:
        losses, residual = cross_entropy(logits, y, c, hits)
        return losses, np.matmul(a.transpose(0, 2, 1), residual).reshape(len(logits), -1)

    def hessian(self, x: NDArray, v: NDArray, a: Inputs, c: NDArray) -> NDArray:
        """``[k, d]``: sum_b c_b a_b ((diag p_b - p_b p_b') V' a_b)'."""
        p = softmax(np.matmul(a, x.reshape(-1, *self.shape)), axis=2)
        moved = np.matmul(a, v.reshape(-1, *self.shape))
        moved = c[:, None] * p * (moved - (p * moved).sum(axis=2, keepdims=True))
        return np.matmul(a.transpose(0, 2, 1), moved).reshape(x.shape)

    def slope(self, x: NDArray, a: NDArray, y: NDArray | None) -> NDArray:
        """See ``wasserstein``."""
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
    workers: Count = 10,
    partition: str = "iid",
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
        data: a bundled data set, one of the Hugging Face hub, or a file; see ``offbeat list
            data``.  Large sparse files stay sparse.
        target: the column of a table that holds the labels.
        workers: n.
        partition: iid, contiguous, sorted, classes(c), dirichlet(alpha), quantity(alpha),
            clusters or column(name); see ``offbeat list partitions``.
        mean: f is the mean over "workers", whatever they have, or over all "samples".
        batch: samples a gradient, or "full".
        sampling: "replacement", or "passes" (each worker's share reshuffled at each pass).
        l2, nonconvex: r(x) = l2 sum x_j^2 + nonconvex sum x_j^2 / (1 + x_j^2).
        intercept: append a constant feature 1.
        start: the value of every coordinate of x_0.
        holdout: fraction held out, on which accuracy is measured.
        dtype: precision of model and data.
        seed: of division and sampling.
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
