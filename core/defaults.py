"""The defaults of earlier releases, for their stored runs and for programs that ask for them.

A release's defaults apply to whatever is built inside ``use``. Outside of it, the environment
variable ``OFFBEAT_DEFAULTS`` chooses the release. Corrected results stay corrected in either case.
"""

import functools
import inspect
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, TypeVar, cast

from offbeat.core.errors import ConfigError

F = TypeVar("F", bound=Callable[..., Any])

KEY = "defaults"  # in an experiment file
VARIABLE = "OFFBEAT_DEFAULTS"
# The revision of each release; see ``formats.corrections``. The first was also called 0.1.
REVISIONS = {
    "4b9d885": 1,
    "0.1": 3,
    "0.2": 4,
    "0.3": 5,
    "0.4": 6,
    "0.5": 7,
    "0.6": 7,
    "0.7": 8,
    "0.8": 9,
}
CURRENT = "0.8"

# Revision -> "kind name" of a registered part -> the defaults that its options had before it.
EARLIER_DEFAULTS: dict[int, dict[str, dict[str, Any]]] = {
    2: {"algorithm muloco": {"compressor": "quantile(2)"}},
    4: {
        "algorithm 5gcs": {"smooth": 1.0},
        "algorithm adiana": {"smooth": 1.0},
        "algorithm async-local-sgd": {"lr": 0.7, "grace_s": 0.0},
        "algorithm clip-local-gdj": {"c0": 30.0, "c1": 2.0},
        "algorithm clipped-rr-cli": {"c0": 30.0, "c1": 2.0},
        "algorithm consensus-innovation": {"lr": 0.1},
        "algorithm decoupled-diloco": {"quorum": 2},
        "algorithm delayed-nesterov": {"grace_s": 0.0},
        "algorithm eager-diloco": {"lr": 0.7},
        "algorithm heloco": {"grace_s": 0.0},
        "algorithm look-ahead": {"grace_s": 0.0},
        "algorithm noloco": {"momentum": 0.3},
        "algorithm ranked": {"method": "local-sgd"},
        "algorithm robust": {"method": "local-sgd"},
        "algorithm savic": {"lr": 0.01},
        "work compressed": {"feedback": True},
        "work dual-steps": {"smooth": 1.0},
    },
}

_RELEASE: ContextVar[str | None] = ContextVar("defaults", default=None)


def parse_release(given: object, setting: str) -> str:
    """Return the release that a setting names, such as "0.1" for "0.1.0".

    Raises:
        ConfigError: It names no release.
    """
    release = str(given).strip().removesuffix(".0")
    if release not in REVISIONS:
        raise ConfigError(
            f'{setting}: "{given}" is not a release. Use one of {", ".join(REVISIONS)}.'
        )
    return release


def find_release(revision: int) -> str:
    """Return the release whose defaults a run of that revision started with."""
    return next((name for name, last in REVISIONS.items() if revision <= last), CURRENT)


def get_release() -> str:
    """Return the release whose defaults apply here."""
    return _RELEASE.get() or parse_release(os.environ.get(VARIABLE) or CURRENT, VARIABLE)


@contextmanager
def use(release: object) -> Iterator[None]:
    """Build everything within the block with the defaults of ``release``."""
    token = _RELEASE.set(parse_release(release, KEY))
    try:
        yield
    finally:
        _RELEASE.reset(token)


@contextmanager
def ignore_environment() -> Iterator[None]:
    """Within the block, only an enclosing ``use`` brings earlier defaults."""
    with use(_RELEASE.get() or CURRENT):
        yield


def find_earlier_defaults(kind: str, name: str, revision: int) -> dict[str, Any]:
    """Return the defaults that a registered part had at ``revision``, where they have changed."""
    defaults: dict[str, Any] = {}
    for changed_in in sorted(EARLIER_DEFAULTS, reverse=True):
        if changed_in > revision:
            defaults |= EARLIER_DEFAULTS[changed_in].get(f"{kind} {name}", {})
    return defaults


def with_earlier_defaults(function: F, kind: str, name: str) -> F:
    """Return ``function``, a part's factory or ``__init__``, following ``get_release``."""
    if not find_earlier_defaults(kind, name, 0):
        return function
    signature = inspect.signature(function)

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        earlier = find_earlier_defaults(kind, name, REVISIONS[get_release()])
        positional = list(signature.parameters)[: len(args)]
        omitted = {key: value for key, value in earlier.items() if key not in positional}
        return function(*args, **omitted | kwargs)

    return cast(F, call)
