"""Decides when the loops of ``kernels`` replace the array code, and compiles them.

numba takes half a second and 100 MB to import, so only a long row loads it. It compiles a family
of loops in a few seconds, caches the result, and starts no thread. Both paths give the same bits,
so nodes need not agree on one.
"""

import logging
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import numpy as np

from offbeat.core.fast_paths import is_reference_path_forced, use_fast_path
from offbeat.core.jit import compile_loop

__all__: list[str] = []

LOADING_ENTRIES = 2**20  # a row of this length repays the import within a hundred steps
MIN_ENTRIES = 2**12  # from here on, a row uses loops that are loaded already
BLOCK = 128  # entries of a block of signs, or of an all-reduce's row
MAX_BLOCK = 2**14  # of absmax; a longer one would leave the cache

NO_FLOATS = np.empty(0, np.float32)
NO_BYTES = np.empty(0, np.uint8)

Family = Literal["levels", "signs", "rows"]

log = logging.getLogger("offbeat")


class Kernels(NamedTuple):
    """The compiled ``encode_`` and ``decode_`` loops of one family."""

    encode: Callable[..., Any]
    decode: Callable[..., None]


_loaded: dict[Family, Kernels | None] = {}


def load_kernels(family: Family, entries: int, dtype: np.dtype) -> Kernels | None:
    """Return the loops for so many ``entries`` on the host, or None if the array code serves."""
    if entries < MIN_ENTRIES or dtype != np.float32 or is_reference_path_forced():
        return None
    if family not in _loaded and entries >= LOADING_ENTRIES:
        _loaded[family] = _compile_family(family)
    return _loaded.get(family)


def find_kernels(family: Family, first: Any, *others: Any) -> Kernels | None:
    """Return the loops if they suit these vectors, of which the ``first`` decides by its length."""
    if not isinstance(first, np.ndarray) or first.size < MIN_ENTRIES:
        return None
    for vector in (first, *others):
        is_array = type(vector) is np.ndarray and vector.dtype == np.float32
        if not (is_array and vector.flags.c_contiguous and vector.flags.aligned):
            return None
    return load_kernels(family, first.size, first.dtype)


def _compile_family(family: Family) -> Kernels | None:
    try:
        import numba

        from offbeat.algorithms.compression import kernels
    except (ImportError, OSError) as error:  # as when numba is older than NumPy, or LLVM is missing
        if not _loaded:
            log.warning(
                "numba cannot be imported (%s), so compression takes several times as long. The "
                "results are the same. Run pip install --upgrade numba.",
                error,
            )
        return None
    obstacle = "NUMBA_DISABLE_JIT is set" if numba.config.DISABLE_JIT else None
    if not use_fast_path(f"compiled {family}", obstacle):
        return None
    loops = [getattr(kernels, f"{verb}_{family}") for verb in Kernels._fields]
    return Kernels(*(compile_loop(loop, kernels.SIGNATURES[loop]) for loop in loops))
