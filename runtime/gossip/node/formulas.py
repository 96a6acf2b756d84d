"""Element-wise arithmetic on long vectors, recorded first and then computed in one pass.

NumPy and torch read and write all of a vector for every ``+`` and ``*``, and allocate another. A
``Formula`` only notes them. ``compute_together`` then makes the same calls on one slice after
another, with intermediate results in a few short buffers. On the host a compiled loop makes them
if it can, and on a GPU a fused kernel. The numbers are bitwise the same.

>>> x = np.arange(3.0)
>>> compute(2 * Formula(x) + x)
array([0., 3., 6.])
"""

import operator
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import numpy as np
from numpy.lib.mixins import NDArrayOperatorsMixin

from offbeat.algorithms.compression.arrays import allocate_like, as_type, cast
from offbeat.algorithms.compression.compiled import Loop, is_plain, load_loop
from offbeat.core.array_types import Array
from offbeat.core.fused import ALIGNMENT, may_fuse, run_stage
from offbeat.core.tensors import (
    choose_device_piece,
    concatenate,
    dtype_of,
    get_namespace,
    is_tensor,
)

SLICE_SIZE = 2**17  # entries; smaller slices fit a faster cache, but lose more time in Python
DEVICE_SLICE_SIZE = 2**21  # at least; a GPU is done with fewer before the next call reaches it
MAX_DEVICE_SLICES = 32
PROGRAM_PIECE = 2**7  # entries that the compiled loop computes at a time
MAX_PROGRAM_VECTORS = 24
PROGRAM_LOADING_ENTRIES = 2**22  # shorter vectors need less memory than numba itself

COPY = np.positive  # also converts to the type of its result
# In the order of their numbers in the compiled loop. The next number is a copy of float64.
PROGRAM_FUNCTIONS = np.add, np.subtract, np.multiply, np.divide, COPY
FUSED_OPERATORS = {np.add: "add", np.subtract: "sub", np.multiply: "mul", COPY: "copy"}


@dataclass(frozen=True)
class Program:
    """Formulas without their vectors and numbers. Each line's result follows those in one list.

    Attributes:
        lines: An operator, the places of its operands in that list, and the type of its result.
        results: The places of the vectors that are wanted.
    """

    lines: tuple[tuple[str, tuple[int, ...], str], ...]
    results: tuple[int, ...]


