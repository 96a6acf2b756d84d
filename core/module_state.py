"""Carries the variables of the user's own modules to another process.

That process imports the modules, which gives it the values in their files. It then replaces each
variable whose value differs from the sender's, together with those that share an object with it.
A variable is a global, an attribute of a class, or the code, a default or an attribute of a
function. Of a value that cannot be pickled, the parts that can be are variables.
"""

import math
import os
import re
from argparse import Namespace
from collections.abc import Iterator, Sequence
from enum import EnumType
from functools import reduce
from pathlib import PurePath
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, Literal, NamedTuple

from offbeat.core.linked_pickles import DEFINITIONS, Piece, PieceReader, PieceWriter, TooLarge
from offbeat.core.own_modules import find_guards, get_namespace, is_from_library, is_installed
from offbeat.core.tensors import is_tensor
from offbeat.core.user_code import FOLDER_GLOBAL

MAX_UNUSED_BYTES = 2**24  # of a variable that no function names
MAX_DEPTH = 6  # of a variable within its module
MAX_PARTS = 1000  # of a container that is taken apart
METHODS = FunctionType, staticmethod, classmethod, property
DEVICE_QUERIES = {"is_available", "device_count", "current_device"}
DEVICE_NAME = re.compile(r"(cpu|cuda|mps|xpu)(:\d+)?")
DEVICE_FLAG = re.compile(r"(^|_)n?(cuda|gpus?|mps)($|_)", re.IGNORECASE)
MISSING = object()


class Step(NamedTuple):
    """The way from an object to one of its parts: by ``vars``, ``getattr`` or an index."""

    kind: Literal["variable", "attribute", "item"]
    key: Any

    def get(self, owner: Any) -> Any:
        """Return that part, or ``MISSING``."""
        if self.kind == "attribute":
            return getattr(owner, self.key, MISSING)
        parts = getattr(owner, "__dict__", {}) if self.kind == "variable" else owner
        if isinstance(parts, list):
            return parts[self.key] if self.key in range(len(parts)) else MISSING
        return parts.get(self.key, MISSING) if hasattr(parts, "keys") else MISSING

    def set(self, owner: Any, value: object) -> None:
        """Replace that part."""
        if self.kind == "item":
            owner[self.key] = value
        elif self.kind == "attribute" or isinstance(owner, type):
            setattr(owner, self.key, value)
        else:
            vars(owner)[self.key] = value


Route = tuple[Step, ...]


class Variable(NamedTuple):
    """Where a value is in its module, the piece that has it, and its digest."""

    route: Route
    piece: int
    digest: bytes | None


class ModuleState(NamedTuple):
    """One module's variables.

    Args:
        name: The module's name.
        file: Its file on the sender's machine.
        piece: The piece whose unpickling imports it.
        variables: Those that are sent.
        unsent: Those that cannot be.
    """

    name: str
    file: str
    piece: int
    variables: list[Variable]
    unsent: list[tuple[Route, str]]

    def describe(self, route: Route) -> str:
        """Return a variable's full name."""
        steps = (f"[{key!r}]" if kind == "item" else f".{key}" for kind, key in route)
        return self.name + "".join(steps)


# -- The sender ------------------------------------------------------------------------------------


def capture_modules(writer: PieceWriter, kept: Sequence[str] = ()) -> list[ModuleState]:
    """Write the variables of the own modules that ``writer`` has met, and of those they use.

    Those that match a pattern in ``kept``, or are part of what does, are left out.
    """
    modules = writer.modules
    states: list[ModuleState] = []
    scanned = 0
    while len(states) < len(modules.found):
        while scanned < len(modules.found):  # first, since all code tells which names are used
            modules.add_imports(modules.found[scanned])
            scanned += 1
        states.append(_ModuleCapture(writer, modules.found[len(states)], kept).state)
        if len(states) == len(modules.found):
            for package in list(modules.found):
                for key, value in list(get_namespace(package).items()):
                    if key in modules.names and _is_submodule(package, key, value):
                        modules.add(value)
    return states


def _is_within(name: str, pattern: str) -> bool:
    """Return whether a variable is, or is part of, what a pattern with ``*`` names.

    >>> [_is_within("data.cfg['rng']", one) for one in ("data", "*.cfg", "data.c", "*")]
    [True, True, False, True]
    """
    expression = ".*".join(map(re.escape, pattern.split("*")))
    return re.match(rf"{expression}($|[.\[])", name) is not None


def _is_submodule(package: ModuleType, key: str, value: Any) -> bool:
    is_module = issubclass(type(value), ModuleType)
    return is_module and get_namespace(value).get("__name__") == f"{package.__name__}.{key}"


