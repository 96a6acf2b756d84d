"""Determines which predictions are correct, from the loss or from the user's accuracy function."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError

if TYPE_CHECKING:
    from torch import Tensor


Hits = Callable[[Any, Any], Any]
"""Maps outputs and targets to a mask of the correct predictions, or to None if undefined."""


def known(loss: Any, outputs: object, targets: object) -> Hits | None:
    """Infer the accuracy function from ``loss``; None if it is not a known classification loss.

    The loss is recognised if it is one of torch's, or returns the same values as one of them. For
    cross-entropy and similar losses, the largest output is the prediction. For binary cross-entropy
    the threshold is 0 for logits and 1/2 for probabilities.

    Args:
        loss: A function of outputs and targets.
        outputs: The model's outputs for a sample batch.
        targets: That batch's targets.
    """
    import torch

    if not (torch.is_tensor(outputs) and torch.is_tensor(targets)):
        return None
    nn = torch.nn
    functional = torch.nn.functional
    largest = partial(_compare_argmax, get_ignore_index(loss))
    rules: dict[Any, Hits] = dict.fromkeys(
        [
            functional.cross_entropy,
            functional.nll_loss,
            functional.multi_margin_loss,
            nn.CrossEntropyLoss,
            nn.NLLLoss,
            nn.MultiMarginLoss,
        ],
        largest,
    )
    logits = partial(_compare_threshold, 0.0)
    probabilities = partial(_compare_threshold, 0.5)
    rules |= {functional.binary_cross_entropy_with_logits: logits, nn.BCEWithLogitsLoss: logits}
    rules |= {functional.binary_cross_entropy: probabilities, nn.BCELoss: probabilities}
    function = loss.func if isinstance(loss, partial) else loss
    for named in (function, type(function)):
        if getattr(named, "__hash__", None) and named in rules:
            return rules[named]
    real = outputs.detach()
    draws = torch.Generator(real.device).manual_seed(0)
    for reference, hits in (
        (functional.cross_entropy, largest),
        (functional.nll_loss, largest),
        (_with_reshape(functional.binary_cross_entropy_with_logits), logits),
        (_with_reshape(functional.binary_cross_entropy), probabilities),
    ):
        z = torch.rand(real.shape, generator=draws, dtype=real.dtype, device=real.device)
        if hits is not probabilities:
            z = 8 * z - 4
        if _losses_agree(loss, reference, z, targets):
            return hits
    return None


def known_of_logits(outputs: Any, targets: Any) -> Hits | None:
    """Return the rule for a classifier that returns its own loss and ``logits [B, C]``, or None."""
    logits = outputs.get("logits") if isinstance(outputs, Mapping) else None
    if logits is None or logits.ndim != 2 or logits.shape[1] < 2:
        return None
    if getattr(targets, "ndim", 0) != 1 or targets.is_floating_point():
        return None
    return _compare_logits


def _compare_logits(outputs: Mapping[str, Tensor], targets: Tensor) -> Tensor | None:
    return _compare_argmax(-100, outputs["logits"], targets)


def _losses_agree(loss: Hits, like: Hits, z: Tensor, targets: Tensor) -> bool:
    """Return whether two losses agree on the outputs ``z``."""
    try:
        one, other = (float(f(z.clone(), targets.clone())) for f in (loss, like))
    except Exception:  # one of them rejects these inputs, so they differ
        return False
    return abs(one - other) <= 1e-4 * abs(other)


def _with_reshape(loss: Hits) -> Hits:
    """Return ``loss`` with the outputs reshaped to the targets' shape."""
    return lambda z, targets: loss(z.reshape(targets.shape), targets.to(z.dtype))


def get_ignore_index(loss: object) -> int:
    """Return the label that a loss leaves out; torch's default if it names none."""
    if isinstance(loss, partial):
        return int(loss.keywords.get("ignore_index", -100))
    return int(getattr(loss, "ignore_index", -100))


def _compare_argmax(ignored: int, outputs: Tensor, targets: Tensor) -> Tensor | None:
    if outputs.ndim < 2:
        return None
    classes = outputs.argmax(1)
    if not targets.is_floating_point():
        counted = targets != ignored
        return (classes == targets)[counted] if classes.shape == targets.shape else None
    if targets.shape != outputs.shape or not one_hot(targets):
        return None
    return classes == targets.argmax(1)


def _compare_threshold(threshold: float, outputs: Tensor, targets: Tensor) -> Tensor | None:
    if outputs.numel() != targets.numel() or outputs.numel() != len(targets):
        return None  # accuracy is ambiguous with several labels per sample
    wanted = targets.reshape(-1)
    if not bool(((wanted == 0) | (wanted == 1)).all()):
        return None
    return (outputs.reshape(-1) > threshold) == (wanted == 1)


def one_hot(targets: Array) -> bool:
    """Return whether ``targets [B, C, ...]`` are one-hot along the class dimension."""
    return bool((((targets == 0) | (targets == 1)).all()) and (targets.sum(1) == 1).all())


def said(accuracy: Hits, outputs: object, targets: object, count: int) -> Hits:
    """Validate the user's ``accuracy`` function on a batch of ``count`` samples, and return it.

    Raises:
        ConfigError: It does not return one value from 0 to 1 per sample.
    """
    import torch

    score = accuracy(outputs, targets)
    if not torch.is_tensor(score) or score.numel() != count:
        shape = list(score.shape) if torch.is_tensor(score) else type(score).__name__
        raise ConfigError(
            f"TorchTask: accuracy returned {shape} for {count} samples. It must return whether "
            "each sample is correct, as (outputs.argmax(1) == targets) does."
        )
    if not bool(((score >= 0) & (score <= 1)).all()):
        raise ConfigError("TorchTask: accuracy returned numbers that are not from 0 to 1.")
    return accuracy
