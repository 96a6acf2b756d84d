"""Network models: the latency, bandwidth, jitter and loss between two endpoints.

Endpoints are the workers 0 to n-1, the server (-1), and the regional servers of a hierarchical
method (-2, -3, ...). ``traffic.py`` simulates how messages share a link's bandwidth.
"""

import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Mapping, Sequence
from heapq import heappop, heappush
from typing import Annotated, Any, Literal, NamedTuple, TypeVar

from pydantic import BeforeValidator, Discriminator, Field, Tag

from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.input_rules import is_legacy
from offbeat.core.names import check_similar_names, normalize_name
from offbeat.core.registry import File, Fraction, NonNegativeInt, Registry, Spec
from offbeat.core.tables import read_table
from offbeat.workers.fleet.availability import Members, named
from offbeat.workers.fleet.speeds import MAX_DURATION_S
from offbeat.workers.fleet.units import quote_quantities, read_bandwidth, read_seconds

LINKS = Registry("network", group="offbeat.links")
SERVER = -1  # the server's endpoint; that of region r's server is SERVER - 1 - r
MACHINE = "machine{}"  # the regions of ``describe_machines``
Delay = Annotated[
    float, Field(ge=0, le=MAX_DURATION_S, allow_inf_nan=False), BeforeValidator(read_seconds)
]
Rate = Annotated[
    float, Field(ge=1 / MAX_DURATION_S, allow_inf_nan=False), BeforeValidator(read_bandwidth)
]
Sharing = Literal["fair", "tcp"]


def _classify_table(given: object) -> str:
    """Return which alternative of ``Table`` a value is, so that errors mention only that one."""
    if not isinstance(given, list):
        return "number"
    return "matrix" if given and isinstance(given[0], list) else "list"


T = TypeVar("T")
Table = Annotated[
    Annotated[T, Tag("number")]
    | Annotated[list[T], Tag("list")]
    | Annotated[list[list[T]], Tag("matrix")],
    Discriminator(_classify_table),
]


class Route(NamedTuple):
    """The properties of the path that a message takes from one endpoint to another."""

    latency_s: float = 0.0
    bandwidth: float = math.inf  # bytes per second of the sender's own link
    jitter_s: float = 0.0  # mean of an additional exponential delay
    loss: float = 0.0  # probability that a gossip message is lost
    shared: tuple[int, ...] = ()  # the shared links that it crosses, as indices into ``capacity``


class Links(ABC):
    """Base class of network models. A subclass implements ``check`` and ``_find``.

    Args:
        capacity: Bytes per second of each link that messages share.
        lossy: Whether messages may be lost.
        regions: The workers of each region, if there are regions.
    """

    spec: Spec | None = None
    sharing: Sharing | None = None  # of shared links among a server's messages; None is "fair"

    def __init__(
        self, capacity: Sequence[float], lossy: bool, regions: Sequence[Sequence[int]] = ()
    ) -> None:
        self.capacity = capacity
        self.lossy = lossy
        self.regions = regions
        self._routes: dict[tuple[int, int], Route] = {}

    @abstractmethod
    def check(self, workers: int) -> None:
        """Raise ConfigError if the network does not fit a fleet of this many workers."""

    def route(self, a: int, b: int) -> Route:
        """Return the route from endpoint ``a`` to ``b``; raises ConfigError if there is none."""
        if (a, b) not in self._routes:
            self._routes[a, b] = self._find(a, b)
        return self._routes[a, b]

    @abstractmethod
    def _find(self, a: int, b: int) -> Route: ...


