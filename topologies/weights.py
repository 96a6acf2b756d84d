"""Rules that turn a graph into a doubly stochastic mixing matrix W, and checks of a given W.

W[i, j] is the weight that node i gives to node j's vector: x_i <- sum_j W[i, j] x_j.
"""

import math
from collections.abc import Callable, Sequence
from functools import cached_property
from numbers import Real
from typing import Any

import networkx as nx
import numpy as np
from numpy.typing import ArrayLike, NDArray
from scipy import sparse

from offbeat.core.errors import ConfigError
from offbeat.core.registry import Registry
from offbeat.topologies.contract import graph_of
from offbeat.topologies.spectral import laplacian_ends

MAX_SCALINGS, SCALING_TOLERANCE = 20_000, 1e-14
WEIGHTS = Registry("weights")
TOLERANCE = 1e-9  # of sums of rows and columns, and of symmetry
ROUNDING = 1e-5  # by which sums may miss 1 because weights are float32, or printed to six digits
MAX_SCALINGS = 10_000  # Sinkhorn iterations that remove such an error
MAX_LISTED = 5  # components, and nodes of each, that an error message lists

type Weights = str | np.ndarray | sparse.sparray  # the spec string of a rule, or a matrix


class Parallel(tuple):
    """The values of an attribute in which parallel edges differ."""


class Edges:
    """A graph on the nodes 0 to n-1 as a sparse adjacency matrix, without loops or duplicates.

    Args:
        n: The number of nodes.
        src: The source of each edge, ``[m]``.
        dst: The target of each edge, ``[m]``.
        directed: If false, each edge also counts in the other direction.
        graph: The same graph in networkx, if there is one already.
        names: The nodes' names, for error messages.
    """

    def __init__(
        self,
        n: int,
        src: ArrayLike,
        dst: ArrayLike,
        *,
        directed: bool = False,
        graph: nx.Graph | None = None,
        names: Sequence[str] | None = None,
    ) -> None:
        self.n = n
        self.directed = directed
        self._graph = graph
        self.names: Sequence[object] = range(n) if names is None else names
        # 32-bit indices, as SciPy uses.
        src = np.ravel(src).astype(np.int32)
        dst = np.ravel(dst).astype(np.int32)
        if not directed:
            src, dst = np.concatenate([src, dst]), np.concatenate([dst, src])
        other = src != dst
        place = dst[other], src[other]
        hears = sparse.coo_array((np.ones(len(place[0])), place), shape=(n, n)).tocsr()
        hears.data[:] = 1  # parallel edges count once
        self.hears = hears
        """The adjacency matrix ``[n, n]``: 1 at (i, j) if node i receives from node j."""
        self.loops: list[tuple[int, dict[str, Any]]] = []
        """The node and the attributes of each self-loop that the graph was given with."""

    @staticmethod
    def of(graph: nx.Graph, names: Sequence[str] | None = None) -> "Edges":
        """Convert a networkx graph whose nodes are 0 to n-1."""
        src, dst = np.array(list(graph.edges()), int).reshape(-1, 2).T
        return Edges(len(graph), src, dst, directed=graph.is_directed(), graph=graph, names=names)

    @cached_property
    def graph(self) -> nx.Graph:
        """The networkx graph."""
        return graph_of(self.hears, self.directed) if self._graph is None else self._graph

    def pieces(self) -> tuple[int, NDArray]:
        """Return the number of (strongly) connected components, and each node's component."""
        return sparse.csgraph.connected_components(self.hears, self.directed, "strong")


Rule = Callable[[Edges], sparse.csr_array]


def weigh(
    graph: nx.Graph | Edges, weights: Weights = "metropolis", *, allow_disconnected: bool = False
) -> sparse.csr_array:
    """Return the mixing matrix W ``[n, n]`` of a graph whose nodes are 0 to n-1.

    Args:
        graph: An undirected or directed graph.
        weights: The spec string of a rule, such as ``"lazy(best-constant)"``, or W itself.
        allow_disconnected: Accept a graph in several components.

    Raises:
        ConfigError: The graph is disconnected, the rule is unknown or does not suit it, or the
            given
            W is not doubly stochastic or has weight where there is no edge.
    """
    edges = graph if isinstance(graph, Edges) else Edges.of(graph)
    if not allow_disconnected:
        check_connected(edges)
    if isinstance(weights, str):
        return WEIGHTS.parse(weights)(edges)
    weights = remove_rounding(weights)
    check(weights, symmetric=not edges.directed, graph=edges)
    return sparse.csr_array(weights, copy=True)


