"""Which replica communicates for a model, and that no DistributedDataParallel does so too.

A model keeps its owner alive, so nothing depends on who still holds an optimiser.

Existing DDP wrappers are found by one scan of the garbage collector. A global forward hook would
slow every module and make ``torch.compile`` warn, and one on the model breaks ``torch.jit.script``.
"""

import gc
import itertools
import weakref
from functools import cache
from typing import Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel

from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.torch_internals import get_forward_pre_hooks

ATTRIBUTE = "_offbeat_ownership"

# The wrappers of an unchanged script, which no longer average between the replicas.
taken_over: weakref.WeakSet[nn.Module] = weakref.WeakSet()

_serials = itertools.count()
_active: weakref.WeakValueDictionary[int, "Ownership[Any]"] = weakref.WeakValueDictionary()


class Ownership[Owner]:
    """Makes ``owner`` the only one who communicates the trainable parameters of ``model``."""

    def __init__(self, owner: Owner, model: nn.Module) -> None:
        self.owner = owner
        self.parameters = {id(p): p for p in model.parameters() if p.requires_grad}
        self.modules = list(model.modules())
        self._serial = next(_serials)
        _active[self._serial] = self
        for module in self.modules:
            if any(p.requires_grad for p in module.parameters(recurse=False)):
                vars(module)[ATTRIBUTE] = self
        for wrapper in _track_wrappers():
            _guard_wrapper(wrapper)

    def release(self) -> None:
        """Give up the model."""
        _active.pop(self._serial, None)
        for module in self.modules:
            if vars(module).get(ATTRIBUTE) is self:
                del vars(module)[ATTRIBUTE]

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, ()  # a copy of the model has no owner, and loads without offbeat


def find_ownerships(model: nn.Module) -> list[Ownership[Any]]:
    """Return who owns parameters of ``model``, oldest first, which is one order on all ranks."""
    ids = set(map(id, model.parameters()))
    return [one for one in _active.values() if not ids.isdisjoint(one.parameters)]


@cache
def _track_wrappers() -> weakref.WeakSet[nn.Module]:
    """Return all DistributedDataParallel objects, now and later. A module cannot find its own."""
    wrappers: weakref.WeakSet[nn.Module] = weakref.WeakSet(
        one for one in gc.get_objects() if issubclass(type(one), DistributedDataParallel)
    )

    def on_registration(parent: nn.Module, name: str, child: nn.Module) -> None:
        if isinstance(parent, DistributedDataParallel) and name == "module":
            wrappers.add(parent)
            _guard_wrapper(parent, child)

    register_module_module_registration_hook(on_registration)
    return wrappers


def _is_second_layer(wrapper: nn.Module, module: nn.Module) -> bool:
    return any(wrapper not in one.modules for one in find_ownerships(module))


def _guard_wrapper(wrapper: nn.Module, module: nn.Module | None = None) -> None:
    """Refuse to train through ``wrapper``. Merely holding one, from an earlier stage, is fine."""
    if wrapper in taken_over:
        return
    is_guarded = _refuse_second_layer in get_forward_pre_hooks(wrapper)
    if not is_guarded and _is_second_layer(wrapper, wrapper if module is None else module):
        wrapper.register_forward_pre_hook(_refuse_second_layer)


@torch.compiler.disable
def _refuse_second_layer(wrapper: nn.parallel.DistributedDataParallel, inputs: object) -> None:
    communicates = torch.is_grad_enabled() and wrapper.process_group.size() > 1
    if communicates and wrapper not in taken_over and _is_second_layer(wrapper, wrapper):
        raise ConfigError(
            "model: it is wrapped in DistributedDataParallel, which averages every gradient in "
            "addition to DistributedOptimizer. Remove that wrapper: with Accelerate leave the "
            "model out of prepare(), and with Lightning use DistributedStrategy. A wrapper over a "
            "subgroup must be passed as the model. To go back to DDP, call optimizer.close()."
        )
