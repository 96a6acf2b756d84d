"""One end of a link: what is sent is repeated until acknowledged, and passed on once, in order.

It knows no socket and no clock.  The transport calls ``send`` to queue, ``out`` for what is to be
put on the wire now, ``receive`` for what came.  A link is between one incarnation of either side;
where one is replaced, so is the link.
"""

from collections import deque
from typing import Generic, TypeVar

T = TypeVar("T")
WINDOW = 64  # messages on their way at most, and held at most for one that is missing
MOST_QUEUED = 2**16  # messages waiting for the window
AHEAD = 1  # messages that wait on each stream of a link that has several,
FEED_S = 0.005  # and when to look whether there is room for the next
RESEND_MOST = 16  # times the first time to wait, at most
ACK_SHARE = 4  # a quarter of the window not acknowledged: say so without waiting


class Full(RuntimeError):
    """More is queued than a link holds: whoever sends has to wait for the other side."""


class ReliableChannel(Generic[T]):
    """Both directions of a link, seen from one end.

    Args:
        resend_s: seconds without an acknowledgement after which the oldest message is sent again
            (doubled each time).
        ack_s: seconds an acknowledgement may wait for a message to travel with.
        most: see ``MOST_QUEUED``.

    >>> a, b = ReliableChannel(resend_s=1.0), ReliableChannel(resend_s=1.0)
    >>> a.send("x")
    >>> [(sequence, item)] = a.out(0.0)
    >>> b.receive(sequence, item, 0.0), b.receive(sequence, item, 0.0)  # twice: passed on once
    (['x'], [])
    >>> a.out(0.5), a.out(1.5)
    ([], [(1, 'x')])
    >>> a.acknowledge(b.acknowledged, 2.0)
    >>> a.pending
    0
    """

    def __init__(self, *, resend_s: float, ack_s: float = 0.05, most: int = MOST_QUEUED) -> None:
        self._most = most
        self._first_s, self._ack_s = resend_s, ack_s
        self._queue: deque[T] = deque()
        # Out: [acknowledged..sent] are in flight.
        self._flight: deque[T] = deque()
        self._base = 0  # what the other side has
        self._wait_s = resend_s
        self._again_s = 0.0  # when the oldest is due again
        self._again = range(0)  # sequences that are to be sent again, as there is room
        self._doubted = 0  # the last that was in flight when something was found lost
        # In.
        self.acknowledged = 0  # passed on without a gap
        self._early: dict[int, T] = {}
        self._owed = 0  # messages that came since the last acknowledgement
        self._owed_since_s = 0.0
        self.resends = self.duplicates = self.beyond = 0

    @property
    def pending(self) -> int:
        """Messages that the other side has not acknowledged."""
        return len(self._flight) + len(self._queue)

    @property
    def held(self) -> int:
        """Messages that came too early and wait for one that is missing."""
        return len(self._early)

    @property
    def urgent(self) -> bool:
        """Whether there is something to put on the wire that should not wait for a tick."""
        return self._owed >= WINDOW // ACK_SHARE or self.open

    @property
    def open(self) -> bool:
        """Whether something is queued for which the window has room."""
        return bool(self._again or (self._queue and len(self._flight) < WINDOW))

    def send(self, item: T) -> None:
        """Queue ``item``.

        Raises:
            Full: the queue is at its limit.
        """
        if len(self._queue) >= self._most:
            raise Full(f"{self._most} messages wait for the other side")
        self._queue.append(item)

    def out(self, now_s: float, most: int = WINDOW) -> list[tuple[int, T]]:
        """What is to be put on the wire now, with its sequence; each carries ``acknowledged``.

        There is room for ``most``; what is sent again comes first.
        """
        due: list[tuple[int, T]] = []
        flight = self._flight
        if flight and now_s >= self._again_s:
            self._doubted = self._base + len(flight)
            self._again = range(self._base + 1, self._again.stop if self._again else self._base + 2)
            self._wait_s = min(2 * self._wait_s, RESEND_MOST * self._first_s)
            self._again_s = now_s + self._wait_s
        if self._again:
            due = [(sequence, flight[sequence - self._base - 1]) for sequence in self._again[:most]]
            self._again = self._again[most:]
            self.resends += len(due)
        most = min(WINDOW, len(flight) + most - len(due))
        while self._queue and len(flight) < most:
            if not flight:
                self._again_s = now_s + self._wait_s
            item = self._queue.popleft()
            flight.append(item)
            due.append((self._base + len(flight), item))
        if due:
            self._owed = 0
        return due

    @property
    def queued(self) -> int:
        """Messages that wait for the window, or to be sent again."""
        return len(self._queue) + len(self._again)

    def due_s(self) -> float:
        """When ``out`` or ``owes`` has something new to say, if nothing comes before."""
        again_s = self._again_s if self._flight else float("inf")
        owed_s = self._owed_since_s + self._ack_s if self._owed else float("inf")
        return min(again_s, owed_s)

    def lost(self, now_s: float) -> None:
        """What is in flight was lost, all of it maybe: send it again, now."""
        self._doubted, self._again_s = self._base + len(self._flight), now_s + self._wait_s
        self._again = range(self._base + 1, self._doubted + 1)

    def owes(self, now_s: float) -> bool:
        """Whether an acknowledgement has to travel now, alone; asking counts as sending it."""
        if not self._owed:
            return False
        if self._owed < WINDOW // ACK_SHARE and now_s < self._owed_since_s + self._ack_s:
            return False
        self._owed = 0
        return True

    def acknowledge(self, acknowledged: int, now_s: float) -> None:
        """The other side has everything up to ``acknowledged``."""
        count = acknowledged - self._base
        if not 0 < count <= len(self._flight):
            return  # old, or of what was never sent
        for _ in range(count):
            self._flight.popleft()
        if self._base < self._doubted:
            first, end = acknowledged + 1, self._again.stop
            if first >= end:  # what follows may be lost with what came before it: twice as much
                end = min(first + 2 * count, self._doubted + 1)
            self._again = range(max(first, self._again.start), end)
        self._base = acknowledged
        self._wait_s = self._first_s
        self._again_s = now_s + self._wait_s

    def receive(self, sequence: int, item: T, now_s: float) -> list[T]:
        """What can be passed on, in order, now that ``item`` came."""
        if not self._owed:
            self._owed_since_s = now_s
        self._owed += 1
        ahead = sequence - self.acknowledged
        if ahead == 1:
            self.acknowledged = sequence
            passed = [item]
            while self._early and self.acknowledged + 1 in self._early:
                self.acknowledged += 1
                passed.append(self._early.pop(self.acknowledged))
            return passed
        if ahead <= 0 or sequence in self._early:
            self.duplicates += 1
        elif ahead > WINDOW:
            self.beyond += 1
        else:
            self._early[sequence] = item
        return []
