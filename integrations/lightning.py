"""A callback that makes a Lightning Trainer one worker of a run.

trainer = Trainer(callbacks=[LightningCallback("tcp://host:5555")])
trainer.fit(module, data)

``DistributedStrategy`` instead trains the trainer's ranks with ``offbeat.DistributedOptimizer``.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from offbeat.core.imports import import_optional
from offbeat.integrations.lightning_strategy import DistributedStrategy
from offbeat.integrations.shuffling import reseed_samplers
from offbeat.runtime.join.run import Run, join

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer
    from torch import Tensor

__all__ = ["DistributedStrategy", "GossipStrategy", "LightningCallback"]

GossipStrategy = DistributedStrategy  # its name until 0.5.0

try:
    from lightning.pytorch import Callback
except ImportError:  # the class reports it when it is used
    Callback = object


class LightningCallback(Callback):
    """Joins when training begins, counts optimiser steps, stops the trainer when the run is over.

    The recorded loss of a step is the mean of what ``training_step`` returned for its batches. A
    batch for which it returned None has no loss. With manual optimisation, each batch in which any
    optimiser steps counts as one step.

    Args:
        address: The server's address.
        reseed: Whether each worker shuffles the training data with a seed of its own, also after
            ``seed_everything``.
        options: Further arguments of ``offbeat.join``.
    """

    def __init__(self, address: str, *, reseed: bool = True, **options: Any) -> None:
        import_optional("lightning", "lightning", "a Lightning Trainer's callback")
        self.address = address
        self.reseed = reseed
        self.options = options
        self.run: Run | None = None
        self.steps = 0  # the trainer's global step at the last recorded step
        self._losses: list[Tensor] = []  # of the batches since then

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Join and load the run's model, after any checkpoint of the trainer's."""
        self.run = join(self.address, pl_module, trainer.optimizers, **self.options).__enter__()
        self.steps = trainer.global_step
        self._losses = []
        if self.reseed:
            reseed_samplers(trainer.train_dataloader, self.run.worker)

    def on_train_batch_end(
        self,
        trainer: Trainer,
        pl_module: LightningModule,
        outputs: Tensor | Mapping[str, Tensor] | None,
        batch: object,
        batch_idx: int,
    ) -> None:
        """Collect the batch's loss, and record a step if the optimiser has made one."""
        assert self.run is not None
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if loss is not None and not self.run.over:
            self._losses.append(loss * trainer.accumulate_grad_batches)  # Lightning divided by it
        if trainer.global_step > self.steps and not self.run.over:
            losses = self._losses
            self._losses = []
            self.steps = trainer.global_step
            self.run.step(_average_finite(losses) if losses else None)
        trainer.should_stop = trainer.should_stop or self.run.over

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leave the run, which gives an unfinished job to another worker."""
        self._leave()

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Leave the run at once, so that the server need not wait for a timeout."""
        self._leave(exception)

    def _leave(self, error: BaseException | None = None) -> None:
        if self.run is not None:
            self.run.__exit__(None if error is None else type(error), error, None)
            self.run = None


def _average_finite(losses: list[Tensor]) -> Tensor:
    """Return the mean of the finite losses, or NaN, without waiting for a GPU."""
    import torch

    stacked = torch.stack([torch.as_tensor(loss).detach().float().mean() for loss in losses])
    return stacked.where(stacked.isfinite(), torch.nan).nanmean()
