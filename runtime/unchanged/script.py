"""Follows an unchanged script through its batches and steps.

A *batch* runs from a forward pass through DDP with gradients to the end of the next backward pass.
So several forward passes before one backward pass are one batch, also through several wrappers. A
*step* runs from its first batch until the model's optimisers have stepped.
"""

import atexit
import math
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum, auto
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.comm.collectives import unobserved
from offbeat.runtime.distributed.model.optimizer_set import has_gradient, list_parameter_ids
from offbeat.runtime.distributed.reporting.first_step import StepSize, announce
from offbeat.runtime.distributed.torch_internals import list_tensors
from offbeat.runtime.emulation.batches import BatchPacer
from offbeat.runtime.experiment.unchanged import MAX_GROWTH
from offbeat.runtime.unchanged.batches import ScriptBatches
from offbeat.runtime.unchanged.epochs import EpochEnds
from offbeat.runtime.unchanged.looks import Looks
from offbeat.runtime.unchanged.lost_samples import LostSamples
from offbeat.runtime.unchanged.ranks.progress import Stage
from offbeat.runtime.unchanged.resize_checks import (
    is_partition,
    is_shuffled_among_ranks,
)
from offbeat.runtime.unchanged.resizing import BatchResizer
from offbeat.runtime.unchanged.stepped import SteppedTraining
from offbeat.runtime.unchanged.supervision import Supervision
from offbeat.runtime.unchanged.takeover import NO_WRAPPER, Takeover
from offbeat.runtime.unchanged.training import Training


class Phase(Enum):
    """Where the script is in its loop."""

    BETWEEN_STEPS = auto()
    IN_BATCH = auto()
    AFTER_BACKWARD = auto()  # further batches may follow, or the optimiser's step
    BETWEEN_OPTIMIZERS = auto()  # one has stepped, and another has yet to


