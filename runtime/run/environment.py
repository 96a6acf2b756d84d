"""Records the processor and the libraries that a run computed with, for a replay that differs.

The run folder's ``environment.json`` is a list with one entry for each environment in which the run
saved a checkpoint, oldest first. An empty entry stands for steps whose environment is unknown, such
as those of a release that did not write the file.
"""

import json
import os
import platform
import sys
from collections.abc import Iterable
from functools import cache
from importlib.metadata import version
from pathlib import Path

import msgspec

from offbeat.core import system
from offbeat.core.atomic_files import write_atomically
from offbeat.core.logs import log
from offbeat.runtime.run import checkpoint

ENVIRONMENT_RECORD = "environment.json"
MAX_ENVIRONMENTS = 32  # recorded for one run
# With these, torch, MKL, oneDNN, OpenBLAS and NumPy choose other kernels than the processor's best.
KERNEL_VARIABLES = (
    "ATEN_CPU_CAPABILITY",
    "MKL_CBWR",
    "MKL_ENABLE_INSTRUCTIONS",
    "NPY_DISABLE_CPU_FEATURES",
    "ONEDNN_MAX_CPU_ISA",
    "OPENBLAS_CORETYPE",
)

Environment = dict[str, str]


@cache
def _describe_installation() -> Environment:
    return {
        "processor": system.describe_processor(),
        "Python": platform.python_version(),
        **{library: version(library) for library in ("offbeat", "numpy", "scipy")},
    }


def describe_environment() -> Environment:
    """Return what determines this process's rounding, with torch and a GPU if they are in use."""
    settings = [f"{name}={os.environ[name]}" for name in KERNEL_VARIABLES if os.environ.get(name)]
    environment = _describe_installation() | {"kernel selection": " ".join(settings) or "automatic"}
    if "torch" in sys.modules:
        import torch  # this waits if another thread is still importing it

        environment["torch"] = str(torch.__version__)
        if torch.cuda.is_initialized():
            environment["GPU"] = torch.cuda.get_device_name()
    return environment


def read_environments(folder: Path) -> list[Environment]:
    """Return the environments of the run in ``folder``; one empty entry if they are unknown."""
    path = folder / ENVIRONMENT_RECORD
    if not path.exists():
        return [{}]
    try:
        return msgspec.json.decode(path.read_bytes(), type=list[Environment]) or [{}]
    except (OSError, UnicodeError, msgspec.DecodeError) as error:
        log.warning("%s: cannot be read (%s), and is ignored. Restore or remove it.", path, error)
        return [{}]


def record_environment(folder: Path) -> None:
    """Add this process's environment to a run folder, before the process saves a checkpoint.

    Raises:
        OSError: The file cannot be written.
    """
    has_steps = checkpoint.has_checkpoint(folder / "checkpoint")
    environments = read_environments(folder) if has_steps else []
    current = describe_environment()
    if current not in environments and len(environments) < MAX_ENVIRONMENTS:
        text = json.dumps([*environments, current], indent=1) + "\n"
        folder.mkdir(parents=True, exist_ok=True)
        write_atomically(folder / ENVIRONMENT_RECORD, text.encode())


def list_environment_changes(recorded: Iterable[Environment]) -> list[str]:
    """Return a phrase for each value of the ``recorded`` environments that this process lacks."""
    current = describe_environment()
    changes = [
        f"{key} was {value}, and is now {current[key]}"
        for environment in recorded
        for key, value in environment.items()
        if current.get(key, value) != value
    ]
    return list(dict.fromkeys(changes))
