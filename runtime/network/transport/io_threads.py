"""Spreads encryption over cores. libzmq encrypts each connection on one I/O thread."""

import math

import zmq

from offbeat.core import system
from offbeat.runtime.network.protocol.channel import WINDOW_BYTES

MAX_THREADS = 16  # for each direction
MAX_CHOSEN_STREAMS = 8  # to one neighbour, if its address does not specify them


def count_cipher_cores(has_keys: bool, most_bytes: int) -> int:
    """Return over how many cores a process spreads its connections.

    Without keys, or if ``most_bytes`` in flight show that its messages are small, the Python thread
    is the limit, and further I/O threads would only add wake-ups.
    """
    return system.count_usable_cores() if has_keys and most_bytes >= WINDOW_BYTES else 1


def choose_stream_count(cores: int, neighbours: int) -> int:
    """Return how many streams to each neighbour occupy the cores, together with those from it.

    >>> [choose_stream_count(cores, neighbours=3) for cores in (2, 8, 32, 128)]
    [1, 2, 6, 8]
    """
    return min(math.ceil(cores / (2 * max(neighbours, 1))), MAX_CHOSEN_STREAMS)


class IoThreads:
    """A ZeroMQ context with separate I/O threads for incoming and for outgoing connections.

    Args:
        cores: The most threads of each direction. With one core, both directions share a thread.
        incoming: How many connections the process may accept.
        outgoing: How many connections it may open for data.
    """

    def __init__(self, cores: int, incoming: int, outgoing: int) -> None:
        most = min(cores, MAX_THREADS) if cores > 1 else 0
        self._incoming = min(most, incoming)
        self._outgoing = min(most, outgoing)
        self.context = zmq.Context(max(self._incoming + self._outgoing, 1))

    def assign_incoming(self, socket: zmq.Socket) -> None:
        """Have ``socket`` accept each connection on the thread with the fewest. Bind afterwards."""
        socket.affinity = 2**self._incoming - 1

    def assign_outgoing(self, socket: zmq.Socket, number: int) -> None:
        """Choose the thread for the next ``connect`` of ``socket``, by the connection's ``number``.

        libzmq counts only established connections, and so would put all on the same thread.
        """
        if self._outgoing:
            socket.affinity = 2 ** (self._incoming + number % self._outgoing)
