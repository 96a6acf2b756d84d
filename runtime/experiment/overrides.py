"""Changes settings by dotted keys, as in ``--set fleet.workers=20``."""

from collections.abc import Mapping, Sequence
from typing import Any

from offbeat.core.errors import ConfigError
from offbeat.core.limits import MAX_NESTING, check_limit
from offbeat.core.toml_files import parse_toml
from offbeat.workers.fleet.fleet import expand_file_spec


def apply_overrides(
    table: dict[str, Any], given: Mapping[str, Any], overrides: Sequence[str] = ()
) -> None:
    """Set dotted keys in a table: ``given`` values, and ``overrides`` as text.

    >>> apply_overrides({}, {"stop.steps": 5}, ["stop.steps=9"])
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: stop.steps is set more than once; keep only one
    """
    check_unique_keys(given, overrides)
    for key, value in given.items():
        set_key(table, key, value)
    for override in overrides:
        apply_override(table, override)


def check_unique_keys(given: Mapping[str, Any], overrides: Sequence[str]) -> None:
    """Raise ConfigError if a key is set twice, or if its whole table is set after it."""
    keys = [*given, *(override.partition("=")[0].strip() for override in overrides)]
    for at, key in enumerate(keys, start=1):
        if any(f"{key}.".startswith(f"{later}.") for later in keys[at:]):
            raise ConfigError(f"{key} is set more than once; keep only one")


def apply_override(table: dict[str, Any], override: str) -> None:
    """Set ``key.key=value`` in a table; the value is TOML, else text.

    >>> table = {}
    >>> apply_override(table, "fleet.speeds=lognormal(1.0)")
    >>> apply_override(table, "algorithm.lr=0.5")
    >>> table
    {'fleet': {'speeds': 'lognormal(1.0)'}, 'algorithm': {'lr': 0.5}}
    """
    path, equals, text = override.partition("=")
    if not equals or not path.strip():
        raise ConfigError(f'cannot read "--set {override}"; write --set key.key=value')
    try:
        value = parse_toml(f"value = {text}", path.strip())["value"]
    except ConfigError:
        raise
    except ValueError:  # not TOML, or an integer with thousands of digits
        value = text.strip()
    set_key(table, path, value)


def set_key(table: dict[str, Any], path: str, value: object) -> None:
    """Set the dotted key ``path``. Where it passes a list of tables, it is set in each."""
    *parents, last = (part.strip() for part in path.split("."))
    check_limit(path[:40], len(parents), MAX_NESTING, "levels of nesting")
    places = [table]
    for parent in parents:
        if parent == "fleet" and places[0] is table and parent in table:
            table[parent] = expand_file_spec(table[parent])
        inner = [place.setdefault(parent, {}) for place in places]
        places = [one for item in inner for one in (item if isinstance(item, list) else [item])]
        if not all(isinstance(place, dict) for place in places):
            raise ConfigError(
                f'cannot set {path}: "{parent}" is written as text here; write it as a table, '
                f'[{parent}] with name = "..."'
            )
    for place in places:
        place[last] = value
