"""Size limits of settings, and memory estimates that are checked before anything is allocated."""

import json
import os
from collections.abc import Mapping
from typing import Any

import psutil

from offbeat.core import system
from offbeat.core.errors import ConfigError

MAX_WORKERS = 10**8  # and nodes of a graph
MAX_DIMENSION = 10**12  # parameters of a model
MAX_EDGES = 10**9  # both directions of each still have 32-bit indices
MAX_LOCAL_STEPS = 10**15  # of a job; the counts of a run still fit 64 bits
MAX_CELLS = 10**6  # of a study
MAX_SEEDS = 10**6  # of a study
MAX_NESTING = 32  # brackets in a spec string; lists and tables in a file
TOO_DEEP = f"its lists and tables exceed the limit of {MAX_NESTING} levels of nesting."
SMALL_BYTES = 2**27  # smaller estimates are not worth a system call


def check_limit(setting: str, count: int, limit: int, unit: str) -> None:
    """Raise ConfigError if ``count`` is above ``limit``.

    >>> check_limit("fleet.workers", 10**9, MAX_WORKERS, "workers")
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: fleet.workers: 1,000,000,000 workers exceed the limit of 100,000,000.
    """
    if count > limit:
        amount = f"{count:,}" if count < 10**40 else "more than 10^40"
        raise ConfigError(f"{setting}: {amount} {unit} exceed the limit of {limit:,}.")


def check_memory(setting: str, what: str, nbytes: int) -> None:
    """Raise ConfigError if ``what`` cannot fit into the memory that this process may use.

    Args:
        setting: The setting or file that determines the size.
        what: A plural noun phrase, such as "1,000,000 workers".
        nbytes: A lower bound of the memory needed, so that nothing that fits is refused.
    """
    if nbytes > SMALL_BYTES and nbytes > (limit := find_memory_limit()):
        larger = "raise Slurm's --mem" if "SLURM_JOB_ID" in os.environ else "use a larger machine"
        raise ConfigError(
            f"{setting}: {what} need at least {nbytes / 1e9:,.1f} GB of memory, but this process "
            f"can use {limit / 1e9:,.1f} GB. Reduce the size, or {larger}."
        )


def find_memory_limit() -> int:
    """Return the smallest of the limits of the machine, container, job and process, in bytes."""
    swap = psutil.swap_memory().total
    limits = [psutil.virtual_memory().total + swap]
    limits += [limit + swap for limit in system.read_container_memory_limits()]
    if (address_space := system.get_address_space_limit()) is not None:
        limits.append(max(0, address_space - psutil.Process().memory_info().vms))
    return int(min(limits))


def check_nesting(setting: str, value: object) -> None:
    """Raise ConfigError if tables, lists, or the brackets of a spec string nest too deeply."""
    pending = [(setting, value, 0)]
    while pending:
        name, item, depth = pending.pop()
        if isinstance(item, str):
            depth = _measure_brackets(item)
        check_limit(name, depth, MAX_NESTING, "levels of nesting")
        if isinstance(item, Mapping):
            pending += [(name or str(key), inner, depth + 1) for key, inner in item.items()]
        elif isinstance(item, list | tuple):
            nested = (inner for inner in item if not isinstance(inner, int | float))
            pending += [(name, inner, depth + 1) for inner in nested]


def parse_json(text: str | bytes, source: object) -> Any:
    """Parse JSON; raises ConfigError, which names ``source``, if it is nested too deeply."""
    try:
        return json.loads(text)
    except RecursionError:
        raise ConfigError(f"{source}: {TOO_DEEP}") from None


def _measure_brackets(text: str) -> int:
    depth = deepest = 0
    for character in text:
        if character in "([{":
            depth += 1
            deepest = max(deepest, depth)
        elif character in ")]}":
            depth = max(0, depth - 1)
    return deepest
