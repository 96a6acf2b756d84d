"""``self.log(sync_dist=True)`` in the training of ranks that take unequal numbers of batches."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch

from offbeat.integrations.mean_model import gather_objects
from offbeat.integrations.shared_steps import SharedSteps

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


LOG_ARGUMENTS = (
    "fx",
    "name",
    "prog_bar",
    "logger",
    "on_step",
    "on_epoch",
    "reduce_fx",
    "enable_graph",
    "add_dataloader_idx",
    "metric_attribute",
)


class SharedMetrics:
    """Reduces a step's metric over each rank's latest value, and an epoch's over all batches."""

    def __init__(self, trainer: Trainer, steps: SharedSteps) -> None:
        self._trainer = trainer
        self._steps = steps
        self.results = trainer.fit_loop.epoch_loop._results
        self._update = self.results.update_metrics

    def update_locally(self, key: str, value: Any, batch_size: int) -> None:
        """Log a value, and publish it in place of Lightning's all-reduce."""
        metric = self.results[key]
        sync = metric.meta.sync
        is_reduced = metric.is_tensor and metric.meta.on_step and _is_synchronized(metric)
        if not is_reduced or sync.group is not None or self._steps.is_lock_step:
            self._update(key, value, batch_size)
            return
        sync.should = False
        self._update(key, value, batch_size)
        sync.should = True
        self._steps.values[key] = float(value.detach())

    def reduce_step_values(self, by_rank: list[dict[str, float]]) -> None:
        """Replace this rank's published values by their reductions."""
        for key in self._steps.values:
            metric = self.results[key]
            latest = torch.tensor([one[key] for one in by_rank if key in one], dtype=torch.float64)
            metric._forward_cache = metric.meta.reduce_fx(latest).to(metric.value)

    def align_step_metrics(self) -> None:
        """Let a monitor find its metric on every rank, and a reduced one equal. All must call."""
        monitored = self._trainer.callback_metrics
        own = {name: torch.as_tensor(value).detach().cpu() for name, value in monitored.items()}
        gathered = gather_objects((own, self._steps.values))
        for theirs, _ in gathered:
            for name in theirs.keys() - monitored.keys():
                monitored[name] = theirs[name].to(self._trainer.strategy.root_device)
        self.reduce_step_values([values for _, values in gathered])

    def align_epoch_metrics(self) -> None:
        """Make all ranks reduce the same metrics in the same order. Every rank must call it."""
        own = {
            key: {name: getattr(metric.meta, name) for name in LOG_ARGUMENTS}
            | {"sync_dist": metric.meta.sync.should}
            for key, metric in self.results.valid_items()
            if metric.meta.on_epoch and _is_synchronized(metric)
        }
        logged = {key: one for theirs in gather_objects(own) for key, one in theirs.items()}
        for key, arguments in logged.items():
            if key not in self.results:  # only other ranks have had a batch that logs it
                self._add_empty_metric(key, arguments)
            metric = self.results[key] = self.results.pop(key)
            metric.has_reset = False
            metric._computed = None  # of an earlier epoch, if this rank has not logged it since
            if hasattr(metric, "cumulated_batch_size"):  # the mean of integers would be truncated
                metric.cumulated_batch_size = metric.cumulated_batch_size.to(metric.value)

    def _add_empty_metric(self, key: str, arguments: dict[str, Any]) -> None:
        module, strategy = self._trainer.lightning_module, self._trainer.strategy
        name = arguments["metric_attribute"]
        value = module.get_submodule(name) if name else torch.zeros((), device=module.device)
        self.results.log(value=value, sync_dist_fn=strategy.reduce, **arguments)
        if not name:
            self.results[key].reset()
            self._steps.values.pop(key, None)


def _is_synchronized(metric: Any) -> bool:
    sync = metric.meta.sync
    return not sync.rank_zero_only and (sync.should or not metric.is_tensor)
