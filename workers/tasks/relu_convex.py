"""Networks of two layers with ReLU, as a convex problem.

A neuron is on or off for each sample; for given patterns D_k = diag 1[X u_k >= 0] the network is

    sum_k D_k X (v_k - w_k),  (2 D_k - I) X v_k >= 0,  (2 D_k - I) X w_k >= 0

which is linear, and its weight decay beta sum (|v_k| + |w_k|).  With all patterns its minimum is
the network's global one (Pilanci, Ergen, ICML 2020); here u_k are drawn.

    f_i = |F x - y|^2 / (2 N_i) + beta sum (|v_k| + |w_k|)

Bai, Gautam, Sojoudi, Efficient Global Optimization of Two-layer ReLU Networks: Quadratic-time
Algorithms and Adversarial Training, 2022 (arXiv:2201.01965).  Their ADMM is here that of workers,
each with its own samples (``consensus-admm``); what one of them minimises is small enough for an
interior point method, which takes tens of steps where ADMM takes thousands.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy.linalg import block_diag, solve
from scipy.sparse import issparse

from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.registry import Count, Positive, Seed
from offbeat.workers.data.datasets import Data
from offbeat.workers.tasks.contract import TASKS, TRAIN, Task
from offbeat.workers.tasks.shards import Shards

__all__ = ["ReLUConvex", "inside", "relu_convex", "within"]

MOST = 500  # steps to a minimiser; some 20 to 40 are usual
END = 1e-10  # of the path: what a constraint's product with its multiplier is there
NEAR = 1e-8  # length of the last step


def inside(v: NDArray, dv: NDArray) -> float:
    """How much of the step ``dv`` leaves ``v`` positive."""
    return min(1.0, 0.99 / max(float((-dv / v).max()), 1e-9))


def within(p: NDArray, dp: NDArray, most: float) -> float:
    """How much of the step ``dp`` leaves the rows of ``p`` shorter than ``most``."""
    a = np.maximum(np.vecdot(dp, dp), 1e-300)
    b = np.vecdot(p, dp)
    left = np.maximum(most**2 - np.vecdot(p, p), 0)
    return min(1.0, 0.99 * float(((np.sqrt(b * b + a * left) - b) / a).min()))


class ReLUConvex(Task):
    """See the module; x is v_1, w_1, v_2, ..., each of ``features`` numbers.

    Args:
        a, y: ``[n][N_i, f]`` and ``[n][N_i]``, each worker's samples and what is to be answered.
        gates: ``[K, f]``, the u_k.
        beta: of the weight decay.
    """

    def __init__(self, a: list[NDArray], y: list[NDArray], gates: NDArray, beta: float) -> None:
        self.a = a
        self.y = y
        self.gates = gates
        self.beta = beta
        self.workers = len(a)
        self.dim = 2 * gates.size
        self.splits = {"loss": TRAIN, "accuracy": TRAIN}
        self.sizes = np.array([len(mine) for mine in a])
        self.tensors = [gates.shape[1]] * (2 * len(gates))
        self._answers = [self._linear(mine) for mine in a]
        self._sides = [self._signs(mine)[:, None, :, None] * mine / len(mine) ** 0.5 for mine in a]

    def _signs(self, a: NDArray) -> NDArray:
        """2 D - I: ``[K, N]``."""
        signs: NDArray = np.where(a @ self.gates.T >= 0, 1.0, -1.0).T
        return signs

    def _linear(self, a: NDArray) -> NDArray:
        """F: ``[N, d]``, the network's answers are F x."""
        seen = (self._signs(a).T > 0)[:, :, None] * a[:, None]
        return np.stack([seen, -seen], axis=2).reshape(len(a), -1)

    def initial(self, seed: int) -> NDArray:
        """Zero, for every seed."""
        return np.zeros(self.dim)

    def _lengths(self, x: NDArray) -> NDArray:
        groups = x.reshape(-1, self.gates.shape[1])
        lengths: NDArray = np.linalg.norm(groups, axis=1)
        return lengths

    def full(self, x: NDArray, worker: NDArray) -> tuple[NDArray, NDArray]:
        """See ``Task``; constraints are not in it."""
        losses = []
        gradients = []
        for row, i in zip(x, worker.tolist(), strict=True):
            f = self._answers[i]
            lengths = self._lengths(row)
            left = f @ row - self.y[i]
            losses.append(left @ left / (2 * len(f)) + self.beta * lengths.sum())
            scale = self.beta / np.where(lengths > 0, lengths, np.inf)
            gradients.append(left @ f / len(f) + np.repeat(scale, self.gates.shape[1]) * row)
        return np.array(losses), np.array(gradients)

    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        """Of all samples, without constraints: steps along it train a gated network."""
        return self.full(x, worker)

    def prox(self, z: NDArray, y: NDArray, rho: float, worker: NDArray) -> NDArray:
        """See ``Task``."""
        jobs = zip(z, y, worker.tolist(), strict=True)
        return np.array([self._nearest(*job, rho) for job in jobs])

    def _nearest(self, z: NDArray, y: NDArray, worker: int, rho: float) -> NDArray:
        """Newton's steps from the gates, which are inside, along a path that ends at the border.

        With s = G u, l = sqrt(|u|^2 + (mu / beta)^2) and multipliers nu and p, on the path
        nu s = mu and l p = beta u in each group.
        """
        f = self._answers[worker]
        g = self._sides[worker]
        count = len(self.a[worker])
        curved = f.T @ f / count + rho * np.eye(self.dim)
        fixed = f.T @ self.y[worker] / count + rho * y + z
        u = np.repeat(self.gates[:, None], 2, axis=1)  # [K, 2, f]
        u /= np.linalg.norm(u, axis=-1, keepdims=True)
        mu = 1.0
        p = np.zeros_like(u)
        nu = 1 / np.matvec(g, u)
        for _ in range(MOST):
            s = np.matvec(g, u)
            turned = u[..., None] * p[..., None, :]
            long = np.sqrt(np.vecdot(u, u) + (mu / self.beta) ** 2)[..., None]
            held = (nu / s)[..., None] * g
            blocks = g.swapaxes(-1, -2) @ held + self.beta / long[..., None] * np.eye(u.shape[-1])
            blocks -= (turned + turned.swapaxes(-1, -2)) / (2 * long[..., None] ** 2)
            slope = (curved @ u.ravel() - fixed).reshape(u.shape)
            slope += self.beta * u / long - np.vecmat(mu / s, g)
            system = curved + block_diag(*blocks.reshape(-1, *blocks.shape[-2:]))
            du = -solve(system, slope.ravel(), assume_a="pos").reshape(u.shape)
            ds = np.matvec(g, du)
            dnu = (mu - nu * ds) / s - nu
            dp = (self.beta * (u + du) - p * np.vecdot(u, du)[..., None] / long) / long - p
            steps = inside(s, ds), inside(nu, dnu), within(p, dp, self.beta)
            u = u + steps[0] * du
            nu = nu + steps[1] * dnu
            p = p + steps[2] * dp
            if mu == END and np.abs(du).max() < NEAR:
                return u.ravel()
            mu = max(END, mu * (1 - 0.9 * min(steps)))
        raise ConfigError(f"relu-convex: no minimiser after {MOST} steps; take a larger beta")

    def network(self, x: NDArray) -> tuple[NDArray, NDArray]:
        """First layer ``[f, 2 K]`` and second ``[2 K]`` of the network that ``x`` is."""
        roots = np.sqrt(self._lengths(x))
        groups = x.reshape(-1, self.gates.shape[1])
        first = groups / np.where(roots > 0, roots, 1)[:, None]
        return first.T, roots * np.tile([1.0, -1.0], len(self.gates))

    def evaluate(self, x: NDArray) -> dict[str, float]:
        """loss of f, accuracy, and ``outside``: how far the farthest constraint is from holding."""
        losses = self.full(np.tile(x, (self.workers, 1)), np.arange(self.workers))[0]
        right = [f @ x * y > 0 for f, y in zip(self._answers, self.y, strict=True)]
        groups = x.reshape(len(self.gates), 2, -1)
        least = min(float(np.matvec(g, groups).min()) for g in self._sides)
        return {
            "loss": float(losses.mean()),
            "accuracy": float(np.concatenate(right).mean()),
            "outside": max(0.0, -least),
        }


