"""Keeps the names in ``compat.py`` working, each with a ``DeprecationWarning``.

Importing this module installs ``OldModuleFinder``, so that old module paths can be imported too.
"""

import functools
import inspect
import sys
import warnings
from collections.abc import Callable, Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any, TypeVar, cast

from offbeat.core import compat

Function = TypeVar("Function", bound=Callable[..., Any])
Class = TypeVar("Class", bound=type)

PACKAGE = "offbeat."
RUNTIME = "offbeat.runtime."
INTERNAL_PACKAGES = ("offbeat", "pydantic", "importlib", "contextlib", "dataclasses")


class OffbeatDeprecationWarning(DeprecationWarning):
    """An old name or setting was used. It keeps working."""


def warn_deprecated(message: str) -> None:
    """Issue a deprecation warning that points at the user's line, however deep the call is."""
    frame: FrameType | None = sys._getframe()
    level = 1
    while frame is not None and _is_internal(frame):
        if "importlib._bootstrap" not in frame.f_code.co_filename:  # ``warnings`` skips these
            level += 1
        frame = frame.f_back
    warnings.warn(message, OffbeatDeprecationWarning, stacklevel=level)


def show_deprecations() -> None:
    """Print each of offbeat's deprecation warnings once, as one line; Python hides them."""
    show_others = warnings.showwarning

    @functools.cache
    def show_once(text: str) -> None:
        print(f"offbeat: {text}", file=sys.stderr)

    def show(message: Warning | str, category: type[Warning], *args: Any, **kwargs: Any) -> None:
        if issubclass(category, OffbeatDeprecationWarning):
            show_once(str(message))
        else:
            show_others(message, category, *args, **kwargs)

    warnings.showwarning = show
    if not sys.warnoptions:
        warnings.simplefilter("default", OffbeatDeprecationWarning)


def _is_internal(frame: FrameType) -> bool:
    return frame.f_globals.get("__name__", "").partition(".")[0] in INTERNAL_PACKAGES


def _import_target(target: str) -> Any:
    module, name = target.split(":")
    return getattr(import_module(PACKAGE + module), name)


def _find_key(definition: Callable[..., Any]) -> str:
    """Return "module:name", under which the tables of ``compat`` list a function or class."""
    return f"{definition.__module__.removeprefix(PACKAGE)}:{definition.__qualname__}"


def load_wrapper(key: str) -> Callable[..., Any]:
    """Return the function of ``runtime.compat`` that ``compat.WRAPPERS`` lists under ``key``."""
    wrapper: Callable[..., Any] = _import_target(compat.WRAPPERS[key])
    return wrapper


def old_names(module: str) -> Callable[[str], Any]:
    """Return a module-level ``__getattr__`` that resolves the old names of ``module``."""

    def get_attribute(name: str) -> Any:
        target = compat.NAMES.get(f"{module.removeprefix(PACKAGE)}:{name}")
        if target is None:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        if target.startswith("runtime.compat."):
            advice = "See docs/upgrading.md for its replacement."
        else:
            advice = f"Use {PACKAGE}{target.replace(':', '.')}."
        warn_deprecated(f"{module}.{name} is deprecated. {advice}")
        return _import_target(target)

    return get_attribute


class OldAttribute:
    """A removed attribute of a class, computed by the wrapper listed as "Class.attribute"."""

    def __set_name__(self, owner: type, name: str) -> None:
        self._key = f"{owner.__name__}.{name}"

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self if instance is None else load_wrapper(self._key)(instance)


class _Required:
    """Stands in a signature for an argument that is required under either of its names."""

    def __repr__(self) -> str:
        return "<required>"


def accepts_old_arguments(function: Function) -> Function:
    """Let a function take the old keyword arguments that ``compat.ARGUMENTS`` lists for it."""
    new_names = compat.ARGUMENTS[_find_key(function)]

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        for old, new in new_names.items():
            if old not in kwargs:
                continue
            if new in kwargs:
                raise TypeError(f"{function.__qualname__}() got both {new} and its old name {old}.")
            warn_deprecated(f"{function.__qualname__}({old}=) is deprecated. Use {new}=.")
            kwargs[new] = kwargs.pop(old)
        return function(*args, **kwargs)

    # Make the signature accept an old call too: it has extra keywords, and may lack the renamed
    # arguments. Those that follow them need a default as well, or the signature would be invalid.
    signature = inspect.signature(function)
    parameters = list(signature.parameters.values())
    first = min(at for at, one in enumerate(parameters) if one.name in new_names.values())
    for at, parameter in enumerate(parameters[first:], start=first):
        if parameter.default is parameter.empty:
            parameters[at] = parameter.replace(default=_Required())
    parameters.append(inspect.Parameter("old_names", inspect.Parameter.VAR_KEYWORD))
    call.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
    return cast(Function, call)


