"""Chooses the peer from which a joining machine copies the state, and the size of the chunks."""

import logging
import math
from collections import deque
from collections.abc import Sequence

from offbeat.core.errors import ConfigError
from offbeat.runtime.allreduce.quorum.snapshots import CHUNK
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.peers.thread.member import RunMember
from offbeat.runtime.messaging.items import Item

log = logging.getLogger("offbeat")

MAX_FAILURES = 3  # a machine gives up after peers have failed to make this many copies
MIN_CHUNK_BYTES = 2**15
ROUND_SHARE = 0.08  # one chunk may occupy the link for this share of a round's time
MIN_CHUNK_S = 0.005
MODEL_CHUNKS = 32  # so that the copy gets a share of a link that the rounds keep full
TIMED_CHUNKS = 8


class StateFetcher:
    """Downloads a peer's training state on the round thread, while the rounds continue.

    A round's messages may have to wait behind one chunk. So the chunks grow until one takes a small
    share of a round, or twice the link's latency. The thread holds the mailbox's lock in each call.
    """

    def __init__(self, launch: LaunchSettings, member: RunMember, model_bytes: int) -> None:
        self._launch = launch
        self._member = member
        self._snapshots = member.healer.snapshots
        self._min_bytes = max(MIN_CHUNK_BYTES, model_bytes // MODEL_CHUNKS)
        self._snapshots.chunk_bytes = self._min_bytes
        self._down_s: dict[int, float] = {}  # since when links have been down
        self._asked_s = self._chunk_s = -math.inf
        self._latency_s = math.inf
        self._durations_s: deque[float] = deque(maxlen=TIMED_CHUNKS)  # of chunks of this size
        self._failures = 0

    def set_link(self, node: int, is_up: bool, now_s: float) -> None:
        """Record that the link to ``node`` has come up or gone down."""
        self._snapshots.set_link(node, is_up)
        if is_up:
            self._down_s.pop(node, None)
        else:
            self._down_s.setdefault(node, now_s)

    def receive(
        self, sender: int, kind: str, number: int, items: Sequence[Item], now_s: float
    ) -> None:
        """Handle a message of the snapshot protocol, and adapt the chunk size to its timing."""
        if kind == CHUNK:
            if self._snapshots.head is not None:  # the first has waited for the peer's script
                self._resize_chunks(now_s - self._chunk_s, now_s)
            self._chunk_s = now_s
        self._snapshots.receive(sender, kind, number, items)

    def _resize_chunks(self, duration_s: float, now_s: float) -> None:
        snapshots, member = self._snapshots, self._member
        self._latency_s = min(self._latency_s, duration_s)
        self._durations_s.append(duration_s)
        round_s = max(member.round_s, now_s - member.mailbox.ended_s)
        limit_s = 2 * self._latency_s + max(ROUND_SHARE * round_s, MIN_CHUNK_S)
        before = snapshots.chunk_bytes
        if 2 * duration_s < limit_s:
            snapshots.chunk_bytes = min(2 * before, member.max_chunk_bytes)
        elif len(self._durations_s) == TIMED_CHUNKS and min(self._durations_s) > limit_s:
            snapshots.chunk_bytes = max(before // 2, self._min_bytes)
        if snapshots.chunk_bytes != before:
            self._durations_s.clear()

    def advance(self, now_s: float, members: Sequence[int], view_source: int | None) -> None:
        """Request the state from one of the ``members`` if needed, and abandon dead links.

        Raises:
            ConfigError: The peers cannot make a copy.
        """
        launch, member, snapshots = self._launch, self._member, self._snapshots
        others = set(members) - {launch.index}
        sources = others.intersection(member.ledger.sources) or others & {view_source}
        for node, since_s in list(self._down_s.items()):
            has_other_source = node == snapshots.sender and bool(sources)
            if now_s - since_s > (launch.timeout_s if has_other_source else launch.hang_timeout_s):
                snapshots.forget(node)
                del self._down_s[node]
        if member.has_model:
            self._failures = 0
        while snapshots.failures:
            self._report_failure(*snapshots.failures.pop())
        request = member.requests.snapshot
        is_answer_due = snapshots.asked and (snapshots.asked & sources or not sources)
        if request is None or (is_answer_due and now_s < self._asked_s + launch.timeout_s):
            return
        # A machine prefers its successor, so that several joiners ask different peers.
        ordered = sorted(others, key=lambda node: (node not in sources, node < launch.index, node))
        turn = self._failures % max(len(sources), 1)
        if member.healer.ask_for_snapshot(ordered[turn:] + ordered[:turn], request):
            self._asked_s = now_s

    def _report_failure(self, node: int, why: str) -> None:
        text = f"{self._launch.name} cannot copy the state of {self._launch.names[node]}: {why}"
        self._failures += 1
        if self._failures >= MAX_FAILURES:
            raise ConfigError(text)
        log.warning("%s", text)

    def describe_wait(self) -> str:
        """Return whom the machine is waiting for."""
        snapshots, names = self._snapshots, self._launch.names
        if snapshots.sender is not None and snapshots.head is not None:
            done, total = snapshots.received_bytes / 1e6, snapshots.head.nbytes / 1e6
            name = names[snapshots.sender]
            return f"{name}, which has sent {done:,.0f} of {total:,.0f} MB of its state"
        asked = ", ".join(names[node] for node in sorted(snapshots.asked)) or "a peer"
        return f"{asked} to send the state, which a script does between two of its batches"
