"""Target projection: each hidden layer learns from a target of its own, and nothing goes back.

Layer l is to answer t = act(P_l y), P_l random and fixed, y the sample's class; its weights go by

    h' [(out - t) act'(out)]        or the sign of (out - t)

h its input, the last layer's by the loss.  One layer's activations are alive at a time.

Lomnitz, Daniels, Zhang, Piacentino, Learning with Local Gradients at the Edge, 2022
(arXiv:2208.08503).
"""

import copy
from typing import Annotated, Any, Literal

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.registry import Count, Holds, Seed
from offbeat.workers.tasks.contract import TASKS
from offbeat.workers.tasks.empirical import EmpiricalRisk, cross_entropy
from offbeat.workers.tasks.mlp import MLP
from offbeat.workers.tasks.torch.task import TorchTask

__all__ = ["OwnTargets", "target_projection"]


class OwnTargets:
    """A multilayer perceptron whose "gradients" are those of its layers' own targets."""

    def __init__(self, model: MLP, sign: bool, seed: int) -> None:
        self.model = model
        self.sign = sign
        classes = model.shapes[-1][1]
        self.targets = [
            model.active(rng(seed, "targets", layer).standard_normal((classes, width)))
            for layer, (_, width) in enumerate(model.shapes[:-1])
        ]

    def gradient(self, x: NDArray, a: NDArray, y: NDArray, c: NDArray) -> tuple[NDArray, NDArray]:
        """See ``Model``."""
        model = self.model
        h = a
        gradient = np.empty(x.shape, x.dtype)
        losses = np.zeros(len(x), x.dtype)
        for depth, (own, into) in enumerate(
            zip(model.layers(x), model.layers(gradient), strict=True)
        ):
            out = np.matmul(h, own[0]) + own[1]
            if depth == len(self.targets):
                losses, delta = cross_entropy(out, y, c)
            else:
                out = model.active(out)
                off = out - self.targets[depth].astype(x.dtype)[y]
                delta = (np.sign(off) if self.sign else off) * model.rising(out) * c[:, None]
            np.matmul(h.transpose(0, 2, 1), delta, out=into[0])
            delta.sum(axis=1, keepdims=True, out=into[1])
            h = out
        return losses, gradient


@TASKS.register("target-projection")
def target_projection(
    task: Annotated[str | EmpiricalRisk | TorchTask, Holds(TASKS)] = "mlp",
    *,
    norm: Literal["l2", "l1"] = "l2",
    workers: Count = 10,
    seed: Seed = 0,
) -> EmpiricalRisk | TorchTask:
    """A classifier trained without back-propagation: each layer by itself, at its own targets.

    Args:
        task: ``mlp``, or a torch classifier whose Linear and Conv layers form one chain. What is
            evaluated is its own loss. A torch model keeps all activations, so it saves no memory.
        norm: of a layer's distance to its target.
        workers: of a task that is given as text.
        seed: of the targets, and of such a task.
    """
    made: Any = TASKS.parse(task, workers=workers, seed=seed) if isinstance(task, str) else task
    if isinstance(made, TorchTask):
        from offbeat.workers.tasks.torch.objectives import LayerTargetsLoss

        return made.with_objective(LayerTargetsLoss(made, norm == "l1", seed))
    if type(made) is not EmpiricalRisk or not isinstance(made.model, MLP):
        raise ConfigError(f"target-projection takes mlp or a torch task, not {made.spec}")
    inner: Any = copy.copy(made)
    taught: Any = copy.copy(made)
    taught.model = OwnTargets(made.model, norm == "l1", seed)
    inner.gradient = taught.gradient
    inner.full = taught.full
    return inner
