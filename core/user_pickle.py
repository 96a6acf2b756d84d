"""Pickling of objects whose code comes from a user's folder, for another process.

A plain pickle names a class as ``layers.Net``, which the receiver may not find, or may find in the
wrong folder. Here the name includes the folder. Where the receiver's machine does not have that
folder, it imports the plain name.
"""

import io
import pickle
import sys
from collections.abc import Callable
from functools import reduce
from importlib import import_module
from types import FunctionType, ModuleType
from typing import Any

from offbeat.core.imports import USER_MODULE_PREFIX
from offbeat.core.user_code import FOLDER_GLOBAL, CodeFolder


def has_helper_modules() -> bool:
    """Return whether this process has imported modules from beside a user's file."""
    return any(folder.modules for folder in CodeFolder.known.values())


def dump_with_folders(value: object, cloudpickle: ModuleType) -> bytes:
    """Pickle ``value`` with the given cloudpickle module; ``pickle.loads`` reads the result."""
    file = io.BytesIO()
    make_pickler_class(cloudpickle)(file).dump(value)
    return file.getvalue()


def make_pickler_class(cloudpickle: ModuleType) -> type[pickle.Pickler]:
    """Return the pickler of ``dump_with_folders``. It holds on to the tensors that it has seen."""
    for name, module in list(sys.modules.items()):
        if name.startswith(USER_MODULE_PREFIX):  # a user's file, which the receiver cannot import
            cloudpickle.register_pickle_by_value(module)
    storages: dict[tuple[int, object], object] = {}

    class FolderPickler(cloudpickle.CloudPickler):  # type: ignore[name-defined]
        def reducer_override(self, part: Any) -> Any:
            """Name a folder's modules, classes and functions by folder; leave the rest as usual."""
            if type(part).__module__ == "torch.nn.utils.parametrize" and hasattr(
                part, "parametrizations"
            ):
                # A torch module with weight_norm or the like refuses to be pickled, because its
                # class is made at run time. cloudpickle sends such a class by value.
                return object.__new__, (type(part),), vars(part)
            if (type(part).__module__, type(part).__name__) == ("torch.storage", "TypedStorage"):
                # Every view of a tensor would otherwise carry a copy of the whole storage, so a
                # list of a matrix's rows would grow with the square of their number.
                first = storages.setdefault((part._untyped_storage._cdata, part.dtype), part)
                if first is not part:
                    return _load_shared, (first,)
            if not isinstance(part, ModuleType | type | FunctionType):
                return super().reducer_override(part)
            if (reference := _find_reference(part)) is not None:
                return _load_reference, reference
            is_special_module = isinstance(part, ModuleType) and type(part) is not ModuleType
            if is_special_module and sys.modules.get(part.__name__) is part:
                # cloudpickle fails on a module of a class of its own, such as torch.backends.cudnn.
                return import_module, (part.__name__,)
            reduced = super().reducer_override(part)
            if isinstance(part, FunctionType) and reduced is not NotImplemented:
                folder = part.__globals__.get(FOLDER_GLOBAL)
                if folder is not None:
                    return _load_function, (folder, *reduced[:2]), *reduced[2:]
            return reduced

    return FolderPickler


def is_pickled_by_name(reduced: Any) -> bool:
    """Return whether that pickler's reduction of a class or a function only names it."""
    return reduced is NotImplemented or reduced[0] is _load_reference


def _find_reference(
    part: ModuleType | FunctionType | type,
) -> tuple[CodeFolder, list[str], list[str]] | None:
    """Return the arguments of ``_load_reference`` for ``part``, if a helper module defines it."""
    if isinstance(part, ModuleType):
        name = part.__name__
        attributes = []
    else:
        name = part.__module__
        attributes = part.__qualname__.split(".")
    for folder in CodeFolder.known.values():
        found = folder.modules.get(name)
        for attribute in attributes:
            found = getattr(found, attribute, None)
        if found is part:
            submodules = [other for other in folder.modules if other.startswith(f"{name}.")]
            return folder, [name, *([] if attributes else submodules)], attributes
    return None


def _load_shared(storage: object) -> object:
    """Return a storage that the pickle already holds."""
    return storage


def _load_reference(folder: CodeFolder, modules: list[str], attributes: list[str]) -> Any:
    """Import ``modules``, a module and its submodules, and look up ``attributes`` in the first."""
    imported = [folder.import_module(name) for name in modules]
    return reduce(getattr, attributes, imported[0])


def _load_function(
    folder: CodeFolder, create: Callable[..., FunctionType], arguments: tuple[Any, ...]
) -> FunctionType:
    """Recreate a function that was pickled by value, so that it imports from its own folder."""
    function = create(*arguments)
    folder.make_current()  # for importlib.import_module, which opens no scope
    function.__globals__[FOLDER_GLOBAL] = folder
    return function
