"""Recognises the sequences of graphs in which nodes exchange only in pairs."""

import numpy as np
from scipy import sparse

from offbeat.topologies.contract import Topology


def find_pairing_obstacle(topology: Topology) -> str | None:
    """Return why ``topology`` is no repeating sequence of matchings, or None if it is one."""
    if topology.period is None:
        return "this graph never repeats"
    for k in range(topology.period):
        matrix = topology.matrix(k)
        links = matrix - sparse.diags_array(matrix.diagonal())
        when = f" in round {k}" if topology.period > 1 else ""
        if not np.allclose((links - links.T).data, 0, atol=1e-12):
            return f"this graph is directed{when}"
        degrees = (links != 0).sum(axis=1)
        if degrees.max() > 1:
            return f"node {degrees.argmax()} has {degrees.max()} neighbours{when}"
    return None
