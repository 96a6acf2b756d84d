"""Training losses that the task wrappers put around a torch model.

The formulas and the papers are in the modules of ``wasserstein``, ``noisy``, ``noisy-softmax`` and
``target-projection``. Random numbers come from torch's generator, which is seeded for each job.
"""

import math
from typing import cast

import numpy as np
import torch
from torch import Tensor, nn

from offbeat.core.randomness import rng
from offbeat.workers.tasks.torch.layers import (
    find_chain,
    find_classifier,
    find_float_input,
    intercept,
    trial_batch,
)
from offbeat.workers.tasks.torch.model import Objective, TorchModel
from offbeat.workers.tasks.torch.samples import mapped
from offbeat.workers.tasks.torch.task import TorchTask

TINY = 1e-12  # added to lengths, whose gradient is otherwise undefined at zero


def _replace(inputs: object, old: Tensor, new: Tensor) -> object:
    return mapped(lambda part: new if part is old else part, inputs)


def _check_inputs(task: TorchTask, user: str) -> None:
    with trial_batch(task) as batch:
        find_float_input(*batch, user)


class WorstCaseLoss(Objective):
    """The loss of the worst inputs near the given ones, minus the price of their distance."""

    name = "wasserstein"
    is_random = False

    def __init__(self, task: TorchTask, gamma: float, ascent: int, rate: float) -> None:
        _check_inputs(task, self.name)
        self.gamma = gamma
        self.ascent = ascent
        self.rate = rate

    def compute(self, model: TorchModel, inputs: object, targets: object) -> Tensor:
        given = find_float_input(inputs, targets, self.name)
        worst = given
        with model.evaluation_mode():  # samples stay independent, and statistics do not move
            for _ in range(self.ascent):
                worst = worst.detach().requires_grad_()
                loss = model.plain_loss(_replace(inputs, given, worst.clone()), targets)
                (slope,) = torch.autograd.grad(loss * len(given), worst)
                worst = (worst + self.rate * (slope - self.gamma * (worst - given))).detach()
        price = self.gamma / 2 * (worst - given).square().sum() / len(given)
        return model.plain_loss(_replace(inputs, given, worst), targets) - price


class NoisyInputsLoss(Objective):
    """The loss of inputs with Gaussian noise."""

    name = "noisy"

    def __init__(self, task: TorchTask, sigma: float) -> None:
        _check_inputs(task, self.name)
        self.sigma = sigma

    def compute(self, model: TorchModel, inputs: object, targets: object) -> Tensor:
        given = find_float_input(inputs, targets, self.name)
        noisy = given + self.sigma * torch.randn_like(given)
        return model.plain_loss(_replace(inputs, given, noisy), targets)


class NoisySoftmaxLoss(Objective):
    """The loss with a random margin taken off the score of the right class."""

    name = "noisy-softmax"

    def __init__(self, task: TorchTask, noise: float) -> None:
        self.layer, _ = find_classifier(task, self.name)
        self.noise = noise

    def compute(self, model: TorchModel, inputs: object, targets: object) -> Tensor:
        assert isinstance(targets, Tensor)
        features: list[Tensor] = []

        def lower(name: str, scores: Tensor) -> Tensor:
            classes, is_counted = _read_classes(targets, scores.shape[1])
            h = features[0]
            w = cast(nn.Linear, model.module.get_submodule(name)).weight[classes]
            margin = (w.norm(dim=1) + TINY) * (h.norm(dim=1) + TINY) - (w * h).sum(dim=1)
            lost = self.noise * torch.randn_like(margin).abs() * margin * is_counted
            return scores.scatter_add(1, classes[:, None], -lost[:, None].to(scores.dtype))

        with intercept(model.module, [self.layer], lambda _, h: features.append(h), lower):
            return model.plain_loss(inputs, targets)


class LayerTargetsLoss(Objective):
    """The task's loss, whose gradient is that of each hidden layer's distance to its own target.

    A hidden layer is a Linear or Conv layer with everything up to the next one. Its targets are
    what that makes of fixed random outputs, one for each class. A convolution's distance is
    averaged over its positions, so that it tolerates the same learning rate as a linear layer.
    """

    name = "target-projection"
    is_random = False

    def __init__(self, task: TorchTask, sign: bool, seed: int) -> None:
        self.sign = sign
        self.layers = find_chain(task, self.name)
        _, classes = find_classifier(task, self.name)
        depths = {name: depth for depth, name in enumerate(self.layers)}
        seen: dict[str, Tensor] = {}
        self.positions: dict[str, int] = {}

        def randomise(name: str, output: Tensor) -> Tensor:
            draws = rng(seed, "targets", depths[name]).standard_normal((classes, *output.shape[1:]))
            self.positions[self.layers[depths[name] + 1]] = math.prod(output.shape[2:])
            return torch.from_numpy(draws).to(output)

        def record(name: str, given: Tensor) -> None:
            seen[name] = given

        model = task.torch_model
        trial = task.trial
        with trial_batch(task), torch.no_grad():
            batch = trial.load_batch(np.resize(trial.rows, classes))
            with (
                intercept(model.module, self.layers[:-1], after=randomise),
                intercept(model.module, self.layers[1:], before=record),
            ):
                model.forward(*batch)
        self.targets = seen  # by the layer that receives the hidden one's output

    def compute(self, model: TorchModel, inputs: object, targets: object) -> Tensor:
        assert isinstance(targets, Tensor)
        distances: list[Tensor] = []

        def cut(name: str, hidden: Tensor) -> Tensor:
            wanted = self.targets[name].to(hidden)
            classes, is_counted = _read_classes(targets, len(wanted))
            error = (hidden - wanted[classes]).flatten(1)
            per_sample = error.abs().sum(dim=1) if self.sign else error.square().sum(dim=1) / 2
            per_sample = per_sample / self.positions[name]
            distances.append((per_sample * is_counted).sum() / is_counted.sum().clamp(min=1))
            return hidden.detach()

        with intercept(model.module, self.layers[1:], before=cut):
            loss = model.plain_loss(inputs, targets)
        local = torch.stack(distances).sum()
        return loss + (local - local.detach())


def _read_classes(targets: Tensor, count: int) -> tuple[Tensor, Tensor]:
    """Return valid class indices, and which samples count: an ``ignore_index`` does not."""
    is_counted = (targets >= 0) & (targets < count)
    return targets.long().clamp(0, count - 1), is_counted
