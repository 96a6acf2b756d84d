"""A reliable channel: it retransmits lost messages, discards duplicates and restores their order.

It has no socket and no clock. The transport queues messages with ``send``, transmits what
``pop_due`` returns, and passes incoming messages to ``receive``. A channel connects one
incarnation of each side, and is replaced when either restarts.
"""

from collections import deque
from collections.abc import Callable

WINDOW = 64  # the most messages in flight, and the most that are buffered out of order
UNIT_BYTES = 2**20  # a longer message counts as several, for the window and acknowledgements
WINDOW_BYTES = WINDOW * UNIT_BYTES
MAX_QUEUED = 2**16  # messages waiting for room in the window
AHEAD = 1  # messages queued on each stream, if a channel uses several
FEED_S = 0.005  # between checks for room on such streams
MAX_BACKOFF = 16  # the longest retransmission timeout, as a multiple of the first
ACK_THRESHOLD = WINDOW // 4  # this many unacknowledged messages are acknowledged at once
# The time that unacknowledged data may take, before its channel counts as stalled:
SLOWEST_BYTES_PER_S = 17_500  # is assumed until a rate has been measured
RATE_MARGIN = 4  # by which a link may become slower than measured
MAX_TRANSFER_S = 120.0
TIMED_BYTES = 2**16  # a smaller message shows the latency, and not the rate
TIMED_ACKNOWLEDGEMENTS = 4
FAST_BYTES = 2**23  # a channel is fast if it carries these within ``FAST_S``
FAST_S = 1.0


class Full(RuntimeError):
    """A channel's send queue is full, because the other side is not acknowledging."""


def describe_stall(waited_s: float) -> str:
    """Return why a stalled link is down."""
    return (
        f"its heartbeats arrive, but it has not acknowledged its data for {waited_s:.0f} s. Check "
        "whether the path drops large packets (MTU)"
    )


