"""Read and edit the table of a study file: sections, grids, overrides, paths and parts."""

import inspect
from collections import Counter
from collections.abc import Collection, Mapping
from copy import deepcopy
from functools import cache
from pathlib import Path
from typing import Any

from offbeat.algorithms.gossip import ALGORITHMS
from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.limits import MAX_SEEDS, check_limit
from offbeat.core.registry import Registry, parse_call
from offbeat.runtime.experiment import files
from offbeat.runtime.experiment.loading import KEYS
from offbeat.runtime.experiment.overrides import apply_override
from offbeat.runtime.formats.defaults import find_earlier_defaults
from offbeat.runtime.studies.lines import Table
from offbeat.runtime.studies.script_command import DDP, SCRIPT, is_script_table, locate_script
from offbeat.topologies import TOPOLOGIES
from offbeat.workers.tasks import TASKS
from offbeat.workers.work.contract import WORK

PARTS = {"task": TASKS, "algorithm": ALGORITHMS, "topology": TOPOLOGIES, "work": WORK}
FACTORIES = ("optimizer", "scheduler")  # parts whose options are torch's, not a registry's
LABEL = "label."  # the prefix of a key in [[zip]] that only names its settings

Grid = dict[str, list[Any]]  # a dotted key of the experiment -> its values


