"""Element-wise arithmetic on long host vectors, recorded first and then computed in one pass.

NumPy reads and writes all of a vector for every ``+`` and ``*``. A ``Formula`` only notes them.
``compute_together`` then makes the same NumPy calls on one slice after another, with intermediate
results in a few buffers that stay in the CPU cache. The numbers are bitwise the same.

>>> x = np.arange(3.0)
>>> compute(2 * Formula(x) + x)
array([0., 3., 6.])
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.lib.mixins import NDArrayOperatorsMixin
from numpy.typing import NDArray

SLICE_SIZE = 2**17  # entries; smaller slices fit a faster cache, but lose more time in Python
CACHE_LINE_BYTES = 64


class Operation(NamedTuple):
    """A NumPy function of formulas and numbers, with the type and length of its result."""

    function: np.ufunc
    operands: tuple[Any, ...]
    dtype: np.dtype
    size: int


class Formula(NDArrayOperatorsMixin):
    """Stands for a vector. Operators return new formulas, and ``+=`` changes no other name.

    Args:
        source: The vector, or the operation that yields it until it has been computed.
    """

    def __init__(self, source: NDArray | Operation) -> None:
        self.source = source

    def __array_ufunc__(self, function: np.ufunc, method: str, *inputs: Any, **options: Any) -> Any:
        (out,) = options.pop("out", [None])
        is_elementwise = method == "__call__" and function.signature is None
        if not is_elementwise or options or not isinstance(out, Formula | None):
            return NotImplemented
        size = self.source.size
        operands = tuple(Formula(x) if _is_vector(x, size) else x for x in inputs)
        empty = (np.empty(0, x.source.dtype) if isinstance(x, Formula) else x for x in operands)
        dtype = function(*empty).dtype if out is None else out.source.dtype
        return Formula(Operation(function, operands, dtype, size))

    def __hash__(self) -> int:
        return id(self)

    def __array__(self, dtype: object = None, copy: object = None) -> NDArray:
        raise TypeError("a formula allows only element-wise functions. Compute it first.")

    def __bool__(self) -> bool:
        raise TypeError("a formula has no truth value. Compute it first.")


Targets = Mapping[Formula, NDArray | None]
"""Formulas, each with the vector that it overwrites or None for a new one."""


class Scratch:
    """Holds whichever slice of an intermediate result is being computed."""

    def __init__(self, dtype: np.dtype) -> None:
        self.dtype = dtype
        memory = np.empty(SLICE_SIZE + CACHE_LINE_BYTES, dtype)
        self._aligned = memory[-memory.ctypes.data % CACHE_LINE_BYTES // dtype.itemsize :]

    def __getitem__(self, part: slice) -> NDArray:
        return self._aligned[: part.stop - part.start]


class Constant:
    """An operand that is the same for every slice."""

    def __init__(self, value: object) -> None:
        self._value = value

    def __getitem__(self, part: slice) -> object:
        return self._value


Place = NDArray | Scratch | Constant
Call = tuple[Callable[..., object], list[Place], Place]  # a function, its operands and its output


def _is_vector(x: object, size: int) -> bool:
    return isinstance(x, np.ndarray) and x.shape == (size,)


def is_sliced(x: object) -> bool:
    """Return whether ``x`` is a host vector that is long enough to gain from formulas."""
    return isinstance(x, np.ndarray) and x.ndim == 1 and len(x) > SLICE_SIZE


def defer(x: Any) -> Any:
    """Return a formula for a long host vector, and anything else as it is."""
    return Formula(x) if is_sliced(x) else x


def compute(x: Any) -> Any:
    """Return the vector of a formula, and anything else as it is."""
    if not isinstance(x, Formula):
        return x
    compute_together({x: None})
    return x.source


def compute_together(targets: Targets) -> None:
    """Compute formulas of one length in one pass. They may read the vectors that they overwrite."""
    operations = _sort_operations(targets)
    if not operations:
        return
    results = {
        formula: np.empty(formula.source.size, formula.source.dtype) if target is None else target
        for formula, target in targets.items()
        if formula in operations
    }
    size = next(iter(results.values())).size
    calls = _plan_calls(operations, results)
    for start in range(0, size, SLICE_SIZE):
        part = slice(start, min(start + SLICE_SIZE, size))
        for function, operands, out in calls:
            function(*[operand[part] for operand in operands], out=out[part])
    for formula, vector in results.items():
        formula.source = vector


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
    operations: Mapping[Formula, Operation], results: Mapping[Formula, NDArray]
) -> list[Call]:
    """Return the calls that compute one slice of the ``results``."""
    last_read = {
        id(x.source): step
        for step, operation in enumerate(operations.values())
        for x in operation.operands
        if isinstance(x, Formula)
    }
    places: dict[Formula, NDArray | Scratch] = {}
    busy_until: dict[Scratch, int] = {}  # the last step that reads it
    calls: list[Call] = []
    copies: list[Call] = []

    def locate(x: object) -> Place:
        if not isinstance(x, Formula):
            return Constant(x)
        return places[x] if isinstance(x.source, Operation) else x.source

    def reserve_scratch(dtype: np.dtype, step: int, until: int) -> Scratch:
        free = [one for one, end in busy_until.items() if end <= step and one.dtype == dtype]
        scratch = max(free, key=busy_until.__getitem__) if free else Scratch(dtype)
        busy_until[scratch] = until
        return scratch

    for step, (formula, operation) in enumerate(operations.items()):
        result = results.get(formula)
        if result is None:
            places[formula] = reserve_scratch(operation.dtype, step, last_read[id(operation)])
        elif last_read.get(id(result), step) > step:  # its old values are still needed
            places[formula] = reserve_scratch(operation.dtype, step, len(operations))
            copies.append((_copy, [places[formula]], result))
        else:
            places[formula] = result
        calls.append((operation.function, list(map(locate, operation.operands)), places[formula]))
    return calls + copies


def _copy(source: NDArray, out: NDArray) -> None:
    out[:] = source
