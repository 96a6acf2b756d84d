"""Pickles that share objects as one pickle would, although each can fail by itself.

A later pickle refers to an object of an earlier one by its index in that pickle's memo.
"""

import hashlib
import io
import logging
import pickle
import sys
from collections.abc import Sequence
from enum import Enum
from functools import cached_property, reduce
from importlib import import_module
from pathlib import PurePath
from types import BuiltinFunctionType, CellType, CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

import numpy as np

from offbeat.core.logs import log
from offbeat.core.mapped_files import MappedFiles
from offbeat.core.own_modules import OwnModules, get_namespace, is_from_library, is_library
from offbeat.core.user_code import CodeFolder
from offbeat.core.user_pickle import is_pickled_by_name, make_pickler_class

MAX_DIGESTED_BYTES = 2**20
DEFINITIONS = ModuleType, FunctionType, type
# Objects whose identity does not matter, or which unpickling finds again.
UNSHARED = (
    *(str, bytes, int, float, complex, type(None), tuple, frozenset, Enum, PurePath, np.dtype),
    *(np.ufunc, BuiltinFunctionType, CodeType, CodeFolder, logging.Logger, *DEFINITIONS),
)
# Each job seeds these, which would not reach a copy, as ``from random import gauss`` would make.
GENERATORS = [
    ("random", "random.__self__"),
    ("numpy.random", "rand.__self__"),
    ("torch", "default_generator"),
]
GENERATOR_CLASSES = [
    ("random", "Random"),
    ("numpy.random", "Generator"),
    ("numpy.random", "RandomState"),
    ("numpy.random", "BitGenerator"),
    ("torch", "Generator"),
]
FUNCTION_STATE = "__qualname__", "__module__", "__defaults__", "__kwdefaults__", "__dict__"


class Piece(NamedTuple):
    """One pickle, and the numbers of the earlier ones to which it refers.

    A variable's piece ``has_generator`` if it holds a random generator that no job seeds.
    """

    data: bytes
    needs: frozenset[int] = frozenset()
    has_generator: bool = False


class TooLarge(pickle.PicklingError):
    """A pickle exceeds its limit."""


class _LimitedFile(io.BytesIO):
    def __init__(self, max_bytes: float) -> None:
        super().__init__()
        self._max_bytes = max_bytes

    def write(self, data: Any) -> int:
        if self.tell() + memoryview(data).nbytes > self._max_bytes:
            raise TooLarge("it is large, and no function names it")
        return super().write(data)


def _make_classes(base: type[pickle.Pickler]) -> tuple[Any, Any]:
    """Return the picklers of the main value and of variables. Ray has a ``base`` of its own."""

    class PiecePickler(base):  # type: ignore[valid-type,misc]
        def reducer_override(self, part: Any) -> Any:
            reduced = self.reduce_first(part) or super().reducer_override(part)
            if issubclass(type(part), DEFINITIONS):
                self.definitions.append((part, is_pickled_by_name(reduced)))
            return reduced

    class VariablePickler(PiecePickler):
        def persistent_id(self, part: object) -> object:
            """Return what stands for ``part`` in the pickle, or None."""
            return self.refer(part)

    return PiecePickler, VariablePickler


