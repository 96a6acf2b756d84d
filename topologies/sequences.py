"""The built-in time-varying graphs: periodic sequences, and graphs redrawn in every round."""

import math
from collections.abc import Mapping, Sequence
from operator import itemgetter
from typing import Annotated, Any

import networkx as nx
import numpy as np
from numpy.typing import NDArray
from pydantic import Field
from scipy import sparse

from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.registry import File, Holds, Positive, PositiveInt, Seed
from offbeat.core.tables import parse_integer, parse_integers, read_table
from offbeat.topologies.contract import TOPOLOGIES, Topology
from offbeat.topologies.convert import alternate, as_topology, convert_rounds
from offbeat.topologies.files import COLUMNS, ends
from offbeat.topologies.graphs import (
    Probability,
    check_regular_degree,
    cyclic,
    draw_regular_graph,
    drawn_shifts,
    levels,
)
from offbeat.topologies.weights import Edges, check_connected, metropolis_pairs, pairwise

Nodes = Sequence[int]
Part = Annotated[Any, Holds(TOPOLOGIES)]  # a spec string, or whatever ``as_topology`` converts
Pairs = list[tuple[int, int, float]]  # (i, j, w_ij = w_ji) of one round

EPIDEMIC_DEGREE = 4
MAX_ROUNDS = 100_000  # in a file of timed edges


@TOPOLOGIES.register("one-peer-exponential")
def one_peer_exponential(n: PositiveInt) -> Topology:
    """Round t: i sends to i + 2^t; exact after log2 n rounds if n is a power of two.

    W = (I + S_{2^(t mod ceil(log2 n))})/2.  Ying et al., NeurIPS 2021.
    """
    half = sparse.eye_array(n) / 2
    return Topology(
        n, lambda t: half + cyclic(n, 2**t) / 2, period=max(1, levels(n)), directed=n > 2
    )


@TOPOLOGIES.register("one-peer-hypercube")
def one_peer_hypercube(n: PositiveInt) -> Topology:
    """Round k: i averages with i xor 2^k, and rests if there is no such node.

    It repeats after ceil(log2 n) rounds, which give the exact mean if n is a power of two.
    """

    def matrix(k: int) -> sparse.csr_array:
        upper = np.flatnonzero(np.arange(n) & 2**k)
        return pairwise(n, upper - 2**k, upper, 0.5)

    return Topology(n, matrix, period=max(1, levels(n)))


@TOPOLOGIES.register("hyper-hypercube")
def hyper_hypercube(n: PositiveInt, peers: PositiveInt = 1) -> Topology:
    """Hyper-hypercube: exact consensus if n is a product of factors of at most peers + 1.

    Round l averages groups of f_l nodes, where n = f_1 f_2 ... (Takezawa et al., NeurIPS 2023).
    """
    factors = _factorize_fully(n, peers + 1)
    if factors is None:
        raise ConfigError(
            f"{n} is not a product of numbers up to {peers + 1}: use more peers, or base({n})"
        )
    return _cycle_rounds(n, _list_hypercube_rounds(range(n), factors))


@TOPOLOGIES.register("simple-base")
def simple_base(n: PositiveInt, peers: PositiveInt = 1) -> Topology:
    """Exact consensus of any n, at most ``peers`` neighbours a round: the Simple Base Graph."""
    return _cycle_rounds(n, _list_simple_base_rounds(range(n), peers + 1))


@TOPOLOGIES.register("base")
def base(n: PositiveInt, peers: PositiveInt = 1) -> Topology:
    """Exact consensus of any n, at most ``peers`` neighbours a round: the Base-(k+1) Graph.

    At most 2 log_{k+1}(n) + 2 rounds, k = ``peers``.  Takezawa et al., Beyond Exponential Graph,
    NeurIPS 2023.
    """
    max_group = peers + 1
    simple = _list_simple_base_rounds(range(n), max_group)
    factors, q = _factorize(n, max_group)
    within = [_list_simple_base_rounds(range(at, at + q), max_group) for at in range(0, n, q)]
    across = [_list_hypercube_rounds(range(at, n, q), factors) for at in range(q)]
    rounds = _merge_rounds(within) + _merge_rounds(across)
    return _cycle_rounds(n, rounds if len(rounds) < len(simple) else simple)


