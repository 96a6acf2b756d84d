"""The epoch of a Hugging Face Trainer on ``optimizer.batches``, for ranks with unequal shares."""

from __future__ import annotations

import math
from collections import defaultdict
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, SequentialSampler

from offbeat.integrations.ddp_order import DDPOrderSampler
from offbeat.integrations.mean_model import gather_objects
from offbeat.integrations.shared_steps import (
    STOP,
    SharedSteps,
    can_share_steps,
    copy_loader,
    has_shared_sampler,
)
from offbeat.integrations.transformers_progress import TrainerProgress
from offbeat.runtime.distributed.data.sampler import SharedBatchSampler
from offbeat.runtime.distributed.optimizer import DistributedOptimizer
from offbeat.runtime.distributed.steppers.balancing import assign_slots

if TYPE_CHECKING:
    from transformers import Trainer


OWNER = "DistributedTrainer"
FLAGS = (STOP, "should_epoch_stop", "should_evaluate", "should_save")  # that need all ranks
METRIC_SCHEDULERS = {"ReduceLROnPlateau", "GreedyLR"}  # an evaluation steps them


def open_trainer_loop(trainer: Trainer, wrapper: DistributedOptimizer) -> TrainerLoop | None:
    """Return the loop, or warn if the trainer needs its own. Every rank must call it."""
    prepared = trainer.callback_handler.train_dataloader
    loader = share_loader(prepared, trainer.args.seed, is_exact=not wrapper.is_asynchronous)
    obstacle = None
    if sum("_run_epoch" in vars(base) for base in type(trainer).__mro__) != 1:
        obstacle = "a subclass has its own training loop, or transformers is older than 5.3"
    elif trainer.args.enable_jit_checkpoint:
        obstacle = "enable_jit_checkpoint saves in the middle of a step"
    elif loader is None or len(loader) != len(prepared):
        obstacle = (
            "the training data is a stream, or has a custom sampler or loader. The ranks can share "
            "a dataset with a length, in random or sequential order"
        )
    if not can_share_steps(OWNER, obstacle):
        return None
    assert loader is not None
    return TrainerLoop(trainer, wrapper, loader)


def share_loader(loader: Any, seed: int, is_exact: bool) -> DataLoader | None:
    """Return the equivalent for all ranks of a loader that Accelerate has prepared, or None.

    If it ``is_exact``, it repeats the samples with which Accelerate fills an epoch's last step.
    """
    from accelerate.data_loader import BatchSamplerShard, SeedableRandomSampler

    shard: Any = getattr(loader, "batch_sampler", None)
    is_sharded = isinstance(shard, BatchSamplerShard)  # else the process group has one rank
    batches = shard.batch_sampler if is_sharded else shard
    sampler: Any = getattr(batches, "sampler", None)
    seed = gather_objects(getattr(sampler, "initial_seed", seed))[0]
    if has_shared_sampler(loader):
        return loader
    if (
        not (is_sharded or dist.get_world_size() == 1)
        or type(batches) is not BatchSampler
        or type(sampler) not in (RandomSampler, SeedableRandomSampler, SequentialSampler)
        or getattr(sampler, "replacement", False)
        or len(sampler) != len(loader.dataset)
        or not len(loader)
    ):
        return None
    size = loader.total_batch_size // shard.num_processes if is_sharded else batches.batch_size
    shuffle = isinstance(sampler, RandomSampler)
    options: dict[str, Any] = {"shuffle": shuffle, "seed": seed, "drop_last": batches.drop_last}
    shared = SharedBatchSampler(loader.dataset, size, **options)
    if is_exact and shared.num_replicas > 1 and getattr(shard, "even_batches", True):
        total = len(shared) * shared.num_replicas * size
        shared = DDPOrderSampler(loader.dataset, size, total, deals_samples=False, **options)
    return copy_loader(loader, shared)


