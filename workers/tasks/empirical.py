"""Empirical risk minimisation in NumPy: a model's mean loss on sharded data, plus a regulariser."""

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


class Model(Protocol):
    """A differentiable classifier with flat parameters, evaluated for k models at once."""

    dim: int
    """Number of parameters."""
    labelled: bool
    """Whether ``gradient`` needs labels. If not, ``inputs`` has folded them into the features."""

    def initial(self, seed: int) -> NDArray:
        """Return the initial parameters ``[d]``."""
        ...

    def inputs(self, features: Features, labels: NDArray) -> Features:
        """Preprocess the features ``[N, f]`` once, possibly in place, and return them."""
        ...

    def gradient(
        self, x: NDArray, a: Inputs, y: NDArray | None, c: NDArray
    ) -> tuple[NDArray, NDArray]:
        """Return the losses ``[k]`` and gradients ``[k, d]`` of sum_b c_b loss(x_j; a_jb, y_jb).

        Args:
            x: The models ``[k, d]``.
            a: The inputs ``[k, B, f]``.
            y: The classes ``[k, B]``.
            c: The samples' weights ``[B]``.
        """
        ...

    def hits(self, x: NDArray, a: Features, y: NDArray) -> NDArray:
        """Return a mask ``[N]`` of the inputs ``a [N, f]`` that ``x [d]`` classifies as ``y``."""
        ...