def _cycle_rounds(n: int, rounds: list[Pairs]) -> Topology:
    """Return the topology that cycles through ``rounds``. A single node has one idle round."""

    def matrix(k: int) -> sparse.csr_array:
        i, j, w = np.array(rounds[k] if rounds else []).reshape(-1, 3).T
        return pairwise(n, i.astype(int), j.astype(int), w)

    return Topology(n, matrix, period=max(1, len(rounds)))


def _factorize(n: int, max_group: int) -> tuple[list[int], int]:
    """Write n = f_1 f_2 ... q, greedily with f <= ``max_group``; return the f, ascending, and q."""
    factors = []
    for f in range(max_group, 1, -1):
        while n % f == 0:
            factors.append(f)
            n //= f
    return factors[::-1], n


def _factorize_fully(n: int, max_group: int) -> list[int] | None:
    factors, rest = _factorize(n, max_group)
    return factors if rest == 1 else None


def _list_hypercube_rounds(nodes: Nodes, factors: list[int]) -> list[Pairs]:
    """Return the rounds in which round l averages groups of f_l nodes, f_1 ... f_{l-1} apart."""
    rounds = []
    stride = 1
    for f in factors:
        block = stride * f
        pairs = []
        for at in range(0, len(nodes), block):
            for first in range(at, at + stride):
                group = nodes[first : at + block : stride]
                pairs += [(group[a], group[b], 1 / f) for b in range(f) for a in range(b)]
        rounds.append(pairs)
        stride = block
    return rounds


def _list_simple_base_rounds(nodes: Nodes, max_group: int) -> list[Pairs]:
    """Return the Simple Base Graph's rounds on ``nodes``; ``max_group`` is the paper's k + 1."""
    n = len(nodes)
    factors, rest = _factorize(n, max_group)
    if rest == 1:
        return _list_hypercube_rounds(nodes, factors)
    # n = sum_l a_l (k+1)^p_l: V_l consecutive, cut into a_l parts of (k+1)^p_l nodes.
    parts: list[list[Nodes]] = []
    power = max_group ** int(math.log(n, max_group) + 1)
    at = 0
    while at < n:
        digit = (n - at) // power
        if digit:
            parts.append([nodes[at + a * power : at + (a + 1) * power] for a in range(digit)])
        at = at + digit * power
        power = power // max_group
    groups = [_join_groups(cut) for cut in parts]

    # Phase 1: each V_l reaches its own mean.
    group_rounds = [
        _list_hypercube_rounds(group, _factorize_fully(len(group), max_group) or [])
        for group in groups
    ]
    rounds = [
        [edge for sequence in group_rounds if sequence for edge in sequence[r % len(sequence)]]
        for r in range(len(group_rounds[0]))
    ]

    # Phase 2, round r: all later nodes exchange with V_r, whose parts then average again.
    inner = [
        _merge_rounds(
            [
                _list_hypercube_rounds(part, _factorize_fully(len(part), max_group) or [])
                for part in cut
            ]
        )
        if len(cut[0]) > 1
        else sequence
        for cut, sequence in zip(parts, group_rounds, strict=True)
    ]
    last = len(parts) - 1
    for r in range(len(inner[0]) + 1):
        edges: Pairs = []
        if r < last:
            left = sum(map(len, groups[r:]))
            weight = len(groups[r]) / (len(parts[r]) * left)
            later = _join_groups(groups[r + 1 :])
            # The t-th later node meets the t-th node of every part: each is used once.
            edges += [(i, part[t], weight) for t, i in enumerate(later) for part in parts[r]]
        for at, sequence in enumerate(inner):
            step = r - min(at + 1, last)
            if 0 <= step < len(sequence):
                edges += sequence[step]
        rounds.append(edges)
    return rounds


