"""Empirical risk: a model's mean loss over data that the workers share out, and a regulariser."""

import copy
import math
from functools import reduce
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.workers.data.partition import held
from offbeat.workers.tasks import newton
from offbeat.workers.tasks.contract import HELD_OUT, TRAIN, Task
from offbeat.workers.tasks.isolation import is_builtin
from offbeat.workers.tasks.shards import Features, Inputs, Shards, scaled, stretch

__all__ = ["EmpiricalRisk", "Model", "cross_entropy"]


class Model(Protocol):
    """A differentiable predictor over flat parameters, k copies at once."""

    dim: int

    def initial(self, seed: int) -> NDArray:
        """The starting parameters ``[d]``."""
        ...

    labelled: bool
    """Whether it wants labels beside the inputs."""

    def inputs(self, features: Features, labels: NDArray) -> Features:
        """What it wants to be given in place of the features ``[N, f]``, which it may change."""
        ...

    def gradient(
        self, x: NDArray, a: Inputs, y: NDArray | None, c: NDArray
    ) -> tuple[NDArray, NDArray]:
        """Losses ``[k]`` and gradients ``[k, d]`` of sum_b c_b loss(x_j; a_jb, y_jb).

        ``a [k, B, f]`` are inputs, ``y [k, B]`` classes, ``c [B]`` weights.
        """
        ...

    def hits(self, x: NDArray, a: Features, y: NDArray) -> NDArray:
        """Whether x ``[d]`` classifies each sample rightly, ``[N]``; ``a [N, f]`` are inputs."""
        ...


