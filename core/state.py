"""Conversion of objects to and from state trees, which checkpoints and messages hold.

A tree consists of numbers, strings, arrays, lists and dictionaries. An object becomes the
dictionary of its attributes. Loading fills those into an object that was built from the same
settings, so no class is ever stored or unpickled.
"""

import hashlib
import inspect
import json
import logging
from collections.abc import Collection, Mapping, Sequence
from itertools import zip_longest
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

import numpy as np
import safetensors.numpy as safetensors
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError, StorageError
from offbeat.core.tensors import is_tensor, to_device, to_numpy

if TYPE_CHECKING:
    import torch

log = logging.getLogger("offbeat")

LEAVES = (bool, int, float, str, type(None), np.ndarray)
ARRAY_KEY = "\0array"  # key of an array's placeholder in JSON; no attribute can have this name
Tree = Any  # nested lists and dictionaries of LEAVES, whose structure depends on the object
MovedArrays = dict[int, tuple[NDArray, "torch.Tensor"]]  # each array with its copy, by its id


class Stateful:
    """An object that defines its own checkpoint state.

    That is the attributes named in ``_STATE``, or else all that have no leading underscore. These
    names are keys in checkpoints, so a renamed one must be listed in ``_KEYS``.
    """

    _STATE: Sequence[str] = ()
    _KEYS: Mapping[str, str] = MappingProxyType({})  # renamed attribute -> its key in checkpoints
    _HAS_USER_FIELDS = False  # whether other code adds fields, which a new object lacks

    def state(self) -> dict[str, Tree]:
        """Return the object's state as a tree."""
        return {key: dump_state(getattr(self, name)) for key, name in self._map_keys().items()}

    def restore(self, state: Mapping[str, Tree]) -> Any:
        """Load what ``state`` returned; raises StorageError if its keys are not this class's."""
        names = self._map_keys()
        declared = names if self._STATE else [*names, *dir(type(self))]
        known = state if self._HAS_USER_FIELDS else declared
        check_keys(type(self).__name__, state, names, known)
        for key, tree in state.items():
            name = names.get(key, key)
            setattr(self, name, load_state(getattr(self, name, None), tree))

    def _map_keys(self) -> dict[str, str]:
        """Return the name of the attribute behind each checkpoint key."""
        names = self._STATE or [name for name in vars(self) if not name.startswith("_")]
        return {self._KEYS.get(name, name): name for name in names}


class Packed:
    """An immutable array in a smaller form. A tree holds it so, and a file as the array."""

    dtype: np.dtype
    shape: tuple[int, ...]

    def unpack(self) -> NDArray:
        """Return the array."""
        raise NotImplementedError


def check_keys(
    owner: str,
    stored: Collection[str],
    required: Collection[str],
    known: Collection[str] | None = None,
) -> None:
    """Raise StorageError unless a checkpoint has exactly the state that ``owner`` has.

    Otherwise a renamed attribute would silently keep its initial value.

    Args:
        owner: What the state is of, for the message.
        stored: The keys in the checkpoint.
        required: The keys that it must have.
        known: The keys that it may have; by default the required ones.
    """
    missing = [key for key in required if key not in stored]
    unknown = [key for key in stored if key not in (required if known is None else known)]
    problems = [f"lacks {', '.join(missing)}"] if missing else []
    problems += [f"has the unknown {', '.join(unknown)}"] if unknown else []
    if problems:
        raise StorageError(
            f"The checkpoint's state of {owner} {' and '.join(problems)}. Other code or other "
            "settings wrote it: resume with those, or start a new run."
        )


def is_offbeat_class(cls: type) -> bool:
    """Return whether this package defines ``cls``."""
    return cls.__module__.partition(".")[0] == "offbeat"


def _list_attributes(cls: type) -> set[str]:
    """Return what a class declares and what its methods name: ``start`` may create attributes."""
    names = set(dir(cls))
    for base in cls.__mro__:
        names.update(inspect.get_annotations(base))
        for method in filter(inspect.isfunction, vars(base).values()):
            names.update(inspect.unwrap(method).__code__.co_names)
    return names


