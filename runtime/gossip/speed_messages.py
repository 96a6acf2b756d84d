"""The messages in which live gossip nodes spread their measured speeds, for ``balance``.

A node sends its neighbours all estimates that it knows, so each hears of the fastest node without a
driver. They are no input of a node: a replay needs only the batch sizes that followed from them.
"""

import numpy as np
from numpy.typing import DTypeLike, NDArray

from offbeat.core.errors import PeerError
from offbeat.workers.fleet.balance import Balancer, Estimate

SPEEDS = "speeds"  # the kind of these messages
EARLY_JOBS = 10  # a node sends one after each of these,
INTERVAL_S = 0.5  # and later at most this often
FIELDS = 4  # of a row: the node, and its ``Estimate``


def encode_speeds(speeds: Balancer, sender: int, dim: int, dtype: DTypeLike) -> NDArray | None:
    """Return a vector no longer than the model, with the sender's speed and then the fastest."""
    estimates = speeds.list_estimates()
    if sender not in estimates:
        return None
    nodes = [sender, *(node for node in estimates if node != sender)][: max(1, dim // FIELDS)]
    return np.array([[node, *estimates[node]] for node in nodes], dtype).ravel()


def decode_speeds(item: object, n: int) -> dict[int, Estimate]:
    """Return the estimates in a message to one of ``n`` nodes; raise PeerError if it is invalid."""
    if not isinstance(item, np.ndarray) or item.size % FIELDS or not np.isfinite(item).all():
        raise PeerError("a message of speeds is not a table of numbers")
    estimates = {}
    for node, seconds, error, jobs in item.reshape(-1, FIELDS).tolist():
        if not (0 <= node < n and seconds > 0 and error >= 0 and 0 <= jobs < 2**53):
            raise PeerError("a message of speeds has a value that is out of range")
        estimates[int(node)] = Estimate(seconds, error, int(jobs))
    return estimates