class EmpiricalRisk(Task):
    """f_i(x) = c_i (mean over worker i's samples of loss(x; a, y) + r(x)); f is their mean.

    c_i is 1, or makes f the mean over all samples; see ``shards.factors``.
    r(x) = l2 sum x_j^2 + nonconvex sum x_j^2 / (1 + x_j^2), the two regularisers of AsGrad's
    released experiments (their l2 has no factor 1/2).

    Args:
        shards: the data and its division; the task's own from here on.
        model: the predictor.
        l2, nonconvex: weights of the regularisers.
    """

    def __init__(
        self, shards: Shards, model: Model, *, l2: float = 0.0, nonconvex: float = 0.0
    ) -> None:
        self.shards = shards
        self.model = model
        self.l2 = l2
        self.nonconvex = nonconvex
        self.workers = shards.workers
        self.dim = model.dim
        self.sizes = shards.draws.sizes
        self.tensors: list[int] = getattr(model, "tensors", [model.dim])
        self.tensor_names = getattr(model, "tensor_names", ())
        self.matrices = getattr(model, "matrices", ())
        shards.prepare(model.inputs, model.labelled)
        self._weights = shards.weights
        c = shards.factors
        self._factors = None if c is None else c.astype(self._weights.dtype)
        self.worker_weights = self._factors
        self.gradients_per_epoch = shards.draws.per_epoch
        self._theirs = not is_builtin(model)  # then it may change what it is given
        self._even: dict[int, NDArray] = {}  # batch size -> [B], all 1/B
        accuracy = TRAIN if shards.test is None else HELD_OUT
        self.splits = {"loss": TRAIN, "grad_norm": TRAIN, "accuracy": accuracy}

    def held(self) -> NDArray[np.int64]:
        """``[n, C]``: how many samples of each class a worker has."""
        return held(self.shards.labels, self.sizes)

    def initial(self, seed: int) -> NDArray:
        """The model's starting point ``[d]``, in the data's precision."""
        return self.model.initial(seed).astype(self.shards.features.dtype)

    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        """Losses ``[k]`` and gradients ``[k, d]``; see ``Task``."""
        if len(x) > self.shards.most:
            pieces = [slice(j, j + self.shards.most) for j in range(0, len(x), self.shards.most)]
            pieces_done = [self.gradient(x[p], worker[p], draw[p]) for p in pieces]
            losses, gradients = (np.concatenate(parts) for parts in zip(*pieces_done, strict=True))
            return losses, gradients
        return self._scaled(
            worker, *self._at(x, *self._private(*self.shards.samples(worker, draw)))
        )

    def slopes(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray | None, NDArray]:
        """See ``Task``."""
        model: Any = self.model
        if self._theirs or not hasattr(model, "slopes") or self.l2 or self.nonconvex:
            return self.gradient(x, worker, draw)
        parts = []
        most = self.shards.most
        for j in range(0, len(x), most):
            a, _ = self.shards.samples(worker[j : j + most], draw[j : j + most])
            parts.append(model.slopes(x[j : j + most], a, self._mean(a.shape[1])))
            if parts[-1] is None:
                return self.gradient(x, worker, draw)
            del a  # the next are gathered into the same memory, which is in the cache
        gradients = parts[0] if len(parts) == 1 else np.concatenate(parts)
        return None, self._scaled(worker, gradients)[0]

    def prefetch(self, worker: NDArray, draw: NDArray) -> None:
        """See ``Task``."""
        self.shards.draws.expect(worker, draw)

    def _scaled(self, worker: NDArray, *parts: NDArray) -> Any:
        """Arrays ``[k, ...]``, as much as f_i counts."""
        return parts if self._factors is None else scaled(self._factors[worker], *parts)

    def _at(self, x: NDArray, a: Inputs, y: NDArray | None) -> tuple[NDArray, NDArray]:
        """Losses and gradients on inputs ``a [k, B, f]``."""
        losses, gradients = self.model.gradient(x, a, y, self._mean(a.shape[1]))
        if self.l2 or self.nonconvex:
            losses = self._regularise(x, losses, gradients)
        return losses, gradients

    def full(self, x: NDArray, worker: NDArray) -> tuple[NDArray, NDArray]:
        """See ``Task``."""
        shares = map(self._share, worker.tolist())
        answers = [self._at(one[None], *mine) for one, mine in zip(x, shares, strict=True)]
        losses, gradients = (np.concatenate(parts) for parts in zip(*answers, strict=True))
        return self._scaled(worker, losses, gradients)

    def _share(self, worker: int) -> Any:
        """Inputs ``[1, N_i, f]`` and labels of all samples of one worker."""
        return self._private(*self.shards.all(self.shards.draws.share(worker)))

    def hessian(self, x: NDArray, v: NDArray, worker: NDArray, draw: NDArray) -> NDArray:
        """See ``Task``."""
        if not hasattr(self.model, "hessian"):
            return super().hessian(x, v, worker, draw)
        jobs = [slice(j, j + 1) for j in range(len(x))]
        samples = (self.shards.samples(worker[j], draw[j])[0] for j in jobs)
        products = np.concatenate([self._curved(x[j], v[j], next(samples)) for j in jobs])
        return self._scaled(worker, products)[0]

    def _curved(self, x: NDArray, v: NDArray, a: Inputs) -> NDArray:
        """Products ``[k, d]`` with the Hessians on inputs ``a [k, B, f]``."""
        model: Any = self.model
        products: NDArray = model.hessian(x, v, a, self._mean(a.shape[1]))
        if self.l2:
            products += 2 * self.l2 * v
        if self.nonconvex:
            products += 2 * self.nonconvex * (1 - 3 * x * x) / (1 + x * x) ** 3 * v
        return products

    @property
    def smoothness_of(self) -> NDArray:
        """``[n]``: a bound on the curvature of each f_i, of models that are linear in x."""
        model: Any = self.model
        shares = (self._share(worker)[0] for worker in range(self.workers))
        met = np.array([stretch(a) ** 2 / a.shape[1] for a in shares])
        bounds: NDArray = model.bend * met + 2 * (self.l2 + self.nonconvex)
        return self._scaled(np.arange(self.workers), bounds)[0]

    @property
    def smoothness(self) -> float:
        """L: the largest of ``smoothness_of``."""
        return float(self.smoothness_of.max())

    @property
    def convexity(self) -> float:
        """mu of every f_i, as the regularisers have it; not positive: none is sure."""
        mu = 2 * self.l2 - 0.5 * self.nonconvex if hasattr(self.model, "bend") else -math.inf
        return mu if self._factors is None else float((mu * self._factors).min())

    def prox(self, z: NDArray, y: NDArray, rho: float, worker: NDArray) -> NDArray:
        """See ``Task``; by ``newton.zero``, in double precision."""
        if self.convexity + rho <= 0:
            return super().prox(z, y, rho, worker)
        c = np.ones(len(z)) if self._factors is None else self._factors[worker].astype(float)
        jobs = zip(z / c[:, None], y.astype(float), worker.tolist(), rho / c, strict=True)
        return np.array([self._nearest(*job) for job in jobs], y.dtype)

    def _nearest(self, z: NDArray, y: NDArray, worker: int, rho: float) -> NDArray:
        a, labels = self._share(worker)

        def slope(v: NDArray) -> NDArray:
            gradient: NDArray = self._at(v[None], a, labels)[1][0]
            return gradient - z + rho * (v - y)

        def product(v: NDArray, u: NDArray) -> NDArray:
            products: NDArray = self._curved(v[None], u[None], a)[0]
            return products + rho * u

        return newton.zero(slope, product, y)

    def _mean(self, count: int) -> NDArray:
        """``[B]`` equal weights."""
        if count not in self._even:
            self._even[count] = np.full(count, 1.0 / count, self._weights.dtype)
        return self._even[count]

    def _private(self, *held: Any) -> Any:
        """Inputs and labels as a model of a user's own is given them: copies."""
        return copy.deepcopy(held) if self._theirs else held

    def correct_predictions(
        self, x: NDArray, worker: int | None = None, noise: float = 0.0, draw: int = 0
    ) -> NDArray:
        """See ``Task``."""
        s = self.shards
        a, y = s.test or (s.features, s.labels)
        if worker is not None:
            mine = s.draws.share(worker)
            a = s.features[mine]
            y = s.labels[mine]
        if noise:
            if not isinstance(a, np.ndarray) or (self.spec and self.spec.options.get("intercept")):
                raise ConfigError("noise on inputs takes dense data, and no intercept")
            a = a + noise * rng(draw, "inputs").standard_normal(a.shape).astype(a.dtype)
        return self.model.hits(x, *self._private(a, y))

    def evaluate(self, x: NDArray) -> dict[str, float]:
        """loss and grad_norm of f; accuracy, on held-out samples where there are any."""
        one = x[None]
        s = self.shards
        a, y = self._private(*s.all())
        model: Any = self.model
        if s.test is None and hasattr(model, "judged"):
            losses, gradients, (right,) = model.judged(one, a, y, self._weights)
        else:
            losses, gradients = model.gradient(one, a, y, self._weights)
            right = self.correct_predictions(x)
        losses = self._regularise(one, losses, gradients)
        return {
            "loss": float(losses[0]),
            "grad_norm": float(np.linalg.norm(gradients[0])),
            "accuracy": int(np.count_nonzero(right)) / len(right),
        }

    def _regularise(self, x: NDArray, losses: NDArray, gradients: NDArray) -> NDArray:
        """Add r to ``losses`` (answered) and its gradient to ``gradients`` (in place)."""
        if self.l2:
            losses = losses + self.l2 * (x * x).sum(axis=1)
            gradients += 2 * self.l2 * x
        if self.nonconvex:
            q = 1 + x * x
            losses = losses + self.nonconvex * (1 - 1 / q).sum(axis=1)
            gradients += 2 * self.nonconvex * x / (q * q)
        return losses


