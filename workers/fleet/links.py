"""The links of a fleet: what a message meets on its way from one end to another.

Ends are the workers, 0 to n-1, the server, and servers of regions, where a method has these.  How
messages share what they cross is in ``traffic``.
"""

import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Mapping, Sequence
from heapq import heappop, heappush
from typing import Annotated, Any, NamedTuple, TypeVar

from pydantic import Discriminator, Field, Tag

from offbeat.core.errors import ConfigError, nearest
from offbeat.core.input_rules import is_legacy
from offbeat.core.names import normalize_name, warn_of_similar_names
from offbeat.core.registry import File, Fraction, Natural, Registry, Spec
from offbeat.core.tables import read_table
from offbeat.workers.fleet.availability import Members, named
from offbeat.workers.fleet.speeds import MOST_S

__all__ = ["Direct", "Links", "Route", "Routed", "direct", "graph", "network"]

LINKS = Registry("network", group="offbeat.links")
SERVER = -1  # the end that is the server; that of region r is SERVER - 1 - r
Delay = Annotated[float, Field(ge=0, le=MOST_S, allow_inf_nan=False)]
Rate = Annotated[float, Field(ge=1 / MOST_S, allow_inf_nan=False)]
T = TypeVar("T")


def _form(given: Any) -> str:
    """Which form of ``Table`` it has, so that only what is wrong with that is told."""
    if not isinstance(given, list):
        return "number"
    return "matrix" if given and isinstance(given[0], list) else "list"


Table = Annotated[
    Annotated[T, Tag("number")]
    | Annotated[list[T], Tag("list")]
    | Annotated[list[list[T]], Tag("matrix")],
    Discriminator(_form),
]


class Route(NamedTuple):
    """What a message meets on its way."""

    latency_s: float = 0.0
    bandwidth: float = math.inf  # of its own line, bytes a second
    jitter_s: float = 0.0  # mean of an exponential delay on top
    loss: float = 0.0  # probability that it is lost, of gossip
    shared: tuple[int, ...] = ()  # what it crosses that others do, too: places in ``capacity``


class Links(ABC):
    """A network.

    Args:
        capacity: ``[links]``, bytes a second of those that messages share.
        lossy: whether messages may be lost.
        regions: the workers of each, where there are regions.
    """

    spec: Spec | None = None

    def __init__(
        self, capacity: Sequence[float], lossy: bool, regions: Sequence[Sequence[int]] = ()
    ) -> None:
        self.capacity = capacity
        self.lossy = lossy
        self.regions = regions
        self._routes: dict[tuple[int, int], Route] = {}

    @abstractmethod
    def check(self, workers: int) -> None:
        """Raise ConfigError where it is not one of so many workers."""

    def route(self, a: int, b: int) -> Route:
        """From end ``a`` to end ``b``; a ConfigError where it does not say where these are."""
        if (a, b) not in self._routes:
            self._routes[a, b] = self._find(a, b)
        return self._routes[a, b]

    @abstractmethod
    def _find(self, a: int, b: int) -> Route: ...


