"""Conversion of networkx graphs, matrices, and lists or functions of these, to topologies."""

import math
from collections.abc import Callable, Hashable, Iterable, Sequence
from functools import partial, wraps
from os import PathLike
from typing import Any

import networkx as nx
import numpy as np
from numpy.typing import NDArray
from scipy import sparse

from offbeat.core import input_rules
from offbeat.core.errors import ConfigError
from offbeat.core.names import list_names, match_names, normalize_name
from offbeat.core.registry import to_plain
from offbeat.core.tables import parse_integers
from offbeat.topologies.contract import TOPOLOGIES, Topology, finished
from offbeat.topologies.spectral import WINDOW
from offbeat.topologies.weights import (
    TOLERANCE,
    Edges,
    Parallel,
    Weights,
    check,
    check_connected,
    has_unit_rows,
    remove_rounding,
    weigh,
    weigh_directed,
)

type Round = nx.Graph | NDArray | sparse.sparray | Topology
type TopologyLike = Round | Sequence[Round] | Callable[[int], Round]

REPEATED_ROUNDS = 4  # of a function, computed twice to see that it depends on the round alone
ROUND_TYPES = "a networkx graph, a mixing matrix or a Topology"


def from_networkx(
    graph: nx.Graph | Sequence[nx.Graph] | Callable[[int], nx.Graph],
    weights: Weights | None = None,
    *,
    allow_disconnected: bool = False,
) -> Topology:
    """Build a topology from a networkx graph, a list of graphs, or a function of the round.

    Nodes that are all integers are numbered in ascending order, so nodes 0 to n-1 are those
    workers. Other nodes are numbered in the order in which they first occur, and keep their names
    in ``Topology.names``. Parallel edges count once and must agree in their weight.

    Args:
        graph: A graph, undirected or directed. The graphs of a list are used in turn, one per
            round. A function returns the graph of round k = 0, 1, ..., the same for the same k.
            A node that a round's graph lacks rests in that round.
        weights: A rule, such as ``"lazy(best-constant)"`` or ``"attribute(weight)"``, or W
            ``[n, n]``, indexed by node for nodes 0 to n-1 and else in the graph's order. By default
            Metropolis-Hastings weights, or the graph's own if its self-loops have weights.
        allow_disconnected: Accept a graph in several components. The graphs of a list only have
            to be connected together, and those of a function are not checked.

    Raises:
        ConfigError: No nodes, several components, or weights that do not suit the graph.

    >>> import networkx as nx
    >>> from_networkx(nx.path_graph(2)).matrix().toarray().tolist()
    [[0.5, 0.5], [0.5, 0.5]]
    >>> from_networkx([nx.Graph([(0, 1)]), nx.Graph([(2, 1)])]).matrix(1).toarray().tolist()
    [[1.0, 0.0, 0.0], [0.0, 0.5, 0.5], [0.0, 0.5, 0.5]]
    >>> from_networkx(nx.empty_graph(2))
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: the graph is in 2 components, of 1, 1 nodes; cut off from \
the largest: 1; add edges, or pass allow_disconnected=True
    """
    if isinstance(graph, list | tuple):
        return _from_list(graph, weights, allow_disconnected)
    if not isinstance(graph, nx.Graph):
        if callable(graph):
            return _from_function(graph, weights)
        raise ConfigError(
            "from_networkx needs a networkx graph, a list of graphs or a function from the round "
            f"to a graph, not {type(graph).__name__}."
        )
    nodes = order_nodes(graph)
    topology = _from_graph(graph, nodes, weights, allow_disconnected)
    topology.title = str(graph.name or "")
    if not input_rules.is_legacy() and (nodes != list(graph) or nx.number_of_selfloops(graph)):
        rebuild = partial(from_networkx, allow_disconnected=allow_disconnected)
        topology.rebuild = partial(rebuild, graph.copy(), weights)
    return topology


