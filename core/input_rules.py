"""The version of the rules by which graphs and data files are read and their nodes numbered.

A run records the version in ``experiment.toml``, so that it keeps the numbering it was made with.

Version 1 numbers networkx nodes in insertion order, ignores self-loop weights, pairs data, traces
and graphs by position, and keeps spaces and Unicode forms in names apart. Version 2 guesses where a
table is ambiguous: any " #" starts a comment, edge lists are undirected, and day numbers are
seconds. Version 3 lets stray quotation marks swallow rows, takes the column "Unnamed: 0" and a
total outside the first column for data, and accepts weighted edges that cannot mix, Slurm jobs
without a state, a hub's truncated data, and names that differ only in their case.
Version 4 is described in the manual's pages on graphs and data.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from offbeat.core.errors import ConfigError

KEY = "input_rules"  # in experiment.toml and study.toml
LEGACY = 1
GUESSING = 2
LENIENT = 3
CURRENT = 4

_VERSION = ContextVar("input_rules", default=CURRENT)


def get_version() -> int:
    """Return the version that applies here, for a part that reads its files later."""
    return _VERSION.get()


def is_legacy() -> bool:
    """Return whether what is being built belongs to a run that was stored under version 1."""
    return _VERSION.get() == LEGACY


def refuses_ambiguity() -> bool:
    """Return whether an ambiguous table is refused, and not guessed at as by versions 1 and 2."""
    return _VERSION.get() > GUESSING


def is_lenient() -> bool:
    """Return whether a stored run keeps the misreadings that version 4 has corrected."""
    return _VERSION.get() <= LENIENT


@contextmanager
def use(version: object) -> Iterator[None]:
    """Read all inputs within the block by the rules of ``version``.

    Raises:
        ConfigError: There is no such version.
    """
    if type(version) is not int or not LEGACY <= version <= CURRENT:
        raise ConfigError(f"{KEY} must be {LEGACY} to {CURRENT}, not {version!r}.")
    token = _VERSION.set(version)
    try:
        yield
    finally:
        _VERSION.reset(token)
