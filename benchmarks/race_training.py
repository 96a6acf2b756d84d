"""PyTorch's baselines and the accumulation of gradients, which the races against DDP share."""

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Any

import torch
import torch.distributed as dist
from race_settings import Contender
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as power_sgd
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel

from offbeat import DistributedOptimizer

POWERSGD_RANK = 4


class OrderedPowerSGD:
    """PyTorch's PowerSGD hook, which starts on a bucket once the one before is complete.

    The hook starts collectives from callbacks. With several buckets under way, gloo's threads would
    start them in different orders on different ranks, or all wait in a callback.
    """

    def __init__(self) -> None:
        # DDP needs two plain steps to settle its buckets.
        self._state = power_sgd.PowerSGDState(None, POWERSGD_RANK, start_powerSGD_iter=2)
        self._previous: torch.futures.Future[Tensor] | None = None

    def reduce_bucket(self, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
        if self._previous is not None:
            self._previous.wait()
        self._previous = power_sgd.powerSGD_hook(self._state, bucket)
        return self._previous


def wrap_in_ddp(contender: Contender, model: nn.Module) -> nn.Module:
    """Return the model of a baseline. Buffers stay local, as with offbeat."""
    wrapped = DistributedDataParallel(
        model, forward_sync_buffers=False, gradient_as_bucket_view=True
    )
    if contender.hook == "float16":
        wrapped.register_comm_hook(None, fp16_compress_hook)
    elif contender.hook == "powersgd":
        wrapped.register_comm_hook(OrderedPowerSGD(), OrderedPowerSGD.reduce_bucket)
    return wrapped


def accumulate_gradients(
    model: Any, optimizer: Any, micro_batches: Sequence[Any], find_loss: Callable[[Any], Tensor]
) -> None:
    """Compute a step's gradient. Only the last micro-batch communicates."""
    no_sync = (optimizer if isinstance(optimizer, DistributedOptimizer) else model).no_sync
    optimizer.zero_grad()
    for index, micro_batch in enumerate(micro_batches):
        with no_sync() if index < len(micro_batches) - 1 else nullcontext():
            find_loss(micro_batch).backward()
