"""A Lightning strategy that leaves communication to ``offbeat.DistributedOptimizer``."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from offbeat.core.errors import ConfigError
from offbeat.core.imports import import_optional
from offbeat.integrations.lightning_loop import OWNER, install_lightning_loop
from offbeat.integrations.lightning_progress import FitProgress
from offbeat.integrations.mean_model import ROUNDING, SAMPLED_ENTRIES, find_custom_hooks, show_mean
from offbeat.integrations.shared_steps import move_clipping_to_mean, needs_shared_steps
from offbeat.runtime.distributed.comm.groups import open_host_group
from offbeat.runtime.distributed.launchers import find_backend
from offbeat.runtime.distributed.model.parameters import sample_entries
from offbeat.runtime.distributed.optimizer import DistributedOptimizer
from offbeat.runtime.distributed.place import find_place
from offbeat.runtime.distributed.reporting.first_step import StepSize
from offbeat.runtime.distributed.stages import trainer_wrappers

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer


try:
    from lightning.pytorch import Callback
    from lightning.pytorch.callbacks import GradientAccumulationScheduler as AccumulationScheduler
    from lightning.pytorch.plugins.environments import TorchElasticEnvironment
    from lightning.pytorch.strategies import DDPStrategy
except ImportError:  # the class reports it when it is used
    Callback = AccumulationScheduler = DDPStrategy = TorchElasticEnvironment = object

RANKS_KEY = "offbeat_ranks"
MEAN_HOOKS = ("on_train_epoch_end", "on_train_end", "on_save_checkpoint")  # they see the mean model


class DistributedStrategy(DDPStrategy):
    """Lightning's "ddp" strategy without the DistributedDataParallel wrapper.

        trainer = Trainer(strategy=DistributedStrategy(), devices=4)

    ``configure_optimizers`` must wrap each optimiser in ``offbeat.DistributedOptimizer``.
    Validation uses the mean model. After ``fit`` the module holds it, and the wrappers are closed.
    A checkpoint is one file, with the mean model as its ``state_dict`` and with every rank's own
    state, from which ``fit`` resumes. With an asynchronous method, each step's batches go to
    whichever ranks are free. Under ``offbeat launch`` it goes on without a lost machine, which
    copies the trainer's state from a peer when it returns.

    Args:
        lock_step: Whether all ranks take the same steps also with an asynchronous method, or
            with ``balance``.
        balance: With "micro-batches", the ranks divide each step's ``accumulate_grad_batches``
            among them by their speeds. That equals passing it to ``DistributedOptimizer``.
        options: Arguments of ``DDPStrategy``, such as ``timeout`` and ``process_group_backend``.
            Those of DistributedDataParallel, such as ``find_unused_parameters``, apply under
            ``offbeat launch`` within a machine of several processes. Elsewhere none is needed.
    """

    def __init__(
        self, *, lock_step: bool = False, balance: str | None = None, **options: Any
    ) -> None:
        import_optional("lightning", "lightning", "a Lightning Trainer's strategy")
        self._fixed_nodes: int | None = None

        def confine_to_machine() -> None:  # also within a job of Slurm
            options["cluster_environment"] = _MachineEnvironment()
            self._fixed_nodes = 1

        find_backend().prepare_trainer(confine_to_machine)
        super().__init__(**options)
        known = inspect.signature(DistributedDataParallel).parameters
        if unknown := [name for name in self._ddp_kwargs if name not in known]:
            raise ConfigError(
                f"DistributedStrategy: {', '.join(unknown)} is not an option of DDPStrategy or "
                "DistributedDataParallel. Pass the method's settings to DistributedOptimizer."
            )
        self._lock_step = lock_step
        self._balance = balance
        self._is_training = False
        self._validation = ExitStack()
        self._mean_hooks: set[str] = set()  # those of MEAN_HOOKS that the user has implemented
        self._current_hook: str | None = None  # the one for which the module holds the mean
        self._hook_scope = ExitStack()
        self._patches = ExitStack()  # of the trainer, while it trains
        self._sample: torch.Tensor | None = None  # of the weights before the validation's hooks
        self._is_swapped = False  # whether on_validation_start has put in other weights
        # This rank's values, while the module holds the mean.
        self._own_buffers: dict[str, torch.Tensor] | None = None
        self._final_state: dict[str, Any] | None = None
        self._progress: FitProgress | None = None
        self._has_written = True  # whether the last checkpoint was this machine's to write

    @property
    def num_nodes(self) -> int:
        """The machines in the process group. Under ``offbeat launch`` each has its own."""
        return self._fixed_nodes or self._num_nodes

    @num_nodes.setter
    def num_nodes(self, count: int) -> None:
        self._num_nodes = count

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        """All machines share the training data. Under ``offbeat launch`` each validates on all."""
        if not (dist.is_initialized() and self.lightning_module.trainer.training):
            return super().distributed_sampler_kwargs
        return dict(zip(("rank", "num_replicas"), find_place(), strict=True))

    def configure_ddp(self) -> None:
        """Leave the module unwrapped, unless a machine's processes are to be one replica."""
        if find_backend().count_replica_processes() > 1:
            super().configure_ddp()
            trainer_wrappers[self.lightning_module] = self.model

    def setup_optimizers(self, trainer: Trainer) -> None:
        """Create the optimisers, and raise ConfigError if one of them would not communicate."""
        self._hide_mean()
        super().setup_optimizers(trainer)
        for optimizer in self.optimizers:
            if not isinstance(optimizer, DistributedOptimizer):
                raise ConfigError(
                    f"DistributedStrategy: configure_optimizers returned {type(optimizer).__name__}"
                    ", so each rank would train alone. Wrap it in offbeat.DistributedOptimizer."
                )
            optimizer._reopen(self._balance)  # the module may have kept it from an earlier fit
        others = [one for one in trainer.callbacks if not isinstance(one, _FirstHooks)]
        trainer.callbacks = [_FirstHooks(), *others]
        self._is_training = True
        self._final_state = None

    @contextmanager
    def block_backward_sync(self) -> Iterator[None]:
        """Within the block, accumulate gradients without communicating."""
        with ExitStack() as stack:
            for optimizer in self.optimizers:
                stack.enter_context(optimizer.no_sync())
            stack.enter_context(super().block_backward_sync())
            yield

    @contextmanager
    def _averaged(self, merges_averages: bool = True) -> Iterator[None]:
        """Within the block, the module holds the mean. Outside of ``fit`` it does already."""
        with ExitStack() as stack:
            if self._is_training and self._own_buffers is None:
                self._own_buffers = self._copy_buffers()
                stack.callback(setattr, self, "_own_buffers", None)
                for optimizer in self.optimizers:
                    stack.enter_context(optimizer.averaged())
                if merges_averages:
                    self._merge_moving_averages()
            yield

    def _find_mean_hooks(self) -> set[str]:
        module = self.lightning_module
        if not any(optimizer._replica.uses_node for optimizer in self.optimizers):
            return set()
        callbacks = [one for one in module.trainer.callbacks if not isinstance(one, _FirstHooks)]
        hooks = find_custom_hooks([module, *callbacks], MEAN_HOOKS, "lightning")
        # With manual optimisation, that hook may take a step.
        return hooks if module.automatic_optimization else hooks - {"on_train_epoch_end"}

    def _show_mean(self, hook: str, merges_averages: bool = False) -> None:
        """Give the module the mean until ``_hide_mean``, if the user has implemented ``hook``."""
        self._hide_mean()  # an earlier hook's edits become part of this rank's state
        if self._is_training and hook in self._mean_hooks:
            averaged = self._averaged(merges_averages)
            show_mean(self._hook_scope, self.lightning_module, self.optimizers[0], averaged)
            self._current_hook = hook

    def _hide_mean(self) -> None:
        self._current_hook = None
        self._hook_scope.close()

    def _wait_for_ranks(self) -> None:
        self._hide_mean()
        for optimizer in self.optimizers:  # a hook may have loaded weights only on rank 0
            optimizer._replica.synchronize(checks_model=False)

    def _merge_moving_averages(self) -> None:
        """Make the averages of Lightning's WeightAveraging and SWA those of the mean model."""
        replica = self.optimizers[0]._replica
        for callback in self.lightning_module.trainer.callbacks:
            if isinstance(model := getattr(callback, "_average_model", None), torch.nn.Module):
                tensors = list(filter(torch.is_floating_point, _list_tensors(model)))
                for tensor in tensors:
                    precise = tensor.to(torch.promote_types(tensor.dtype, torch.float32))
                    tensor.copy_(replica.transport.compute_mean(precise.contiguous()))
                replica.loop.team.average_buffers(tensors)

    # Lightning calls the user's hooks before the strategy's, at both ends of a validation. If they
    # swap weights in and out, the mean must be taken after the first and undone before the second.

    def _sample_weights(self) -> torch.Tensor:
        return sample_entries(list(self.lightning_module.parameters()), SAMPLED_ENTRIES)

    def _have_weights_changed(self) -> bool:
        if (before := self._sample) is None:
            return False
        now = self._sample_weights()
        if now.shape != before.shape:
            return True
        return bool(((now - before).abs().amax(1) > ROUNDING * before.abs().amax(1)).any())

    def _count_changed_ranks(self) -> int:
        own = torch.tensor(int(self._have_weights_changed()), device=self.root_device)
        return int(self.reduce(own, reduce_op="sum"))

    def _precede_validation_start(self) -> None:
        if self._is_training:
            self._wait_for_ranks()
            self._sample = self._sample_weights()

    def on_validation_start(self) -> None:
        """Give the module the mean model, or the mean of what the hooks have swapped in."""
        if not self._is_training:
            return
        changed = self._count_changed_ranks()
        self._is_swapped = changed > 0
        if changed in (0, self.world_size):  # else only some ranks keep a moving average
            replica = self.optimizers[0]._replica
            is_outermost = replica.own_parameters is None
            self._validation.enter_context(self._averaged())
            if is_outermost and replica.own_parameters is not None:
                replica.keeps_edits = True  # ``on_validation_end`` does that
        self._sample = self._sample_weights()

    def _precede_validation_end(self) -> None:
        if self._is_training and (self._is_swapped or self._count_changed_ranks()):
            self.on_validation_end()

    def on_validation_end(self) -> None:
        """Give the module this rank's model again, unless a hook has replaced the mean."""
        kept = _list_tensors(self.lightning_module) if self._have_weights_changed() else []
        values = _copy_to_host(kept)
        self._record_validation()
        self._sample = None
        self._validation.close()
        for tensor, value in zip(kept, values, strict=True):
            tensor.copy_(value)

    def _record_validation(self) -> None:
        """Record what the validation has logged as an evaluation, once."""
        trainer = self.lightning_module.trainer
        if self._sample is None or trainer.sanity_checking or trainer._results is None:
            return
        logged = trainer._results.metrics(on_step=False)["callback"]
        numbers = {name: value for name, value in logged.items() if value.numel() == 1}
        for optimizer in self.optimizers[:1]:
            cast(DistributedOptimizer, optimizer)._replica.loop.record_evaluation(numbers)

    def on_exception(self, exception: BaseException) -> None:
        """Stop communicating, because the other ranks may not have failed."""
        self._patches.close()
        self._hide_mean()
        self._validation.close()
        self._sample = None
        self._is_training = False

    def _reopen(self) -> None:
        """Open the optimisers again, since a tuner trains several times within one ``fit``."""
        for optimizer in self.optimizers:
            optimizer._reopen()
        self._is_training = True
        self._final_state = None

    def on_train_start(self) -> None:
        """Adapt the hooks and the loop to the method."""
        self._reopen()
        self._mean_hooks = self._find_mean_hooks()
        self._patches.close()
        trainer = self.lightning_module.trainer
        if self._mean_hooks:
            save = self._saving()(trainer.save_checkpoint)
            self._patches.enter_context(patch.object(trainer, "save_checkpoint", save))
        if hasattr(plugin := self.precision_plugin, "scaler"):
            clip = partial(_clip_unscaled, plugin.clip_gradients, plugin.scaler)
            self._patches.enter_context(patch.object(plugin, "clip_gradients", clip))
        by_norm = trainer.gradient_clip_algorithm in (None, "norm") and len(self.optimizers) == 1
        if by_norm and move_clipping_to_mean(self.optimizers[0], trainer.gradient_clip_val):
            self._patches.enter_context(patch.object(plugin, "clip_grad_by_norm", lambda *_: None))
        batch_size = getattr(trainer.train_dataloader, "batch_size", None)
        for optimizer in self.optimizers:
            size = StepSize(trainer.accumulate_grad_batches, batch_size)
            optimizer._replica.loop.hand_to_trainer(
                trainer.global_step // len(self.optimizers), size
            )
        is_tuning = not any(isinstance(one, _FirstHooks) for one in trainer.callbacks)
        # A callback may begin to accumulate in a later epoch.
        schedulers = [one for one in trainer.callbacks if isinstance(one, AccumulationScheduler)]
        sizes = [size for one in schedulers for size in one.scheduling.values()]
        accumulate = max([trainer.accumulate_grad_batches, *sizes])
        self._progress = None
        shares_steps = needs_shared_steps(OWNER, self.optimizers, accumulate, self._lock_step)
        if shares_steps and not is_tuning:
            self._progress = install_lightning_loop(trainer, self._patches)
        for callback in trainer.checkpoint_callbacks:
            if link := getattr(callback, "_link_checkpoint", None):
                own_link = partial(self._call_on_writer, link)
                self._patches.enter_context(patch.object(callback, "_link_checkpoint", own_link))

    def on_train_end(self) -> None:
        """Leave the mean model in the module, and keep this rank's state for later checkpoints."""
        if self._is_training:
            self._wait_for_ranks()
            self._merge_moving_averages()
            self._final_state = self._copy_rank_state()
            self._is_training = False
            if self._progress is not None:
                self._progress.has_ended = True
            for optimizer in self.optimizers:
                optimizer.close()

    def teardown(self) -> None:
        """Release the devices."""
        if self._is_training:  # ``fit`` loaded a checkpoint, and had nothing left to do
            self.on_train_end()
        self._patches.close()
        trainer_wrappers.pop(self.lightning_module, None)
        super().teardown()

    @contextmanager
    def _saving(self) -> Iterator[None]:
        """Within the block, a checkpoint is made. The hook that asked for it continues after it."""
        outer_hook = self._current_hook
        self._show_mean(outer_hook or "on_save_checkpoint", merges_averages=True)
        try:
            yield
        finally:
            if outer_hook is None:
                self._hide_mean()

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Return a copy of the mean model. Every rank must call it."""
        with self._averaged():
            state: dict[str, Any] = _copy_to_host(super().lightning_module_state_dict())
        return state

    def optimizer_state(self, optimizer: DistributedOptimizer) -> dict[str, Any]:
        """Return nothing, because ``save_checkpoint`` adds the state of every rank."""
        return {}

    def save_checkpoint(
        self, checkpoint: dict[str, Any], filepath: str | Path, storage_options: Any = None
    ) -> None:
        """Gather the states of all ranks on the first, which writes the file.

        Of the machines that share its folder under ``offbeat launch``, only one does.
        """
        if checkpoint.get("optimizer_states"):  # else only the weights are saved
            states: list[Any] | None = [None] * self.world_size if self.is_global_zero else None
            own = self._final_state or self._copy_rank_state()
            dist.gather_object(own, states, dst=0, group=open_host_group())
            checkpoint = checkpoint | {RANKS_KEY: states}
        claim: AbstractContextManager[bool] = nullcontext(True)
        if self.optimizers and "://" not in str(filepath):  # an object store takes whole files
            claim = self.optimizers[0]._replica.loop.team.claim_write(Path(filepath).parent)
        with claim as self._has_written:
            self._call_on_writer(super().save_checkpoint, checkpoint, filepath, storage_options)

    def remove_checkpoint(self, filepath: str | Path) -> None:
        """Remove a file that the last checkpoint replaces."""
        self._call_on_writer(super().remove_checkpoint, filepath)

    def _call_on_writer(self, function: Callable[..., None], *arguments: object) -> None:
        if self._has_written:
            function(*arguments)

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Restore this rank's optimisers, parameters, buffers and loss scale.

        Raises:
            ConfigError: The method cannot continue from another strategy or number of ranks.
        """
        self._reopen()
        if RANKS_KEY not in checkpoint:
            if not all(optimizer._replica.setup.holds_one_model for optimizer in self.optimizers):
                raise ConfigError(
                    'ckpt_path: it is of another strategy, from which only "allreduce" and '
                    '"async-allreduce" can resume. Start from its model with load_from_checkpoint.'
                )
            super().load_optimizer_state_dict(checkpoint)
            return
        states = checkpoint[RANKS_KEY]
        own = states[self.global_rank % len(states)]  # the optimisers check the world size
        super().load_optimizer_state_dict(own)
        self.precision_plugin.load_state_dict(own["precision"])
        for name, buffer in self.lightning_module.named_buffers():
            buffer.copy_(own["buffers"][name])

    def _copy_buffers(self) -> dict[str, torch.Tensor]:
        return {name: _copy_to_host(one) for name, one in self.lightning_module.named_buffers()}

    def _copy_rank_state(self) -> dict[str, Any]:
        return {
            "optimizer_states": [_copy_to_host(one.state_dict()) for one in self.optimizers],
            "buffers": self._own_buffers or self._copy_buffers(),
            "precision": self.precision_plugin.state_dict(),
        }


