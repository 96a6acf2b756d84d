"""The standard inner optimisers: SGD, SGD with momentum, Adam, AdamW and Muon."""

import math

import numpy as np
from numpy.typing import NDArray

from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Fraction, NonNegative, Positive
from offbeat.core.tensors import dtype_of, get_namespace, is_tensor, to_device
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.optimizers.contract import ELEMENTWISE, INNERS, InnerOptimizer


class SGD(InnerOptimizer):
    """Plain SGD: y <- y - rate (g + weight_decay y)."""

    capabilities = ELEMENTWISE

    def __init__(self, lr: float, weight_decay: float) -> None:
        self.lr = lr
        self.weight_decay = weight_decay

    def step(self, y: NDArray, g: NDArray, rate: NDArray, t: list[int], *m: NDArray) -> None:
        if self.weight_decay:
            g += self.weight_decay * y
        g *= rate
        y -= g


class MomentumSGD(InnerOptimizer):
    """SGD with momentum: m <- beta m + g ;  y <- y - rate m, or rate (g + beta m) for Nesterov."""

    capabilities = ELEMENTWISE
    moments = ("momentum",)

    def __init__(self, lr: float, beta: float, nesterov: bool, weight_decay: float) -> None:
        self.lr = lr
        self.beta = beta
        self.nesterov = nesterov
        self.weight_decay = weight_decay

    def step(self, y: NDArray, g: NDArray, rate: NDArray, t: list[int], *m: NDArray) -> None:
        (mean,) = m
        if self.weight_decay:
            g += self.weight_decay * y
        mean *= self.beta
        mean += g
        if self.nesterov:
            g += self.beta * mean
            g *= rate
        else:
            get_namespace(g).multiply(mean, rate, out=g)
        y -= g


class AdamW(InnerOptimizer):
    """Adam with decoupled weight decay, as torch.optim.AdamW (Loshchilov, Hutter, ICLR 2019)."""

    capabilities = ELEMENTWISE
    moments = ("first", "second")

    def __init__(
        self, lr: float, beta1: float, beta2: float, eps: float, weight_decay: float
    ) -> None:
        self.lr = lr
        self.beta1 = beta1
        self.beta2 = beta2
        self.eps = eps
        self.weight_decay = weight_decay

    def step(self, y: NDArray, g: NDArray, rate: NDArray, t: list[int], *m: NDArray) -> None:
        first, second = m
        if self.weight_decay:
            y *= 1 - rate * self.weight_decay
        first *= self.beta1
        first += (1 - self.beta1) * g
        g *= g
        g *= 1 - self.beta2
        second *= self.beta2
        second += g
        lib = get_namespace(g)
        root = lib.sqrt(second, out=g)
        root /= column([math.sqrt(1 - self.beta2**s) for s in t], y)
        root += self.eps
        lib.divide(first, root, out=root)
        root *= rate / column([1 - self.beta1**s for s in t], y)
        y -= root


class Muon(AdamW):
    """Muon: orthogonalised momentum for the weight matrices, and AdamW for everything else.

    Jordan et al., 2024. It follows torch.optim.Muon in full precision, with updates scaled to the
    size of AdamW's so that one learning rate serves both.
    """

    capabilities = ELEMENTWISE  # of ``step``, which is AdamW's

    def __init__(self, lr: float, beta: float, weight_decay: float, fallback: bool = False) -> None:
        super().__init__(lr, 0.9, 0.999, 1e-8, weight_decay)
        self.beta = beta
        self.fallback = fallback

    def rows(
        self, task: Task, y: NDArray, g: NDArray, rate: NDArray, t: list[int], *m: NDArray
    ) -> None:
        """Step each of ``task.matrices`` with Muon, and the entries between them with AdamW."""
        if not task.matrices and not self.fallback:
            raise ConfigError("muon needs a task with matrices, such as lm or mlp. Use adamw.")
        end = 0
        sentinel = (y.shape[1], 0, 0)  # covers the entries after the last matrix
        for start, height, width in [*task.matrices, sentinel]:
            if end < start:
                between = np.s_[:, end:start]
                super().rows(task, y[between], g[between], rate, t, *(row[between] for row in m))
            end = start + height * width
            if end == start:
                break
            matrix = np.s_[:, start:end]
            mean = m[0][matrix]
            gradient = g[matrix]
            mean *= self.beta
            mean += (1 - self.beta) * gradient
            nesterov = (1 - self.beta) * gradient + self.beta * mean
            direction = orthogonal(nesterov.reshape(-1, height, width)).reshape(gradient.shape)
            y[matrix] *= 1 - rate * self.weight_decay
            y[matrix] -= (rate * (0.2 * math.sqrt(max(height, width)))) * direction


