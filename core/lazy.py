"""Package exports that are imported on first use."""

from collections.abc import Callable
from importlib import import_module


def export_lazily(package: str, *submodules: str) -> Callable[[str], object]:
    """Return a ``__getattr__`` for ``package`` that looks names up in its ``submodules``, in order.

    Importing one module of the package then does not import the others.
    """

    def get_attribute(name: str) -> object:
        if not name.startswith("__"):
            for submodule in submodules:
                module = import_module(f"{package}.{submodule}")
                try:
                    return getattr(module, name)
                except AttributeError:
                    continue
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    return get_attribute