def from_matrix(matrix: NDArray | sparse.sparray, names: Sequence[str] | None = None) -> Topology:
    """Build a fixed topology from a doubly stochastic mixing matrix, symmetric or not.

    Sums that miss 1 only by rounding, as in float32, are corrected.

    Args:
        matrix: W ``[n, n]``, dense or sparse.
        names: The nodes' names. If all are integers, the nodes are numbered in ascending order.

    Raises:
        ConfigError: W is not doubly stochastic. The message names the worst row.
    """
    if names is not None and len(set(names)) < len(names) and not input_rules.is_legacy():
        raise ConfigError(f"mixing matrix: a name occurs twice among {list_names(names)}")
    matrix = remove_rounding(matrix)
    check(matrix, names=names)
    w = sparse.csr_array(matrix, dtype=np.float64, copy=True)
    directed = abs(w - w.T).max() > TOLERANCE
    topology = Topology(w.shape[0], lambda k: w, directed=directed, names=names)
    if names is None or order_nodes(names) == list(names):
        return topology
    number: dict[Hashable, int] = {name: at for at, name in enumerate(names)}
    ordered = topology.reorder([number[name] for name in order_nodes(names)])
    ordered.rebuild = lambda: topology
    return ordered


def as_topology(given: object, workers: int | None = None) -> object:
    """Convert a graph, a matrix, a list or a function of these, or a path; return the rest as is.

    Args:
        given: What a user passed as a topology.
        workers: The size of the fleet, if it was specified. The first rounds of a function then
            need not contain all of the nodes 0 to ``workers - 1``.
    """
    if isinstance(given, nx.Graph):
        return from_networkx(given)
    if isinstance(given, PathLike):
        return {"name": "file", "path": given}
    if _is_sequence(given):
        assert isinstance(given, list | tuple)
        return _from_list(given, None, allow_disconnected=False)
    if callable(given) and not isinstance(given, type) and not TOPOLOGIES.is_factory(given):
        return _from_function(given, None, workers)
    if sparse.issparse(given):
        return from_matrix(given)
    rows = to_plain(given)  # of an array, a tensor, a list
    if not isinstance(rows, list) or not any(isinstance(row, list) for row in rows):
        return given
    try:
        array = np.array(rows, float)
    except TypeError, ValueError:  # rows of several lengths, or of text
        raise ConfigError("topology: a mixing matrix must be n rows of n numbers") from None
    return _from_list(list(array), None, False) if array.ndim == 3 else from_matrix(array)


def _convert_result(name: str, factory: Callable[..., Any]) -> Callable[..., Any]:
    """Let a user's factory return whatever ``offbeat.run`` accepts as a topology."""
    if isinstance(factory, type) or factory.__module__.startswith("offbeat."):
        return factory

    @wraps(factory)
    def build(*args: Any, **kwargs: Any) -> object:
        return as_topology(factory(*args, **kwargs))

    return build


TOPOLOGIES.decorators.append(_convert_result)


def _is_sequence(given: object) -> bool:
    """Return whether ``given`` is a list of rounds, not of a matrix's rows or of spec strings."""
    return isinstance(given, list | tuple) and any(
        isinstance(item, nx.Graph | Topology) or sparse.issparse(item) for item in given
    )


def with_legacy_numbering(topology: Topology) -> Topology:
    """Build ``topology`` again as the first version of the input rules did."""

    def convert(value: object) -> object:
        if isinstance(value, list):
            return [convert(item) for item in value]
        return with_legacy_numbering(value) if isinstance(value, Topology) else value

    with input_rules.use(input_rules.LEGACY):
        if topology.spec is None:
            return topology if topology.rebuild is None else topology.rebuild()
        options = {key: convert(value) for key, value in topology.spec.options.items()}
        rebuilt: Topology = TOPOLOGIES[topology.spec.name](**options)
        return rebuilt


# -- One graph -------------------------------------------------------------------------------------


def order_nodes(nodes: Iterable[Hashable]) -> list[Hashable]:
    """Return the nodes in the order of their workers: ascending if all are whole numbers."""
    given = list(nodes)
    if input_rules.is_legacy():
        return given
    if all(type(node) is int for node in given):
        return sorted(given)  # type: ignore[type-var]
    numbers = parse_integers(str(node) for node in given)
    if numbers is None:
        return given
    return [given[at] for at in sorted(range(len(given)), key=numbers.__getitem__)]


