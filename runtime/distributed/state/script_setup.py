"""What a script has set up when it joins the run: the settings of its optimisers and objects."""

import re
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypedDict

from offbeat.runtime.distributed.state.schedulers import CODE, describe_functions, list_parts
from offbeat.runtime.distributed.state.trees import (
    Group,
    KeyPath,
    convert_to_plain,
    copy_containers,
    iterate_leaves,
    select_settings,
)

# The entries of torch's schedulers that are progress, and not settings.
PROGRESS_KEYS = {
    *("last_epoch", "_step_count", "_last_lr", "_is_initial", "_get_lr_called_within_step"),
    *("T_cur", "T_i", "best", "num_bad_epochs", "cooldown_counter"),
}
# These suit a machine's hardware or place, and so may differ between machines.
LOCAL_NAMES = re.compile(r"fused|foreach|capturable|verbose|rank", re.IGNORECASE)
# Under these keys, the state dicts of torch's schedulers have the attributes of a callable object.
CALLABLE_KEYS = {"lr_lambdas", "_scale_fn_custom"}
UNIX_TIME = 1e9  # a schedule by the clock has a float above this
# A script may read the clock some minutes before it imports this module. Factors are below 1.
EARLIEST_MONOTONIC_S = max(time.monotonic() - 600, 1.0)
MAX_SHOWN_CHARACTERS = 60
MAX_SHOWN_CHANGES = 8


class ScriptSetup(TypedDict):
    """A script's settings at its start, which are part of a saved state.

    The keys of all dictionaries are the names of registered objects.
    """

    is_fresh: bool  # whether no checkpoint or earlier stage had touched the optimisers
    step: int
    groups: list[Group]  # the parameter groups of all optimisers
    schedulers: dict[str, Any]  # the schedulers' state dicts
    classes: dict[str, str]  # the schedulers' class names
    functions: dict[str, dict[str, Any]]  # ``describe_functions`` of each scheduler
    values: dict[str, dict[str, Any]]  # the plain entries in the state dicts of other objects


class SharedSettings(NamedTuple):
    """The settings that the machines of a run compare, as text by name."""

    required: dict[str, str]  # machines that differ in one of these refuse each other
    closures: dict[str, str]  # see ``is_from_closure``; a difference is only a warning


class Change(NamedTuple):
    """A setting that differs between two setups. ``owner`` is an object's name or "group 0"."""

    owner: str
    path: KeyPath
    old: Any
    new: Any

    @property
    def label(self) -> str:
        """The setting's name in messages, such as "betas[1] of group 0"."""
        return name_setting(self.owner, self.path)


def name_setting(owner: str, path: KeyPath) -> str:
    """Return a setting's name in messages.

    >>> name_setting("scheduler", ("_schedulers", 1, "T_max"))
    'schedulers[1].T_max of scheduler'
    """
    parts = (f".{key.lstrip('_')}" if isinstance(key, str) else f"[{key}]" for key in path)
    return f"{''.join(parts).lstrip('.')} of {owner}"


def show_value(value: object) -> str:
    """Return a setting's value as short text for messages."""
    text = f"{value:.10g}" if isinstance(value, float) else str(value)
    return text if len(text) <= MAX_SHOWN_CHARACTERS else text[:MAX_SHOWN_CHARACTERS] + "..."


def describe_changes(changes: Sequence[Change]) -> str:
    """Describe ``changes`` in one line.

    If there are many, each setting is shown only once, so that a change in many parameter groups
    does not hide another change.
    """
    distinct = {change.path: change for change in reversed(changes)}
    shown = changes if len(changes) <= MAX_SHOWN_CHANGES else [*distinct.values()][::-1]
    shown = shown[: 2 * MAX_SHOWN_CHANGES]
    parts = [
        f"{change.label} from {show_value(change.old)} to {show_value(change.new)}"
        for change in shown
    ]
    hidden = len(changes) - len(shown)
    return ", ".join(parts) + (f", and {hidden} more" if hidden else "")


def read_setup(
    groups: Sequence[Group],
    schedulers: Mapping[str, Any],
    states: Mapping[str, Any],
    step: int,
    is_fresh: bool,
) -> ScriptSetup:
    """Return the setup of a script whose registered objects have these ``states``."""
    others = {name: state for name, state in states.items() if name not in schedulers}
    return {
        "is_fresh": is_fresh,
        "step": step,
        "groups": [copy_containers(select_settings(group)) for group in groups],
        "schedulers": {name: copy_containers(states[name]) for name in schedulers},
        "classes": {
            name: "+".join(type(part).__name__ for part in list_parts(scheduler))
            for name, scheduler in schedulers.items()
        },
        "functions": {
            name: copy_containers(describe_functions(scheduler))
            for name, scheduler in schedulers.items()
        },
        "values": {
            name: {
                key: value for key, value in state.items() if type(value) in (bool, int, float, str)
            }
            for name, state in others.items()
            if isinstance(state, dict)
        },
    }


