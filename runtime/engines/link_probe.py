"""Measures a link by timing messages, on any transport."""

import statistics
import time
from collections.abc import Callable
from typing import NamedTuple

SMALL_BYTES = 8
FIRST_LARGE_BYTES = 2**18
LONG_TRANSFER_S = 0.15  # a message that takes this long is large enough
MIN_REPEATS = 3
MAX_REPEATS = 200
REPEAT_S = 0.2  # for each of the two sizes, once the fewest repeats are done


class LinkTimes(NamedTuple):
    """What a message from one process to another takes.

    Args:
        latency_s: Half the round trip of a small message.
        bandwidth: Bytes per second of a large one.
        message_s: The processor time of a small message, at one end.
        byte_s: The same for each byte of a large one.
    """

    latency_s: float
    bandwidth: float
    message_s: float
    byte_s: float


def measure_link(send: Callable[[int], object], max_bytes: int, ends: int = 1) -> LinkTimes:
    """Time messages of two sizes.

    Args:
        send: Sends that many bytes, and returns when a small reply has arrived.
        max_bytes: The size of the largest message.
        ends: How many of the link's two ends are in this process.
    """
    send(SMALL_BYTES)  # it may have to connect first
    small_s, small_cpu_s = _repeat(send, SMALL_BYTES)
    round_trip_s = statistics.median(small_s)
    nbytes = min(FIRST_LARGE_BYTES, max_bytes)
    # Growing also opens TCP's window, which takes several round trips.
    long_s = LONG_TRANSFER_S + 10 * round_trip_s
    while _time_message(send, nbytes) < long_s and nbytes < max_bytes:
        nbytes = min(4 * nbytes, max_bytes)
    large_s, large_cpu_s = _repeat(send, nbytes)
    # Other work on the machine only adds time, so the fastest transfer is the link's own.
    transfer_s = max(min(large_s) - min(small_s), min(large_s) / 10)
    byte_s = min(max(0.0, large_cpu_s - small_cpu_s) / ends, transfer_s / 2) / nbytes
    return LinkTimes(round_trip_s / 2, nbytes / transfer_s, small_cpu_s / 2 / ends, byte_s)


def _time_message(send: Callable[[int], object], nbytes: int) -> float:
    start_s = time.perf_counter()
    send(nbytes)
    return time.perf_counter() - start_s


def _repeat(send: Callable[[int], object], nbytes: int) -> tuple[list[float], float]:
    """Return the seconds of several messages, and this process's mean processor time for one."""
    start_cpu_s = time.process_time()
    times_s: list[float] = []
    while len(times_s) < MIN_REPEATS or (sum(times_s) < REPEAT_S and len(times_s) < MAX_REPEATS):
        times_s.append(_time_message(send, nbytes))
    return times_s, (time.process_time() - start_cpu_s) / len(times_s)
