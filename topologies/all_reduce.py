"""The schedules of an all-reduce: who sends which part of the vector to whom, step by step.

The vector is cut into n pieces. In the first half of the steps a receiver adds what it gets to its
own pieces, and in the second half it overwrites them. Every node ends with the same sum, bit for
bit. With latency a, bandwidth B and a vector of M bytes, the schemes take

    ring       2 (n - 1) (a + M / (n B))
    tree       2 ceil(log2 n) (a + M / B)                 a binomial tree with root 0
    halving    2 log2(n) a + 2 M (n - 1) / (n B)          recursive halving and doubling

and all of them send 2 (n - 1) M bytes in total. Thakur, Rabenseifner, Gropp, Optimization of
Collective Communication Operations in MPICH, 2005.

A large vector is pipelined: it is cut into segments that each follow the schedule on their own, so
one segment travels while another is added or waits out a latency. With S segments, a ring takes

    max(2 (n - 1) (a + M / (n B S)) + (S - 1) M / (n B S),  a + 2 (n - 1) M / (n B))
"""

import math
from typing import Literal, NamedTuple, get_args

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError

Scheme = Literal["ring", "tree", "halving"]

TRANSFER_BYTES = 2**20  # the size of a message at which segments aim
MAX_SEGMENTS = 32


class Transfers(NamedTuple):
    """The m messages of one step. No node sends or receives more than one.

    Attributes:
        src: The senders, ``[m]``.
        dst: The receivers, ``[m]``.
        first: The index of the first piece in each message, ``[m]``.
        pieces: The number of consecutive pieces in every message.
    """

    src: NDArray
    dst: NDArray
    first: NDArray
    pieces: int


class AllReduceSchedule:
    """The steps of an all-reduce among ``n`` nodes.

    Args:
        scheme: "ring", "tree" or "halving".
        n: The number of nodes.

    Raises:
        ConfigError: The scheme is unknown, or does not work for ``n`` nodes.

    >>> [AllReduceSchedule(scheme, 8).steps for scheme in ("ring", "tree", "halving")]
    [14, 6, 6]
    """

    def __init__(self, scheme: Scheme, n: int) -> None:
        if scheme not in get_args(Scheme):
            known = ", ".join(f'"{name}"' for name in get_args(Scheme))
            raise ConfigError(f"the all-reduce scheme must be one of {known}, not {scheme!r}.")
        if scheme == "halving" and n.bit_count() != 1:
            raise ConfigError(
                f'the all-reduce scheme "halving" needs 2^k nodes, not {n}. Use "ring" or "tree".'
            )
        self.scheme = scheme
        self.n = n
        self.steps = 2 * (n - 1 if scheme == "ring" else (n - 1).bit_length())
        self.messages = 2 * (n - 1) if scheme == "tree" else n * self.steps

    def count_segments(self, nbytes: int) -> int:
        """Return the number of segments in which a vector of ``nbytes`` is pipelined."""
        smallest_transfer = nbytes if self.scheme == "tree" else nbytes / self.n
        return min(max(1, math.ceil(smallest_transfer / TRANSFER_BYTES)), MAX_SEGMENTS)

    def is_adding(self, step: int) -> bool:
        """Return whether the receivers of ``step`` add the pieces, instead of overwriting."""
        return step < self.steps // 2

    def list_transfers(self, step: int) -> Transfers:
        """Return the messages of ``step``."""
        n = self.n
        nodes = np.arange(n)
        if self.scheme == "ring":
            return Transfers(nodes, (nodes + 1) % n, (nodes - step) % n, 1)
        is_adding = self.is_adding(step)
        level = step if is_adding else self.steps - 1 - step  # the second half mirrors the first
        if self.scheme == "tree":
            children = nodes[2**level :: 2 ** (level + 1)]
            parents = children - 2**level
            src, dst = (children, parents) if is_adding else (parents, children)
            return Transfers(src, dst, np.zeros_like(src), n)
        pieces = n // 2 ** (level + 1)
        partners = nodes ^ pieces
        owners = partners if is_adding else nodes  # who holds the sum of the pieces that are sent
        return Transfers(nodes, partners, owners // pieces * pieces, pieces)

    def locate_pieces(self, first: int, pieces: int, size: int) -> slice:
        """Return the entries that consecutive pieces cover in a vector of ``size`` entries."""
        return slice(first * size // self.n, (first + pieces) * size // self.n)
