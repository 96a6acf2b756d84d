"""Imports of a user's Python files, kept apart by the folder that the files are in.

Two experiments may each have a ``layers.py``, but Python has one ``sys.modules``. So one folder at
a time is *current*: it is on ``sys.path``, and the modules imported from it are in ``sys.modules``
under their usual names. Switching folders sets these aside. Code loaded from a folder has its own
``__import__``, which switches back first, so an import statement inside a function finds the right
file whenever it runs.

The standard library and installed packages take precedence over a folder's files.
"""

import builtins
import importlib
import os
import site
import sys
import sysconfig
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any, ClassVar

RESERVED = sys.stdlib_module_names | {"offbeat", "__main__"}


class CodeFolder:
    """A folder of user code and the modules imported from it; see ``get_folder``.

    Attributes:
        path: The folder, resolved.
        modules: The modules imported from it, by full name.
        builtins: The ``__builtins__`` of all code that is loaded from it.
    """

    known: ClassVar[dict[str, "CodeFolder"]] = {}
    current: ClassVar["CodeFolder | None"] = None
    importing: ClassVar[list["CodeFolder"]] = []  # open scopes, innermost last
    _lock = threading.RLock()

    def __init__(self, path: str) -> None:
        self.path = path
        self.modules: dict[str, ModuleType] = {}
        self.builtins = vars(builtins) | {"__import__": self._import}
        self._roots = [path]  # and the subfolders that its code has put on sys.path
        self._added: list[str] = []  # the roots that are on sys.path only for this folder
        self._path_before: set[str] | None = None  # sys.path at the start of the outermost scope
        self._private: set[str] = set()  # names that mean another file to the rest of the process
        self._stamps: dict[str, tuple[int, int] | None] = {}

    def __reduce__(self) -> tuple[Any, ...]:
        return get_folder, (self.path,), self._roots

    def __setstate__(self, roots: list[str]) -> None:
        self._roots = [*dict.fromkeys([*roots, *self._roots])]

    @contextmanager
    def running(self) -> Iterator[None]:
        """Scope for running one of the folder's files; edited helper modules are imported again."""
        with self._lock:
            importlib.invalidate_caches()
            self.builtins |= vars(builtins) | {"__import__": self._import}
            if any(_stamp(file) != stamp for file, stamp in self._stamps.items()):
                self._withdraw(self.modules)
                self.modules = {}
                self._stamps = {}
        with self._scope(None):
            yield

    def import_module(self, name: str) -> ModuleType:
        """Import a module as the folder's own code would."""
        with self._lock, self._scope({name.partition(".")[0]}):
            return importlib.import_module(name)

    def make_current(self) -> None:
        """Put this folder's paths and modules in place of those of the current folder."""
        with self._lock:
            previous = CodeFolder.current
            CodeFolder.current = self
            if previous is not None and previous is not self:
                previous._withdraw(previous.modules)
                sys.path[:] = [entry for entry in sys.path if entry not in previous._added]
                previous._added = []
            missing = [root for root in self._roots if root not in sys.path]
            sys.path.extend(missing)
            self._added += missing
            taken = {
                name
                for name, module in self.modules.items()
                if sys.modules.get(name, module) is not module
            }
            hidden = taken | self._private
            sys.modules.update({n: m for n, m in self.modules.items() if _top(n) not in hidden})

    def find_spec(self, name: str) -> ModuleSpec | None:
        """Find a top-level module or package here, unless an installed one has its name."""
        if name in RESERVED or PathFinder.find_spec(name, self._search_path()) is None:
            return None
        others = PathFinder.find_spec(name, _installed_folders())
        spec = PathFinder.find_spec(name, [*self._search_path(), *sys.path])
        assert spec is not None
        if others is not None and (others.origin is not None or spec.origin is None):
            return None
        if spec.origin is None:
            # A namespace package would otherwise search sys.path again on every import.
            spec = ModuleSpec(name, None, is_package=True)
            portions = (os.path.join(root, name) for root in [*self._search_path(), *sys.path])
            spec.submodule_search_locations = [*dict.fromkeys(filter(os.path.isdir, portions))]
        return spec if self._holds(spec) else None

    def _search_path(self) -> list[str]:
        """Return the folder and its subfolders on ``sys.path``, in the order of a script's."""
        if self._path_before is not None:
            for entry in set(sys.path) - self._path_before - set(self._roots):
                if Path(entry).resolve().is_relative_to(self.path):
                    first = self.path in sys.path[sys.path.index(entry) :]
                    self._roots.insert(0 if first else len(self._roots), entry)
                    self._added.append(entry)
        return self._roots

    def _holds(self, spec: ModuleSpec | None) -> bool:
        """Return whether a top-level module or package lies directly in one of the roots."""
        if spec is None:
            return False
        places = list(spec.submodule_search_locations or [spec.origin or ""])
        roots = {os.path.realpath(root) for root in self._search_path()}
        return any(os.path.realpath(os.path.dirname(one)) in roots for one in places[:1] if one)

    def _import(
        self,
        name: str,
        globals: dict[str, Any] | None = None,  # the names are those of builtins.__import__
        locals: Any = None,
        fromlist: Sequence[str] = (),
        level: int = 0,
    ) -> ModuleType:
        top = _top((globals or {}).get("__package__") or "") if level else _top(name)
        if not any(top in one.modules for one in [*self.known.values()]) and not self.find_spec(
            top
        ):
            return builtins.__import__(name, globals, locals, fromlist, level)
        with self._lock, self._scope({top}):
            return builtins.__import__(name, globals, locals, fromlist, level)

    @contextmanager
    def _scope(self, names: Iterable[str] | None) -> Iterator[None]:
        """Let the top-level ``names``, or all if None, mean this folder's modules for a while."""
        with self._lock:
            if _FolderFinder not in sys.meta_path:
                sys.meta_path.insert(0, _FolderFinder)
            self.make_current()
            outermost = self._path_before is None
            if outermost:
                self._path_before = set(sys.path)
            names = self._list_names() if names is None else set(names)
            displaced = self._displace(names)
            sys.modules.update({n: m for n, m in self.modules.items() if _top(n) in names})
            before = set(sys.modules)
            self.importing.append(self)
        try:
            yield
        finally:
            with self._lock:
                del self.importing[-1 - self.importing[::-1].index(self)]
                self._adopt(set(sys.modules) - before)
                if outermost:
                    self._search_path()  # notes what the code has added
                    self._path_before = None
                    self._withdraw([n for n in self.modules if _top(n) in self._private])
                _remove_families({_top(name) for name in displaced})
                sys.modules.update(displaced)
                if self.importing:
                    self.importing[-1].make_current()

    def _list_names(self) -> set[str]:
        names = {_top(name) for name in self.modules}
        for root in self._roots:
            with suppress(OSError):  # Python, too, skips entries of sys.path that it cannot list
                names.update(map(_top, os.listdir(root)))
        return names

    def _displace(self, names: set[str]) -> dict[str, ModuleType]:
        """Remove modules that were imported from elsewhere under this folder's ``names``."""
        foreign = set()
        for name in names & sys.modules.keys():
            module = sys.modules[name]
            if name in self.modules:
                if module is not self.modules[name]:
                    foreign.add(name)
            elif (spec := self.find_spec(name)) is not None:
                loaded = getattr(module, "__spec__", None)
                # A plain folder does not hide a regular module, as in Python's own search.
                hides = spec.origin is not None or getattr(loaded, "origin", "") is None
                if hides and not self._holds(loaded):
                    foreign.add(name)
        return _remove_families(foreign)

    def _adopt(self, new: set[str]) -> None:
        """Record which of the newly imported modules are this folder's."""
        for name in sorted(new):
            module = sys.modules[name]
            if "." in name:
                if _top(name) not in self.modules:
                    continue
            elif not self._holds(getattr(module, "__spec__", None)) or not self.find_spec(name):
                continue
            elif not self._holds(PathFinder.find_spec(name)):
                self._private.add(name)
            self.modules[name] = module
            if isinstance(file := vars(module).get("__file__"), str):
                self._stamps.setdefault(file, _stamp(file))

    def _withdraw(self, names: Iterable[str]) -> None:
        """Remove this folder's modules of these names from ``sys.modules``, with submodules."""
        mine = {n for n in names if "." not in n and sys.modules.get(n) is self.modules[n]}
        self.modules |= _remove_families(mine)


