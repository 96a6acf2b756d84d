"""Tools for the short trials that compare a custom class on stacked rows and on single rows."""

import random
import sys
import warnings
import weakref
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from copy import copy, deepcopy
from typing import Generic, TypeVar

import numpy as np
from numpy.typing import NDArray

from offbeat.core.instances import NOT_COPYABLE

T = TypeVar("T")

CONTAINERS = (list, dict, set, deque, np.ndarray)
ROWS = 3
MAX_COLUMNS = 2**14
# The magnitudes of the rows in each pass. Extremes reach branches such as "if norm > limit".
SCALES = ((1.0, 0.5, 2.0), (1e-12, 2e-12, 3e-12), (1e6, 3e6, 2e6), (1e-9, 1.0, 1e6))
# A step beyond any warm-up, and a multiple of the usual periods. Counters are moved close to it.
LATE_STEP = 504_000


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


class Verdicts(Generic[T]):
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
