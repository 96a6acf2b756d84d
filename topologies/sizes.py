"""The sizes of the built-in graphs, checked from their options before they are built."""

import math
from collections.abc import Callable, Mapping
from typing import Any

from offbeat.core.limits import MAX_EDGES, MAX_WORKERS, check_limit, check_memory

Options = Mapping[str, Any]

# Lower bounds of the memory that building takes, with arrays and with networkx or Python lists.
NODE_BYTES = 24
ARRAY_EDGE_BYTES = 100
OBJECT_EDGE_BYTES = 250
BUILT_FROM_OBJECTS = {
    "erdos-renyi",
    "watts-strogatz",
    "barbell",
    "epidemic",
    "margulis",
    "paley",
    "geometric",
    "base",
    "simple-base",
    "hyper-hypercube",
}


def _count_pairs(n: int) -> int:
    return n * (n - 1) // 2


def _count_nearby(n: int, options: Options) -> float:
    """Return a lower bound of the expected edges between random points of the unit square."""
    radius = min(1.0, options["radius"])
    return _count_pairs(n) * (math.pi * radius**2 - 8 / 3 * radius**3 + radius**4 / 2)


# Name -> edges, about; a graph that is not listed has about as many edges as nodes.
EDGES: dict[str, Callable[[int, Options], float]] = {
    "complete": lambda n, options: _count_pairs(n),
    "grid": lambda n, options: 2 * n - options["rows"] - options["columns"],
    "torus": lambda n, options: 2 * n,
    "hypercube": lambda n, options: n * (n.bit_length() - 1) // 2,
    "exponential": lambda n, options: n * (n.bit_length() - 1) // 2,
    "undirected-exponential": lambda n, options: n * (n.bit_length() - 2),
    "erdos-renyi": lambda n, options: _count_pairs(n) * options["p"],
    "random-regular": lambda n, options: n * min(n, options["degree"]) // 2,
    "epidemic": lambda n, options: n * min(n, options["degree"] or 4) // 2,
    "watts-strogatz": lambda n, options: n * min(n, options["neighbours"]) // 2,
    "barbell": lambda n, options: 2 * _count_pairs(max(0, n - options["bridge"]) // 2),
    "margulis": lambda n, options: 4 * n,
    "paley": lambda n, options: _count_pairs(n) // 2,
    "geometric": _count_nearby,
    "mobile": _count_nearby,
    "equistatic": lambda n, options: n * min(n, options["shifts"] or n.bit_length() - 1) // 2,
    "base": lambda n, options: n * min(n - 1, options["peers"]) // 2,
    "simple-base": lambda n, options: n * min(n - 1, options["peers"]) // 2,
    "hyper-hypercube": lambda n, options: n * min(n - 1, options["peers"]) // 2,
}


def check_size(name: str, options: Options) -> None:
    """Raise ConfigError if the built-in topology ``name`` exceeds a limit or the memory."""
    setting = f'topology "{name}"'
    for key in ("shifts", "parts", "peers"):
        check_limit(setting, options.get(key) or 0, MAX_WORKERS, key)
    n = options["rows"] * options["columns"] if "rows" in options else options.get("n")
    if n is None:
        return
    check_limit(setting, n, MAX_WORKERS, "nodes")
    edges = int(EDGES[name](n, options)) if name in EDGES else n // 2
    check_limit(setting, edges, MAX_EDGES, "edges")
    edge_bytes = OBJECT_EDGE_BYTES if name in BUILT_FROM_OBJECTS else ARRAY_EDGE_BYTES
    check_memory(setting, f"{n:,} nodes and {edges:,} edges", n * NODE_BYTES + edges * edge_bytes)
