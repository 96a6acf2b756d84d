"""Keeps what a step has already averaged out of a compressor's input.

A script may accumulate several backward passes without ``no_sync()``. Each then adds to the mean of
the earlier ones. If a compressor encoded that sum again, its error would grow with every pass.
"""

import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

import torch
from torch import Tensor

from offbeat.core.parameter_vector import get_local
from offbeat.runtime.distributed.torch_internals import get_version


class EarlierMeans:
    """Copies the means that these ``parameters`` have, before a backward pass adds to them.

    A mean that the script has changed, as by ``zero_grad()``, is not copied.

    Attributes:
        copies: The copies by the parameter's index. They are equal on all ranks.
        were_dropped: Whether the script has discarded the last means without a step, as after an
            attack's pass. Their rounding errors must not enter the next gradient.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._means: dict[int, tuple[weakref.ref[Tensor], int]] = {}  # with their versions
        self.copies: dict[int, Tensor] = {}
        self.were_dropped = self._has_stepped = False
        hook = partial(_before_gradient, weakref.ref(self))
        self._hooks = [p.register_hook(hook) for p in parameters]

    def note_means(self) -> None:
        """Record that the gradients are means."""
        gradients = ((index, p.grad) for index, p in enumerate(self._parameters))
        self._means = {i: (weakref.ref(g), get_version(g)) for i, g in gradients if g is not None}
        self.copies = {}
        self.were_dropped = self._has_stepped = False

    def copy_means(self) -> None:
        """Copy the means that are unchanged, unless that has been done."""
        means, self._means = self._means, {}
        for index, (reference, version) in means.items():
            mean = self._parameters[index].grad
            if mean is not None and mean is reference() and get_version(mean) == version:
                self.copies[index] = get_local(mean).detach().clone()
        self.were_dropped |= bool(means) and not (self.copies or self._has_stepped)

    def note_step(self) -> None:
        """Note that the script has used the means, and may go on adding to them."""
        self._has_stepped = True

    def forget(self) -> None:
        """Note that an optimiser has used the means."""
        self._means, self.copies = {}, {}

    @contextmanager
    def subtracted(self) -> Iterator[None]:
        """Within the block, the gradients have only what is new."""
        self._add_copies(-1)
        yield
        self._add_copies(1)

    @torch.no_grad()
    def _add_copies(self, sign: int) -> None:
        for index, copy in self.copies.items():
            p = self._parameters[index]
            if p.grad is None:
                p.grad = torch.zeros_like(p)
            get_local(p.grad).add_(copy, alpha=sign)

    def close(self) -> None:
        """Remove the hooks."""
        for hook in self._hooks:
            hook.remove()


def _before_gradient(reference: weakref.ref[EarlierMeans], _: Tensor) -> None:
    if (earlier := reference()) is not None:
        earlier.copy_means()