class _ModuleCapture:
    """Writes the variables of one module, and lists them in ``state``."""

    def __init__(self, writer: PieceWriter, module: ModuleType, kept: Sequence[str]) -> None:
        self._writer = writer
        self._kept = kept
        self._module = module
        self._opened: set[int] = set()  # the values that were taken apart
        self._flags: set[Route] = set()
        piece = writer.write_variable(module, math.inf)
        self.state = ModuleState(module.__name__, str(module.__file__), piece, [], [])
        for key, value in list(get_namespace(module).items()):
            if not (_is_special(key, value) or _is_submodule(module, key, value)):
                self._capture((Step("variable", key),), value)
        # If a file stays behind, so must the flag that says that it has been opened.
        guards = {
            (*route[:-1], Step("variable", name))
            for route, _ in self.state.unsent
            for name in find_guards(module, route[-1].key)
        } & self._flags
        self.state.variables[:] = [one for one in self.state.variables if one.route not in guards]

    def _capture(self, route: Route, value: Any) -> None:
        if any(_is_within(self.state.describe(route), pattern) for pattern in self._kept):
            return
        if self._is_defined_at(route, value):
            self._capture_parts(route, value)
            return
        is_used = route[0].key in self._writer.modules.names_in_functions or len(route) > 1
        try:
            piece = self._writer.write_variable(value, math.inf if is_used else MAX_UNUSED_BYTES)
        except Exception as error:  # pickling runs the user's code
            self.state.unsent.append((route, str(error)))
            if not isinstance(error, TooLarge):
                self._capture_parts(route, value)
            return
        self.state.variables.append(Variable(route, piece, self._writer.compute_digest(value)))
        if value is True:
            self._flags.add(route)

    def _is_defined_at(self, route: Route, value: Any) -> bool:
        """Return whether this is a class or a function that importing the module puts there."""
        kind = type(value)
        if route[-1].key == "__wrapped__":
            return kind is FunctionType
        if kind is FunctionType and not self._writer.is_importable(value):
            return False
        if not (
            issubclass(kind, type | FunctionType | staticmethod) or hasattr(kind, "cache_info")
        ):
            return False
        name = f"{getattr(value, '__module__', '')}.{getattr(value, '__qualname__', '')}"
        return name == self.state.describe(route)

    def _capture_parts(self, route: Route, value: object) -> None:
        if len(route) < MAX_DEPTH and id(value) not in self._opened:
            self._opened.add(id(value))
            for step, part in list(self._list_parts(value)):
                self._capture((*route, step), part)

    def _list_parts(self, value: Any) -> Iterator[tuple[Step, object]]:
        kind = type(value)
        modules = self._writer.modules
        attributes = []
        if kind is FunctionType and modules.find_home(value) is self._module:
            attributes += ["__code__", "__defaults__", "__kwdefaults__"]
        if kind in (FunctionType, staticmethod) or hasattr(kind, "cache_info"):
            attributes.append("__wrapped__")
        for name in attributes:
            if getattr(value, name, None) is not None:
                yield Step("attribute", name), getattr(value, name)
        if issubclass(kind, dict | list) and len(value) <= MAX_PARTS:
            items = dict.items(value) if issubclass(kind, dict) else enumerate(value)
            yield from ((Step("item", key), part) for key, part in items if type(key) in (str, int))
        is_class = issubclass(kind, type)
        is_open = is_class or kind in (FunctionType, Namespace, SimpleNamespace)
        if (is_open or not is_from_library(kind)) and not issubclass(kind, EnumType):
            for key, part in vars(value).items() if kind.__dictoffset__ else ():
                is_descriptor = is_class and hasattr(type(part), "__get__")
                if not _is_special(key, part) and (type(part) in METHODS or not is_descriptor):
                    yield Step("variable", key), part


def _is_special(key: object, value: object) -> bool:
    """Return whether Python or a metaclass maintains a variable."""
    if not isinstance(key, str) or key in ("_abc_impl", "__wrapped__"):
        return True
    is_dunder = key.startswith("__") and key.endswith("__") and key != FOLDER_GLOBAL
    is_written = type(value) is FunctionType and not is_installed(value.__code__.co_filename)
    return is_dunder and not is_written


# -- The receiver ----------------------------------------------------------------------------------


class Surroundings(NamedTuple):
    """How the receiver's machine differs from the sender's.

    Args:
        is_remote: Whether it is another one. Functions then keep the code that they have there.
        keeps_devices: Whether the modules choose a device, and this process has other devices.
        home: The sender's home folder.
    """

    is_remote: bool
    keeps_devices: bool
    home: str


