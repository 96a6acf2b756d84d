"""Imports libraries once for all forks of this process, and records what that has fixed.

A library reads some environment variables while it is imported, and ignores later changes. So a
fork can stand in for a new interpreter only if it wants the same values of those variables.
"""

import gc
import os
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from importlib import import_module

from offbeat.core import system

# Prefixes of the variables that the interpreter, the C library or the linker read at the start.
INTERPRETER_VARIABLES = ("PYTHON", "LD_", "LANG", "LC_", "MALLOC_", "GLIBC_")
# Prefixes of those that torch, NumPy, SciPy or their own dependencies read while they are imported.
LIBRARY_VARIABLES = (
    *("TORCH", "PYTORCH_", "ATEN_", "AOT_", "AOTINDUCTOR_", "INDUCTOR_", "KINETO_"),
    *("OMP_", "GOMP_", "MKL_", "OPENBLAS_", "NPY_", "NUMPY_", "SCIPY_"),
    *("NETWORKX_", "SYMPY_", "TQDM_"),
)
# With this, torch.cuda.is_available() does not initialise the driver, which no fork could then use.
FORK_SAFE_CUDA_CHECK = "PYTORCH_NVML_BASED_CUDA_CHECK"
# Prefixes of the exceptions, which are read only when they are needed.
LAZY_VARIABLES = (
    *("TORCHELASTIC_", "TORCH_NCCL_", "TORCH_HOME", "TORCH_EXTENSIONS_DIR", "TORCH_CUDA_ARCH_LIST"),
    *("TORCHINDUCTOR_CACHE_DIR", "PYTORCH_ENABLE_MPS_FALLBACK", "PYTORCH_MPS_"),
    FORK_SAFE_CUDA_CHECK,  # importing Lightning sets it
    "PYTHONBREAKPOINT",  # Ray sets it in its actors
)


@dataclass
class Preloaded:
    """What ``preload_modules`` has left in this process, or in the one that it was forked from.

    Attributes:
        environment: The variables with which the libraries were imported.
        path: The value of ``sys.path`` at that time.
        added_variables: The variables that the imports have set.
        descriptors: The files that the imports have opened, such as torch's log.
    """

    environment: dict[str, str]
    path: list[str] = field(default_factory=list)
    added_variables: dict[str, str] = field(default_factory=dict)
    descriptors: set[int] = field(default_factory=set)

    def list_changed_variables(
        self, environment: Mapping[str, str], prefixes: tuple[str, ...]
    ) -> list[str]:
        """Return the variables with these prefixes for which ``environment`` comes too late."""
        wanted = {**self.added_variables, **environment}
        return sorted(
            name
            for name in {*wanted, *self.environment}
            if name.startswith(prefixes)
            and not name.startswith(LAZY_VARIABLES)
            and wanted.get(name) != self.environment.get(name)
        )


_preloaded: Preloaded | None = None


def get_preloaded() -> Preloaded | None:
    """Return None unless this process, or one that it was forked from, has preloaded modules."""
    return _preloaded


def preload_modules(names: Iterable[str]) -> None:
    """Import modules. Call this before the process starts a thread, or uses CUDA or ZeroMQ.

    The garbage collector never scans what they have allocated. Otherwise it would write to those
    pages, and each fork would get its own copy of 70 MB. So these objects are not collected at the
    exit either, which is no leak to report.
    """
    global _preloaded
    environment, descriptors = dict(os.environ), system.list_descriptors()
    os.environ.setdefault(FORK_SAFE_CUDA_CHECK, "1")
    gc.disable()
    try:
        for name in names:
            import_module(name)
    finally:
        gc.freeze()
        gc.enable()
        system.mute_leak_reports()
        if FORK_SAFE_CUDA_CHECK not in environment:
            del os.environ[FORK_SAFE_CUDA_CHECK]
    if _preloaded is None:
        _preloaded = Preloaded(environment, list(sys.path))
    added = {name: value for name, value in os.environ.items() if name not in environment}
    _preloaded.environment |= added
    _preloaded.added_variables |= added
    _preloaded.descriptors |= system.list_descriptors() - descriptors
