"""Edge lists and adjacency lists whose first line is the number of nodes, as in decentralizepy."""

import re

import networkx as nx

from offbeat.core.errors import ConfigError
from offbeat.core.limits import MAX_WORKERS, check_limit, check_memory
from offbeat.core.tables import parse_integers

NODE_BYTES = 200  # in a networkx graph, at least
MAX_ISOLATED = 100_000  # nodes that a file declares and never mentions
COUNT = re.compile(r"\A((?:\s*[#%][^\n]*\n)*\s*)(\d{1,30})[ \t,;]*\n(?=\s*\S)", re.ASCII)


def split_count(text: str) -> tuple[int | None, str]:
    """Return the number that stands alone on the first line, and the text with that line empty.

    >>> split_count("2\\n0 1\\n"), split_count("0 1\\n")
    ((2, '\\n0 1\\n'), (None, '0 1\\n'))
    """
    if (match := COUNT.match(text)) is None:
        return None, text
    n = int(match[2])
    check_limit("the node count", n, MAX_WORKERS, "nodes")
    check_memory("the node count", f"{n:,} nodes", n * NODE_BYTES)
    return n, f"{match[1]}\n{text[match.end() :]}"


def read_adjacency(text: str, n: int, is_edge_file: bool) -> nx.Graph | None:
    """Read n lines, of which line i lists the neighbours of node i, with or without i in front.

    Args:
        text: The file without its count.
        n: The count.
        is_edge_file: Whether the file's name suggests a list of edges.

    Returns:
        An arc from each node to each neighbour that it lists; None if the lines are no such list.
    """
    lines = (line.partition("#")[0] for line in text.splitlines() if not line.startswith("%"))
    cells = (re.findall(r"[^\s,;]+", line) for line in lines)
    rows = [parse_integers(row) or [-1] for row in cells if row]
    if len(rows) != n or not all(0 <= node < n for row in rows for node in row):
        return None
    widths = {len(row) for row in rows}
    labelled = all(row[0] == i for i, row in enumerate(rows))
    arcs = {(i, j) for i, row in enumerate(rows) for j in row[labelled:]}
    if any(i == j for i, j in arcs):
        return None
    if not all((j, i) in arcs for i, j in arcs) and not (labelled and len(widths) > 1):
        return None
    if is_edge_file and widths == {2} and {*map(frozenset, rows)} != {*map(frozenset, arcs)}:
        raise ConfigError(
            f"may list {n} edges or the neighbours of {n} nodes. Replace the first line with "
            "source,target for edges, or give the file the ending .adj for neighbours."
        )
    graph = nx.empty_graph(n, nx.DiGraph)
    graph.add_edges_from(sorted(arcs))
    return graph


def complete_nodes(names: list[str], n: int) -> list[str]:
    """Return the n nodes of a list of edges that names ``names``; the others are isolated."""
    if len(names) == n:
        return names
    check_limit("the node count", n - len(names), MAX_ISOLATED, "nodes without an edge")
    numbered = [str(i) for i in range(n)]
    if not set(names) <= set(numbered):
        raise ConfigError(f"its first line counts {n} nodes, but its edges join {len(names)}.")
    return numbered
