"""Recognises, in a flat gradient, the parameters that had none and that PyTorch would skip.

A flat gradient has zeros for them. Zeros alone prove nothing, since a gradient may exist and be
zero. So only *optional* parameters are examined: those that a backward pass is known to leave out.
One that has a nonzero gradient is always trained, and a model that has none pays nothing.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

from numpy.typing import NDArray

from offbeat.core.array_types import Array, as_declared
from offbeat.core.tensors import get_namespace

if TYPE_CHECKING:
    from torch import Tensor


def drop_zero_gradients(optional: Sequence[Tensor]) -> None:
    """Set ``.grad`` of these parameters to None where it is zero. It reads once from a device."""
    import torch

    gradients = [(p, p.grad) for p in optional if p.grad is not None]
    if not gradients:
        return
    sums = torch.stack([_sum_magnitudes(gradient) for _, gradient in gradients]).tolist()
    for (parameter, _), total in zip(gradients, sums, strict=True):
        if total == 0:
            parameter.grad = None


def _sum_magnitudes(gradient: Tensor) -> Tensor:
    """Sum over all shards, whose ranks must skip the same parameters."""
    total = gradient.abs().sum()
    return total.full_tensor() if hasattr(total, "full_tensor") else total


def _find_used_rows(gradient: Array, part: slice) -> NDArray:
    """Return ``[..., 1]``: whether ``part`` has a nonzero entry. It stays on the device."""
    used: NDArray = (as_declared(gradient)[..., part] != 0).any(-1)[..., None]
    return used


def add_weight_decay(gradient: Array, decay: Array, optional: Sequence[slice]) -> NDArray:
    """Return ``gradient + decay``, ``[..., d]``, except for the parameters without a gradient."""
    total = as_declared(gradient + decay)
    for part in optional:
        total[..., part] *= _find_used_rows(gradient, part)
    return total


@contextmanager
def preserve_unused(
    arrays: Sequence[NDArray], gradient: NDArray, optional: Sequence[slice]
) -> Iterator[None]:
    """Undo what the block does to the parameters without a gradient, in ``arrays [k, d]``."""
    lib = get_namespace(gradient)
    saved = []
    for part in optional:
        used = _find_used_rows(gradient, part)
        views = [array[:, part] for array in arrays]
        saved += [(used, view, lib.asarray(view, copy=True)) for view in views]
    yield
    for used, view, before in saved:
        view[:] = lib.where(used, view, before)
