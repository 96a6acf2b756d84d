"""FedBR: local steps with two extra losses that reduce the bias towards a worker's own classes.

All workers share a few pseudo inputs, each the mean of 10 training samples of one worker. Let
u = features(.; w), z the features at the start of the round, P a projection and s the cosine
similarity. Each step descends in w on

    loss + mu contrast + lam H(uniform, classifier(u(pseudo)))
    contrast = -log( e^{t s(P u(pseudo), P z(pseudo))} / (the same + e^{t s(P u(pseudo), P u(x))}) )

after P has taken an ascent step on the contrast, to separate local features from global ones.
Pseudo input j is contrasted with sample j of the batch; the shorter list is repeated.

Guo, Tang, Lin, FedBR: Improving Federated Learning on Heterogeneous Data via Local Learning Bias
Reduction, ICML 2023 (arXiv:2205.13462). Checked against the authors' code (LINs-lab/FedBR).

Departures: the hidden layers of P are as wide as the features, whereas the authors' are twice as
wide (``hidden=2``). P is part of the model, and stored runs have this size. Steps have no momentum.
"""

from collections.abc import Callable
from functools import cached_property
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Self

import numpy as np
from numpy.typing import NDArray

from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.registry import NonNegative, Positive, PositiveInt
from offbeat.core.tensors import is_tensor, to_numpy
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.locking import synchronized
from offbeat.workers.tasks.torch.samples import generators
from offbeat.workers.tasks.torch.task import TorchTask
from offbeat.workers.tasks.views import weight_updates
from offbeat.workers.work.contract import WORK, WorkerState
from offbeat.workers.work.corrected import Corrected, walked

if TYPE_CHECKING:
    from torch import Tensor, nn


PSEUDO_SAMPLES = 10  # that are averaged into one pseudo input


