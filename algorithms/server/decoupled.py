"""Decoupled DiLoCo for Resilient Distributed Pre-training, and Streaming DiLoCo.

Douillard et al., 2026 (arXiv:2604.21428); Streaming DiLoCo with overlapping communication,
Douillard et al., 2025 (arXiv:2501.18512). The papers call the server "syncer" and the workers
"learners". The model is split into P fragments. In each round the syncer merges the next fragment
and applies an outer step to it. Jobs of H / P local steps synchronise each fragment every H steps.
Between two jobs, a learner with model theta

* contributes x - theta on the round's fragment, once per round, where x is the syncer's model;
* pulls the fragments merged in the meantime: theta <- alpha theta + (1 - alpha) x. If it
  contributed to the previous merge, it pulls before it contributes;
* continues from its own theta, for up to ``overlap`` jobs before it waits for a merge.

A round is merged once all learners have contributed, or ``grace_s`` after a quorum has. Weights w
count the local steps since the learner last pulled the fragment. The merge is a weighted mean, or
radial-directional averaging of each tensor v: (sum w |v| / sum w) u/|u| with u = sum w v/|v|,
whose norm does not shrink when learners disagree. Embeddings always use the mean. With
``grace_s=None`` the syncer waits as long as no learner has to idle, max(0, overlap steps xi_step -
xi_quorum), where xi_step is the slowest learner's step time and xi_quorum the time to the quorum.

Streaming DiLoCo is synchronous. Every learner sends fragment k mod P after its job k and pulls the
merge exactly ``overlap`` jobs later, waiting if it must. Speeds change the time, never the model.

Streaming DiLoCo follows algorithm 2 of its paper. Decoupled DiLoCo is UNVERIFIED: it follows two
second-hand accounts. Departures:

* Single tensors, not whole blocks, are assigned to the fragments round-robin, because an arbitrary
  module has no blocks. A model with fewer tensors than fragments is split into equal ranges.
* Messages are not rounded to 4-bit floats, since compression is configured on the work.
* The default quorum, a majority, is our choice.
* A learner receives merges only between jobs, which costs nothing on links without latency.
"""

from itertools import pairwise
from typing import Annotated, Any, Literal

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from offbeat.algorithms.server.contract import ALGORITHMS, Algorithm, Server, Update, of_local_steps
from offbeat.algorithms.server.forecast import Forecast
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Fraction, NonNegativeInt, Positive, PositiveInt

Merge = Literal["mean", "radial-directional"]


