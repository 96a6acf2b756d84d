"""Replaces classes of the module ``torch`` that are written in C, and so cannot be patched.

torch's own code compares them by identity. So the module's ``__getattr__`` returns the real class
to torch, and a substitute to other code.
"""

import dis
import sys
import warnings
from collections.abc import Callable, Mapping
from types import FrameType
from typing import Any

import torch

from offbeat.runtime.launch.devices import torch_internals
from offbeat.runtime.launch.devices.callers import RUNTIMES, read_package

ATTRIBUTE_READS = ("LOAD_ATTR", "LOAD_METHOD", "IMPORT_FROM")


def make_substitute(real: type, create: Callable[..., Any]) -> type:
    """Return a class that passes for ``real``, and whose call returns that of ``create``."""

    class Substitute(type):
        def __call__(cls, *args: Any, **kwargs: Any) -> Any:
            return create(*args, **kwargs)

        def __instancecheck__(cls, instance: Any) -> bool:
            return isinstance(instance, real)

        def __subclasscheck__(cls, subclass: type) -> bool:
            return subclass is cls or issubclass(subclass, real)

        def __eq__(cls, other: object) -> bool:
            return other is cls or other is real

        def __hash__(cls) -> int:
            return hash(real)

        def __getattr__(cls, name: str) -> Any:
            return getattr(real, name)

    def make_class(_: type, name: str, bases: tuple[type, ...], members: dict[str, Any]) -> type:
        """Derive a script's subclass from the real class."""
        return type(name, tuple(real if base == real else base for base in bases), members)

    substitute = Substitute(real.__name__, (), {"__module__": "torch"})
    Substitute.__new__ = make_class  # type: ignore[assignment]
    return substitute


def is_named_outside_torch(frame: FrameType) -> bool:
    """Return whether ``frame`` runs code outside torch that reads the attribute itself.

    Otherwise it has called C code, such as pickle or a guard of torch.compile.
    """
    package = read_package(frame)
    if not package or package in RUNTIMES:
        return False
    return dis.opname[frame.f_code.co_code[frame.f_lasti]] in ATTRIBUTE_READS


def replace_classes(creators: Mapping[str, Callable[..., Any]]) -> None:
    """Make each ``torch.NAME(...)`` call its creator, for all code outside torch and offbeat."""
    namespace = vars(torch)
    find_lazy_attribute = namespace["__getattr__"]
    classes = {name: namespace[name] for name in creators}
    substitutes = {name: make_substitute(classes[name], creators[name]) for name in creators}

    def find_attribute(name: str) -> Any:
        if name not in classes:
            return find_lazy_attribute(name)
        return substitutes[name] if is_named_outside_torch(sys._getframe(1)) else classes[name]

    def find_real_class(annotation: Any) -> Any:
        return next((real for real in classes.values() if annotation == real), annotation)

    # torch lists its own deprecated attributes, and would no longer recognise itself as the caller.
    warnings.filterwarnings("ignore", "'has_.*' is deprecated", module=__name__)
    namespace["__getattr__"] = find_attribute
    for name in classes:
        del namespace[name]
    torch_internals.convert_script_annotations(find_real_class)
