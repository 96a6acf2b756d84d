"""Compiles a loop with numba, which caches it beside its source or in the user's cache folder."""

import builtins
import logging
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

from offbeat.core import system

LOCK_TIMEOUT_S = 120
POLL_S = 0.05

log = logging.getLogger("offbeat.fast_paths")


def import_numba() -> ModuleType:
    """Import numba, which otherwise fails if a script has replaced ``print`` to silence a rank."""
    own = builtins.print

    def print_as_script(*values: Any, **options: Any) -> None:
        own(*values, **options)

    print_as_script.__module__, print_as_script.__name__ = "builtins", "print"
    builtins.print = print_as_script
    try:
        return import_module("numba")
    finally:
        builtins.print = own


def compile_loop(
    loop: Callable[..., Any], signatures: list[tuple[Any, ...]], **options: object
) -> Callable[..., Any]:
    """Return ``loop`` as machine code for each list of argument types. It releases the GIL."""
    import numba

    options |= {"nogil": True, "error_model": "numpy"}
    if not numba.config.BOUNDSCHECK:  # the cache does not record whether a loop has those checks
        try:
            cached: Any = numba.njit(loop, cache=True, **options)
            with _wait_for_lock(Path(cached.stats.cache_path, "numba.lock")):
                for signature in signatures:
                    cached.compile(signature)
            cached.disable_compile()
            return cached
        except Exception as error:  # no folder is writable, the disk is full or a file is damaged
            log.info("%s is compiled without numba's cache: %r", loop.__name__, error)
    return numba.njit(signatures, **options)(loop)


def _wait_for_lock(path: Path) -> AbstractContextManager[object]:
    """Let one process or thread compile while the others wait. Two could mix up numba's index."""
    deadline_s = time.monotonic() + LOCK_TIMEOUT_S
    while True:
        try:
            return system.lock_file(path)
        except BlockingIOError:
            if time.monotonic() > deadline_s:
                raise
            time.sleep(POLL_S)
