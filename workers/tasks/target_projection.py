"""Target projection: each hidden layer learns from its own target, without backpropagation.

Layer l has the target t = act(P_l y), where P_l is random and fixed and y is the sample's class.
With h the layer's input, its weights follow

    h' [(out - t) act'(out)]        or the same with the sign of (out - t)

The last layer follows the loss. Only one layer's activations are kept at a time.

Lomnitz, Daniels, Zhang, Piacentino, Learning with Local Gradients at the Edge, 2022
(arXiv:2208.08503).
"""

import copy
from typing import Annotated, Any, Literal

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.registry import Holds, PositiveInt, Seed
from offbeat.workers.tasks.contract import TASKS
from offbeat.workers.tasks.empirical import EmpiricalRisk, cross_entropy
from offbeat.workers.tasks.mlp import MLP
from offbeat.workers.tasks.torch.task import TorchTask


class OwnTargets:
    """An MLP whose "gradients" come from each layer's own target instead of backpropagation."""

    def __init__(self, model: MLP, sign: bool, seed: int) -> None:
        self.model = model
        self.sign = sign
        classes = model.shapes[-1][1]
        self.targets = [
            model.active(rng(seed, "targets", layer).standard_normal((classes, width)))
            for layer, (_, width) in enumerate(model.shapes[:-1])
        ]

    def gradient(self, x: NDArray, a: NDArray, y: NDArray, c: NDArray) -> tuple[NDArray, NDArray]:
        model = self.model
        h = a
        gradient = np.empty(x.shape, x.dtype)
        losses = np.zeros(len(x), x.dtype)
        layers = zip(model.layers(x), model.layers(gradient), strict=True)
        for depth, ((weights, bias), (weight_gradient, bias_gradient)) in enumerate(layers):
            out = np.matmul(h, weights) + bias
            if depth == len(self.targets):
                losses, delta = cross_entropy(out, y, c)
            else:
                out = model.active(out)
                error = out - self.targets[depth].astype(x.dtype)[y]
                delta = (np.sign(error) if self.sign else error) * model.rising(out) * c[:, None]
            np.matmul(h.transpose(0, 2, 1), delta, out=weight_gradient)
            delta.sum(axis=1, keepdims=True, out=bias_gradient)
            h = out
        return losses, gradient


@TASKS.register("target-projection")
def target_projection(
    task: Annotated[str | EmpiricalRisk | TorchTask, Holds(TASKS)] = "mlp",
    *,
    norm: Literal["l2", "l1"] = "l2",
    workers: PositiveInt = 10,
    seed: Seed = 0,
) -> EmpiricalRisk | TorchTask:
    """Train a classifier without backpropagation, each layer towards its own random target.

    Args:
        task: ``mlp``, or a torch classifier whose Linear and Conv layers form one chain.
            Evaluation uses its usual loss. A torch model keeps all activations, so it saves no
            memory.
        norm: The norm of a layer's distance to its target.
        workers: Number of workers, if ``task`` is a spec string.
        seed: Seeds the targets, and ``task`` if it is a string.
    """
    base = TASKS.parse(task, workers=workers, seed=seed) if isinstance(task, str) else task
    if isinstance(base, TorchTask):
        from offbeat.workers.tasks.torch.objectives import LayerTargetsLoss

        return base.with_objective(LayerTargetsLoss(base, norm == "l1", seed))
    if type(base) is not EmpiricalRisk or not isinstance(base.model, MLP):
        raise ConfigError(f"target-projection takes mlp or a torch task, not {base.spec}")
    result: Any = copy.copy(base)
    trainer: Any = copy.copy(base)
    trainer.model = OwnTargets(base.model, norm == "l1", seed)
    result.gradient = trainer.gradient
    result.full = trainer.full
    return result
