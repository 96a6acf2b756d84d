"""Finds the user's own modules that some objects may use: those that are not installed packages."""

import dis
import io
import os
import pickle
import sys
import sysconfig
from collections.abc import Collection, Iterator, Mapping
from functools import cache, lru_cache
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType, MappingProxyType, ModuleType
from typing import Any

from offbeat.core.logs import log
from offbeat.core.tensors import is_tensor
from offbeat.core.user_code import FOLDER_GLOBAL, CodeFolder, get_folder, list_installed_folders

INSTALLED = {"site-packages", "dist-packages"}
DYNAMIC_IMPORTS = {"import_module", "__import__"}


def get_namespace(module: ModuleType) -> dict[str, Any]:
    """Return a module's variables, without making a lazy module load itself."""
    namespace: dict[str, Any] = object.__getattribute__(module, "__dict__")
    return namespace


@cache
def is_installed(path: str) -> bool:
    """Return whether a file or a folder belongs to Python or to an installed package."""
    return not INSTALLED.isdisjoint(path.split(os.sep)) or (path + os.sep).startswith(_list_roots())


@cache
def _list_roots() -> tuple[str, ...]:
    return tuple(
        root + os.sep for root in (sysconfig.get_path("stdlib"), *list_installed_folders())
    )


def is_library(module: ModuleType) -> bool:
    """Return whether a module belongs to Python, to offbeat or to an installed package."""
    namespace = get_namespace(module)
    name, file = str(namespace.get("__name__")), namespace.get("__file__")
    if name.partition(".")[0] == "offbeat" or name in sys.builtin_module_names:
        return True
    return name != "__main__" and isinstance(file, str) and is_installed(file)


def is_from_library(part: type | FunctionType) -> bool:
    """Return whether a library defines a class or a function."""
    return any(map(is_library, _list_modules(str(getattr(part, "__module__", "")))))


def refers_to_user_code(value: object) -> bool:
    """Return whether ``value`` holds a class or a function that no library defines, or may."""
    found = []

    class Finder(pickle.Pickler):
        def reducer_override(self, part: Any) -> Any:
            if isinstance(part, type | FunctionType) and not is_from_library(part):
                found.append(part)
            elif isinstance(part, FunctionType) and "<" in part.__qualname__:  # it has no name
                contents = [cell.cell_contents for cell in part.__closure__ or ()]
                return list, (), contents
            elif not (isinstance(part, ModuleType | MappingProxyType) or is_tensor(part)):
                return NotImplemented
            return list, ()

    try:
        Finder(io.BytesIO(), 5, buffer_callback=lambda array: None).dump(value)
    except TypeError, ValueError, AttributeError, RuntimeError, pickle.PicklingError:
        return True
    return bool(found)


