"""Parsers of standard graph formats: GraphML, GEXF, GML, Pajek, Matrix Market, JSON and METIS.

Most use networkx or SciPy, after checking for what those libraries would silently misread.
"""

import io
import json
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from typing import NamedTuple
from xml.etree import ElementTree

import networkx as nx
import numpy as np
from numpy.typing import NDArray
from scipy import sparse

from offbeat.core.errors import ConfigError
from offbeat.core.limits import check_limit, check_memory
from offbeat.core.names import normalize_name
from offbeat.core.tables import NUMBER, parse_integers
from offbeat.topologies.counted import MAX_ISOLATED, NODE_BYTES
from offbeat.topologies.weights import TOLERANCE

EXPECTED_FORMATS = (
    'an edge is a line "i j" or "i j weight", with or without a header source,target,weight; a '
    "graph may also be GraphML, GML, GEXF, Pajek, METIS, Matrix Market, node-link JSON, or W as "
    "text or .npy"
)
MAX_NODES = 10_000_000  # that a Matrix Market header may declare
# A graph, or a mixing matrix and the names of its nodes.
type GraphOrMatrix = nx.Graph | tuple[NDArray | sparse.sparray, list[str] | None]


def _drop_unit_weights(graph: nx.Graph) -> nx.Graph:
    """Remove the edge weights if all are 1, which some formats write for "no weight"."""
    edges = [attributes for *_, attributes in graph.edges(data=True)]
    for one in edges:
        one.setdefault("weight", 1.0)
    if all(one["weight"] == 1 for one in edges):
        for one in edges:
            del one["weight"]
    return graph


def _relabel_nodes(graph: nx.Graph) -> nx.Graph:
    """Return ``graph`` with its nodes renamed to their labels if these are unique, else to ids."""
    ids = [str(node) for node in graph]
    names = ids
    for key in ("name", "label"):  # the label wins if there are both
        labels = [attributes.get(key) for _, attributes in graph.nodes(data=True)]
        if None not in labels and len({*map(str, labels)}) == len(labels):
            names = [str(name) for name in labels]
    names = [normalize_name(name) for name in names]
    if len({*names}) < len(names):
        raise ConfigError(f'two nodes are called "{Counter(names).most_common(1)[0][0]}"')
    order: Iterable[int] = range(len(names))
    for keys in (ids, names):  # the names win if both are numbers
        if (numbers := parse_integers(keys)) is not None:
            order = sorted(range(len(keys)), key=numbers.__getitem__)
    nodes = list(graph.nodes(data=True))
    rename = dict(zip(graph, names, strict=True))
    renamed = graph.__class__()
    renamed.add_nodes_from((names[at], nodes[at][1]) for at in order)
    renamed.add_edges_from(
        (rename[u], rename[v], attributes) for u, v, attributes in graph.edges(data=True)
    )
    return renamed


def _parse_xml(text: str, read: Callable[[str], nx.Graph]) -> nx.Graph:
    """Parse GraphML or GEXF with ``read``, and check that networkx dropped no node or edge."""
    text = re.sub(r"\A\s*<\?xml[^>]*\?>", "", text)  # the declared encoding no longer applies
    graph = read(text)
    kinds = defaultdict[str, list[str]](list)
    for element in ElementTree.fromstring(text).iter():
        kinds[str(element.tag).rpartition("}")[2]].append(str(element.get("id")))
    if sorted(kinds["node"]) != sorted(map(str, graph)):
        raise ConfigError(
            "has nodes that are nested, in a second graph, listed twice or not at all; export one "
            "graph, with each node once"
        )
    if len(kinds["edge"]) != graph.number_of_edges():
        raise ConfigError("has edges that cannot be read; export one plain graph")
    return _relabel_nodes(graph)


def _parse_graphml(text: str) -> nx.Graph:
    def read(text: str) -> nx.Graph:
        graph = nx.parse_graphml(text, force_multigraph=True)
        # networkx stores the default attributes, but does not apply them to the edges.
        for *_, attributes in graph.edges(data=True):
            attributes |= graph.graph["edge_default"] | attributes
        return graph

    return _parse_xml(text, read)


def _parse_gexf(text: str) -> nx.Graph:
    if re.search(r"<graph\b[^>]*\bmode\s*=\s*[\"']dynamic", text):
        raise ConfigError('is a graph that changes in time; use timed("edges.csv")')
    return _drop_unit_weights(
        _parse_xml(text, lambda text: nx.read_gexf(io.BytesIO(text.encode())))
    )


