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

FIRST_STEPS = 2  # in which all nodes wait for each other, since a first step may compile
TIMED_STEPS = 32  # of each node, which give the spread
SPEED_STEPS = 5  # whose median is a node's speed
SLOW_STEPS = 3  # a node is a straggler while that many steps in a row are slow
SLOW_FACTOR = 1.25  # times the typical step; twice the spread comes on top
NOISE_S = 0.005  # by which the operating system often delays a step
MIN_SLACK_S = 0.03  # by which it sometimes does
SLACKS = np.array([1.0, 1.5, 2.0, 3.0, 5.0, 9.0])  # to choose from, in typical steps
TOLERATED_LOSS = 0.01  # of throughput, for a shorter slack
REFRESH_ROUNDS = 8  # between two choices


class Deadlines(Stateful):
    """The recent step times of all ``nodes``. Every node has the same.

    Attributes:
        typical_s: The step of the median node; inf until it is known.
        transfer_s: The last transfer, for the node that waited for nobody.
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
        """Add each member's latest step and transfer, or 0. By default all nodes are members."""
        by_node = dict(zip(members or range(len(self.durations_s)), steps_s, strict=True))
        for node, durations_s in enumerate(self.durations_s):
            if node not in by_node:
                durations_s.clear()
            elif step_s := by_node[node]:
                durations_s[:] = [*durations_s, step_s][-TIMED_STEPS:]
        self.transfer_s = min(transfers_s)
        self.updates += 1
        known = [one for one in self.durations_s if one]
        if self.updates < FIRST_STEPS or not known:
            return
        self.typical_s = median_low(median_low(one[-SPEED_STEPS:]) for one in known)
        if self.updates % REFRESH_ROUNDS == 0:
            self.spread = median_low(map(_measure_spread, known))
            punctual = [
                np.array(one) / median_low(one)
                for node, one in enumerate(self.durations_s)
                if one and not self.is_straggler(node)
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
        """From the end of a round until the median node has its next gradient."""
        return max(self.typical_s - self._overlaps * self.transfer_s, 0.0)

    def find_slack_s(self, node: int) -> float:
        """Return how much longer a round waits for ``node``, unless it is a straggler."""
        slack_s = self.slack * self.typical_s
        if sum(self.durations_s[node][-1:]) > self.typical_s + slack_s:  # it may have become one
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
