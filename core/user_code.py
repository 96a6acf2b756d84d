"""Imports of a user's Python files, so that each folder gets its own helper modules.

Two experiments may each have a ``layers.py``, but Python has one ``sys.modules``. So one folder at
a time is *current*: it is on ``sys.path``, and the modules imported from it are in ``sys.modules``
under their usual names. Making another folder current sets these aside.

A folder's code imports inside a *scope*, which makes the folder current. For as long as it is open,
it also hides modules of the same names that the calling script has imported from elsewhere. An
import statement in a function may run long after its file was loaded, so the loader compiles
``import layers`` as ``with __folder__.importing("layers"): import layers``.

The standard library and installed packages take precedence over a folder's files.
"""

import ast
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
from types import CodeType, ModuleType
from typing import Any, ClassVar

RESERVED = sys.stdlib_module_names | {"offbeat", "__main__"}
FOLDER_GLOBAL = "__folder__"  # the global variable with a user's module's ``CodeFolder``


class CodeFolder:
    """A folder of user code and the modules imported from it; see ``get_folder``.

    Attributes:
        path: The folder, resolved.
        modules: The modules imported from it, by full name.
    """

    known: ClassVar[dict[str, "CodeFolder"]] = {}
    current: ClassVar["CodeFolder | None"] = None
    open_scopes: ClassVar[list["CodeFolder"]] = []  # their folders, innermost last
    _lock = threading.RLock()

    def __init__(self, path: str) -> None:
        list_installed_folders()  # its first call imports a module, which a scope would look up
        self.path = path
        self.modules: dict[str, ModuleType] = {}
        self._roots = [path]  # and the subfolders that its code has put on sys.path
        self._added_roots: list[str] = []  # the roots that are on sys.path only for this folder
        self._path_before_scope: set[str] | None = None  # None while no scope is open
        self._shadowed: set[str] = set()  # modules whose names find another file outside a scope
        self._stamps: dict[str, tuple[int, int] | None] = {}  # by the modules' files

    def __reduce__(self) -> tuple[Any, ...]:
        return get_folder, (self.path,), self._roots

    def __setstate__(self, roots: list[str]) -> None:
        self._roots = [*dict.fromkeys([*roots, *self._roots])]

    @contextmanager
    def running(self) -> Iterator[None]:
        """Scope for running one of the folder's files; edited helper modules are imported again."""
        with self._lock:
            importlib.invalidate_caches()
            if any(_read_stamp(file) != stamp for file, stamp in self._stamps.items()):
                self._set_aside(self.modules)
                self.modules = {}
                self._stamps = {}
        with self._scope(None):
            yield

    @contextmanager
    def importing(self, *names: str) -> Iterator[None]:
        """Scope for one import statement of the folder's code, with these top-level names."""
        if any(map(self._needs_scope, names)):
            with self._lock, self._scope(names):
                yield
        else:
            yield

    def run_file(self, path: Path, module: ModuleType) -> None:
        """Run one of the folder's files as the code of ``module``."""
        with self.running():
            _FolderLoader(module.__name__, str(path), self).exec_module(module)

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
                previous._set_aside(previous.modules)
                sys.path[:] = [entry for entry in sys.path if entry not in previous._added_roots]
                previous._added_roots = []
            missing = [root for root in self._roots if root not in sys.path]
            sys.path.extend(missing)
            self._added_roots += missing
            unavailable = set(self._shadowed)
            for name, module in self.modules.items():
                if sys.modules.get(name, module) is not module:
                    unavailable.add(name)
            self._restore(set(map(_get_top_name, self.modules)) - unavailable)

    def find_spec(self, name: str) -> ModuleSpec | None:
        """Find a top-level module or package here, unless an installed one has its name."""
        self._record_new_roots()
        if _is_library(name) or PathFinder.find_spec(name, self._roots) is None:
            return None
        spec = PathFinder.find_spec(name, [*self._roots, *sys.path])
        assert spec is not None
        if spec.origin is None and PathFinder.find_spec(name, list_installed_folders()):
            return None  # both are namespace packages
        if spec.origin is None:
            # A namespace package would otherwise search sys.path again on every import.
            spec = ModuleSpec(name, None, is_package=True)
            portions = (os.path.join(root, name) for root in [*self._roots, *sys.path])
            spec.submodule_search_locations = [*dict.fromkeys(filter(os.path.isdir, portions))]
        return spec if self._contains(spec) else None

    def _record_new_roots(self) -> None:
        """Note the subfolders that the folder's code has put on ``sys.path``, in their order."""
        if self._path_before_scope is None:
            return
        for entry in set(sys.path) - self._path_before_scope - set(self._roots):
            if Path(entry).resolve().is_relative_to(self.path):
                comes_first = self.path in sys.path[sys.path.index(entry) :]
                self._roots.insert(0 if comes_first else len(self._roots), entry)
                self._added_roots.append(entry)

    def _contains(self, spec: ModuleSpec | None) -> bool:
        """Return whether a top-level module or package lies directly in one of the roots."""
        if spec is None:
            return False
        self._record_new_roots()
        location = next(iter(spec.submodule_search_locations or [spec.origin or ""]))
        if not location:  # a built-in module
            return False
        return os.path.realpath(os.path.dirname(location)) in map(os.path.realpath, self._roots)

    def _needs_scope(self, name: str) -> bool:
        """Return whether a top-level name is that of a module of this folder or of another one."""
        if any(name in folder.modules for folder in list(self.known.values())):
            return True
        return self.find_spec(name) is not None

    @contextmanager
    def _scope(self, names: Iterable[str] | None) -> Iterator[None]:
        """Let the top-level ``names``, or all if None, mean this folder's modules for a while."""
        with self._lock:
            if _FolderFinder not in sys.meta_path:
                sys.meta_path.insert(0, _FolderFinder)
            self.make_current()
            outermost = self._path_before_scope is None
            if outermost:
                self._path_before_scope = set(sys.path)
            names = self._list_names() if names is None else set(names)
            foreign = self._hide_foreign(names)
            self._restore(names)
            before = set(sys.modules)
            self.open_scopes.append(self)
        try:
            yield
        finally:
            with self._lock:
                # Not simply the last entry, because another thread may have opened a scope since.
                del self.open_scopes[-1 - self.open_scopes[::-1].index(self)]
                self._record_imports(set(sys.modules) - before)
                if outermost:
                    self._record_new_roots()
                    self._path_before_scope = None
                    self._set_aside(self._shadowed & self.modules.keys())
                _pop_modules({_get_top_name(name) for name in foreign})
                sys.modules.update(foreign)
                if self.open_scopes:
                    self.open_scopes[-1].make_current()

    def _list_names(self) -> set[str]:
        """Return the top-level names that the folder's files and subfolders could have."""
        names = {_get_top_name(name) for name in self.modules}
        for root in self._roots:
            with suppress(OSError):  # Python, too, skips entries of sys.path that it cannot list
                names.update(map(_get_top_name, os.listdir(root)))
        return names

    def _hide_foreign(self, names: set[str]) -> dict[str, ModuleType]:
        """Remove and return the modules of other origin that have this folder's ``names``."""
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
                if hides and not self._contains(loaded):
                    foreign.add(name)
        return _pop_modules(foreign)

    def _record_imports(self, new: set[str]) -> None:
        """Record which of the newly imported modules are this folder's."""
        for name in sorted(new):
            module = sys.modules[name]
            if "." in name:
                is_own = _get_top_name(name) in self.modules
            else:
                spec = getattr(module, "__spec__", None)
                is_own = self._contains(spec) and self.find_spec(name) is not None
                if is_own and not self._contains(PathFinder.find_spec(name)):
                    self._shadowed.add(name)
            if not is_own:
                continue
            self.modules[name] = module
            if isinstance(file := vars(module).get("__file__"), str):
                self._stamps.setdefault(file, _read_stamp(file))

    def _restore(self, names: set[str]) -> None:
        """Put this folder's top-level modules ``names`` into ``sys.modules``, with submodules."""
        for name, module in self.modules.items():
            if _get_top_name(name) in names:
                sys.modules[name] = module

    def _set_aside(self, names: Iterable[str]) -> None:
        """Remove this folder's modules of these names from ``sys.modules``, with submodules."""
        mine = {n for n in names if "." not in n and sys.modules.get(n) is self.modules[n]}
        self.modules |= _pop_modules(mine)


