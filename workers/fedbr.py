"""FedBR: local steps that neither forget what all workers know nor favour their own classes.

Everyone has the same few pseudo inputs, means of samples.  With u = features(.; w), the round's
first features z, a projection P and cosines s, a step lowers

    loss + mu contrast + lam H(uniform, classifier(u(pseudo)))
    contrast = -log( e^{t s(P u(pseudo), P z(pseudo))} / (the same + e^{t s(P u(pseudo), P u(x))}) )

in w, and raises the contrast in P: P looks for what tells local features from common ones.

Guo, Tang, Lin, FedBR: Improving Federated Learning on Heterogeneous Data via Local Learning Bias
Reduction, ICML 2023 (arXiv:2205.13462).  Here P and w step at once, P with mu lr; that the contrast
is a mean over all pairs of a pseudo input and a sample is UNVERIFIED, as is how many are averaged.
"""

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.runtime.base.errors import ConfigError
from offbeat.runtime.base.randomness import rng
from offbeat.runtime.base.registry import Count, NonNegative, Positive
from offbeat.runtime.base.tensors import fetch, is_tensor
from offbeat.workers.corrected import Corrected, walked
from offbeat.workers.tasks.contract import Task, alone
from offbeat.workers.tasks.module import TorchTask
from offbeat.workers.tasks.samples import generators
from offbeat.workers.tasks.views import weight_updates
from offbeat.workers.work import WORK, Kept


class TwoPartTask(TorchTask):
    """``TorchTask`` of ``classifier(features(inputs))``, for ``fedbr``.

    Args:
        features, classifier: modules.
        loss, dataset, options: see ``TorchTask``; samples are pairs, inputs are tensors of floats.
        pseudo: how many pseudo inputs.
    """

    def __init__(
        self,
        features: Any,
        classifier: Any,
        loss: Callable[[Any, Any], Any],
        dataset: Any,
        *,
        pseudo: int = 32,
        **options: Any,
    ) -> None:
        import torch

        from offbeat.workers.tasks.torch_model import copy_module
        from offbeat.workers.tasks.two_part import TwoPartModel

        order = rng(options.get("seed") or 0, "pseudo").permutation(len(dataset))
        parts = np.array_split(order, min(pseudo, len(dataset)))
        means = [torch.stack([dataset[i][0] for i in part.tolist()]).mean(0) for part in parts]
        self.pseudo = torch.stack(means)
        nn = torch.nn
        with torch.no_grad():  # of a copy, which may count batches
            width = copy_module(features).eval()(self.pseudo[:1]).shape[1]
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(options.get("seed") or 0)
            layers = [nn.Linear(width, width, dtype=self.pseudo.dtype) for _ in range(3)]
        projection = nn.Sequential(layers[0], nn.ReLU(), layers[1], nn.ReLU(), layers[2])
        named = {"features": features, "classifier": classifier, "projection": projection}
        super().__init__(TwoPartModel(named), loss, dataset, **options)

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
        near, far = f.cosine_similarity(u, z), f.cosine_similarity(u[:, None], v[None], dim=2)
        even = -f.log_softmax(self._part("classifier", pieces, common), dim=1).mean()
        return f.softplus(t * (far - near[:, None])).mean(), even

    @alone
    def bias(
        self, y: Any, start: Any, worker: NDArray, draw: NDArray, mu: float, lam: float, t: float
    ) -> Any:
        """Gradients ``[k, d]`` at ``y`` of what comes to the loss in rounds from ``start``."""
        import torch

        if self.shortcuts.recomputes:
            raise ConfigError(
                "fedbr cannot differentiate its extra terms through activation checkpointing. "
                "Switch checkpointing off, or use local-steps."
            )
        numbers, slopes = self.numbers(worker, draw), []
        jobs = zip(self.load(y), self.load(start), self.rows(worker, draw), numbers, strict=True)
        with generators(self.device) as seed:
            for one, first, mine, number in jobs:
                seed(number)
                flat = self.copy_for_module(one).requires_grad_()
                inputs = self._samples(mine)[0]
                contrast, even = self.terms(self._pieces(flat), self._pieces(first), inputs, t)
                slopes += torch.autograd.grad(mu * contrast + lam * even, flat)
        gradients = torch.stack(slopes)
        return gradients if is_tensor(y) else fetch(gradients)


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
                "fedbr needs features and a classifier: offbeat.workers.fedbr.TwoPartTask"
            )

        def debiased(y: Any, g: Any, on: NDArray, step: int) -> Any:
            if self.mu or self.lam:
                at = worker[on], draw[on] + step
                g = g + bias(y, x[on], *at, self.mu, self.lam, self.t)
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