def remove_rounding(matrix: Any) -> Any:
    """Return W with exact sums if they miss 1 by at most ``ROUNDING``; else ``matrix`` itself.

    Uncorrected, an error of 3e-8 in a float32 matrix would shift the nodes' mean in every round.
    """
    w: Any = matrix if sparse.issparse(matrix) else np.asarray(matrix)
    if w.dtype.kind != "f" or w.ndim != 2 or w.shape[0] != w.shape[1] or not w.shape[0]:
        return matrix
    w = sparse.csr_array(w.astype(np.float64))

    def measure_error() -> float:
        return float(np.abs(np.concatenate([w.sum(axis=0), w.sum(axis=1)]) - 1).max())

    if not TOLERANCE < measure_error() <= ROUNDING or w.min() < 0:
        return matrix
    symmetric = abs(w - w.T).max() <= ROUNDING
    if symmetric and w.diagonal().min() > 2 * ROUNDING:
        return with_diagonal((w + w.T) / 2 - sparse.diags_array(w.diagonal()))
    for _ in range(MAX_SCALINGS):
        w = sparse.diags_array(1 / w.sum(axis=1)) @ w
        w = w @ sparse.diags_array(1 / w.sum(axis=0))
        w = (w + w.T) / 2 if symmetric else w
        if measure_error() <= TOLERANCE / 1000:
            break
    return sparse.csr_array(w)


def check_connected(edges: Edges) -> None:
    """Raise ConfigError, with the components' sizes and some nodes, if a graph is disconnected."""
    count, labels = edges.pieces()
    if count == 1:
        return
    components = sorted(
        (np.flatnonzero(labels == k).tolist() for k in range(count)), key=len, reverse=True
    )
    sizes = ", ".join(str(len(component)) for component in components[:MAX_LISTED])
    cut_off = "; ".join(
        ", ".join(str(edges.names[i]) for i in component[:MAX_LISTED])
        + (", ..." if len(component) > MAX_LISTED else "")
        for component in components[1 : 1 + MAX_LISTED]
    )
    rest = ", ..." if len(components) > MAX_LISTED else ""
    goal = " so that every node reaches every other" if edges.directed else ""
    raise ConfigError(
        f"the graph is in {len(components)} components, of {sizes}{rest} nodes; cut off from the "
        f"largest: {cut_off}; add edges{goal}, or pass allow_disconnected=True"
    )


def check(
    matrix: ArrayLike | sparse.sparray,
    *,
    symmetric: bool = False,
    graph: nx.Graph | Edges | None = None,
    names: Sequence[object] | None = None,
) -> None:
    """Check that a matrix is doubly stochastic.

    Args:
        matrix: W ``[n, n]``, dense or sparse.
        symmetric: Also require that it equals its transpose.
        graph: If given, only its edges and the diagonal may have weight.
        names: The nodes' names for error messages; by default the graph's, or numbers.

    Raises:
        ConfigError: It is not. The message names the worst row or column and its sum.

    >>> check([[0.5, 0.5], [0.5, 0.5]], symmetric=True)
    >>> check([[0.5, 0.5], [0.1, 0.8]])  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: mixing matrix: row 1 sums to 0.9; every row and every column ...
    """
    w: Any = matrix if sparse.issparse(matrix) else np.asarray(matrix)
    if not np.can_cast(w.dtype, np.float64, "same_kind"):
        raise ConfigError(f"mixing matrix: its entries must be real numbers, not {w.dtype}")
    w = (remove_rounding(w) if w.dtype == np.float32 else w).astype(np.float64)
    if w.ndim != 2 or w.shape[0] != w.shape[1] or not w.shape[0]:
        raise ConfigError(f"mixing matrix: it must be n x n, not {list(w.shape)}")
    edges = Edges.of(graph) if isinstance(graph, nx.Graph) else graph
    if edges is not None and edges.n != w.shape[0]:
        raise ConfigError(f"mixing matrix: {list(w.shape)} for {edges.n} nodes")
    labels = names or (range(w.shape[0]) if edges is None else edges.names)
    w = sparse.csr_array(w)
    sums = {"row": w.sum(axis=1), "column": w.sum(axis=0)}

    def refuse(wrong: sparse.sparray, describe: Callable[[int, int], str]) -> None:
        """Raise an error about the largest positive entry of ``wrong``, if there is one."""
        entries = sparse.coo_array(wrong)
        if entries.nnz and entries.data.max() > 0:
            i, j = (int(place[entries.data.argmax()]) for place in entries.coords)
            raise ConfigError(
                f"mixing matrix: row {labels[i]} has the weight {w[i, j]:.6g} for node "
                f"{labels[j]}, {describe(i, j)} (the row sums to {sums['row'][i]:.6g})"
            )

    bad = w.copy()
    bad.data = (~np.isfinite(w.data)).astype(float)
    refuse(bad, lambda i, j: "which is not a finite number")
    refuse(-w, lambda i, j: "which is negative")
    for name, totals in sums.items():
        worst = int(np.abs(totals - 1).argmax())
        if abs(totals[worst] - 1) > TOLERANCE:
            raise ConfigError(
                f"mixing matrix: {name} {labels[worst]} sums to {totals[worst]:.10g}; every row "
                "and every column must sum to 1"
            )
    if symmetric and abs(asymmetry := w - w.T).max() > TOLERANCE:
        refuse(asymmetry, lambda i, j: f"which has {w[j, i]:.6g} for it; here W must be symmetric")
    if edges is not None:
        allowed = edges.hears + sparse.eye_array(edges.n)
        refuse(w - w * allowed, lambda i, j: "with which it shares no edge")


