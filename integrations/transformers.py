"""A callback that makes a Hugging Face Trainer one worker of a run.

    trainer = Trainer(model=model, args=args, train_dataset=data,
                      callbacks=[TransformersCallback("tcp://host:5555")])
    trainer.train()

A loop with accelerate needs no callback: ``offbeat.join(address, model, optimizer)`` takes what
``accelerator.prepare`` returns.

``DistributedTrainer`` instead trains the trainer's own ranks with ``offbeat.DistributedOptimizer``.
"""

from __future__ import annotations

import inspect
from contextlib import ExitStack
from functools import wraps
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from offbeat.core.imports import import_optional
from offbeat.integrations.shuffling import reseed_samplers
from offbeat.integrations.transformers_trainer import DistributedTrainer
from offbeat.runtime.join.run import Run, join

if TYPE_CHECKING:
    from torch import Tensor
    from transformers import Trainer, TrainerControl, TrainerState, TrainingArguments

__all__ = ["DistributedTrainer", "GossipTrainer", "TransformersCallback"]

GossipTrainer = DistributedTrainer  # its name until 0.5.0

try:
    from transformers import TrainerCallback
except ImportError:  # the class reports it when it is used
    TrainerCallback = object


class TransformersCallback(TrainerCallback):
    """Joins when training begins, counts optimiser steps, stops the trainer when the run is over.

    The run records the loss of every step, whatever ``logging_steps`` and
    ``gradient_accumulation_steps`` are.

    Args:
        address: The server's address.
        reseed: Whether each worker shuffles the training data with a seed of its own, derived from
            the trainer's seed and the worker's index.
        options: Further arguments of ``offbeat.join``.
    """

    def __init__(self, address: str, *, reseed: bool = True, **options: Any) -> None:
        import_optional("transformers", "transformers", "a Trainer's callback")
        self.address = address
        self.reseed = reseed
        self.options = options
        self.run: Run | None = None
        self.loss: float | None = None  # the last that the trainer logged
        self._losses: list[Tensor] | None = None  # of the current step's batches, if they are seen
        self._joined = ExitStack()

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **given: Any
    ) -> None:
        """Join and load the run's model before the first batch."""
        self._joined.close()  # an earlier train() may have ended with an exception
        joined = join(self.address, given["model"], given["optimizer"], **self.options)
        self.run = self._joined.enter_context(joined)
        self.loss = self._losses = None
        if self.reseed:
            reseed_samplers(given.get("train_dataloader"), self.run.worker)
        if (trainer := _find_trainer(self)) is not None:
            self._observe_losses(trainer)

    def _observe_losses(self, trainer: Trainer) -> None:
        """Wrap ``training_step``: callbacks get losses only when they are logged."""
        training_step = trainer.training_step
        losses: list[Tensor] = []
        self._losses = losses

        @wraps(training_step)
        def observed_step(*args: object, **options: object) -> Tensor:
            with ExitStack() as on_error:
                on_error.push(self._joined)  # a Trainer has no callback for exceptions
                loss = training_step(*args, **options)
                on_error.pop_all()
            losses.append(loss.detach())
            return loss

        self._joined.enter_context(patch.object(trainer, "training_step", observed_step))

    def on_log(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        logs: dict[str, float] | None = None,
        **given: object,
    ) -> None:
        """Keep the logged loss, for a trainer that has no ``training_step`` to observe."""
        self.loss = (logs or {}).get("loss", self.loss)

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **given: object
    ) -> None:
        """Record one optimiser step, with all batches whose gradients it accumulated."""
        assert self.run is not None
        loss: Tensor | float | None = self.loss
        if self._losses is not None:
            loss = sum(self._losses) if self._losses else None  # each is scaled to its share
            self._losses.clear()
        with ExitStack() as on_error:
            on_error.push(self._joined)
            if self.run.over or not self.run.step(loss):
                control.should_training_stop = True
            on_error.pop_all()

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **given: object
    ) -> None:
        """Leave the run, which gives an unfinished job to another worker."""
        self._joined.close()


def _find_trainer(callback: TransformersCallback) -> Trainer | None:
    """Return the Trainer that is calling ``callback``, or None. It is not among the arguments."""
    frame = inspect.currentframe()
    while frame is not None:
        caller = frame.f_locals.get("self")
        handler = getattr(caller, "callback_handler", None)
        if callback in getattr(handler, "callbacks", ()) and hasattr(caller, "training_step"):
            return caller
        frame = frame.f_back
    return None
