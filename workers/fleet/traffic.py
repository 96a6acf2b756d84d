"""Simulates messages that share the bandwidth of links.

Rates are max-min fair: no message can go faster without slowing one that is no faster (Bertsekas
and Gallager, Data Networks, 6.5.2). They change only when a message starts or ends, so completion
times are exact.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from heapq import heapify, heappop, heappush
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.state import Stateful
from offbeat.workers.fleet.links import Route

Message = tuple[Any, float, float, tuple[int, ...]]  # key, bytes, own bandwidth, shared links
Kind = tuple[float, tuple[int, ...]]  # own bandwidth, shared links; one kind has one rate


class Traffic(Stateful):
    """The messages in transit in a fleet.

    A *line* is one sender's queue, which transmits one message at a time. Messages of different
    lines share links.

    Args:
        capacity: Bytes per second of each shared link.
    """

    _STATE = "now_s", "lines", "alone", "ends", "sent", "rates", "fair"

    def __init__(self, capacity: Sequence[float]) -> None:
        self.capacity = capacity
        self.now_s = 0.0  # the time of the last event
        self.lines: dict[int, list[Message]] = {}  # the first message of each is in transit
        self.alone: list[tuple[float, int]] = []  # heap of (end, line) of unshared messages
        # For the others, by kind: ``sent`` is the bytes that a message present all along would
        # have sent, and ``ends`` a heap of (``sent`` at the end, line). A new rate changes neither.
        self.ends: dict[Kind, list[tuple[float, int]]] = {}
        self.sent: dict[Kind, float] = {}
        self.rates: dict[Kind, float] = {}
        self.fair = True  # whether the rates are up to date

    def send(
        self,
        now_s: float,
        line: int,
        key: Any,
        nbytes: float,
        bandwidth: float = math.inf,
        shared: tuple[int, ...] = (),
        weight: int = 1,
    ) -> None:
        """Queue a message on ``line``; ``through`` returns its ``key`` when it has been sent.

        It gets the share of ``weight`` messages on every shared link.
        """
        if weight > 1:  # that many equal parts: follow one, which loads the links for all
            nbytes /= weight
            bandwidth /= weight
            shared *= weight
        self._advance(now_s)
        queue = self.lines.setdefault(line, [])
        queue.append((key, nbytes, bandwidth, shared))
        if len(queue) == 1:
            self._start_next(line)

    @property
    def next_s(self) -> float:
        """When the next transmission ends, unless another one starts first."""
        self._update_rates()
        ends = [end_s for end_s, _ in self.alone[:1]]
        return min(ends + [self._end_s(kind) for kind in self.ends], default=math.inf)

    def through(self) -> list[Any]:
        """Advance to ``next_s``, and return the keys of the messages that end then."""
        now_s = self.next_s
        lines = []
        while self.alone and self.alone[0][0] == now_s:
            lines.append(heappop(self.alone)[1])
        done = [kind for kind in self.ends if self._end_s(kind) == now_s]
        self._advance(now_s)
        for kind in done:
            ends = self.ends[kind]
            self.sent[kind] = sent = ends[0][0]
            while ends and ends[0][0] == sent:
                lines.append(heappop(ends)[1])
        return [self._remove_first(line) for line in sorted(lines)]

    def drop(self, now_s: float, line: int, key: Any) -> None:
        """Cancel a message, if it is in transit or queued on ``line``."""
        keys = [message[0] for message in self.lines.get(line, ())]
        if key in keys[1:]:
            del self.lines[line][keys.index(key)]
        elif key in keys:
            self._advance(now_s)
            for heap in (self.alone, *self.ends.values()):
                heap[:] = [entry for entry in heap if entry[1] != line]
                heapify(heap)
            self._remove_first(line)

    def limit(self, now_s: float, capacity: Sequence[float]) -> None:
        """Change the capacities of the links from ``now_s`` on."""
        self._advance(now_s)
        self.capacity = capacity
        self.fair = False

    def unused(self) -> list[float]:
        """Return the spare bytes per second of each link."""
        self._update_rates()
        unused = list(self.capacity)
        for kind, ends in self.ends.items():
            for link in kind[1]:
                unused[link] = max(0.0, unused[link] - self.rates[kind] * len(ends))
        return unused

    def _start_next(self, line: int) -> None:
        """Start transmitting the first message of ``line``."""
        _, nbytes, bandwidth, shared = self.lines[line][0]
        if shared:
            sent = self.sent.setdefault((bandwidth, shared), 0.0)
            heappush(self.ends.setdefault((bandwidth, shared), []), (sent + nbytes, line))
            self.fair = False
        else:
            heappush(self.alone, (self.now_s + nbytes / bandwidth, line))

    def _remove_first(self, line: int) -> Any:
        """Remove the first message of ``line``, start the next, and return the removed key."""
        key, _, _, shared = self.lines[line].pop(0)
        self.fair &= not shared
        if self.lines[line]:
            self._start_next(line)
        else:
            del self.lines[line]
        return key

    def _advance(self, now_s: float) -> None:
        """Advance the time to ``now_s``."""
        if now_s > self.now_s:
            self._update_rates()
            for kind, rate in self.rates.items():
                self.sent[kind] += rate * (now_s - self.now_s)
            self.now_s = now_s

    def _update_rates(self) -> None:
        """Recompute the fair rates, if anything has changed."""
        if not self.fair:
            self.ends = {kind: ends for kind, ends in self.ends.items() if ends}
            self.sent = {kind: self.sent[kind] for kind in self.ends}
            count = {kind: len(ends) for kind, ends in self.ends.items()}
            self.rates = fair(count, self.capacity)
            self.fair = True

    def _end_s(self, kind: Kind) -> float:
        """Return when the next message of ``kind`` ends."""
        rate = self.rates[kind]
        left = self.ends[kind][0][0] - self.sent[kind]
        return self.now_s + max(0.0, left) / rate if rate else math.inf


class Layers(Stateful):
    """Times rounds of messages over shared links, giving priority to earlier rounds.

    Fast nodes start a round before slow ones end the previous one. With this priority, each
    round can be
    timed without knowing the next: its messages share, max-min fair, what earlier rounds leave.

    Args:
        capacity: Bytes per second of each shared link.
    """

    def __init__(self, capacity: Sequence[float]) -> None:
        # (time, the spare capacity of each link from then until the next entry)
        self.left: list[tuple[float, list[float]]] = [(-math.inf, list(capacity))]

    def through(
        self, start_s: NDArray, src: NDArray, nbytes: NDArray, routes: Sequence[Route]
    ) -> NDArray:
        """Return when each node has finished sending one round's messages, ``[n]``.

        Args:
            start_s: When each node starts sending, ``[n]``. No later round starts earlier.
            src: The sender of each message, ``[m]``.
            nbytes: The size of each message, ``[m]``.
            routes: The route of each message.
        """
        now_s = float(start_s.min())
        end_s = start_s.copy()
        while len(self.left) > 1 and self.left[1][0] <= now_s:
            del self.left[0]
        after: list[tuple[float, list[float]]] = []  # the spare capacity after this round
        begins = start_s[src]
        waiting = np.argsort(begins, kind="stable")[::-1].tolist()  # the earliest is at the end
        traffic = Traffic(self.left[0][1])
        while waiting or traffic.lines:
            after.append((now_s, traffic.unused()))
            change_s = self.left[1][0] if len(self.left) > 1 else math.inf
            begin_s = begins.item(waiting[-1]) if waiting else math.inf
            now_s = min(change_s, begin_s, traffic.next_s)
            while traffic.next_s <= now_s:
                for sender in traffic.through():
                    end_s[sender] = now_s
            while waiting and begins[waiting[-1]] <= now_s:
                m = waiting.pop()
                i = src.item(m)
                route = routes[m]
                traffic.send(now_s, i, i, nbytes.item(m), route.bandwidth, route.shared)
            if change_s <= now_s:
                del self.left[0]
                traffic.limit(now_s, self.left[0][1])
        self.left = [*after, (now_s, self.left[0][1]), *self.left[1:]]
        return end_s


def fair(count: Mapping[Kind, int], capacity: Sequence[float]) -> dict[Kind, float]:
    """Return the max-min fair rate of each kind of message.

    Args:
        count: The number of messages of each kind. None exceeds its own bandwidth.
        capacity: Bytes per second of each shared link.

    >>> fair({(9.0, (0,)): 1, (9.0, (0, 1)): 1, (1.0, (1,)): 1}, [6.0, 3.0])
    {(1.0, (1,)): 1.0, (9.0, (0, 1)): 2.0, (9.0, (0,)): 4.0}
    """
    rates: dict[Kind, float] = {}
    left = list(capacity)
    while len(rates) < len(count):
        waiting = [kind for kind in count if kind not in rates]
        load = Counter[int]()
        for kind in waiting:
            for link in kind[1]:
                load[link] += count[kind]
        share, bottleneck = min((max(0.0, left[link]) / n, link) for link, n in load.items())
        # Fix the rates of the kinds that cannot use their share, or else of the bottleneck's.
        settled = [kind for kind in waiting if kind[0] <= share]
        for kind in settled or [kind for kind in waiting if bottleneck in kind[1]]:
            rates[kind] = min(kind[0], share)
            for link in kind[1]:
                left[link] -= rates[kind] * count[kind]
    return rates