def warns_of_ambiguous_position(cls: Class) -> Class:
    """Warn when a call's last positional argument is one whose meaning changed between releases.

    ``compat.AMBIGUOUS_POSITIONS`` has the class's position, counted from 1, and both meanings.
    """
    position, earlier, present = compat.AMBIGUOUS_POSITIONS[_find_key(cls)]
    initialize = vars(cls)["__init__"]

    @functools.wraps(initialize)
    def initialize_and_warn(self: object, *args: Any, **kwargs: Any) -> None:
        # A later argument, or the earlier meaning by name, shows which release the call is for.
        if len(args) == position and earlier not in kwargs:
            warn_deprecated(
                f"Argument {position} of {cls.__name__} is {present}, but was {earlier} in the "
                f"first release. Pass it by name, as {present}= or {earlier}=."
            )
        initialize(self, *args, **kwargs)

    cls.__init__ = initialize_and_warn  # type: ignore[misc]
    return cls


# -- Old module paths ----------------------------------------------------------------------------


def old_private_names(old: str) -> Callable[[str], Any]:
    """Return the ``__getattr__`` of what was the module ``offbeat.runtime.<old>``.

    It resolves a name that ``compat.NAMES`` lists as usual. It looks up any other in the module
    that replaced this one, under its new name if ``compat.PRIVATE_NAMES`` has one.
    """
    new = compat.PRIVATE_MODULES[old]

    def get_attribute(name: str) -> Any:
        if f"runtime.{old}:{name}" in compat.NAMES:
            return old_names(RUNTIME + old)(name)
        folders = vars(sys.modules[RUNTIME + old]).get("__path__", ())
        is_file = any(Path(folder, f"{name}.py").exists() for folder in folders)
        if is_file or f"runtime.{old}.{name}" in compat.MOVED_MODULES:
            raise AttributeError(name)  # a submodule, which the import system finds by itself
        target = compat.PRIVATE_NAMES.get(f"{new}:{name}", f"{new}:{name}")
        module, present = target.split(":")
        value = None
        if not name.startswith("__"):
            value = getattr(import_module(PACKAGE + module), present, None)
        if value is None or isinstance(value, ModuleType):
            raise AttributeError(f"module {RUNTIME + old!r} has no attribute {name!r}")
        warn_deprecated(
            f"{RUNTIME}{old}.{name} is private and has moved to {PACKAGE}{module}.{present}. "
            "Import from offbeat.extend where it has the name."
        )
        return value

    return get_attribute


def moved_submodules(package: str) -> Callable[[str], ModuleType]:
    """Return a ``__getattr__`` for ``package`` that resolves the modules that moved out of it."""

    def get_attribute(name: str) -> ModuleType:
        if f"{package.removeprefix(PACKAGE)}.{name}" not in compat.MOVED_MODULES:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return import_module(f"{package}.{name}")

    return get_attribute


class OldModuleFinder(MetaPathFinder, Loader):
    """Imports modules and packages that no longer exist as files."""

    def __init__(self) -> None:
        self._modules = {PACKAGE + old for old in (*compat.REMOVED_MODULES, *compat.MOVED_MODULES)}
        self._modules |= {RUNTIME + old for old in compat.PRIVATE_MODULES}
        self._packages = {module.rpartition(".")[0] for module in self._modules}

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return the spec of ``fullname`` if it is an old module or package, else None."""
        if fullname not in self._packages and fullname not in self._modules:
            return None
        real = PathFinder.find_spec(fullname, path)
        exists_as_file = real is not None and real.origin is not None  # a bare folder has no origin
        if path is None or exists_as_file:
            return None
        return ModuleSpec(fullname, self, is_package=fullname in self._packages)

    def exec_module(self, module: ModuleType) -> None:
        """Replace the empty ``module`` by the one that moved, or make it resolve its old names."""
        name = module.__name__
        moved_to = compat.MOVED_MODULES.get(name.removeprefix(PACKAGE))
        if moved_to is not None:
            sys.modules[name] = import_module(PACKAGE + moved_to)
        elif name.removeprefix(RUNTIME) in compat.PRIVATE_MODULES:
            vars(module)["__getattr__"] = old_private_names(name.removeprefix(RUNTIME))
        else:
            vars(module)["__getattr__"] = old_names(name)


# First, or a folder that an upgrade left with only __pycache__ would import as an empty package.
sys.meta_path.insert(0, OldModuleFinder())