class Direct(Links):
    """The network that ``direct`` builds: a link per endpoint, and shared links between regions."""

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
        self._place = {w: at for at, members in enumerate(regions.values()) for w in members}
        self._server = server
        both = [one if isinstance(one, list) else [one, one] for one in shared.values()]
        lossy = tables["loss"] != 0
        super().__init__([rate for pair in both for rate in pair], lossy, [*regions.values()])

    def check(self, workers: int) -> None:
        names = self._names
        places = len(self._names) or workers
        unit = "region" if names else "worker"
        mentions = Counter(worker for members in self.regions for worker in members)
        for worker in sorted({*range(workers), *mentions} if names else ()):
            if mentions[worker] != (worker < workers):
                raise ConfigError(
                    f"regions: worker {worker} is named {mentions[worker]} times; name each of "
                    f"0..{workers - 1} once"
                )
        if "server" in names:
            raise ConfigError('regions: "server" is the server; call the region something else')
        for key, table in self._tables.items():
            rows = table if isinstance(table, list) else []
            widths = [len(row) for row in rows if isinstance(row, list)]
            if rows and {len(rows), *widths} != {places}:
                raise ConfigError(
                    f"{key}: use a number, a list of {places} (one per {unit}), or a square matrix"
                )
        if self._server not in (None, *(names or range(workers))):
            hint = (
                suggest_name(str(self._server), names) if names else f"; they are 0..{workers - 1}"
            )
            raise ConfigError(f'server: there is no {unit} "{self._server}"{hint}')
        for name, rate in self._shared.items():
            if name not in (known := [*names, "server"]):
                raise ConfigError(f'shared: there is no region "{name}"{suggest_name(name, known)}')
            if isinstance(rate, list) and len(rate) != 2:
                raise ConfigError(f'shared: "{name}" needs one number, or [out, in]')

    def _locate(self, end: int) -> int | None:
        """Return an endpoint's region, or its worker without regions; None if it has neither."""
        if end >= 0:
            return self._place.get(end, end)
        if end < SERVER:
            return SERVER - 1 - end
        names = self._names
        server = self._server
        return names.index(server) if isinstance(server, str) else server

    def _find(self, a: int, b: int) -> Route:
        source = self._locate(a)
        target = self._locate(b)

        def look_up(key: str, *ends: int | None) -> list[float]:
            """Return the values of ``key`` for ``ends``, or for the pair if it is a matrix."""
            table = self._tables[key]
            lines = [end for end in ends if end is not None]
            if not isinstance(table, list):
                return [table] * len(lines)
            if not isinstance(table[0], list):
                return [table[end] for end in lines]
            if source is None or target is None:
                raise ConfigError(
                    f"links: {key} is a matrix, which does not say where the server is; set "
                    "server to the region or worker beside it"
                )
            return [table[source][target]]

        latency_s, jitter_s, loss = (
            max(look_up(key, source, target)) for key in ("latency_s", "jitter_s", "loss")
        )
        bandwidth = min(look_up("bandwidth", source) + look_up("down", target))
        crossed = []
        for at, name in enumerate(self._shared):
            inside = [end == SERVER for end in (a, b)]
            if name != "server":
                inside = [end == self._names.index(name) for end in (source, target)]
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
    regions: dict[str, Members | list[NonNegativeInt]] | None = None,
    server: str | NonNegativeInt | None = None,
    shared: dict[str, Rate | list[Rate]] | None = None,
    sharing: Sharing | None = None,
) -> Links:
    """Each endpoint has its own link; traffic that enters or leaves a region may share another.

    Each of the first five options is one number for all links, a list with one entry per region
    (or per
    worker, without regions) of which the worse end counts, or a matrix indexed [from][to].

    Args:
        latency_s: Seconds that a message takes.
        bandwidth: Bytes per second that an endpoint can send, and by default receive.
        down: Bytes per second that an endpoint can receive.
        jitter_s: Mean of an additional exponential delay.
        loss: Probability that a gossip message is lost.
        regions: The workers of each named region, as ``[0, 1, 2]`` or ``"0..2"``.
        server: The region or worker where the server is. By default it is outside of all, and
            only the
            workers' links count.
        shared: For a region or "server", the total bytes per second across its border: one
            number for both directions, or [out, in].
        sharing: How messages to and from a server divide a shared link. "fair", the default:
            equally, which keeps equal workers in step. "tcp": in random shares, so that workers
            drift apart and use both directions at once, as real ones do.
    """
    up = math.inf if bandwidth is None else bandwidth
    tables = {"latency_s": latency_s, "jitter_s": jitter_s, "loss": loss, "bandwidth": up}
    tables["down"] = up if down is None else down
    workers = {
        name: members if isinstance(members, list) else [*named(str(members), "regions")]
        for name, members in (regions or {}).items()
    }
    links = Direct(tables, workers, server, shared or {})
    links.sharing = sharing
    return links


def describe_switch(bandwidth: float, latency_s: float = 0.0) -> dict[str, Any]:
    """Return the table of a TCP network in which each worker and the server has one such link."""
    return {
        "name": "direct",
        "latency_s": latency_s,
        "bandwidth": bandwidth,
        "shared": {"server": bandwidth},
        "sharing": "tcp",
    }


def describe_machines(workers: int, machines: int, link: Mapping[str, float]) -> dict[str, Any]:
    """Return the table of a network in which the workers of each machine share one ``link``.

    Messages within a machine take no time. A server is on the first machine.
    """
    size = workers // machines
    names = [MACHINE.format(index) for index in range(machines)]
    regions = {name: list(range(at * size, (at + 1) * size)) for at, name in enumerate(names)}
    table: dict[str, Any] = {"name": "direct", "regions": regions, "server": names[0]}
    for key, value in link.items():
        if key == "bandwidth":
            table |= {"shared": dict.fromkeys(names, value), "sharing": "tcp"}
        else:
            table[key] = [[0.0 if one == other else value for other in names] for one in names]
    return table


