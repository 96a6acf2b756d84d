"""Encodes state dicts as bytes, for a peer or a file. Unlike unpickling, decoding runs no code.

The bytes are the length of a header, that header in msgpack, and then the raw tensors. They are
written and read tensor by tensor, so no step holds the GIL for long, and no size is limited.
"""

import hashlib
import io
import math
import sys
from abc import ABC, abstractmethod
from collections import Counter, OrderedDict, deque
from collections.abc import Iterator
from pathlib import Path, PurePath
from typing import Any

import msgspec
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from offbeat.core.errors import ConfigError, PeerError
from offbeat.core.system import map_memory
from offbeat.runtime.distributed.state.shards import is_sharded

MAPPINGS = {"Counter": Counter, "OrderedDict": OrderedDict, "dict": dict}
COLLECTIONS = {"list": list, "tuple": tuple, "set": set, "frozenset": frozenset}
DTYPES = {str(dtype): dtype for dtype in vars(torch).values() if isinstance(dtype, torch.dtype)}
LENGTH_BYTES = 8
ALIGNMENT = 64
LARGE_BYTES = 2**14  # from this size on, a decoded tensor is a view of the bytes, and not a copy
MAPPED_BYTES = 2**20  # from this size on, an encoded state has a mapping of its own
HASHED_ENTRIES = 2**22  # the entries of a tensor that are hashed at a time

Place = tuple[str, list[int], int]  # a tensor's dtype, its shape, and its offset behind the header


