"""Saves an unchanged script's weights and optimiser state when its run loses a machine."""

import inspect
import threading
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from offbeat.core import system
from offbeat.core.atomic_files import PARTIAL
from offbeat.core.logs import log
from offbeat.runtime.distributed.torch_internals import map_leaves
from offbeat.runtime.unchanged.stepped import SteppedTraining
from offbeat.runtime.unchanged.training import Training

STEP_S = 10.0  # for a step to end; one that has not is waiting for other ranks


class LastState:
    """Writes the file at ``path``, at most once. Any thread may ask for that.

    With ``keeps_model``, that also works after the script has released its model.

    Attributes:
        step_lock: The script holds it while an optimiser steps.
        step: The steps of the run so far.
    """

    def __init__(self, path: Path, keeps_model: bool) -> None:
        self._path = path
        self._keeps_model = keeps_model
        self._parts: list[weakref.ref[nn.Module | Optimizer]] = []
        self._kept: list[nn.Module | Optimizer] = []
        self._stepped: SteppedTraining | None = None
        self._save_lock = threading.Lock()
        self._has_saved = False
        self.step_lock = threading.RLock()
        self.step = 0

    def follow(self, training: Training) -> None:
        """Save the models and the optimisers of this ``training`` from now on."""
        parts: list[nn.Module | Optimizer] = [*training.model.unwrapped, *training.optimizers]
        self._parts, self._kept = list(map(weakref.ref, parts)), parts if self._keeps_model else []
        self._stepped = training if isinstance(training, SteppedTraining) else None

    def end_training(self) -> None:
        """Note that the modules hold the run's model."""
        self._stepped = None

    def release_model(self) -> None:
        """Let the script free its model, since it is wrapping another."""
        self._kept = []

    def list_parts(self) -> tuple[list[nn.Module], list[Optimizer]]:
        """Return the modules and the optimisers of the last training that still exist."""
        parts = [reference() for reference in self._parts]
        modules = [part for part in parts if isinstance(part, nn.Module)]
        return modules, [part for part in parts if isinstance(part, Optimizer)]

    def save(self, interrupt: Callable[[], None] = lambda: None) -> None:
        """Save between two steps, and call ``interrupt`` if the script is within one."""
        # On the script's own thread, reading the model would ask the other ranks for theirs.
        thread = threading.Thread(target=self._save_between_steps, args=[interrupt], daemon=True)
        thread.start()
        thread.join()

    def _save_between_steps(self, interrupt: Callable[[], None]) -> None:
        with self._save_lock:
            if self._has_saved or not self.step:
                return
            self._has_saved = True
            if not (is_locked := self.step_lock.acquire(blocking=False)):
                interrupt()
                is_locked = self.step_lock.acquire(timeout=STEP_S)
            try:
                state = self._read_state()
            finally:
                if is_locked:
                    self.step_lock.release()
            if state is not None:
                self._write(state)

    def _read_state(self) -> dict[str, Any] | None:
        (modules, optimizers), stepped = self.list_parts(), self._stepped
        if not modules:
            return None
        weights = {} if stepped is None else stepped.run_model.read_own_weights()

        def copy_to_host(tensor: Tensor) -> Tensor:
            return weights.get(id(tensor), tensor).detach().to("cpu", tensor.dtype, copy=True)

        originals = (getattr(module, "_orig_mod", module) for module in modules)  # if compiled
        models = [dict(module.state_dict(keep_vars=True)) for module in originals]
        states = [optimizer.state_dict() for optimizer in optimizers]
        models, states = map_leaves(Tensor, copy_to_host, (models, states))
        return {
            "model": models[0] if len(models) == 1 else models,
            "optimizer": states[0] if len(states) == 1 else states,
            "step": self.step,
            "is_own_copy": stepped is not None and stepped.has_own_models,
        }

    def _write(self, state: dict[str, Any]) -> None:
        partial = self._path.with_name(self._path.name + PARTIAL)
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            with partial.open("wb") as file:
                inspect.unwrap(torch.save)(state, file)
            system.replace_file(partial, self._path)
        except (OSError, RuntimeError) as error:  # torch reports a full disk as the second
            log.error("offbeat: %s cannot be written: %s", self._path, error)
        else:
            text = "offbeat: saved the weights and the optimiser's state of step %d in %s."
            log.warning(text, state["step"], self._path)