class PieceWriter:
    """Pickles a main value, and then any number of variables.

    Args:
        cloudpickle: The cloudpickle module to use.
        files: Finds the memory-mapped values.

    Attributes:
        pieces: The pickles so far. The first is that of the main value.
        modules: The user's own modules that they refer to.
    """

    def __init__(self, cloudpickle: ModuleType, files: MappedFiles) -> None:
        self.pieces: list[Piece] = []
        self._files = files
        self._main_class, self._variable_class = _make_classes(make_pickler_class(cloudpickle))
        self.modules = OwnModules(cloudpickle.cloudpickle.list_registry_pickle_by_value())
        self._generators = {
            id(_look_up(*place)): place for place in GENERATORS if place[0] in sys.modules
        }
        self._generator_classes = tuple(
            _look_up(*place) for place in GENERATOR_CLASSES if place[0] in sys.modules
        )
        self._function_globals: dict[int, object] = {}
        self._cells: dict[int, _CellToken] = {}
        self._copied: set[int] = set()  # the classes and functions that are pickled by value
        self._shared: dict[int, tuple[int, int, object]] = {}  # id -> piece, memo index, object
        self._last_pickler: pickle.Pickler | None = None  # its memo is not yet in ``_shared``

    def _dump(self, value: object, file: io.BytesIO, **hooks: object) -> Any:
        """Pickle with the hooks ``reduce_first`` and, optionally, ``refer``; return the pickler."""
        pickler = (self._variable_class if "refer" in hooks else self._main_class)(file)
        vars(pickler).update(hooks, definitions=[], globals_ref=self._function_globals)
        pickler.dump(value)
        return pickler

    def _append(self, piece: Piece, pickler: Any) -> int:
        for part, is_by_name in pickler.definitions:
            self.modules.add(part)
            if not is_by_name and not isinstance(part, ModuleType):
                self._copied.add(id(part))
        self._last_pickler = pickler
        self.pieces.append(piece)
        return len(self.pieces) - 1

    def write_main(self, value: object) -> None:
        """Pickle the main value, which depends on no other piece."""
        file = io.BytesIO()
        pickler = self._dump(value, file, reduce_first=self._reduce_shared)
        self._append(Piece(file.getvalue()), pickler)

    def write_variable(self, value: object, max_bytes: float) -> int:
        """Pickle a value and return its piece's number. Pickling may raise anything."""
        if self._last_pickler is not None:
            for key, (index, part) in self._last_pickler.memo.copy().items():
                if key in self._copied or not issubclass(type(part), UNSHARED):
                    self._shared[key] = len(self.pieces) - 1, index, part
            self._last_pickler = None
        needs = set()
        has_generator = False

        def refer(part: object) -> object:
            nonlocal has_generator
            if id(part) in self._library_objects:
                return self._library_objects[id(part)][:2]
            if issubclass(type(part), self._generator_classes) and id(part) not in self._generators:
                has_generator = True
            if id(part) in self._shared:
                needs.add(self._shared[id(part)][0])
                return self._shared[id(part)][:2]
            return None

        file = _LimitedFile(max_bytes)
        pickler = self._dump(value, file, refer=refer, reduce_first=self._reduce_variable)
        return self._append(Piece(file.getvalue(), frozenset(needs), has_generator), pickler)

    def finish(self) -> list[Piece]:
        """Return the pieces, and free the last memo, which has a copy of each tensor."""
        self._last_pickler = None
        return self.pieces

    def compute_digest(self, value: object) -> bytes | None:
        """Return a digest that equal values mostly share; None for large ones and tensors."""
        file = _LimitedFile(MAX_DIGESTED_BYTES)
        try:
            self._dump(value, file, refer=self._normalize, reduce_first=self._reduce_variable)
        except Exception as error:  # pickling runs the user's code
            log.debug("a %s is not compared: %s", type(value).__name__, error)
            return None
        return hashlib.blake2b(file.getbuffer(), digest_size=16).digest()

    def _normalize(self, part: Any) -> object:
        """Return a stand-in for an object whose pickle would differ from process to process."""
        kind = type(part)
        if kind is str:
            return sys.intern(part)
        if id(part) in self._library_objects:
            return ["library", self._library_objects[id(part)][1]]
        if kind in (set, frozenset) and all(type(member) is str for member in part):
            return [kind.__name__, *sorted(part)]
        if kind is CodeType:
            return [part.co_code.hex(), [*part.co_consts], [*part.co_names], [*part.co_varnames]]
        if issubclass(kind, ModuleType):
            return ["module", get_namespace(part).get("__name__")]
        if issubclass(kind, type) and "<locals>" not in part.__qualname__:
            return ["class", part.__module__, part.__qualname__]
        if kind.__module__ == "torch.storage":
            raise pickle.PicklingError("a tensor's pickle has its address")
        return None

    @cached_property
    def _library_objects(self) -> dict[int, tuple[str, str, object]]:
        """The global variables of libraries, such as ``os.environ``. Each process has its own."""
        found: dict[int, tuple[str, str, object]] = {}
        is_shared: dict[int, bool] = {}  # by type
        for name, module in list(sys.modules.items()):
            if name != "builtins" and issubclass(type(module), ModuleType) and is_library(module):
                for key, value in list(get_namespace(module).items()):
                    kind = type(value)
                    if id(kind) not in is_shared:
                        is_shared[id(kind)] = not issubclass(kind, UNSHARED) and is_from_library(
                            kind
                        )
                    if is_shared[id(kind)]:
                        found.setdefault(id(value), (name, key, value))
        return found

    def _reduce_shared(self, part: object) -> tuple[Any, ...] | None:
        if id(part) in self._generators:
            return _look_up, self._generators[id(part)]
        return self._files.reduce(part)

    def _reduce_variable(self, part: Any) -> tuple[Any, ...] | None:
        kind = type(part)
        if hasattr(kind, "fileno") and kind not in (io.BytesIO, io.StringIO):
            raise pickle.PicklingError("it has an open file")
        if kind is FunctionType and not self.is_importable(part):
            return self._reduce_function(part)
        if hasattr(kind, "__getattr__") and _has_plain_state(kind):
            # Unpickling would ask the still empty object for __setstate__, which the usual
            # configuration class answers with a KeyError or an endless recursion.
            reduced = part.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
            if type(reduced[2]) is dict:
                return *reduced, _set_attributes
        return self._reduce_shared(part)

    def is_importable(self, function: FunctionType) -> bool:
        """Return whether a function is left to cloudpickle, which names it if it can."""
        home = self.modules.find_home(function)
        if home is not None and is_library(home):
            return True
        if "__wrapped__" in vars(function):  # it has taken the name of another function
            return False
        found: object = home
        for name in function.__qualname__.split("."):
            found = getattr(found, name, None)
        return home is None or found is function

    def _reduce_function(self, function: FunctionType) -> tuple[Any, ...]:
        """Pickle a function by value. One of an own module keeps using that module's variables."""
        home = self.modules.find_home(function)
        if home is None:
            pickler = self._main_class(io.BytesIO())
            pickler.globals_ref = self._function_globals
            return tuple(pickler._dynamic_function_reduce(function))
        state = {name: getattr(function, name) for name in FUNCTION_STATE}
        contents = [cell.cell_contents for cell in function.__closure__ or ()]
        cells = tuple(map(self._get_cell_token, function.__closure__ or ()))
        arguments = function.__code__, home, function.__name__, cells
        return _make_function, arguments, (state, contents), None, None, _fill_function

    def _get_cell_token(self, cell: CellType) -> object:
        """Return what unpickles as an empty cell, and as the same one for all closures over it."""
        return self._cells.setdefault(id(cell), _CellToken(cell))