class OwnModules:
    """Collects own modules, and those that their code imports and this process has loaded.

    Args:
        by_value: The modules that are pickled by value, and so are not imported by the receiver.

    Attributes:
        found: The modules so far.
        names: The identifiers and strings in their code.
        names_in_functions: Those of them that are not only used during the import.
    """

    def __init__(self, by_value: Collection[str]) -> None:
        self.found: list[ModuleType] = []
        self.names: set[str] = set()
        self.names_in_functions: set[str] = set()
        self._by_value = tuple(f"{name}." for name in ("__main__", *by_value))
        self._seen: dict[int, object] = {}

    def is_own(self, module: ModuleType) -> bool:
        """Return whether a module is the user's, and another process would import it."""
        namespace = get_namespace(module)
        name = str(namespace.get("__name__"))
        if is_library(module) or f"{name}.".startswith(self._by_value):
            return False
        return str(namespace.get("__file__")).endswith(".py") and module in _list_modules(name)

    def find_home(self, function: FunctionType) -> ModuleType | None:
        """Return the importable module whose global variables a function uses."""
        for module in _list_modules(function.__globals__.get("__name__", "")):
            if get_namespace(module) is function.__globals__:
                return module if is_library(module) or self.is_own(module) else None
        return None

    def add(self, part: ModuleType | FunctionType | type) -> None:
        """Add a module, or the modules that a function or a class uses."""
        if id(part) in self._seen:
            return
        self._seen[id(part)] = part
        if isinstance(part, ModuleType):
            if self.is_own(part):
                self.found.append(part)
            return
        if isinstance(part, FunctionType):
            if (home := self.find_home(part)) is not None:
                self.add(home)
            else:
                self._scan_code(part.__code__, part.__globals__)
        modules = _list_modules(str(part.__module__))
        if len(modules) > 1:  # several folders have a module of that name
            top = part.__qualname__.partition(".")[0]
            modules = [one for one in modules if get_namespace(one).get(top) is part] or modules
        for module in modules:
            self.add(module)

    def add_file(self, path: Path) -> None:
        """Add the modules that a Python file imports."""
        folder = get_folder(path.resolve().parent)
        with folder.running():
            if (code := read_code(str(path))) is not None:
                self._scan_code(code, {FOLDER_GLOBAL: folder})

    def add_imports(self, module: ModuleType) -> None:
        """Add the modules that one of those ``found`` imports, also within its functions."""
        namespace = get_namespace(module)
        if (code := read_code(namespace["__file__"])) is not None:
            self._scan_code(code, namespace)

    def add_name(self, name: str, folder: CodeFolder | None = None) -> None:
        """Add a module and its packages, as far as their imports have ended in this process."""
        while name:
            module = (folder.modules.get(name) if folder else None) or sys.modules.get(name)
            if isinstance(module, ModuleType):
                spec = get_namespace(module).get("__spec__")
                if not getattr(spec, "_initializing", False):
                    self.add(module)
            name = name.rpartition(".")[0]

    def _scan_code(self, outermost: CodeType, namespace: Mapping[str, Any]) -> None:
        for code in _walk_code(outermost):
            strings = [value for value in code.co_consts if isinstance(value, str)]
            names = {*code.co_names, *strings}
            self.names |= names
            if code.co_name != "<module>":
                self.names_in_functions |= names
            imported = [*_list_imports(code, namespace.get("__package__") or "")]
            if DYNAMIC_IMPORTS & names or {"sys", "modules"} <= names:
                imported += strings
            for name in imported:
                self.add_name(name, namespace.get(FOLDER_GLOBAL))


def _list_modules(name: str) -> list[ModuleType]:
    tables = [sys.modules, *(folder.modules for folder in CodeFolder.known.values())]
    found = (table.get(name) for table in tables)
    return [*dict.fromkeys(module for module in found if isinstance(module, ModuleType))]


def read_code(file: str) -> CodeType | None:
    """Return a file's compiled code; None if it has been removed or broken since its import."""
    try:
        return _compile_file(file, os.stat(file).st_mtime_ns)
    except (OSError, SyntaxError) as error:
        log.debug("cannot read %s: %s", file, error)
        return None


@lru_cache(maxsize=256)
def _compile_file(file: str, modified_ns: int) -> CodeType:
    return SourceFileLoader("", file).source_to_code(Path(file).read_bytes(), file)


def _walk_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for value in code.co_consts:
        if isinstance(value, CodeType):
            yield from _walk_code(value)


def _list_imports(code: CodeType, package: str) -> Iterator[str]:
    """Yield the full name of everything that the import statements in ``code`` name."""
    if dis.opmap["IMPORT_NAME"] not in code.co_code[::2]:
        return
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    for level, members, step in zip(steps, steps[1:], steps[2:], strict=False):
        if step.opname == "IMPORT_NAME":
            base = package.rsplit(".", level.argval - 1)[0] if level.argval else ""
            name = f"{base}.{step.argval}".strip(".")
            yield name
            yield from (f"{name}.{member}" for member in members.argval or ())


def find_guards(module: ModuleType, name: object) -> set[str]:
    """Return what the functions that assign ``name`` read and then assign, such as ``is_open``."""
    guards = set()
    outermost = read_code(get_namespace(module)["__file__"])
    for code in [*_walk_code(outermost)][1:] if outermost else ():
        if name not in code.co_names:
            continue
        read, assigned = set(), set()
        for step in dis.get_instructions(code):
            if step.opname in ("STORE_GLOBAL", "STORE_ATTR"):
                assigned.add(step.argval)
            elif step.opname in ("LOAD_GLOBAL", "LOAD_ATTR") and step.argval not in assigned:
                read.add(step.argval)
        if name in assigned:
            guards |= read & assigned
    return guards
