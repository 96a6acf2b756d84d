"""How many threads the command line gives to NumPy and to torch."""

import os

from threadpoolctl import threadpool_limits

THREAD_VARIABLES = {"OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"}
_defaults: set[str] = set()  # variables that were set here, not by the user


def limit_threads() -> None:
    """Keep this process and its children to one thread, unless the user set a thread variable.

    Small matrix products gain nothing from threads, and idle threads spin.
    """
    if THREAD_VARIABLES & os.environ.keys():
        return
    threadpool_limits(1)
    _defaults.update(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"))
    os.environ.update(dict.fromkeys(_defaults, "1"))


def release_torch_threads() -> None:
    """Let torch use all cores despite ``limit_threads``; call this before torch is imported.

    NumPy's BLAS stays at one thread. Worker processes limit torch themselves.
    """
    if "OMP_NUM_THREADS" in _defaults:
        _defaults.remove("OMP_NUM_THREADS")
        del os.environ["OMP_NUM_THREADS"]