class _CellToken:
    def __init__(self, cell: CellType) -> None:
        self._cell = cell  # so that its id stays in use

    def __reduce__(self) -> tuple[Any, ...]:
        return _make_cell, ()


class PieceReader:
    """Unpickles the pieces of a ``PieceWriter`` on demand, each once.

    Args:
        pieces: The pickles.
        unpickler_class: Reads each of them.
    """

    def __init__(self, pieces: Sequence[Piece], unpickler_class: type[pickle.Unpickler]) -> None:
        self._pieces = pieces
        self._needed = {number for piece in pieces for number in piece.needs}
        self._values: dict[int, Any] = {}
        self._memos: dict[int, dict[int, object]] = {}

        class PieceUnpickler(unpickler_class):  # type: ignore[valid-type,misc]
            def persistent_load(self, reference: tuple[Any, Any]) -> object:
                """Return an object of a library or of an earlier piece."""
                owner, key = reference
                if not isinstance(owner, str):
                    return self.memos[owner][key]
                if (found := _look_up(owner, key)) is None:
                    raise pickle.UnpicklingError(f"it is {owner}.{key}, which is not set here")
                return found

        self._unpickler_class = PieceUnpickler

    def read(self, number: int) -> Any:
        """Return the value of a piece."""
        if number not in self._values:
            for earlier in sorted(self._pieces[number].needs):
                self.read(earlier)
            unpickler = self._unpickler_class(io.BytesIO(self._pieces[number].data))
            unpickler.memos = self._memos
            self._values[number] = unpickler.load()
            if number in self._needed:
                self._memos[number] = unpickler.memo.copy()
        return self._values[number]


def _look_up(module: str, path: str) -> Any:
    return reduce(getattr, path.split("."), import_module(module))


def _has_plain_state(kind: type) -> bool:
    """Return whether instances are pickled as their attributes, in the default way."""
    methods = "__reduce__", "__reduce_ex__", "__setstate__"
    is_plain = all(getattr(kind, name, None) is getattr(object, name, None) for name in methods)
    return is_plain and not issubclass(kind, DEFINITIONS)


def _set_attributes(instance: object, attributes: dict[str, object]) -> None:
    vars(instance).update(attributes)


def _make_cell() -> CellType:
    return CellType()


def _make_function(
    code: CodeType, home: ModuleType, name: str, cells: tuple[CellType, ...]
) -> FunctionType:
    return FunctionType(code, vars(home), name, None, cells)


def _fill_function(function: FunctionType, state: tuple[dict[str, object], list[object]]) -> None:
    attributes, contents = state
    for name, value in attributes.items():
        setattr(function, name, value)
    for cell, value in zip(function.__closure__ or (), contents, strict=True):
        cell.cell_contents = value
