"""Warnings about a model or data that can be trained, but probably not as their author intends."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from offbeat.workers.tasks.torch.samples import Samples
from offbeat.workers.tasks.torch.validation import Trial

if TYPE_CHECKING:
    from torch import nn


log = logging.getLogger("offbeat")


def warn_of_eval_mode(module: nn.Module) -> None:
    """Warn of normalisation and dropout layers that are in eval mode within a trainable part."""
    parts = dict(module.named_modules())
    names = [
        name
        for name, part in parts.items()
        if not part.training and _depends_on_mode(part) and _is_trained(name, parts)
    ]
    if names:
        log.warning(
            "TorchTask: %d BatchNorm or dropout layer(s) in trainable parts of the model are in "
            'eval mode ("%s" is the first), so their statistics stay fixed and nothing is dropped. '
            "This happens when a pretrained model gets a new head or a wrapper. Call model.train() "
            "before you make the task, or freeze these parts with requires_grad_(False).",
            len(names),
            names[0],
        )


def _depends_on_mode(part: nn.Module) -> bool:
    from torch.nn.modules.dropout import _DropoutNd

    if isinstance(part, _DropoutNd):
        return part.p > 0
    # Attention, recurrent and stochastic-depth layers have a rate instead of a dropout layer.
    rates = [getattr(part, name, None) for name in ("dropout", "attention_dropout", "drop_prob")]
    if any(isinstance(rate, float) and rate > 0 for rate in rates):
        return True
    return bool(getattr(part, "track_running_stats", False))


def _is_trained(name: str, parts: dict[str, nn.Module]) -> bool:
    """Return whether a layer, or else the nearest module around it with parameters, is trained."""
    while name and next(parts[name].parameters(), None) is None:
        name = name.rpartition(".")[0]
    return any(parameter.requires_grad for parameter in parts[name].parameters())


def warn_of_random_collate(trial: Trial, samples: Samples) -> None:
    """Warn if evaluation would use a collate function that changes samples at random."""
    with trial.seeding():
        is_random = samples.collates_randomly(trial.rows)
    if is_random:
        log.warning(
            "TorchTask: collate draws random numbers, as Mixup does, and evaluation uses it too. "
            "Pass eval_collate= to evaluate on unchanged samples, for example "
            "torch.utils.data.default_collate. If the draws belong to evaluation, as in masked "
            "language modelling, pass the same function as eval_collate."
        )
