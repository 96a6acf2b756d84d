"""FedBR: local steps that neither forget what all workers know nor favour their own classes.

Everyone has the same few pseudo inputs, each the mean of 10 training samples of one worker.
With u = features(.; w), the round's first features z, a projection P and cosines s, a step lowers

    loss + mu contrast + lam H(uniform, classifier(u(pseudo)))
    contrast = -log( e^{t s(P u(pseudo), P z(pseudo))} / (the same + e^{t s(P u(pseudo), P u(x))}) )

in w, after P has made a step that raises the contrast: P looks for what tells local features from
common ones.  Pseudo input j is contrasted with sample j of the batch; the shorter list is repeated.

Guo, Tang, Lin, FedBR: Improving Federated Learning on Heterogeneous Data via Local Learning Bias
Reduction, ICML 2023 (arXiv:2205.13462).  Read against the authors' code (LINs-lab/FedBR).

Departures.  P is as wide inside as the features, where the authors' is twice as wide: P is part of
the model, and stored runs have this size.  ``hidden=2`` gives theirs.  Steps have no momentum.
"""

from collections.abc import Callable
from functools import cached_property
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Self

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.registry import Count, NonNegative, Positive
from offbeat.core.tensors import fetch, is_tensor
from offbeat.workers.tasks.contract import Task, alone
from offbeat.workers.tasks.torch.samples import generators
from offbeat.workers.tasks.torch.task import TorchTask
from offbeat.workers.tasks.views import weight_updates
from offbeat.workers.work.contract import WORK, Kept
from offbeat.workers.work.corrected import Corrected, walked

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["DebiasedSteps", "TwoPartTask", "fedbr"]

PSEUDO_SAMPLES = 10  # that are averaged into one pseudo input


