"""Everything that a release offered is still there, and accepts the calls that it accepted."""

import ast
import json
import warnings
from importlib import import_module
from pathlib import Path

import pytest
from compat.tools import surface

from offbeat.core.defaults import EARLIER_DEFAULTS

SNAPSHOTS = {
    path.parent.name: json.loads(path.read_text())
    for path in sorted(Path(__file__).parent.glob("releases/*/surface.json"))
}
# The two 0.1 releases disagree here, and the later one wins; see docs/upgrading.md.
CONFLICTS = {"4b9d885": ["Channel: conserved is no longer argument 4"]}


def parse_parameters(texts):
    """Return name -> default (None if required), and the names that may be positional."""
    named = [text.partition("=") for text in texts if not text.startswith("*")]
    positional = texts[: texts.index("*")] if "*" in texts else texts
    order = [text.partition("=")[0] for text in positional if not text.startswith("*")]
    return {name: default if equals else None for name, equals, default in named}, order


def find_breaks(before, now):
    """Yield why a call that fitted the parameters ``before`` may not fit those of ``now``."""
    if before is None or now is None:
        return
    old, old_order = parse_parameters(before)
    new, new_order = parse_parameters(now)
    for name, default in old.items():
        position = old_order.index(name) if name in old_order else None
        if name not in new:
            if "**kwargs" not in now:
                yield f"{name} is gone"
        elif position is not None and new_order[position : position + 1] != [name]:
            yield f"{name} is no longer argument {position + 1}"
        elif default is not None and new[name] is None:
            yield f"{name} is now required"
    for name in new.keys() - old.keys():
        if new[name] is None:
            yield f"{name} is new and required"


def describe_now(key):
    """Return the present description of "module:name", or None if it is gone."""
    module, name = key.split(":")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        try:
            value = getattr(import_module(module), name)
        except (ImportError, AttributeError):
            return None
    members = dict.fromkeys(f"{key}.{member}" for member in dir(value))
    return members | surface.describe_object(key, value)


@pytest.fixture(scope="module", autouse=True)
def loaded():
    surface.load_everything()


@pytest.mark.parametrize("release", SNAPSHOTS)
def test_names_and_signatures_still_work(release):
    breaks, described = [], {}
    for key, before in SNAPSHOTS[release]["names"].items():
        module, _, path = key.partition(":")
        owner = f"{module}:{path.partition('.')[0]}"
        if owner not in described:
            described[owner] = describe_now(owner) or {}
        if key not in described[owner]:
            breaks.append(f"{key} is gone")
        else:
            breaks += [f"{path}: {why}" for why in find_breaks(before, described[owner][key])]
    assert breaks == CONFLICTS.get(release, [])


@pytest.mark.parametrize("release", SNAPSHOTS)
def test_registered_parts_keep_their_options(release):
    now = surface.describe_registries()
    before = SNAPSHOTS[release]["registries"]
    assert before.keys() - now.keys() == set()
    assert [f"{key}: {why}" for key in before for why in find_breaks(before[key], now[key])] == []


@pytest.mark.parametrize("release", SNAPSHOTS)
def test_every_changed_default_is_recorded_for_stored_studies(release):
    now = surface.describe_registries()
    unrecorded = []
    for key, before in SNAPSHOTS[release]["registries"].items():
        if key.split()[0] not in ("task", "algorithm", "topology", "work"):
            continue  # a study does not spell out the options of other parts
        new = parse_parameters(now[key])[0]
        for option, default in parse_parameters(before)[0].items():
            recorded = [
                repr(one[key][option])
                for one in EARLIER_DEFAULTS.values()
                if option in one.get(key, ())
            ]
            is_filled_in = option in ("n", "workers", "seed")
            if default not in (None, "...", new.get(option), *recorded) and not is_filled_in:
                unrecorded.append(f"{key}: {option} was {default}")
    assert unrecorded == []


@pytest.mark.parametrize("release", SNAPSHOTS)
def test_commands_keep_their_flags(release):
    now = surface.describe_commands()
    breaks = []
    for command, before in SNAPSHOTS[release]["commands"].items():
        words = now.get(command, [])
        gone = {word.rstrip("!") for word in before} - {word.rstrip("!") for word in words}
        required = {word for word in words if word.endswith("!")} - set(before)
        breaks += [f"{command} is gone"] if command not in now else []
        breaks += [f"{command} {word} is gone" for word in sorted(gone)]
        breaks += [f"{command} {word[:-1]} is now required" for word in sorted(required)]
    assert breaks == []


@pytest.mark.parametrize(
    ("now", "expected"),
    [
        (["a", "b=1", "*", "c=2", "d=3"], []),
        (["a", "*", "c=2"], ["b is gone"]),
        (["a", "*", "b=1", "c=2"], ["b is no longer argument 2"]),
        (["a", "b", "*", "c=2"], ["b is now required"]),
        (["a", "b=1", "*", "c=2", "d"], ["d is new and required"]),
    ],
)
def test_the_comparison_finds_each_kind_of_break(now, expected):
    assert list(find_breaks(["a", "b=1", "*", "c=2"], now)) == expected


def test_every_public_module_lists_its_exports():
    """Otherwise each new helper would be public by accident, and promised for good."""
    lacking = []
    for name, path in surface.list_public_modules().items():
        assignments = [node for node in ast.parse(path.read_text()).body if hasattr(node, "value")]
        if not any(ast.unparse(node).startswith("__all__") for node in assignments):
            lacking.append(name)
    assert lacking == []


def test_every_exported_name_exists():
    modules = surface.load_everything().items()
    missing = [
        f"{n}:{name}" for n, one in modules for name in one.__all__ if not hasattr(one, name)
    ]
    assert missing == []
