"""The built-in fixed graphs. Regular families are built as arrays, to scale to 100,000 nodes.

For any other networkx graph, use ``from_networkx``. Each function takes the number of nodes ``n``
and ``weights``: the name of a rule for the mixing weights, or a matrix.
"""

import math
from collections.abc import Callable, Iterable
from typing import Annotated

import networkx as nx
import numpy as np
from pydantic import Field
from scipy import sparse

from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.registry import NonNegativeInt, Positive, PositiveInt, Seed
from offbeat.topologies.contract import TOPOLOGIES, Topology
from offbeat.topologies.convert import build_fixed
from offbeat.topologies.convert import from_matrix as from_matrix
from offbeat.topologies.convert import from_networkx as from_networkx
from offbeat.topologies.weights import Edges, Weights

__all__ = [
    "barbell",
    "complete",
    "cyclic",
    "drawn_shifts",
    "equistatic",
    "erdos_renyi",
    "exponential",
    "from_matrix",
    "from_networkx",
    "geometric",
    "grid",
    "hypercube",
    "levels",
    "margulis",
    "paley",
    "path",
    "random_regular",
    "ring",
    "social",
    "star",
    "torus",
    "undirected_exponential",
    "watts_strogatz",
]

MAX_DRAWS = 100  # attempts at drawing a connected random graph
MAX_NETWORKX_NODES = (
    10_000  # above this many nodes, networkx needs seconds to minutes for a regular graph
)

Probability = Annotated[float, Field(ge=0, le=1)]


@TOPOLOGIES.register("ring")
def ring(n: PositiveInt, weights: Weights = "metropolis") -> Topology:
    """A ring: each node is connected to the previous and the next one."""
    return build_fixed(_build_circulant(n, [1]), weights)


@TOPOLOGIES.register("path")
def path(n: PositiveInt, weights: Weights = "metropolis") -> Topology:
    """A path: a ring without the edge between the last node and the first."""
    return build_fixed(Edges(n, np.arange(n - 1), np.arange(1, n)), weights)


@TOPOLOGIES.register("star")
def star(n: PositiveInt, weights: Weights = "metropolis") -> Topology:
    """A star: node 0 is connected to all others."""
    edges = Edges(n, np.zeros(n - 1, int), np.arange(1, n))
    return build_fixed(edges, weights, lambda k: _add_positions(edges, {0: (0, 0)}))


@TOPOLOGIES.register("complete")
def complete(n: PositiveInt, weights: Weights = "metropolis") -> Topology:
    """The complete graph: one round gives every node the exact mean."""
    return build_fixed(Edges(n, *np.triu_indices(n, 1)), weights)


