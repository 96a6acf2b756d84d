"""Encoding of the ``state_dict`` entries that are not part of a run's flat parameter vector.

*Constants* are a safetensors file with one tensor for each such entry, and JSON metadata:

- ``keys``: all ``state_dict`` keys of the module, in order and without wrapper prefixes.
- ``aliases``: for a key whose tensor is stored under another name (tied weights), that name.
- ``digests``: for a training loop, a checksum of each frozen parameter.

*Buffers* are a safetensors file with the current values of entries that change in training.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING, NamedTuple

import msgspec
import numpy as np
import safetensors.numpy
from numpy.typing import NDArray
from safetensors import SafetensorError

from offbeat.core.errors import BadArray
from offbeat.core.modules import unwrap_names

if TYPE_CHECKING:
    from torch import Tensor, nn

MAX_STATE_BYTES = 2**32  # of the constants, or of the buffers of one job, that a loop sends
MAX_NAMES_SHOWN = 4
STORABLE_DTYPES = {
    "float64",
    "float32",
    "float16",
    "bfloat16",
    "float8_e4m3fn",
    "float8_e5m2",
    "complex64",
    "int64",
    "int32",
    "int16",
    "int8",
    "uint8",
    "bool",
}
Arrays = dict[str, NDArray]
Digests = dict[str, str]


class Metadata(NamedTuple):
    """The metadata of a constants file: all keys, aliases of tied tensors, and checksums."""

    keys: list[str]
    aliases: dict[str, str]
    digests: Digests


class _Header(msgspec.Struct):
    metadata: dict[str, str] = msgspec.field(name="__metadata__")


def is_storable(value: object) -> bool:
    """Return whether a ``state_dict`` entry is a dense tensor that safetensors can hold."""
    import torch

    if not isinstance(value, torch.Tensor) or torch.nn.parameter.is_lazy(value):
        return False
    plain = type(value).__torch_dispatch__ is torch.Tensor.__torch_dispatch__
    return (
        (plain or hasattr(value, "device_mesh"))
        and value.layout == torch.strided
        and not value.is_meta
        and str(value.dtype).removeprefix("torch.") in STORABLE_DTYPES
    )


def fetch_tensor(tensor: Tensor) -> Tensor:
    """Return the whole of a tensor on the CPU. For a DTensor, this is a collective call."""
    tensor = tensor.detach()
    if hasattr(tensor, "full_tensor"):
        tensor = tensor.full_tensor()
    return tensor.cpu()


def to_array(tensor: Tensor) -> NDArray:
    """Copy a CPU tensor. Types that NumPy lacks, such as bfloat16, become float32 exactly."""
    import torch

    if tensor.is_floating_point() and tensor.dtype not in (torch.float16, torch.float64):
        tensor = tensor.float()
    return np.array(tensor.numpy(force=True), order="C")


def find_stored_names(module: nn.Module, stored_elsewhere: Collection[str]) -> dict[str, str]:
    """Map each unwrapped ``state_dict`` key to the name that its tensor is stored under.

    That is its name in ``stored_elsewhere``, or else the first key with the same tensor.
    """
    state = module.state_dict(keep_vars=True)
    tensors: dict[str, Tensor] = dict(module.named_parameters(remove_duplicate=False))
    tensors.update(module.named_buffers(remove_duplicate=False))
    tensors.update(state)
    tensors = {key: tensors[name] for key, name in unwrap_names(module, tensors).items()} | tensors
    stored_as = {id(tensors[name]): name for name in stored_elsewhere if name in tensors}
    return {
        key: stored_as.setdefault(id(state[name]), key) if is_storable(state[name]) else key
        for key, name in unwrap_names(module, state).items()
    }


def encode_constants(
    module: nn.Module,
    stored_elsewhere: Collection[str],
    digests: Digests | None = None,
    fetch: Callable[[Tensor], Tensor] = fetch_tensor,
) -> bytes:
    """Return a constants file.

    An entry that cannot be stored is still listed in ``keys``, so that readers can report it.

    Args:
        module: The model that the run trains.
        stored_elsewhere: Names of the parameters and buffers to leave out.
        digests: Checksums of the frozen parameters.
        fetch: Brings a tensor to the CPU.
    """
    import torch
    from safetensors.torch import save

    stored_as = find_stored_names(module, stored_elsewhere)
    state = module.state_dict(keep_vars=True)
    left_out = set(stored_elsewhere)
    tensors = {
        key: fetch(state[name]).clone(memory_format=torch.contiguous_format)
        for key, name in unwrap_names(module, state).items()
        if stored_as[key] == key and key not in left_out and is_storable(state[name])
    }
    aliases = {key: name for key, name in stored_as.items() if name != key}
    metadata = Metadata(list(stored_as), aliases, digests or {})
    return save(tensors, {field: json.dumps(value) for field, value in metadata._asdict().items()})


def decode_metadata(constants: bytes) -> Metadata:
    """Return the metadata of a constants file, of which only the header is needed.

    Raises:
        BadArray: The header is malformed.
    """
    end = 8 + int.from_bytes(constants[:8], "little")
    try:
        texts = msgspec.json.decode(constants[8:end], type=_Header).metadata
        return Metadata(
            msgspec.json.decode(texts.get("keys", "[]"), type=list[str]),
            msgspec.json.decode(texts.get("aliases", "{}"), type=dict[str, str]),
            msgspec.json.decode(texts.get("digests", "{}"), type=Digests),
        )
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise BadArray(f"the model's constant tensors cannot be read: {error}") from None


def validate_constants(constants: bytes) -> None:
    """Raise ``BadArray`` if a constants file is malformed."""
    decode_metadata(constants)
    try:
        safetensors.deserialize(constants)
    except SafetensorError as error:
        raise BadArray(f"the model's constant tensors cannot be read: {error}") from None


def decode_constants(constants: bytes) -> Arrays:
    """Return the tensors of a constants file; see ``to_array`` for their types.

    Raises:
        BadArray: The file is malformed.
    """
    from safetensors.torch import load

    try:
        return {name: to_array(tensor) for name, tensor in load(constants).items()}
    except (SafetensorError, KeyError) as error:
        raise BadArray(f"the model's constant tensors cannot be read: {error}") from None


def encode_buffers(buffers: Arrays) -> bytes:
    """Return a buffers file."""
    return safetensors.numpy.save(buffers)


def decode_buffers(data: bytes) -> Arrays:
    """Return the arrays of a buffers file.

    Raises:
        BadArray: The file is malformed.
    """
    try:
        return safetensors.numpy.load(data)
    except (SafetensorError, KeyError, ValueError) as error:
        raise BadArray(f"the model's buffers cannot be read: {error}") from None


def decode_digests(data: bytes) -> Digests:
    """Return the checksums in a JSON object.

    Raises:
        BadArray: It is malformed.
    """
    try:
        return msgspec.json.decode(data, type=Digests)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise BadArray(f"the checksums of frozen parameters cannot be read: {error}") from None


def compare_frozen(
    worker: Mapping[str, str], run: Mapping[str, str], changing: Collection[str] = ()
) -> str:
    """Return an error message if a worker's frozen parameters differ from the run's, else "".

    Args:
        worker: The worker's checksums.
        run: The run's checksums.
        changing: Names not to compare, because loops update them (an EMA copy, for example).
    """
    names = [n for n in {**run, **worker} if worker.get(n) != run.get(n) and n not in changing]
    if not names:
        return ""
    return (
        f"its frozen parameters differ from the run's: {list_names(names)}. Frozen parameters are "
        "not synchronised: load the same checkpoint, in the same dtype, or set the same seed "
        "before building the model, on every worker."
    )


def list_names(names: Collection[str]) -> str:
    """Return the first few names, for a message.

    >>> list_names(["a", "b"]), list_names("abcdef")
    ('a, b', 'a, b, c, d and 2 more')
    """
    more = len(names) - MAX_NAMES_SHOWN
    return ", ".join(list(names)[:MAX_NAMES_SHOWN]) + (f" and {more} more" if more > 0 else "")