def with_diagonal(off: sparse.sparray) -> sparse.csr_array:
    """Return the off-diagonal weights ``off [n, n]`` plus the diagonal that makes rows sum to 1."""
    return sparse.csr_array(off + sparse.diags_array(1 - np.asarray(off.sum(axis=1)).ravel()))


def pairwise(n: int, i: NDArray, j: NDArray, w: ArrayLike) -> sparse.csr_array:
    """Return the symmetric W ``[n, n]`` that has the weight ``w[e]`` on each edge {i[e], j[e]}."""
    w = np.broadcast_to(np.asarray(w, float), np.shape(i))
    both = np.concatenate([i, j]), np.concatenate([j, i])
    return with_diagonal(sparse.coo_array((np.concatenate([w, w]), both), shape=(n, n)))


def metropolis_pairs(n: int, i: NDArray, j: NDArray) -> sparse.csr_array:
    """Return W ``[n, n]`` with Metropolis-Hastings weights on the edges {i[e], j[e]}."""
    degree = np.bincount(np.concatenate([i, j]), minlength=n)
    return pairwise(n, i, j, 1 / (1 + np.maximum(degree[i], degree[j])))


@WEIGHTS.register("metropolis")
def metropolis() -> Rule:
    """Metropolis-Hastings: 1/(1 + the larger degree); suits every undirected graph."""

    def rule(edges: Edges) -> sparse.csr_array:
        i, j = sparse.triu(_get_undirected_adjacency(edges, "metropolis"), k=1).nonzero()
        return metropolis_pairs(edges.n, i, j)

    return rule


@WEIGHTS.register("max-degree")
def max_degree() -> Rule:
    """1/(1 + the largest degree of all) on every edge."""

    def rule(edges: Edges) -> sparse.csr_array:
        a = _get_undirected_adjacency(edges, "max-degree")
        return with_diagonal(a / (1 + a.sum(axis=1).max()))

    return rule


@WEIGHTS.register("best-constant")
def best_constant() -> Rule:
    """The constant edge weight that maximises the gap; a hub's self-weight may be negative.

    W = I - 2/(mu_2 + mu_n) L, mu the eigenvalues of the Laplacian L (Xiao and Boyd, Systems &
    Control Letters 2004).
    """

    def rule(edges: Edges) -> sparse.csr_array:
        a = _get_undirected_adjacency(edges, "best-constant")
        if a.nnz == 0:
            return with_diagonal(a)
        low, high = laplacian_ends(sparse.diags_array(a.sum(axis=1)) - a)
        return with_diagonal(a * (2 / (low + high)))

    return rule


@WEIGHTS.register("uniform")
def uniform() -> Rule:
    """1/(1 + degree); for graphs whose nodes all have the same degree, directed ones too."""

    def rule(edges: Edges) -> sparse.csr_array:
        a = edges.hears
        degrees = np.concatenate([a.sum(axis=1), a.sum(axis=0)])  # in and out
        low = degrees.min()
        high = degrees.max()
        if low != high:
            raise ConfigError(
                f"uniform weights are doubly stochastic only if all degrees are equal, and "
                f"here they go from {low:.0f} to {high:.0f}; use metropolis"
            )
        return with_diagonal(a / (1 + low))

    return rule