class _ScopedImports(ast.NodeTransformer):
    """Wraps each import statement that may mean a folder's file in that folder's scope."""

    def __init__(self, module: str) -> None:
        self._package = _get_top_name(module)

    def visit_Import(self, node: ast.Import) -> ast.stmt:
        return self._wrap(node, [alias.name for alias in node.names])

    def visit_ImportFrom(self, node: ast.ImportFrom) -> ast.stmt:
        return self._wrap(node, [self._package if node.level else node.module or ""])

    def _wrap(self, statement: ast.stmt, modules: list[str]) -> ast.stmt:
        names = [name for name in map(_get_top_name, modules) if not _is_library(name)]
        if not names:
            return statement
        method = ast.Attribute(ast.Name(FOLDER_GLOBAL, ast.Load()), "importing", ast.Load())
        scope = ast.Call(method, [ast.Constant(name) for name in names], [])
        return ast.copy_location(ast.With([ast.withitem(scope)], [statement]), statement)


class _FolderLoader(SourceFileLoader):
    """Loads a source file so that its import statements run in the scope of ``folder``."""

    def __init__(self, name: str, path: str, folder: CodeFolder) -> None:
        super().__init__(name, path)
        self.folder = folder

    def get_code(self, fullname: str) -> CodeType:
        """Compile the source. The bytecode cache is bypassed, since plain imports share it."""
        tree = _ScopedImports(fullname).visit(ast.parse(self.get_data(self.path), self.path))
        return compile(ast.fix_missing_locations(tree), self.path, "exec", dont_inherit=True)

    def exec_module(self, module: ModuleType) -> None:
        vars(module)[FOLDER_GLOBAL] = self.folder
        super().exec_module(module)


