"""The graph of a training loop's gossip, as the text of an event in its run folder."""

from collections.abc import Sequence

GRAPH = "graph"  # the kind of that event
BOTH_WAYS, ONE_WAY = " - ", " > "


def describe_graph(
    names: Sequence[str], members: Sequence[int], edges: Sequence[Sequence[int]]
) -> str:
    """Return the ``edges`` (sender, receiver), and the ``members`` that have none.

    >>> describe_graph("abcd", [0, 1, 2, 3], [(0, 1), (1, 0), (2, 0)])
    'a - b, c > a, d'
    """
    pairs = set(map(tuple, edges))
    texts = [
        f"{names[one]}{BOTH_WAYS if (other, one) in pairs else ONE_WAY}{names[other]}"
        for one, other in sorted(pairs)
        if one < other or (other, one) not in pairs
    ]
    linked = {node for pair in pairs for node in pair}
    return ", ".join([*texts, *(names[node] for node in members if node not in linked)])


def read_graph(text: str) -> dict[str, list[str]]:
    """Return the receivers of each member in such a text.

    >>> read_graph("a - b, c > a, d")
    {'a': ['b'], 'b': ['a'], 'c': ['a'], 'd': []}
    """
    receivers: dict[str, list[str]] = {}
    for edge in text.split(", "):
        one, sign, other = edge.partition(BOTH_WAYS if BOTH_WAYS in edge else ONE_WAY)
        receivers.setdefault(one, []).extend([other] if sign else [])
        if sign:
            receivers.setdefault(other, []).extend([one] if sign == BOTH_WAYS else [])
    return receivers
