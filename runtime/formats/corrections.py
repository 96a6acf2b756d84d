"""Corrections that changed results, so that stored runs can say which of them they predate.

Every checkpoint and study records the *revision* that its run started with. To correct a method,
raise ``REVISION`` (once per release) and add an entry. Stored runs still open: they continue under
the corrected rule with a note, and a replay explains why it differs.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

REVISION = 4  # up to 3 it is the checkpoint format: 1 and 3 are the two 0.1 releases
FIRST_REVISION = 1
LAST_UNRECORDED_REVISION = 3

Settings = Mapping[str, Any]  # an experiment's table; in a study, defaults may be left out


class Correction(NamedTuple):
    """A change of results.

    Attributes:
        revision: The first revision that has it.
        summary: What changed, as the middle of a sentence.
        affects: Whether it concerns an experiment. It reads the table and builds nothing.
    """

    revision: int
    summary: str
    affects: Callable[[Settings], bool]


def _name(settings: Settings, part: str) -> str:
    given = settings.get(part, "")
    return str(given.get("name", "") if isinstance(given, Mapping) else given).partition("(")[0]


def _is_asynchronous_gossip(settings: Settings) -> bool:
    return settings.get("mode") == "asynchronous" or _name(settings, "algorithm") == "ad-psgd"


CORRECTIONS = (
    Correction(
        2,
        "asynchronous gossip now follows one exchange protocol on every engine",
        _is_asynchronous_gossip,
    ),
)

# Revision -> "kind name" of a registered part -> the defaults that its options had before. A run
# folder spells out every option. A study does not, and keeps the defaults that it started with.
EARLIER_DEFAULTS: dict[int, dict[str, dict[str, Any]]] = {}


def find_corrections(settings: Settings, revision: int) -> list[str]:
    """Return the summaries of the corrections since ``revision`` that affect an experiment."""
    return [one.summary for one in CORRECTIONS if one.revision > revision and one.affects(settings)]


def find_earlier_defaults(kind: str, name: str, revision: int) -> dict[str, Any]:
    """Return the defaults that a registered part had at ``revision``, where they have changed."""
    defaults: dict[str, Any] = {}
    for changed_in in sorted(EARLIER_DEFAULTS, reverse=True):
        if changed_in > revision:
            defaults |= EARLIER_DEFAULTS[changed_in].get(f"{kind} {name}", {})
    return defaults


def describe_resume(corrections: list[str]) -> list[str]:
    """Return the note for a resumed run that predates ``corrections``, if there are any."""
    if not corrections:
        return []
    return [
        f"This run started before a correction: {'; '.join(corrections)}. Its stored results are "
        "unchanged, and any further steps follow the corrected rule."
    ]


def describe_replay(corrections: list[str]) -> str:
    """Return why the replay of a run that predates ``corrections`` cannot match it."""
    return (
        f"A replay cannot match this run, which started before a correction: "
        f"{'; '.join(corrections)}. Its stored results are intact."
    )