def balance_directed(edges: Edges) -> sparse.csr_array:
    """Return doubly stochastic weights for a directed graph, by scaling rows and columns in turn.

    They are the uniform ones if all degrees are equal (Sinkhorn and Knopp, 1967).

    Raises:
        ConfigError: The scaling does not converge.
    """
    pattern = sparse.csr_array(edges.hears + sparse.eye_array(edges.n))
    rows = np.ones(edges.n)
    for _ in range(MAX_SCALINGS):
        columns = 1 / (pattern.T @ rows)
        sums = pattern @ columns
        error, rows = np.abs(rows * sums - 1).max(), 1 / sums
        if error < SCALING_TOLERANCE:
            return sparse.csr_array(pattern * rows[:, None] * columns)
    raise ConfigError(
        "weights: no doubly stochastic ones were found for this directed graph. Add edges so that "
        "every node reaches every other, or pass a mixing matrix as weights."
    )


def weigh_directed(edges: Edges) -> sparse.csr_array:
    """Return doubly stochastic weights if the graph has any, and otherwise those of push-sum.

    It has some if every edge lies on a cycle. In push-sum, each node divides its value equally
    between itself and its receivers, so only the columns sum to 1.
    """
    _, components = edges.pieces()
    receivers, senders = edges.hears.nonzero()
    if (components[receivers] == components[senders]).all():
        return balance_directed(edges)
    pattern = sparse.csr_array(edges.hears + sparse.eye_array(edges.n))
    return sparse.csr_array(pattern / pattern.sum(axis=0))


def has_unit_rows(matrix: sparse.csr_array) -> bool:
    """Return whether every row sums to 1, as all methods but push-sum require."""
    return bool(np.abs(matrix.sum(axis=1) - 1).max() <= TOLERANCE)


@WEIGHTS.register("attribute")
def attribute(name: str = "weight") -> Rule:
    """Weights from an edge attribute; a node without a self-loop keeps the remainder to 1."""

    def rule(edges: Edges) -> sparse.csr_array:
        graph = edges.graph
        for i, j, value in graph.edges(data=name):
            edge = f"weights: edge {edges.names[i]}, {edges.names[j]} has"
            if isinstance(value, Parallel):
                names = " and ".join(map(str, value[:MAX_LISTED]))
                raise ConfigError(f'{edge} {names} as its "{name}"; use one weight per edge')
            if not _is_number(value):
                raise ConfigError(f'{edge} {value!r} as its "{name}", which is not a number')
        nodes = range(edges.n)
        given = nx.to_scipy_sparse_array(graph, nodelist=nodes, weight=name, dtype=float)
        matrix = with_diagonal(sparse.csr_array(given.T))
        _check_loops(edges, name, matrix.diagonal())
        if -ROUNDING <= matrix.diagonal().min() < 0:  # rounded weights that sum to just above 1
            matrix = _clip_diagonal(matrix)
        matrix = remove_rounding(matrix)
        check(matrix, symmetric=not edges.directed, names=edges.names)
        return matrix

    return rule


def _is_number(value: object) -> bool:
    return isinstance(value, Real) and not isinstance(value, bool) and math.isfinite(value)


def _clip_diagonal(matrix: sparse.csr_array) -> sparse.csr_array:
    return sparse.csr_array(matrix - sparse.diags_array(np.minimum(matrix.diagonal(), 0)))


def _check_loops(edges: Edges, name: str, diagonal: NDArray) -> None:
    """Refuse self-loop weights other than ``diagonal``, with which the rows sum to 1."""
    for node, attributes in edges.loops:
        if name not in attributes:
            continue
        loop = f"weights: the self-loop of node {edges.names[node]} has"
        if not _is_number(weight := attributes[name]):
            raise ConfigError(f'{loop} {weight!r} as its "{name}", which is not a number')
        if abs(weight - diagonal[node]) > ROUNDING:
            raise ConfigError(
                f"{loop} the weight {weight:.6g}, so its row sums to "
                f"{1 + weight - diagonal[node]:.6g}; every row must sum to 1. Correct the weights, "
                "or remove the self-loops to have them filled in"
            )


@WEIGHTS.register("lazy")
def lazy(of: str = "metropolis") -> Rule:
    """(I + W)/2 of another rule's W: no negative eigenvalue, about half the gap."""
    inner = WEIGHTS.parse(of)
    return lambda edges: sparse.csr_array((sparse.eye_array(edges.n) + inner(edges)) / 2)


def _get_undirected_adjacency(edges: Edges, rule: str) -> sparse.csr_array:
    if edges.directed:
        raise ConfigError(f"{rule} weights need an undirected graph; use uniform or lazy(uniform)")
    return edges.hears