def cross_entropy(
    z: NDArray, y: NDArray | None, c: NDArray, hits: NDArray | None = None
) -> tuple[NDArray, NDArray]:
    """Losses ``[k]`` and residuals ``[k, B, C]`` (the gradient in z) of logits ``z [k, B, C]``.

    ``y [k, B]`` are the classes, ``c [B]`` or ``[k, B]`` the samples' weights.  ``z`` is
    overwritten, and ``hits [k, B]`` with whether the first of the largest logits is the class's.
    """
    assert y is not None
    k, b, classes = z.shape
    t = z.reshape(-1, classes).T.copy()  # [C, k B]: numpy is slow along a short axis
    flat = t.reshape(-1)
    mine = np.multiply(y.ravel(), k * b, dtype=np.intp) + np.arange(k * b)
    t -= np.maximum.reduce(t)
    picked = flat.take(mine)
    if hits is not None:  # argmax takes a third as long as all the rest
        plain = np.count_nonzero(t < 0) == t.size - k * b  # no ties
        hits[:] = ~(picked < 0).reshape(k, b) if plain else z.argmax(axis=2) == y
    total = _summed(np.exp(t, out=t))
    # Row by row: one matrix product for all rows would round differently for different k.
    losses = np.vecdot((np.log(total) - picked).reshape(k, b), c)
    t /= total
    np.subtract.at(flat, mine, t.dtype.type(1))
    np.multiply(t.reshape(classes, k, b), c, out=z.transpose(2, 0, 1), order="C")
    return losses, z


def _summed(t: NDArray) -> NDArray:
    """``[m]``: the sum of the rows of ``t [C, m]``, in one order whatever m is: numpy's of C."""
    if len(t) >= 16:
        return t.T.copy().sum(axis=1)
    if len(t) < 8:
        return reduce(np.add, t[1:], t[0].copy())
    a, b, c, d, e, f, g, h, *rest = t
    return reduce(np.add, rest, ((a + b) + (c + d)) + ((e + f) + (g + h)))
