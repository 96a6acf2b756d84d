"""A ``SharedBatchSampler`` with the very batches that a trainer's ranks have under DDP."""

import math
from collections.abc import Sized
from typing import Any

import torch
from torch import Tensor

from offbeat.runtime.distributed.data.sampler import SharedBatchSampler


class DDPOrderSampler(SharedBatchSampler):
    """Repeats an epoch's first samples at its end, so that all ranks have equally many.

    Args:
        dataset: The whole data set.
        batch_size: The samples in one rank's batch.
        total: The samples of all ranks in an epoch.
        deals_samples: Whether the ranks take single samples in turn, as with torch's
            ``DistributedSampler``. With Accelerate they take whole batches in turn.
        options: Those of ``SharedBatchSampler``.
    """

    def __init__(
        self, dataset: Sized, batch_size: int, total: int, deals_samples: bool, **options: Any
    ) -> None:
        super().__init__(range(total), batch_size, **options)
        self._dataset_size = len(dataset)
        self._deals_samples = deals_samples

    def _make_order(self, epoch: int) -> Tensor:
        size, ranks = self._dataset_size, self.num_replicas
        order = self._permute(size, epoch) if self.shuffle else torch.arange(size, device="cpu")
        order = order.repeat(math.ceil(self.num_samples / size))[: self.num_samples]
        if not self._deals_samples:
            return order
        steps = order.split(ranks * self.batch_size)
        return torch.cat([step.view(-1, ranks).T.flatten() for step in steps])
