"""Package exports that are imported on first use."""

import ast
import sys
from collections.abc import Callable
from functools import cache
from importlib import import_module
from importlib.resources import files
from importlib.util import find_spec
from types import ModuleType


def export_lazily(package: str) -> Callable[[str], object]:
    """Return a ``__getattr__`` for what ``package`` imports under ``if TYPE_CHECKING``.

    Importing one module of the package then does not import the others.
    """
    sys.modules[package].__class__ = _LazyPackage

    def get_attribute(name: str) -> object:
        if source := _read_exports(package).get(name):
            return getattr(import_module(source), name)
        is_public = name.isidentifier() and not name.startswith("__")
        if is_public and find_spec(f"{package}.{name}") is not None:
            return import_module(f"{package}.{name}")
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    return get_attribute


@cache
def _read_exports(package: str) -> dict[str, str]:
    """Return the module from which the source of ``package`` imports each name."""
    tree = ast.parse(files(package).joinpath("__init__.py").read_bytes())
    imports = (node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom))
    return {alias.name: str(node.module) for node in imports for alias in node.names}


class _LazyPackage(ModuleType):
    """A package in which ``motef`` stays the function when the module ``motef`` is imported."""

    def __setattr__(self, name: str, value: object) -> None:
        if not (isinstance(value, ModuleType) and name in self.__all__):
            super().__setattr__(name, value)

    def __dir__(self) -> list[str]:
        return sorted({*vars(self), *self.__all__})

    def __reduce__(self) -> tuple[Callable[[str], ModuleType], tuple[str]]:
        return import_module, (self.__name__,)  # cloudpickle knows only plain modules
