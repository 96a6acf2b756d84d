"""Noisy softmax: training randomly lowers the logit of the correct class.

    f_y <- f_y - noise |xi| |W_y| |h| (1 - cos(W_y, h)),  xi ~ N(0, 1) for each sample

h is the last layer's input. The noise delays saturation, so easy samples keep their gradient.

Chen, Deng, Du, Noisy Softmax: Improving the Generalization Ability of DCNN via Postponing the Early
Softmax Saturation, CVPR 2017 (arXiv:1708.03769).
"""

import copy
from typing import Annotated, Any

import numpy as np
from numpy.typing import NDArray
from scipy.special import ndtri

from offbeat.core.errors import ConfigError
from offbeat.core.registry import Holds, NonNegative, PositiveInt, Seed
from offbeat.workers.tasks.contract import TASKS
from offbeat.workers.tasks.empirical import EmpiricalRisk, cross_entropy
from offbeat.workers.tasks.mlp import MLP
from offbeat.workers.tasks.noisy import NoisySamples
from offbeat.workers.tasks.torch.task import TorchTask


class WithXi(NoisySamples):
    """Shards that append each sample's noise factor, noise |xi|, as an extra feature."""

    def samples(self, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray | None]:
        a, y = self.shards.samples(worker, draw)
        xi = np.abs(ndtri(self.streams.uniform(worker, draw, a.shape[1])))
        return np.concatenate([a, self.sigma * xi[..., None].astype(a.dtype)], axis=2), y


class NoisySoftmax:
    """An MLP with the noisy softmax loss. It reads the noise factor from the last feature."""

    def __init__(self, model: MLP) -> None:
        self.model = model

    def gradient(self, x: NDArray, a: NDArray, y: NDArray, c: NDArray) -> tuple[NDArray, NDArray]:
        model = self.model
        noise = a[..., -1:]
        layers = model.layers(x)
        *values, logits = model.forward(layers, np.ascontiguousarray(a[..., :-1]))
        h = values[-1]
        rows = np.arange(len(x))[:, None]
        class_weights = layers[-1][0].transpose(0, 2, 1)[rows, y]  # W_y of each sample, [k, B, in]
        weight_norm, input_norm = (
            np.sqrt(np.vecdot(v, v))[..., None] + 1e-12 for v in (class_weights, h)
        )
        label_index = rows, np.arange(y.shape[1]), y
        logits[label_index] -= (
            noise * (weight_norm * input_norm - np.vecdot(class_weights, h)[..., None])
        )[..., 0]
        losses, delta = cross_entropy(logits, y, c)
        push = -noise * delta[label_index][..., None]  # the loss's derivative in the margin
        gradient = model.backward(
            x, layers, values, delta, push * (weight_norm / input_norm * h - class_weights)
        )
        last_gradient = model.layers(gradient)[-1][0].transpose(0, 2, 1)
        np.add.at(last_gradient, (rows, y), push * (input_norm / weight_norm * class_weights - h))
        return losses, gradient


@TASKS.register("noisy-softmax")
def noisy_softmax(
    task: Annotated[str | EmpiricalRisk | TorchTask, Holds(TASKS)] = "mlp",
    noise: NonNegative = 0.1,
    *,
    workers: PositiveInt = 10,
    seed: Seed = 0,
) -> EmpiricalRisk | TorchTask:
    """Train a classifier with the noisy softmax loss, and evaluate it without noise.

    Exact gradients have no noise either, so methods such as ``page`` train without it.

    Args:
        task: ``mlp``, or a torch task whose model ends in an ``nn.Linear`` that scores the classes.
        noise: Strength of the noise on the correct class's logit. 0 disables it.
        workers: Number of workers, if ``task`` is a spec string.
        seed: Seeds the noise, and ``task`` if it is a string. A torch task uses its own seed.
    """
    base = TASKS.parse(task, workers=workers, seed=seed) if isinstance(task, str) else task
    if isinstance(base, TorchTask):
        from offbeat.workers.tasks.torch.objectives import NoisySoftmaxLoss

        return base.with_objective(NoisySoftmaxLoss(base, noise))
    if type(base) is not EmpiricalRisk or not isinstance(base.model, MLP):
        raise ConfigError(f"noisy-softmax takes mlp or a torch task, not {base.spec}")
    result: Any = copy.copy(base)
    trainer: Any = copy.copy(base)
    trainer.model = NoisySoftmax(base.model)
    trainer.shards = WithXi(base.shards, noise, seed)
    result.gradient = trainer.gradient
    return result
