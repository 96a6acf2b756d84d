"""Moves a script's ``clip_grad_norm_`` from its own gradient to the mean of "async-allreduce".

DDP clips the mean. With 16 ranks, one rank's gradient has up to four times its norm, and would be
clipped too much. So the call only returns that rank's norm, and its arguments travel with the
gradient, among the optimisers' settings. Every replica then clips the mean by them.
"""

import weakref
from collections.abc import Sequence

import torch
from torch import Tensor

from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.rounds.notes import Settings
from offbeat.runtime.distributed.steppers.clipping import find_gradient_norm
from offbeat.runtime.distributed.torch_internals import intercept_clipping

PREFIX = "clip "  # of a setting that is [max_norm, norm_type, *indices]; all parameters if none

_open: "weakref.WeakSet[ClipRequests]" = weakref.WeakSet()


class ClipRequests:
    """Collects the script's calls of ``clip_grad_norm_`` on the ``parameters``.

    Attributes:
        has_own_gradient: Whether they hold this rank's gradient. Otherwise a call clips at once, as
            in a step hook, where they hold the mean, or in an evaluation.
    """

    def __init__(self, parameters: LoopParameters) -> None:
        self._indices = {id(p): index for index, p in enumerate(parameters.parameters())}
        self._requests: Settings = {}
        self.has_own_gradient = False
        intercept_clipping(_request_clipping)
        _open.add(self)

    def add(self, tensors: Sequence[Tensor], max_norm: float, norm_type: float) -> bool:
        """Note a call, and return False if it is not about this rank's own gradient."""
        has_gradient = [id(p) in self._indices for p in tensors if p.grad is not None]
        if not (self.has_own_gradient and has_gradient and all(has_gradient)):
            return False
        indices = sorted({self._indices[id(p)] for p in tensors if id(p) in self._indices})
        listed = [] if len(indices) == len(self._indices) else indices
        self._requests[f"{PREFIX}{indices[0]} {len(indices)}"] = [max_norm, norm_type, *listed]
        return True

    def take(self) -> Settings:
        """Return the calls since the last gradient was handed over."""
        requests, self._requests = self._requests, {}
        self.has_own_gradient = False
        return requests

    def close(self) -> None:
        """Let ``clip_grad_norm_`` clip these parameters' own gradients again."""
        _open.discard(self)


def _request_clipping(tensors: Sequence[Tensor], max_norm: float, norm_type: float) -> bool:
    return any(requests.add(tensors, max_norm, norm_type) for requests in _open)


def clip_as_requested(parameters: Sequence[Tensor], settings: Settings) -> None:
    """Clip the mean, which the ``parameters`` hold as their gradients, as ``settings`` ask."""
    for name, request in settings.items():
        if name.startswith(PREFIX) and isinstance(request, list):
            max_norm, norm_type, *indices = request
            tensors = [parameters[int(index)] for index in indices] or parameters
            norm = find_gradient_norm(tensors, norm_type)
            torch.nn.utils.clip_grads_with_norm_(tensors, max_norm, norm)