class _FolderLoader(SourceFileLoader):
    """Loads a source file with the builtins of the folder that imports it."""

    def __init__(self, name: str, path: str, folder: CodeFolder) -> None:
        super().__init__(name, path)
        self.folder = folder

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__builtins__"] = self.folder.builtins
        super().exec_module(module)


class _FolderFinder:
    """Entry of ``sys.meta_path``; finds nothing unless a folder's code is importing."""

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        for folder in CodeFolder.importing[-1:]:
            spec = folder.find_spec(_top(name))
            if spec is not None and path is not None:
                spec = PathFinder.find_spec(name, path)
            if spec is not None and type(spec.loader) is SourceFileLoader:
                spec.loader = _FolderLoader(name, spec.loader.path, folder)
            return spec
        return None


def get_folder(path: str | Path) -> CodeFolder:
    """Return this process's ``CodeFolder`` for a directory."""
    resolved = os.path.realpath(path)
    if resolved not in CodeFolder.known:
        CodeFolder.known[resolved] = CodeFolder(resolved)
    return CodeFolder.known[resolved]


def _top(name: str) -> str:
    return name.partition(".")[0]


def _remove_families(tops: set[str]) -> dict[str, ModuleType]:
    """Remove top-level modules and their submodules from ``sys.modules``, and return them."""
    names = [name for name in [*sys.modules] if _top(name) in tops] if tops else []
    return {name: sys.modules.pop(name) for name in names}


def _stamp(file: str) -> tuple[int, int] | None:
    """Return a file's modification time and size; None if it no longer exists."""
    try:
        state = os.stat(file)
    except FileNotFoundError:
        return None
    return state.st_mtime_ns, state.st_size


@cache
def _installed_folders() -> list[str]:
    paths = sysconfig.get_paths()
    user = [site.getusersitepackages()] if site.ENABLE_USER_SITE else []
    return [paths["purelib"], paths["platlib"], *site.getsitepackages(), *user]