class TwoPartTask(TorchTask):
    """``TorchTask`` of ``classifier(features(inputs))``, for ``fedbr``.

    Args:
        features, classifier: modules.
        loss, dataset, options: see ``TorchTask``; samples are pairs, inputs are tensors of floats.
        pseudo: how many pseudo inputs.
        hidden: the projection's inner width, as a multiple of the features'.
    """

    def __init__(
        self,
        features: Any,
        classifier: Any,
        loss: Callable[[Any, Any], Any],
        dataset: Any,
        *,
        pseudo: int = 32,
        hidden: int = 1,
        **options: Any,
    ) -> None:
        import torch

        from offbeat.workers.tasks.torch.model import copy_module
        from offbeat.workers.tasks.two_part import TwoPartModel

        self._pseudo_count = pseudo
        sample = dataset[0][0][None]
        nn = torch.nn
        with torch.no_grad():  # of a copy, which may count batches
            width = copy_module(features).eval()(sample).shape[1]
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(options.get("seed") or 0)
            widths = pairwise([width, hidden * width, hidden * width, width])
            layers = [nn.Linear(*shape, dtype=sample.dtype) for shape in widths]
        projection = nn.Sequential(layers[0], nn.ReLU(), layers[1], nn.ReLU(), layers[2])
        named = {"features": features, "classifier": classifier, "projection": projection}
        super().__init__(TwoPartModel(named), loss, dataset, **options)

    @cached_property
    def pseudo(self) -> "Tensor":
        """The pseudo inputs, to which the workers contribute in turn."""
        import torch

        shards, means = self._division[0], []
        with generators(self.device) as seed:
            for number in range(self._pseudo_count):
                shard = shards[number % len(shards)]
                draws = rng(self.seed, "pseudo", number)
                seed(number)
                rows = draws.choice(shard, min(PSEUDO_SAMPLES, len(shard)), replace=False)
                means.append(self._samples(rows)[0].mean(0))
        return torch.stack(means)

    def _copy(self, *outdated: str) -> Self:
        return super()._copy(*outdated, *(["pseudo"] if "_division" in outdated else []))

    def _pieces(self, flat: Any) -> list[Any]:
        return self.torch_model.split(flat)

    def _part(self, name: str, pieces: list[Any], inputs: Any) -> Any:
        import torch

        named = zip(self.tensor_names, pieces, strict=True)
        mine = {key.removeprefix(f"{name}."): p for key, p in named if key.startswith(f"{name}.")}
        # Pseudo inputs are not data: they must not move the running statistics.
        mine |= {key: buffer.clone() for key, buffer in self.module[name].named_buffers()}
        return torch.func.functional_call(self.module[name], mine, (inputs,))

    def terms(self, pieces: list[Any], start: list[Any], inputs: Any, t: float) -> tuple[Any, Any]:
        """The contrast, and H, with parameters ``pieces`` in a round that began at ``start``."""
        import torch

        f = torch.nn.functional
        pseudo = self.pseudo.to(self.device)
        common = self._part("features", pieces, pseudo)
        with torch.no_grad():
            first = self._part("features", start, pseudo)
        local = self._part("features", pieces, inputs)
        turned = [2 * piece.detach() - piece for piece in pieces]  # P climbs where w descends
        u, z, v = (self._part("projection", turned, part) for part in (common, first, local))
        pairs = torch.arange(max(len(u), len(v)), device=u.device)
        u, z, v = u[pairs % len(u)], z[pairs % len(z)], v[pairs % len(v)]
        near, far = f.cosine_similarity(u, z), f.cosine_similarity(u, v)
        even = -f.log_softmax(self._part("classifier", pieces, common), dim=1).mean()
        return f.softplus(t * (far - near)).mean(), even

    @alone
    def bias(
        self,
        y: Any,
        start: Any,
        worker: NDArray,
        draw: NDArray,
        mu: float,
        lam: float,
        t: float,
        lr: float = 0.0,
    ) -> Any:
        """Gradients ``[k, d]`` at ``y`` of what comes to the loss in rounds from ``start``.

        The projection's part is minus the gradient of the contrast. The rest is taken after the
        projection has made its step of size ``lr``.
        """
        import torch

        if self.shortcuts.recomputes:
            raise ConfigError(
                "fedbr cannot differentiate its extra terms through activation checkpointing. "
                "Switch checkpointing off, or use local-steps."
            )
        numbers, slopes = self.numbers(worker, draw), []
        projected = [name.startswith("projection.") for name in self.tensor_names]
        in_projection = self.load(np.repeat(projected, self.tensors))
        jobs = zip(self.load(y), self.load(start), self.rows(worker, draw), numbers, strict=True)
        with generators(self.device) as seed:
            for one, first, mine, number in jobs:
                seed(number)
                inputs = self._samples(mine)[0]
                climb = torch.zeros_like(one)
                if mu:
                    climb = in_projection * self._differentiate(one, first, inputs, 1.0, 0.0, t)
                slope = self._differentiate(one - lr * climb, first, inputs, mu, lam, t)
                slopes.append(torch.where(in_projection, climb, slope))
        gradients = torch.stack(slopes)
        return gradients if is_tensor(y) else fetch(gradients)

    def _differentiate(
        self, y: "Tensor", start: "Tensor", inputs: "Tensor", mu: float, lam: float, t: float
    ) -> "Tensor":
        import torch

        flat = self.copy_for_module(y).requires_grad_()
        contrast, even = self.terms(self._pieces(flat), self._pieces(start), inputs, t)
        return torch.autograd.grad(mu * contrast + lam * even, flat)[0]


class DebiasedSteps(Corrected):
    """Local steps on the loss and the two terms of the module."""

    def __init__(self, lr: float, steps: int, mu: float, lam: float, t: float) -> None:
        self.lr, self.steps, self.mu, self.lam, self.t = lr, steps, mu, lam, t

    @weight_updates
    def update(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray]:
        """See ``Work``."""
        bias = getattr(task, "bias", None)  # also of a TwoPartTask with weight decay
        if bias is None:
            raise ConfigError(
                "fedbr needs features and a classifier: offbeat.workers.work.fedbr.TwoPartTask"
            )

        def debiased(y: Any, g: Any, on: NDArray, step: int) -> Any:
            if self.mu or self.lam:
                at = worker[on], draw[on] + step
                g = g + bias(y, x[on], *at, self.mu, self.lam, self.t, self.lr)
            return y - self.lr * g

        losses, y = walked(task, x, worker, draw, steps, debiased)
        return losses, x - y


@WORK.register("fedbr")
def fedbr(
    lr: Positive = 1e-2,
    *,
    steps: Count = 20,
    mu: NonNegative = 0.5,
    lam: NonNegative = 1.0,
    t: Positive = 2.0,
) -> DebiasedSteps:
    """Local steps without local bias (FedBR), for a ``workers.fedbr.TwoPartTask``.

    Args:
        lr: of a local step.
        steps: of a job.
        mu: weight of the contrast; with mu = lam = 0 this is local SGD.
        lam: weight of even answers to the pseudo inputs.
        t: sharpness of the contrast, the paper's tau_1 = tau_2.
    """
    return DebiasedSteps(lr, steps, mu, lam, t)