COLUMNS = {
    "source": ("source", "from"),
    "target": ("target", "to"),
    "bandwidth": ("bandwidth", "capacity"),
    "latency_s": ("latency_s",),
}
EXPECTED_FORMAT = (
    "a network has a header source,target,bandwidth,latency_s (bytes per second; seconds)"
)


class Routed(Links):
    """The network that ``graph`` builds: shared links from a file, with shortest-path routing."""

    def __init__(self, path: str, workers: list[str] | None, server: str, loss: float) -> None:
        table = read_table(path, COLUMNS).named(COLUMNS, EXPECTED_FORMAT)
        if missing := COLUMNS.keys() - table.header - {"latency_s"}:
            raise ConfigError(f"{path}: has no {min(missing)}; {EXPECTED_FORMAT}")
        rates = table.numbers("bandwidth")
        delays = table.numbers("latency_s") if "latency_s" in table.header else [0.0] * len(rates)
        if min(rates, default=1.0) < 1 / MAX_DURATION_S or min(delays, default=0.0) < 0:
            raise ConfigError(f"{path}: bandwidth must be positive, and latency_s not negative")
        pairs = [*zip(table.column("source"), table.column("target"), strict=True)]
        if not is_legacy():
            if blank := [at for at, pair in enumerate(pairs) if "" in pair]:
                raise ConfigError(
                    f"{table.at(blank[0])} has a node without a name; {EXPECTED_FORMAT}"
                )
            check_similar_names(path, (name for pair in pairs for name in pair))
        lines = dict(zip(pairs, zip(delays, rates, strict=True), strict=True))
        if len(lines) < len(pairs) or any(one == other for one, other in pairs):
            raise ConfigError(f"{path}: a link must join two nodes, at most once in each direction")
        directed: dict[tuple[str, str], tuple[float, float]] = {}  # (from, to) -> delay, bandwidth
        for (one, other), properties in lines.items():
            directed |= {
                (one, other): properties,
                (other, one): lines.get((other, one), properties),
            }
        super().__init__([rate for _, rate in directed.values()], loss > 0)
        self._file = path
        self._workers = workers
        self._server = server
        self._loss = loss
        self._next: dict[str, list[tuple[str, float, int]]] = {}  # node -> neighbour, delay, link
        for link, ((one, other), (delay_s, _)) in enumerate(directed.items()):
            self._next.setdefault(one, []).append((other, delay_s, link))

    def check(self, workers: int) -> None:
        if self._workers is not None and len(self._workers) != workers:
            raise ConfigError(f"workers: {len(self._workers)} nodes for {workers} workers")
        names = [self._find_node(worker) for worker in range(workers)]
        reached = set()
        todo = names[:1]
        while todo:
            if (node := todo.pop()) not in reached:
                reached.add(node)
                todo += [other for other, *_ in self._next[node]]
        if unreachable := [name for name in names if name not in reached]:
            raise ConfigError(
                f'{self._file}: there is no route from "{names[0]}" to "{unreachable[0]}"'
            )

    def _find_node(self, end: int) -> str:
        """Return the name of the node that an endpoint is attached to."""
        name = self._server if end == SERVER else (self._workers or {end: str(end)})[end]
        name = name if name in self._next else normalize_name(name)
        if name not in self._next:
            raise ConfigError(f'{self._file}: has no node "{name}"{suggest_name(name, self._next)}')
        return name

    def _find(self, a: int, b: int) -> Route:
        """Run Dijkstra's algorithm: least latency, then fewest links, then first in the file."""
        start = self._find_node(a)
        goal = self._find_node(b)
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
        raise ConfigError(f'{self._file}: there is no route from "{start}" to "{goal}"')


@LINKS.register("graph")
def graph(
    file: File,
    workers: list[str] | None = None,
    server: str = "server",
    loss: Fraction = 0.0,
    sharing: Sharing | None = None,
) -> Links:
    """A network of shared links from a file; messages take the route with the least latency.

    Args:
        file: A table with the header ``source,target,bandwidth,latency_s``. A row applies to both
            directions, unless the reverse direction has its own row.
        workers: The node of each worker; by default "0", "1" and so on.
        server: The server's node.
        loss: Probability that a gossip message is lost.
        sharing: How messages to and from a server divide a link, as in ``direct``.
    """
    links = Routed(file, workers, server, loss)
    links.sharing = sharing
    return links


def network(given: object) -> object:
    """Build a network from a spec string or a table; return any other value unchanged."""
    if isinstance(given, str):
        return LINKS.parse(quote_quantities(given))
    return LINKS.table(given) if isinstance(given, Mapping) else given
