"""The control variates of ``delayed-nesterov-auto(correct_drift=true)`` in a script.

``algorithms/server/nesterov_auto.py`` has the rule. A replica knows only its own control variate
c_i, and the mean c of all. Each change of c_i travels with a job's update, and the round's mean of
those changes moves c. So c stays the mean of the c_i, up to rounding errors that later rounds send.

That no longer holds once a replica has left or joined, so all then restart from zero.
"""

from collections import deque
from collections.abc import Collection
from typing import Any

import torch
from torch import Tensor

from offbeat.runtime.distributed.model.parameters import LoopParameters


class DriftCorrection:
    """Adds c - c_i to the gradients of this process's part of the ``parameters``.

    ``blend`` is the weight of the latest job in c_i.
    """

    def __init__(self, parameters: LoopParameters, blend: float) -> None:
        self._blend = blend
        self._parameters = parameters
        self._own = torch.zeros(parameters.dim, dtype=parameters.dtype, device="cpu")  # c_i
        self._common = torch.zeros_like(self._own)  # c
        self._sent: deque[Tensor] = deque()  # the changes of c_i that no round has brought yet
        # Of the current job, on the model's device:
        self._correction = parameters.allocate().zero_()
        self._total = parameters.allocate().zero_()  # the sum of the uncorrected gradients
        self._steps = [0] * len(parameters.sizes)  # by parameter, since optimisers may take turns

    def begin_job(self) -> None:
        """Fix the correction for the next local steps."""
        self._correction.copy_(self._common - self._own)
        self._total.zero_()
        self._steps = [0] * len(self._steps)

    def correct_gradients(self, indices: Collection[int]) -> None:
        """Record and correct the gradients of the parameters that are about to step."""
        self._parameters.correct_gradients(self._correction, self._total, indices)
        for index in indices:
            self._steps[index] += 1

    def end_job(self) -> Tensor:
        """Return the change of c_i, which takes effect when a round brings it back."""
        change, sizes = self._total.to("cpu", copy=True), self._parameters.sizes
        pieces = zip(change.split(sizes), self._own.split(sizes), self._steps, strict=True)
        for piece, own, steps in pieces:
            if steps:
                piece.div_(steps).sub_(own).mul_(self._blend)
        self._sent.append(change)
        return change

    def add_round(self, mean: Tensor, factor: float, has_own: bool) -> None:
        """Add ``factor`` times a round's ``mean`` change to c, and this replica's part to c_i."""
        self._common.add_(mean, alpha=factor)
        if has_own and self._sent:  # else this machine's last process has sent it
            self._own += self._sent.popleft()

    def restart(self, drops_sent: bool) -> None:
        """Continue from zero, as all replicas must at the same round."""
        self._own.zero_()
        self._common.zero_()
        if drops_sent:
            self._sent.clear()

    def state(self) -> dict[str, Any]:
        """Return copies of the control variates, and of a job that has begun."""
        job = [self._correction, self._total] if any(self._steps) else []
        vectors = [vector.to("cpu", copy=True) for vector in (self._own, self._common, *job)]
        return {"vectors": vectors, "steps": list(self._steps)}

    def restore(self, state: dict[str, Any]) -> None:
        """Load what ``state`` returned on this replica."""
        own, common, *job = state["vectors"]
        self._own.copy_(own)
        self._common.copy_(common)
        self.begin_job()
        if job:
            self._correction.copy_(job[0])
            self._total.copy_(job[1])
            self._steps = list(state["steps"])