def orthogonal(x: NDArray) -> NDArray:
    """Return the matrices ``x [k, a, b]`` with singular values near 1, by Newton-Schulz steps."""
    if x.shape[1] > x.shape[2]:
        return orthogonal(x.swapaxes(1, 2)).swapaxes(1, 2)
    flat = x.reshape(len(x), -1)
    lib = get_namespace(x)
    x = x / lib.sqrt(lib.linalg.vecdot(flat, flat)).clip(1e-7)[:, None, None]
    for _ in range(5):
        gram = x @ x.swapaxes(1, 2)
        x = 3.4445 * x + (-4.775 * gram + 2.0315 * (gram @ gram)) @ x
    return x


@INNERS.register("sgd")
def sgd(lr: Positive = 0.1, *, weight_decay: NonNegative = 0.0) -> SGD:
    """Stochastic gradient descent.

    Args:
        lr: Learning rate.
        weight_decay: Factor of the parameters that is added to each gradient.
    """
    return SGD(lr, weight_decay)


@INNERS.register("momentum")
def momentum(
    lr: Positive = 0.1,
    *,
    beta: Fraction = 0.9,
    nesterov: bool = False,
    weight_decay: NonNegative = 0.0,
) -> MomentumSGD:
    """SGD with heavy-ball or Nesterov momentum.

    Args:
        lr: Learning rate.
        beta: Momentum.
        nesterov: Use Nesterov momentum.
        weight_decay: Factor of the parameters that is added to each gradient.
    """
    return MomentumSGD(lr, beta, nesterov, weight_decay)


@INNERS.register("adamw")
def adamw(
    lr: Positive = 1e-3,
    *,
    beta1: Fraction = 0.9,
    beta2: Fraction = 0.999,
    eps: Positive = 1e-8,
    weight_decay: NonNegative = 0.0,
) -> AdamW:
    """Adam with decoupled weight decay.

    Args:
        lr: Learning rate.
        beta1: Decay of the first moment.
        beta2: Decay of the second moment.
        eps: Added to the square root of the second moment.
        weight_decay: Each step shrinks the parameters by lr times this factor.
    """
    return AdamW(lr, beta1, beta2, eps, weight_decay)


@INNERS.register("adam")
def adam(
    lr: Positive = 1e-3, *, beta1: Fraction = 0.9, beta2: Fraction = 0.999, eps: Positive = 1e-8
) -> AdamW:
    """Adam. For an L2 penalty, set the run's ``weight_decay``; ``adamw`` decouples the decay.

    Args:
        lr: Learning rate.
        beta1: Decay of the first moment.
        beta2: Decay of the second moment.
        eps: Added to the square root of the second moment.
    """
    return AdamW(lr, beta1, beta2, eps, 0.0)


@INNERS.register("muon")
def muon(
    lr: Positive = 1e-3,
    *,
    beta: Fraction = 0.95,
    weight_decay: NonNegative = 0.0,
    fallback: bool = False,
) -> Muon:
    """Muon, the inner optimiser of MuLoCo (arXiv:2505.23725), for models with linear layers.

    Args:
        lr: Learning rate, also used for the parameters that AdamW trains.
        beta: Momentum of the weight matrices.
        weight_decay: Decoupled weight decay.
        fallback: Train a model without linear layers with AdamW instead of raising an error.
    """
    return Muon(lr, beta, weight_decay, fallback)


def column(values: list[float], like: Array) -> Array:
    """Return ``values`` as a column ``[k, 1]`` with the dtype and device of ``like``."""
    array = np.array(values, dtype_of(like))[:, None]
    return to_device(array, like.device) if is_tensor(like) else array
