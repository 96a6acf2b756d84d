"""The files of a run folder that turn a checkpoint's flat vector into a complete model.

``shapes.json`` lists the names and shapes of the pieces of the vector. A checkpoint's optional
``buffers`` entry holds the buffers that change in training. ``constants.safetensors`` holds every
other ``state_dict`` entry, such as frozen parameters, and two JSON values as metadata:

- ``keys``: all ``state_dict`` keys of the module, in order and without wrapper prefixes.
- ``aliases``: for a key whose tensor is stored under another name (tied weights), that name.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from pathlib import Path
from typing import TYPE_CHECKING

from offbeat.runtime.base import shapes
from offbeat.runtime.base.errors import StorageError
from offbeat.runtime.base.modules import unwrap_names
from offbeat.runtime.base.shapes import Shapes
from offbeat.runtime.run.checkpoint import write_whole

if TYPE_CHECKING:
    from torch import nn

CONSTANTS = "constants.safetensors"


def write_model_files(
    folder: Path, module: nn.Module, layout: Shapes, changing_buffers: Collection[str]
) -> None:
    """Write ``shapes.json`` and ``constants.safetensors``.

    Args:
        folder: The run folder, which must exist.
        module: The model that the run trains.
        layout: Names and shapes of the pieces of the flat vector, in order.
        changing_buffers: Names of the buffers that checkpoints store.

    Raises:
        StorageError: A file cannot be written.
    """
    constants = encode_constants(module, [*(name for name, _ in layout), *changing_buffers])
    try:
        write_whole(folder / shapes.FILE, shapes.write(layout).encode())
        write_whole(folder / CONSTANTS, constants)
    except OSError as error:
        raise StorageError(f"{folder}: cannot be written ({error.strerror})") from None


def encode_constants(module: nn.Module, stored_elsewhere: Collection[str]) -> bytes:
    """Return the content of ``constants.safetensors``.

    Args:
        module: The model that the run trains.
        stored_elsewhere: Names of the parameters and buffers that checkpoints store.
    """
    import torch
    from safetensors.torch import save

    state = module.state_dict(keep_vars=True)
    tensors = dict(module.named_parameters(remove_duplicate=False))
    tensors.update(module.named_buffers(remove_duplicate=False))
    tensors.update(state)
    stored_as = {id(tensors[name]): name for name in stored_elsewhere if name in tensors}
    keys = unwrap_names(module, state)
    constants, aliases = {}, {}
    for key, name in keys.items():
        value = state[name]
        if not isinstance(value, torch.Tensor) or value.layout != torch.strided:
            continue  # still listed in the keys, so that a reader can report it as missing
        if id(value) not in stored_as:
            stored_as[id(value)] = key
            constants[key] = value.detach().cpu().clone(memory_format=torch.contiguous_format)
        elif stored_as[id(value)] != key:
            aliases[key] = stored_as[id(value)]
    return save(constants, {"keys": json.dumps(list(keys)), "aliases": json.dumps(aliases)})