class Direct(Links):
    """See ``direct``."""

    def __init__(
        self,
        tables: Mapping[str, Any],
        regions: Mapping[str, list[int]],
        server: str | int | None,
        shared: Mapping[str, float | list[float]],
    ) -> None:
        self._tables = tables
        self._names = list(regions)
        self._shared = shared
        self._place = {w: at for at, mine in enumerate(regions.values()) for w in mine}
        self._server = server
        both = [one if isinstance(one, list) else [one, one] for one in shared.values()]
        lossy = tables["loss"] != 0
        super().__init__([rate for pair in both for rate in pair], lossy, [*regions.values()])

    def check(self, workers: int) -> None:
        names = self._names
        places = len(self._names) or workers
        of = "region" if names else "worker"
        named = Counter(worker for mine in self.regions for worker in mine)
        for worker in sorted({*range(workers), *named} if names else ()):
            if named[worker] != (worker < workers):
                raise ConfigError(
                    f"regions: worker {worker} is named {named[worker]} times; name each of "
                    f"0..{workers - 1} once"
                )
        if "server" in names:
            raise ConfigError('regions: "server" is the server; call the region something else')
        for key, table in self._tables.items():
            rows = table if isinstance(table, list) else []
            wide = [len(row) for row in rows if isinstance(row, list)]
            if rows and {len(rows), *wide} != {places}:
                raise ConfigError(
                    f"{key}: give a number, {places} (one a {of}), or so many rows of them"
                )
        if self._server not in (None, *(names or range(workers))):
            near = nearest(str(self._server), names) if names else f"; they are 0..{workers - 1}"
            raise ConfigError(f'server: there is no {of} "{self._server}"{near}')
        for name, rate in self._shared.items():
            if name not in (known := [*names, "server"]):
                raise ConfigError(f'shared: there is no region "{name}"{nearest(name, known)}')
            if isinstance(rate, list) and len(rate) != 2:
                raise ConfigError(f'shared: give "{name}" one number, or [out, in]')

    def _at(self, end: int) -> int | None:
        """The region of ``end``, or worker where there are none; None: it is outside of all."""
        if end >= 0:
            return self._place.get(end, end)
        if end < SERVER:
            return SERVER - 1 - end
        names = self._names
        server = self._server
        return names.index(server) if isinstance(server, str) else server

    def _find(self, a: int, b: int) -> Route:
        here = self._at(a)
        there = self._at(b)

        def of(key: str, *ends: int | None) -> list[float]:
            """What the lines of ``ends`` have, of which the worst counts, or what is between."""
            table = self._tables[key]
            lines = [end for end in ends if end is not None]
            if not isinstance(table, list):
                return [table] * len(lines)
            if not isinstance(table[0], list):
                return [table[end] for end in lines]
            if here is None or there is None:
                raise ConfigError(
                    f"links: {key} is a matrix, which does not say where the server is; give "
                    "server, the region or worker beside it"
                )
            return [table[here][there]]

        latency_s, jitter_s, loss = (
            max(of(key, here, there)) for key in ("latency_s", "jitter_s", "loss")
        )
        bandwidth = min(of("bandwidth", here) + of("down", there))
        crossed = []
        for at, name in enumerate(self._shared):
            inside = [end == SERVER for end in (a, b)]
            if name != "server":
                inside = [end == self._names.index(name) for end in (here, there)]
            if inside[0] != inside[1]:
                crossed.append(2 * at + inside[1])
        return Route(latency_s, bandwidth, jitter_s, loss, tuple(crossed))


@LINKS.register("direct")
def direct(
    latency_s: Table[Delay] = 0.0,
    bandwidth: Table[Rate] | None = None,
    down: Table[Rate] | None = None,
    jitter_s: Table[Delay] = 0.0,
    loss: Table[Fraction] = 0.0,
    regions: dict[str, Members | list[Natural]] | None = None,
    server: str | Natural | None = None,
    shared: dict[str, Rate | list[Rate]] | None = None,
) -> Links:
    """Every end has a line of its own; what leaves or enters a region may share another.

    A number is for all.  A list has one for each region, or for each worker where there are no
    regions, and the worse end counts.  A matrix has one for each [from][to].

    Args:
        latency_s, jitter_s, loss: see ``Fleet``.
        bandwidth: bytes a second that an end can send, and receive.
        down: that it can receive, if they are others.
        regions: name -> workers, as ``[0, 1, 2]`` or ``"0..2"``.
        server: the region, or worker, beside which it is; if left out, it is outside of all, and
            only its workers' lines count.
        shared: region, or "server" -> bytes a second of all together that passes its border, each
            way or [out, in].
    """
    up = math.inf if bandwidth is None else bandwidth
    tables = {"latency_s": latency_s, "jitter_s": jitter_s, "loss": loss, "bandwidth": up}
    tables["down"] = up if down is None else down
    workers = {
        name: mine if isinstance(mine, list) else [*named(str(mine), "regions")]
        for name, mine in (regions or {}).items()
    }
    return Direct(tables, workers, server, shared or {})


COLUMNS = {
    "source": ("source", "from"),
    "target": ("target", "to"),
    "bandwidth": ("bandwidth", "capacity"),
    "latency_s": ("latency_s",),
}
TAKEN = "a network has a header source,target,bandwidth,latency_s (bytes a second; seconds)"


