"""The doctor's probe of a link's bandwidth: one TCP stream of zeros, timed by its receiver."""

import socket
import time
from collections.abc import Sequence
from typing import NamedTuple

from offbeat.core.system import limit_unsent_bytes

STREAM_S = 1.5
STREAM_ROUND_TRIPS = 20  # in addition, since TCP needs several to open its window
MAX_STREAM_BYTES = 2**28
SKIPPED_SHARE = 1 / 3  # of a stream's time, in which it gains speed or uses up a burst
CHUNK_BYTES = 2**16
SILENCE_S = 10.0
MAX_FULL_MESH = 8  # with more hosts, each probes only a sample of the others
SAMPLED_TARGETS = 4


class MeasuredLink(NamedTuple):
    """The way from one host to another.

    Attributes:
        latency_s: Half the time that a connection takes.
        bandwidth: Bytes per second, or None if they were not measured.
    """

    latency_s: float
    bandwidth: float | None


def choose_targets[T](hosts: Sequence[T], index: int) -> list[T]:
    """Return the hosts to which the host at ``index`` measures its bandwidth.

    >>> choose_targets("abc", 1), choose_targets(range(17), 0)
    (['c', 'a'], [1, 5, 9, 13])
    """
    others = [*hosts[index + 1 :], *hosts[:index]]
    if len(hosts) <= MAX_FULL_MESH:
        return others
    return [others[number * len(others) // SAMPLED_TARGETS] for number in range(SAMPLED_TARGETS)]


def send_stream(address: tuple[str, int], round_trip_s: float) -> float | None:
    """Return the bytes per second to a listening doctor, or None if the stream has failed."""
    chunk, sent, reply = bytes(CHUNK_BYTES), 0, b""
    try:
        with socket.create_connection(address, SILENCE_S) as connection:
            limit_unsent_bytes(connection.fileno(), 2 * CHUNK_BYTES)  # so that it ends in time
            end_s = time.monotonic() + STREAM_S + STREAM_ROUND_TRIPS * round_trip_s
            while sent < MAX_STREAM_BYTES and time.monotonic() < end_s:
                sent += connection.send(chunk)
            connection.shutdown(socket.SHUT_WR)
            while part := connection.recv(64):
                reply += part
        return float(reply.rpartition(b"\n")[2])  # it follows the greeting
    except OSError, ValueError:
        return None


def receive_stream(connection: socket.socket) -> None:
    """Discard all that a client sends, and reply with its bytes per second."""
    connection.settimeout(SILENCE_S)
    buffer = bytearray(2**20)
    arrivals = [(time.perf_counter(), 0)]
    while count := connection.recv_into(buffer):
        arrivals.append((time.perf_counter(), count))
    if len(arrivals) > 1:
        connection.sendall(f"{estimate_rate(arrivals):.6g}".encode())


def estimate_rate(arrivals: Sequence[tuple[float, int]]) -> float:
    """Return the bytes per second in the later part of these times and byte counts.

    >>> estimate_rate([(0, 0), (1, 900), (2, 100), (3, 100)])
    100.0
    """
    start_s, end_s = arrivals[0][0], arrivals[-1][0]
    skipped_s = start_s + SKIPPED_SHARE * (end_s - start_s)
    from_s = max(time_s for time_s, _ in arrivals if time_s <= skipped_s)
    return sum(count for time_s, count in arrivals if time_s > from_s) / (end_s - from_s)