class TwoPartTask(TorchTask):
    """A ``TorchTask`` for ``classifier(features(inputs))``, as the work ``fedbr`` requires.

    Args:
        features: The feature extractor.
        classifier: The classification head.
        loss: A function of the outputs and the targets.
        dataset: (input, target) pairs whose inputs are float tensors.
        pseudo: Number of pseudo inputs.
        hidden: Width of the projection's hidden layers, as a multiple of the feature size.
        **options: Passed to ``TorchTask``.
    """

    def __init__(
        self,
        features: "nn.Module",
        classifier: "nn.Module",
        loss: Callable[["Tensor", "Tensor"], "Tensor"],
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
        sample = dataset[0][0][None].cpu()
        nn = torch.nn
        with torch.no_grad():  # use a copy, since a forward pass can change buffers
            width = copy_module(features).cpu().eval()(sample).shape[1]
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(int(options.get("seed") or 0))
            widths = pairwise([width, hidden * width, hidden * width, width])
            layers = [nn.Linear(*shape, dtype=sample.dtype) for shape in widths]
        projection = nn.Sequential(layers[0], nn.ReLU(), layers[1], nn.ReLU(), layers[2])
        named = {"features": features, "classifier": classifier, "projection": projection}
        super().__init__(TwoPartModel(named), loss, dataset, **options)

    @cached_property
    def pseudo(self) -> "Tensor":
        """The pseudo inputs, to which the workers contribute in turn."""
        import torch

        shards = self.data_division.shards
        means = []
        with generators(self.device) as seed:
            for number in range(self._pseudo_count):
                shard = shards[number % len(shards)]
                draws = rng(self.seed, "pseudo", number)
                seed(number)
                rows = draws.choice(shard, min(PSEUDO_SAMPLES, len(shard)), replace=False)
                means.append(self.task_data.train.batch(rows)[0].mean(0))
        return torch.stack(means)

    def _copy(self, *outdated: str) -> Self:
        return super()._copy(*outdated, *(["pseudo"] if "data_division" in outdated else []))

    def _split(self, flat: "Tensor") -> list["Tensor"]:
        return self.torch_model.split(flat)

    def _run_submodule(self, name: str, pieces: list["Tensor"], inputs: "Tensor") -> "Tensor":
        """Run the submodule ``name`` with its parameters taken from ``pieces``."""
        import torch

        named = zip(self.tensor_names, pieces, strict=True)
        tensors = {
            key.removeprefix(f"{name}."): p for key, p in named if key.startswith(f"{name}.")
        }
        submodule = self.module.get_submodule(name)
        # Pseudo inputs are not data: they must not move the running statistics.
        tensors |= {key: buffer.clone() for key, buffer in submodule.named_buffers()}
        return torch.func.functional_call(submodule, tensors, (inputs,))

    def terms(
        self, pieces: list["Tensor"], start: list["Tensor"], inputs: "Tensor", t: float
    ) -> tuple["Tensor", "Tensor"]:
        """Return the contrastive loss and the cross-entropy to uniform labels.

        Args:
            pieces: The current parameter tensors.
            start: The parameter tensors at the start of the round.
            inputs: The minibatch's inputs.
            t: Sharpness of the contrast.
        """
        import torch

        f = torch.nn.functional
        pseudo = self.pseudo.to(self.device)
        common = self._run_submodule("features", pieces, pseudo)
        with torch.no_grad():
            initial = self._run_submodule("features", start, pseudo)
        local = self._run_submodule("features", pieces, inputs)
        # These have the same values but negated gradients, so P ascends where w descends.
        reversed_pieces = [2 * piece.detach() - piece for piece in pieces]
        u, z, v = (
            self._run_submodule("projection", reversed_pieces, part)
            for part in (common, initial, local)
        )
        pairs = torch.arange(max(len(u), len(v)), device=u.device)
        u = u[pairs % len(u)]
        z = z[pairs % len(z)]
        v = v[pairs % len(v)]
        near = f.cosine_similarity(u, z)
        far = f.cosine_similarity(u, v)
        uniform_loss = -f.log_softmax(
            self._run_submodule("classifier", pieces, common), dim=1
        ).mean()
        return f.softplus(t * (far - near)).mean(), uniform_loss

    @synchronized
    def bias(
        self,
        y: Array,
        start: Array,
        worker: NDArray,
        draw: NDArray,
        mu: float,
        lam: float,
        t: float,
        lr: float = 0.0,
    ) -> Array:
        """Return the gradients ``[k, d]`` of FedBR's two extra losses.

        The projection's part is the negative gradient of the contrast. The rest is computed after
        the projection has taken its step.

        Args:
            y: The current models ``[k, d]``.
            start: The models at the start of the round, ``[k, d]``.
            worker: The data shard of each job.
            draw: The minibatch index of each job.
            mu: Weight of the contrastive loss.
            lam: Weight of the cross-entropy to uniform labels.
            t: Sharpness of the contrast.
            lr: Step size of the projection.
        """
        import torch

        if self.shortcuts.recomputes:
            raise ConfigError(
                "fedbr cannot differentiate its extra terms through activation checkpointing. "
                "Switch checkpointing off, or use local-steps."
            )
        numbers = self.numbers(worker, draw)
        per_job = []
        projected = [name.startswith("projection.") for name in self.tensor_names]
        in_projection = self.load(np.repeat(projected, self.tensors))
        models, starts = (x if is_tensor(x) else self.load(x) for x in (y, start))
        jobs = zip(models, starts, self.rows(worker, draw), numbers, strict=True)
        with generators(self.device) as seed:
            for model, initial, rows, number in jobs:
                seed(number)
                inputs = self.task_data.train.batch(rows)[0]
                ascent = torch.zeros_like(model)
                if mu:
                    ascent = in_projection * self._differentiate(
                        model, initial, inputs, 1.0, 0.0, t
                    )
                gradient = self._differentiate(model - lr * ascent, initial, inputs, mu, lam, t)
                per_job.append(torch.where(in_projection, ascent, gradient))
        gradients = torch.stack(per_job)
        return gradients if is_tensor(y) else to_numpy(gradients)

    def _differentiate(
        self, y: "Tensor", start: "Tensor", inputs: "Tensor", mu: float, lam: float, t: float
    ) -> "Tensor":
        import torch

        flat = self.copy_for_module(y).requires_grad_()
        contrast, uniform_loss = self.terms(self._split(flat), self._split(start), inputs, t)
        return torch.autograd.grad(mu * contrast + lam * uniform_loss, flat)[0]


class DebiasedSteps(Corrected):
    """Local SGD on the task's loss plus FedBR's contrastive and uniform-label losses."""

    def __init__(self, lr: float, steps: int, mu: float, lam: float, t: float) -> None:
        self.lr = lr
        self.steps = steps
        self.mu = mu
        self.lam = lam
        self.t = t

    @weight_updates
    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        bias = getattr(task, "bias", None)  # also of a TwoPartTask with weight decay
        if bias is None:
            raise ConfigError(
                "fedbr needs features and a classifier. Use offbeat.workers.work.fedbr.TwoPartTask."
            )

        def take_step(y: Array, g: Array, active: NDArray, step: int) -> Array:
            if self.mu or self.lam:
                draws = draw[active] + step
                g = g + bias(
                    y, x[active], worker[active], draws, self.mu, self.lam, self.t, self.lr
                )
            return y - self.lr * g

        losses, y = walked(task, x, worker, draw, steps, take_step)
        return losses, x - y


@WORK.register("fedbr")
def fedbr(
    lr: Positive = 1e-2,
    *,
    steps: PositiveInt = 20,
    mu: NonNegative = 0.5,
    lam: NonNegative = 1.0,
    t: Positive = 2.0,
) -> DebiasedSteps:
    """FedBR: local steps that reduce local learning bias. It needs a ``TwoPartTask``.

    Args:
        lr: Learning rate of the local steps.
        steps: Number of local steps per job.
        mu: Weight of the contrastive loss. With mu = lam = 0, this is local SGD.
        lam: Weight of the loss that makes predictions on pseudo inputs uniform.
        t: Sharpness of the contrast, the paper's tau_1 = tau_2.
    """
    return DebiasedSteps(lr, steps, mu, lam, t)
