"""How long a round of ``async-allreduce`` waits for a node, from the times that all have reported.

A round closes as soon as every node has sent, so a generous deadline costs nothing until somebody
misses it. Only durations are compared, and never two clocks.
"""

import math
from collections.abc import Sequence
from statistics import median_low

import numpy as np
from numpy.typing import NDArray

from offbeat.core.state import Stateful

FIRST_STEPS = 2  # all nodes wait for each other in these, since a first step may compile
TIMED_STEPS = 32  # the latest steps of each node, from which the spread is measured
SPEED_STEPS = 5  # a node's speed is the median of this many steps
SLOW_STEPS = 3  # a node is a straggler while that many steps in a row are slow
SLOW_FACTOR = 1.25  # a step is slow above (this + 2 * spread) times the typical step
NOISE_S = 0.005  # a delay that the operating system often adds to a step
MIN_SLACK_S = 0.03  # a delay that it sometimes adds
SLACKS = np.array([1.0, 1.5, 2.0, 3.0, 5.0, 9.0])  # candidate extra waits, in typical steps
TOLERATED_LOSS = 0.01  # the share of throughput that a shorter slack may cost
REFRESH_ROUNDS = 8  # the slack is chosen again at this interval


class Deadlines(Stateful):
    """Derives deadlines from the recent step times of all nodes. Every node has an equal copy.

    Attributes:
        typical_s: The step time of the median node; inf until it is known.
        transfer_s: The duration of the last transfer, for the node that waited for nobody.
    """

    def __init__(self, nodes: int, overlaps: bool) -> None:
        self._overlaps = overlaps
        # These attribute names are checkpoint keys.
        self.durations_s: list[list[float]] = [[] for _ in range(nodes)]
        self.typical_s = math.inf
        self.transfer_s = 0.0
        self.spread = 0.0  # of one node's steps, relative to their median
        self.slack = 1.0
        self.updates = 0

    def update(
        self,
        steps_s: Sequence[float],
        transfers_s: Sequence[float],
        members: Sequence[int] | None = None,
    ) -> None:
        """Record each member's latest step and transfer times, where 0 means no step."""
        by_node = dict(zip(members or range(len(self.durations_s)), steps_s, strict=True))
        for node, durations_s in enumerate(self.durations_s):
            if node not in by_node:
                durations_s.clear()
            elif step_s := by_node[node]:
                durations_s[:] = [*durations_s, step_s][-TIMED_STEPS:]
        self.transfer_s = min(transfers_s)
        self.updates += 1
        known = [times_s for times_s in self.durations_s if times_s]
        if self.updates < FIRST_STEPS or not known:
            return
        self.typical_s = median_low(median_low(times_s[-SPEED_STEPS:]) for times_s in known)
        if self.updates % REFRESH_ROUNDS == 0:
            self.spread = median_low(map(_measure_spread, known))
            punctual = [
                np.array(times_s) / median_low(times_s)
                for node, times_s in enumerate(self.durations_s)
                if times_s and not self.is_straggler(node)
            ]
            transfer = 0.0 if self._overlaps else self.transfer_s / self.typical_s
            self.slack = _choose_slack(punctual, transfer)

    def is_straggler(self, node: int) -> bool:
        """Return whether no round waits for ``node``, and it waits for none."""
        return min(self.durations_s[node][-SLOW_STEPS:], default=0.0) > self._slow_s

    @property
    def _slow_s(self) -> float:
        return (SLOW_FACTOR + 2 * self.spread) * self.typical_s + NOISE_S

    @property
    def ready_s(self) -> float:
        """The time from the end of a round until the median node has its next gradient."""
        return max(self.typical_s - self._overlaps * self.transfer_s, 0.0)

    def find_slack_s(self, node: int) -> float:
        """Return how much longer a round waits for ``node``, unless it is a straggler."""
        slack_s = self.slack * self.typical_s
        if sum(self.durations_s[node][-1:]) > self.typical_s + slack_s:  # it may now be a straggler
            slack_s = min(slack_s, self._slow_s - self.typical_s)
        # A node that misses the round loses the time of a transfer too, unless that overlaps.
        transfer_s = 0.0 if self._overlaps else self.transfer_s
        return max(slack_s, transfer_s, MIN_SLACK_S)


def _measure_spread(durations_s: Sequence[float]) -> float:
    middle_s = median_low(durations_s)
    return median_low(abs(seconds / middle_s - 1) for seconds in durations_s)


def _choose_slack(durations: Sequence[NDArray], transfer: float) -> float:
    """Return the slack with the most gradients per second, if steps are drawn from ``durations``.

    All times are in typical steps. A node that misses a deadline loses at least a round. So if many
    steps are only a little late, or a ``transfer`` is long, it is faster to wait as DDP does.
    """
    times = np.sort(np.concatenate(durations))
    is_slowest = np.diff(np.linspace(0, 1, len(times) + 1) ** len(durations))  # as probabilities
    deadlines = 1 + SLACKS[:, None]
    round_times = np.minimum(times, deadlines) @ is_slowest + transfer
    lost_rounds = np.ceil((times - deadlines).clip(min=0) / (deadlines + transfer)).mean(axis=1)
    costs = round_times * (1 + lost_rounds)
    return float(SLACKS[np.argmax(costs <= (1 + TOLERATED_LOSS) * costs.min())])
