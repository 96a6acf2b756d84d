"""The ``file`` topology: reads a graph or a mixing matrix, and detects the file's format.

Edge lists and matrices are read here, and the standard graph formats in ``formats.py``. Nodes keep
their names. If all names are integers, nodes are numbered in that order, else in the file's order.
"""

import ast
import re
import warnings
from collections.abc import Hashable, Iterable
from itertools import repeat

import networkx as nx
import numpy as np

from offbeat.core import input_rules
from offbeat.core.errors import ConfigError
from offbeat.core.names import check_similar_names
from offbeat.core.registry import File
from offbeat.core.tables import NUMBER, Table, parse_integer, parse_integers, read_table
from offbeat.core.text_files import READ_ERRORS, get_suffix, open_decompressed, read_text
from offbeat.topologies.contract import TOPOLOGIES, Topology
from offbeat.topologies.convert import from_matrix, from_networkx
from offbeat.topologies.counted import complete_nodes, read_adjacency, split_count
from offbeat.topologies.formats import (
    AMBIGUOUS_MATRIX,
    EXPECTED_FORMATS,
    FORMATS,
    GraphOrMatrix,
    is_doubly_stochastic,
    parse_metis,
)
from offbeat.topologies.weights import TOLERANCE, Weights

COLUMNS = {
    "source": ("source", "src", "from", "fromnodeid", "i", "u", "node1"),
    "target": ("target", "dst", "to", "tonodeid", "j", "v", "node2"),
    "weight": ("weight", "w"),
    "time": ("time", "t", "round", "timestamp"),
}
USE_METROPOLIS = 'set weights = "metropolis"'
IGNORE_WEIGHTS = f"if the weights are not mixing weights, {USE_METROPOLIS}"
USE_DIRECTED = "if each line is one direction, set directed=true"
ATTRIBUTES = re.compile(r"(?m)^([^{\n]*+)(\{.*\})[ \t]*$")  # as networkx writes them
DECLARES_DIRECTED = re.compile(r"(?m)^(% *asym|# Directed graph)\b")  # as KONECT and SNAP do
IS_LIST = "is_list"  # an attribute of a graph whose file does not specify the directions

Edge = tuple[Hashable, Hashable, dict[str, object]]


@TOPOLOGIES.register("file")
def file(
    path: File,
    weights: Weights | None = None,
    allow_disconnected: bool = False,
    directed: bool | None = None,
) -> Topology:
    """A graph or mixing matrix from a file: an edge list, a matrix, or a standard graph format.

    The format is detected from the contents: lines "i j" or "i,j,weight", W as text or .npy,
    GraphML, GML, GEXF, Pajek, METIS, Matrix Market or node-link JSON. A list of edges or of
    neighbours may begin with the number of nodes.

    Args:
        path: The file, which may be compressed.
        weights: The rule for the mixing weights. By default the edges' own weights if all have one,
            and Metropolis-Hastings weights otherwise.
        allow_disconnected: Accept a graph in several components.
        directed: Whether a line "i j" of a list means only that i sends to j. By default it means
            both directions, and a list that has some pairs in both and others in one is refused.

    Raises:
        ConfigError: The file is unreadable or ambiguous, or its weights are not doubly stochastic.
    """
    advice = ""
    try:
        is_npy = get_suffix(path) == ".npy"
        graph = _read_npy(path) if is_npy else _read_text_file(path, weights, directed)
        if directed is not None and (isinstance(graph, tuple) or graph.is_directed() != directed):
            raise ConfigError("specifies its own directions; leave directed out")
        if isinstance(graph, tuple):
            if weights is not None:
                raise ConfigError("is a mixing matrix already, n x n numbers; leave weights out")
            advice = "; a square table of numbers is read as the mixing matrix W"
            return from_matrix(*graph)
        if weights is None and _has_weights(graph):
            weights = "attribute"
            advice = f"; {IGNORE_WEIGHTS}"
            if directed is None and graph.graph.get(IS_LIST) and not graph.is_directed():
                advice += f"; {USE_DIRECTED}"
        rule = "metropolis" if weights is None and not graph.is_directed() else weights
        return from_networkx(graph, rule, allow_disconnected=allow_disconnected)
    except ConfigError as error:
        reason = str(error).removeprefix(f"{path}: ")
        where = "" if reason.startswith(path) else f"{path}: "
        if not reason.startswith(("weights", "mixing")):
            advice = ""
        raise ConfigError(f"{where}{reason}{advice}") from None


