"""The short trial that decides whether a custom class may compute several rows in one call.

The contracts take rows ``[k, d]`` that must not influence each other. Code such as
``g / np.linalg.norm(g)`` breaks that silently. So before a run, a copy of the custom object
computes the same made-up rows in different forms, and only forms that give the numbers of the
plainest one are used.

``Trial`` runs and compares the forms for every kind of class. A kind only supplies the function
that computes one ``Case``: ``workers/work/batching.py`` for tasks, work and compressors,
``workers/work/optimizers/custom.py`` for inner optimisers, and
``runtime/gossip/node/method_trial.py`` for gossip methods.
"""

import random
import sys
import warnings
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from copy import copy, deepcopy
from enum import Enum, auto
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.core.instances import NOT_COPYABLE

CONTAINERS = (list, dict, set, deque, np.ndarray)
ROWS = 3
MAX_COLUMNS = 2**14
# The magnitudes of the rows in each pass. Extremes reach branches such as "if norm > limit".
SCALES = ((1.0, 0.5, 2.0), (1e-12, 2e-12, 3e-12), (1e6, 3e6, 2e6), (1e-9, 1.0, 1e6))
# A step beyond any warm-up, and a multiple of the usual periods. Counters are moved close to it.
LATE_STEP = 504_000
TOLERANCE = 1e-9  # relative to the size of a row


class Form(Enum):
    """How the rows of a trial are passed to the custom code."""

    SINGLE_ROWS = auto()  # one call per row, on [1, d]
    VECTORS = auto()  # one call per row, on [d]
    COLUMN_BLOCKS = auto()  # one call per row and block of columns
    STACKED = auto()  # one call, on [k, d]


class Case(NamedTuple):
    """One computation of a trial: rows of the magnitudes ``scales``, passed in ``form``."""

    form: Form
    scales: Sequence[float]
    columns: int

    def split_rows(self) -> list[slice]:
        """Return the rows of each call."""
        if self.form is Form.STACKED:
            return [slice(None)]
        return [slice(row, row + 1) for row in range(len(self.scales))]

    def draw(self, rng: np.random.Generator) -> NDArray:
        """Return random rows ``[k, columns]`` of this case's magnitudes."""
        return draw_rows(rng, self.scales, self.columns)


class Outcome(NamedTuple):
    """What a computation has returned, as arrays of rows, or the error that it has raised."""

    outputs: list[NDArray]
    error: Exception | None = None

    @property
    def failed(self) -> bool:
        """Whether it has raised an error."""
        return self.error is not None

    def agrees_with(self, other: "Outcome", tolerance: float = TOLERANCE) -> bool:
        """Return whether both have succeeded, with the same numbers."""
        if self.failed or other.failed:
            return False
        return rows_agree(self.outputs, other.outputs, tolerance)


def attempt(compute: Callable[[], list[NDArray]], *parts: object) -> Outcome:
    """Run ``compute`` in an ``isolated_trial`` of ``parts``, and return its outcome."""
    with isolated_trial(*parts):
        try:
            outputs = map(np.atleast_1d, compute())
            return Outcome([rows if rows.ndim > 1 else rows[:, None] for rows in outputs])
        except Exception as error:  # a finding; if the run meets it too, the run reports it
            return Outcome([], error)


class Trial:
    """Compares the forms in which a custom object could be called.

    Args:
        compute: Returns the outputs ``[k, ...]`` of a fresh copy of the object for a case.
        d: The size of the model.
        parts: Objects whose class attributes the trial must leave as they were.
        reference: The plainest form.
        magnitudes: The scales of the rows in each pass.
        shorten: Whether rows may have fewer columns than a large model, if the object accepts that.
    """

    def __init__(
        self,
        compute: Callable[[Case], list[NDArray]],
        d: int,
        parts: Sequence[object] = (),
        *,
        reference: Form = Form.SINGLE_ROWS,
        magnitudes: Sequence[Sequence[float]] = SCALES,
        shorten: bool = False,
    ) -> None:
        self._compute = compute
        self._parts = parts
        self._reference = reference
        self._magnitudes = magnitudes
        self._columns = min(d, MAX_COLUMNS) if shorten else d
        if self._columns < d and self.run(reference, magnitudes[0]).failed:
            self._columns = d  # it has arrays of the model's size

    def run(self, form: Form, scales: Sequence[float]) -> Outcome:
        """Compute one case."""
        case = Case(form, scales, self._columns)
        return attempt(lambda: self._compute(case), *self._parts)

    def compare(
        self, form: Form, tolerance: float = TOLERANCE, float32_tolerance: float = TOLERANCE
    ) -> bool | None:
        """Return whether ``form`` gives the reference's numbers; None if the latter always fails.

        Magnitudes at which the reference fails are skipped.
        """
        verdict = None
        for scales in self._magnitudes:
            expected = self.run(self._reference, scales)
            if expected.failed:
                continue
            is_float32 = any(rows.itemsize < 8 for rows in expected.outputs)
            allowed = float32_tolerance if is_float32 else tolerance
            if not expected.agrees_with(self.run(form, scales), allowed):
                return False
            verdict = True
        return verdict