def get_section(table: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    """Return a section, or an empty one if it is absent; raise ConfigError if it is no table."""
    section = table.get(key, {})
    if not isinstance(section, Mapping):
        raise ConfigError(f"[{key}] must be a table, not {section!r}")
    return section


def read_grid(table: object, section: str, known: Collection[str] | None = KEYS) -> Grid:
    """Return the lists of the section "grid", "zip" or "tune.grid" by their dotted keys.

    Outside tuning, each key must begin with one of the ``known`` ones, unless that is None.
    """
    if not isinstance(table, Mapping) or (section == "zip" and not table):
        raise ConfigError(f"{section} must be a table of dotted keys and lists, not {table!r}")
    grid = dict(files.flatten(table))
    for key, values in grid.items():
        if not isinstance(values, list) or not values:
            raise ConfigError(f"{section}: {key} must be a list of values, not {values!r}")
        top_key = key.partition(".")[0]
        if f"{top_key}." == LABEL:
            _check_labels(section, key, values)
            continue
        if section != "tune.grid" and known is not None and top_key not in (*known, "between"):
            raise ConfigError(f'{section}: unknown key "{key}"{suggest_name(top_key, known)}')
        if key == "seed":
            raise ConfigError(f"{section} cannot vary seed. Set seeds = [...] at the top instead.")
    return grid


def _check_labels(section: str, key: str, values: list[object]) -> None:
    if section != "zip" or not key.startswith(LABEL):
        raise ConfigError(
            f"{section}: {key} cannot name these settings. Put labels in a [[zip]] table, under a "
            'heading of your choice, as in label.method = ["a", "b"].'
        )
    if not all(isinstance(value, str) for value in values):
        raise ConfigError(f"zip: {key} must be a list of strings, not {values!r}")


def list_labels(group: Grid) -> list[str]:
    """Return the label keys of a [[zip]] table."""
    return [key for key in group if key.startswith(LABEL)]


def check_labels_differ(group: Grid) -> None:
    """Raise ConfigError if a table would show two settings of a [[zip]] under the same labels."""
    keys = list_labels(group)
    counts = Counter(zip(*(group[key] for key in keys), strict=True))
    if repeated := [labels for labels, count in counts.items() if count > 1]:
        raise ConfigError(
            f'zip: several settings have the label "{" · ".join(repeated[0])}". Make the values of '
            f"{', '.join(keys)} differ, or add another label."
        )


def read_seeds(given: object) -> list[int]:
    """Return the distinct seeds of a count or a list."""
    seeds = given
    if type(given) is int:
        check_limit("seeds", given, MAX_SEEDS, "seeds")
        seeds = list(range(given))
    if not isinstance(seeds, list) or not seeds or not all(type(seed) is int for seed in seeds):
        raise ConfigError(f"seeds must be a number of seeds or a list of them, not {given!r}")
    return list(dict.fromkeys(seeds))


def merge_into(table: Table, changes: Mapping[str, Any]) -> None:
    """Overwrite the values of ``table`` with those of ``changes``, recursing into tables."""
    for key, value in changes.items():
        if isinstance(value, Mapping) and isinstance(table.get(key), dict):
            merge_into(table[key], value)
        else:
            table[key] = deepcopy(value)


def override_study(table: Table, override: str) -> None:
    """Apply ``KEY=VALUE``. What follows ``grid.`` is one key, as in ``grid.algorithm.lr=[1]``."""
    for prefix in ("tune.grid.", "grid."):
        if override.startswith(prefix):
            key, _, text = override.removeprefix(prefix).partition("=")
            parsed: Table = {}
            apply_override(parsed, f"value={text}")
            owner = table.setdefault("tune", {}) if prefix.startswith("tune") else table
            owner["grid"] = dict(files.flatten(owner.get("grid", {})))
            owner["grid"][key.strip().strip("\"'")] = parsed["value"]
            return
    apply_override(table, override)


def locate_files(table: Table, folder: Path) -> Table:
    """Return a copy in which relative paths may refer to ``folder``, that of the study's file."""
    located = deepcopy(table)
    experiment = located.get("experiment")
    if not isinstance(experiment, dict):
        return located
    if is_script_table(experiment):
        _locate_script_files(located, folder)
        return located
    located["experiment"] = files.resolve_relative_paths(experiment, folder)
    grids = [located.get("grid")]
    if isinstance(located.get("tune"), dict):
        grids.append(located["tune"].get("grid"))
        grids += get_section(located["tune"], "methods").values()
    if isinstance(located.get("zip"), list):
        grids += located["zip"]
    for grid in grids:
        for key, values in files.flatten(grid) if isinstance(grid, dict) else ():
            if isinstance(values, list) and not key.startswith(LABEL):
                values[:] = [_locate_value(experiment, key, value, folder) for value in values]
    return located


def _locate_script_files(table: Table, folder: Path) -> None:
    """Locate the script, its files of settings, and the files of its fleets."""

    def locate_fleet(fleet: object) -> object:
        has_placeholder = isinstance(fleet, str) and "{" in fleet  # it cannot be parsed yet
        return fleet if has_placeholder else _locate_value({}, "fleet", fleet, folder)

    experiment, grid = table["experiment"], table.get("grid")
    for key in experiment.keys() & {SCRIPT, DDP}:
        experiment[key] = locate_script(experiment[key], folder)
    if "fleet" in experiment:
        experiment["fleet"] = locate_fleet(experiment["fleet"])
    if isinstance(grid, dict) and isinstance(grid.get("fleet"), list):
        grid["fleet"] = list(map(locate_fleet, grid["fleet"]))


def _locate_value(experiment: Table, key: str, value: object, folder: Path) -> object:
    """Return the value of a dotted key with its paths located, as if it were in ``experiment``."""
    if not isinstance(value, str | dict):
        return value
    part, _, option = key.partition(".")
    if not option:
        return files.resolve_relative_paths({part: value}, folder)[part]
    given = experiment.get(part)
    table = {option: value}
    if part in PARTS and isinstance(given, str):
        table = {"name": parse_call(given, part)[0], **table}
    elif part in PARTS and isinstance(given, dict):
        table = {"name": given.get("name", ""), **table}
    return files.resolve_relative_paths({part: table}, folder)[part][option]


def expand_part(part: str, given: object, revision: int) -> object:
    """Return a part as a table with its defaults, so that equal settings have equal tables.

    Args:
        part: A key of ``PARTS`` or ``FACTORIES``.
        given: Its spec string or table. Anything invalid is returned as it is, and is rejected
            when the part is built.
        revision: The study's revision, which determines the defaults.
    """
    if given == "" and part in ("topology", "work"):  # stands for none, or the method's default
        return given
    if part in FACTORIES:
        if not isinstance(given, str) or not given:
            return deepcopy(given)
        name, args, options = parse_call(given, part)
        return given if args else {"name": name, **options}
    registry: Registry = PARTS[part]
    if isinstance(given, str):
        given = registry.parse_table(given)
    if not isinstance(given, Mapping) or not isinstance(given.get("name"), str):
        return given
    return {**_find_defaults(part, given["name"], revision), **deepcopy(given)}


@cache
def _find_defaults(part: str, name: str, revision: int) -> Table:
    """Return a part's default options, except those that the experiment fills in."""
    parameters = inspect.signature(PARTS[part][name]).parameters
    defaults = {key: parameter.default for key, parameter in parameters.items()}
    defaults |= find_earlier_defaults(part, name, revision)
    return {
        key: default
        for key, default in defaults.items()
        if key not in ("n", "workers", "seed") and default not in (inspect.Parameter.empty, None)
    }