def _join_groups(parts: Sequence[Nodes]) -> list[int]:
    """Concatenate groups of nodes."""
    return [node for part in parts for node in part]


def _merge_rounds(sequences: list[list[Pairs]]) -> list[Pairs]:
    """Merge sequences of equal length on disjoint nodes, round by round."""
    return [[edge for edges in step for edge in edges] for step in zip(*sequences, strict=True)]


@TOPOLOGIES.register("equidyn")
def equidyn(
    n: PositiveInt,
    eta: Annotated[float, Field(gt=0, le=1)] = 0.5,
    shifts: PositiveInt | None = None,
    directed: bool = False,
    seed: Seed = 0,
) -> Topology:
    """EquiDyn: one peer per round at a random distance, with a spectral gap independent of n.

    Each round draws a from 1..n-1, or from a list of ``shifts`` of them drawn once.  Directed:
    W = (1-eta) I + eta [I/n + (1 - 1/n) S_a]; undirected: a matching of i with i + a, made
    greedily from a random node on, in the place of S_a.  eta = 1 mixes badly.  EquiTopo, Song et
    al., NeurIPS 2022.
    """
    if n == 1:
        return _cycle_rounds(1, [])
    known = drawn_shifts(n, shifts, "equidyn shifts", seed) if shifts else range(1, n)
    rest = sparse.eye_array(n) * (1 - eta + eta / n)

    def matrix(k: int) -> sparse.csr_array:
        generator = rng(seed, "equidyn", index=k)
        a = int(generator.choice(known))
        start = int(generator.integers(n))
        peer = cyclic(n, a) if directed else matched(n, a, start)
        return rest + eta * (1 - 1 / n) * peer

    return Topology(n, matrix, period=None, directed=directed)


def matched(n: int, a: int, start: int) -> sparse.csr_array:
    """Return the permutation ``[n, n]`` that pairs i with i + a, greedily from node ``start``."""
    peer = np.arange(n)
    for i in range(start, start + n):
        i, j = i % n, (i + a) % n
        if peer[i] == i and peer[j] == j:
            peer[i], peer[j] = j, i
    return sparse.csr_array((np.ones(n), (np.arange(n), peer)), shape=(n, n))


@TOPOLOGIES.register("matching")
def matching(n: PositiveInt, seed: Seed = 0) -> Topology:
    """A new random matching in each round, whose pairs average. If n is odd, one node rests."""

    def matrix(k: int) -> sparse.csr_array:
        order = rng(seed, "matching", index=k).permutation(n)[: n - n % 2]
        return pairwise(n, order[::2], order[1::2], 0.5)

    return Topology(n, matrix, period=None)


@TOPOLOGIES.register("epidemic")
def epidemic(n: PositiveInt, degree: PositiveInt | None = None, seed: Seed = 0) -> Topology:
    """A new random regular graph in each round, with equal weights: Epidemic Learning's EL-Oracle.

    The ``degree`` is 4 by default, or n - 1 if that is less. A single round need not be connected.
    De Vos et al., NeurIPS 2023.
    """
    neighbours = min(EPIDEMIC_DEGREE, n - 1) if degree is None else degree
    check_regular_degree(n, neighbours)

    def matrix(k: int) -> sparse.csr_array:
        edges = draw_regular_graph(n, neighbours, rng(seed, "epidemic", index=k))
        return (edges.hears + sparse.eye_array(n, format="csr")) / (neighbours + 1)

    return Topology(n, matrix, period=None)


@TOPOLOGIES.register("random-edge")
def random_edge(n: PositiveInt, seed: Seed = 0) -> Topology:
    """Two random nodes average, all others rest (randomised gossip, Boyd et al., 2006)."""

    def matrix(k: int) -> sparse.csr_array:
        pair = rng(seed, "random-edge", index=k).choice(n, size=(2, min(1, n - 1)), replace=False)
        return pairwise(n, pair[0], pair[1], 0.5)

    return Topology(n, matrix, period=None)


