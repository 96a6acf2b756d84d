"""Decoupled DiLoCo for Resilient Distributed Pre-training, and Streaming DiLoCo.

Douillard et al., 2026 (arXiv:2604.21428); Streaming DiLoCo with overlapping communication,
Douillard et al., 2025 (arXiv:2501.18512).  The model is cut in P fragments, which take turns: in
each round a syncer merges one of them and makes its outer step.  Learners have jobs of H/P local
steps, where every fragment is to be merged once in H.  Between two of them a learner

    gives   x - theta on the round's fragment, x being the syncer's, once a round;
    takes   the fragments merged meanwhile, theta <- alpha theta + (1 - alpha) x (and gives after
            it, where the last merge has heard of all that it did);
    goes on from its own theta, for ``overlap`` jobs before it waits for a merge.

A round merges when all have given, or ``grace_s`` after the quorum has, whoever else has by then:
by the mean, weighted by tokens (counted in local steps since the learner last took the fragment),
or by radial-directional averaging of each tensor v, (sum w |v| / sum w) u/|u|, u = sum w v/|v|, of
which the length does not shrink where learners disagree; embeddings always take the mean.
With grace_s = None it waits as long as nobody need stand still:
max(0, overlap steps xi_step - xi_quorum), xi_step the slowest learner's seconds a step and
xi_quorum those that the quorum took.

Streaming DiLoCo is synchronous. Every learner sends fragment k mod P after its job k and takes the
merge exactly ``overlap`` jobs later, waiting if it must. Speeds change the time, never the model.

Streaming DiLoCo follows algorithm 2 of its paper. Decoupled DiLoCo is UNVERIFIED: it follows two
second-hand accounts. Departures: single tensors, not whole blocks, are dealt to the fragments in
turn, because an arbitrary module has no blocks (a model with fewer tensors is cut in equal runs).
Messages are not rounded to 4-bit floats, since compression is the work's choice here. The default
quorum, a majority, is ours. A learner hears from the syncer only between jobs, which costs nothing
on links without latency.
"""

from itertools import pairwise
from typing import Annotated, Any, Literal

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from offbeat.algorithms.server.contract import ALGORITHMS, Algorithm, Server, Update, of_local_steps
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Count, Fraction, Natural, Positive

__all__ = ["Fragments", "decoupled_diloco", "streaming_diloco"]

Merge = Literal["mean", "radial-directional"]