def _read_npy(path: str) -> GraphOrMatrix:
    try:
        with open_decompressed(path) as file:
            return np.load(file), None
    except READ_ERRORS as error:
        raise ConfigError(f"cannot be read ({error})") from None


def _read_text_file(path: str, weights: Weights | None, directed: bool | None) -> GraphOrMatrix:
    """Detect the format of a text file and read it."""
    text = read_text(path)
    name = next((name for name, one in FORMATS.items() if one.pattern.search(text)), None)
    by_suffix = next(
        (name for name, one in FORMATS.items() if one.suffix == get_suffix(path)), None
    )
    if by_suffix is not None and name != by_suffix:
        raise ConfigError(f"cannot be read as {by_suffix}, which its suffix suggests")
    if name is None:
        if text.lstrip().startswith(("<", "[")):
            raise ConfigError(f"has an unknown format; {EXPECTED_FORMATS}")
        return _read_list(path, text, weights, directed)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        try:
            return FORMATS[name].parse(text)
        except ConfigError:
            raise
        except Exception as error:  # networkx raises arbitrary exceptions for broken files
            raise ConfigError(f"cannot be read as {name} ({error})") from None


def _read_list(
    path: str, text: str, weights: Weights | None, directed: bool | None
) -> GraphOrMatrix:
    """Read a list of edges or of neighbours, or a mixing matrix."""
    count, text = split_count(text)
    if count is None and (metis := parse_metis(text)) is not None:
        return metis
    if count is None and get_suffix(path) in (".graph", ".metis"):
        raise ConfigError(f"cannot be read as METIS without weights; {EXPECTED_FORMATS}")
    if count is not None:
        graph = read_adjacency(text, count, get_suffix(path) in (".edges", ".edgelist"))
        if graph is not None:
            return _orient(graph, graph.edges(data=True), text, directed)
    return _parse_table(path, text, weights, count, directed)


def _orient(
    nodes: Iterable[Hashable], edges: Iterable[Edge], text: str, directed: bool | None
) -> nx.Graph:
    """Return the graph of a list's ``edges``, which is directed only if that is specified."""
    edges = list(edges)
    if directed is None and input_rules.refuses_ambiguity():
        arcs = dict.fromkeys((i, j) for i, j, _ in edges if i != j)
        one_way = [(i, j) for i, j in arcs if (j, i) not in arcs]
        directed = bool(one_way and DECLARES_DIRECTED.search(text))
        if not directed and 0 < len(one_way) < len(arcs):
            i, j = one_way[0]
            raise ConfigError(
                f"lists some pairs in both directions, but {i}, {j} only in one. Set directed=true "
                "if each line is one direction, or directed=false if it means both."
            )
    graph = nx.MultiDiGraph() if directed else nx.MultiGraph()
    graph.graph[IS_LIST] = True
    graph.add_nodes_from(nodes)
    graph.add_edges_from(edges)
    return graph


def _has_weights(graph: nx.Graph) -> bool:
    """Return whether the edges have weights; raises ConfigError if only some do."""
    weighted = [edge for edge in graph.edges(data="weight") if edge[2] is not None]
    if weighted and len(weighted) < graph.number_of_edges():
        i, j, _ = next(edge for edge in graph.edges(data="weight") if edge[2] is None)
        raise ConfigError(f'edge {i}, {j} has no weight, but others do; set weights = "..."')
    return bool(weighted)