class Fragments(Algorithm):
    """Decoupled DiLoCo: merges one fragment per round from a quorum of learners.

    The arguments are those of ``decoupled_diloco``, except that ``quorum=None`` means all learners.
    """

    def __init__(
        self,
        lr: float,
        momentum: float,
        quorum: int | None,
        grace_s: float | None,
        fragments: int,
        overlap: int,
        alpha: float,
        merge: Merge,
    ) -> None:
        self.lr = lr
        self.beta = momentum
        self.quorum = quorum
        self.grace_s = grace_s
        self.fragments = fragments
        self.overlap = overlap
        self.alpha = alpha
        self.radial = merge == "radial-directional"
        # The attribute names below are checkpoint keys.
        self.parts: list[list[tuple[int, int]]] = []  # fragment -> (start, stop) of its tensors
        self.m: NDArray | None = None  # [d], outer momentum
        # One entry per learner:
        self.theta: list[NDArray] = []  # [d], its model, including jobs done as a stand-in
        self.base: list[NDArray] = []  # [d], the syncer's fragments as it last pulled them
        self.steps: list[list[int]] = []  # fragment -> local steps since that pull
        self.due: list[list[int]] = []  # merged fragments that it has yet to pull
        self.jobs: list[int] = []  # jobs since its last contribution
        self.given: list[bool] = []  # whether it has contributed to this round
        self.heard: list[bool] = []  # whether it contributed to the previous round
        self.step_s: list[float] = []  # observed seconds per step
        # The current round:
        self.waiting: list[int] = []  # learners that wait for a merge
        self.t = 0  # index of the round
        self.count = 0  # number of contributions
        self.weight = 0  # sum of their weights
        self.sums: list[Any] = []  # tensor -> sum w v, or sum w v/|v|; 0.0 while empty
        self.lengths: list[float] = []  # tensor -> sum w |v|
        self.now_s = 0.0
        self.opened_s = 0.0
        self.closes_s = 0.0

    def check(self, n: int) -> None:
        """Raise ConfigError if the quorum is unreachable or the overlap would be wasted."""
        if self.quorum is not None and self.quorum > n:
            raise ConfigError(
                f"A quorum of {self.quorum} exceeds the {n} workers. Set quorum to at most {n}."
            )
        if self.fragments == 1 and self.overlap and not self.alpha:
            raise ConfigError(
                "With one fragment and alpha=0, the progress made during the overlap is thrown "
                "away. Use more fragments, alpha=0.5 or overlap=0."
            )

    def start(self, server: Server) -> None:
        n = server.n
        d = server.x.size
        fragments = self.fragments
        if fragments > d:
            raise ConfigError(
                f"fragments = {fragments} exceeds the model's {d} parameters. Use fewer fragments."
            )
        tensors = [(part.start, part.stop) for part in server.tensors]
        if len(tensors) < fragments:
            tensors = list(pairwise(d * k // fragments for k in range(fragments + 1)))
        self.parts = [tensors[k::fragments] for k in range(fragments)]
        self.m = np.zeros_like(server.x)
        self.theta = [server.x] * n
        self.base = [server.x] * n
        self.step_s = [0.0] * n
        self.jobs = [0] * n
        self.steps = [[0] * fragments for _ in range(n)]
        self.due = [[] for _ in range(n)]
        self.given = [False] * n
        self._open_round()
        super().start(server)

    def arrive(self, server: Server, update: Update) -> None:
        """Exchange fragments with the learner, then give it a job or let it wait for a merge."""
        i = update.worker
        self.now_s = update.time_s
        self.step_s[i] = (update.end_s - update.start_s) / update.steps
        self.steps[i] = [steps + update.steps for steps in self.steps[i]]
        self.jobs[i] += 1
        self.theta[i] = self.theta[i] - update.payload
        weight = self.steps[i][self.t % self.fragments]
        if self.heard[i]:
            self._pull(server, i)
        if not self.given[i]:
            self._contribute(server, i, weight)
        self._pull(server, i)
        if self.jobs[i] >= self.overlap:
            self.waiting.append(i)
        else:
            server.assign(i, at=self.theta[i])
        self._merge_if_complete(server)

    def timer(self, server: Server, token: int) -> None:
        """Merge when the grace window ends, unless the round has already been merged."""
        if token == self.t:
            self.now_s = self.closes_s
            self._merge(server)

    def lost(self, server: Server, worker: int) -> None:
        """Merge if the round was waiting only for the lost job."""
        self._merge_if_complete(server)

    def joined(self, server: Server, worker: int, lost: int) -> None:
        """Restart the learner from the syncer's current model."""
        self.theta[worker] = self.base[worker] = server.x
        self.due[worker] = []
        self.steps[worker] = [0] * self.fragments
        super().joined(server, worker, lost)

    def _open_round(self) -> None:
        """Reset the accumulators for a new round."""
        num_tensors = len(self.parts[self.t % self.fragments])
        self.heard = self.given
        self.given = [False] * len(self.given)
        self.count = 0
        self.weight = 0
        self.sums = [0.0] * num_tensors
        self.lengths = [0.0] * num_tensors
        self.opened_s = self.now_s

    def _pull(self, server: Server, i: int) -> None:
        """Blend the merged fragments that are due into the model of learner ``i``."""
        due = self.due[i]
        self.due[i] = []
        if not due:
            return
        theta = self.theta[i].copy()
        base = self.base[i].copy()
        for p in due:
            for first, end in self.parts[p]:
                merged = server.x[first:end]
                base[first:end] = merged
                theta[first:end] = self.alpha * theta[first:end] + (1 - self.alpha) * merged
            self.steps[i][p] = 0
        self.theta[i] = theta
        self.base[i] = base

    def _contribute(self, server: Server, i: int, weight: int) -> None:
        """Add learner ``i``'s difference to the round's sums; a quorum starts the window."""
        x = server.x
        radial = self._find_radial(server)
        for k, (first, end) in enumerate(self.parts[self.t % self.fragments]):
            v = x[first:end] - self.theta[i][first:end]
            if radial[k]:
                length = float(np.linalg.norm(v))
                self.lengths[k] += weight * length
                v = v / (length or 1.0)
            self.sums[k] = self.sums[k] + weight * v
        self.weight += weight
        self.count += 1
        self.given[i] = True
        self.jobs[i] = 0
        if self.count == (self.quorum or server.n):
            self.closes_s = self.now_s + self._find_grace_s(server)
            server.after(self.closes_s - self.now_s, self.t)

    def _find_radial(self, server: Server) -> list[bool]:
        """Return which tensors of the round's fragment are merged by length and direction."""
        tensors = self.parts[self.t % self.fragments]
        if not self.radial:
            return [False] * len(tensors)
        roles = zip(server.tensors, server.embeddings, strict=True)
        embeddings = {(part.start, part.stop) for part, is_embedding in roles if is_embedding}
        return [tensor not in embeddings for tensor in tensors]

    def _find_grace_s(self, server: Server) -> float:
        if self.grace_s is not None:
            return self.grace_s
        slack_s = self.overlap * server.steps * max(self.step_s)
        return max(0.0, slack_s - (self.now_s - self.opened_s))

    def _merge_if_complete(self, server: Server) -> None:
        """Merge if no further contribution can arrive."""
        if self.count and (self.count == server.n or not server.outstanding):
            self._merge(server)

    def _merge(self, server: Server) -> None:
        """Apply the round's outer step, and restart the learners that waited for it."""
        self._step_fragment(server)
        waiting = self.waiting
        self.waiting = []
        for i in waiting:
            self._pull(server, i)
            server.assign(i, at=self.theta[i])

    def _step_fragment(self, server: Server) -> None:
        """Apply the outer step to the round's fragment, and open the next round."""
        p = self.t % self.fragments
        step = np.zeros_like(server.x)
        radial = self._find_radial(server)
        assert self.m is not None
        for k, (first, end) in enumerate(self.parts[p]):
            g = self.sums[k] / (self.weight or 1)
            if radial[k]:
                g = g * (self.lengths[k] / (float(np.linalg.norm(self.sums[k])) or 1.0))
            m = self.beta * self.m[first:end] + g
            self.m[first:end] = m
            step[first:end] = self.lr * (g + self.beta * m)
        server.apply(step)
        for due in self.due:
            if p not in due:
                due.append(p)
        self.t += 1
        self._open_round()


class MajorityFragments(Fragments):
    """``Fragments`` whose quorum is more than half of the learners."""

    def start(self, server: Server) -> None:
        self.quorum = server.n // 2 + 1
        super().start(server)


class StreamingFragments(Fragments):
    """Streaming DiLoCo, whose schedule depends on the number of a job alone.

    A learner can be ``overlap`` rounds ahead of the syncer, so its contributions are queued.
    """

    def __init__(
        self, lr: float, momentum: float, fragments: int, overlap: int, alpha: float
    ) -> None:
        super().__init__(lr, momentum, None, 0.0, fragments, overlap, alpha, "mean")
        # Learner -> (weight, tensors) of each fragment that it sent, from round t on.
        self.queued: dict[int, list[tuple[int, list[NDArray]]]] = {}

    def arrive(self, server: Server, update: Update) -> None:
        i = update.worker
        self.steps[i] = [steps + update.steps for steps in self.steps[i]]
        self.theta[i] = self.theta[i] - update.payload
        self._advance(server, i)
        self._merge_if_complete(server)

    def forecast_model(self, server: Server, worker: int) -> Forecast | None:
        """Return the learner's model after its next pull, once that fragment has been merged."""
        overlap = min(self.overlap, self.fragments)
        unmerged = len(self.queued.get(worker, []))
        if unmerged >= overlap:
            return None
        num_to_pull = max(0, len(self.due[worker]) + unmerged - (overlap - 1))
        theta = self.theta[worker].copy()
        ranges = []
        for p in self.due[worker][:num_to_pull]:
            for first, end in self.parts[p]:
                merged = server.x[first:end]
                theta[first:end] = self.alpha * theta[first:end] + (1 - self.alpha) * merged
                ranges.append((first, end, self.alpha))
        return Forecast(theta, 1.0, ranges)

    def timer(self, server: Server, token: int) -> None:
        """Do nothing: no round ends by time."""

    def joined(self, server: Server, worker: int, lost: int) -> None:
        """Restart the learner from the newest model, unless it only waits for a merge."""
        if lost or worker not in self.waiting:
            self.queued.pop(worker, None)
            super().joined(server, worker, lost)

    def _advance(self, server: Server, i: int) -> None:
        """Exchange fragments with learner ``i`` and give it a job, or let it wait for a merge."""
        queue = self.queued.setdefault(i, [])
        # A fragment must be pulled before it is sent again.
        overlap = min(self.overlap, self.fragments)
        p = (self.t + len(queue)) % self.fragments
        weight = self.steps[i][p]
        if not overlap and not queue and not self.due[i]:
            self._send(i, p, weight)
        allowed = max(overlap - 1, 0)  # fragments that may still be under way
        if len(queue) > allowed:
            self.waiting.append(i)
            return
        num_to_pull = max(0, len(self.due[i]) + len(queue) - allowed)
        later = self.due[i][num_to_pull:]
        self.due[i] = self.due[i][:num_to_pull]
        self._pull(server, i)
        self.due[i] = later
        if overlap:
            self._send(i, p, weight)
        server.assign(i, at=self.theta[i])

    def _send(self, i: int, p: int, weight: int) -> None:
        moved = [self.base[i][first:end] - self.theta[i][first:end] for first, end in self.parts[p]]
        self.queued[i].append((weight, moved))

    def _merge_if_complete(self, server: Server) -> None:
        """Merge each round that is complete or to which no further contribution can arrive."""
        while senders := sorted(i for i, queue in self.queued.items() if queue):
            if len(senders) < server.n and server.outstanding:
                return
            # In the learners' order, so that rounding does not depend on who came first.
            sent = [self.queued[i].pop(0) for i in senders]
            self.weight = sum(weight for weight, _ in sent)
            self.sums = [
                sum(weight * moved[k] for weight, moved in sent) for k in range(len(self.sums))
            ]
            self._step_fragment(server)
            waiting = self.waiting
            self.waiting = []
            # A learner that stood in for an absent one waits twice, and gives that job back.
            idle = [] if server.outstanding else sorted({*range(server.n)} - {*waiting})
            for position, i in enumerate(waiting):
                if idle and i in waiting[:position]:
                    self._hand_back(server, i, idle.pop(0))
                else:
                    self._advance(server, i)

    def _hand_back(self, server: Server, stand_in: int, i: int) -> None:
        """Give learner ``i`` a job at its stand-in's model.

        If ``i`` is still away, the job is reassigned and moves the stand-in again. Computed at the
        syncer's model, which is ``overlap`` rounds behind, it would repeat progress and overshoot.
        """
        self.queued.pop(i, None)
        self.theta[i] = self.theta[stand_in]
        self.base[i] = self.base[stand_in]
        self.steps[i] = list(self.steps[stand_in])
        self.due[i] = list(self.due[stand_in])
        server.assign(i, at=self.theta[i])


@ALGORITHMS.register("decoupled-diloco")
def decoupled_diloco(
    *,
    lr: Positive = 0.7,
    momentum: Fraction = 0.9,
    quorum: PositiveInt | None = None,
    grace_s: Annotated[float, Field(ge=0)] | None = None,
    fragments: PositiveInt = 1,
    overlap: NonNegativeInt = 0,
    alpha: Fraction = 0.0,
    merge: Merge = "radial-directional",
) -> Fragments:
    """Decoupled DiLoCo: each outer step merges one fragment from a quorum of the learners.

    Args:
        lr: Outer learning rate.
        momentum: Outer Nesterov momentum.
        quorum: Minimum number of learners per merge. None uses a majority.
        grace_s: Seconds to wait for more learners after the quorum. None waits as long as no
            learner has to idle.
        fragments: Number of fragments P into which the model is split.
        overlap: Number of jobs that a learner may run before it needs the merge of its
            contribution.
        alpha: Weight of the learner's own values when it pulls a merged fragment.
        merge: How contributions are combined. "radial-directional" averages norms and directions
            separately.
    """
    kind = MajorityFragments if quorum is None else Fragments
    return of_local_steps(kind(lr, momentum, quorum, grace_s, fragments, overlap, alpha, merge))


@ALGORITHMS.register("streaming-diloco")
def streaming_diloco(
    *,
    lr: Positive = 0.7,
    momentum: Fraction = 0.9,
    fragments: PositiveInt = 4,
    overlap: NonNegativeInt = 1,
    alpha: Fraction = 0.5,
) -> Fragments:
    """Streaming DiLoCo: synchronises one fragment of the model at a time while training continues.

    Args:
        lr: Outer learning rate. The default is DiLoCo's; the paper uses 0.4.
        momentum: Outer Nesterov momentum.
        fragments: Number of fragments P into which the model is split.
        overlap: Number of jobs between sending a fragment and pulling its merge. Values above P
            count as P.
        alpha: Weight of the learner's own values when it pulls a merged fragment.
    """
    return of_local_steps(StreamingFragments(lr, momentum, fragments, overlap, alpha))