class Fragments(Algorithm):
    """See the module; ``quorum`` None is everybody."""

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
        self.lr, self.beta, self.quorum, self.grace_s = lr, momentum, quorum, grace_s
        self.fragments, self.overlap, self.alpha = fragments, overlap, alpha
        self.radial = merge == "radial-directional"
        self.parts: list[list[tuple[int, int]]] = []  # fragment -> (first, end) of its tensors
        self.m: Any = None  # [d], outer momentum
        # Of each learner:
        self.theta: list[NDArray] = []  # [d], its model; jobs that it does for another move it, too
        self.base: list[NDArray] = []  # [d], fragments as it took them last
        self.steps: list[list[int]] = []  # fragment -> its local steps since then
        self.due: list[list[int]] = []  # fragments it has still to take
        self.jobs: list[int] = []  # since it gave last
        self.given: list[bool] = []  # whether it has given in this round
        self.heard: list[bool] = []  # and in the one before
        self.step_s: list[float] = []  # seconds a step
        self.waiting: list[int] = []  # learners
        # Of the round:
        self.t = 0
        self.count = self.weight = 0  # who has given; sum of weights
        self.sums: list[Any] = []  # tensor -> sum w v, or sum w v/|v|
        self.lengths: list[float] = []  # tensor -> sum w |v|
        self.now_s = self.opened_s = self.closes_s = 0.0

    def check(self, n: int) -> None:
        """A quorum can be met."""
        if self.quorum is not None and self.quorum > n:
            raise ConfigError(f"a quorum of {self.quorum}, but there are {n} workers")
        if self.fragments == 1 and self.overlap and not self.alpha:
            raise ConfigError(
                "with one fragment and alpha=0, what is done in the overlap is thrown away; take "
                "more fragments, alpha=0.5 or overlap=0"
            )

    def start(self, server: Server) -> None:
        n, d, fragments = server.n, server.x.size, self.fragments
        if fragments > d:
            raise ConfigError(f"{fragments} fragments of a model of {d} parameters")
        tensors = [(part.start, part.stop) for part in server.tensors]
        if len(tensors) < fragments:
            tensors = list(pairwise(d * k // fragments for k in range(fragments + 1)))
        self.parts = [tensors[k::fragments] for k in range(fragments)]
        self.m = np.zeros_like(server.x)
        self.theta, self.base = [server.x] * n, [server.x] * n
        self.step_s, self.jobs = [0.0] * n, [0] * n
        self.steps, self.due = [[0] * fragments for _ in range(n)], [[] for _ in range(n)]
        self.given = [False] * n
        self._open()
        super().start(server)

    def arrive(self, server: Server, update: Update) -> None:
        """A learner is between two jobs."""
        i, self.now_s = update.worker, update.time_s
        self.step_s[i] = (update.end_s - update.start_s) / update.steps
        self.steps[i] = [steps + update.steps for steps in self.steps[i]]
        self.jobs[i] += 1
        self.theta[i] = self.theta[i] - update.payload
        weight = self.steps[i][self.t % self.fragments]
        if self.heard[i]:
            self._take(server, i)
        if not self.given[i]:
            self._give(server, i, weight)
        self._take(server, i)
        if self.jobs[i] >= self.overlap:
            self.waiting.append(i)
        else:
            server.assign(i, at=self.theta[i])
        self._check(server)

    def timer(self, server: Server, token: int) -> None:
        """The window is over, unless everybody came before."""
        if token == self.t:
            self.now_s = self.closes_s
            self._merge(server)

    def lost(self, server: Server, worker: int) -> None:
        """Nobody is waited for in vain."""
        self._check(server)

    def joined(self, server: Server, worker: int, lost: int) -> None:
        """It begins with the newest model."""
        self.theta[worker] = self.base[worker] = server.x
        self.due[worker] = []
        self.steps[worker] = [0] * self.fragments
        super().joined(server, worker, lost)

    def _open(self) -> None:
        """A round begins."""
        tensors = len(self.parts[self.t % self.fragments])
        self.heard, self.given = self.given, [False] * len(self.given)
        self.count = self.weight = 0
        self.sums, self.lengths = [0.0] * tensors, [0.0] * tensors
        self.opened_s = self.now_s

    def _take(self, server: Server, i: int) -> None:
        due, self.due[i] = self.due[i], []
        if not due:
            return
        theta, base = self.theta[i].copy(), self.base[i].copy()
        for p in due:
            for first, end in self.parts[p]:
                x, mine = server.x[first:end], theta[first:end]
                base[first:end] = x
                mine[:] = self.alpha * mine + (1 - self.alpha) * x
            self.steps[i][p] = 0
        self.theta[i], self.base[i] = theta, base

    def _give(self, server: Server, i: int, weight: int) -> None:
        x, radial = server.x, self._find_radial(server)
        for k, (first, end) in enumerate(self.parts[self.t % self.fragments]):
            v = x[first:end] - self.theta[i][first:end]
            if radial[k]:
                length = float(np.linalg.norm(v))
                self.lengths[k] += weight * length
                v = v / (length or 1.0)
            self.sums[k] = self.sums[k] + weight * v
        self.weight += weight
        self.count += 1
        self.given[i], self.jobs[i] = True, 0
        if self.count == (self.quorum or server.n):
            self.closes_s = self.now_s + self._grace_s(server)
            server.after(self.closes_s - self.now_s, self.t)

    def _find_radial(self, server: Server) -> list[bool]:
        """Return which tensors of the round's fragment are merged by length and direction."""
        tensors = self.parts[self.t % self.fragments]
        if not self.radial:
            return [False] * len(tensors)
        roles = zip(server.tensors, server.embeddings, strict=True)
        embeddings = {(part.start, part.stop) for part, is_embedding in roles if is_embedding}
        return [tensor not in embeddings for tensor in tensors]

    def _grace_s(self, server: Server) -> float:
        if self.grace_s is not None:
            return self.grace_s
        slack_s = self.overlap * server.steps * max(self.step_s)
        return max(0.0, slack_s - (self.now_s - self.opened_s))

    def _check(self, server: Server) -> None:
        """Merge where nobody is left to come."""
        if self.count and (self.count == server.n or not server.outstanding):
            self._merge(server)

    def _merge(self, server: Server) -> None:
        """The outer step of the round's fragment; those who waited for it go on."""
        self._step_fragment(server)
        waiting, self.waiting = self.waiting, []
        for i in waiting:
            self._take(server, i)
            server.assign(i, at=self.theta[i])

    def _step_fragment(self, server: Server) -> None:
        """Apply the outer step to the round's fragment, and open the next round."""
        p, step = self.t % self.fragments, np.zeros_like(server.x)
        radial = self._find_radial(server)
        for k, (first, end) in enumerate(self.parts[p]):
            g = self.sums[k] / (self.weight or 1)
            if radial[k]:
                g = g * (self.lengths[k] / (float(np.linalg.norm(self.sums[k])) or 1.0))
            m = self.m[first:end] = self.beta * self.m[first:end] + g
            step[first:end] = self.lr * (g + self.beta * m)
        server.apply(step)
        for due in self.due:
            if p not in due:
                due.append(p)
        self.t += 1
        self._open()


class MajorityFragments(Fragments):
    """``Fragments`` whose quorum is more than half of the learners."""

    def start(self, server: Server) -> None:
        self.quorum = server.n // 2 + 1
        super().start(server)


class StreamingFragments(Fragments):
    """Streaming DiLoCo, whose schedule depends on the number of a job alone.

    A learner can be ``overlap`` rounds ahead of the syncer, so what it sends waits in a queue.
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
        self._check(server)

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
        # A fragment is taken before it is sent again.
        overlap = min(self.overlap, self.fragments)
        p = (self.t + len(queue)) % self.fragments
        weight = self.steps[i][p]
        if not overlap and not queue and not self.due[i]:
            self._send(i, p, weight)
        allowed = max(overlap - 1, 0)  # fragments that may still be under way
        if len(queue) > allowed:
            self.waiting.append(i)
            return
        taken = max(0, len(self.due[i]) + len(queue) - allowed)
        self.due[i], later = self.due[i][:taken], self.due[i][taken:]
        self._take(server, i)
        self.due[i] = later
        if overlap:
            self._send(i, p, weight)
        server.assign(i, at=self.theta[i])

    def _send(self, i: int, p: int, weight: int) -> None:
        moved = [self.base[i][first:end] - self.theta[i][first:end] for first, end in self.parts[p]]
        self.queued[i].append((weight, moved))

    def _check(self, server: Server) -> None:
        """Merge each round that is complete, or for which nobody is left to come."""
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
            waiting, self.waiting = self.waiting, []
            # A learner that stood in for an absent one waits twice, and gives that job back.
            idle = [] if server.outstanding else sorted({*range(server.n)} - {*waiting})
            for at, i in enumerate(waiting):
                if idle and i in waiting[:at]:
                    self._hand_back(server, i, idle.pop(0))
                else:
                    self._advance(server, i)

    def _hand_back(self, server: Server, stand_in: int, i: int) -> None:
        """Give learner ``i`` a job at its stand-in's model.

        If ``i`` is still away, the job is reassigned and moves the stand-in again. Computed at the
        syncer's model, which is ``overlap`` rounds behind, it would repeat progress and overshoot.
        """
        self.queued.pop(i, None)
        self.theta[i], self.base[i] = self.theta[stand_in], self.base[stand_in]
        self.steps[i], self.due[i] = list(self.steps[stand_in]), list(self.due[stand_in])
        server.assign(i, at=self.theta[i])


@ALGORITHMS.register("decoupled-diloco")
def decoupled_diloco(
    *,
    lr: Positive = 0.7,
    momentum: Fraction = 0.9,
    quorum: Count | None = None,
    grace_s: Annotated[float, Field(ge=0)] | None = None,
    fragments: Count = 1,
    overlap: Natural = 0,
    alpha: Fraction = 0.0,
    merge: Merge = "radial-directional",
) -> Fragments:
    """Decoupled DiLoCo: outer steps of fragments, with whoever is there once a quorum is.

    Args:
        lr, momentum: of the outer Nesterov step.
        quorum: learners that a merge takes at least; None: more than half of them.
        grace_s: seconds it waits for more; None: as long as nobody need stand still.
        fragments: P.
        overlap: jobs that a learner goes on for without the merge of what it gave.
        alpha: its own share of what it takes.
        merge: how what learners moved becomes one.
    """
    kind = MajorityFragments if quorum is None else Fragments
    return of_local_steps(kind(lr, momentum, quorum, grace_s, fragments, overlap, alpha, merge))


@ALGORITHMS.register("streaming-diloco")
def streaming_diloco(
    *,
    lr: Positive = 0.7,
    momentum: Fraction = 0.9,
    fragments: Count = 4,
    overlap: Natural = 1,
    alpha: Fraction = 0.5,
) -> Fragments:
    """Streaming DiLoCo: fragments of the model take turns, and learners work on meanwhile.

    Args:
        lr, momentum: Of the outer Nesterov step. The default rate is DiLoCo's; the paper uses 0.4.
        fragments: P.
        overlap: Jobs between sending a fragment and taking its merge; more than P count as P.
        alpha: A learner's own share of a fragment that it takes.
    """
    return of_local_steps(StreamingFragments(lr, momentum, fragments, overlap, alpha))