def _align(nbytes: int) -> int:
    return -(-nbytes // ALIGNMENT) * ALIGNMENT


class RemotePart(ABC):
    """Stands for a vector of bytes that one process of the machine has, until it is written."""

    dtype = torch.uint8
    itemsize = 1

    def __init__(self, nbytes: int) -> None:
        self.shape = torch.Size([nbytes])

    @abstractmethod
    def fetch(self) -> Tensor:
        """Return the bytes. All processes must call this."""


def _gather(tensor: Any) -> Tensor:
    if isinstance(tensor, RemotePart):
        return tensor.fetch()
    return tensor.detach().full_tensor() if is_sharded(tensor) else tensor.detach()


def hash_tensor(tensor: Tensor | RemotePart) -> bytes:
    """Return a tensor's digest. If the tensor is sharded, all its processes must call this."""
    digest = hashlib.blake2b(f"{tensor.dtype} {list(tensor.shape)}".encode(), digest_size=16)
    for piece in _gather(tensor).reshape(-1).split(HASHED_ENTRIES):
        # A copy, since a tensor that NumPy has seen can never be resized again.
        copy = torch.empty(len(piece), dtype=piece.dtype, device="cpu").copy_(piece)
        digest.update(copy.view(torch.uint8).numpy().data)
    return digest.digest()


class StateLayout:
    """Plans where each part of ``state`` goes in the encoded bytes, without copying a tensor.

    If some tensors are sharded, all their processes must call ``write`` and ``compute_digest``.

    Attributes:
        nbytes: The length of the encoded state.

    Raises:
        ConfigError: A part cannot be encoded. The message names it, beginning with ``name``.
    """

    def __init__(self, state: object, name: str = "the state") -> None:
        self._tensors: list[Tensor | RemotePart] = []
        self._places: list[Place] = []
        self._indices: dict[int, int] = {}  # by id, so that tied tensors stay tied
        self._end = 0
        self._header = msgspec.msgpack.encode((self._tag_types(state, name), self._places))
        self._start = _align(LENGTH_BYTES + len(self._header))
        self.nbytes = self._start + self._end

    @property
    def has_shards(self) -> bool:
        """Whether the state has sharded tensors, so that one process alone cannot write it."""
        return any(is_sharded(part) or isinstance(part, RemotePart) for part in self._tensors)

    def allocate(self) -> NDArray[np.uint8]:
        """Return memory for ``write``. A large block goes back to the system once it is dropped."""
        if self.nbytes < MAPPED_BYTES:
            return np.zeros(self.nbytes, np.uint8)
        return np.frombuffer(map_memory(self.nbytes), np.uint8)

    def write(self, data: NDArray[np.uint8] | None) -> None:
        """Copy the state into ``data``. With None, only help another process to gather shards."""
        if data is not None:
            head = len(self._header).to_bytes(LENGTH_BYTES, "little") + self._header
            data[: len(head)] = np.frombuffer(head, np.uint8)
        for tensor, place in zip(self._tensors, self._places, strict=True):
            whole = _gather(tensor)
            if data is not None:
                _view_tensor(data[self._start :], place).copy_(whole)

    def compute_digest(self) -> bytes:
        """Return a digest that is equal for equal states."""
        parts = self._header, *map(hash_tensor, self._tensors)
        return hashlib.blake2b(b"".join(parts), digest_size=16).digest()

    def _add_tensor(self, tensor: Tensor | RemotePart) -> list[Any]:
        if id(tensor) not in self._indices:
            self._indices[id(tensor)] = len(self._tensors)
            self._tensors.append(tensor)
            self._places.append((str(tensor.dtype), list(tensor.shape), self._end))
            self._end += _align(tensor.shape.numel() * tensor.itemsize)
        return ["tensor", self._indices[id(tensor)]]

    def _tag_types(self, value: Any, name: str) -> Any:
        """Return a plain value as it is, and anything else as a list that begins with its type."""
        if isinstance(value, np.generic):
            value = value.item()
        if type(value) is int and value.bit_length() > 63:  # as in a random generator
            return ["int", str(value)]
        if value is None or type(value) in (bool, int, float, str, bytes):
            return value
        if isinstance(value, Tensor) and value.is_sparse:
            value = value.coalesce()
            indices, values = self._add_tensor(value.indices()), self._add_tensor(value.values())
            return ["sparse", indices, values, list(value.shape)]
        if _is_plain_tensor(value) or isinstance(value, RemotePart):
            return self._add_tensor(value)
        if is_wrapper_class(type(value)):
            names, context = value.__tensor_flatten__()
            inner = {key: getattr(value, key) for key in names}
            parts = [inner, context, list(value.shape), list(value.stride())]
            kind = type(value)
            return ["wrapper", kind.__module__, kind.__qualname__, self._tag_types(parts, name)]
        if isinstance(value, np.ndarray) and value.dtype.kind in "biufc":
            return [
                "array",
                self._add_tensor(torch.from_numpy(np.require(value, None, ["C", "W"]))),
            ]
        if isinstance(value, torch.Generator):
            return ["generator", str(value.device), self._add_tensor(value.get_state())]
        if isinstance(value, deque):
            return ["deque", self._tag_types(list(value), name), value.maxlen]
        if (simple := _tag_simple_type(value)) is not None:
            return simple
        for tag, kind in (MAPPINGS | COLLECTIONS).items():
            if isinstance(value, kind):
                return [tag, *self._tag_items(value, name)]
        raise ConfigError(
            f"{name} holds a {type(value).__name__}, which cannot be sent to a peer or saved "
            "without a pickle. Let state_dict() return only tensors, arrays, numbers, text, lists "
            "and dictionaries, and build the object from those in load_state_dict()."
        )

    def _tag_items(self, container: Any, name: str) -> Iterator[Any]:
        if isinstance(container, dict):
            for key, value in container.items():
                yield [
                    "tuple",
                    self._tag_types(key, name),
                    self._tag_types(value, f"{name}[{key!r}]"),
                ]
        else:
            yield from (self._tag_types(item, name) for item in container)


def _is_plain_tensor(value: object) -> bool:
    if not isinstance(value, Tensor) or value.is_quantized or value.layout != torch.strided:
        return False
    # A subclass, such as a quantised weight of bitsandbytes, may only add attributes to plain data.
    return type(value) is Tensor or type(value.data) is Tensor or is_sharded(value)


def is_wrapper_class(kind: object) -> bool:
    """Return whether its tensors consist of other tensors, as the moments of torchao do."""
    is_tensor_class = isinstance(kind, type) and issubclass(kind, Tensor)
    return is_tensor_class and hasattr(kind, "__tensor_unflatten__")


def _tag_simple_type(value: object) -> list[Any] | None:
    match value:
        case torch.dtype():
            return ["dtype", str(value)]
        case torch.device():
            return ["device", str(value)]
        case PurePath():
            return ["path", str(value)]
        case complex():
            return ["complex", value.real, value.imag]
        case range():
            return ["range", value.start, value.stop, value.step]
        case io.BytesIO():
            return ["BytesIO", value.getvalue()]
    return None


def _view_tensor(data: NDArray[np.uint8], place: Place) -> Tensor:
    name, shape, start = place
    dtype = DTYPES[name]
    if not (nbytes := math.prod(shape) * dtype.itemsize):
        return torch.empty(shape, dtype=dtype, device="cpu")
    return torch.from_numpy(data[start : start + nbytes]).view(dtype).reshape(shape)


def encode_state(state: object, name: str = "the state") -> NDArray[np.uint8]:
    """Return a state without shards as bytes, or raise a ConfigError that mentions ``name``."""
    layout = StateLayout(state, name)
    layout.write(data := layout.allocate())
    return data


def decode_state(data: Any) -> Any:
    """Invert ``encode_state``, with all tensors on the host. Raise PeerError for invalid data."""
    try:
        array = np.require(np.frombuffer(data, np.uint8), None, "W")
        end = LENGTH_BYTES + int.from_bytes(array[:LENGTH_BYTES].tobytes(), "little")
        tree, places = msgspec.msgpack.decode(
            array[LENGTH_BYTES:end].data, type=tuple[Any, list[Place]]
        )
        views = [_view_tensor(array[_align(end) :], place) for place in places]
        tensors = [view if view.nbytes >= LARGE_BYTES else view.clone() for view in views]
        return _restore_types(tree, tensors)
    except (msgspec.MsgspecError, LookupError, TypeError, ValueError, RuntimeError) as error:
        raise PeerError(f"a state cannot be read: {error!r}") from None


def _find_wrapper_class(module: str, name: str) -> Any:
    """Return a subclass of Tensor that the script has imported. Decoding imports nothing."""
    kind: Any = sys.modules.get(module)
    for part in name.split("."):
        kind = getattr(kind, "__dict__", {}).get(part)
    if not is_wrapper_class(kind):
        raise PeerError(
            f"a state holds tensors of the class {module}.{name}, which the script has not "
            "imported. Use the optimiser and the model that have saved the state."
        )
    return kind


def _restore_types(value: Any, tensors: list[Tensor]) -> Any:
    if not isinstance(value, list):
        return value
    tag, *items = value
    match tag, items:
        case "tensor", [index]:
            return tensors[index]
        case "sparse", [indices, values, shape]:
            indices, values = _restore_types(indices, tensors), _restore_types(values, tensors)
            return torch.sparse_coo_tensor(indices, values, shape, check_invariants=True).coalesce()
        case "wrapper", [module, name, parts]:
            inner, context, shape, stride = _restore_types(parts, tensors)
            kind = _find_wrapper_class(module, name)
            return kind.__tensor_unflatten__(inner, context, torch.Size(shape), tuple(stride))
        case "array", [tensor]:
            return Tensor.numpy(_restore_types(tensor, tensors))
        case "generator", [device, state]:
            kind = torch.device(device).type  # each process has a GPU of its own
            return torch.Generator(kind).set_state(_restore_types(state, tensors))
        case "deque", [values, length]:
            return deque(_restore_types(values, tensors), length)
        case "dtype", [text]:
            return DTYPES[text]
    if tag in SIMPLE_TYPES:
        return SIMPLE_TYPES[tag](*items)
    restored = [_restore_types(item, tensors) for item in items]
    return MAPPINGS[tag](dict(restored)) if tag in MAPPINGS else COLLECTIONS[tag](restored)


SIMPLE_TYPES: dict[str, Any] = {
    "int": int,
    "device": torch.device,
    "path": Path,
    "complex": complex,
    "range": range,
    "BytesIO": io.BytesIO,
}