@contextmanager
def isolated_trial(*parts: object) -> Iterator[None]:
    """Silence numerical warnings, and leave the global random generators as they were.

    The lists, dictionaries and arrays that the classes of ``parts`` hold are left as they were too.
    """
    with ExitStack() as stack:
        for part in parts:
            for owner, name, value in find_class_containers(part):
                stack.callback(setattr, owner, name, value)
                setattr(owner, name, copy_container(value))
        stack.enter_context(np.errstate(all="ignore"))
        stack.enter_context(warnings.catch_warnings(action="ignore"))
        stack.callback(random.setstate, random.getstate())
        stack.callback(np.random.set_state, np.random.get_state())
        if (torch := sys.modules.get("torch")) is not None:
            stack.callback(torch.set_rng_state, torch.get_rng_state())
        yield


def find_class_containers(part: object) -> list[tuple[type, str, object]]:
    """Return the class, name and value of each mutable class attribute of a custom ``part``."""
    return [
        (owner, name, value)
        for owner in type(part).__mro__
        if owner.__module__.split(".")[0] != "offbeat"
        for name, value in vars(owner).items()
        if isinstance(value, CONTAINERS) and name != "channels" and not name.startswith("__")
    ]


def copy_container(value: object) -> object:
    """Return a deep copy, or a shallow one if it holds something that cannot be copied."""
    try:
        return deepcopy(value)
    except NOT_COPYABLE:
        return copy(value)


def draw_rows(rng: np.random.Generator, scales: Sequence[float], d: int) -> NDArray:
    """Return random rows ``[len(scales), d]`` of these magnitudes, whose columns grow in size."""
    rows = rng.standard_normal((len(scales), d)) * np.linspace(0.5, 2.0, d)
    return rows * np.array(scales)[:, None]


def rows_agree(first: Sequence[NDArray], second: Sequence[NDArray], tolerance: float) -> bool:
    """Return whether two lists of arrays ``[k, ...]`` are equal, relative to each row's size."""
    if len(first) != len(second):
        return False
    for one, other in zip(first, second, strict=True):
        if one.shape != other.shape:
            return False
        for row, other_row in zip(one, other, strict=True):
            size = np.abs(row[np.isfinite(row)]).max(initial=0)
            if not np.allclose(row, other_row, rtol=0, atol=tolerance * size, equal_nan=True):
                return False
    return True


def read_counters(holder: object) -> dict[str, float]:
    """Return the attributes of ``holder`` that are whole numbers."""
    numbers = (int, float, np.integer, np.floating)
    return {
        name: float(value)
        for name, value in vars(holder).items()
        if isinstance(value, numbers) and not isinstance(value, bool) and float(value).is_integer()
    }


def advance_counters(holder: object, before: dict[str, float]) -> None:
    """Move the whole numbers that have grown since ``before`` to just below ``LATE_STEP``."""
    for name, value in read_counters(holder).items():
        if value > before.get(name, value):
            vars(holder)[name] = type(vars(holder)[name])(LATE_STEP - 2)


class Verdicts[T]:
    """What trials have found, by object.

    Nothing is stored on the object itself, whose attributes identify a run.
    """

    def __init__(self) -> None:
        self._found: dict[int, tuple[object, T]] = {}

    def get(self, part: object) -> T | None:
        """Return the verdict on ``part``, or None."""
        entry = self._found.get(id(part))
        return None if entry is None else entry[1]

    def store(self, part: object, verdict: T) -> None:
        """Remember ``verdict`` as long as ``part`` lives."""
        key = id(part)
        found = self._found
        try:
            found[key] = weakref.ref(part, lambda _: found.pop(key, None)), verdict
        except TypeError:  # it has slots; keeping it alive keeps its id from being reused
            found[key] = part, verdict

    def forget(self, part: object) -> None:
        """Drop the verdict on ``part``, whose settings may have changed."""
        self._found.pop(id(part), None)


BATCHES = Verdicts[bool]()
"""Whether a custom task, work or compressor may be given several rows in one call."""