def _name_nodes(nodes: Sequence[Hashable]) -> list[str] | None:
    """Return the nodes' names, or None if they are 0 to n-1."""
    names = [str(node) for node in nodes]
    if names == [str(i) for i in range(len(names))]:
        return None
    seen: dict[str, Hashable] = {}
    for node, name in zip(nodes, names, strict=True):
        first = seen.setdefault(normalize_name(name), node)
        if first != node and not input_rules.is_legacy():
            raise ConfigError(
                f"The graph has both the nodes {first!a} and {node!a}. Write each node in one way."
            )
    return names


def _from_graph(
    graph: nx.Graph, nodes: Sequence[Hashable], weights: Weights | None, allow_disconnected: bool
) -> Topology:
    """Build the fixed topology in which ``nodes[i]`` is worker i; the graph may lack some."""
    if not nodes:
        raise ConfigError("the graph has no nodes")
    names = _name_nodes(nodes)
    number = {node: at for at, node in enumerate(nodes)}
    loops = [
        (number[node], attributes) for node, _, attributes in nx.selfloop_edges(graph, data=True)
    ]
    simple = graph if len(graph) == len(nodes) and _is_plain(graph) else _renumber(graph, number)
    edges = Edges.of(simple, names)
    edges.loops = [] if input_rules.is_legacy() else loops
    get_graph = None if _is_plain(simple) else lambda k: simple
    build = partial(build_fixed, edges, graph=get_graph, allow_disconnected=allow_disconnected)
    if weights is None and any(attributes.get("weight", 1) != 1 for _, attributes in edges.loops):
        try:
            return build("attribute", names=names)
        except ConfigError as error:
            if not str(error).startswith(("weights", "mixing")):
                raise
            raise ConfigError(
                f"{error}. The graph's weights are used because its self-loops have weights. To "
                'ignore them, pass from_networkx(graph, "metropolis").'
            ) from None
    if weights is not None and not isinstance(weights, str):
        weights = _order_matrix(weights, [number[node] for node in graph], edges)
    if weights is None and edges.directed:
        if not allow_disconnected:
            check_connected(edges)
        matrix = finished(weigh_directed(edges))
        return Topology(edges.n, lambda k: matrix, graph=get_graph, directed=True, names=names)
    return build("metropolis" if weights is None else weights, names=names)


def _order_matrix(matrix: Weights, workers: list[int], edges: Edges) -> Weights:
    """Return W indexed by worker, given the worker of each node in the graph's order.

    networkx's own matrices are in the graph's order. For nodes 0 to n-1 that reading applies only
    if W does not fit the graph when it is indexed by node.
    """
    if workers == sorted(workers) or np.shape(matrix) != (len(workers), len(workers)):
        return matrix
    place = np.argsort(workers)
    whole = sparse.csr_array(matrix) if sparse.issparse(matrix) else np.asarray(matrix)
    permuted = whole[place][:, place]
    first, second = (whole, permuted) if edges.names == range(edges.n) else (permuted, whole)
    allowed = edges.hears + sparse.eye_array(edges.n)

    def fits(w: Weights) -> bool:
        used = sparse.csr_array(w != 0)
        return bool(used.sum() == (used * allowed).sum())

    chosen: Weights = second if fits(second) and not fits(first) else first
    return chosen


def _renumber(graph: nx.Graph, number: dict[Hashable, int]) -> nx.Graph:
    """Return ``graph`` on 0..n-1, without loops and parallel edges."""
    simple: nx.Graph = nx.DiGraph() if graph.is_directed() else nx.Graph()
    for node, at in number.items():
        simple.add_node(at, label=node)
        simple.nodes[at].update(graph.nodes.get(node, {}))
    for u, v, attributes in graph.edges(data=True):
        i = number[u]
        j = number[v]
        if i != j and simple.has_edge(i, j):
            one = simple.edges[i, j]
            for key in one.keys() | attributes.keys():
                if not np.array_equal(one.get(key), attributes.get(key)):
                    first = one[key] if isinstance(one.get(key), Parallel) else (one.get(key),)
                    one[key] = Parallel((*first, attributes.get(key)))
        elif i != j:
            simple.add_edge(i, j, **attributes)
    return simple


