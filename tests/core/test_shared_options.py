"""Options that are declared once appear in each function's signature and docstring."""

import inspect
from typing import Annotated, TypedDict, Unpack

import pytest

from offbeat.core.errors import ConfigError
from offbeat.core.registry import PositiveInt, Registry
from offbeat.core.shared_options import Default, expand_options


class Retries(TypedDict, total=False):
    attempts: Annotated[PositiveInt, Default(3, "How often to try.")]
    wait_s: Annotated[float | None, Default(None, "The pause.")]


class Part:
    def __init__(self, **options):
        self.options = options


def shared(name: str = "a", **options: Unpack[Retries]) -> Part:
    """Fetch.

    Args:
        name: What to fetch.
        wait_s: Its own description.

    Raises:
        OSError: It is missing.
    """
    return Part(name=name, **options)


def written_out(name: str = "a", *, attempts: PositiveInt = 3, wait_s: float | None = None) -> Part:
    """Fetch.

    Args:
        name: What to fetch.
        wait_s: Its own description.
        attempts: How often to try.

    Raises:
        OSError: It is missing.
    """


def test_shared_options_look_as_if_they_were_written_out():
    assert inspect.signature(expand_options(shared)) == inspect.signature(written_out)
    assert inspect.getdoc(expand_options(shared)) == inspect.getdoc(written_out)


def test_shared_options_are_positional_only_on_request():
    assert expand_options(shared, positional=True)("b", 5).options["attempts"] == 5
    with pytest.raises(TypeError, match="too many positional"):
        expand_options(shared)("b", 5)


def test_a_registry_validates_and_records_shared_options():
    registry = Registry("part")
    registry.register("fetch")(expand_options(shared))
    part = registry.parse("fetch(wait_s=2.0)")
    assert part.options == part.spec.options == {"name": "a", "attempts": 3, "wait_s": 2.0}
    with pytest.raises(ConfigError, match="attempts"):
        registry.parse("fetch(attempts=0)")
    with pytest.raises(ConfigError, match='did you mean "attempts"'):
        registry.parse("fetch(atempts=1)")
