"""Noisy softmax: in training, the right class counts for less than it scored, at random.

    f_y <- f_y - noise |xi| |W_y| |h| (1 - cos(W_y, h)),  xi ~ N(0, 1) for each sample

h the last layer's input: what is classified with ease keeps its gradient for longer.

Chen, Deng, Du, Noisy Softmax: Improving the Generalization Ability of DCNN via Postponing the Early
Softmax Saturation, CVPR 2017 (arXiv:1708.03769).
"""

import copy
from typing import Annotated, Any

import numpy as np
from numpy.typing import NDArray
from scipy.special import ndtri

from offbeat.core.errors import ConfigError
from offbeat.core.registry import Count, Holds, NonNegative, Seed
from offbeat.workers.tasks.contract import TASKS
from offbeat.workers.tasks.empirical import EmpiricalRisk, cross_entropy
from offbeat.workers.tasks.mlp import MLP
from offbeat.workers.tasks.noisy import NoisySamples
from offbeat.workers.tasks.torch.task import TorchTask

__all__ = ["NoisySoftmax", "WithXi", "noisy_softmax"]


class WithXi(NoisySamples):
    """Samples with noise |xi| of one number behind them."""

    def samples(self, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray | None]:
        """See ``Shards``."""
        a, y = self.shards.samples(worker, draw)
        xi = np.abs(ndtri(self.streams.uniform(worker, draw, a.shape[1])))
        return np.concatenate([a, self.sigma * xi[..., None].astype(a.dtype)], axis=2), y


class NoisySoftmax:
    """A multilayer perceptron that takes such samples."""

    def __init__(self, model: MLP) -> None:
        self.model = model

    def gradient(self, x: NDArray, a: NDArray, y: NDArray, c: NDArray) -> tuple[NDArray, NDArray]:
        """See ``Model``."""
        model = self.model
        noise = a[..., -1:]
        layers = model.layers(x)
        *values, logits = model.forward(layers, np.ascontiguousarray(a[..., :-1]))
        h = values[-1]
        rows = np.arange(len(x))[:, None]
        mine = layers[-1][0].transpose(0, 2, 1)[rows, y]  # W_y of each sample, [k, B, in]
        long_w, long_h = (np.sqrt(np.vecdot(v, v))[..., None] + 1e-12 for v in (mine, h))
        at = rows, np.arange(y.shape[1]), y
        logits[at] -= (noise * (long_w * long_h - np.vecdot(mine, h)[..., None]))[..., 0]
        losses, delta = cross_entropy(logits, y, c)
        push = -noise * delta[at][..., None]  # the loss's slope in the margin
        gradient = model.backward(x, layers, values, delta, push * (long_w / long_h * h - mine))
        into = model.layers(gradient)[-1][0].transpose(0, 2, 1)
        np.add.at(into, (rows, y), push * (long_h / long_w * mine - h))
        return losses, gradient


@TASKS.register("noisy-softmax")
def noisy_softmax(
    task: Annotated[str | EmpiricalRisk | TorchTask, Holds(TASKS)] = "mlp",
    noise: NonNegative = 0.1,
    *,
    workers: Count = 10,
    seed: Seed = 0,
) -> EmpiricalRisk | TorchTask:
    """A classifier whose gradients are of a softmax with noise; it is evaluated without.

    So are the exact gradients that some methods ask for, as ``page``: these train without.

    Args:
        task: ``mlp``, or a torch task whose model ends in an ``nn.Linear`` that scores the classes.
        noise: of the right class's score; 0: none.
        workers: of a task that is given as text.
        seed: of the noise, and of such a task; a torch task draws noise from its own seed.
    """
    made: Any = TASKS.parse(task, workers=workers, seed=seed) if isinstance(task, str) else task
    if isinstance(made, TorchTask):
        from offbeat.workers.tasks.torch.objectives import NoisySoftmaxLoss

        return made.with_objective(NoisySoftmaxLoss(made, noise))
    if type(made) is not EmpiricalRisk or not isinstance(made.model, MLP):
        raise ConfigError(f"noisy-softmax takes mlp or a torch task, not {made.spec}")
    inner: Any = copy.copy(made)
    taught: Any = copy.copy(made)
    taught.model = NoisySoftmax(made.model)
    taught.shards = WithXi(made.shards, noise, seed)
    inner.gradient = taught.gradient
    return inner
