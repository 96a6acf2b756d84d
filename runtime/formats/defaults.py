"""Spells out the defaults of earlier releases, which their studies and users' files leave out.

A file can also ask for those of release 0.1, with ``defaults = "0.1"``. Corrected results stay
corrected.
"""

from collections.abc import Mapping
from typing import Any

from offbeat.algorithms.server import ALGORITHMS
from offbeat.core.errors import ConfigError
from offbeat.runtime.formats.corrections import LAST_UNRECORDED_REVISION, REVISION
from offbeat.workers.work.contract import WORK

KEY = "defaults"  # in an experiment file
# The revision of each release that a file may name. The first was also called 0.1.
REVISIONS = {"4b9d885": 1, "0.1": 3, "0.2": 4, "0.3": 5, "0.4": 6, "0.5": 7, "0.6": 7, "0.7": 8}
REVISIONS |= {"0.8": 9}
PARTS = {"algorithm": ALGORITHMS, "work": WORK}

# Revision -> "part name" -> the defaults that its options had before that revision.
EARLIER_DEFAULTS: dict[int, dict[str, dict[str, Any]]] = {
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
    10: {"algorithm motef-tuned": {"gamma": 0.5, "lam": 0.1}},
}


def find_revision(table: Mapping[str, Any]) -> int:
    """Return the revision of the release whose defaults an experiment's table asks for.

    Raises:
        ConfigError: It names no release.
    """
    if KEY not in table:
        return REVISION
    release = str(table[KEY]).strip().removesuffix(".0")
    if release not in REVISIONS:
        raise ConfigError(
            f'{KEY}: "{table[KEY]}" is not a release. Use one of {", ".join(REVISIONS)}.'
        )
    return REVISIONS[release]


def find_earlier_defaults(part: str, name: str, revision: int) -> dict[str, Any]:
    """Return the defaults that a registered part had at ``revision``, where they have changed."""
    defaults: dict[str, Any] = {}
    for changed_in in sorted(EARLIER_DEFAULTS, reverse=True):
        if changed_in > revision:
            defaults |= EARLIER_DEFAULTS[changed_in].get(f"{part} {name}", {})
    return defaults


def spell_out_earlier_defaults(table: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return an experiment's table with all that the release under its ``defaults`` implied."""
    if find_revision(table) > LAST_UNRECORDED_REVISION:
        return table
    parts = {part: _spell_out_part(part, table[part]) for part in PARTS if part in table}
    return {"execution": {"path": "legacy"}, **table, **parts}


def _spell_out_part(part: str, given: object) -> object:
    if isinstance(given, list):
        return [_spell_out_part(part, item) for item in given]
    if isinstance(given, str) and given:
        given = PARTS[part].parse_table(given)
    if not isinstance(given, Mapping):
        return given
    return find_earlier_defaults(part, str(given.get("name")), LAST_UNRECORDED_REVISION) | {**given}
