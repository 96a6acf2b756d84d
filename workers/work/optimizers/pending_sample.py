"""Copies a step's sampled entries from a GPU while that goes on computing."""

from typing import NamedTuple

import torch
from numpy.typing import NDArray
from torch import Tensor

from offbeat.core.tensors import allocate_host, to_numpy
from offbeat.workers.work.optimizers.step_length import StepOptions


class PendingSample(NamedTuple):
    """A step's sample that its meter has yet to get. A GPU has delivered it after the ``event``."""

    options: StepOptions
    values: Tensor
    event: "torch.cuda.Event | None"

    def read_values(self) -> NDArray:
        """Return the values. This waits for their copy, but not for what was queued after it."""
        if self.event is not None:
            self.event.synchronize()
        return to_numpy(self.values)


def start_sample_copy(options: StepOptions, values: Tensor) -> PendingSample:
    """Queue the copy of ``values`` to the host, if they are on a CUDA GPU."""
    if not values.is_cuda:
        return PendingSample(options, values, None)
    host = allocate_host(values.shape, values.dtype, values.device)
    host.copy_(values, non_blocking=True)
    event = torch.cuda.Event()
    event.record(torch.cuda.current_stream(values.device))
    return PendingSample(options, host, event)