def _parse_table(
    path: str, text: str, weights: Weights | None, count: int | None, directed: bool | None
) -> GraphOrMatrix:
    """Read an edge list or a mixing matrix; ``count`` is the declared number of nodes, if any."""
    text, attributes = _split_attributes(text)
    if re.search(r"(?m)\A(?:[^#%\s].*\n)+#[ \t]*\n[^#]", text):
        raise ConfigError('has a line "#", which separates nodes from edges in TGF; use one table')
    if re.match(r"\s*% *bip\b", text):  # KONECT's header
        raise ConfigError("has two kinds of nodes that are numbered separately (bip); use one")
    table = read_table(path, COLUMNS, text)
    if not table.rows:
        raise ConfigError(f"has no nodes; {EXPECTED_FORMATS}")
    is_square_below = len(table.rows) == 3 and all(map(NUMBER.fullmatch, table.rows[-1]))
    if table.may_begin_with_column_numbers() and (table.columns > 2 or is_square_below):
        table = table.split_header()  # 2 is no mixing weight, and a fraction is no node
    has_edges = count is not None and table.columns == 2 and parse_integers(table.rows[0])
    if not attributes and not has_edges and (matrix := _parse_matrix(table)):
        return matrix
    has_header, has_names = bool(table.header), table.has_names
    table = table.named(
        COLUMNS, EXPECTED_FORMATS, ("source", "target"), ("source", "target", "weight")
    )
    roles = set(table.header)
    if not {"source", "target"} <= roles:
        raise ConfigError(f"has no source or no target; {EXPECTED_FORMATS}")
    if weights is None and "time" in roles:
        raise ConfigError(
            f'has times; use timed("{path}"), or to merge all rounds {USE_METROPOLIS}'
        )
    if not has_names and "weight" in roles:
        _check_third_column(table, weights)
    names, src, dst = ends(table)
    if not has_header and len(src) > 1 and count is None:
        _check_first_line(table, names, {*src[1:], *dst[1:]}, {src[0], dst[0]})
    if "weight" in roles:
        attributes = [{"weight": number} for number in table.numbers("weight")]
    edges = zip(src, dst, attributes or repeat({}), strict=False)
    nodes = names if count is None else complete_nodes(names, count)
    graph = _orient(nodes, ((names[i], names[j], data) for i, j, data in edges), text, directed)
    if weights in (None, "attribute") and directed is None and attributes:
        _check_undirected_weights(graph, pairs=set(zip(src, dst, strict=True)))
    return graph


def _check_undirected_weights(graph: nx.Graph, pairs: set[tuple[int, int]]) -> None:
    """Refuse a list of single directions whose weights mix only if it is read as directed."""
    if input_rules.is_lenient() or any((j, i) in pairs for i, j in pairs if i != j):
        return
    others = nx.Graph([(i, j, data) for i, j, data in graph.edges(data=True) if i != j])
    if graph.is_directed() or not others:
        return
    if not all(isinstance(weight, int | float) for *_, weight in others.edges(data="weight")):
        return
    sums = [total for _, total in others.degree(weight="weight")]
    if np.allclose(sums, 1, 0, TOLERANCE) and nx.is_bipartite(others):
        raise ConfigError(
            "cannot mix if each line means both directions: no node keeps any of its value, so "
            f"two halves swap theirs for ever; {USE_DIRECTED}; {IGNORE_WEIGHTS}"
        )


def _check_first_line(table: Table, names: list[str], rest: set[int], pair: set[int]) -> None:
    """Refuse a first line that could be a header: two names used nowhere else, or two counts."""
    first = table.rows[0]
    n = len(rest)
    numbers = sorted(parse_integers(names[node] for node in rest) or ())
    counts = parse_integers(first) == [n, len(table.rows) - 1] and numbers in (
        [*range(n)],
        [*range(1, n + 1)],
    )
    if counts or (rest.isdisjoint(pair) and not any(map(NUMBER.fullmatch, first[:2]))):
        raise ConfigError(
            f"{table.at(0)} may be a header{' (nodes, edges)' * counts} or an edge; write "
            "source,target in its place, or above it"
        )


