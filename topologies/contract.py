"""The ``Topology`` class, which gives the mixing matrix of each round, and its registry."""

import inspect
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, wraps
from typing import Any

import networkx as nx
import numpy as np
from numpy.typing import NDArray
from scipy import sparse

from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.input_rules import is_legacy
from offbeat.core.names import normalize_name
from offbeat.core.registry import Registry, Spec
from offbeat.core.tables import parse_integers
from offbeat.topologies.sizes import check_size

MAX_CACHED_ROUNDS = 64  # matrices cached for a periodic sequence; otherwise only the latest is


def _check_size_first(name: str, factory: Callable[..., Any]) -> Callable[..., Any]:
    """Return a built-in factory that checks the graph's size before it allocates anything."""
    if isinstance(factory, type) or not factory.__module__.startswith("offbeat."):
        return factory
    signature = inspect.signature(factory)

    @wraps(factory)
    def build(*args: Any, **kwargs: Any) -> object:
        options = signature.bind(*args, **kwargs)
        options.apply_defaults()
        check_size(name, options.arguments)
        return factory(*args, **kwargs)

    return build


TOPOLOGIES = Registry(
    "topology",
    group="offbeat.topologies",
    aliases={
        "binary-tree": "tree",
        "chain": "path",
        "line": "path",
        "fully-connected": "complete",
        "all-to-all": "complete",
        "clique": "complete",
    },
    # These names have several meanings, so they are suggested and never substituted.
    elsewhere={
        "full": "complete",
        "mesh": "grid",
        "expander": "random-regular",
        "small-world": "watts-strogatz",
        "random": "erdos-renyi",
    },
)
TOPOLOGIES.decorators.append(_check_size_first)


