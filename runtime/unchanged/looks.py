"""Notices when a script looks at its model: an evaluation, a ``state_dict()``, a copy or a save.

A look that comes from the same lines in every step is part of the training, as that of a moving
average or a teacher is.
"""

import os
import sys
import threading
from collections import deque
from collections.abc import Callable, Hashable, Iterable
from functools import cache
from types import FrameType
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from offbeat.runtime.distributed.torch_internals import (
    CallBeforeForward,
    list_tensors,
    wrap_attribute,
)
from offbeat.runtime.unchanged.checkpoint_plans import write_on_first_rank

HABIT_STEPS = 3  # a look is habitual if so many steps before this one have had it, or all of them

_open: list["Looks"] = []  # at most one


class Looks:
    """Watches some ``models``, and the ``optimizers`` that train them, until ``close``.

    Args:
        models: The wrapped modules.
        optimizers: Their optimisers.
        may_look: Returns whether a call is no part of a training pass, given whether it is one of
            ``forward``.
        show: Puts the run's model into the modules.
        hide: Puts this rank's own model back.
        note_load: Is called for each ``load_state_dict``, with whether that is an optimiser's.
    """

    def __init__(
        self,
        models: Iterable[nn.Module],
        optimizers: Iterable[Optimizer],
        may_look: Callable[[bool], bool],
        show: Callable[[], None],
        hide: Callable[[], None],
        note_load: Callable[[bool], None],
    ) -> None:
        self._models = list(models)
        self._parts = {id(part): part for model in self._models for part in model.modules()}
        self._may_look = may_look
        self._show, self._hide, self._note_load = show, hide, note_load
        self._script = os.getpid(), threading.get_ident()
        self._sites: set[Hashable] = set()  # of the looks since the last step
        self._earlier: deque[set[Hashable]] = deque(maxlen=HABIT_STEPS)
        self._has_stepped = self._is_in_state_dict = False
        self._undo = [CallBeforeForward(one, self._note_forward).remove for one in self._models]
        self._undo += [
            optimizer.register_load_state_dict_post_hook(lambda _: note_load(True)).remove
            for optimizer in optimizers
        ]
        _patch_torch()
        _open[:] = [self]

    def end_step(self) -> None:
        """Count a step."""
        if self._has_stepped:  # a look that follows each step cannot precede the first
            self._earlier.append(self._sites)
        self._sites, self._has_stepped = set(), True

    def look(self, is_forward: bool = False, may_be_habit: bool = True) -> None:
        """Show the run's model, unless the caller looks in every step."""
        if self._script != (os.getpid(), threading.get_ident()) or not self._may_look(is_forward):
            return
        if torch.compiler.is_compiling() or torch.jit.is_tracing():
            return
        self._sites.add(site := _find_site())
        is_habit = may_be_habit and self._earlier and all(site in one for one in self._earlier)
        if not is_habit:
            self._show()
        elif is_forward:  # its output must not depend on an earlier look
            self._hide()

    def _note_forward(self) -> None:
        self.look(is_forward=True)

    def note_mode(self, module: nn.Module, is_training: bool) -> None:
        """See a call of ``train`` or ``eval``."""
        if not is_training and any(module is model for model in self._models):
            self.look()

    def note_copy(self, module: nn.Module) -> None:
        """See that a module is pickled or copied."""
        if id(module) in self._parts:
            self.look()

    def read_state[T](self, module: nn.Module, read: Callable[[], T]) -> T:
        """Return the state dict that ``read`` returns for a module."""
        if self._is_in_state_dict or id(module) not in self._parts:
            return read()
        self.look()
        self._is_in_state_dict = True
        try:
            return read()
        finally:
            self._is_in_state_dict = False

    def note_save(self, saved: object) -> None:
        """See an object that ``torch.save`` writes, which may share the model's memory."""
        own = {_find_memory(p) for model in self._models for p in model.parameters()}
        if any(_find_memory(tensor) in own for tensor in list_tensors(saved)):
            self.look(may_be_habit=False)

    def note_load(self, module: nn.Module) -> None:
        """See that a module is about to load a state dict."""
        if any(id(part) in self._parts for part in module.modules()):
            self._note_load(False)

    def close(self) -> None:
        """Stop watching."""
        _open.clear()
        for undo in self._undo:
            undo()


def _find_site() -> Hashable:
    """Return a value that is equal for calls that have come through the same lines."""
    frame: FrameType | None = sys._getframe(1)
    lines = []
    while frame is not None:
        lines.append((frame.f_code.co_filename, frame.f_lineno))
        frame = frame.f_back
    return hash(tuple(lines))


def _find_memory(tensor: torch.Tensor) -> int | None:
    is_plain = type(tensor) in (torch.Tensor, nn.Parameter) and tensor.layout == torch.strided
    return tensor.untyped_storage().data_ptr() if is_plain else None


def _list_open() -> list[Looks]:
    return [] if torch.compiler.is_compiling() else _open


def _set_mode(train: Any, module: nn.Module, mode: bool = True) -> Any:
    for looks in _list_open():
        looks.note_mode(module, mode)
    return train(module, mode)


def _copy_module(get_state: Any, module: nn.Module) -> Any:
    for looks in _list_open():
        looks.note_copy(module)
    return get_state(module)


def _read_state(state_dict: Any, module: nn.Module, *given: Any, **named: Any) -> Any:
    for looks in _list_open():
        return looks.read_state(module, lambda: state_dict(module, *given, **named))
    return state_dict(module, *given, **named)


def _load_state(load: Any, module: nn.Module, *given: Any, **named: Any) -> Any:
    for looks in _list_open():
        looks.note_load(module)
    return load(module, *given, **named)


def _save(save: Any, obj: object, *given: Any, **named: Any) -> Any:
    for looks in _list_open():
        looks.note_save(obj)
    return save(obj, *given, **named)


@cache
def _patch_torch() -> None:
    wrap_attribute(nn.Module, "train", _set_mode)
    wrap_attribute(nn.Module, "__getstate__", _copy_module)
    wrap_attribute(nn.Module, "state_dict", _read_state)
    wrap_attribute(nn.Module, "load_state_dict", _load_state)
    wrap_attribute(torch, "save", _save)
    write_on_first_rank(lambda: bool(_open))  # the ranks' moments may differ
