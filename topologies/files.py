"""The ``file`` topology: reads a graph or a mixing matrix, and detects the file's format.

Edge lists and matrices are read here, and the standard graph formats in ``formats.py``. Nodes keep
their names. If all names are integers, nodes are numbered in that order, else in the file's order.
"""

import ast
import re
import warnings
from itertools import repeat

import networkx as nx
import numpy as np

from offbeat.core.errors import ConfigError
from offbeat.core.names import warn_of_similar_names
from offbeat.core.registry import File
from offbeat.core.tables import (
    NUMBER,
    READ_ERRORS,
    Table,
    get_suffix,
    open_decompressed,
    parse_integer,
    parse_integers,
    read_table,
    read_text,
)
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
from offbeat.topologies.weights import Weights

__all__ = ["ends", "file"]

COLUMNS = {
    "source": ("source", "src", "from", "fromnodeid", "i", "u", "node1"),
    "target": ("target", "dst", "to", "tonodeid", "j", "v", "node2"),
    "weight": ("weight", "w"),
    "time": ("time", "t", "round", "timestamp"),
}
USE_METROPOLIS = 'set weights = "metropolis"'
IGNORE_WEIGHTS = f"if the weights are not mixing weights, {USE_METROPOLIS}"
ATTRIBUTES = re.compile(r"(?m)[ \t,;]*(\{.*\})[ \t]*$")  # edge attributes, as networkx writes them


@TOPOLOGIES.register("file")
def file(path: File, weights: Weights | None = None, allow_disconnected: bool = False) -> Topology:
    """A graph or mixing matrix from a file: an edge list, a matrix, or a standard graph format.

    The format is detected from the contents: lines "i j" or "i,j,weight", W as text or .npy,
    GraphML,
    GML, GEXF, Pajek, METIS, Matrix Market or node-link JSON. A list of edges or of neighbours may
    begin with the number of nodes.

    Args:
        path: The file, which may be compressed.
        weights: The rule for the mixing weights. By default the edges' own weights if all have one,
            and Metropolis-Hastings weights otherwise.
        allow_disconnected: Accept a graph in several components.

    Raises:
        ConfigError: The file is unreadable or ambiguous, or its weights are not doubly stochastic.
    """
    advice = ""
    try:
        graph = _read_npy(path) if get_suffix(path) == ".npy" else _read_text_file(path, weights)
        if isinstance(graph, tuple):
            if weights is not None:
                raise ConfigError("is a mixing matrix already, n x n numbers; leave weights out")
            advice = "; a square table of numbers is read as the mixing matrix W"
            return from_matrix(*graph)
        if weights is None and _has_weights(graph):
            weights = "attribute"
            advice = f"; {IGNORE_WEIGHTS}"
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


def _read_text_file(path: str, weights: Weights | None) -> GraphOrMatrix:
    """Detect the format of a text file and read it."""
    text = read_text(path).replace("\r\n", "\n").replace("\r", "\n")
    name = next((name for name, one in FORMATS.items() if one.pattern.search(text)), None)
    by_suffix = next(
        (name for name, one in FORMATS.items() if one.suffix == get_suffix(path)), None
    )
    if by_suffix is not None and name != by_suffix:
        raise ConfigError(f"cannot be read as {by_suffix}, which its suffix suggests")
    if name is None:
        if text.lstrip().startswith(("<", "[")):
            raise ConfigError(f"has an unknown format; {EXPECTED_FORMATS}")
        count, below = split_count(text)
        if count is not None:
            graph = read_adjacency(below, count, get_suffix(path) in (".edges", ".edgelist"))
            return _parse_table(path, below, weights, count) if graph is None else graph
        if (graph := parse_metis(text)) is None and get_suffix(path) in (".graph", ".metis"):
            raise ConfigError(f"cannot be read as METIS without weights; {EXPECTED_FORMATS}")
        return _parse_table(path, text, weights) if graph is None else graph
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        try:
            return FORMATS[name].parse(text)
        except ConfigError:
            raise
        except Exception as error:  # networkx raises arbitrary exceptions for broken files
            raise ConfigError(f"cannot be read as {name} ({error})") from None