class EmpiricalRisk(Task):
    """The objective f_i(x) = c_i (mean over worker i's samples of loss(x; a, y) + r(x)).

    The weight c_i is 1, or with ``mean="samples"`` proportional to the worker's number of
    samples. The regulariser is r(x) = l2 sum x_j^2 + nonconvex sum x_j^2 / (1 + x_j^2), as in
    AsGrad's released experiments, whose l2 term has no factor 1/2.

    Args:
        shards: The partitioned data. The task takes ownership and may modify it.
        model: The classifier.
        l2: Weight of the L2 regulariser.
        nonconvex: Weight of the non-convex regulariser.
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
        self.resizable_batch = None if shards.draws.batch == "full" else shards.draws.batch
        self._is_custom_model = not is_builtin(model)  # a custom model may modify its inputs
        self._uniform_weights: dict[int, NDArray] = {}  # batch size -> [B], all 1/B
        accuracy = TRAIN if shards.test is None else HELD_OUT
        self.splits = {"loss": TRAIN, "grad_norm": TRAIN, "accuracy": accuracy}

    def held(self) -> NDArray[np.int64]:
        """Return each worker's number of samples of each class, ``[n, C]``."""
        return held(self.shards.labels, self.sizes)

    def initial(self, seed: int) -> NDArray:
        """Return the model's initial parameters ``[d]`` in the data's dtype."""
        return self.model.initial(seed).astype(self.shards.features.dtype)

    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        if len(x) > self.shards.most:
            pieces = [slice(j, j + self.shards.most) for j in range(0, len(x), self.shards.most)]
            pieces_done = [self.gradient(x[p], worker[p], draw[p]) for p in pieces]
            losses, gradients = (np.concatenate(parts) for parts in zip(*pieces_done, strict=True))
            return losses, gradients
        a, y = self._copy_if_custom(*self.shards.samples(worker, draw))
        return self._apply_worker_weights(worker, *self._compute_gradients(x, a, y))

    def slopes(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray | None, NDArray]:
        model: Any = self.model
        if self._is_custom_model or not hasattr(model, "slopes") or self.l2 or self.nonconvex:
            return self.gradient(x, worker, draw)
        parts = []
        most = self.shards.most
        for j in range(0, len(x), most):
            a, _ = self.shards.samples(worker[j : j + most], draw[j : j + most])
            parts.append(model.slopes(x[j : j + most], a, self._get_uniform_weights(a.shape[1])))
            if parts[-1] is None:
                return self.gradient(x, worker, draw)
            del a  # lets the next gather reuse this memory, which is still in the cache
        gradients = parts[0] if len(parts) == 1 else np.concatenate(parts)
        return None, self._apply_worker_weights(worker, gradients)[0]

    def prefetch(self, worker: NDArray, draw: NDArray) -> None:
        self.shards.draws.expect(worker, draw)

    def _apply_worker_weights(self, worker: NDArray, *parts: NDArray) -> Any:
        """Multiply arrays ``[k, ...]`` by each job's worker weight c_i."""
        return parts if self._factors is None else scaled(self._factors[worker], *parts)

    def _compute_gradients(
        self, x: NDArray, a: Inputs, y: NDArray | None
    ) -> tuple[NDArray, NDArray]:
        """Return the regularised losses and gradients on the inputs ``a [k, B, f]``."""
        losses, gradients = self.model.gradient(x, a, y, self._get_uniform_weights(a.shape[1]))
        if self.l2 or self.nonconvex:
            losses = self._regularise(x, losses, gradients)
        return losses, gradients

    def full(self, x: NDArray, worker: NDArray) -> tuple[NDArray, NDArray]:
        """Return the losses and exact gradients over each job's whole shard."""
        shares = map(self._load_shard, worker.tolist())
        results = [
            self._compute_gradients(model[None], *share)
            for model, share in zip(x, shares, strict=True)
        ]
        losses, gradients = (np.concatenate(parts) for parts in zip(*results, strict=True))
        return self._apply_worker_weights(worker, losses, gradients)

    def _load_shard(self, worker: int) -> tuple[Inputs, NDArray]:
        """Return the inputs ``[1, N_i, f]`` and labels of all of a worker's samples."""
        return self._copy_if_custom(*self.shards.all(self.shards.draws.share(worker)))

    def hessian(self, x: NDArray, v: NDArray, worker: NDArray, draw: NDArray) -> NDArray:
        if not hasattr(self.model, "hessian"):
            return super().hessian(x, v, worker, draw)
        jobs = [slice(j, j + 1) for j in range(len(x))]
        samples = (self.shards.samples(worker[j], draw[j])[0] for j in jobs)
        products = np.concatenate([self._multiply_hessian(x[j], v[j], next(samples)) for j in jobs])
        return self._apply_worker_weights(worker, products)[0]

    def _multiply_hessian(self, x: NDArray, v: NDArray, a: Inputs) -> NDArray:
        """Return the Hessian-vector products ``[k, d]`` on the inputs ``a [k, B, f]``."""
        model: Any = self.model
        products: NDArray = model.hessian(x, v, a, self._get_uniform_weights(a.shape[1]))
        if self.l2:
            products += 2 * self.l2 * v
        if self.nonconvex:
            products += 2 * self.nonconvex * (1 - 3 * x * x) / (1 + x * x) ** 3 * v
        return products

    @property
    def smoothness_of(self) -> NDArray:
        """A bound on the curvature of each f_i, ``[n]``. It exists only for linear models."""
        model: Any = self.model
        shares = (self._load_shard(worker)[0] for worker in range(self.workers))
        data_curvature = np.array([stretch(a) ** 2 / a.shape[1] for a in shares])
        bounds: NDArray = model.bend * data_curvature + 2 * (self.l2 + self.nonconvex)
        return self._apply_worker_weights(np.arange(self.workers), bounds)[0]

    @property
    def smoothness(self) -> float:
        """L: the largest of ``smoothness_of``."""
        return float(self.smoothness_of.max())

    @property
    def convexity(self) -> float:
        """The strong convexity mu that the regularisers guarantee; not positive if they don't."""
        mu = 2 * self.l2 - 0.5 * self.nonconvex if hasattr(self.model, "bend") else -math.inf
        return mu if self._factors is None else float((mu * self._factors).min())

    def prox(self, z: NDArray, y: NDArray, rho: float, worker: NDArray) -> NDArray:
        """Solve each job's proximal problem by Newton's method in float64."""
        if self.convexity + rho <= 0:
            return super().prox(z, y, rho, worker)
        c = np.ones(len(z)) if self._factors is None else self._factors[worker].astype(float)
        jobs = zip(z / c[:, None], y.astype(float), worker.tolist(), rho / c, strict=True)
        return np.array([self._solve_prox(*job) for job in jobs], y.dtype)

    def _solve_prox(self, z: NDArray, y: NDArray, worker: int, rho: float) -> NDArray:
        a, labels = self._load_shard(worker)

        def slope(v: NDArray) -> NDArray:
            gradient: NDArray = self._compute_gradients(v[None], a, labels)[1][0]
            return gradient - z + rho * (v - y)

        def product(v: NDArray, u: NDArray) -> NDArray:
            products: NDArray = self._multiply_hessian(v[None], u[None], a)[0]
            return products + rho * u

        return newton.zero(slope, product, y)

    def _get_uniform_weights(self, count: int) -> NDArray:
        """Return ``count`` equal weights that sum to 1."""
        if count not in self._uniform_weights:
            self._uniform_weights[count] = np.full(count, 1.0 / count, self._weights.dtype)
        return self._uniform_weights[count]

    def _copy_if_custom(self, *arrays: Any) -> Any:
        """Return the arrays, copied if the model is a custom one."""
        return copy.deepcopy(arrays) if self._is_custom_model else arrays

    def correct_predictions(
        self, x: NDArray, worker: int | None = None, noise: float = 0.0, draw: int = 0
    ) -> NDArray:
        shards = self.shards
        a, y = shards.test or (shards.features, shards.labels)
        if worker is not None:
            rows = shards.draws.share(worker)
            a = shards.features[rows]
            y = shards.labels[rows]
        if noise:
            if not isinstance(a, np.ndarray) or (self.spec and self.spec.options.get("intercept")):
                raise ConfigError("Noise on the inputs needs dense data and no intercept.")
            a = a + noise * np.asarray(rng(draw, "inputs").standard_normal(a.shape), a.dtype)
        return self.model.hits(x, *self._copy_if_custom(a, y))

    def evaluate(self, x: NDArray) -> dict[str, float]:
        """Return loss and grad_norm of f, and the accuracy on held-out samples if there are any."""
        batch = x[None]
        shards = self.shards
        a, y = self._copy_if_custom(*shards.all())
        model: Any = self.model
        if shards.test is None and hasattr(model, "judged"):
            losses, gradients, (correct,) = model.judged(batch, a, y, self._weights)
        else:
            losses, gradients = model.gradient(batch, a, y, self._weights)
            correct = self.correct_predictions(x)
        losses = self._regularise(batch, losses, gradients)
        return {
            "loss": float(losses[0]),
            "grad_norm": float(np.linalg.norm(gradients[0])),
            "accuracy": int(np.count_nonzero(correct)) / len(correct),
        }

    def _regularise(self, x: NDArray, losses: NDArray, gradients: NDArray) -> NDArray:
        """Return ``losses`` plus the regulariser; add its gradient to ``gradients`` in place."""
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
    """Return the weighted cross-entropy ``[k]`` and its gradient in the logits, ``[k, B, C]``.

    Args:
        z: The logits ``[k, B, C]``. They are overwritten with the gradient.
        y: The classes ``[k, B]``.
        c: The samples' weights, ``[B]`` or ``[k, B]``.
        hits: If given, ``[k, B]`` is filled with whether each sample's argmax equals its class.
    """
    assert y is not None
    k, b, classes = z.shape
    t = z.reshape(-1, classes).T.copy()  # [C, k B]: numpy is slow along a short axis
    flat = t.reshape(-1)
    label_index = np.multiply(y.ravel(), k * b, dtype=np.intp) + np.arange(k * b)
    t -= np.maximum.reduce(t)
    picked = flat.take(label_index)
    if hits is not None:  # avoid argmax, which would add a third to the time
        no_ties = np.count_nonzero(t < 0) == t.size - k * b  # no ties
        hits[:] = ~(picked < 0).reshape(k, b) if no_ties else z.argmax(axis=2) == y
    total = _sum_rows(np.exp(t, out=t))
    # Sum row by row, because one matrix product would round differently for different k.
    losses = np.vecdot((np.log(total) - picked).reshape(k, b), c)
    t /= total
    np.subtract.at(flat, label_index, t.dtype.type(1))
    np.multiply(t.reshape(classes, k, b), c, out=z.transpose(2, 0, 1), order="C")
    return losses, z


def _sum_rows(t: NDArray) -> NDArray:
    """Sum the rows of ``t [C, m]`` in the order that NumPy sums C numbers, whatever m is."""
    if len(t) >= 16:
        return t.T.copy().sum(axis=1)
    if len(t) < 8:
        return reduce(np.add, t[1:], t[0].copy())
    a, b, c, d, e, f, g, h, *rest = t
    return reduce(np.add, rest, ((a + b) + (c + d)) + ((e + f) + (g + h)))
