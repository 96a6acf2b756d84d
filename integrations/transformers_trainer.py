"""A Hugging Face Trainer that leaves communication to ``offbeat.DistributedOptimizer``."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from numbers import Real
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest.mock import patch
from weakref import WeakMethod

import torch
import torch.distributed as dist

from offbeat.algorithms.base import get_method_name
from offbeat.algorithms.gossip import ALGORITHMS, Gossip
from offbeat.core.errors import ConfigError
from offbeat.core.imports import import_optional
from offbeat.integrations.mean_model import find_custom_hooks, show_mean
from offbeat.integrations.shared_steps import move_clipping_to_mean, needs_shared_steps
from offbeat.integrations.transformers_loop import OWNER, open_trainer_loop, share_loader
from offbeat.runtime.distributed.launchers import find_backend
from offbeat.runtime.distributed.optimizer import DistributedOptimizer
from offbeat.runtime.distributed.place import find_place
from offbeat.runtime.distributed.reporting.first_step import StepSize
from offbeat.runtime.distributed.settings import DEFAULT_LOCAL_STEPS
from offbeat.runtime.experiment.components import make_part
from offbeat.runtime.experiment.training import find_optimizer_use

if TYPE_CHECKING:
    from transformers.trainer_utils import EvalLoopOutput, TrainOutput

    from offbeat.topologies.convert import TopologyLike


try:
    from transformers import Trainer, TrainerCallback
except ImportError:  # the class reports it when it is used
    Trainer = TrainerCallback = object

log = logging.getLogger("offbeat")

STATE_FILE = "trainer_state.json"  # the last that a checkpoint gets
MEAN_EVENTS = ("on_save", "on_evaluate", "on_predict", "on_epoch_end")  # they see the mean model


class DistributedTrainer(Trainer):
    """A ``Trainer`` whose ranks use a method of offbeat, in place of DistributedDataParallel.

        trainer = DistributedTrainer(model, args, train_dataset=data, algorithm="async-allreduce")

    It evaluates and saves the mean model, which the model holds after ``train``. A checkpoint also
    has each rank's own state, from which ``train`` resumes. With an asynchronous method, each
    step's batches go to whichever ranks are free. Under ``offbeat launch`` it goes on without a
    lost machine, which copies the trainer's state from a peer when it returns.

    Args:
        arguments: Those of ``Trainer``.
        algorithm: A method that takes an optimiser, as for ``offbeat.DistributedOptimizer``.
        topology: Its graph. Methods that only all-reduce need none.
        local_steps: The number of optimiser steps between two rounds of communication.
        lock_step: Whether all ranks take the same steps also with an asynchronous method, or
            with ``balance``.
        offload: Whether a DiLoCo keeps its state on the host, as for ``DistributedOptimizer``.
        fragments: The number of parts in which a DiLoCo exchanges the model.
        balance: With "micro-batches", the ranks divide each step's ``gradient_accumulation_steps``
            among them by their speeds, with the same methods as in ``DistributedOptimizer``.
        options: Keyword arguments of ``Trainer``.

    Raises:
        ConfigError: The method makes its own step, or FSDP or DeepSpeed is enabled.
    """

    optimizer: Any

    def __init__(
        self,
        *arguments: Any,
        algorithm: Gossip | str | Mapping[str, Any],
        topology: TopologyLike | str | Mapping[str, Any] | None = None,
        local_steps: int = DEFAULT_LOCAL_STEPS,
        lock_step: bool = False,
        offload: bool | None = None,
        fragments: int = 1,
        balance: str | None = None,
        **options: Any,
    ) -> None:
        import_optional("transformers", "transformers", "a Trainer")
        method = make_part(ALGORITHMS, algorithm)
        if isinstance(method, Gossip) and find_optimizer_use(method) is None:
            raise ConfigError(
                f"algorithm: {get_method_name(method)} makes its own step, but a Trainer needs an "
                "optimiser. Use a method such as dsgd, choco or diloco(allreduce=ring)."
            )
        super().__init__(*arguments, **options)
        if self.is_fsdp_enabled or self.is_deepspeed_enabled:
            raise ConfigError(
                "DistributedTrainer: fsdp and deepspeed already train one model on all ranks, so "
                "offbeat has no replicas to average. Leave them out of the TrainingArguments."
            )
        self._wrap_optimizer = partial(
            DistributedOptimizer,
            algorithm=algorithm,
            topology=topology,
            local_steps=local_steps,
            offload=offload,
            fragments=fragments,
            balance=balance,
        )
        self._lock_step = lock_step
        self._is_like_ddp = get_method_name(method) == "allreduce"
        self._is_writing = False  # whether this machine has claimed the current write
        self._wrapper: DistributedOptimizer | None = None
        self._training = ExitStack()  # closes the wrapper
        self.callback_handler.callbacks.insert(0, _FirstCallback(self._begin, self._training))

    def create_accelerator_and_postprocess(self) -> None:
        """Let Accelerate apply mixed precision and compilation to the model, but not DDP."""
        super().create_accelerator_and_postprocess()
        accelerator = self.accelerator
        self._prepare_ddp = accelerator.prepare_model
        accelerator.prepare_model = partial(accelerator.prepare_model, evaluation_mode=True)

    def _wrap_model(
        self, model: torch.nn.Module, training: bool = True, **options: object
    ) -> torch.nn.Module:
        """Wrap the optimiser, which exists by now, however a subclass creates it."""
        if training:
            from accelerate.optimizer import AcceleratedOptimizer

            while isinstance(self.optimizer, AcceleratedOptimizer):  # from an earlier train()
                self.optimizer = self.optimizer.optimizer
            replica = self.model
            if find_backend().count_replica_processes() > 1:
                model = replica = self._prepare_ddp(self.model)
                self._training.callback(setattr, self, "model_wrapped", self.model)
            wrapper = self._wrap_optimizer(replica, self.optimizer)
            self.optimizer = self._wrapper = self._training.enter_context(wrapper)
            # With this mark, a later plain Trainer would leave out DDP and train each rank alone.
            self._training.callback(self.model.__dict__.pop, "_is_accelerate_prepared", None)
        return super()._wrap_model(model, training, **options)

    def _begin(self) -> None:
        """Adapt the callbacks and the loop to the method, until training ends."""
        if (wrapper := self._wrapper) is None or not wrapper._is_open:
            return  # another trainer has reused the callbacks
        if wrapper._replica.uses_node:
            self._show_mean_to_callbacks(wrapper)
        if move_clipping_to_mean(wrapper, self.args.max_grad_norm):
            clip = self.accelerator.clip_grad_norm_

            def measure_norm(parameters: object, *_: object) -> object:
                return clip(parameters, math.inf)

            self._training.enter_context(
                patch.object(self.accelerator, "clip_grad_norm_", measure_norm)
            )
        accumulate = self.args.gradient_accumulation_steps
        size = StepSize(accumulate, self._train_batch_size)
        wrapper._replica.loop.hand_to_trainer(self.state.global_step, size)
        shares_steps = needs_shared_steps(OWNER, [wrapper], accumulate, self._lock_step)
        if shares_steps and (loop := open_trainer_loop(self, wrapper)):
            self._training.enter_context(patch.object(self, "_run_epoch", loop.run_epoch))

    def _show_mean_to_callbacks(self, wrapper: DistributedOptimizer) -> None:
        def call_with_mean(send: Callable[..., object], *given: object, **named: object) -> object:
            with ExitStack() as scope:
                show_mean(scope, self.model, wrapper, wrapper.averaged())
                return send(*given, **named)

        handler = self.callback_handler
        for event in find_custom_hooks(handler.callbacks, MEAN_EVENTS, "transformers"):
            send = partial(call_with_mean, getattr(handler, event))
            self._training.enter_context(patch.object(handler, event, send))

    def train(
        self, resume_from_checkpoint: str | bool | None = None, *arguments: Any, **options: Any
    ) -> TrainOutput:
        """Train like ``Trainer``, and leave the mean model on all ranks."""

        def confine_to_machine() -> None:
            nonlocal resume_from_checkpoint
            self._span_machines()
            resume_from_checkpoint = self._find_complete_checkpoint(resume_from_checkpoint)

        with self._training:
            find_backend().prepare_trainer(confine_to_machine)
            return super().train(resume_from_checkpoint, *arguments, **options)

    def _span_machines(self) -> None:
        """Count steps and epochs for all machines, of which Accelerate sees only this one."""
        if not hasattr(Trainer, "_run_epoch"):
            raise ConfigError(
                "DistributedTrainer: offbeat launch needs transformers 5.3 or newer. Run "
                "\"pip install 'transformers>=5.3'\", or start the script with torchrun."
            )
        if not dist.is_initialized():  # Accelerate makes no group of one process
            dist.init_process_group("gloo")
        get_loader, get_size = self.get_train_dataloader, self.get_total_train_batch_size

        def get_shared_loader() -> object:
            loader = get_loader()
            shared = share_loader(loader, self.args.seed, self._is_like_ddp)
            return loader if shared is None else shared  # ``_begin`` then refuses it

        patches = patch.multiple(
            self,
            get_train_dataloader=get_shared_loader,
            get_total_train_batch_size=lambda args: (
                get_size(args) // args.world_size * find_place()[1]
            ),
        )
        self._training.enter_context(patches)

    def _find_complete_checkpoint(self, wanted: str | bool | None) -> str | None:
        """Pass over a checkpoint that another machine is writing, or was writing when it died."""
        if not wanted:
            return None
        folder = Path(self.args.output_dir)
        if wanted is not True:
            path = Path(wanted)
            if (path / STATE_FILE).exists() or not (path.is_dir() and _read_step(path)):
                return str(wanted)
            log.warning("DistributedTrainer: %s is incomplete, so it is not loaded", wanted)
            folder = path.parent
        complete = [one.parent for one in folder.glob(f"checkpoint-*/{STATE_FILE}")]
        newest = max(filter(_read_step, complete), key=_read_step, default=None)
        return None if newest is None else str(newest)

    def training_step(self, *arguments: Any, **options: Any) -> torch.Tensor:
        """Compute a batch's gradient. Only the last of an accumulation may communicate."""
        assert self._wrapper is not None
        with ExitStack() as stack:
            if not self.accelerator.sync_gradients:
                stack.enter_context(self._wrapper.no_sync())
                stack.enter_context(self.accelerator.no_sync(self.model_wrapped))
            return super().training_step(*arguments, **options)

    def _averaged(self) -> AbstractContextManager[None]:
        return nullcontext() if self._wrapper is None else self._wrapper.averaged()

    def evaluation_loop(self, *arguments: Any, **options: Any) -> EvalLoopOutput:
        """Evaluate or predict with the mean model."""
        if self._wrapper is not None:
            self._wrapper._replica.finish_pending_steps()
        if hasattr(self.optimizer, "eval"):
            self.optimizer.eval()  # a schedule-free one moves the weights, which must not be undone
        with self._averaged():
            output = super().evaluation_loop(*arguments, **options)
            if self._wrapper is not None and not self._wrapper._replica.is_closed:
                metrics = (output.metrics or {}).items()
                self._wrapper.record(
                    **{
                        name: float(value)
                        for name, value in metrics
                        if isinstance(value, Real) and not name.endswith("_time")
                    }
                )
            return output

    @contextmanager
    def _claiming_write(self, folder: str) -> Iterator[bool]:
        """Yield whether this machine writes. Of those that share the folder, only one does."""
        if self._wrapper is None or self._is_writing:
            yield True
            return
        team = self._wrapper._replica.loop.team
        with (
            team.claim_write(Path(folder), self._averaged) as writes,
            patch.object(self, "_is_writing", True),
        ):
            yield writes

    def save_model(self, output_dir: str | None = None, *arguments: Any, **options: Any) -> None:
        """Save the mean model. During training, every rank must call it."""
        with self._averaged(), self._claiming_write(output_dir or self.args.output_dir) as writes:
            if writes:
                super().save_model(output_dir, *arguments, **options)

    def _save_checkpoint(self, model: torch.nn.Module, trial: object, **options: Any) -> None:
        folder = self._get_output_dir(trial=trial)
        with self._claiming_write(folder) as writes:
            if writes:
                super()._save_checkpoint(model, trial, **options)
        best = Path(folder, f"checkpoint-{self.state.best_global_step}")
        if not writes and best.exists():
            self.state.best_model_checkpoint = str(best)

    def _load_best_model(self) -> None:
        self._training.close()
        super()._load_best_model()

    def _get_rank_file(self, folder: str) -> Path:
        return Path(folder, f"optimizer_{self.args.process_index}.pt")

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        assert self._wrapper is not None
        path = self._get_rank_file(output_dir)
        if self._wrapper._replica.uses_node and self.args.process_index > 0:
            path.parent.mkdir(parents=True, exist_ok=True)
            torch.save(self._wrapper.state_dict(), path)
            if self.args.should_save:  # with save_on_each_node, the folder may be this machine's
                torch.save(self.lr_scheduler.state_dict(), path.with_name("scheduler.pt"))
        else:
            super()._save_optimizer_and_scheduler(output_dir)
            path.unlink(missing_ok=True)  # of an earlier run in this folder
        self.accelerator.wait_for_everyone()  # before rank 0 deletes older checkpoints

    def _find_rank_file(self, folder: str) -> Path | None:
        """Return this rank's file, or for a new rank another's; None to use that of ``Trainer``."""
        if (path := self._get_rank_file(folder)).exists():
            return path
        if path.with_name("optimizer.pt").exists():
            return None
        return min(path.parent.glob("optimizer_[0-9]*.pt"), default=None)

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        if checkpoint is None or (path := self._find_rank_file(checkpoint)) is None:
            super()._load_optimizer_and_scheduler(checkpoint)
            return
        load = partial(torch.load, map_location="cpu", weights_only=True)
        self.optimizer.load_state_dict(load(path))
        self.lr_scheduler.load_state_dict(load(path.with_name("scheduler.pt")))


GossipTrainer = DistributedTrainer  # its name until 0.5.0, also in pickles


def _read_step(checkpoint: Path) -> int:
    """Return the step in a checkpoint's name, or 0 if it has another name."""
    number = checkpoint.name.removeprefix("checkpoint-")
    return int(number) if number.isdecimal() and number != checkpoint.name else 0


class _FirstCallback(TrainerCallback):
    """Prepares training, and lets the ``on_train_end`` of other callbacks see the mean model."""

    def __init__(self, begin: Callable[[], None], training: ExitStack) -> None:
        self._begin = WeakMethod(begin)  # a deleted trainer must free its memory at once
        self._training = training

    def on_train_begin(self, *arguments: object, **given: object) -> None:
        if begin := self._begin():
            begin()

    def on_train_end(self, *arguments: object, **given: object) -> None:
        self._training.close()
