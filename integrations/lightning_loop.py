"""The epoch of a Lightning Trainer on ``optimizer.batches``, for ranks with unequal shares.

Every rank counts through the batches that it would have under DDP, so Lightning's counters,
schedulers and intervals are those of the run. At the first batch of each accumulation, the rank
trains on its whole share of that step.
"""

from __future__ import annotations

import copy
import logging
import signal
import threading
import time
import warnings
from collections import OrderedDict
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from offbeat.integrations.ddp_order import DDPOrderSampler
from offbeat.integrations.lightning_metrics import SharedMetrics
from offbeat.integrations.lightning_progress import FitProgress
from offbeat.integrations.mean_model import find_custom_hooks, gather_objects
from offbeat.integrations.shared_steps import (
    STOP,
    SharedSteps,
    can_share_steps,
    copy_loader,
    has_shared_sampler,
)
from offbeat.runtime.distributed.data.sampler import SharedBatchSampler
from offbeat.runtime.distributed.launchers import find_backend
from offbeat.runtime.distributed.place import find_place

if TYPE_CHECKING:
    from lightning.pytorch import Callback, Trainer


log = logging.getLogger("offbeat")

OWNER = "DistributedStrategy"
END_EPOCH = "end the epoch"


def install_lightning_loop(trainer: Trainer, patches: ExitStack) -> FitProgress | None:
    """Use the loop until ``patches`` closes, and return its progress; or warn if that fails.

    Every rank must call it.
    """
    if not can_share_steps(OWNER, _find_obstacle(trainer)):
        return None
    loop = LightningLoop(trainer)
    patches.enter_context(patch.object(trainer.fit_loop.epoch_loop, "run", loop.run_epoch))
    loop.defer_signals(patches)
    return loop.register_state()


def _find_obstacle(trainer: Trainer) -> str | None:
    from lightning.pytorch.utilities.signature_utils import is_param_in_hook_signature

    module, loader = trainer.lightning_module, trainer.train_dataloader
    size = len(loader.dataset) if _has_default_sampler(loader, find_place()[1]) else None
    sizes = set(gather_objects(size))
    if not hasattr(trainer.fit_loop.epoch_loop, "restarted_on_last"):
        return "Lightning is older than 2.5"
    if not module.automatic_optimization:
        return "with manual optimisation each rank counts its own steps"
    if is_param_in_hook_signature(module.training_step, "dataloader_iter", explicit=True):
        return "training_step draws its own batches from dataloader_iter"
    members = trainer.optimizers[0]._replica.connection.ranks.members
    if len(members) * find_backend().count_replica_processes() != trainer.world_size:
        return "the optimiser's group has only some of the ranks"
    if trainer.val_check_batch is None:
        return "val_check_interval is a duration. Give it in batches"
    if trainer.reload_dataloaders_every_n_epochs:
        return "reload_dataloaders_every_n_epochs replaces the loader"
    if has_shared_sampler(loader):
        return None
    if size is None or len(sizes) > 1:
        return (
            "the training data is a stream, or has a custom sampler or loader. The ranks can share "
            "one plain DataLoader with the default sampler or a DistributedSampler"
        )
    if trainer.num_training_batches < len(loader) and not loader.sampler.shuffle:
        return "limit_train_batches or overfit_batches selects fixed batches for each rank"
    return None


def _has_default_sampler(loader: Any, ranks: int) -> bool:
    is_plain = type(loader) is DataLoader
    return (
        is_plain
        and type(loader.batch_sampler) is BatchSampler
        and type(sampler := loader.sampler) is DistributedSampler
        and len(loader.dataset) >= ranks * loader.batch_size
        and sampler.dataset is loader.dataset
        and sampler.num_replicas == ranks
    )


def _share_loader(loader: Any, is_exact: bool) -> DataLoader:
    """Return a loader that all ranks draw from. If it ``is_exact``, its batches are DDP's."""
    if has_shared_sampler(loader):
        return loader
    data, size = loader.dataset, loader.batch_size
    seed = gather_objects(loader.sampler.seed)[0]
    options = {"shuffle": loader.sampler.shuffle, "seed": seed, "drop_last": loader.drop_last}
    if not is_exact:
        return copy_loader(loader, SharedBatchSampler(data, size, **options))
    total = loader.sampler.total_size
    return copy_loader(loader, DDPOrderSampler(data, size, total, deals_samples=True, **options))


