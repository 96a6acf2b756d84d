"""Collects what a process's gossip nodes have done into reports for the driver.

Events add to the current report. It is *sealed* at a moment between two events, which adds the
nodes' totals and starts a new report. Sealed reports are handed out in order.

The thread that asks for a report also sends the process's heartbeats, so it must not wait for a
long event. It then gets the previous totals again, and the loop seals a report after that event.
"""

import threading
from collections import deque
from collections.abc import Callable, Mapping

from offbeat.runtime.gossip.live.messages import NodeReport
from offbeat.runtime.gossip.node.node import GossipNode

LOCK_WAIT_S = 0.005  # how long ``collect`` waits for an event to end
TOTALS = ("began", "limits", "now_s", "reached", "counts", "rounds", "rate_factors")


class ReportCollector:
    """The report that is being filled, and the sealed ones that have not been collected.

    Args:
        nodes: The nodes of the process, by index.
        lock: Is held during each event. Hold it to change ``current`` or to call ``seal``.
        read_clock: Returns the run's time.
        is_tracing: Whether to record the nodes' inputs for a replay.
        on_report: Called on any thread when a report should be collected soon.

    Attributes:
        current: The report that is being filled.
        has_started: Whether the nodes have started.
        is_paused: Whether all nodes have stopped at their limit, and nothing has happened since.
        limits: How many round limits the nodes have received.
        is_overdue: Whether ``collect`` has found an event in progress since the last ``seal``.
    """

    def __init__(
        self,
        nodes: Mapping[int, GossipNode],
        lock: threading.Condition,
        read_clock: Callable[[], float],
        is_tracing: bool,
        on_report: Callable[[], None] | None,
    ) -> None:
        self._nodes = nodes
        self._lock = lock
        self._read_clock = read_clock
        self._is_tracing = is_tracing
        self._on_report = on_report
        self.current = NodeReport()
        self.has_started = False
        self.is_paused = False
        self.limits = 0

        # ``collect`` uses these without the lock.
        self.is_overdue = False
        self._is_urgent = threading.Event()
        self._sealed: deque[NodeReport] = deque()
        self._last_totals = NodeReport()

    def record_input(self, i: int, event: str, *args: object) -> None:
        """Record an input to node ``i`` that a replay must repeat."""
        if self._is_tracing:
            self.current.inputs.setdefault(i, []).append([event, *args])

    def seal(self) -> None:
        """Complete the current report with the nodes' totals, and start a new one."""
        report = self.current
        self.current = NodeReport()
        self.is_overdue = False
        report.began = self.has_started
        report.rests = self.is_paused
        report.limits = self.limits
        report.now_s = self._read_clock()
        report.reached = max(node.reached for node in self._nodes.values())
        for i, node in self._nodes.items():
            report.counts[i] = dict(node.counts)
            if not node.joining:
                report.rounds[i] = node.round
                if (factor := node.rate_factor) is not None:
                    report.rate_factors[i] = factor
        self._sealed.append(report)

    def request_collection(self) -> None:
        """Make a waiting ``collect`` return now."""
        self._is_urgent.set()
        if self._on_report is not None:
            self._on_report()

    def collect(self, wait_s: float) -> NodeReport:
        """Return the next report, after ``wait_s`` or as soon as its collection is requested."""
        self._is_urgent.wait(wait_s)
        self._is_urgent.clear()
        if not self._sealed and self._lock.acquire(timeout=LOCK_WAIT_S):
            try:
                self.seal()
            finally:
                self._lock.release()
        if self._sealed:
            report = self._sealed.popleft()
            self._last_totals = _copy_totals(report)
        else:
            self.is_overdue = True
            report = _copy_totals(self._last_totals)
        if self._sealed:
            self.request_collection()
        return report


def _copy_totals(report: NodeReport) -> NodeReport:
    """Return a report with the totals of ``report``, in which nothing has happened."""
    copy = NodeReport()
    for name in TOTALS:
        setattr(copy, name, getattr(report, name))
    return copy
