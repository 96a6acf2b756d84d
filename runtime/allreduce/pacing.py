"""Decides when a DiLoCo node sends its update, and when it must wait for the mean.

    | steps before sending | steps during the transfer | steps before sending | ...
                         send                        apply: the round ends

A node knows only the durations of its own steps, and the reports that all nodes send with their
updates. So no two clocks are compared, and recorded durations repeat its decisions.

Its deadlines are one round length apart: the time of the fastest node's local steps. The mean
arrives everywhere at about the same moment. A node whose deadline lay further before that moment
than the others' did is early, and moves its next deadline towards theirs.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from statistics import fmean, median_low
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from offbeat.core.state import Stateful

if TYPE_CHECKING:
    from offbeat.algorithms.gossip.async_diloco import OuterRounds

REPORT_FIELDS = 3  # a node's steps in its update, its seconds per step, and its ``lead_s``
FIRST_ROUND_STEPS = 2  # no speed is known yet, and a first step has start-up costs
TIMED_STEPS = 24  # the latest steps, whose mean is a node's speed
OUTLIER_FACTOR = 8  # a step above this many times the median is ignored; it may have compiled
RECENT_STEPS = 3  # the median of this many steps predicts the next one
MAX_ROUND_FACTOR = 2  # a node that has become faster sends after so many times the local steps
ALIGNMENT_GAIN = 0.3  # the share of its distance from the others' deadline that a node makes up


class RoundPacer(Stateful):
    """The step counts and the deadline of one node.

    Args:
        method: The run's method.
        local_steps: The steps of the fastest node in a round.
        node: The node's index.

    Attributes:
        steps: The number of local steps that are in no update yet.
        sent_steps: The number of steps in the update that is being sent; None if there is none.
        run_steps: The steps of all nodes in the updates that have been applied.
    """

    def __init__(self, method: "OuterRounds", local_steps: int, node: int) -> None:
        self._method = method
        self._local_steps = local_steps
        self._fixed: Sequence[int] | None = None
        if not method.is_timed:
            self._fixed = method.step_counts[node] if method.step_counts else (local_steps, 0)
        # These attribute names are checkpoint keys.
        self.rounds = 0
        self.steps = 0
        self.carried_steps = 0  # those of ``steps`` that are from the last transfer
        self.sent_steps: int | None = None
        self.run_steps = 0
        self.run_position = 0.0  # ``run_steps`` per node
        self.rate = 1.0  # the mean steps of all nodes per step of this one
        self.durations_s: list[float] = []
        self.fastest_step_s = 0.0  # of any node; 0 until it is known
        self.left_s = 0.0  # until the deadline; negative after it
        self.lead_s = 0.0  # from the last deadline to the arrival of its mean

    def fix_counts(self, before: int, during: int) -> None:
        """Take these steps before sending and during the transfer, whatever the time."""
        self._fixed = before, during

    def _get_counts(self) -> Sequence[int] | None:
        return (1, 0) if self.is_warming_up else self._fixed

    @property
    def is_warming_up(self) -> bool:
        """Whether this round is a step of the synchronous warm-up."""
        return self.rounds < self._method.warmup_steps

    @property
    def is_sending(self) -> bool:
        """Whether the node has sent an update, and has not yet applied the mean."""
        return self.sent_steps is not None

    @property
    def should_send(self) -> bool:
        """Whether to send now, because another step would end after the deadline."""
        if counts := self._get_counts():
            return self.steps - self.carried_steps >= counts[0]
        if not self.fastest_step_s or not self.steps:
            return self.steps >= min(self._local_steps, FIRST_ROUND_STEPS)
        if self.steps >= MAX_ROUND_FACTOR * self._local_steps:
            return True
        next_step_s = median_low(self.durations_s[-RECENT_STEPS:])
        return self.left_s < next_step_s - min(next_step_s, self.fastest_step_s) / 2

    @property
    def must_wait(self) -> bool:
        """Whether the node may take no further step before the mean has arrived."""
        counts = self._get_counts()
        return self.steps >= (counts[1] if counts else self._method.max_delay * self._local_steps)

    @property
    def may_apply(self) -> bool:
        """Whether a mean that has arrived is applied now."""
        return self._get_counts() is None or self.must_wait

    @property
    def position(self) -> float:
        """An estimate of the mean steps of all nodes so far, which schedules follow."""
        return self.run_position + ((self.sent_steps or 0) + self.steps) * self.rate

    @property
    def weight(self) -> float:
        """The factor of the update that the node would send now."""
        return self._method.compute_weight(self.steps, self.carried_steps, self._local_steps)

    def count_step(self, seconds: float) -> None:
        """Record a local step."""
        self.steps += 1
        if self._method.is_timed:
            self.left_s -= seconds
            self.durations_s = [*self.durations_s, seconds][-TIMED_STEPS:]

    @contextmanager
    def leaving_out(self, steps: int) -> Iterator[None]:
        """Within the block, ignore the last ``steps``, which the round's model does not have."""
        self.steps -= steps
        try:
            yield
        finally:
            self.steps += steps

    def start_sending(self) -> list[float]:
        """Record that the update leaves, and return the report that goes with it."""
        durations_s = self.durations_s or [0.0]
        longest_s = OUTLIER_FACTOR * median_low(durations_s)
        usual_s = [seconds for seconds in durations_s if seconds <= longest_s]
        if not self.fastest_step_s or self.left_s > max(durations_s[-RECENT_STEPS:]):
            self.left_s = 0.0  # it is not the deadline that ends these steps
        self.sent_steps = self.steps
        self.steps = 0
        return [self.sent_steps, fmean(usual_s), self.lead_s]

    def finish_round(self, reports: NDArray) -> None:
        """Set the next deadline, given the ``reports [n, REPORT_FIELDS]`` of all nodes."""
        _, step_s, leads_s = reports.T
        steps = self._count_round(reports)
        self.rate = float(steps.mean()) / self.sent_steps if self.sent_steps else 1.0
        self.sent_steps = None
        self.carried_steps = self.steps
        if not (step_s > 0).any():
            return
        self.fastest_step_s = float(step_s[step_s > 0].min())
        round_s = self._local_steps * self.fastest_step_s
        unnoticed_s = sum(self.durations_s[-1:]) / 2 if self.steps else 0.0  # it came in that step
        self.lead_s = min(-self.left_s - unnoticed_s, round_s)
        aligned_s = self.lead_s + ALIGNMENT_GAIN * (float(np.median(leads_s)) - self.lead_s)
        self.left_s = round_s - aligned_s - unnoticed_s

    def follow_round(self, reports: NDArray) -> None:
        """Like ``finish_round``, for a round that has had none of this node's steps."""
        if self.is_sending:
            self._count_round(reports)
            return
        carried_steps = self.carried_steps
        self.left_s = min(self.left_s, 0.0)
        self.finish_round(reports)
        self.carried_steps = carried_steps

    def _count_round(self, reports: NDArray) -> NDArray:
        """Add a round to the totals, and return the steps of each node in it."""
        steps = count_reported_steps(reports)
        self.rounds += 1
        self.run_steps += int(steps.sum())
        self.run_position += float(steps.mean())
        return steps

    def forget_steps(self) -> None:
        """Begin the round without earlier steps, as a node does that has copied another's state."""
        self.steps = self.carried_steps = 0
        self.sent_steps = None
        self.durations_s = []

    def spread_position(self, steps: int, members: int, nodes: int) -> None:
        """After a round of only some ``members``, count the run's ``steps`` over all ``nodes``."""
        self.run_position = steps / nodes
        self.rate *= members / nodes

    def count_warmup_step(self, nodes: int) -> None:
        """Record a whole round of the warm-up, whose gradients a training loop has averaged."""
        self.rounds += 1
        self.run_steps += nodes
        self.run_position += 1


def count_reported_steps(reports: NDArray) -> NDArray:
    """Return the steps ``[n]`` in the nodes' updates. The reports have been rounded on the way."""
    return np.rint(reports[:, 0]).astype(np.int64)