def _is_plain(graph: nx.Graph) -> bool:
    """Return whether the graph is its edges between 0..n-1, in this order, and nothing more."""
    return (
        not graph.is_multigraph()
        and all(
            node == i and not attributes for i, (node, attributes) in enumerate(graph.nodes.items())
        )
        and not any(attributes for *_, attributes in graph.edges(data=True))
        and not nx.number_of_selfloops(graph)
    )


def build_fixed(
    edges: Edges,
    weights: Weights,
    graph: Callable[[int], nx.Graph] | None = None,
    allow_disconnected: bool = False,
    names: Sequence[str] | None = None,
) -> Topology:
    """Build the fixed topology of ``edges``; pass ``graph`` if it has attributes to keep."""
    matrix = finished(weigh(edges, weights, allow_disconnected=allow_disconnected))
    if graph is None and matrix.nnz - np.count_nonzero(matrix.diagonal()) < edges.hears.nnz:
        graph = lambda k: edges.graph  # noqa: E731 - the matrix lacks the edges of weight 0
    return Topology(edges.n, lambda k: matrix, graph=graph, directed=edges.directed, names=names)


# -- Graphs that change ----------------------------------------------------------------------------


def convert_rounds(rounds: Sequence[object], weights: Weights | None = None) -> list[Topology]:
    """Convert graphs, matrices and topologies; the graphs are given the union of their nodes."""
    nodes = _collect_nodes(rounds)
    return [_convert_round(one, k, nodes, weights) for k, one in enumerate(rounds)]


def _collect_nodes(rounds: Iterable[object]) -> list[Hashable]:
    graphs = (one for one in rounds if isinstance(one, nx.Graph))
    return order_nodes(dict.fromkeys(node for graph in graphs for node in graph))


def _convert_round(
    given: object, k: int, nodes: Sequence[Hashable], weights: Weights | None
) -> Topology:
    try:
        if isinstance(given, nx.Graph):
            known = set(nodes)
            if new := [str(node) for node in given if node not in known]:
                raise ConfigError(
                    f"the nodes {list_names(new)} are not in the first {WINDOW} rounds. Add all "
                    "nodes to the graph of round 0."
                )
            return _from_graph(given, nodes, weights, allow_disconnected=True)
        converted = given if callable(given) else as_topology(given)
        if not isinstance(converted, Topology):
            raise ConfigError(f"expected {ROUND_TYPES}, not {type(given).__name__}.")
    except ConfigError as error:
        raise ConfigError(f"topology, round {k}: {error}") from None
    return converted