class UnchangedScript:
    """Receives the script's forward passes, backward passes and steps, and drives its training.

    Attributes:
        supervision: None without ``offbeat launch``.
        is_abandoned: Whether Ctrl-C has ended the training, on each rank at another place.
    """

    def __init__(self, takeover: Takeover, supervision: Supervision | None) -> None:
        self.takeover, self.supervision = takeover, supervision
        growth, resizer, lost_samples = takeover.choice.max_growth, None, None
        if supervision is None:
            self._step_lock = threading.RLock()
            resizer = None if growth is None else BatchResizer(growth, 0)
        else:
            self._step_lock = supervision.last_state.step_lock
            launch, read_lost = supervision.launch, supervision.read_lost_ranks
            resizer = None if growth is None else BatchResizer(growth, launch.max_batch, read_lost)
            if not launch.needs_all_machines:
                lost_samples = LostSamples(read_lost, growth or MAX_GROWTH, launch.max_batch)
            supervision.lost_samples = lost_samples
        self._batches = ScriptBatches(resizer, lost_samples, self._enter_call)
        self._batches.on_comparison = self._count_own_call
        self._first_step: int | None = None
        self.is_abandoned = False
        self.loaders = self._batches.loaders
        self.loaders.on_end = self._end_loop
        self._looks: Looks | None = None
        self._epochs = EpochEnds()
        self._phase = Phase.BETWEEN_STEPS
        self._steps = self._step_calls = 0
        self._is_in_forward = False
        # Whether each wrapper's last batch was outside no_sync(), and the wrappers of this batch.
        self._is_synced = weakref.WeakKeyDictionary[DistributedDataParallel, bool]()
        self._in_batch = weakref.WeakSet[DistributedDataParallel]()
        self._in_step = weakref.WeakSet[DistributedDataParallel]()
        self._awaits_backward = False  # after a forward pass that has begun no batch
        self._has_eval_gradient = self._trains_in_eval_mode = False
        self._is_busy = False  # in a backward pass, a step or offbeat's own code
        self._is_in_backward = False
        self.has_backward = False

    @property
    def _training(self) -> Training:
        assert self.takeover.training is not None
        return self.takeover.training

    @property
    def _stepped(self) -> SteppedTraining | None:
        """The training, if its method takes the optimisers' steps."""
        training = self.takeover.training
        return training if isinstance(training, SteppedTraining) else None

    @contextmanager
    def _being_busy(self, is_busy: bool = True) -> Iterator[None]:
        """Within the block, backward passes and steps pass through, as the parts of another."""
        before, self._is_busy = self._is_busy, is_busy
        try:
            yield
        finally:
            self._is_busy = before

    def add_optimizer(self, optimizer: Optimizer) -> None:
        """Note a new optimiser, unless offbeat itself has made it to try its steps."""
        if not self._is_busy:
            self.takeover.add_optimizer(optimizer)

    # -- Batches -----------------------------------------------------------------------------------

    def before_forward[T](
        self,
        prepare: Callable[..., T],
        wrapper: DistributedDataParallel,
        /,
        *inputs: Any,
        **named: Any,
    ) -> T:
        """Let a wrapper ``prepare`` its forward pass, and begin a batch if that is for training."""
        takeover = self.takeover
        if not takeover.follows(wrapper):
            return prepare(wrapper, *inputs, **named)
        with takeover.preparing_forward(wrapper), unobserved():
            prepared = prepare(wrapper, *inputs, **named)
        if self._is_in_forward:  # the last one has failed, so DDP has not prepared its all-reduce
            self._in_batch.discard(wrapper)
        self._is_in_forward = True
        if self._is_busy:
            return prepared
        if not torch.is_grad_enabled():
            self.loaders.note_evaluation()
            self._note_evaluation()
            return prepared
        first = next(iter(list_tensors((inputs, named))), None)
        seen_size = len(first) if first is not None and first.ndim else None
        if takeover.has_new_wrapper:  # the script has given up its step, as after a memory error
            self._phase = Phase.BETWEEN_STEPS
        if self._phase is Phase.IN_BATCH:
            self._training.model.require_backward_grad_sync |= wrapper.require_backward_grad_sync
            self._batches.continue_batch(seen_size)
            self._hide_model()
        elif any(p.requires_grad for p in wrapper.parameters()):
            # A script may evaluate without no_grad(), and on one rank alone.
            if wrapper.module.training or self._trains_in_eval_mode:
                self._begin_batch(wrapper.require_backward_grad_sync, seen_size)
            else:
                self._awaits_backward = True
                self._note_evaluation()
        was_synced = wrapper in self._in_batch and self._is_synced[wrapper]
        self._is_synced[wrapper] = was_synced or wrapper.require_backward_grad_sync
        self._in_batch.add(wrapper)
        self._in_step.add(wrapper)
        return prepared

    def after_forward[T](self, finish: Callable[..., T], wrapper: object, output: object) -> T:
        """Let a wrapper ``finish`` its forward pass."""
        self._is_in_forward = False
        return finish(wrapper, output)

    def _begin_step(self) -> None:
        with self._being_busy(), unobserved():
            if self.takeover.is_outdated:
                self._open_training()
            if (stepped := self._stepped) is not None:
                stepped.wait_for_turn(self._count_steps_left())
            if self.supervision is not None:
                self.supervision.begin_step()
            self._training.begin_step()
            if not self._batches.count:  # after the training's handlers, so that it runs first
                atexit.register(self.close_unless_failing)
        self._batches.begin_step(self._training.model)

    def _open_training(self) -> None:
        self._close_training()
        if self._first_step is None:
            self._steps = self._first_step = self._find_first_step()
        training, self._epochs = self.takeover.open_training(self._steps), EpochEnds()
        if self.supervision is not None:
            self.supervision.last_state.follow(training)
        if isinstance(training, SteppedTraining):
            training.take_missed_step = self._take_missed_step
            self._looks = Looks(
                training.model.unwrapped,
                training.optimizers,
                self._may_look,
                self._show_model,
                self._hide_model,
                training.run_model.note_load,
            )

    def _find_first_step(self) -> int:
        takeover = self.takeover
        if self.supervision is None or takeover.records.details["needs_ddp"]:
            return 0  # its ranks may hold different parts of a model
        if not takeover.has_wrappers:
            return 0
        parts = takeover.list_parts()
        return self.supervision.find_first_step(*parts, self.loaders.latest, takeover.takes_steps)

    def _close_training(self) -> None:
        if self.takeover.training is None:
            return
        if self._looks is not None:
            self._looks.close()
        with self._being_busy():
            self.takeover.close()
        if self.supervision is not None:
            self.supervision.last_state.end_training()
        self._phase, self._looks = Phase.BETWEEN_STEPS, None
        self.takeover.records.has_own_model = False

    def _count_steps_left(self) -> float:
        """Return the steps after the next one in this epoch, as far as that is known."""
        current = self.loaders.training
        if current is None or current.length is None or current.used >= current.length:
            return math.inf
        return (current.length - current.used - 1) / max(self._batches.count, 1)

    def _needs_restart(self) -> bool:
        if self._stepped is None:
            return False
        if self._phase is not Phase.BETWEEN_OPTIMIZERS and self.takeover.is_outdated:
            return True  # a gradient that is left over counts in the next training
        with self._being_busy(), unobserved():
            return self._stepped.needs_restart()

    def _begin_batch(self, is_averaged: bool, seen_size: int | None = None) -> None:
        if self._needs_restart():
            self._close_training()
        if self._phase is Phase.BETWEEN_STEPS:
            self._begin_step()
        self._phase, self._awaits_backward = Phase.IN_BATCH, False
        self._has_eval_gradient = False
        self._training.begin_batch()
        self._training.model.require_backward_grad_sync = is_averaged
        self._batches.begin_batch(self._training, seen_size)

    def run_backward(
        self,
        backward: Callable[..., None],
        tensors: Any,
        grad_tensors: Any = None,
        *more: Any,
        **named: Any,
    ) -> None:
        """Run a ``backward`` pass with the weight of its batch, and end that batch."""
        if not self._is_busy:
            self.has_backward = True
            self._begin_late_batch()
        if self._is_busy or self._phase is Phase.BETWEEN_STEPS or self._has_eval_gradient:
            return backward(tensors, grad_tensors, *more, **named)
        roots, ends_batch = list_tensors(tensors), self._phase is Phase.IN_BATCH
        if ends_batch:
            self._hide_model()
        self.takeover.records.note_backward(roots)
        with (
            self._being_busy(),
            self._batches.going_backward(roots, grad_tensors, ends_batch) as own,
        ):
            self._is_in_backward = True
            try:
                backward(tensors, own, *more, **named)
            finally:
                self._is_in_backward = False
        self._phase, training = Phase.AFTER_BACKWARD, self._training
        self._in_batch.clear()
        training.end_backward()
        is_averaged = ends_batch and training.model.require_backward_grad_sync
        if is_averaged and (stepped := self._stepped) is not None:
            stepped.count_batch()
        if ends_batch and not isinstance(training.pacer, BatchPacer | None):
            training.pacer.end_share()
        updates_by_hand = len(training.model) and not training.optimizers
        if updates_by_hand and training.model.require_backward_grad_sync:
            self._take_step(training.step, _NO_OPTIMIZER)
        return None

    def _begin_late_batch(self) -> None:
        """Begin the batch of a backward pass that no forward pass has announced, if it has one."""
        if self._phase is Phase.IN_BATCH:
            return
        if self._awaits_backward and self.takeover.takes_steps:  # a step shows that it trains
            self._has_eval_gradient = True
            return
        self._trains_in_eval_mode |= self._awaits_backward
        # Under Lightning's manual optimisation, one forward pass has several backward passes.
        is_of_model = self._awaits_backward or self._is_in_forward
        is_sharded = self.takeover.is_ddp and not self.takeover.has_wrappers
        if is_of_model or (is_sharded and dist.is_initialized()):
            self._begin_batch(is_averaged=True)

    # -- Steps -------------------------------------------------------------------------------------

    def run_step(
        self, step: Callable[..., Any], optimizer: Optimizer, /, *given: Any, **named: Any
    ) -> Any:
        """Take an optimiser's ``step`` as the method does, if that optimiser is the model's."""
        takeover = self.takeover
        if not self._is_busy and (given or named):  # its closure has the first forward pass
            takeover.adopt_wrappers(optimizer)
        if self._is_in_backward and takeover.is_of_model(optimizer):
            takeover.refuse("the script steps an optimiser within the backward pass")
        if self._is_busy or (takeover.has_wrappers and not takeover.is_of_model(optimizer)):
            return step(optimizer, *given, **named)
        closure = given[0] if given else named.get("closure")
        if not takeover.has_wrappers and (closure is not None or has_gradient(optimizer)):
            self._check_not_alone()
        if not takeover.takes_steps or not takeover.has_wrappers:
            return self._step_itself(step, optimizer, given, named)
        if len(given) > 1 or named.keys() - {"closure"}:
            problem = "the script passes arguments to optimizer.step()"
            raise takeover.make_refusal(problem, "allreduce")
        with torch.enable_grad():
            loss = None if closure is None else closure()
        if self._phase is Phase.BETWEEN_STEPS:
            if not has_gradient(optimizer):  # as torch.distributed.checkpoint creates the state
                with self._being_busy():
                    step(optimizer)
                return loss
            self._trains_in_eval_mode |= self._has_eval_gradient
            self._begin_batch(is_averaged=False)
        if optimizer not in self._training.optimizers:
            problem = "two optimisers have the same parameters, or one is created within a step"
            raise takeover.make_refusal(problem, "allreduce")
        self._check_synced(optimizer)
        if (stepped := self._stepped) is not None and len(stepped.optimizers) > 1:
            stepped.note_graphs([wrapper.module for wrapper in self._in_step], optimizer)
        self._take_step(self._training.step, optimizer)
        return loss

    def check_step(self, optimizer: Optimizer, *_: object) -> None:
        """Raise ConfigError for a step that the method should have taken, but has not seen."""
        takeover = self.takeover
        if takeover.takes_steps and not self._is_busy and takeover.is_of_model(optimizer):
            raise ConfigError(
                "patch_ddp(): the script has stored optimizer.step before this call, so "
                f"{takeover.name} cannot take its steps. Call it before the optimiser is made."
            )

    def _check_not_alone(self) -> None:
        if dist.is_initialized():
            if dist.get_world_size() > 1 or self.takeover.launch is not None:
                self.takeover.refuse(NO_WRAPPER)
        elif int(os.environ.get("WORLD_SIZE", 1)) > 1:
            raise ConfigError(
                "the script takes an optimiser step without a process group, so every rank would "
                "train alone. Pass it the arguments that it needs under torchrun."
            )

    def _step_itself(
        self, step: Callable[..., Any], optimizer: Optimizer, given: Any, named: dict[str, Any]
    ) -> Any:
        """Let the script's optimiser step on the mean, and count that."""
        closure = given[0] if given else named.get("closure")
        if not callable(closure):
            with self._step_lock:
                self._count_step(optimizer)
                with self._being_busy():
                    return step(optimizer, *given, **named)

        def run_closure() -> Any:
            with self._being_busy(False):
                return closure()

        others = {name: value for name, value in named.items() if name != "closure"}
        with self._step_lock, self._being_busy():
            loss = step(optimizer, *given[1:], closure=run_closure, **others)
        self._count_step(optimizer)
        return loss

    def _count_step(self, optimizer: Optimizer) -> None:
        self._check_synced(optimizer)
        if self._phase is Phase.AFTER_BACKWARD:  # else it shares another optimiser's mean
            self._take_step(self._training.step, optimizer)

    def _note_overflow(self, optimizer: Optimizer) -> None:
        """Count a step that GradScaler has left out, unless only other ranks can show that."""
        if self._is_busy or self._phase in (Phase.BETWEEN_STEPS, Phase.IN_BATCH):
            return
        training = self._training
        own = optimizer.param_groups[0]["params"][0]  # a library may have wrapped the optimiser
        for known in training.optimizers:
            if not any(p is own for group in known.param_groups for p in group["params"]):
                continue
            if (stepped := self._stepped) is not None and len(training.optimizers) == 1:
                stepped.note_overflow()
            else:
                self._take_step(training.skip_step, known)

    def _take_missed_step(self) -> None:
        """Pass without a gradient through a step that other ranks have taken."""
        training = self._stepped
        assert training is not None
        if self._phase is Phase.BETWEEN_STEPS:
            with self._being_busy(), unobserved():
                training.begin_step()
        for optimizer in training.list_unstepped():
            self._take_step(training.skip_step, optimizer, is_missed=True)
            if self._phase is Phase.BETWEEN_STEPS:
                return

    def run_scaler_step[T](
        self,
        step: Callable[..., T],
        scaler: object,
        optimizer: Optimizer,
        /,
        *given: Any,
        **named: Any,
    ) -> T:
        """Let a ``GradScaler`` step an optimiser, and count the step if it is skipped."""
        calls = self._step_calls
        result = step(scaler, optimizer, *given, **named)
        if self._step_calls == calls:
            self._note_overflow(optimizer)
        return result

    def _take_step(
        self,
        step: Callable[[Optimizer, StepSize], bool],
        optimizer: Optimizer,
        is_missed: bool = False,
    ) -> None:
        self._step_calls += 1
        current = self.loaders.training
        size = StepSize(self._batches.count, None if current is None else current.batch_size)
        with self._step_lock, self._being_busy(), unobserved():
            self._phase = Phase.BETWEEN_OPTIMIZERS
            self._training.note_data(is_shuffled_among_ranks(current))
            if step(optimizer, size):
                self._phase = Phase.BETWEEN_STEPS
                self._end_step()
                if not is_missed and current is not None and current.used == current.length:
                    self._end_epoch(Stage.LAST_STEP)

    def _check_synced(self, optimizer: Optimizer) -> None:
        local = [wrapper for wrapper, is_synced in self._is_synced.items() if not is_synced]
        own = list_parameter_ids(optimizer) if local else set()
        if any(p.grad is not None and id(p) in own for one in local for p in one.parameters()):
            self.takeover.refuse("the script steps on a gradient that no_sync() has kept local")

    def _end_step(self) -> None:
        training, records, epochs = self._training, self.takeover.records, self._epochs
        training.model.require_backward_grad_sync = False
        self._steps += 1
        if self.supervision is not None:
            self.supervision.last_state.step = self._steps
        self._in_step.clear()
        self._has_eval_gradient = False
        records.has_own_model = self._stepped is not None and self._stepped.has_own_models
        training.end_step()
        if self._looks is not None:
            self._looks.end_step()
        if self._batches.is_balanced and epochs.follow_step(self.loaders.training):
            self._batches.check_pass(epochs, training.model)
        if self._steps - 1 == self._first_step:
            self._report_takeover()
        self._batches.end_step(epochs.take_end())

    def _report_takeover(self) -> None:
        takeover, training = self.takeover, self._training
        takeover.records.details["resize_obstacle"] = self._batches.find_obstacle(training.model)
        takeover.records.details["has_own_data"] = not is_partition(self.loaders.training)
        if dist.get_rank():
            return
        names = [type(getattr(one, "module", one)).__name__ for one in training.model]
        count = sum(p.numel() for p in training.model.parameters() if p.requires_grad)
        models = f"{' and '.join(names)} ({count:,} parameters)"
        optimizers = " and ".join(type(one).__name__ for one in training.optimizers)
        if takeover.is_ddp:
            lines = ["ddp is PyTorch's own, so nothing is taken over."]
        elif not takeover.takes_steps:
            lines = [f"{takeover.name} has taken over the gradients of {models}."]
        else:
            lines = [f"{takeover.name} has taken over {models} and the steps of {optimizers}."]
        if (stepped := self._stepped) is not None:
            model = "ranks' mean" if stepped.has_own_models else "shared weights"
            lines.append(f"Evaluations and checkpoints have the {model}.")
        if self._batches.is_balanced:
            lines.append("Batches may be resized.")
        announce(f"offbeat: {' '.join(lines)}")

    # -- The run's model ---------------------------------------------------------------------------

    def _may_look(self, is_forward: bool) -> bool:
        is_training = is_forward and self._phase is Phase.IN_BATCH and torch.is_grad_enabled()
        return not (self._is_busy or self._is_in_forward or is_training)

    def _note_evaluation(self) -> None:
        """Note a wrapper's forward pass that is not for training."""
        if self._looks is not None:
            self._is_in_forward = False
            self._looks.look(is_forward=True)
            self._is_in_forward = True

    def _show_model(self) -> None:
        if (stepped := self._stepped) is not None:
            with self._being_busy(), unobserved():
                is_shown = stepped.run_model.show()
            self.takeover.records.has_own_model = stepped.has_own_models and not is_shown

    def _hide_model(self) -> None:
        if (stepped := self._stepped) is not None:
            stepped.run_model.hide()

    def _enter_call(self, has_all_ranks: bool) -> None:
        if (stepped := self._stepped) is not None and not self._is_busy:
            with self._being_busy(), unobserved():
                stepped.enter_call(has_all_ranks)

    def _count_own_call(self) -> None:
        if (stepped := self._stepped) is not None:
            stepped.count_call()

    def prepare_wrapping(self, module: torch.nn.Module) -> None:
        """Before DDP sends rank 0's weights of a ``module``, make them the run's."""
        if self._stepped is not None and self.takeover.trains(module):
            self._close_training()
        if self.supervision is not None and not self.supervision.read_lost_ranks():
            self.supervision.last_state.release_model()
        self._enter_call(has_all_ranks=True)

    def _end_loop(self) -> None:
        if not self._is_busy and self._phase in (Phase.BETWEEN_STEPS, Phase.AFTER_BACKWARD):
            is_local = self._phase is Phase.AFTER_BACKWARD
            is_local = is_local and not self._training.model.require_backward_grad_sync
            with self._being_busy(), unobserved():
                self._end_epoch(Stage.LOCAL_LOOP_END if is_local else Stage.LOOP_END)

    def _end_epoch(self, stage: Stage) -> None:
        if (stepped := self._stepped) is not None and stepped.end_epoch(stage):
            self._phase = Phase.BETWEEN_STEPS  # a gradient that is left over counts in the next
            self.takeover.records.has_own_model = False

    # -- The end -----------------------------------------------------------------------------------

    def close_unless_failing(self) -> None:
        """End the training on all ranks. A rank that fails must not wait for the others."""
        error = sys.exception() or getattr(sys, "last_value", None)
        has_failed = error is not None and not (isinstance(error, SystemExit) and not error.code)
        if not (has_failed or self.is_abandoned) and dist.is_initialized():
            self._close_training()


_NO_OPTIMIZER = Optimizer([torch.empty(0, device="cpu")], {})
