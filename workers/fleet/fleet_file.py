"""Reads fleet files: the ``[fleet]`` table of a TOML file, as ``offbeat calibrate`` writes it."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from offbeat.core.errors import ConfigError
from offbeat.core.toml_files import load_toml
from offbeat.workers.fleet.links import LINKS
from offbeat.workers.fleet.units import quote_quantities

FILE_KEY = "file"
LINK_SETTINGS = "latency_s", "bandwidth", "jitter_s", "loss"  # settings that apply to every link
NAMES_FILE = re.compile(r"\s*(trace|graph)\b")


def expand_file(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return a fleet's options with those of the file that they name. The given ones win.

    ``costs`` and ``rates`` replace single values. A link setting such as ``bandwidth`` changes that
    property of all the file's links, including the server's.

    Raises:
        ConfigError: The file cannot be read, or is not a fleet file.
    """
    given = dict(options)
    if FILE_KEY not in given:
        return given
    stored = _read_table(given.pop(FILE_KEY))
    for key in ("costs", "rates"):
        if isinstance(given.get(key), Mapping) and isinstance(stored.get(key), Mapping):
            given[key] = {**stored[key], **given[key]}
    if "links" in given:
        stored = {key: value for key, value in stored.items() if key not in LINK_SETTINGS}
    elif "links" in stored and given.keys() & set(LINK_SETTINGS):
        changes = {key: given.pop(key) for key in LINK_SETTINGS if key in given}
        stored["links"] = _change_links(stored["links"], changes)
    return stored | given


def _read_table(name: object) -> dict[str, Any]:
    if not isinstance(name, str | Path):
        raise ConfigError(f"fleet.{FILE_KEY} must be the path of a fleet file, not {name!r}.")
    path = Path(name).expanduser()
    if not path.exists():
        raise ConfigError(
            f"fleet: there is no file {path}. Write it with: offbeat calibrate EXPERIMENT "
            f"--out {path}"
        )
    table = load_toml(path).get("fleet")
    if not isinstance(table, dict) or not table:
        raise ConfigError(f"{path}: is not a fleet file, because it has no [fleet] table.")
    for key, value in table.items():
        spec = value.get("name") if isinstance(value, dict) else value
        if key == FILE_KEY or (isinstance(spec, str) and NAMES_FILE.match(spec)):
            raise ConfigError(
                f"{path}: fleet.{key} reads another file, which a fleet file cannot do. Set it "
                "in the experiment instead."
            )
    return table


def _change_links(links: object, changes: Mapping[str, Any]) -> object:
    if isinstance(links, str):
        links = LINKS.parse(quote_quantities(links)).spec.table()
    if not isinstance(links, Mapping):  # the fleet reports that
        return links
    changed = {**links, **changes}
    if "bandwidth" in changes:
        changed.pop("down", None)
        if isinstance(shared := changed.get("shared"), Mapping) and "server" in shared:
            changed["shared"] = {**shared, "server": changes["bandwidth"]}
    return changed