def has_named_entries(*trees: object) -> bool:
    """Return whether all ``trees`` are dictionaries with string keys.

    The milestones of ``MultiStepLR``, for example, are not.
    """
    return all(
        isinstance(tree, dict) and all(isinstance(key, str) for key in tree) for tree in trees
    )


def find_changes(owner: str, old: Any, new: Any) -> list[Change]:
    """Return the settings that differ between ``old`` and ``new``.

    A key that only one side has is ignored, since versions of torch have different keys.
    """

    def compare(path: KeyPath, first: Any, second: Any) -> Iterator[Change]:
        if has_named_entries(first, second):
            for key in second:
                if key in first and key not in PROGRESS_KEYS:
                    yield from compare((*path, key), first[key], second[key])
        elif isinstance(first, list) and isinstance(second, list) and len(first) == len(second):
            for index, pair in enumerate(zip(first, second, strict=True)):
                yield from compare((*path, index), *pair)
        elif first != second:
            yield Change(owner, path, first, second)

    return list(compare((), convert_to_plain(old), convert_to_plain(new)))


def find_group_changes(old: Sequence[Group], new: Sequence[Group]) -> list[Change]:
    """Return the differing settings of the parameter groups that are in both lists."""
    pairs = enumerate(zip(old, new, strict=False))
    return [change for index, pair in pairs for change in find_changes(f"group {index}", *pair)]


def describe_schedule(setup: ScriptSetup, name: str) -> dict[str, Any]:
    """Return the class, the state and the functions of the scheduler ``name`` in ``setup``."""
    state = setup["schedulers"][name]
    entries = state if has_named_entries(state) else {"state": state}
    return {"class": setup["classes"][name], **entries, "function": setup["functions"][name]}


def may_depend_on_clock(value: object) -> bool:
    """Return whether a number may be a time or a deadline, by the wall or the monotonic clock."""
    if not isinstance(value, float):
        return False
    return value > UNIX_TIME or (value > EARLIEST_MONOTONIC_S and _has_many_decimals(value))


def is_clock_reading(value: object) -> bool:
    """Return whether a number is a reading of either clock that this script has taken.

    It is stricter than ``may_depend_on_clock``, because a resumed run ignores a change of such a
    number. A budget of 2e9 tokens, or of 50000 / 3 steps, must count as a setting.
    """
    if not isinstance(value, float) or not _has_many_decimals(value):
        return False
    return value > UNIX_TIME or EARLIEST_MONOTONIC_S < value <= time.monotonic()


def _has_many_decimals(value: float) -> bool:
    return round(value, 4) != value if value < UNIX_TIME else not value.is_integer()


def is_from_closure(setup: ScriptSetup, owner: str, path: KeyPath) -> bool:
    """Return whether an entry is a value that a schedule's function reads, or depends on one.

    Equal scripts can differ in such a value, such as their start time or the length of their shard.
    """
    if owner in setup["schedulers"]:
        return path[0] == "function" or not CALLABLE_KEYS.isdisjoint(path)
    groups = {f"group {index}": group for index, group in enumerate(setup["groups"])}
    if path[0] != "lr" or "initial_lr" not in groups.get(owner, ()):
        return False
    # A scheduler has computed this rate. One that is not registered may have a function too.
    return not setup["schedulers"] or any(
        setup["functions"][name] or _has_callable_or_clock(state)
        for name, state in setup["schedulers"].items()
    )


def _has_callable_or_clock(state: Any) -> bool:
    return any(
        may_depend_on_clock(value) or (value is not None and not CALLABLE_KEYS.isdisjoint(path))
        for path, value in iterate_leaves(state)
    )


def list_shared_settings(setup: ScriptSetup) -> SharedSettings:
    """Return the settings that machines compare; none if the script has loaded a checkpoint."""
    shared = SharedSettings({}, {})
    if not setup["is_fresh"]:
        return shared
    owners = {f"group {index}": group for index, group in enumerate(setup["groups"])}
    owners |= {name: describe_schedule(setup, name) for name in setup["schedulers"]}
    shared.required["the number of parameter groups"] = str(len(setup["groups"]))
    for owner, tree in convert_to_plain(owners).items():
        by_name: dict[KeyPath, list[Any]] = {}
        for path, value in iterate_leaves(_list_milestones(tree)):
            names = path[:-1] if isinstance(path[-1], int) else path
            is_local = LOCAL_NAMES.search(str(names[-1])) or names[-1] == CODE
            if not is_local and PROGRESS_KEYS.isdisjoint(path):
                by_name.setdefault(names, []).append(value)
        for names, values in by_name.items():
            may_differ = is_from_closure(setup, owner, names) or any(
                map(may_depend_on_clock, values)
            )
            settings = shared.closures if may_differ else shared.required
            shown = map(show_value, values[:MAX_SHOWN_CHARACTERS])
            settings[name_setting(owner, names)] = " ".join(shown)
    return shared


def _list_milestones(tree: Any) -> Any:
    """Return ``tree`` with each dictionary by number, such as milestones, as a list of its keys."""
    if has_named_entries(tree):
        return {key: _list_milestones(value) for key, value in tree.items()}
    return list(map(_list_milestones, tree)) if isinstance(tree, dict | list) else tree