@TOPOLOGIES.register("dropout")
def dropout(of: Part, p: Probability = 0.1, recompute: bool = False, seed: Seed = 0) -> Topology:
    """Another topology whose edges each fail with probability p, independently in each round.

    A failed edge's weight is added to the self-weights of both its ends. With ``recompute``, the
    remaining edges get Metropolis-Hastings weights instead.
    """
    source = _build_undirected(of, seed, "dropout")

    def matrix(k: int) -> sparse.csr_array:
        edges = sparse.triu(source.matrix(k), k=1, format="coo")
        kept = rng(seed, "dropout", index=k).random(edges.nnz) >= p
        i = edges.row[kept]
        j = edges.col[kept]
        if recompute:
            return metropolis_pairs(source.n, i, j)
        return pairwise(source.n, i, j, edges.data[kept])

    return Topology(source.n, matrix, period=None, names=source.names)


@TOPOLOGIES.register("permuted")
def permuted(of: Part, seed: Seed = 0) -> Topology:
    """Another topology whose nodes are randomly permuted in each round."""
    source = _build_topology(of, seed)

    def matrix(k: int) -> sparse.csr_array:
        w = source.matrix(k).tocoo()
        place = rng(seed, "permuted", index=k).permutation(source.n)
        return sparse.csr_array((w.data, (place[w.row], place[w.col])), shape=w.shape)

    return Topology(source.n, matrix, period=None, directed=source.directed, names=source.names)


@TOPOLOGIES.register("mobile")
def mobile(
    n: PositiveInt, radius: Positive = 0.4, leg: PositiveInt = 20, seed: Seed = 0
) -> Topology:
    """Nodes move between random points of the unit square, and connect within ``radius``.

    In this random waypoint model, each node moves straight to its next point in ``leg`` rounds.
    Legs
    have equal duration rather than equal speed, so that round k can be computed without the rounds
    before it. The weights are Metropolis-Hastings; an isolated node keeps its vector.
    """

    def find_positions(k: int) -> NDArray:
        clock = k + rng(seed, "mobile start").integers(leg, size=n)  # stagger the turns
        number, done = np.divmod(clock, leg)
        first = k // leg
        waypoints = np.array(
            [rng(seed, "mobile", index=first + ahead).random((n, 2)) for ahead in (0, 1, 2)]
        )
        at = number - first
        node = np.arange(n)
        return (
            waypoints[at, node]
            + (waypoints[at + 1, node] - waypoints[at, node]) * (done / leg)[:, None]
        )

    def find_edges(k: int) -> NDArray:
        from scipy.spatial import cKDTree  # slow to load

        return cKDTree(find_positions(k)).query_pairs(radius, output_type="ndarray").reshape(-1, 2)

    def graph(k: int) -> nx.Graph:
        drawn = nx.Graph()
        drawn.add_nodes_from(
            (i, {"pos": tuple(at)}) for i, at in enumerate(find_positions(k).tolist())
        )
        drawn.add_edges_from(find_edges(k).tolist())
        return drawn

    return Topology(n, lambda k: metropolis_pairs(n, *find_edges(k).T), graph=graph, period=None)


@TOPOLOGIES.register("b-connected")
def b_connected(of: Part, parts: PositiveInt = 2, seed: Seed = 0) -> Topology:
    """A fixed graph's edges in random ``parts``, one per round: any B = parts rounds connect.

    Each round's edges get Metropolis-Hastings weights.
    """
    source = _build_undirected(of, seed, "b-connected")
    if source.period != 1:
        raise ConfigError("b-connected needs a fixed graph, not a time-varying one")
    i, j = sparse.triu(source.matrix(), k=1).nonzero()
    cut = np.array_split(rng(seed, "b-connected").permutation(len(i)), parts)
    return Topology(
        source.n,
        lambda k: metropolis_pairs(source.n, i[cut[k]], j[cut[k]]),
        period=parts,
        names=source.names,
    )