def alternate(turns: Sequence[Topology]) -> Topology:
    """Use the topologies in turn, with their nodes matched by name; see ``sequences.cycle``."""
    if len(sizes := {one.n for one in turns}) != 1:
        raise ConfigError(f"a cycle needs topologies of one size, not of {sorted(sizes) or 'none'}")
    names = next((one.names for one in turns if one.names is not None), None)
    turns = [_align(one, names, k) for k, one in enumerate(turns)]
    periods = [one.period for one in turns]
    period = None if None in periods else len(turns) * math.lcm(*(p or 1 for p in periods))

    def matrix(k: int) -> sparse.csr_array:
        return turns[k % len(turns)].matrix(k // len(turns))

    def graph(k: int) -> nx.Graph:
        return turns[k % len(turns)].graph(k // len(turns))

    directed = any(one.directed for one in turns)
    return Topology(turns[0].n, matrix, graph=graph, period=period, directed=directed, names=names)


def _align(topology: Topology, names: Sequence[str] | None, k: int) -> Topology:
    """Return the topology of round ``k`` with its nodes in the order of ``names``."""
    if names is None or topology.names is None or topology.names == tuple(names):
        return topology
    order = match_names(names, "the first graph", topology.names, f"graph {k}")
    if order is None:
        raise ConfigError(
            f"The graphs of a sequence need the same nodes, but the first has {list_names(names)} "
            f"and graph {k} has {list_names(topology.names)}."
        )
    return topology.reorder(order)


def _from_list(
    rounds: Sequence[object], weights: Weights | None, allow_disconnected: bool
) -> Topology:
    if not rounds:
        raise ConfigError("topology: the list of graphs is empty.")
    topology = alternate(convert_rounds(rounds, weights))
    titles = {one.name if isinstance(one, nx.Graph) else "" for one in rounds}
    topology.title = str(titles.pop() or "") if len(titles) == 1 else ""
    if topology.period is not None and not allow_disconnected:
        try:
            check_connected(unite_rounds(topology, topology.period))
        except ConfigError as error:
            raise ConfigError(f"topology: in all of its rounds together, {error}") from None
    return topology


def unite_rounds(topology: Topology, rounds: int) -> Edges:
    """Return all edges that a topology has in its first ``rounds`` rounds."""
    dst, src = np.concatenate([topology.matrix(k).nonzero() for k in range(rounds)], axis=1)
    return Edges(topology.n, src, dst, directed=topology.directed, names=topology.names)


class _Rounds:
    """The rounds of a user's function, converted when they are asked for."""

    _has_unit_rows = False  # in the first rounds, by which a run has accepted its method

    def __init__(
        self, function: Callable[[int], object], weights: Weights | None, workers: int | None
    ) -> None:
        self._function = function
        self._weights = weights
        first = [self._call(k) for k in range(WINDOW)]
        self._nodes = _collect_nodes(first)
        if workers is not None and all(node in range(workers) for node in self._nodes):
            self._nodes = list(range(workers))
        rounds = [_convert_round(one, k, self._nodes, weights) for k, one in enumerate(first)]
        self.n = rounds[0].n
        self.names = rounds[0].names
        self.directed = any(one.directed for one in rounds)
        self._has_unit_rows = all(has_unit_rows(one.matrix(k)) for k, one in enumerate(rounds))
        for k, one in enumerate(rounds):
            matrix = self._check(one, k).matrix(k)
            if k < REPEATED_ROUNDS and (matrix != self.matrix(k)).nnz:
                raise ConfigError(
                    f"topology: the function returned two different graphs for round {k}. Nodes "
                    "call it independently, so it must depend on the round alone. Seed random "
                    "graphs with the round, as in lambda k: nx.gnp_random_graph(n, p, seed=k)."
                )

    def matrix(self, k: int) -> sparse.csr_array:
        return self._convert(k).matrix(k)

    def graph(self, k: int) -> nx.Graph:
        return self._convert(k).graph(k)

    def _call(self, k: int) -> object:
        try:
            return self._function(k)
        except Exception as error:  # user code may raise anything
            raise ConfigError(
                f"topology: the function failed for round {k}: {type(error).__name__}: {error}"
            ) from error

    def _convert(self, k: int) -> Topology:
        return self._check(_convert_round(self._call(k), k, self._nodes, self._weights), k)

    def _check(self, topology: Topology, k: int) -> Topology:
        if topology.n != self.n:
            raise ConfigError(f"topology: round {k} has {topology.n} nodes, round 0 has {self.n}.")
        if topology.directed and not self.directed:
            raise ConfigError(
                f"topology: round {k} is directed, but the first {WINDOW} rounds are not. Return "
                "a directed graph in round 0 too."
            )
        if topology.directed and self._has_unit_rows and not has_unit_rows(topology.matrix(k)):
            raise ConfigError(
                f"topology: round {k} has an edge that lies on no cycle, unlike the first {WINDOW} "
                "rounds. Add a way back, or use gradient-push and such a graph in round 0 too."
            )
        return _align(topology, self.names, k)


def _from_function(
    function: Callable[[int], object], weights: Weights | None, workers: int | None = None
) -> Topology:
    rounds = _Rounds(function, weights, workers)
    topology = Topology(
        rounds.n,
        rounds.matrix,
        graph=rounds.graph,
        period=None,
        directed=rounds.directed,
        names=rounds.names,
    )
    name = getattr(function, "__name__", "")
    topology.title = name if name.isidentifier() else ""  # that of a lambda is not
    return topology
