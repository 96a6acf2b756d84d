"""Messages that share links: how fast each goes, until one more comes or one is through.

Rates are max-min fair: nobody can get more without taking it from who has no more than that
(Bertsekas and Gallager, Data Networks, 6.5.2).  They change at events only, and between these
bytes flow evenly, so every end is exact.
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

__all__ = ["Layers", "Traffic", "fair"]

Message = tuple[Any, float, float, tuple[int, ...]]  # key, bytes, its line's bandwidth, its links
Kind = tuple[float, tuple[int, ...]]  # the last two; all messages of a kind go at one rate


class Traffic(Stateful):
    """All messages of a fleet that are on their way.

    A line carries one after the other; lines share links.

    Args:
        capacity: ``[links]`` bytes a second.
    """

    _STATE = "now_s", "lines", "alone", "ends", "sent", "rates", "fair"

    def __init__(self, capacity: Sequence[float]) -> None:
        self.capacity = capacity
        self.now_s = 0.0  # of the last event
        self.lines: dict[int, list[Message]] = {}  # the first of each is on its way
        self.alone: list[tuple[float, int]] = []  # heap of (end, line) of what shares nothing
        # Of the others, by kind: a heap of (``sent`` at the end, line), and the bytes that went of
        # a message that was there all the time.  A new rate changes nothing else.
        self.ends: dict[Kind, list[tuple[float, int]]] = {}
        self.sent: dict[Kind, float] = {}
        self.rates: dict[Kind, float] = {}
        self.fair = True  # whether nobody came or went since rates were set

    def send(
        self,
        now_s: float,
        line: int,
        key: Any,
        nbytes: float,
        bandwidth: float = math.inf,
        shared: tuple[int, ...] = (),
    ) -> None:
        """A message is at the head of its line, which may be busy with others."""
        self._reach(now_s)
        queue = self.lines.setdefault(line, [])
        queue.append((key, nbytes, bandwidth, shared))
        if len(queue) == 1:
            self._begin(line)

    @property
    def next_s(self) -> float:
        """When the next message is through, if no other comes."""
        self._share()
        ends = [end_s for end_s, _ in self.alone[:1]]
        return min(ends + [self._end_s(kind) for kind in self.ends], default=math.inf)

    def through(self) -> list[Any]:
        """The keys of all messages that are through at ``next_s``, to which time goes on."""
        now_s = self.next_s
        lines = []
        while self.alone and self.alone[0][0] == now_s:
            lines.append(heappop(self.alone)[1])
        done = [kind for kind in self.ends if self._end_s(kind) == now_s]
        self._reach(now_s)
        for kind in done:
            ends = self.ends[kind]
            self.sent[kind] = sent = ends[0][0]
            while ends and ends[0][0] == sent:
                lines.append(heappop(ends)[1])
        return [self._leave(line) for line in sorted(lines)]

    def drop(self, now_s: float, line: int, key: Any) -> None:
        """The message is taken back, if it is on its line or waits there."""
        keys = [message[0] for message in self.lines.get(line, ())]
        if key in keys[1:]:
            del self.lines[line][keys.index(key)]
        elif key in keys:
            self._reach(now_s)
            for heap in (self.alone, *self.ends.values()):
                heap[:] = [entry for entry in heap if entry[1] != line]
                heapify(heap)
            self._leave(line)

    def limit(self, now_s: float, capacity: Sequence[float]) -> None:
        """The links carry something else from now on."""
        self._reach(now_s)
        self.capacity = capacity
        self.fair = False

    def unused(self) -> list[float]:
        """``[links]``: bytes a second that they could carry beside what is on them."""
        self._share()
        unused = list(self.capacity)
        for kind, ends in self.ends.items():
            for link in kind[1]:
                unused[link] = max(0.0, unused[link] - self.rates[kind] * len(ends))
        return unused

    def _begin(self, line: int) -> None:
        """The first message of ``line`` sets out."""
        _, nbytes, bandwidth, shared = self.lines[line][0]
        if shared:
            sent = self.sent.setdefault((bandwidth, shared), 0.0)
            heappush(self.ends.setdefault((bandwidth, shared), []), (sent + nbytes, line))
            self.fair = False
        else:
            heappush(self.alone, (self.now_s + nbytes / bandwidth, line))

    def _leave(self, line: int) -> Any:
        """The first message of ``line`` is no longer there; answers its key."""
        key, _, _, shared = self.lines[line].pop(0)
        self.fair &= not shared
        if self.lines[line]:
            self._begin(line)
        else:
            del self.lines[line]
        return key

    def _reach(self, now_s: float) -> None:
        """Time goes on."""
        if now_s > self.now_s:
            self._share()
            for kind, rate in self.rates.items():
                self.sent[kind] += rate * (now_s - self.now_s)
            self.now_s = now_s

    def _share(self) -> None:
        """Make the rates fair, once for all that changed at this time."""
        if not self.fair:
            self.ends = {kind: ends for kind, ends in self.ends.items() if ends}
            self.sent = {kind: self.sent[kind] for kind in self.ends}
            count = {kind: len(ends) for kind, ends in self.ends.items()}
            self.rates = fair(count, self.capacity)
            self.fair = True

    def _end_s(self, kind: Kind) -> float:
        """When the next message of ``kind`` is through."""
        rate = self.rates[kind]
        left = self.ends[kind][0][0] - self.sent[kind]
        return self.now_s + max(0.0, left) / rate if rate else math.inf


class Layers(Stateful):
    """Rounds of messages over links that they share: those of an older round go first.

    So a round is timed without the next, which quick nodes begin before the others end this one:
    its messages get, max-min fair, what older ones leave.

    Args:
        capacity: ``[links]`` bytes a second.
    """

    def __init__(self, capacity: Sequence[float]) -> None:
        # From each time on until the next, what is left of the links.
        self.left: list[tuple[float, list[float]]] = [(-math.inf, list(capacity))]

    def through(
        self, start_s: NDArray, src: NDArray, nbytes: NDArray, routes: Sequence[Route]
    ) -> NDArray:
        """``[n]``: when all that each node sends is through.

        Args:
            start_s: ``[n]``, when it begins to send; no later round has any sooner.
            src, nbytes, routes: ``[m]``, who sends each message, how much, and over what.
        """
        now_s = float(start_s.min())
        end_s = start_s.copy()
        while len(self.left) > 1 and self.left[1][0] <= now_s:
            del self.left[0]
        after: list[tuple[float, list[float]]] = []  # what will be left
        begins = start_s[src]
        waiting = np.argsort(begins, kind="stable")[::-1].tolist()  # the first is the last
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
    """The max-min fair rate of each kind of messages.

    Args:
        count: how many there are of each; none can go faster than the bandwidth of its line.
        capacity: ``[links]``.

    >>> fair({(9.0, (0,)): 1, (9.0, (0, 1)): 1, (1.0, (1,)): 1}, [6.0, 3.0])
    {(1.0, (1,)): 1.0, (9.0, (0, 1)): 2.0, (9.0, (0,)): 4.0}
    """
    rates: dict[Kind, float] = {}
    left = list(capacity)
    while len(rates) < len(count):
        waiting = [kind for kind in count if kind not in rates]
        on = Counter[int]()
        for kind in waiting:
            on.update(dict.fromkeys(kind[1], count[kind]))
        share, tight = min((max(0.0, left[link]) / n, link) for link, n in on.items())
        # Those who cannot use as much, or else all at what is the narrowest, have their rates.
        settled = [kind for kind in waiting if kind[0] <= share]
        for kind in settled or [kind for kind in waiting if tight in kind[1]]:
            rates[kind] = min(kind[0], share)
            for link in kind[1]:
                left[link] -= rates[kind] * count[kind]
    return rates
