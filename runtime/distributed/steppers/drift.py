"""The control variates of "delayed-nesterov-auto" in a script.

``algorithms/server/nesterov_auto.py`` has the rule. A replica knows only its own control variate
c_i, and the mean c of all. Each change of c_i travels with a job's update, and the round's mean of
those changes moves c. So c stays the mean of the c_i, up to rounding errors that later rounds send.

That no longer holds once a replica has left or joined, or has loaded a state of another round. All
replicas then *rebase*: each sends c_i - c with its next change, which makes c their mean again.

The changes of c_i double the length of a message, and a compressor applies to both halves.
"""

from collections import deque
from collections.abc import Collection
from typing import Any

import torch
from torch import Tensor

from offbeat.core.tensors import copy_in_pieces
from offbeat.runtime.distributed.model.parameters import LoopParameters


class DriftCorrection:
    """Adds c - c_i to the gradients of this process's part of the ``parameters``.

    ``blend`` is the weight of the latest job in c_i.

    Attributes:
        needs_rebase: Whether c may not fit this replica's c_i, which the others have yet to learn.
    """

    def __init__(self, parameters: LoopParameters, blend: float) -> None:
        self._blend = blend
        self._parameters = parameters
        self._own = torch.zeros(parameters.dim, dtype=parameters.dtype, device="cpu")  # c_i
        self._common = torch.zeros_like(self._own)  # c
        self._gap: Tensor | None = None  # the part of c_i that c lacks since a rebase, until sent
        # The changes of c_i that no round has brought yet, each with the gap that it carries.
        self._sent: deque[tuple[Tensor, Tensor | None]] = deque()
        self.needs_rebase = False
        # Of the current job, on the model's device:
        self._correction = parameters.allocate().zero_()
        self._total = parameters.allocate().zero_()  # the sum of the uncorrected gradients
        self._steps = [0] * len(parameters.sizes)  # by parameter, since optimisers may take turns

    def begin_job(self) -> None:
        """Fix the correction for the next local steps."""
        copy_in_pieces(self._correction, self._common - self._own)
        self._total.zero_()
        self._steps = [0] * len(self._steps)

    def correct_gradients(self, indices: Collection[int]) -> None:
        """Record and correct the gradients of the parameters that are about to step."""
        self._parameters.correct_gradients(self._correction, self._total, indices)
        for index in indices:
            self._steps[index] += 1

    def end_job(self) -> Tensor:
        """Return what to send. The change of c_i takes effect when a round brings that back."""
        change, sizes = torch.empty_like(self._own), self._parameters.sizes
        copy_in_pieces(change, self._total)
        pieces = zip(change.split(sizes), self._own.split(sizes), self._steps, strict=True)
        for piece, own, steps in pieces:
            if steps:
                piece.div_(steps).sub_(own).mul_(self._blend)
        gap, self._gap = self._gap, None
        self._sent.append((change, gap))
        return change if gap is None else change + gap

    def add_round(self, mean: Tensor, factor: float, has_own: bool) -> None:
        """Add ``factor`` times a round's ``mean`` change to c, and this replica's part to c_i."""
        self._common.add_(mean, alpha=factor)
        if has_own and self._sent:  # else this machine's last process has sent it
            self._own += self._sent.popleft()[0]

    def drop_change(self) -> None:
        """Forget the oldest change that was sent, since its round has had no room for it."""
        if self._sent and (gap := self._sent.popleft()[1]) is not None:
            self._gap = gap if self._gap is None else self._gap + gap

    def rebase(self) -> None:
        """Take c for this replica's part of the mean, as all replicas must at the same round."""
        self._gap, self.needs_rebase = self._own - self._common, False
        for _, gap in self._sent:
            if gap is not None:
                self._gap -= gap

    def clear(self) -> None:
        """Continue from zero, as all replicas must together."""
        self._own.zero_()
        self._common.zero_()
        self._sent.clear()
        self._gap, self.needs_rebase = None, False

    @property
    def own(self) -> Tensor:
        """The control variate c_i."""
        return self._own

    @property
    def common(self) -> Tensor:
        """The mean c."""
        return self._common

    @property
    def is_settled(self) -> bool:
        """Whether c has all of c_i."""
        gaps = [self._gap, *(gap for _, gap in self._sent)]
        return not self.needs_rebase and all(gap is None for gap in gaps)

    def load_common(self, common: Tensor, is_exact: bool) -> None:
        """Continue with the run's c. If it has changed, or is rounded, ask for a rebase."""
        is_same = torch.equal(common, self._common) and (is_exact or not common.any())
        self.needs_rebase = not (is_same and self.is_settled)
        self._common.copy_(common)
        if not self._own.any():  # a new replica corrects nothing until it knows its gradients
            self._own.copy_(common)
        self._sent.clear()
        self._gap = None

    def load_own(self, own: Tensor, is_settled: bool) -> None:
        """Continue with a c_i that was saved together with the current c."""
        self._own.copy_(own)
        self.needs_rebase = not is_settled

    def state(self) -> dict[str, Any]:
        """Return copies of the control variates, and of a job that has begun."""
        job = [self._correction, self._total] if any(self._steps) else []
        vectors = [vector.to("cpu", copy=True) for vector in (self._own, self._common, *job)]
        gap = None if self._gap is None else self._gap.clone()
        return {"vectors": vectors, "steps": list(self._steps), "gap": gap}

    def restore(self, state: dict[str, Any]) -> None:
        """Load what ``state`` returned on this replica."""
        own, common, *job = state["vectors"]
        self._own.copy_(own)
        self._common.copy_(common)
        self._gap = None if state["gap"] is None else state["gap"].to("cpu", copy=True)
        self.begin_job()
        if job:
            self._correction.copy_(job[0])
            self._total.copy_(job[1])
            self._steps = list(state["steps"])