def _parse_gml(text: str) -> nx.Graph:
    parts = re.sub(r"(?m)^\s*#.*", "", text).split('"')
    # networkx 3.6 reads 1e-05, as igraph writes it, as the number 1 and an attribute "e".
    parts[::2] = [re.sub(r"(?<=\s)([+-]?\d+)(?=[eE][+-]?\d)", r"\1.0", p) for p in parts[::2]]
    text = '"'.join(parts)
    if not re.search(r"(?m)(^|\s)multigraph\s", text):
        text = re.sub(r"(?m)^(\s*)graph\s*\[", r"\1graph [ multigraph 1", text, count=1)
    return _relabel_nodes(nx.parse_gml(text, label="id"))


def _parse_pajek(text: str) -> nx.Graph:
    """Parse Pajek, refusing what networkx 3.6 would silently misread.

    It reads every later section as more of the first, takes *Edgeslist and *Arcslist for plain
    edges with weights, and merges vertices that have the same label.
    """
    lines = [line for line in text.splitlines() if line.strip() and line.lstrip()[0] != "%"]
    heads = [line.split() for line in lines if line.lstrip().startswith("*")]
    kinds = [head[0].lower() for head in heads if head[0].lower() != "*network"]
    if kinds not in (["*vertices", "*edges"], ["*vertices", "*arcs"]) or (
        len(heads[-1]) > 1 or any("/*" in line for line in lines)
    ):
        raise ConfigError(
            f"has the sections {', '.join(kinds)}, which are not supported; use *Vertices with "
            "one line each, and *Edges (or *Arcs), without comments and relations"
        )
    at = next(at for at, line in enumerate(lines) if line.split() == heads[-1])
    named = [line for line in lines[:at] if line.lstrip()[0] != "*" and len(line.split()) > 1]
    if len(named) != int(heads[-2][1]):
        raise ConfigError(f"lists {len(named)} names of {heads[-2][1]} vertices; name each one")
    graph = nx.parse_pajek(lines)
    if len(graph) != int(heads[-2][1]):
        raise ConfigError(f"lists {len(graph)} names of {heads[-2][1]} vertices; use unique names")
    for line in lines[at + 1 :]:  # networkx skips the lines that it cannot read
        if len(words := line.split()) < 2 or not all(map(NUMBER.fullmatch, words[:3])):
            raise ConfigError(f'has a line "{line[:40]}", which is not an edge "i j value"')
    return _drop_unit_weights(_relabel_nodes(graph))


def _parse_matrix_market(text: str) -> GraphOrMatrix:
    """Parse a Matrix Market file as a mixing matrix or an adjacency matrix."""
    head, *lines = text.splitlines()
    kind = head.lower().split()[1:]
    rows = [line.split() for line in lines if line.strip() and not line.startswith("%")]
    if len(kind) != 4 or kind[2] == "complex" or kind[3] not in ("general", "symmetric"):
        raise ConfigError(f'is "{head[:60]}"; use a real, general or symmetric matrix')
    dense = kind[1] == "array"
    is_pattern = kind[2] == "pattern"
    symmetric = kind[3] == "symmetric"
    # scipy.io.mmread reads 0,5 and an integer 0.5 as 0, and 5D-1 as 5, and rejects +1.
    header_width = 2 if dense else 3
    entry_width = 1 if dense else 2 if is_pattern else 3
    for row in rows:
        width = header_width if row is rows[0] else entry_width
        if len(row) != width or not all(map(NUMBER.fullmatch, row)):
            raise ConfigError(f'has a line "{" ".join(row)[:40]}", which is not a matrix entry')
    (n, m, *rest) = parse_integers(rows[0]) or (0, 0, 0)
    entries = rows[1:]
    if n != m or not 0 < n <= MAX_NODES:
        raise ConfigError(f"is a matrix of {n} x {m}, not n x n with at most {MAX_NODES:,} rows")
    if len(entries) < n // 2:  # the file's size does not bound that of the graph
        check_memory("its size", f"{n:,} nodes", n * NODE_BYTES)
    dense_entries = n * (n + 1) // 2 if symmetric else n * n
    if len(entries) != (rest[0] if rest else dense_entries):
        raise ConfigError(f"has {len(entries)} entries, not the number that its header declares")
    check_limit("its size", n - 2 * len(entries), MAX_ISOLATED, "nodes without an edge")
    head = f"%%MatrixMarket {' '.join(kind)}".replace("integer", "real")
    text = "\n".join([head, *map(" ".join, rows)]).replace("+", "")
    from scipy.io import mmread

    entries_read = sparse.coo_array(mmread(io.BytesIO(text.encode()), spmatrix=False))
    matrix = entries_read.tocsr()  # sums duplicate entries
    if matrix.nnz < entries_read.nnz:
        raise ConfigError("has an entry twice (of a symmetric matrix, list only the lower half)")
    matrix.eliminate_zeros()
    return _interpret_matrix(matrix, is_pattern=is_pattern)


