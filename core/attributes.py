"""Saves and loads what a method keeps on ``self``, so that each value keeps its type.

Unlike the trees of ``state.py``, these leave out the settings: the attributes that still have their
first value. So they load into an object that was built with another learning rate.
"""

import inspect
import random
from collections import deque
from copy import copy
from pathlib import PurePath
from typing import Any

import numpy as np

from offbeat.core.errors import ConfigError
from offbeat.core.state import Tree
from offbeat.core.tensors import is_tensor

PLAIN = (bool, int, float, str, bytes, type(None))
SEQUENCES = {kind.__name__: kind for kind in (list, tuple, set, frozenset, deque)}


def dump_value(value: Any, first: Any, where: str) -> Tree:
    """Return ``value`` as a tree that shares its arrays. ``first`` is its value before the run.

    Raises:
        ConfigError: ``load_value`` could not rebuild it. The message calls it ``where``.
    """
    if type(value) in PLAIN:
        return value
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biufc":
        return ["array" if isinstance(value, np.ndarray) else "scalar", np.asarray(value)]
    if is_tensor(value):
        return ["tensor", value.detach().to("cpu", copy=True), value.device.type]
    kind = type(value).__name__
    if type(value) in SEQUENCES.values():
        firsts = dict(enumerate(first)) if type(first) is type(value) else {}
        items = [dump_value(item, firsts.get(index), where) for index, item in enumerate(value)]
        return [kind, items, getattr(value, "maxlen", None)]
    is_rebuilt = type(first) is type(value)  # by the method's constructor
    if type(value) is dict or (is_rebuilt and isinstance(value, dict)):
        firsts = first if is_rebuilt else {}
        keys = [dump_value(key, None, where) for key in value]
        return ["dict", keys, [dump_value(value[key], firsts.get(key), where) for key in value]]
    if isinstance(value, np.random.Generator) and (is_rebuilt or "PCG64)" in str(value)):
        return ["generator", dump_value(value.bit_generator.state, None, where)]
    if is_rebuilt and (accessors := _find_accessors(value)):
        return ["stream", dump_value(accessors[0](), None, where)]
    if is_rebuilt and (value is first or inspect.isroutine(value) or _is_setting(value, first)):
        return ["same"]
    if is_rebuilt and hasattr(value, "__dict__"):
        fields = {
            name: dump_value(item, vars(first).get(name), f"{where}.{name}")
            for name, item in vars(value).items()
            if name != "spec" and not (name in vars(first) and _is_setting(item, vars(first)[name]))
        }
        return ["object", fields, sorted(vars(first))]
    raise ConfigError(
        f"{where} holds a {kind}, which cannot be saved or copied to another machine. Keep state "
        "in numbers, arrays, tensors, lists and dictionaries, or in objects that __init__ creates."
    )


def _is_setting(value: object, first: object) -> bool:
    """Return whether it is an immutable value that has not changed."""
    if type(value) is not type(first):
        return False
    if isinstance(value, tuple) and isinstance(first, tuple):
        return len(value) == len(first) and all(map(_is_setting, value, first, strict=True))
    return isinstance(value, (*PLAIN, np.generic, np.dtype, PurePath, range)) and value == first


def _find_accessors(value: Any) -> tuple[Any, Any] | None:
    """Return the functions that read and set the state of a random generator, if it is one."""
    if isinstance(value, random.Random) and not isinstance(value, random.SystemRandom):
        return value.getstate, value.setstate
    if isinstance(value, np.random.RandomState) or type(value).__qualname__ == "Generator":
        return value.get_state, value.set_state
    return None


def load_value(tree: Tree, first: Any, where: str) -> Any:
    """Invert ``dump_value``. ``first`` is a copy of the value before the run, and may be changed.

    Raises:
        ConfigError: An object no longer has the attributes with which it was saved.
    """
    match tree:
        case ["array", array]:
            return array
        case ["scalar", array]:
            return array[()]
        case ["tensor", tensor, device]:
            return tensor.to(device, copy=True)
        case ["dict", keys, items]:
            firsts = first if isinstance(first, dict) else {}
            loaded = copy(firsts)  # such as a defaultdict
            loaded.clear()
            for key, item in zip(
                (load_value(key, None, where) for key in keys), items, strict=True
            ):
                loaded[key] = load_value(item, firsts.get(key), where)
            return loaded
        case ["generator", state]:
            generator = first if isinstance(first, np.random.Generator) else np.random.default_rng()
            generator.bit_generator.state = load_value(state, None, where)
            return generator
        case ["stream", state] if accessors := _find_accessors(first):
            accessors[1](load_value(state, None, where))
            return first
        case ["same"]:
            return first
        case ["object", fields, names] if names == sorted(getattr(first, "__dict__", ())):
            for name, item in fields.items():
                vars(first)[name] = load_value(item, vars(first).get(name), f"{where}.{name}")
            return first
        case [kind, items, maxlen] if kind in SEQUENCES:
            firsts = dict(enumerate(first)) if type(first) is SEQUENCES[kind] else {}
            values = [load_value(item, firsts.get(at), where) for at, item in enumerate(items)]
            return deque(values, maxlen) if kind == "deque" else SEQUENCES[kind](values)
        case [*_]:
            raise ConfigError(
                f"algorithm: {where} had other attributes when its state was saved. Resume with "
                "the code of that run, or start a new run from its model."
            )
    return tree
