"""Two-layer ReLU networks, trained as a convex problem.

Each neuron is on or off for each sample. For fixed activation patterns D_k = diag 1[X u_k >= 0],
the network is linear in its parameters:

    F x = sum_k D_k X (v_k - w_k),  subject to (2 D_k - I) X v_k >= 0 and (2 D_k - I) X w_k >= 0
    f_i = |F x - y|^2 / (2 N_i) + beta sum (|v_k| + |w_k|)

The group norm corresponds to weight decay. With all patterns, the minimum is the network's global
minimum (Pilanci, Ergen, ICML 2020). Here the gates u_k are sampled at random.

Bai, Gautam, Sojoudi, Efficient Global Optimization of Two-layer ReLU Networks: Quadratic-time
Algorithms and Adversarial Training, 2022 (arXiv:2201.01965). We run their ADMM across workers
(``consensus-admm``). Each worker's subproblem is small enough for an interior-point method, which
takes tens of steps where ADMM takes thousands.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy.linalg import block_diag, solve
from scipy.sparse import issparse

from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.registry import Positive, PositiveInt, Seed
from offbeat.workers.data.datasets import Data
from offbeat.workers.data.partition import PartitionLike
from offbeat.workers.tasks.contract import TASKS, TRAIN, Task
from offbeat.workers.tasks.shards import Shards

MAX_STEPS = 500  # interior-point steps; 20 to 40 are typical
END = 1e-10  # the final barrier parameter: each constraint's slack times its multiplier
NEAR = 1e-8  # the step length at which the solver stops


def inside(v: NDArray, dv: NDArray) -> float:
    """Return the fraction of the step ``dv``, at most 1, that keeps ``v`` strictly positive."""
    return min(1.0, 0.99 / max(float((-dv / v).max()), 1e-9))


def within(p: NDArray, dp: NDArray, most: float) -> float:
    """Return the fraction of the step ``dp``, at most 1, that keeps row norms below ``most``."""
    a = np.maximum(np.vecdot(dp, dp), 1e-300)
    b = np.vecdot(p, dp)
    slack = np.maximum(most**2 - np.vecdot(p, p), 0)
    return min(1.0, 0.99 * float(((np.sqrt(b * b + a * slack) - b) / a).min()))


class ReLUConvex(Task):
    """The convex form of a two-layer ReLU network. x is v_1, w_1, v_2, ..., each ``[f]``.

    Args:
        a: Each worker's inputs ``[N_i, f]``.
        y: Each worker's targets ``[N_i]``.
        gates: The vectors u_k that define the activation patterns, ``[K, f]``.
        beta: Strength of the weight decay.
    """

    def __init__(self, a: list[NDArray], y: list[NDArray], gates: NDArray, beta: float) -> None:
        self.a = a
        self.y = y
        self.gates = gates
        self.beta = beta
        self.workers = len(a)
        self.dim = 2 * gates.size
        self.splits = {"loss": TRAIN, "accuracy": TRAIN}
        self.sizes = np.array([len(inputs) for inputs in a])
        self.tensors = [gates.shape[1]] * (2 * len(gates))
        self._designs = [self._make_design(inputs) for inputs in a]
        self._constraints = [
            self._signs(inputs)[:, None, :, None] * inputs / len(inputs) ** 0.5 for inputs in a
        ]

    def _signs(self, a: NDArray) -> NDArray:
        """Return the diagonals of 2 D_k - I, ``[K, N]``."""
        signs: NDArray = np.where(a @ self.gates.T >= 0, 1.0, -1.0).T
        return signs

    def _make_design(self, a: NDArray) -> NDArray:
        """Return the matrix F ``[N, d]`` for which the network's outputs are F x."""
        gated = (self._signs(a).T > 0)[:, :, None] * a[:, None]
        return np.stack([gated, -gated], axis=2).reshape(len(a), -1)

    def initial(self, seed: int) -> NDArray:
        """Return zeros, regardless of the seed."""
        return np.zeros(self.dim)

    def _compute_group_norms(self, x: NDArray) -> NDArray:
        groups = x.reshape(-1, self.gates.shape[1])
        lengths: NDArray = np.linalg.norm(groups, axis=1)
        return lengths

    def full(self, x: NDArray, worker: NDArray) -> tuple[NDArray, NDArray]:
        """Return the exact losses and gradients, ignoring the constraints."""
        losses = []
        gradients = []
        for row, i in zip(x, worker.tolist(), strict=True):
            f = self._designs[i]
            lengths = self._compute_group_norms(row)
            residual = f @ row - self.y[i]
            losses.append(residual @ residual / (2 * len(f)) + self.beta * lengths.sum())
            scale = self.beta / np.where(lengths > 0, lengths, np.inf)
            gradients.append(residual @ f / len(f) + np.repeat(scale, self.gates.shape[1]) * row)
        return np.array(losses), np.array(gradients)

    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        """Return the exact gradient without the constraints, which trains a gated network."""
        return self.full(x, worker)

    def prox(self, z: NDArray, y: NDArray, rho: float, worker: NDArray) -> NDArray:
        jobs = zip(z, y, worker.tolist(), strict=True)
        return np.array([self._solve_prox(*job, rho) for job in jobs])

    def _solve_prox(self, z: NDArray, y: NDArray, worker: int, rho: float) -> NDArray:
        """Solve one proximal problem by primal-dual Newton steps, from the feasible gates.

        With s = G u, l = sqrt(|u|^2 + (mu / beta)^2) and multipliers nu and p, the central path has
        nu s = mu and l p = beta u in each group.
        """
        f = self._designs[worker]
        g = self._constraints[worker]
        count = len(self.a[worker])
        hessian = f.T @ f / count + rho * np.eye(self.dim)
        linear_term = f.T @ self.y[worker] / count + rho * y + z
        u = np.repeat(self.gates[:, None], 2, axis=1)  # [K, 2, f]
        u /= np.linalg.norm(u, axis=-1, keepdims=True)
        mu = 1.0
        p = np.zeros_like(u)
        nu = 1 / np.matvec(g, u)
        for _ in range(MAX_STEPS):
            s = np.matvec(g, u)
            outer = u[..., None] * p[..., None, :]
            smooth_norm = np.sqrt(np.vecdot(u, u) + (mu / self.beta) ** 2)[..., None]
            weighted = (nu / s)[..., None] * g
            blocks = g.swapaxes(-1, -2) @ weighted + self.beta / smooth_norm[..., None] * np.eye(
                u.shape[-1]
            )
            blocks -= (outer + outer.swapaxes(-1, -2)) / (2 * smooth_norm[..., None] ** 2)
            gradient = (hessian @ u.ravel() - linear_term).reshape(u.shape)
            gradient += self.beta * u / smooth_norm - np.vecmat(mu / s, g)
            system = hessian + block_diag(*blocks.reshape(-1, *blocks.shape[-2:]))
            du = -solve(system, gradient.ravel(), assume_a="pos").reshape(u.shape)
            ds = np.matvec(g, du)
            dnu = (mu - nu * ds) / s - nu
            dp = (
                self.beta * (u + du) - p * np.vecdot(u, du)[..., None] / smooth_norm
            ) / smooth_norm - p
            steps = inside(s, ds), inside(nu, dnu), within(p, dp, self.beta)
            u = u + steps[0] * du
            nu = nu + steps[1] * dnu
            p = p + steps[2] * dp
            if mu == END and np.abs(du).max() < NEAR:
                return u.ravel()
            mu = max(END, mu * (1 - 0.9 * min(steps)))
        raise ConfigError(f"relu-convex: no minimiser after {MAX_STEPS} steps. Use a larger beta.")

    def network(self, x: NDArray) -> tuple[NDArray, NDArray]:
        """Return the equivalent network's first layer ``[f, 2 K]`` and second layer ``[2 K]``."""
        roots = np.sqrt(self._compute_group_norms(x))
        groups = x.reshape(-1, self.gates.shape[1])
        first = groups / np.where(roots > 0, roots, 1)[:, None]
        return first.T, roots * np.tile([1.0, -1.0], len(self.gates))

    def evaluate(self, x: NDArray) -> dict[str, float]:
        """Return the loss, the accuracy, and ``outside``, the largest constraint violation."""
        losses = self.full(np.tile(x, (self.workers, 1)), np.arange(self.workers))[0]
        correct = [f @ x * y > 0 for f, y in zip(self._designs, self.y, strict=True)]
        groups = x.reshape(len(self.gates), 2, -1)
        min_slack = min(float(np.matvec(g, groups).min()) for g in self._constraints)
        return {
            "loss": float(losses.mean()),
            "accuracy": float(np.concatenate(correct).mean()),
            "outside": max(0.0, -min_slack),
        }