def _check_fields(target: object, stored: Collection[str]) -> None:
    """Check the fields in a checkpoint against those of the object that loads them."""
    cls = type(target)
    required = [name for name in vars(target) if name != "spec"]
    known = {*required, *_list_attributes(cls)}
    if is_offbeat_class(cls):
        check_keys(cls.__name__, stored, required, known)
        return
    # A user's class may be given attributes by other code, and may have gained some since.
    missing = [name for name in required if name not in stored]
    if missing and not known.issuperset(stored):
        check_keys(cls.__name__, stored, required, known)
    elif missing:
        log.warning(
            "The checkpoint's state of %s lacks %s, which start at their initial values.",
            cls.__name__,
            ", ".join(missing),
        )


def get_key(owner: object, name: str) -> str:
    """Return the key of an attribute in checkpoints; its class's ``_KEYS`` may name another."""
    return str(getattr(type(owner), "_KEYS", {}).get(name, name))


def dump_state(value: object, where: str = "the algorithm") -> Tree:
    """Return ``value`` as a state tree. ``where`` names it in error messages.

    Raises:
        ConfigError: It holds something that cannot be stored, such as a set or a generator.
    """
    if isinstance(value, np.generic):
        return {"scalar": np.asarray(value)}
    if isinstance(value, LEAVES):
        return value
    if is_tensor(value):
        return to_numpy(value)
    if isinstance(value, bytes):
        return {"bytes": np.frombuffer(value, np.uint8)}
    if isinstance(value, tuple):
        return {"tuple": [dump_state(item, where) for item in value]}
    if isinstance(value, list):
        return [dump_state(item, where) for item in value]
    if isinstance(value, dict):
        return {
            "dict": [
                [dump_state(key, where), dump_state(item, where)] for key, item in value.items()
            ]
        }
    if isinstance(value, Stateful):
        return {"state": value.state()}
    if isinstance(value, Packed):
        return value
    if not hasattr(value, "__dict__"):
        raise ConfigError(
            f"{where} holds a {type(value).__name__}, which cannot be written to a checkpoint; "
            "keep state in numbers, text, arrays, lists and dictionaries"
        )
    fields = [(name, item) for name, item in vars(value).items() if name != "spec"]
    return {"fields": {get_key(value, k): dump_state(v, f"{where}.{k}") for k, v in fields}}


def hash_state(value: object) -> str:
    """Return a short hash of the state of ``value``; raises ConfigError if it cannot be stored."""
    return hash_tree(dump_state(value))


def hash_tree(tree: Tree) -> str:
    """Return the digest of what ``dump`` returned."""
    return hashlib.blake2b(serialize_tree({"tree": tree}), digest_size=8).hexdigest()


def load_state(target: Any, tree: Tree, where: str = "the algorithm", strict: bool = True) -> Any:
    """Return the value that ``tree`` stores. Objects are filled in place; other values are new.

    Args:
        target: The present value, which supplies the objects to fill. May be None.
        tree: The stored state.
        where: Names the value in error messages.
        strict: Whether an object's attributes must match the stored ones.

    Raises:
        ConfigError: There is no object to fill, because it was created during the run.
        StorageError: With ``strict``, an object's attributes differ from the stored ones.
    """
    if isinstance(tree, list):
        olds = target if isinstance(target, list) else []
        pairs = zip_longest(olds[: len(tree)], tree)
        return [load_state(old, item, where, strict) for old, item in pairs]
    if not isinstance(tree, dict):
        return tree
    ((kind, inner),) = tree.items()
    if kind == "scalar":
        return inner[()]
    if kind == "bytes":
        return inner.tobytes()
    if kind == "tuple":
        return tuple(load_state(None, item, where) for item in inner)
    if kind == "dict":
        return {load_state(None, key, where): load_state(None, item, where) for key, item in inner}
    if target is None:
        raise ConfigError(
            f"{where} holds an object that was created during the run, which a resumed run "
            "cannot rebuild; create it in __init__, or keep arrays and numbers instead"
        )
    if kind == "state":
        target.restore(inner)
        return target
    names = {key: name for name, key in getattr(type(target), "_KEYS", {}).items()}
    inner = {names.get(key, key): item for key, item in inner.items()}
    if strict:
        _check_fields(target, inner)
    for key, item in inner.items():
        setattr(target, key, load_state(getattr(target, key, None), item, f"{where}.{key}", strict))
    return target