def _check_third_column(table: Table, weights: Weights | None) -> None:
    """Refuse an unnamed third column of integers, which may be counts, times or nodes."""
    first, second, third = (parse_integers(row[at] for row in table.rows) for at in range(3))
    if third is None:
        return
    if weights is None:
        raise ConfigError(
            f"{table.at(0)}: integers are not mixing weights; {IGNORE_WEIGHTS}; if a column is a "
            "time, use "
            f'timed("{table.path}")'
        )
    if not first or not second:
        return
    if first == sorted(first) and len({*third} & {*second}) > len({*first} & {*second}):
        raise ConfigError(
            f"{table.at(0)}: its first column may be a time, which needs "
            f'timed("{table.path}"), or a node; add a header, such as source,target,weight'
        )


def ends(table: Table) -> tuple[list[str], list[int], list[int]]:
    """Return the node names of an edge table, and each edge's source and target as indices.

    Raises:
        ConfigError: A name is empty or a fraction, or a number is written in two ways.
    """
    pairs = list(zip(table.column("source"), table.column("target"), strict=True))
    words = list(dict.fromkeys(word for pair in pairs for word in pair))
    numbers = parse_integers(words)
    for candidate in words:
        if not candidate or (
            numbers is None and NUMBER.fullmatch(candidate) and parse_integer(candidate) is None
        ):
            at = next(at for at, pair in enumerate(pairs) if candidate in pair)
            raise ConfigError(f'{table.at(at)}: "{candidate}" is not a node; use names or integers')
    names = words
    name_of = dict(zip(words, words, strict=True))
    if numbers is not None:
        spellings: dict[int, str] = {}
        for n, word in zip(numbers, words, strict=True):
            name = word if word.isdecimal() else str(n)
            if spellings.setdefault(n, name) != name:
                raise ConfigError(
                    f'{table.path}: "{spellings[n]}" and "{name}" may be one node or two'
                )
        names = [spellings[n] for n in sorted(spellings)]
        name_of = {word: spellings[n] for n, word in zip(numbers, words, strict=True)}
    check_similar_names(table.path, names)
    index = {name: at for at, name in enumerate(names)}
    return names, [index[name_of[i]] for i, _ in pairs], [index[name_of[j]] for _, j in pairs]


def _split_attributes(text: str) -> tuple[str, list[dict[str, object]]]:
    """Split off the attributes that ``networkx.write_edgelist`` appends; return text and these."""
    lines = [line for line in text.splitlines() if line.strip() and line.strip()[0] not in "#%"]
    matches = [ATTRIBUTES.search(line) for line in lines]
    if not any(matches):
        return text, []
    try:
        attributes = [dict(ast.literal_eval(match[2] if match else "")) for match in matches]
    except ValueError, SyntaxError, TypeError, RecursionError, MemoryError:
        raise ConfigError(
            f"has {{...}} that are not attributes of every edge; {EXPECTED_FORMATS}"
        ) from None
    return ATTRIBUTES.sub(r"\1", text), attributes


def _parse_matrix(table: Table) -> GraphOrMatrix | None:
    """Return the table as a mixing matrix with its names, or None unless it is n x n numbers."""
    rows = table.rows
    header = table.header
    if rows[0][0] == "" and not header:  # the names are numbers
        header, *rows = rows
    known = {name for some in COLUMNS.values() for name in some}
    is_labelled = header == ["", *(row[0] for row in rows)]
    if is_labelled:
        header, rows = header[1:], [row[1:] for row in rows]
    elif known.intersection(map(str.casefold, header)):
        return None
    n = len(rows)
    if any(len(row) != n for row in rows) or not all(NUMBER.fullmatch(w) for r in rows for w in r):
        return None
    w = np.array(rows, float).reshape(n, n)
    may_be_edges = n in (2, 3) and all(parse_integers(row[:2]) for row in rows)
    if may_be_edges and not is_labelled:
        if is_doubly_stochastic(w) or (n == 3 and (w == w.T).all() and np.isin(w, [0, 1]).all()):
            raise ConfigError(AMBIGUOUS_MATRIX)
        return None
    return w, header or None