def _interpret_matrix(matrix: sparse.csr_array, *, is_pattern: bool) -> GraphOrMatrix:
    """Return a mixing matrix, or the graph of a symmetric matrix with a zero diagonal."""
    symmetric = abs(matrix - matrix.T).max() <= TOLERANCE
    all_ones = bool((matrix.data == 1).all())
    is_adjacency = symmetric and not matrix.diagonal().any()
    if not is_pattern and is_doubly_stochastic(matrix):
        if all_ones and is_adjacency:
            raise ConfigError(AMBIGUOUS_MATRIX)
        return matrix, None
    if not is_adjacency and is_pattern:
        raise ConfigError("is a graph that is directed or has loops; use a symmetric one")
    if not is_adjacency:
        return matrix, None  # the check of the mixing matrix reports what is wrong
    graph = nx.from_scipy_sparse_array(matrix)
    return _drop_unit_weights(graph) if all_ones else graph


AMBIGUOUS_MATRIX = (
    "could be a mixing matrix as well as an adjacency matrix or a list of edges; list the edges "
    "below a header"
)


def is_doubly_stochastic(matrix: NDArray | sparse.csr_array) -> bool:
    """Return whether no entry is negative, and all rows and columns sum to 1."""
    sums = np.concatenate([np.ravel(matrix.sum(axis=axis)) for axis in (0, 1)])
    return bool((abs(sums - 1) <= TOLERANCE).all()) and matrix.min() >= 0


def _parse_json(text: str) -> nx.Graph:
    data = json.loads(text)
    edges = [key for key in ("edges", "links") if key in data]
    if "nodes" not in data or len(edges) != 1:
        raise ConfigError(
            f"is JSON, but not a node-link graph (nodes, and edges or links); {EXPECTED_FORMATS}"
        )
    graph = nx.node_link_graph({**data, "multigraph": True}, edges=edges[0])
    if len(graph) != len(data["nodes"]):
        raise ConfigError("has edges to nodes that it does not list by that id, or one id twice")
    return _relabel_nodes(graph)


def parse_metis(text: str) -> nx.Graph | None:
    """Parse METIS: "n m", then the neighbours of nodes 1 to n, a line each. None if it is not."""
    lines = [line.split() for line in text.splitlines() if not line.lstrip().startswith("%")]
    while lines and not lines[0]:
        del lines[0]
    if not lines or len(lines[0]) not in (2, 3) or not all(w.isdecimal() for w in lines[0]):
        return None
    (n, m, *form) = map(int, lines[0])
    neighbours = lines[1:]
    while len(neighbours) > n and not neighbours[-1]:
        del neighbours[-1]
    edges = Counter(
        (i, int(w)) for i, row in enumerate(neighbours, 1) for w in row if w.isdecimal()
    )
    is_symmetric = all(
        edges[j, i] == count and i != j and 1 <= j <= n for (i, j), count in edges.items()
    )
    if any(form) or len(neighbours) != n or edges.total() != 2 * m or not is_symmetric:
        return None
    if sum(map(len, neighbours)) != 2 * m:
        return None
    graph = nx.Graph()
    graph.add_nodes_from(map(str, range(1, n + 1)))
    graph.add_edges_from((str(i), str(j)) for i, j in edges if i < j)
    return graph


class GraphFormat(NamedTuple):
    """How to recognise a format by its contents and by its suffix, and how to parse it."""

    pattern: re.Pattern[str]
    suffix: str
    parse: Callable[[str], GraphOrMatrix]


XML = r"\A\s*(<[?!][^<]*)*<"  # up to the name of the root element
FORMATS = {
    "GraphML": GraphFormat(re.compile(XML + r"graphml\b"), ".graphml", _parse_graphml),
    "GEXF": GraphFormat(re.compile(XML + r"gexf\b"), ".gexf", _parse_gexf),
    "GML": GraphFormat(re.compile(r"(?m)^[ \t]*graph\s*\["), ".gml", _parse_gml),
    "Pajek": GraphFormat(re.compile(r"(?mi)^[ \t]*\*(network|vertices)\b"), ".net", _parse_pajek),
    "Matrix Market": GraphFormat(re.compile(r"\A%%MatrixMarket\b"), ".mtx", _parse_matrix_market),
    "node-link JSON": GraphFormat(re.compile(r"\A\s*\{"), ".json", _parse_json),
}