def run_program(program: Program, inputs: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return the results of a ``program`` for these vectors and numbers. It is a fused stage."""
    values = list(inputs)
    for name, places, dtype in program.lines:
        operands = [values[place] for place in places]
        if name == "copy":
            values.append(cast(operands[0], dtype))
        else:
            values.append(as_type(getattr(operator, name)(*operands), dtype))
    return tuple(values[place] for place in program.results)


class Pieces:
    """A vector whose entries are those of several flat arrays, or tensors, of one type."""

    def __init__(self, pieces: Sequence[Array]) -> None:
        self.pieces = pieces
        self.starts = list(accumulate(map(len, pieces), initial=0))

    def __len__(self) -> int:
        return self.starts[-1]

    def __getitem__(self, part: slice) -> Array:
        """Return some entries, as a view if they are in one piece."""
        first = bisect_right(self.starts, part.start) - 1
        views = [
            self.pieces[index][max(part.start - start, 0) : part.stop - start]
            for index in range(first, bisect_left(self.starts, part.stop))
            for start in [self.starts[index]]
        ]
        return views[0] if len(views) == 1 else concatenate(views)


class Operation(NamedTuple):
    """A NumPy function of formulas and numbers. Its result is ``size`` entries ``like`` these."""

    function: np.ufunc
    operands: tuple[Any, ...]
    like: Array
    size: int

    @property
    def dtype(self) -> np.dtype:
        """The type of the result."""
        return dtype_of(self.like)


class Formula(NDArrayOperatorsMixin):
    """Stands for a vector. Operators return new formulas, and ``+=`` changes no other name.

    Args:
        source: The vector, or the operation that yields it until it has been computed.
    """

    source: Any

    def __init__(self, source: Array | Pieces | Operation) -> None:
        self.source = source

    @property
    def size(self) -> int:
        """The length of the vector."""
        return self.source.size if isinstance(self.source, Operation) else len(self.source)

    def make_empty(self) -> Array:
        """Return a vector without entries, of this one's type and on its device."""
        if isinstance(self.source, Operation):
            return self.source.like
        vector = self.source.pieces[0] if isinstance(self.source, Pieces) else self.source
        return allocate_like(vector, [0], dtype_of(vector))

    def convert(self, dtype: np.dtype) -> "Formula":
        """Return a formula for a copy of this vector in ``dtype``."""
        like = allocate_like(self.make_empty(), [0], dtype)
        return Formula(Operation(COPY, (self,), like, self.size))

    def __array_ufunc__(self, function: np.ufunc, method: str, *inputs: Any, **options: Any) -> Any:
        (out,) = options.pop("out", [None])
        is_elementwise = method == "__call__" and function.signature is None
        if not is_elementwise or options or not isinstance(out, Formula | None):
            return NotImplemented
        size = self.size
        operands = tuple(Formula(x) if _is_vector(x, size) else x for x in inputs)
        if out is None:
            empty = (x.make_empty() if isinstance(x, Formula) else x for x in operands)
            like = getattr(get_namespace(self.make_empty()), function.__name__)(*empty)
        else:
            like = out.make_empty()
        return Formula(Operation(function, operands, like, size))

    def __hash__(self) -> int:
        return id(self)

    def __array__(self, dtype: object = None, copy: object = None) -> Array:
        raise TypeError("a formula allows only element-wise functions. Compute it first.")

    def __bool__(self) -> bool:
        raise TypeError("a formula has no truth value. Compute it first.")


Targets = Mapping[Formula, Array | None]
"""Formulas, each with the vector that it overwrites or None for a new one."""


class Scratch:
    """Holds whichever slice of an intermediate result is being computed."""

    def __init__(self, like: Array) -> None:
        self.like = like
        self._memory = like

    def __getitem__(self, part: slice) -> Array:
        length = part.stop - part.start
        if len(self._memory) < length:
            self._memory = allocate_like(self.like, [length], dtype_of(self.like))
        return self._memory[:length]


class Constant:
    """An operand that is the same for every slice."""

    def __init__(self, value: Any) -> None:
        self.value = value

    def __getitem__(self, part: slice) -> object:
        return self.value


Place = Any  # a vector, ``Pieces``, a ``Scratch`` or a ``Constant``
Call = tuple[np.ufunc, list[Place], Place]  # a function, its operands and its output


def _is_vector(x: object, size: int) -> bool:
    return (isinstance(x, np.ndarray) or is_tensor(x)) and tuple(x.shape) == (size,)


def is_sliced(x: object) -> bool:
    """Return whether ``x`` is a vector that is long enough to gain from formulas."""
    if isinstance(x, np.ndarray):
        return x.ndim == 1 and len(x) > SLICE_SIZE
    return is_tensor(x) and x.ndim == 1 and len(x) > DEVICE_SLICE_SIZE


def defer(x: Any) -> Any:
    """Return a formula for a long vector, and anything else as it is."""
    return Formula(x) if is_sliced(x) else x


def join_pieces(pieces: Sequence[Array]) -> Formula:
    """Return a formula for the concatenation of flat ``pieces``, which must not change before."""
    return Formula(Pieces(pieces)).convert(dtype_of(pieces[0]))


def compute(x: Any, target: Array | None = None) -> Any:
    """Return the vector of a formula, in ``target`` if it is new. Return anything else as it is."""
    if not isinstance(x, Formula):
        return x
    compute_together({x: target})
    return x.source


def list_vectors(formula: Formula) -> list[Array]:
    """Return the vectors and the pieces that ``formula`` reads."""
    operands = [x for operation in _sort_operations([formula]).values() for x in operation.operands]
    vectors: list[Array] = []
    for x in (formula, *operands):
        if isinstance(x, Formula) and not isinstance(x.source, Operation):
            vectors += x.source.pieces if isinstance(x.source, Pieces) else [x.source]
    return vectors


def load_program_loop(size: int, dtype: np.dtype) -> Loop | None:
    """Return the compiled loop for formulas of ``size`` entries on the host, if they have one."""
    return load_loop("run_program", size, dtype, PROGRAM_LOADING_ENTRIES)


def compute_together(targets: Targets) -> None:
    """Compute formulas of one length in one pass. They may read the vectors that they overwrite."""
    operations = _sort_operations(targets)
    if not operations:
        return
    results = {
        formula: allocate_like(one.like, [one.size], one.dtype) if target is None else target
        for formula, target in targets.items()
        if (one := operations.get(formula)) is not None
    }
    first = next(iter(results.values()))
    is_fusable = all(one.function in FUSED_OPERATORS for one in operations.values())
    if is_fusable and may_fuse(first, len(first)):
        _run_fused(operations, results)
    else:
        loop = None if is_tensor(first) else load_program_loop(len(first), first.dtype)
        calls = _plan_calls(operations, results, may_overlap=loop is None)
        if loop is None or not _run_compiled(loop, calls, len(first)):
            _run_in_slices(calls, first)
    for formula, vector in results.items():
        formula.source = vector


def _run_fused(operations: Mapping[Formula, Operation], results: Mapping[Formula, Array]) -> None:
    """Compute the ``results`` by one ``Program``, which is compiled once for all of its kind."""
    operands = [x for operation in operations.values() for x in operation.operands]
    given = {id(x.source): x.source for x in operands if _is_given(x, operations)}
    numbers = [float(x) for x in operands if not isinstance(x, Formula)]
    places: dict[object, int] = {key: place for place, key in enumerate(given)}
    places |= {one: place for place, one in enumerate(operations, len(given) + len(numbers))}
    number_places = iter(range(len(given), len(given) + len(numbers)))

    def locate(x: Any) -> int:
        if not isinstance(x, Formula):
            return next(number_places)
        return places[x if x in operations else id(x.source)]

    lines = tuple(
        (FUSED_OPERATORS[one.function], tuple(map(locate, one.operands)), one.dtype.name)
        for one in operations.values()
    )
    program = Program(lines, tuple(places[formula] for formula in results))
    size = len(next(iter(results.values())))
    step = -(-choose_device_piece(size, DEVICE_SLICE_SIZE) // ALIGNMENT) * ALIGNMENT
    for start in range(0, size, step):
        part = slice(start, min(start + step, size))
        vectors = given | {id(vector): vector for vector in results.values()}
        columns = {key: vector[part][:, None] for key, vector in vectors.items()}
        arguments = program, (*(columns[key] for key in given), *numbers)
        run_stage(run_program, arguments, [columns[id(vector)] for vector in results.values()])


def _is_given(x: object, operations: Mapping[Formula, Operation]) -> bool:
    return isinstance(x, Formula) and x not in operations


def _run_in_slices(calls: Sequence[Call], like: Array) -> None:
    size, lib = len(like), get_namespace(like)
    step = max(DEVICE_SLICE_SIZE, -(-size // MAX_DEVICE_SLICES)) if is_tensor(like) else SLICE_SIZE
    functions: list[Callable[..., object]] = [
        _copy if function is COPY else getattr(lib, function.__name__) for function, _, _ in calls
    ]
    for start in range(0, size, step):
        part = slice(start, min(start + step, size))
        for function, (_, operands, out) in zip(functions, calls, strict=True):
            function(*[operand[part] for operand in operands], out=out[part])


def _suits_program(place: Place) -> bool:
    if isinstance(place, Constant):
        return type(place.value) in (int, float, np.float32)
    if isinstance(place, Scratch):
        return bool(place.like.dtype == np.float32)
    vectors: Sequence[Any] = place.pieces if isinstance(place, Pieces) else [place]
    return all(is_plain(vector) and vector.flags.writeable for vector in vectors)


def _run_compiled(loop: Loop, calls: Sequence[Call], size: int) -> bool:
    """Make the ``calls`` in the compiled ``loop``, or return False if it lacks one of them."""
    wide: list[Array] = []
    lines: list[tuple[int, list[Place]]] = []
    for function, operands, out in calls:
        if function is COPY and is_plain(operands[0], np.float64):
            wide.append(operands[0])
            lines.append((len(PROGRAM_FUNCTIONS), [out] * 3))
        elif function in PROGRAM_FUNCTIONS:
            lines.append((PROGRAM_FUNCTIONS.index(function), [operands[0], operands[-1], out]))
        else:
            return False
    places = {id(place): place for _, used in lines for place in used}.values()
    if len(wide) > 1 or len(places) >= MAX_PROGRAM_VECTORS or not all(map(_suits_program, places)):
        return False
    long = [place for place in places if not isinstance(place, Scratch | Constant)]
    short = [place for place in places if isinstance(place, Scratch | Constant)]
    buffers = np.empty((MAX_PROGRAM_VECTORS - len(long), PROGRAM_PIECE), np.float32)
    for buffer, place in zip(buffers, short, strict=False):
        buffer[:] = place.value if isinstance(place, Constant) else 0
    indices = {id(place): index for index, place in enumerate(long + short)}
    program = np.array([[code, *(indices[id(place)] for place in used)] for code, used in lines])
    bounds = {0, size}.union(*(place.starts for place in long if isinstance(place, Pieces)))
    for start, stop in pairwise(sorted(bounds)):
        part = slice(start, stop)
        vectors = (*(place[part] for place in long), *buffers)
        loop(program, vectors, len(long), wide[0][part] if wide else np.empty(0), stop - start)
    return True


def _sort_operations(formulas: Iterable[Formula]) -> dict[Formula, Operation]:
    """Return the operations that ``formulas`` need, each after those of its operands."""
    operations: dict[Formula, Operation] = {}
    stack = [(formula, False) for formula in formulas][::-1]
    while stack:
        formula, has_operands = stack.pop()
        if formula in operations or not isinstance(formula.source, Operation):
            continue
        if has_operands:
            operations[formula] = formula.source
        else:
            stack.append((formula, True))
            stack += [(x, False) for x in formula.source.operands[::-1] if isinstance(x, Formula)]
    return operations


def _plan_calls(
    operations: Mapping[Formula, Operation], results: Mapping[Formula, Array], may_overlap: bool
) -> list[Call]:
    """Return the calls that compute one slice of the ``results``.

    Only if they ``may_overlap`` does a call write to its own operand. That would keep the compiled
    loop from using vector instructions.
    """
    free_from = {  # the first step that may overwrite it
        id(x.source): step + (not may_overlap)
        for step, operation in enumerate(operations.values())
        for x in operation.operands
        if isinstance(x, Formula)
    }
    places: dict[Formula, Place] = {}
    busy_until: dict[Scratch, int] = {}
    calls: list[Call] = []
    copies: list[Call] = []

    def locate(x: object) -> Place:
        if not isinstance(x, Formula):
            return Constant(x)
        return places[x] if isinstance(x.source, Operation) else x.source

    def reserve_scratch(like: Array, step: int, until: int) -> Scratch:
        idle = (scratch for scratch, end in busy_until.items() if end <= step)
        free = [scratch for scratch in idle if scratch.like.dtype == like.dtype]
        scratch = max(free, key=busy_until.__getitem__) if free else Scratch(like)
        busy_until[scratch] = until
        return scratch

    for step, (formula, operation) in enumerate(operations.items()):
        result = results.get(formula)
        if result is None:
            places[formula] = reserve_scratch(operation.like, step, free_from[id(operation)])
        elif free_from.get(id(result), step) > step:  # its old values are still needed
            places[formula] = reserve_scratch(operation.like, step, len(operations))
            copies.append((COPY, [places[formula]], result))
        else:
            places[formula] = result
        calls.append((operation.function, list(map(locate, operation.operands)), places[formula]))
    return calls + copies


def _copy(source: Array, out: Any) -> None:
    out[:] = source
