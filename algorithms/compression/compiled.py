"""Decides when the loops of ``kernels`` replace the array code, and compiles them.

numba takes half a second and 100 MB to import, so only a long row loads it. It compiles a loop
in a second or two, caches the result, and starts no thread. Both paths give the same bits, so nodes
need not agree on one.
"""

import logging
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import numpy as np

from offbeat.core.fast_paths import is_reference_path_forced, use_fast_path
from offbeat.core.fused import is_fusing_forced
from offbeat.core.jit import compile_loop, import_numba

LOADING_ENTRIES = 2**20  # a row of this length repays the import within a hundred steps
ROTATED_LOADING_ENTRIES = 2**17  # the array code of a rotation is much slower than the others
MIN_ENTRIES = 2**12  # from here on, a row uses loops that are loaded already
BLOCK = 128  # entries of a block of signs, or of an all-reduce's row
MAX_BLOCK = 2**14  # of absmax; a longer one would leave the cache

NO_FLOATS = np.empty(0, np.float32)
NO_BYTES = np.empty(0, np.uint8)

Family = Literal["levels", "signs", "rotated", "rows", "rotated_rows"]
Loop = Callable[..., Any]

log = logging.getLogger("offbeat")


class Kernels(NamedTuple):
    """The compiled ``encode_`` and ``decode_`` loops of one family."""

    encode: Loop
    decode: Loop


_loaded: dict[str, Loop | None] = {}  # by name


def load_loop(
    name: str, entries: int, dtype: np.dtype, loading_entries: int = LOADING_ENTRIES
) -> Loop | None:
    """Return a loop for so many ``entries`` on the host, or None if the array code serves."""
    if entries < MIN_ENTRIES or dtype != np.float32 or is_reference_path_forced():
        return None
    if is_fusing_forced():
        return None
    if name not in _loaded and entries >= loading_entries:
        _loaded[name] = _compile_by_name(name)
    return _loaded.get(name)


def load_kernels(family: Family, entries: int, dtype: np.dtype) -> Kernels | None:
    """Like ``load_loop``, for both loops of a ``family``."""
    loading_entries = ROTATED_LOADING_ENTRIES if "rotated" in family else LOADING_ENTRIES
    encode = load_loop(f"encode_{family}", entries, dtype, loading_entries)
    decode = encode and load_loop(f"decode_{family}", entries, dtype, loading_entries)
    return Kernels(encode, decode) if encode and decode else None


def is_plain(vector: Any, dtype: type = np.float32) -> bool:
    """Return whether ``vector`` is an array of ``dtype`` whose layout suits the loops."""
    is_array = type(vector) is np.ndarray and vector.dtype == dtype
    return is_array and vector.flags.c_contiguous and vector.flags.aligned


def find_kernels(family: Family, first: Any, *others: Any) -> Kernels | None:
    """Return the loops if they suit these vectors, of which the ``first`` decides by its length."""
    if not isinstance(first, np.ndarray) or first.size < MIN_ENTRIES:
        return None
    is_possible = all(map(is_plain, (first, *others)))
    return load_kernels(family, first.size, first.dtype) if is_possible else None


def find_decoder(family: Family, out: Any, scales: Any, weight: float | None) -> Loop | None:
    """Return the loop that writes a message with these ``scales`` to ``out``, or adds to it.

    A sum of float64 has one only if the ``weight`` is a NumPy float64; see ``add_values``.
    """
    is_wide = type(weight) is np.float64
    if not (is_plain(out, np.float64 if is_wide else np.float32) and is_plain(scales)):
        return None
    return load_loop(f"decode_{family}", out.size, scales.dtype)


def _compile_by_name(name: str) -> Loop | None:
    try:
        numba = import_numba()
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
    if not use_fast_path(f"compiled {name}", obstacle):
        return None
    loop = getattr(kernels, name)
    try:
        return compile_loop(loop, kernels.SIGNATURES[loop], **kernels.OPTIONS.get(loop, {}))
    except Exception as error:  # LLVM's errors have no common class
        log.warning(
            "numba %s cannot compile %s (%s), so slower code gives the same results.",
            numba.__version__,
            name,
            error,
        )
        return None