@TASKS.register("relu-convex")
def relu_convex(
    data: Data = "breast_cancer",
    *,
    workers: Count = 4,
    gates: Count = 4,
    beta: Positive = 1e-2,
    partition: str = "iid",
    seed: Seed = 0,
) -> ReLUConvex:
    """A network of one hidden layer as a convex problem, for ``consensus-admm(rho=0.1)``.

    A model is one where ``outside`` is 0; with 4 workers some ten rounds come near.

    Args:
        data: of two classes, which are to be answered by -1 and 1; see ``logistic``.
        workers: n.
        gates: patterns of neurons that are on, drawn at random.
        beta: of the weight decay.
        partition: see ``logistic``.
        seed: of division and patterns.
    """
    shards = Shards.read(
        data,
        workers,
        partition=partition,
        batch="full",
        sampling="replacement",
        holdout=0.0,
        dtype="float64",
        seed=seed,
        intercept=True,
    )
    if shards.classes != 2:
        raise ConfigError(f"relu-convex: {data} has {shards.classes} classes; two are wanted")
    features: Any = shards.features
    if issparse(features):
        features = features.toarray()
    shares = [shards.draws.share(worker) for worker in range(workers)]
    a, y = ([held[mine] for mine in shares] for held in (features, shards.labels))
    drawn = rng(seed, "gates").standard_normal((gates, shards.width))
    return ReLUConvex(a, [2.0 * mine - 1 for mine in y], drawn, beta)