class TrainerLoop:
    """Replaces ``Trainer._run_epoch``. Every rank passes through every ``global_step``."""

    def __init__(self, trainer: Trainer, wrapper: DistributedOptimizer, loader: DataLoader) -> None:
        self._trainer = trainer
        self._wrapper = wrapper
        self._steps = SharedSteps(OWNER, lambda: wrapper, loader)
        self._progress = TrainerProgress(trainer)
        self._first_step = trainer.state.global_step
        self._grad_norm: torch.Tensor | float = math.nan  # of this rank's last batch
        self._learning_rate: float | None = None
        self._steps.register_state(
            trainer=self._progress,
            scheduler=trainer.lr_scheduler,
            scaler=trainer.accelerator.scaler,
        )

    def run_epoch(
        self,
        *,
        model: torch.nn.Module,
        epoch: int,
        steps_in_epoch: int,
        trial: object,
        ignore_keys_for_eval: list[str] | None,
        start_time: float,
        resume_from_checkpoint: str | None,
        epochs_trained: int,
        steps_trained_in_current_epoch: int,
        **unused: object,
    ) -> None:
        """Train for the rest of an epoch. The ``steps`` of the arguments are batches per rank."""
        trainer, progress = self._trainer, self._progress
        first = 0
        if epoch == epochs_trained:
            first = steps_trained_in_current_epoch
            trainer._load_rng_state(resume_from_checkpoint)
        if progress.epoch < epoch:  # else a peer's progress has been loaded
            progress.epoch, progress.batches = epoch, first
        self._steps.begin_epoch(epoch, first)

        def finish(event: str) -> None:
            self._send(event)
            self._agree()
            self._log_if_due(start_time)
            self._agree()
            trainer._maybe_log_save_evaluate(
                trainer._tr_loss, None, model, trial, epoch, ignore_keys_for_eval, start_time
            )
            self._agree()

        while progress.epoch == epoch and progress.batches < steps_in_epoch:
            step = trainer.state.global_step
            if not self._steps.join():
                trainer.control.should_training_stop = True
                return
            if trainer.state.global_step != step:  # it has jumped to the others' step
                if trainer.control.should_training_stop:
                    return
                continue
            self._take_step(model, steps_in_epoch)
            if not self._steps.is_behind:
                finish("on_step_end")
                if trainer.control.should_epoch_stop or trainer.control.should_training_stop:
                    break
        if progress.epoch == epoch:
            finish("on_epoch_end")

    def _take_step(self, model: torch.nn.Module, steps_in_epoch: int) -> None:
        trainer, progress = self._trainer, self._progress
        size = min(trainer.args.gradient_accumulation_steps, steps_in_epoch - progress.batches)
        self._send("on_step_begin")
        # An asynchronous step is local, so its loss is the mean over this rank's tokens.
        averages = trainer.args.average_tokens_across_devices and self._steps.is_synchronous
        with patch.object(trainer.args, "average_tokens_across_devices", averages):
            self._steps.train_share(partial(self._train_group, model, size), size)
        self._wrapper._replica.loop.team.check_present()
        if self._steps.is_behind:  # it has copied a peer's model, and jumps to its step next
            return
        self._learning_rate = trainer._get_learning_rate()
        if not METRIC_SCHEDULERS & {one.__name__ for one in type(trainer.lr_scheduler).__mro__}:
            trainer.lr_scheduler.step()
        progress.batches += size
        trainer.state.global_step += 1
        trainer.state.epoch = progress.epoch + progress.batches / steps_in_epoch

    def _send(self, event: str) -> None:
        trainer = self._trainer
        send = getattr(trainer.callback_handler, event)
        trainer.control = send(trainer.args, trainer.state, trainer.control)

    def _train_group(self, model: torch.nn.Module, size: int, group: list[Any]) -> None:
        """Take one optimiser step on these batches, of which a rank has ``size`` under DDP."""
        from accelerate.utils import send_to_device

        trainer, args = self._trainer, self._trainer.args
        group = send_to_device(group, args.device, trainer.accelerator.non_blocking)
        divider = self._wrapper._replica.stepper.divider
        with nullcontext() if divider is None else divider.excluding():  # it may wait for others
            batches, item_counts = self._count_items(group, size)
        trainer.current_gradient_accumulation_steps = size
        losses = []
        for number, (inputs, item_count) in enumerate(zip(batches, item_counts, strict=True), 1):
            trainer.accelerator.sync_gradients = number == len(batches)
            losses.append(trainer.training_step(model, inputs, item_count).detach().float())
            trainer.current_flos += float(trainer.floating_point_ops(inputs))
            self._record_tokens(inputs)
            if number < len(batches):
                self._send("on_substep_end")
        norm = trainer._clip_grad_norm(model) if args.max_grad_norm > 0 else None
        self._grad_norm = trainer._get_grad_norm(model, grad_norm=norm)
        self._send("on_pre_optimizer_step")
        trainer.optimizer.step()
        self._send("on_optimizer_step")
        model.zero_grad()
        # The log has the mean over the groups. Only those of one synchronous step add up.
        factor = 1 if self._steps.is_synchronous else size / len(group)
        if math.isfinite(loss := factor * float(sum(losses))):
            self._wrapper.record(train_loss=loss)
        elif not args.logging_nan_inf_filter:  # in the running sum it would spoil all later logs
            self._wrapper.record(invalid_losses=1)

    def _count_items(self, group: list[Any], size: int) -> tuple[list[Any], list[Any]]:
        """Return the batches, and for each the tokens by which its loss is divided, or None."""
        trainer, replica = self._trainer, self._wrapper._replica
        device, transport, divider = trainer.args.device, replica.transport, replica.stepper.divider
        counts_own_replica = len(transport.ranks) == 1  # the process group has no other
        if trainer.args.average_tokens_across_devices:  # it waits for the other ranks' counts
            with transport.waiting_for(None, stops_host=False):
                batches, count = trainer.get_batch_samples(iter(group), len(group), device)
            if count is not None and counts_own_replica:
                # As a weight, that count gives the mean over all tokens.
                count = count.clamp(min=1) * size / len(group)
                replica.optimizers.find_weight = partial(float, count / trainer.args.world_size)
            return batches, [count] * len(batches)
        batches, count = trainer.get_batch_samples(iter(group), len(group), device)
        is_equal = divider is None or not divider.is_dividing or set(divider.counts) == {size}
        if count is None or divider is None or (is_equal and len(group) == size):
            return batches, [count] * len(batches)
        if not self._steps.is_synchronous or counts_own_replica:
            return batches, [count * size / len(group)] * len(batches)
        # Under DDP, a loss is divided by the tokens of the rank that would have had its batch.
        nodes = len(divider.counts)
        owners = [slot % nodes for slot in assign_slots(divider.counts, transport.index)]
        by_owner = torch.zeros(nodes, dtype=torch.float64, device=device)
        for owner, batch in zip(owners, group, strict=True):
            by_owner[owner] += trainer.get_batch_samples(iter([batch]), 1, device)[1]
        transport.add_over_nodes(by_owner)
        return batches, [by_owner[owner].to(count.dtype) for owner in owners]

    def _record_tokens(self, inputs: object) -> None:
        trainer = self._trainer
        if trainer.args.include_num_input_tokens_seen != "no":
            with (
                patch.object(trainer.accelerator, "gather", lambda own: own),
                patch.object(trainer.state, "num_input_tokens_seen", 0),
            ):
                trainer._track_num_input_tokens(inputs)
                self._wrapper.record(input_tokens=trainer.state.num_input_tokens_seen)

    def _agree(self) -> None:
        """Leave only those flags set which all ranks will act on."""
        trainer = self._trainer
        granted = self._steps.agree(name for name in FLAGS if getattr(trainer.control, name))
        for name in FLAGS:
            setattr(trainer.control, name, name in granted)
        if granted:
            self._update_totals()

    def _update_totals(self) -> None:
        """Add to the trainer's totals what the ranks have recorded since the last call."""
        trainer, stats, before = self._trainer, self._wrapper.stats(), self._progress.counted
        now = defaultdict(float, stats.sums, groups=stats.counts.get("train_loss", 0))
        trainer.state.num_input_tokens_seen += round(now["input_tokens"] - before["input_tokens"])
        trainer._total_loss_scalar += (now["train_loss"] - before["train_loss"]) / len(stats.steps)
        if now["groups"] and not now["invalid_losses"]:
            steps = trainer.state.global_step - self._first_step
            shares = self._wrapper._replica.loop.team.count_shares_per_step(now["groups"], steps)
            trainer._total_loss_scalar = now["train_loss"] / shares
        self._progress.counted = now

    def _log_if_due(self, start_time: float) -> None:
        """Log the mean loss of the batches that any rank has finished since the last log."""
        trainer, progress = self._trainer, self._progress
        step = trainer.state.global_step
        is_due = trainer.control.should_log and step > trainer._globalstep_last_logged
        trainer.control.should_log = False
        if is_due and self._steps.is_synchronous:  # a part of a step's loss would be meaningless
            self._wrapper._replica.synchronize(checks_model=False)
        if is_due or trainer.args.include_num_input_tokens_seen != "no":
            self._update_totals()
        if not is_due:
            return
        now, before = progress.counted, progress.logged
        if now["invalid_losses"] > before["invalid_losses"]:
            progress.loss = trainer._total_loss_scalar = math.nan
        elif count := now["groups"] - before["groups"]:
            progress.loss = (now["train_loss"] - before["train_loss"]) / count
        progress.logged = now
        trainer._globalstep_last_logged = step
        logs = {"loss": progress.loss, "grad_norm": float(self._grad_norm)}
        trainer.log(logs | {"learning_rate": self._learning_rate}, start_time)
