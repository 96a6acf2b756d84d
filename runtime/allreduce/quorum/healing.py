"""Lets a joining node copy a peer's model and catch up, while the rounds continue.

The node queues the results of new rounds, and asks a member for a snapshot. When that arrives, it
drops the results that the snapshot already includes, and applies the others.

A node that loses its links during the transfer misses some rounds. So the sender keeps the results
since its snapshot as a *backlog*, and sends those afterwards.
"""

from collections import deque
from collections.abc import Iterable
from typing import Any, NamedTuple, Protocol

from msgspec.structs import replace

from offbeat.runtime.allreduce.quorum.snapshots import Snapshot, SnapshotExchange, SnapshotRequest
from offbeat.runtime.allreduce.quorum.views import Position


class StoredResult(Protocol):
    """A round's result, queued until it is applied to the node's model."""

    @property
    def position(self) -> Position:
        """The place in the history after the round."""

    @property
    def mean(self) -> Any:
        """The round's mean; None if the round had no values."""


class OpenRequest(NamedTuple):
    """A peer's unanswered request. The reply is these ``results``, or a model if they are None."""

    node: int
    request: SnapshotRequest
    results: list[Any] | None


class Healer[Stored: StoredResult]:
    """Queues the ``results`` that a node's model lacks, and requests and serves snapshots.

    Its backlog has at most ``max_backlog`` means. With 0, a node that misses a round asks again.

    Attributes:
        applied: The model's position in the run's history, before the queued results.
        has_model: False while the node needs a snapshot.
        is_new_copy: Whether its model is a snapshot that no round has compared with the others.
        snapshots: The messages of its own request, and of those of other nodes.
    """

    def __init__(
        self,
        results: deque[Stored],
        applied: Position,
        snapshots: SnapshotExchange,
        max_backlog: int = 0,
    ) -> None:
        self.results = results
        self.applied = applied
        self.has_model = True
        self.is_new_copy = False
        self.snapshots = snapshots
        self._max_backlog = max_backlog
        self._backlog: deque[tuple[bytes, Stored]] = deque()  # each with the digest before it
        self._backlog_means = 0
        self._request = SnapshotRequest(0)  # this node's latest request

    @property
    def latest(self) -> Position:
        """The position after all queued results."""
        return self.results[-1].position if self.results else self.applied

    def take_result(self) -> Stored:
        """Remove and return the oldest result, which the caller must apply to the model."""
        result = self.results.popleft()
        if self.snapshots.served and self._max_backlog:
            self._backlog.append((self.applied.digest, result))
            self._backlog_means += result.mean is not None
            while self._backlog_means > self._max_backlog:
                self._backlog_means -= self._backlog.popleft()[1].mean is not None
        else:
            self.clear_backlog()
        self.applied = result.position
        return result

    @property
    def has_backlog(self) -> bool:
        """Whether the last applied result is still kept, for a peer that may need it."""
        return bool(self._backlog)

    def clear_backlog(self) -> None:
        """Forget the results so far, because no other node can use them."""
        self._backlog.clear()
        self._backlog_means = 0

    def drop_model(self, position: Position) -> None:
        """Give up the model, and expect the results after ``position``."""
        self.has_model = False
        self.applied = position
        self.results.clear()
        self.clear_backlog()
        if not self._max_backlog:
            self.snapshots.cancel()

    def adopt_model(self, position: Position) -> None:
        """Continue without a snapshot, since the node's own earlier model is the run's now."""
        self.drop_model(position)
        self.snapshots.cancel()
        self.has_model = True

    # -- Asking ----------------------------------------------------------------------------------

    def ask_for_snapshot(
        self, sources: Iterable[int], request: SnapshotRequest | None = None
    ) -> bool:
        """Ask the next of the ``sources`` unless one is sending, and return whether it did."""
        snapshots = self.snapshots
        source = next((node for node in sources if node not in snapshots.asked), None)
        if source is None or snapshots.sender is not None:
            return False
        self._request = replace(request or self._request, rounds=self.applied.rounds)
        snapshots.ask(source, self._request)
        return True

    def take_snapshot(self) -> list[Snapshot] | None:
        """Return a model that the node must load, and any backlogs to apply before ``results``."""
        snapshots = self.snapshots
        if not snapshots.is_complete:
            return None
        received, position = snapshots.received, snapshots.received[-1].position
        if position.rounds == self.latest.rounds + 1:
            return None  # its sender has ended the current round first
        has_gap = position.rounds < self.applied.rounds
        if has_gap and self._max_backlog and snapshots.sender in snapshots.asked:
            request = replace(self._request, rounds=self.applied.rounds, since=position.digest)
            snapshots.ask(snapshots.sender, request)
            return None
        snapshots.cancel()
        history = [self.applied.digest, *(result.position.digest for result in self.results)]
        if position.digest not in history:
            return None
        for _ in range(history.index(position.digest)):
            self.results.popleft()
        self.applied = received[0].position
        self.has_model = self.is_new_copy = True
        return received

    # -- Serving ---------------------------------------------------------------------------------

    def list_requests(self) -> list[OpenRequest]:
        """Return the peers' requests for which this node's model is recent enough."""
        return [
            OpenRequest(node, request, self._find_backlog(request.since))
            for node, request in self.snapshots.wanted.items()
            if self.has_model and request.rounds <= self.applied.rounds
        ]

    def _find_backlog(self, since: bytes) -> list[Stored] | None:
        digests = [digest for digest, _ in self._backlog] if since else []
        if since not in digests:
            return None
        return [result for _, result in self._backlog][digests.index(since) :]

    def offer(self, wanted: OpenRequest, position: Position, data: Any) -> None:
        """Reply to a request with the state at ``position``, unless it was withdrawn."""
        if self.snapshots.wanted.get(wanted.node) is wanted.request:
            since = b"" if wanted.results is None else wanted.request.since
            self.snapshots.offer(wanted.node, Snapshot(position, data, since))

    def refuse(self, wanted: OpenRequest, why: str) -> None:
        """Reply to a request with the reason why it has failed, unless it was withdrawn."""
        if self.snapshots.wanted.get(wanted.node) is wanted.request:
            self.snapshots.refuse(wanted.node, why)