class ModuleRestorer:
    """Gives this process's modules the sender's variables.

    Args:
        states: The sender's modules.
        pieces: The pickles to which they refer.
        reader: Reads those.
        writer: Computes the digests of this process's values.
        surroundings: What differs here.

    Attributes:
        replaced: The variables that now have the sender's value.
        generators: Those of them that hold a random generator.
        failures: The variables that differ here and cannot be replaced, each with the reason.
        missing: The modules that cannot be imported, and the variables that have no place here.
    """

    def __init__(
        self,
        states: Sequence[ModuleState],
        pieces: Sequence[Piece],
        reader: PieceReader,
        writer: PieceWriter,
        surroundings: Surroundings,
    ) -> None:
        self.replaced: list[str] = []
        self.generators: list[str] = []
        self.failures: dict[str, str] = {}
        self.missing: dict[str, str] = {}
        self._pieces = pieces
        self._reader = reader
        self._writer = writer
        self._surroundings = surroundings
        self._unimported = list(states)
        self._pending: list[tuple[ModuleState, Variable]] = []
        self._groups = _group_pieces(pieces)
        self._changed = {0}  # groups
        self._needs_main = {0}  # pieces
        for number, piece in enumerate(pieces):
            if piece.needs & self._needs_main:
                self._needs_main.add(number)

    def restore(self, has_main: bool) -> None:
        """Import the modules and replace their variables, as far as that has not been done.

        Args:
            has_main: Whether the main value has been read. Until then, the variables that share
                an object with it wait.
        """
        for state in self._import_modules():
            for variable in state.variables:
                self._compare(state, variable)
        waiting = []
        for state, variable in self._pending:
            is_readable = has_main or variable.piece not in self._needs_main
            if is_readable and self._groups[variable.piece] in self._changed:
                self._replace(state, variable)
            else:
                waiting.append((state, variable))
        self._pending = waiting

    def _import_modules(self) -> list[ModuleState]:
        imported, failed = [], []
        for state in self._unimported:
            try:
                self._reader.read(state.piece)
            except (Exception, SystemExit) as error:  # it may not be needed, or need a variable
                self.missing[state.name] = f"{type(error).__name__}: {error}"
                failed.append(state)
            else:
                self.missing.pop(state.name, None)
                imported.append(state)
        self._unimported = failed
        return imported

    def _look_up(self, state: ModuleState, route: Route) -> Any:
        return reduce(lambda owner, step: step.get(owner), route, self._reader.read(state.piece))

    def _compare(self, state: ModuleState, variable: Variable) -> None:
        route = variable.route
        owner = self._look_up(state, route[:-1])
        if owner is MISSING or owner is None:
            self.missing[state.describe(route[:-1])] = "importing the module does not create it"
        elif not (self._surroundings.is_remote and route[-1].key == "__code__"):
            self._pending.append((state, variable))
            own = route[-1].get(owner)
            is_comparable = own is not MISSING and variable.digest is not None
            if not is_comparable or self._writer.compute_digest(own) != variable.digest:
                self._changed.add(self._groups[variable.piece])

    def _replace(self, state: ModuleState, variable: Variable) -> None:
        owner, step = self._look_up(state, variable.route[:-1]), variable.route[-1]
        name = state.describe(variable.route)
        try:
            own = step.get(owner)
            value = self._localize(state, step.key, self._reader.read(variable.piece), own)
            step.set(owner, value)
        except Exception as error:  # unpickling runs the user's code
            self.failures[name] = f"{type(error).__name__}: {error}"
            return
        if value is not own:
            self.replaced.append(name)
            if self._pieces[variable.piece].has_generator:
                self.generators.append(name)

    def _localize(
        self, state: ModuleState, key: object, sent: Any, own: Any, depth: int = 3
    ) -> Any:
        """Return ``sent``, but with the paths and devices that the import has found here."""
        is_remote, keeps_devices, home = self._surroundings
        file = self._reader.read(state.piece).__file__
        is_elsewhere = is_remote or keeps_devices or file != state.file
        if not is_elsewhere or sent is own or type(sent) is not type(own):
            return sent
        if keeps_devices and is_tensor(sent):
            return sent if sent.requires_grad else sent.to(own.device)
        if keeps_devices and _names_device(key, sent) and _names_device(key, own):
            return own
        if isinstance(sent, str | PurePath) and os.path.isabs(sent) and os.path.isabs(own):
            bases = (state.file, file), (home, os.path.expanduser("~"))
            is_moved = any(os.path.relpath(sent, a) == os.path.relpath(own, b) for a, b in bases)
            return own if is_moved else sent
        if depth and isinstance(sent, dict) and len(sent) <= MAX_PARTS:
            for name in sent.keys() & own.keys():
                part = self._localize(state, name, sent[name], own[name], depth - 1)
                dict.__setitem__(sent, name, part)
        elif type(sent).__dictoffset__ and depth and not isinstance(sent, DEFINITIONS):
            self._localize(state, key, vars(sent), vars(own), depth)
        return sent


def _names_device(key: object, value: object) -> bool:
    """Return whether a variable is like ``DEVICE = "cuda"`` or ``USE_CUDA = True``."""
    if isinstance(value, int):
        return bool(DEVICE_FLAG.search(str(key)))
    return type(value).__name__ in ("str", "device") and bool(DEVICE_NAME.fullmatch(str(value)))


def _group_pieces(pieces: Sequence[Piece]) -> list[int]:
    """Return for each piece the first of those with which it is linked, also through others."""
    firsts = list(range(len(pieces)))

    def find_first(number: int) -> int:
        while firsts[number] != number:
            number = firsts[number]
        return number

    for number, piece in enumerate(pieces):
        linked = {find_first(one) for one in (number, *piece.needs)}
        for one in linked:
            firsts[one] = min(linked)
    return [find_first(number) for number in range(len(pieces))]