GossipStrategy = DistributedStrategy  # its name until 0.5.0, also in pickles


class _MachineEnvironment(TorchElasticEnvironment):
    """The processes that ``offbeat launch`` has started on this machine."""

    def validate_settings(self, num_devices: int, num_nodes: int) -> None:
        if num_devices != self.world_size():
            raise ConfigError(
                f"devices: the Trainer has {num_devices}, but offbeat launch has started "
                f"{self.world_size()} on this machine. Pass devices={self.world_size()}, or change "
                "nproc_per_node in the host file."
            )


class _FirstHooks(Callback):
    """Calls the strategy before the user's hooks."""

    def on_validation_start(self, trainer: Trainer, module: LightningModule) -> None:
        if isinstance(
            trainer.strategy, DistributedStrategy
        ):  # another trainer may reuse the callbacks
            trainer.strategy._precede_validation_start()

    def on_validation_end(self, trainer: Trainer, module: LightningModule) -> None:
        if isinstance(trainer.strategy, DistributedStrategy):
            trainer.strategy._precede_validation_end()

    def on_train_epoch_start(self, trainer: Trainer, module: LightningModule) -> None:
        if isinstance(trainer.strategy, DistributedStrategy):
            trainer.strategy._hide_mean()

    def on_train_epoch_end(self, trainer: Trainer, module: LightningModule) -> None:
        if isinstance(trainer.strategy, DistributedStrategy):
            trainer.strategy._show_mean("on_train_epoch_end")

    def on_train_end(self, trainer: Trainer, module: LightningModule) -> None:
        if isinstance(trainer.strategy, DistributedStrategy):
            trainer.strategy._show_mean("on_train_end")


def _clip_unscaled(
    clip: Callable[..., None],
    scaler: torch.amp.GradScaler | None,
    optimizer: torch.optim.Optimizer,
    clip_val: float = 0.0,
    *arguments: object,
    **options: object,
) -> None:
    """Clip in mixed precision, which Lightning refuses if ``step`` would unscale the gradients."""
    optimizer = getattr(optimizer, "_optimizer", optimizer)  # inside a LightningOptimizer
    if scaler is not None and clip_val > 0:
        scaler.unscale_(optimizer)
    with patch.object(optimizer, "_step_supports_amp_scaling", False):
        clip(optimizer, clip_val, *arguments, **options)


def _list_tensors(module: torch.nn.Module) -> list[torch.Tensor]:
    return [tensor.data for tensor in (*module.parameters(), *module.buffers())]


def _copy_to_host[State](state: State) -> State:
    """Return nested containers with copies of their tensors in host memory."""
    from lightning_utilities import apply_to_collection

    return apply_to_collection(state, torch.Tensor, lambda one: one.detach().to("cpu", copy=True))
