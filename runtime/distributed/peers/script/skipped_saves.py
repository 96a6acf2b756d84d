"""Keeps a script from saving an untrained model, in a stage that the others have finished.

A restarted script passes through such a stage without batches. Its save at the end of that stage
would replace the trained model that the first attempt has saved.
"""

import io
import logging
from collections.abc import Callable
from importlib import import_module
from typing import Any

import torch
from torch import nn

from offbeat.core.modules import unwrap_names
from offbeat.runtime.distributed.peers.thread.stages import history
from offbeat.runtime.distributed.state.trees import iterate_leaves
from offbeat.runtime.distributed.torch_internals import wrap_attribute

log = logging.getLogger("offbeat")

_names: set[str] = set()  # of the parameters that this process has left untrained


def skip_saves_of(model: nn.Module) -> None:
    """Leave out each ``torch.save`` or safetensors file with this model, until it is the run's."""
    if not _names:
        wrap_attribute(torch, "save", _save_with_torch)
        wrap_attribute(import_module("safetensors.torch"), "serialize_file", _save_safetensors)
    trained = (name for name, p in model.named_parameters() if p.requires_grad)
    _names.update(unwrap_names(model, trained))


def _save_with_torch(
    save: Callable[..., None], obj: object, f: object, *given: Any, **named: Any
) -> None:
    if isinstance(f, io.BytesIO) or not _is_left_out(obj, f):
        save(obj, f, *given, **named)


def _save_safetensors(
    save: Callable[..., None], tensors: dict[str, Any], filename: object, **named: Any
) -> None:
    if not _is_left_out(dict.fromkeys(tensors), filename):
        save(tensors, filename, **named)


def _is_left_out(saved: object, target: object) -> bool:
    """Return whether ``saved`` has the untrained model, and if so, tell the user."""
    if not history.lacks_model:
        return False
    for path, leaf in iterate_leaves(saved):
        key = str(path[-1]) if path else ""
        if isinstance(leaf, nn.Module) or key.endswith(tuple(_names)):
            log.warning(
                "%s is not written: the other machines have trained this stage, so this one does "
                "not have its model.",
                getattr(target, "name", target),
            )
            return True
    return False