class _FolderFinder:
    """Entry of ``sys.meta_path``; finds nothing unless a folder's code is importing."""

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        for folder in CodeFolder.open_scopes[-1:]:
            spec = folder.find_spec(_get_top_name(name))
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


def _get_top_name(name: str) -> str:
    return name.partition(".")[0]


def _is_library(name: str) -> bool:
    """Return whether a top-level name belongs to Python or to a regular installed package."""
    if name in RESERVED:
        return True
    spec = PathFinder.find_spec(name, list_installed_folders())
    return spec is not None and spec.origin is not None


def _pop_modules(tops: set[str]) -> dict[str, ModuleType]:
    """Remove top-level modules and their submodules from ``sys.modules``, and return them."""
    names = [name for name in [*sys.modules] if _get_top_name(name) in tops] if tops else []
    return {name: sys.modules.pop(name) for name in names}


def _read_stamp(file: str) -> tuple[int, int] | None:
    """Return a file's modification time and size; None if it no longer exists."""
    try:
        state = os.stat(file)
    except FileNotFoundError:
        return None
    return state.st_mtime_ns, state.st_size


@cache
def list_installed_folders() -> list[str]:
    """Return the folders into which this Python installs packages."""
    paths = sysconfig.get_paths()
    user = [site.getusersitepackages()] if site.ENABLE_USER_SITE else []
    return [paths["purelib"], paths["platlib"], *site.getsitepackages(), *user]