class Topology:
    """A communication graph with mixing weights, fixed or changing from round to round.

    Round k depends only on k (and on the seed in ``spec``, if any), so any process can ask for
    rounds
    in any order.

    Args:
        n: The number of nodes, which are numbered 0 to n-1.
        matrix: Returns the mixing matrix W ``[n, n]`` of a round. A node averages
            x_i <- sum_j W[i, j] x_j, so rows sum to 1.
        graph: Returns the networkx graph of a round. By default it is derived from the matrix.
        period: The number of rounds after which the sequence repeats: 1 for a fixed graph, and None
            if it never does.
        directed: Whether W may be asymmetric. Its columns must still sum to 1.
        names: The nodes' original names, or None if they were 0 to n-1.
    """

    spec: Spec | None = None
    title: str = ""
    """What tables and figures call it: the name of its networkx graph, or of its function."""
    rebuild: "Callable[[], Topology] | None" = None
    """Converts its source again, if older input rules would number or weigh it otherwise."""
    trees: Sequence[NDArray] = ()
    """The spanning trees that it is the union of, if known: each node's parent, or itself."""

    def __init__(
        self,
        n: int,
        matrix: Callable[[int], sparse.csr_array],
        *,
        graph: Callable[[int], nx.Graph] | None = None,
        period: int | None = 1,
        directed: bool = False,
        names: Sequence[str] | None = None,
    ) -> None:
        self.n = n
        self.period = period
        self.directed = directed
        self.names = None if names is None else tuple(names)
        self._graph = graph
        self._made = matrix
        cache_size = min(period or 1, MAX_CACHED_ROUNDS)
        self._matrix = lru_cache(maxsize=cache_size)(lambda k: finished(matrix(k)))

    def __getstate__(self) -> dict[str, Any]:
        """Return the attributes to pickle, without the cache of matrices."""
        return {key: value for key, value in vars(self).items() if key != "_matrix"}

    def __setstate__(self, state: dict[str, Any]) -> None:
        n = state["n"]
        period = state["period"]
        directed = state["directed"]
        Topology.__init__(self, n, state["_made"], period=period, directed=directed)
        vars(self).update(state)

    def matrix(self, k: int = 0) -> sparse.csr_array:
        """Return the mixing matrix ``[n, n]`` of round ``k``: read-only, without stored zeros."""
        return self._matrix(self._wrap_round(k))

    def graph(self, k: int = 0) -> nx.Graph:
        """Return the networkx graph of round ``k`` on the nodes 0 to n-1, without self-loops.

        An edge j -> i means that i receives from j. Known positions are in the node attribute
        ``pos``, and
        names in ``label``, unless the node had a label already.
        """
        if self._graph is not None:
            return self._graph(self._wrap_round(k))
        return graph_of(self.matrix(k), self.directed)

    def reorder(self, order: Sequence[int]) -> "Topology":
        """Return the same topology with other numbers: the new node i is the old ``order[i]``."""
        if list(order) == list(range(self.n)):
            return self
        index = np.array(order)
        number = {old: new for new, old in enumerate(order)}

        def graph(k: int) -> nx.Graph:
            old = self.graph(k)
            new = old.__class__()
            new.add_nodes_from((i, old.nodes[node]) for i, node in enumerate(order))
            new.add_edges_from(
                (number[u], number[v], attributes) for u, v, attributes in old.edges.data()
            )
            return new

        reordered = Topology(
            self.n,
            lambda k: self.matrix(k)[index][:, index],
            graph=graph,
            period=self.period,
            directed=self.directed,
            names=[str(node) if self.names is None else self.names[node] for node in order],
        )
        reordered.spec = self.spec
        reordered.title = self.title
        return reordered

    def seated[T](self, hosts: Mapping[str, T]) -> list[T]:
        """Match nodes to hosts, and return the value of each node's host.

        They are matched by name, ignoring case. If the nodes have no names or numeric ones, or
        the hosts
        are numbered (n0, n1, ...) and the nodes have other names, they are matched in order.

        Args:
            hosts: A value for each host name.

        Raises:
            ConfigError: The names of the nodes and of the hosts differ.

        >>> Topology(2, lambda k: None, names=["Oslo", "Bern"]).seated({"bern": 0, "oslo": 1})
        [1, 0]
        """
        stem = next(iter(hosts), "").removesuffix("0")
        are_numbered = [*hosts] == [f"{stem}{i}" for i in range(len(hosts))]
        if self.names is not None and not is_legacy():
            are_numbered &= {name.casefold() for name in self.names}.isdisjoint(
                map(str.casefold, hosts)
            )
        if self.names is None or are_numbered or parse_integers(self.names) is not None:
            return list(hosts.values())
        by_name = {normalize_name(host).casefold(): value for host, value in hosts.items()}
        nodes = [normalize_name(name).casefold() for name in self.names]
        for ours, theirs, text in (
            (nodes, by_name, 'no host is called "{}", as a node of the graph is'),
            (by_name, nodes, 'no node of the graph is called "{}", as a host is'),
        ):
            for name in ours:
                if name not in theirs:
                    raise ConfigError(
                        f"{text.format(name)}{suggest_name(name, theirs)}; hosts and nodes are "
                        "matched by name"
                    )
        return [by_name[node] for node in nodes]

    def _wrap_round(self, k: int) -> int:
        return k % self.period if self.period else k


def finished(matrix: sparse.csr_array) -> sparse.csr_array:
    """Return ``matrix`` in canonical form, read-only and without stored zeros; copy if needed."""
    if not matrix.data.flags.writeable and matrix.has_canonical_format and matrix.data.all():
        return matrix
    matrix = sparse.csr_array(matrix, dtype=np.float64, copy=True)
    matrix.sum_duplicates()
    matrix.eliminate_zeros()
    matrix.data.flags.writeable = False  # all callers share it
    return matrix


def graph_of(matrix: sparse.csr_array, directed: bool) -> nx.Graph:
    """Return the networkx graph with an edge j -> i for each nonzero off-diagonal matrix[i, j]."""
    graph = nx.empty_graph(matrix.shape[0], create_using=nx.DiGraph if directed else nx.Graph)
    receivers, senders = matrix.nonzero()
    off_diagonal = receivers != senders
    graph.add_edges_from(
        zip(senders[off_diagonal].tolist(), receivers[off_diagonal].tolist(), strict=True)
    )
    return graph