class ReliableChannel[T, R]:
    """One end of a reliable channel, for both directions.

    Args:
        resend_s: Time without an acknowledgement after which the oldest message is retransmitted.
            It doubles with each attempt.
        ack_s: How long an acknowledgement may wait for an outgoing message to carry it.
        max_queued: The capacity of the send queue.
        count_bytes: Returns the size of a sent item.
        window_bytes: No further message is transmitted while this many bytes are in flight.

    Attributes:
        is_fast: Whether its latest large messages have travelled at 8 MiB per second or more.

    >>> a, b = ReliableChannel(resend_s=1.0), ReliableChannel(resend_s=1.0)
    >>> a.send("x")
    >>> [(sequence, item)] = a.pop_due(0.0)
    >>> b.receive(sequence, item, 0.0), b.receive(sequence, item, 0.0)  # a duplicate is dropped
    (['x'], [])
    >>> a.pop_due(0.5), a.pop_due(1.5)
    ([], [(1, 'x')])
    >>> a.acknowledge(b.acknowledged, 2.0)
    >>> a.pending
    0
    """

    def __init__(
        self,
        *,
        resend_s: float,
        ack_s: float = 0.05,
        max_queued: int = MAX_QUEUED,
        count_bytes: Callable[[T], int] = lambda item: 0,
        window_bytes: float = float("inf"),
    ) -> None:
        self._window_bytes = window_bytes
        self._count_bytes = count_bytes
        self._max_queued = max_queued
        self._initial_timeout_s = resend_s
        self._ack_s = ack_s
        # Sending
        self._queue: deque[T] = deque()  # not transmitted yet
        self._in_flight: deque[T] = deque()  # transmitted but not acknowledged
        self._bytes_in_flight = 0
        self._base = 0  # the last sequence number that the other side has acknowledged
        self._timeout_s = resend_s
        self._resend_at_s = 0.0  # when the oldest message in flight is retransmitted
        self._to_resend = range(0)  # sequence numbers to retransmit when there is room
        self._recover_until = 0  # the newest message in flight when a loss was detected
        self._advanced_s = 0.0  # since when the oldest message in flight has been the oldest
        self._rates: deque[float] = deque(maxlen=TIMED_ACKNOWLEDGEMENTS)  # in bytes per second
        self._timed_bytes = 0  # acknowledged since ``is_fast`` was last set
        self._timed_s = 0.0  # the time that they took
        self.is_fast = False
        self._counted_s = 0.0  # when ``count_wait`` was last called
        self.waited_s = 0.0  # what it has counted since the last acknowledgement
        # Receiving
        self.acknowledged = 0  # the last sequence number delivered in order
        self._early: dict[int, R] = {}
        self._unacknowledged = 0  # messages received since the last acknowledgement
        self._unacknowledged_since_s = 0.0
        self.resends = 0
        self.duplicates = 0
        self.beyond = 0  # messages dropped because they were outside the window

    @property
    def pending(self) -> int:
        """The number of messages that the other side has not acknowledged."""
        return len(self._in_flight) + len(self._queue)

    @property
    def held(self) -> int:
        """The number of messages that arrived early and wait for a missing one."""
        return len(self._early)

    @property
    def urgent(self) -> bool:
        """Whether something should be transmitted before the next tick."""
        return self._unacknowledged >= ACK_THRESHOLD or self.open

    @property
    def open(self) -> bool:
        """Whether a message is waiting and the window has room for it."""
        has_room = len(self._in_flight) < WINDOW and self._bytes_in_flight < self._window_bytes
        return bool(self._to_resend or (self._queue and has_room))

    def send(self, item: T) -> None:
        """Queue ``item``.

        Raises:
            Full: The queue is at its limit.
        """
        if len(self._queue) >= self._max_queued:
            raise Full(f"{self._max_queued} messages are waiting for the other side")
        self._queue.append(item)

    def pop_due(self, now_s: float, limit: int = WINDOW) -> list[tuple[int, T]]:
        """Return up to ``limit`` (sequence number, message) pairs to transmit now.

        Retransmissions come first. The caller sends ``acknowledged`` with each message.
        """
        due: list[tuple[int, T]] = []
        flight = self._in_flight
        if flight and now_s >= self._resend_at_s:
            self._recover_until = self._base + len(flight)
            self._to_resend = range(
                self._base + 1, self._to_resend.stop if self._to_resend else self._base + 2
            )
            self._timeout_s = min(2 * self._timeout_s, MAX_BACKOFF * self._initial_timeout_s)
            self._resend_at_s = now_s + self._timeout_s
        if self._to_resend:
            due = [
                (sequence, flight[sequence - self._base - 1])
                for sequence in self._to_resend[:limit]
            ]
            self._to_resend = self._to_resend[limit:]
            self.resends += len(due)
        limit = min(WINDOW, len(flight) + limit - len(due))
        while self._queue and len(flight) < limit and self._bytes_in_flight < self._window_bytes:
            if not flight:
                self._resend_at_s = now_s + self._timeout_s
                self._advanced_s = now_s
            item = self._queue.popleft()
            flight.append(item)
            self._bytes_in_flight += self._count_bytes(item)
            due.append((self._base + len(flight), item))
        if due:
            self._unacknowledged = 0
        return due

    @property
    def queued(self) -> int:
        """The number of messages that wait for the window or for retransmission."""
        return len(self._queue) + len(self._to_resend)

    def due_s(self) -> float:
        """Return when a retransmission or an acknowledgement is next due."""
        again_s = self._resend_at_s if self._in_flight else float("inf")
        owed_s = (
            self._unacknowledged_since_s + self._ack_s if self._unacknowledged else float("inf")
        )
        return min(again_s, owed_s)

    def lost(self, now_s: float) -> None:
        """Retransmit everything in flight now, because the connection was replaced."""
        self._recover_until, self._resend_at_s = (
            self._base + len(self._in_flight),
            now_s + self._timeout_s,
        )
        self._to_resend = range(self._base + 1, self._recover_until + 1)

    def owes(self, now_s: float) -> bool:
        """Return whether a bare acknowledgement is due. If so, the caller must send one."""
        if not self._unacknowledged:
            return False
        if (
            self._unacknowledged < ACK_THRESHOLD
            and now_s < self._unacknowledged_since_s + self._ack_s
        ):
            return False
        self._unacknowledged = 0
        return True

    def acknowledge(self, acknowledged: int, now_s: float) -> None:
        """Record that the other side has all messages up to ``acknowledged``."""
        count = acknowledged - self._base
        if not 0 < count <= len(self._in_flight):
            return  # an old acknowledgement, or one for messages that were never sent
        nbytes = 0
        for _ in range(count):
            nbytes += self._count_bytes(self._in_flight.popleft())
        self._bytes_in_flight -= nbytes
        if nbytes >= TIMED_BYTES:
            self._record_transfer(nbytes, now_s - self._advanced_s)
        self._advanced_s, self.waited_s = now_s, 0.0
        if self._base < self._recover_until:
            first = acknowledged + 1
            end = self._to_resend.stop
            if first >= end:  # later messages may be lost too, so retransmit twice as many
                end = min(first + 2 * count, self._recover_until + 1)
            self._to_resend = range(max(first, self._to_resend.start), end)
        self._base = acknowledged
        self._timeout_s = self._initial_timeout_s
        self._resend_at_s = now_s + self._timeout_s

    def _record_transfer(self, nbytes: int, took_s: float) -> None:
        self._rates.append(nbytes / max(took_s, self._ack_s))
        self._timed_bytes += nbytes
        self._timed_s += took_s
        if self._timed_bytes >= FAST_BYTES or self._timed_s > FAST_S:
            self.is_fast = self._timed_bytes * FAST_S >= FAST_BYTES * self._timed_s
            self._timed_bytes, self._timed_s = 0, 0.0

    def count_wait(self, now_s: float, max_gap_s: float) -> None:
        """Note that the other side should be acknowledging now, as a heartbeat of it shows.

        Of the time since the last call, at most ``max_gap_s`` counts. So a pause of either side is
        not taken for a stall of the link.
        """
        if self._in_flight:
            self.waited_s += min(now_s - max(self._counted_s, self._advanced_s), max_gap_s)
        self._counted_s = now_s

    def is_stalled(self, stall_s: float) -> bool:
        """Return whether it has waited ``stall_s`` longer than the data in flight should take."""
        if self.waited_s <= stall_s:
            return False
        rate = max(min(self._rates, default=0.0) / RATE_MARGIN, SLOWEST_BYTES_PER_S)
        transfer_s = sum(map(self._count_bytes, self._in_flight)) / rate
        return self.waited_s > stall_s + min(transfer_s, MAX_TRANSFER_S)

    def receive(self, sequence: int, item: R, now_s: float, nbytes: int = 0) -> list[R]:
        """Take an incoming message, and return those that can now be delivered in order."""
        if not self._unacknowledged:
            self._unacknowledged_since_s = now_s
        self._unacknowledged += nbytes // UNIT_BYTES or 1
        ahead = sequence - self.acknowledged
        if ahead == 1:
            self.acknowledged = sequence
            delivered = [item]
            while self._early and self.acknowledged + 1 in self._early:
                self.acknowledged += 1
                delivered.append(self._early.pop(self.acknowledged))
            return delivered
        if ahead <= 0 or sequence in self._early:
            self.duplicates += 1
        elif ahead > WINDOW:
            self.beyond += 1
        else:
            self._early[sequence] = item
        return []