class LightningLoop:
    """Replaces ``advance`` of Lightning's epoch loop, which fetches and trains on one batch."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._loop = trainer.fit_loop.epoch_loop
        self._run = self._loop.run
        loader = _share_loader(trainer.train_dataloader, not trainer.optimizers[0].is_asynchronous)
        self._steps = SharedSteps(OWNER, lambda: trainer.optimizers[0], loader)
        self._metrics = SharedMetrics(trainer, self._steps)
        self._progress = FitProgress(trainer)
        self._latest: list[tuple[Any, Any]] = []  # the outputs and batches of this rank's last step
        self._unedited_batch: Any = None  # its last batch, as the hooks first saw it
        self._has_begun_epoch = False
        self._requests: set[str] = set()
        self._handlers: dict[str, Callable[[], object]] = {}  # of signals, by name

        owners = [trainer.lightning_module, *trainer.callbacks]
        has_hook = find_custom_hooks(owners, ["on_train_batch_end"], "lightning")
        setup = trainer.optimizers[0]._replica.setup
        if has_hook and trainer.is_global_zero and (setup.is_asynchronous or setup.is_balanced):
            log.warning(
                "DistributedStrategy: on_train_batch_end follows the run's steps, with this rank's "
                "latest batch and outputs. If it must see each batch once, move that code into "
                "training_step, or pass lock_step=True."
            )
        # These may act on a reduced metric in any step, so it must then be equal on all ranks.
        self._needs_equal_metrics = bool(has_hook) or any(
            one.reduce_on_plateau and one.interval == "step" for one in trainer.lr_scheduler_configs
        )

    def register_state(self) -> FitProgress:
        """Name what a machine that returns copies from a peer, and return the trainer's part."""
        trainer = self._trainer
        schedulers = [one.scheduler for one in trainer.lr_scheduler_configs]
        averages = [getattr(one, "_average_model", None) for one in trainer.callbacks]
        self._steps.register_state(
            trainer=self._progress,
            scaler=getattr(trainer.precision_plugin, "scaler", None),
            **{f"scheduler_{index}": one for index, one in enumerate(schedulers)},
            **{f"average_{index}": one for index, one in enumerate(filter(None, averages))},
        )
        return self._progress

    def defer_signals(self, patches: ExitStack) -> None:
        """Run the handlers that communicate after the same step on all ranks."""
        if threading.current_thread() is not threading.main_thread():
            return
        requeue = getattr(self._trainer.strategy.cluster_environment, "requeue_signal", None)
        for number in filter(None, {signal.SIGTERM, requeue}):
            if callable(handler := signal.getsignal(number)):
                self._handlers[signal.Signals(number).name] = partial(handler, number, None)
                signal.signal(number, self._note_signal)
                patches.callback(signal.signal, number, handler)

    def _note_signal(self, number: int, frame: object) -> None:
        self._requests.add(signal.Signals(number).name)
        if number == signal.SIGTERM:
            self._requests.add(STOP)

    def run_epoch(self, fetcher: Any) -> None:
        """Run Lightning's loop over the batches, without its ``fetcher``."""
        if self._trainer.fit_loop._skip_backward:  # SWA updates BatchNorm, and takes no step
            self._run(fetcher)
            return
        fetcher.combined_loader._iterator.reset()  # ends its loader's workers
        self._has_begun_epoch = False
        warnings.filterwarnings("ignore", "You're resuming from a checkpoint that ended before")
        metrics = self._metrics
        local_metrics = patch.object(metrics.results, "update_metrics", metrics.update_locally)
        with (
            patch.multiple(self._loop, advance=self._advance, on_run_start=_do_nothing),
            ExitStack() if self._needs_equal_metrics else local_metrics,
        ):
            self._run(fetcher)
        if self._progress.has_ended:
            raise StopIteration  # the others have called the hooks of the last epoch's end
        with local_metrics:
            metrics.align_epoch_metrics()

    def _advance(self, fetcher: object) -> None:
        loop = self._loop
        if loop.restarting and loop._should_check_val_fx(fetcher):  # as Lightning resumes
            if loop.val_loop.restarted_mid_evaluation or loop.restarted_on_last:
                loop._skip_next_val = not loop.val_loop.restarted_mid_evaluation
                return
            loop.val_loop.increment_progress_to_evaluation_end()
        loop.val_loop.restarting = False

        progress, index = loop.batch_progress, self._begin_batch()
        while self._steps.is_behind:  # it has copied a peer's model, and now jumps to its step
            index = self._begin_batch(jumps=True)
        self._move_to_batch(index)
        progress.increment_processed()
        if END_EPOCH in self._agree():
            progress.is_last_batch = True
            self._step_schedulers()
            raise StopIteration
        if not loop._should_accumulate():
            counter = loop.automatic_optimization.optim_progress.optimizer.step
            counter.increment_ready()
            counter.increment_completed()
        self._step_schedulers()
        self._end_batch(index, loop._should_check_val_fx(fetcher))

    def _begin_batch(self, jumps: bool = False) -> int:
        """Count the next batch and return its index. At the first of a step, train on the step."""
        trainer, loop = self._trainer, self._loop
        index = loop.batch_idx + 1
        if index >= trainer.num_training_batches and not jumps:
            raise StopIteration
        if begins_step := jumps or index % trainer.accumulate_grad_batches == 0:
            if not self._has_begun_epoch:
                self._has_begun_epoch = True
                self._steps.begin_epoch(trainer.current_epoch, index)
            self._progress.has_ended = not self._steps.join()
            if self._progress.apply_loaded():
                index = loop.batch_idx + 1
            if self._progress.has_ended:
                raise StopIteration
            self._progress.begin_step()
        loop.batch_progress.increment_ready()
        loop.batch_progress.increment_started()
        if begins_step:
            self._train_share(index)
            self._progress.end_step()
        return index

    def _step_schedulers(self) -> None:
        self._loop.update_lr_schedulers("step", update_plateau_schedulers=False)
        if self._trainer.is_last_batch:
            self._loop.update_lr_schedulers("epoch", update_plateau_schedulers=False)

    def _move_to_batch(self, index: int) -> None:
        progress = self._loop.batch_progress
        progress.current.ready = index + 1
        progress.is_last_batch = index + 1 == self._trainer.num_training_batches

    def _call_hooks(self, name: str, *arguments: object) -> object:
        from lightning.pytorch.trainer import call

        call._call_callback_hooks(self._trainer, name, *arguments)
        return call._call_lightning_module_hook(self._trainer, name, *arguments)

    def _train_share(self, first: int) -> None:
        trainer, before = self._trainer, self._latest
        size = min(trainer.accumulate_grad_batches, trainer.num_training_batches - first)
        self._steps.train_share(partial(self._train_group, first, size), size)
        # It may have had no batch, but a hook may act at just this step.
        if self._latest is before and not self._steps.is_behind:
            for index in range(first, first + size):
                self._start_batch(self._unedited_batch, index)

    def _start_batch(self, batch: object, index: int) -> bool:
        """Call the hooks, and return whether to train on the batch."""
        self._move_to_batch(index)
        self._trainer._logger_connector.on_batch_start(batch)
        if batch is None:
            return False
        self._unedited_batch = copy.copy(batch)
        if self._call_hooks("on_train_batch_start", batch, index) == -1:
            self._requests.add(END_EPOCH)
        self._trainer.strategy.on_train_batch_start(batch, index)
        return END_EPOCH not in self._requests

    def _train_group(self, first: int, size: int, group: list[Any]) -> None:
        """Take one optimiser step on these batches, and leave ``global_step`` as it is.

        Lightning steps at the last of the ``size`` indices from ``first`` on. With ``balance``, a
        short group leaves some indices out, and a long one repeats the last but one.
        """
        trainer, optimization = self._trainer, self._loop.automatic_optimization
        counters = optimization.optim_progress.state_dict()
        self._latest = []
        last = first + size - 1
        for number, loaded in enumerate(group):
            index = last if number == len(group) - 1 else min(first + number, last - 1)
            batch = trainer.precision_plugin.convert_input(loaded)
            batch = trainer.lightning_module._on_before_batch_transfer(batch)
            batch = trainer.strategy.batch_to_device(batch)
            output = None
            if self._start_batch(batch, index):
                arguments = self._loop._build_kwargs(OrderedDict(), batch, index)
                with trainer.profiler.profile("run_training_batch"):
                    # Given the index ``first``, Lightning resets the gradients.
                    place = max(index, first + 1) if number else first
                    output = optimization.run(trainer.optimizers[0], place, arguments)
            if output and output.get("loss") is not None:  # which Lightning has divided
                loss = output["loss"] * trainer.accumulate_grad_batches
                trainer.optimizers[0].record(train_loss=loss)
            self._latest.append((output, batch))
        optimization.optim_progress.load_state_dict(counters)

    def _end_batch(self, index: int, validates: bool) -> None:
        trainer, connector = self._trainer, self._trainer._logger_connector
        idle = [one for one in trainer.callbacks if _is_clock_due(one) is not None]
        due = self._agree(*(one.state_key for one in idle if _is_clock_due(one)))
        idle = [one for one in idle if one.state_key not in due]
        intervals = [getattr(one, "_every_n_train_steps", 0) for one in trainer.callbacks]
        saves = any(trainer.global_step % steps == 0 for steps in intervals if steps)
        meets = bool(due) or saves or validates or trainer.is_last_batch
        place = min(index % trainer.accumulate_grad_batches, len(self._latest) - 1)
        output, batch = self._latest[place] if self._latest else (None, None)
        connector.on_batch_start(batch)
        if self._steps.is_lock_step:
            self._steps.values.clear()
        if meets:
            self._metrics.align_step_metrics()
        elif self._steps.values:
            self._metrics.reduce_step_values(self._steps.read_values())
        with ExitStack() as stack:
            for callback in idle:
                stack.enter_context(patch.object(callback, "on_train_batch_end", _do_nothing))
            if self._latest:  # else it has resumed in the middle of an accumulation
                self._call_hooks("on_train_batch_end", output, copy.copy(batch), index)
        connector.on_batch_end()
        self._loop.batch_progress.increment_completed()
        self._stop_if_agreed()
        connector.update_train_step_metrics()

    def _agree(self, *requests: str) -> set[str]:
        """Return the granted requests. They stay in force until they have been acted on."""
        trainer = self._trainer
        if trainer.should_stop and trainer.fit_loop._can_stop_early:
            trainer.should_stop = False
            self._requests.add(STOP)
        granted = self._steps.agree([*requests, *self._requests.copy()])
        self._requests |= granted & {STOP, *self._handlers}
        self._requests.discard(END_EPOCH)
        return granted

    def _stop_if_agreed(self) -> None:
        trainer = self._trainer
        granted = self._agree()
        if self._loop._should_accumulate():
            return
        self._requests -= granted
        if signal.SIGTERM.name in granted:  # with this flag the handler signals no other rank
            trainer._signal_connector.received_sigterm = True
        elif STOP in granted:
            trainer.should_stop = True
            self._metrics.align_step_metrics()
        for name in sorted(granted & self._handlers.keys()):
            self._handlers[name]()


def _is_clock_due(callback: Callback) -> bool | None:
    """Return whether the time has come, if the callback would broadcast that after each batch."""
    from lightning.pytorch.callbacks import ModelCheckpoint, Timer

    hook = type(callback).on_train_batch_end
    if hook is Timer.on_train_batch_end and (left_s := callback.time_remaining()) is not None:
        return left_s <= 0
    if hook is ModelCheckpoint.on_train_batch_end and callback._train_time_interval is not None:
        elapsed_s = time.monotonic() - callback._last_time_checked
        return elapsed_s >= callback._train_time_interval.total_seconds()
    return None


def _do_nothing(*arguments: object) -> None:
    pass