def move_arrays(value: Any, device: "torch.device", moved: MovedArrays | None = None) -> Any:
    """Return ``value`` with its floating-point arrays as tensors on the torch ``device``.

    It looks into dictionaries, lists and tuples, and leaves everything else as it is.

    Args:
        value: Usually what ``load_state`` returned.
        device: Where to move the arrays.
        moved: Pass the same dictionary to several calls, so that they copy a shared array once.
    """
    moved = {} if moved is None else moved
    if isinstance(value, np.ndarray) and value.dtype.kind == "f":
        if id(value) not in moved:  # holding the array keeps its id from being reused
            moved[id(value)] = value, to_device(value, device)
        return moved[id(value)][1]
    if type(value) is dict:
        return {key: move_arrays(item, device, moved) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(move_arrays(item, device, moved) for item in value)
    return value


def extract_arrays(tree: Tree, arrays: dict[str, NDArray]) -> Tree:
    """Move the arrays of ``tree`` into ``arrays``, and return the tree with placeholders."""
    found: dict[str, NDArray | Packed] = dict(arrays)
    stripped = extract_packed_arrays(tree, found)
    arrays.update((key, unpack_array(array)) for key, array in found.items())
    return stripped


def extract_packed_arrays(tree: Tree, arrays: dict[str, NDArray | Packed]) -> Tree:
    """Like ``extract_arrays``, but leave packed arrays as they are."""
    return _extract_arrays(tree, arrays, {})


def unpack_array(array: NDArray | Packed) -> NDArray:
    """Return ``array``, unpacked if necessary."""
    return array if isinstance(array, np.ndarray) else array.unpack()


# Not nested in its caller: a recursive closure is a reference cycle, which would keep all
# arrays in memory until the garbage collector runs.
def _extract_arrays(tree: Tree, arrays: dict[str, NDArray | Packed], keys: dict[int, str]) -> Tree:
    """``keys`` maps each array's id to its key, so that a shared model is stored once."""
    if isinstance(tree, (np.ndarray, Packed)):
        if id(tree) not in keys:
            key = keys[id(tree)] = f"{len(arrays):06d}"
            arrays[key] = np.asarray(tree, order="C") if isinstance(tree, np.ndarray) else tree
        return {ARRAY_KEY: keys[id(tree)]}
    if isinstance(tree, dict):
        return {key: _extract_arrays(item, arrays, keys) for key, item in tree.items()}
    if isinstance(tree, list | tuple):
        return [_extract_arrays(item, arrays, keys) for item in tree]
    return tree


def insert_arrays(tree: Tree, arrays: dict[str, NDArray]) -> Tree:
    """Return ``tree`` with each placeholder replaced by its array from ``arrays``."""
    if isinstance(tree, dict):
        if tree.keys() == {ARRAY_KEY}:
            return arrays[tree[ARRAY_KEY]]
        return {key: insert_arrays(item, arrays) for key, item in tree.items()}
    if isinstance(tree, list):
        return [insert_arrays(item, arrays) for item in tree]
    return tree


def serialize_tree(state: dict[str, Tree]) -> bytes:
    """Serialise a tree as safetensors, for sending to another process."""
    arrays: dict[str, NDArray] = {}
    tree = json.dumps(extract_arrays(state, arrays)).encode()
    return safetensors.save({ARRAY_KEY: np.frombuffer(tree, np.uint8), **arrays})


def deserialize_tree(data: bytes) -> dict[str, Tree]:
    """Return the tree that was serialised as ``data``."""
    arrays = safetensors.load(data)
    state = insert_arrays(json.loads(arrays.pop(ARRAY_KEY).tobytes()), arrays)
    assert isinstance(state, dict)
    return state
