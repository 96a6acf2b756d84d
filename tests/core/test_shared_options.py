"""Options that are declared once appear in each function's signature and docstring."""

import inspect
from dataclasses import dataclass, field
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


def test_a_field_with_a_default_factory_is_rebuilt_from_the_spec():
    @dataclass
    class Collecting:
        lr: float = 0.1
        held: list = field(default_factory=list)

    build = Registry("rule").register("collecting")(Collecting)
    first = build()
    first.held.append(1)
    assert first.spec.table() == {"name": "collecting", "lr": 0.1}
    assert build(**first.spec.options).held == []
    assert build(held=[2]).spec.options["held"] == [2]