@TOPOLOGIES.register("cycle")
def cycle(of: list[Part], seed: Seed = 0) -> Topology:
    """Several topologies in turn. A time-varying one advances by one round on each of its turns."""
    turns = [one if isinstance(one, nx.Graph) else _build_topology(one, seed) for one in of]
    return alternate(convert_rounds(turns))


TIMED_FORMAT = (
    "a line is round,i,j, or a header names the columns time, source and target in any order"
)


@TOPOLOGIES.register("timed")
def timed(file: File, n: PositiveInt | None = None, allow_disconnected: bool = False) -> Topology:
    """Undirected edges from a file of lines "round,i,j"; after its last round it starts again.

    Metropolis-Hastings weights of the round's edges.  A header may name the columns, in any order:
    time, source, target.  Nodes are those in the file, or with ``n`` the numbers 0..n-1.
    """
    edges, names = _read_timed_edges(file, n)
    size = n or len(names)
    node_names = None if n or names == [str(i) for i in range(size)] else names
    if not allow_disconnected:
        check_connected(Edges(size, *edges[:, 1:].T, names=node_names))

    def matrix(k: int) -> sparse.csr_array:
        return metropolis_pairs(size, *edges[edges[:, 0] == k, 1:].T)

    return Topology(size, matrix, period=int(edges[-1, 0]) + 1, names=node_names)


def _read_timed_edges(file: str, n: int | None) -> tuple[NDArray, list[str]]:
    """Return ``(round, i, j)`` of each edge as an array ``[m, 3]``, and the nodes' names."""
    table = read_table(file, COLUMNS)
    has_header = table.has_names
    if not table.rows:
        raise ConfigError(f"{file}: has no edges; {TIMED_FORMAT}")
    table = table.named(COLUMNS, TIMED_FORMAT, ("time", "source", "target"))
    if {*table.header} != {"time", "source", "target"}:
        raise ConfigError(f"{file}: has the columns {', '.join(table.header)}; {TIMED_FORMAT}")
    names, src, dst = ends(table)
    numbers = parse_integers(names) or [-1] * len(names)
    rows = []
    for at, (word, *edge) in enumerate(zip(table.column("time"), src, dst, strict=True)):
        t = parse_integer(word)
        (i, j) = edge if n is None else [numbers[node] for node in edge]
        if t is None or t < 0 or i == j or (n is not None and not 0 <= min(i, j) <= max(i, j) < n):
            among = "" if n is None else f" among nodes 0..{n - 1}"
            raise ConfigError(f"{table.at(at)} is not round,i,j{among}")
        if t >= MAX_ROUNDS:
            raise ConfigError(
                f"{table.at(at)}: round {t} is beyond {MAX_ROUNDS:,}; number rounds from 0"
            )
        rows.append((t, min(i, j), max(i, j)))
    last = parse_integers(table.column("target"))
    if not has_header and last == sorted(last or ()) and rows != sorted(rows, key=itemgetter(0)):
        raise ConfigError(
            f"{table.at(0)}: its last column may be the time; name the columns in a header, as "
            "source,target,time"
        )
    return np.array(sorted(set(rows))), names


def _build_topology(of: object, seed: int) -> Topology:
    """Build a topology from a spec or a graph; ``seed`` applies unless the spec sets one."""
    given = as_topology(of)
    if isinstance(given, str):
        given = TOPOLOGIES.parse(given, seed=seed)
    elif isinstance(given, Mapping):
        given = TOPOLOGIES.table(given, seed=seed)
    if not isinstance(given, Topology):
        raise ConfigError(f'"of" must be a topology, its spec string or a graph, not {of!r}.')
    return given


def _build_undirected(of: object, seed: int, name: str) -> Topology:
    topology = _build_topology(of, seed)
    if topology.directed:
        raise ConfigError(
            f"{name} needs an undirected topology: without an edge back, columns would not sum to 1"
        )
    return topology