class Routed(Links):
    """See ``graph``."""

    def __init__(self, path: str, workers: list[str] | None, server: str, loss: float) -> None:
        table = read_table(path, roles=COLUMNS).named(COLUMNS, TAKEN)
        if missing := COLUMNS.keys() - table.header - {"latency_s"}:
            raise ConfigError(f"{path}: has no {min(missing)}; {TAKEN}")
        rates = table.numbers("bandwidth")
        delays = table.numbers("latency_s") if "latency_s" in table.header else [0.0] * len(rates)
        if min(rates, default=1.0) < 1 / MOST_S or min(delays, default=0.0) < 0:
            raise ConfigError(f"{path}: a bandwidth is positive, and a latency_s not negative")
        pairs = [*zip(table.column("source"), table.column("target"), strict=True)]
        if not is_legacy():
            if blank := [at for at, pair in enumerate(pairs) if "" in pair]:
                raise ConfigError(f"{table.at(blank[0])} has a node without a name; {TAKEN}")
            warn_of_similar_names(path, (name for pair in pairs for name in pair))
        lines = dict(zip(pairs, zip(delays, rates, strict=True), strict=True))
        if len(lines) < len(pairs) or any(one == other for one, other in pairs):
            raise ConfigError(f"{path}: a line joins two nodes, and is there once or once each way")
        ways: dict[tuple[str, str], tuple[float, float]] = {}  # (from, to) -> delay, bandwidth
        for (one, other), facts in lines.items():
            ways |= {(one, other): facts, (other, one): lines.get((other, one), facts)}
        super().__init__([rate for _, rate in ways.values()], loss > 0)
        self._file = path
        self._workers = workers
        self._server = server
        self._loss = loss
        self._next: dict[str, list[tuple[str, float, int]]] = {}  # node -> neighbour, delay, link
        for link, ((one, other), (delay_s, _)) in enumerate(ways.items()):
            self._next.setdefault(one, []).append((other, delay_s, link))

    def check(self, workers: int) -> None:
        if self._workers is not None and len(self._workers) != workers:
            raise ConfigError(f"workers: {len(self._workers)} nodes for {workers} workers")
        names = [self._name(worker) for worker in range(workers)]
        reached = set()
        todo = names[:1]
        while todo:
            if (node := todo.pop()) not in reached:
                reached.add(node)
                todo += [other for other, *_ in self._next[node]]
        if apart := [name for name in names if name not in reached]:
            raise ConfigError(f'{self._file}: there is no way from "{names[0]}" to "{apart[0]}"')

    def _name(self, end: int) -> str:
        """The node where ``end`` is."""
        name = self._server if end == SERVER else (self._workers or {end: str(end)})[end]
        name = name if name in self._next else normalize_name(name)
        if name not in self._next:
            raise ConfigError(f'{self._file}: has no node "{name}"{nearest(name, self._next)}')
        return name

    def _find(self, a: int, b: int) -> Route:
        """Dijkstra's: least latency, then fewest links, then the first in the file."""
        start = self._name(a)
        goal = self._name(b)
        done = set()
        heap: list[tuple[float, int, tuple[int, ...], str]] = [(0.0, 0, (), start)]
        while heap:
            latency_s, hops, links, node = heappop(heap)
            if node == goal:
                return Route(latency_s, loss=self._loss, shared=links)
            if node not in done:
                done.add(node)
                for other, delay_s, link in self._next[node]:
                    heappush(heap, (latency_s + delay_s, hops + 1, (*links, link), other))
        raise ConfigError(f'{self._file}: there is no way from "{start}" to "{goal}"')


@LINKS.register("graph")
def graph(
    file: File, workers: list[str] | None = None, server: str = "server", loss: Fraction = 0.0
) -> Links:
    """Lines of a file, shared by all that goes over them; messages take the shortest way.

    It has a header ``source,target,bandwidth,latency_s``; a line carries so much each way, if the
    file does not have the way back, too.

    Args:
        file: see above.
        workers: the nodes at which they are; "0", "1" and so on, if left out.
        server: the node at which it is.
        loss: see ``Fleet``.
    """
    return Routed(file, workers, server, loss)


def network(given: Any) -> Any:
    """A network from its text or table, or as it is."""
    if isinstance(given, str):
        return LINKS.parse(given)
    return LINKS.table(given) if isinstance(given, Mapping) else given
