"""Copies of a custom object, one for each node, and the state that they keep on ``self``."""

import pickle
import random
from collections import deque
from collections.abc import Iterable, Mapping
from copy import copy, deepcopy
from typing import Any

import numpy as np

from offbeat.core.errors import ConfigError
from offbeat.core.state import dump_state, hash_state, load_state
from offbeat.core.tensors import is_tensor

UNSUPPORTED = "unsupported"  # the kind of an attribute that no checkpoint can hold
NOT_COPYABLE = (TypeError, RuntimeError, pickle.PicklingError)  # files, locks, modules, graphs


def copy_instance[T](template: T, shared: Iterable[object] = ()) -> T:
    """Return a deep copy of ``template``, except for ``shared`` objects and what has no copy."""
    instance = copy(template)
    memo: dict[int, object] = {id(value): value for value in shared}
    memo[id(template)] = instance
    for name, value in getattr(template, "__dict__", {}).items():
        # One memo serves all, since ``deepcopy`` stores its id in it, which a later object may get.
        known = set(memo)
        try:
            vars(instance)[name] = value if name == "spec" else deepcopy(value, memo)
        except NOT_COPYABLE:
            for key in memo.keys() - known:  # those of half-made objects
                del memo[key]
    return instance


def find_generators(instance: object) -> list[object]:
    """Return the random generators on ``self``. Copies of one would all draw the same numbers."""
    return [value for value in vars(instance).values() if _is_generator(value)]


def find_changes(instance: object, template: object) -> list[str]:
    """Return the attributes of ``instance`` that differ from ``template``'s, but no generators."""
    before = getattr(template, "__dict__", {})
    return [
        name
        for name, value in getattr(instance, "__dict__", {}).items()
        if not _is_generator(value) and (name not in before or not _is_equal(value, before[name]))
    ]


def dump_changes(instance: object, template: object) -> dict[str, list[Any]]:
    """Return ``[kind, tree]`` of each changed attribute, for ``load_changes``."""
    return {name: _dump_value(vars(instance)[name]) for name in find_changes(instance, template)}


def dump_generators(instance: object) -> dict[str, list[Any]]:
    """Return the positions of the NumPy generators on ``self``, for ``load_changes``."""
    return {
        name: ["generator", dump_state(value.bit_generator.state)]
        for name, value in vars(instance).items()
        if isinstance(value, np.random.Generator)
    }


def load_changes(instance: object, changes: Mapping[str, list[Any]]) -> None:
    """Put dumped attributes into a fresh copy of their template.

    Raises:
        ConfigError: An attribute could not be saved.
    """
    attributes = vars(instance)
    for name, (kind, tree) in changes.items():
        where = f"{type(instance).__name__}.{name}"
        if kind == UNSUPPORTED:
            raise ConfigError(
                f"{where} changes during the run, but a {tree} cannot be saved and restored. "
                "Keep state in numbers, strings, arrays, lists and dictionaries."
            )
        value = load_state(attributes.get(name) if kind == "value" else None, tree, where)
        if kind == "generator":
            generator = attributes.setdefault(name, np.random.default_rng())
            generator.bit_generator.state = value
        elif kind == "tensor":
            import torch

            attributes[name] = torch.tensor(value[0], device=value[1])
        elif kind == "deque":
            attributes[name] = deque(*value)
        elif kind == "set":
            attributes[name] = set(value)
        else:
            attributes[name] = value


def _dump_value(value: Any) -> list[Any]:
    kind = "value"
    plain = value
    if is_tensor(value):
        kind = "tensor"
        plain = [value.detach(), str(value.device)]
    elif isinstance(value, deque):
        kind = "deque"
        plain = [list(value), value.maxlen]
    elif isinstance(value, set):
        kind = "set"
        plain = list(value)
    try:
        return [kind, dump_state(plain)]
    except ConfigError, RecursionError:  # reported if the state is ever needed
        return [UNSUPPORTED, type(value).__name__]


def _is_generator(value: object) -> bool:
    if isinstance(value, np.random.Generator | np.random.RandomState | random.Random):
        return True
    return type(value).__name__ == "Generator" and type(value).__module__.startswith("torch")


def _is_equal(value: object, other: object) -> bool:
    if value is other:
        return True
    if type(value) is not type(other):
        return False
    if isinstance(value, np.ndarray) and isinstance(other, np.ndarray):
        return value.shape == other.shape and value.tobytes() == other.tobytes()
    try:
        return hash_state(value) == hash_state(other)
    except ConfigError, RecursionError:
        pass
    try:
        return pickle.dumps(value) == pickle.dumps(other)
    except (*NOT_COPYABLE, AttributeError):
        return False
