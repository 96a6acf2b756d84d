"""Collects AsGrad's gradients for the optimisers that take one step on the mean of n."""

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from offbeat.core.parameter_vector import get_local
from offbeat.core.tensors import apply_to_each, copy_tensors
from offbeat.runtime.distributed.model.optimizer_set import list_parameter_ids
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.steppers.gradients import set_gradient

TOTAL, COUNTS = "gradient total", "gradient counts"  # in a stepper's state


class WholeSteps:
    """Holds this process's part of an incomplete sum of gradients, and of the last steps.

    Attributes:
        lead: How far a new job starts ahead of the model; None before the first step.
    """

    def __init__(self, parameters: LoopParameters, parts: int) -> None:
        self._parameters = parameters
        self._parts = parts
        self._total: Tensor | None = None
        self._counts: dict[str, int] = {}  # by optimiser
        self._layouts: dict[int, int] = {}  # the sparse dimensions of the parameters in the sum
        self.lead: Tensor | None = None

    @property
    def is_used(self) -> bool:
        """Whether any optimiser takes whole steps."""
        return self._total is not None

    def _list_pieces(
        self, optimizer: Optimizer, vector: Tensor
    ) -> list[tuple[int, Tensor, Tensor]]:
        own = list_parameter_ids(optimizer)
        pairs = enumerate(self._parameters.pair_with(vector))
        return [(index, p, piece) for index, (p, piece) in pairs if id(p) in own]

    def add_gradients(self, key: str, optimizer: Optimizer) -> Tensor | None:
        """Add an optimiser's gradients. After the n-th, replace them by the mean, and return it."""
        if self._total is None:
            self._total = self._parameters.allocate().zero_()
        pieces = self._list_pieces(optimizer, self._total)
        totals, gradients = [], []
        for index, p, total in pieces:
            if p.grad is not None:
                totals.append(total)
                gradients.append(get_local(p.grad))
                self._layouts[index] = p.grad.sparse_dim() if p.grad.is_sparse else 0
        apply_to_each("add_", totals, gradients)
        self._counts[key] = self._counts.get(key, 0) + 1
        if self._counts[key] < self._parts:
            return None
        del self._counts[key]
        mean = self._total / self._parts
        apply_to_each("zero_", [total for _, _, total in pieces])
        for index, p, piece in self._list_pieces(optimizer, mean):
            if index in self._layouts:
                set_gradient(p, piece.to(p.dtype), self._layouts.pop(index))
        return mean

    @contextmanager
    def following_step(
        self, optimizer: Optimizer, distances: Mapping[int, float]
    ) -> Iterator[None]:
        """Set the ``lead`` to the block's step times the ``distances``, by each parameter's id."""
        if self.lead is None:
            self.lead = self._parameters.allocate().zero_()
        pieces = self._list_pieces(optimizer, self.lead)
        copy_tensors((lead, get_local(p)) for _, p, lead in pieces)
        yield
        leads = [lead for _, _, lead in pieces]
        apply_to_each("sub_", leads, [get_local(p) for _, p, _ in pieces])
        apply_to_each("mul_", leads, [-distances[id(p)] for _, p, _ in pieces])

    def state(self) -> dict[str, Any]:
        """Return the entries of a stepper's state. Only the total differs within an island."""
        if self._total is None or not self._counts:
            return {}
        counts = json.dumps([self._counts, list(self._layouts.items())])
        return {TOTAL: self._total.to("cpu", copy=True), COUNTS: counts}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue from a stepper's ``state``."""
        self._total, self._counts, self._layouts, self.lead = None, {}, {}, None
        if TOTAL in state:
            self._total = self._parameters.allocate().copy_(torch.as_tensor(state[TOTAL]))
            self._counts, layouts = json.loads(state[COUNTS])
            self._layouts = dict(layouts)
