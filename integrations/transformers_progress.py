"""What a machine that returns must know of a Hugging Face Trainer, beside model and optimiser."""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from dataclasses import fields
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from transformers import Trainer


log = logging.getLogger("offbeat")

OWN_FIELDS = ("is_local_process_zero", "is_world_process_zero", "stateful_callbacks")
# These follow from the script's arguments, which a saved state must not overrule.
SETTINGS = (
    "max_steps",
    "num_train_epochs",
    "logging_steps",
    "eval_steps",
    "save_steps",
    "train_batch_size",
)


class TrainerProgress:
    """The trainer's ``state``, those of its callbacks, and how far ``TrainerLoop`` is.

    Attributes:
        epoch: That of the next step.
        batches: Those of that epoch that each rank would have had under DDP.
        counted: The sums of the ranks' records that the trainer's totals have.
        logged: Those at the last log.
        loss: That of the last log.
    """

    is_trainer_progress = True  # so its state is copied in every step

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self.epoch = -1
        self.batches = 0
        self.counted: dict[str, float] = defaultdict(float)
        self.logged: dict[str, float] = defaultdict(float)
        self.loss = math.nan

    def _list_stateful_callbacks(self) -> list[Any]:
        from transformers.trainer_callback import ExportableState

        callbacks = self._trainer.callback_handler.callbacks
        return [one for one in callbacks if isinstance(one, ExportableState)]

    def state_dict(self) -> dict[str, Any]:
        """Return it as of the beginning of the current step."""
        trainer = self._trainer
        values = {one.name: getattr(trainer.state, one.name) for one in fields(trainer.state)}
        return {
            "loop": (self.epoch, self.batches, self.counted, self.logged, self.loss),
            "state": {name: one for name, one in values.items() if name not in OWN_FIELDS},
            "callbacks": [one.state()["attributes"] for one in self._list_stateful_callbacks()],
            "last logged": trainer._globalstep_last_logged,
            "has stopped": trainer.control.should_training_stop,
        }

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Continue from a peer's."""
        trainer = self._trainer
        self.epoch, self.batches, counted, logged, self.loss = saved["loop"]
        self.counted, self.logged = defaultdict(float, counted), defaultdict(float, logged)
        callbacks = zip(self._list_stateful_callbacks(), saved["callbacks"], strict=True)
        progress = {name: one for name, one in saved["state"].items() if name not in SETTINGS}
        for owner, attributes in [(trainer.state, progress), *callbacks]:
            for name, value in attributes.items():
                setattr(owner, name, value)
        trainer._globalstep_last_logged = saved["last logged"]
        state = trainer.state
        was_complete = state.global_step >= saved["state"]["max_steps"]
        has_stopped_early = saved["has stopped"] and not was_complete
        trainer.control.should_training_stop = (
            has_stopped_early or state.global_step >= state.max_steps
        )
        if was_complete and state.epoch == self.epoch + 1:  # it has also evaluated that epoch
            self.epoch, self.batches = self.epoch + 1, 0
        if (best := trainer.state.best_model_checkpoint) and not Path(best).is_dir():
            log.warning(
                "DistributedTrainer: %s was saved without this machine, so load_best_model_at_end "
                "cannot load it here. Put output_dir on a folder that all machines share.",
                best,
            )
            trainer.state.best_model_checkpoint = None