@TASKS.register("relu-convex")
def relu_convex(
    data: Data = "breast_cancer",
    *,
    workers: PositiveInt = 4,
    gates: PositiveInt = 4,
    beta: Positive = 1e-2,
    partition: PartitionLike = "iid",
    seed: Seed = 0,
) -> ReLUConvex:
    """A one-hidden-layer ReLU network as a convex problem, for ``consensus-admm(rho=0.1)``.

    The model represents a ReLU network once the metric ``outside`` is 0. With 4 workers, about
    ten rounds come close.

    Args:
        data: A data set of two classes, which become the targets -1 and 1; see ``offbeat list
            data``.
        workers: Number of workers.
        gates: Number of random activation patterns.
        beta: Strength of the weight decay.
        partition: How the data is divided among workers; see ``offbeat list partitions``.
        seed: Seeds the partition and the patterns.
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
        raise ConfigError(f"relu-convex: {data} has {shards.classes} classes, but two are needed.")
    features: Any = shards.features
    if issparse(features):
        features = features.toarray()
    shares = [shards.draws.share(worker) for worker in range(workers)]
    inputs = [features[rows] for rows in shares]
    targets = [2.0 * shards.labels[rows] - 1 for rows in shares]
    gate_vectors = rng(seed, "gates").standard_normal((gates, shards.width))
    return ReLUConvex(inputs, targets, gate_vectors, beta)
