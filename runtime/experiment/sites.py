"""Joining by name: the data, the topology, the trace and the links may all name the same sites.

The first of these that has names determines the numbers of the workers. The others are reordered.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from offbeat.core.names import list_names, match_names
from offbeat.core.registry import Spec
from offbeat.topologies import Topology
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.fleet.links import LINKS
from offbeat.workers.fleet.traces import read_worker_names
from offbeat.workers.tasks import Task


@dataclass
class Sites:
    """The fleet and the topology of a run after joining.

    Attributes:
        fleet, topology: In the order of ``names``.
        names: The name of each worker; None if nothing names the workers.
        notes: Warnings about lists of names that were paired by position.
    """

    fleet: Fleet
    topology: Topology | None
    names: tuple[str, ...] | None = None
    notes: list[str] = field(default_factory=list)


def join_sites(task: Task, fleet: Fleet, topology: Topology | None) -> Sites:
    """Give each worker the node, the recorded times and the link of the site whose data it has.

    Raises:
        ConfigError: Two of these have some names in common, but not all.
    """
    sites = Sites(fleet, topology)
    known: list[tuple[str, Sequence[str]]] = []  # source, and its names in the workers' order

    def arrange(names: Sequence[str], source: str) -> list[int]:
        """Return the index in ``names`` of each worker's name."""
        found = (match_names(ours, where, names, source) for where, ours in known)
        order = next((one for one in found if one is not None), None)
        if order is None:
            order = list(range(len(names)))
            if known and len(known[0][1]) == len(names) and _may_conflict(known[0][1], names):
                sites.notes.append(
                    f"The names in {known[0][0]} ({list_names(known[0][1])}) and {source} "
                    f"({list_names(names)}) do not match, so they are paired in this order."
                )
        known.append((source, [names[at] for at in order]))
        if sites.names is None and len(names) == fleet.workers and not _is_count(names):
            sites.names = tuple(known[-1][1])
        return order

    if data_names := getattr(getattr(task, "shards", task), "site_names", None):
        arrange([str(name) for name in data_names], "the data")
    if topology is not None and topology.names is not None:
        sites.topology = topology.reorder(arrange(topology.names, "the topology"))
    if (law := fleet.law().spec) is not None and law.name == "trace":
        path = Path(law.options["file"]).expanduser()
        names = law.options["workers"] or read_worker_names(path)
        if (joined := [names[at] for at in arrange(names, f"the trace {path.name}")]) != names:
            speeds = Spec(law.name, {**law.options, "workers": joined})
            sites.fleet = replace(sites.fleet, speeds=str(speeds))
    links = None if fleet.links is None else fleet.links.spec
    if links is not None and links.name == "graph" and (names := links.options["workers"]):
        # Workers may also share routers, which have names of their own.
        wanted = next((ours for _, ours in known if sorted(ours) == sorted(names)), names)
        if wanted != names:
            table = links.table() | {"workers": list(wanted)}
            sites.fleet = replace(sites.fleet, links=LINKS.table(table))
    return sites


def _may_conflict(ours: Sequence[str], theirs: Sequence[str]) -> bool:
    """Return whether both lists identify sites. One that counts does so only beside numbers."""
    counts = _is_count(ours) + _is_count(theirs)
    return counts == 0 or (counts == 1 and all(name.isdecimal() for name in (*ours, *theirs)))


def _is_count(names: Sequence[str]) -> bool:
    """Return whether the names merely count, from 0 or from 1."""
    return any(all(name == str(i) for i, name in enumerate(names, first)) for first in (0, 1))