def _has_weights(graph: nx.Graph) -> bool:
    """Return whether the edges have weights; raises ConfigError if only some do."""
    weighted = [edge for edge in graph.edges(data="weight") if edge[2] is not None]
    if weighted and len(weighted) < graph.number_of_edges():
        i, j, _ = next(edge for edge in graph.edges(data="weight") if edge[2] is None)
        raise ConfigError(f'edge {i}, {j} has no weight, but others do; set weights = "..."')
    return bool(weighted)


def _parse_table(
    path: str, text: str, weights: Weights | None, count: int | None = None
) -> GraphOrMatrix:
    """Read an edge list or a mixing matrix; ``count`` is the declared number of nodes, if any."""
    text, attributes = _split_attributes(text)
    table = read_table(path, text, COLUMNS)
    if not table.rows:
        raise ConfigError(f"has no nodes; {EXPECTED_FORMATS}")
    if any(re.match(r"(asym|bip)\b", remark) for remark in table.remarks):  # KONECT's header
        raise ConfigError(
            "declares directed edges (asym), or two kinds of nodes that are numbered separately "
            "(bip); use undirected edges between one kind of node (sym)"
        )
    has_edges = (
        count is not None and table.columns == 2 and parse_integers(table.rows[0]) is not None
    )
    if not attributes and not has_edges and (matrix := _parse_matrix(table)):
        return matrix
    header_names, _ = table.titles(COLUMNS)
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
    if not header_names and "weight" in roles:
        _check_third_column(table, weights)
    names, src, dst = ends(table)
    if not header_names and len(src) > 1 and count is None:
        _check_first_line(table, names, {*src[1:], *dst[1:]}, {src[0], dst[0]})
    graph = nx.MultiGraph()
    graph.add_nodes_from(names if count is None else complete_nodes(names, count))
    if "weight" in roles:
        attributes = [{"weight": number} for number in table.numbers("weight")]
    for i, j, edge_attributes in zip(src, dst, attributes or repeat({}), strict=False):
        graph.add_edge(names[i], names[j], **edge_attributes)
    return graph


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
    warn_of_similar_names(table.path, names)
    index = {name: at for at, name in enumerate(names)}
    return names, [index[name_of[i]] for i, _ in pairs], [index[name_of[j]] for _, j in pairs]


def _split_attributes(text: str) -> tuple[str, list[dict[str, object]]]:
    """Split off the attributes that ``networkx.write_edgelist`` appends; return text and these."""
    lines = [line for line in text.splitlines() if line.strip() and line.strip()[0] not in "#%"]
    matches = [ATTRIBUTES.search(line) for line in lines]
    if not any(matches):
        return text, []
    try:
        attributes = [dict(ast.literal_eval(match[1] if match else "")) for match in matches]
    except (ValueError, SyntaxError, TypeError):
        raise ConfigError(
            f"has {{...}} that are not attributes of every edge; {EXPECTED_FORMATS}"
        ) from None
    return ATTRIBUTES.sub("", text), attributes


def _parse_matrix(table: Table) -> GraphOrMatrix | None:
    """Return the table as a mixing matrix with its names, or None unless it is n x n numbers."""
    rows = table.rows
    names = None
    sure = False
    words, below = table.titles(COLUMNS)
    known = {name for some in COLUMNS.values() for name in some}
    if rows[0][0] == "" and rows[0][1:] == [row[0] for row in rows[1:]]:
        rows, names, sure = [row[1:] for row in rows[1:]], rows[0][1:], True
    elif words and not {*words} & known:
        rows, names = below.rows, rows[0]
    n = len(rows)
    if any(len(row) != n for row in rows) or not all(NUMBER.fullmatch(w) for r in rows for w in r):
        return None
    w = np.array(rows, float).reshape(n, n)
    if n in (2, 3) and not sure and all(parse_integers(row[:2]) for row in rows):  # could be edges
        if is_doubly_stochastic(w) or (n == 3 and (w == w.T).all() and np.isin(w, [0, 1]).all()):
            raise ConfigError(AMBIGUOUS_MATRIX)
        return None
    return w, names