@TOPOLOGIES.register("grid")
def grid(rows: PositiveInt, columns: PositiveInt, weights: Weights = "metropolis") -> Topology:
    """A two-dimensional grid of rows x columns nodes."""
    at = np.arange(rows * columns).reshape(rows, columns)
    edges = Edges(at.size, np.append(at[:-1], at[:, :-1]), np.append(at[1:], at[:, 1:]))

    def graph(k: int) -> nx.Graph:
        return _add_positions(edges, {i: (i % columns, -(i // columns)) for i in range(edges.n)})

    return build_fixed(edges, weights, graph)


@TOPOLOGIES.register("torus")
def torus(rows: PositiveInt, columns: PositiveInt, weights: Weights = "metropolis") -> Topology:
    """A two-dimensional grid whose opposite sides are joined."""
    at = np.arange(rows * columns).reshape(rows, columns)
    return build_fixed(Edges(at.size, [at, at], [np.roll(at, -1, 0), np.roll(at, -1, 1)]), weights)


@TOPOLOGIES.register("hypercube")
def hypercube(n: PositiveInt, weights: Weights = "metropolis") -> Topology:
    """A hypercube: nodes whose numbers differ in one bit are neighbours; n is a power of two."""
    dimension = n.bit_length() - 1
    if n != 2**dimension:
        raise ConfigError(
            f"a hypercube has 2^d nodes, not {n}; use {2**dimension} or {2 ** (dimension + 1)}"
        )
    i = np.tile(np.arange(n), (dimension, 1))
    return build_fixed(Edges(n, i, i ^ 2 ** np.arange(dimension)[:, None]), weights)


@TOPOLOGIES.register("exponential")
def exponential(n: PositiveInt, weights: Weights = "uniform") -> Topology:
    """Directed: i sends to i + 1, i + 2, i + 4, ... (Ying et al., NeurIPS 2021)."""
    return build_fixed(
        _build_circulant(n, (2**b for b in range(levels(n))), directed=True), weights
    )


@TOPOLOGIES.register("undirected-exponential")
def undirected_exponential(n: PositiveInt, weights: Weights = "metropolis") -> Topology:
    """Each node is connected to those at the distances 1, 2, 4, ... on a ring."""
    return build_fixed(_build_circulant(n, (2**b for b in range(levels(n)))), weights)


def _build_circulant(n: int, shifts: Iterable[int], *, directed: bool = False) -> Edges:
    """Return the edges from each node i to i + a modulo n, for each a in ``shifts``."""
    a = np.array(list(shifts), int)[:, None]
    i = np.tile(np.arange(n), (len(a), 1))
    return Edges(n, i, (i + a) % n, directed=directed)


def _add_positions(edges: Edges, places: dict[int, tuple[int, int]]) -> nx.Graph:
    """Return the networkx graph of ``edges``, with positions for drawing."""
    nx.set_node_attributes(edges.graph, places, "pos")
    return edges.graph


def levels(n: int) -> int:
    """Return ceil(log2 n).

    >>> [levels(n) for n in (1, 2, 3, 8, 9)]
    [0, 1, 2, 3, 4]
    """
    return (n - 1).bit_length()


@TOPOLOGIES.register("erdos-renyi")
def erdos_renyi(
    n: PositiveInt, p: Probability = 0.3, weights: Weights = "metropolis", seed: Seed = 0
) -> Topology:
    """A random graph that has each edge with probability p, redrawn until it is connected."""
    return _draw_connected(
        lambda generator: nx.fast_gnp_random_graph(n, p, generator), "erdos-renyi", weights, seed
    )


@TOPOLOGIES.register("random-regular")
def random_regular(
    n: PositiveInt, degree: NonNegativeInt = 3, weights: Weights = "metropolis", seed: Seed = 0
) -> Topology:
    """A random connected graph in which every node has ``degree`` neighbours."""
    check_regular_degree(n, degree)

    def attempt(generator: np.random.Generator) -> Edges | None:
        if n > MAX_NETWORKX_NODES:
            return _draw_regular(n, min(degree, n - 1 - degree), generator)
        edges = draw_regular_graph(n, degree, generator)
        return edges if edges.pieces()[0] == 1 else None

    return build_fixed(_redraw(attempt, "random-regular", seed), weights)


def check_regular_degree(n: int, degree: int) -> None:
    """Raise ConfigError unless all of ``n`` nodes can have ``degree`` neighbours."""
    if n * degree % 2 or degree >= n:
        raise ConfigError(
            f"no graph of {n} nodes has the degree {degree} everywhere: "
            "it must be less than n, and n x degree even"
        )


def draw_regular_graph(n: int, degree: int, generator: np.random.Generator) -> Edges:
    """Draw a graph in which every node has ``degree`` neighbours. It need not be connected."""
    drawn_degree = min(degree, n - 1 - degree)  # for a dense graph, draw its complement
    drawn = nx.random_regular_graph(drawn_degree, n, generator)
    edges = Edges(n, *np.array(drawn.edges, int).reshape(-1, 2).T)
    if drawn_degree < degree:
        edges = Edges(n, *np.triu(1 - edges.hears.toarray(), k=1).nonzero())
    return edges


def _draw_regular(n: int, degree: int, generator: np.random.Generator) -> Edges | None:
    """Draw a regular graph by networkx's pairing algorithm, on arrays; None if it fails.

    Edge ends are paired at random, and those that form loops or duplicates are paired again.
    """
    edges = np.empty(0, np.int64)
    ends = np.repeat(np.arange(n), degree)
    while len(ends):
        one, two = np.sort(generator.permutation(ends).reshape(-1, 2), axis=1).T
        # With return_index, np.unique sorts; without, it hashes, which is several times slower.
        pairs, first = np.unique(one * n + two, return_index=True)
        new = first[(one != two)[first] & ~np.isin(pairs, edges, assume_unique=True)]
        edges = np.sort(np.concatenate([edges, (one * n + two)[new]]))
        ends = np.stack([np.delete(one, new), np.delete(two, new)]).ravel()
        left = np.unique(ends)
        low, high = left[np.stack(np.triu_indices(len(left), 1))]
        if len(ends) and np.isin(low * n + high, edges, assume_unique=True).all():
            return None  # every remaining pair is an edge already
    made = Edges(n, *np.divmod(edges, n))
    return made if made.pieces()[0] == 1 else None


@TOPOLOGIES.register("watts-strogatz")
def watts_strogatz(
    n: PositiveInt,
    neighbours: NonNegativeInt = 4,
    p: Probability = 0.1,
    weights: Weights = "metropolis",
    seed: Seed = 0,
) -> Topology:
    """A small world: a ring of ``neighbours`` neighbours, each edge rewired with probability p."""
    if neighbours > n:
        raise ConfigError(f"{neighbours} neighbours do not fit in a ring of {n} nodes")
    if neighbours % 2:
        raise ConfigError(
            f"watts-strogatz needs an even number of neighbours, not {neighbours}: half are "
            "on each side"
        )
    return _draw_connected(
        lambda generator: nx.watts_strogatz_graph(n, neighbours, p, generator),
        "watts-strogatz",
        weights,
        seed,
    )


@TOPOLOGIES.register("barbell")
def barbell(
    n: PositiveInt, bridge: NonNegativeInt = 0, weights: Weights = "metropolis"
) -> Topology:
    """Two complete graphs of the same size, joined by a path of ``bridge`` nodes."""
    half, odd = divmod(n - bridge, 2)
    if odd or half < 2:
        raise ConfigError(
            f"{n} nodes and a bridge of {bridge} do not form a barbell: "
            "n - bridge must be even and at least 4"
        )
    return from_networkx(nx.barbell_graph(half, bridge), weights)


@TOPOLOGIES.register("margulis")
def margulis(n: PositiveInt, weights: Weights = "metropolis") -> Topology:
    """The Margulis-Gabber-Galil expander on the pairs modulo m; n = m^2."""
    side = math.isqrt(n)
    if side**2 != n:
        raise ConfigError(f"a Margulis graph has m^2 nodes, not {n}; use {side**2}")
    graph = nx.margulis_gabber_galil_graph(side)
    return from_networkx(
        nx.convert_node_labels_to_integers(graph, label_attribute="label"), weights
    )


@TOPOLOGIES.register("paley")
def paley(n: PositiveInt, weights: Weights = "metropolis") -> Topology:
    """Neighbours differ by a square modulo n, a prime with n mod 4 = 1."""
    if n % 4 != 1 or n < 5 or any(n % d == 0 for d in range(3, math.isqrt(n) + 1, 2)):
        raise ConfigError(f"a Paley graph has a prime n with n mod 4 = 1, not {n}; try 13 or 29")
    return from_networkx(nx.paley_graph(n).to_undirected(), weights)


@TOPOLOGIES.register("geometric")
def geometric(
    n: PositiveInt, radius: Positive = 0.4, weights: Weights = "metropolis", seed: Seed = 0
) -> Topology:
    """Random points in the unit square, joined within ``radius``; redrawn until connected."""
    return _draw_connected(
        lambda generator: nx.random_geometric_graph(n, radius, seed=generator),
        "geometric",
        weights,
        seed,
    )


@TOPOLOGIES.register("social")
def social(weights: Weights = "metropolis") -> Topology:
    """The Davis Southern Women social network: 32 nodes (Davis, Gardner and Gardner, 1941)."""
    graph = nx.davis_southern_women_graph()
    return from_networkx(
        nx.convert_node_labels_to_integers(graph, label_attribute="label"), weights
    )


@TOPOLOGIES.register("equistatic")
def equistatic(
    n: PositiveInt, shifts: PositiveInt | None = None, directed: bool = False, seed: Seed = 0
) -> Topology:
    """EquiStatic: about log2 n random shifts of a ring, with a spectral gap independent of n.

    Directed: W = (1/M) sum_u [I/n + (1 - 1/n) S_{a_u}], S_a sending i to i + a, a_u uniform in
    1..n-1; undirected: (W + W^T)/2.  M = floor(8 ln(2n/p) / (3 eps^2)) shifts have SLEM < eps with
    probability 1 - p; the default floor(log2 n) has a SLEM of about 0.76 directed, 0.65 undirected.
    EquiTopo, Song et al., NeurIPS 2022.
    """
    count = shifts or max(1, n.bit_length() - 1)
    a = drawn_shifts(n, count, "equistatic", seed)
    matrix = sparse.eye_array(n) / n
    for shift in a:
        matrix = matrix + (1 - 1 / n) / count * cyclic(n, shift)
    w = sparse.csr_array(matrix if directed else (matrix + matrix.T) / 2)
    return Topology(n, lambda k: w, directed=directed)


def drawn_shifts(n: int, count: int, name: str, seed: int) -> list[int]:
    """Draw ``count`` shifts, uniform in 1..n-1, that connect a ring of n nodes; none if n = 1."""

    def draw(generator: np.random.Generator) -> list[int] | None:
        a = generator.integers(1, n, count).tolist() if n > 1 else []
        # Not in the paper: shifts that share a divisor with n never mix, and are drawn again.
        return a if math.gcd(n, *a) == 1 else None

    return _redraw(draw, name, seed)


def cyclic(n: int, a: int) -> sparse.csr_array:
    """Return the shift matrix S_a ``[n, n]``, with which node i sends to i + a modulo n."""
    i = np.arange(n)
    return sparse.csr_array((np.ones(n), ((i + a) % n, i)), shape=(n, n))


def _draw_connected(
    draw: Callable[[np.random.Generator], nx.Graph], name: str, weights: Weights, seed: int
) -> Topology:
    """Return the topology of the first connected graph that ``draw`` returns."""

    def attempt(generator: np.random.Generator) -> nx.Graph | None:
        graph = draw(generator)
        return graph if nx.is_connected(graph) else None

    return from_networkx(_redraw(attempt, name, seed), weights)


def _redraw[T](attempt: Callable[[np.random.Generator], T | None], name: str, seed: int) -> T:
    for index in range(MAX_DRAWS):
        if (graph := attempt(rng(seed, name, index=index))) is not None:
            return graph
    raise ConfigError(
        f"{name}: none of {MAX_DRAWS} draws was connected; use more edges or another seed"
    )
