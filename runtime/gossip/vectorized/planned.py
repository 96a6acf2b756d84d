"""Asynchronous gossip whose events are planned on plain numbers, and then computed in waves."""

import math
import time
from collections import deque
from heapq import heappop, heappush, heapreplace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.capabilities import find_custom_parts, get_declared
from offbeat.core.tensors import finite
from offbeat.runtime.compute.isolation import IsolatedGossip
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.asynchronous import Pairs
from offbeat.runtime.gossip.node.asynchronous import (
    ANSWER,
    ANSWERED,
    CONFIRM,
    IDLE,
    OFFER,
    OFFERED,
    SHARES,
    PairingNode,
)
from offbeat.runtime.gossip.node.method_trial import try_method
from offbeat.runtime.gossip.node.node import KEPT_VIEWS
from offbeat.runtime.gossip.node.synchronous import GOT
from offbeat.runtime.gossip.vectorized.waves import LinkEnd, ShareWaves, Waves
from offbeat.workers.tasks import LeastSquares, Quadratic
from offbeat.workers.tasks.contract import ours
from offbeat.workers.tasks.empirical import EmpiricalRisk
from offbeat.workers.work.contract import Gradient, LocalSteps

FEWEST = 8  # nodes from which on waves pay
WAVE_BYTES, SAID_BYTES = 2**14, 2**28  # of a node's channels in waves, and of what all links hold
ROWWISE = Quadratic, LeastSquares, EmpiricalRisk  # whose bits do not depend on the batch
PLAN_S = 0.1  # real seconds of what is planned at a time, about: signals wait so long


class PlannedPairs(Pairs):
    """The same run, computed in ``Waves`` where all messages take as long and none is lost.

    They then come in the order in which they were sent, and none is stale or doubled.
    """

    _waves_class = Waves

    def __init__(self, *run: Any, **around: Any) -> None:
        super().__init__(*run, **around)
        self._links = self._planned_links()
        self._waves: Waves | None = None
        # Time, order, kind, where it comes, the weight offered, its sender's round.
        self._post: deque[Any] = deque()
        # Of each node, round by round: its own weight, and those of its links.
        self._views: list[list[tuple[float, dict[LinkEnd, float]]]] = []
        self._period = self.network.topology.period or 1
        self._pace = 0.0  # gradients a real second

    def _planned_links(self) -> list[tuple[int, int]]:
        """All pairs that ever exchange; none where waves cannot be had, or do not pay."""
        method, network, period = self.method, self.network, self.network.topology.period
        if not (
            (self._steady_s is not None and not network.loss and not network.dropping)
            and (period is not None and period <= KEPT_VIEWS)
            and (ours(self.experiment.task) and not find_custom_parts(method.compressor))
            and (type(self.task) in ROWWISE and type(self.work) in (Gradient, LocalSteps))
            and not (method.pauses or self.experiment.schedules_method)
            and (method.exact or all(channel.memory for channel in method.channels.values()))
        ):
            return []
        nbytes = len(method.channels) * network.start.nbytes
        if nbytes > WAVE_BYTES or self.n < FEWEST or not self._may_stack_method():
            return []
        graphs = map(network.whole, range(period))
        pairs = np.concatenate([np.stack([graph.src, graph.dst], axis=1) for graph in graphs])
        links = sorted(set(map(tuple, np.sort(pairs).tolist())))
        return links if 4 * len(links) * nbytes <= SAID_BYTES else []

    def _may_stack_method(self) -> bool:
        """Return whether one instance of the method may compute any rows of nodes together."""
        method = self.method
        if not isinstance(method, IsolatedGossip):
            return True
        declared = get_declared(method.template)
        if declared is None or not declared.batch_invariant:
            return False
        verdict = try_method(method.template, method.shared, self.n, len(self.network.start))
        return verdict.agrees and not verdict.has_side_state

    def _hold(self) -> None:
        """Take the nodes' vectors over, and the messages out of the heap."""
        waves = self._waves = self._waves_class(self.nodes, self._links, self._oracle)
        self._views = [[] for _ in self.nodes]
        for i, node in enumerate(self.nodes):
            for view in map(node._view, range(self._period)):
                weights = view.shares if self.method.pushes else view.takes
                self._views[i].append((view.own, {waves.ends[i, j]: w for j, w in weights.items()}))
        events = sorted(self.heap)
        self.heap = [event for event in events if event[2] == "done"]
        for time_s, order, _, i, mail in (event for event in events if event[2] == "mail"):
            j, kind, _, weight, _, round_ = mail
            self._post.append((time_s, order, kind, waves.ends[i, j], weight, round_))

    def _settle(self) -> None:
        """The reverse of ``_hold``."""
        if (waves := self._waves) is None:
            return
        waves.settle()
        for node in self.nodes:
            assert node.job is not None
            self.jobs[node.i] |= {"points": node.job.points, "gradients": None, "kept": {}}
        for time_s, order, kind, end, weight, round_ in self._post:
            number = end.number if kind == GOT else end.other.number - (kind == CONFIRM)
            mail = end.j, kind, number, weight, waves.spoken(end.other.row), round_
            heappush(self.heap, (time_s, order, "mail", end.i, mail))
        self._post.clear()
        self._waves = None

    def _oracle(self, points: tuple[NDArray, ...], who: NDArray, numbers: NDArray) -> list[NDArray]:
        kept = {name: held[who] for name, held in self.kept.items()}
        gradients = self._gradients(points, who, numbers, kept)
        for name, rows in kept.items():
            self.kept[name][who] = rows
        return gradients

    def _events(self, look_s: float, most: float) -> bool:
        before, began_s = self.gradients_done, time.perf_counter()
        if self._links and self._waves is None and all(map(self._waves_class.ready, self.nodes)):
            self._hold()
        if (waves := self._waves) is None:
            return super()._events(look_s, min(most, before + self.n) if self._links else most)
        most = min(most, before + max(self.n, PLAN_S * self._pace))
        heap, post, due = self.heap, self._post, False
        while not due and (heap or post):
            if post and (not heap or post[0] < heap[0]):
                self._plan_mail(waves, look_s)
            else:
                self._plan_step(waves)
            due = self.now_s >= look_s or self.gradients_done >= most
        waves.compute()
        self.records.flush()
        self._pace = (self.gradients_done - before) / (time.perf_counter() - began_s)
        return due

    def _plan_step(self, waves: Waves) -> None:
        """The next node has its gradient, makes its offers, and begins another."""
        now_s, _, _, i, _ = self.heap[0]
        node, job, done = self.nodes[i], self.jobs[i], self.gradients_done
        number = job["number"]
        self.records.rows.append((now_s, i, number, job["read"], done, job["start_s"], now_s))
        turn = waves.turns[i] = (waves.turns[i] | 3) + 1  # the next that is a step
        steps = waves.plan[turn]
        self.now_s, node.round = now_s, node.round + 1
        self._plan_offers(waves, node, turn, len(steps) // 2)
        steps += i, number
        job["number"], node.jobs = number + 1, number + 2
        job["start_s"] = now_s
        job["read"] = self.gradients_done = done + 1
        end_s = self.timing.clock.finish(i, number + 1, now_s, self.work.steps)
        if end_s < math.inf:
            heapreplace(self.heap, (end_s, self.order, "done", i, ()))
        else:
            heappop(self.heap)
        self.order += 1

    def _plan_offers(self, waves: Waves, node: PairingNode, turn: int, place: int) -> None:
        """What ``node`` sends after its step, which has this ``place`` among those of ``turn``."""
        _, takes = self._views[node.i][node.round % self._period]
        if self.method.partners == "one" and takes:
            takes = {waves.ends[node.i, node.partner()]: 0.5}
        there_s = self.now_s + self.fleet.latency_s
        for end, weight in takes.items():
            if end.phase is IDLE:
                end.phase, end.weight, waves.spoke[end.row] = OFFERED, weight, turn
                waves.offers[turn] += place, end.row
                self._post.append((there_s, self.order, OFFER, end.other, weight, node.round))
                self.order += 1

    def _plan_mail(self, waves: Waves, look_s: float) -> None:
        """The messages that come before the next gradient, up to the first at ``look_s``."""
        post, plan, turns, spoke = self._post, waves.plan, waves.turns, waves.spoke
        first = self.heap[0] if self.heap else (math.inf,)
        now_s, latency_s = -math.inf, self.fleet.latency_s
        while post and now_s < look_s and post[0] < first:
            now_s, _, kind, end, weight, round_ = post.popleft()
            i, row = end.i, end.row
            if kind == OFFER:
                if end.phase is OFFERED and i < end.j:  # they crossed, and its own counts
                    continue
                end.phase, end.weight, reply = ANSWERED, weight, ANSWER
                turn = turns[i] = spoke[row] = (turns[i] + 2 | 3) - 2  # the next to speak in
                plan[turn].append(row)
            else:  # the next turn to move in, behind its own last and what the other said
                turn = (turns[i] if turns[i] > spoke[row ^ 2] else spoke[row ^ 2]) + 1
                turn = turns[i] = turn if turn & 2 else (turn | 3) - 1
                plan[turn] += row, end.weight
                end.phase, end.row, reply = IDLE, row ^ 1, CONFIRM
                end.number += 1
                if kind == CONFIRM:
                    continue
            self._met(i, end.j, round_)
            post.append((now_s + latency_s, self.order, reply, end.other, 0.0, self.nodes[i].round))
            self.order += 1
        self.now_s = now_s

    def models(self) -> NDArray:
        return super().models() if self._waves is None else self._waves.models()

    def _sound(self) -> bool:
        return super()._sound() if self._waves is None else finite(self.models())

    def state(self) -> dict[str, Any]:
        self._settle()
        return super().state()


class PlannedShares(PlannedPairs):
    """The same for a method that pushes."""

    _waves_class = ShareWaves

    def _plan_offers(self, waves: Waves, node: PairingNode, turn: int, place: int) -> None:
        own, shares = self._views[node.i][node.round % self._period]
        there_s, offers = self.now_s + self.fleet.latency_s, waves.offers[turn]
        for end, share in shares.items():
            if end.phase is IDLE:
                end.phase, waves.spoke[end.row] = OFFERED, turn
                offers += place, end.row, share
                self._post.append((there_s, self.order, SHARES, end.other, 0.0, node.round))
                self.order += 1
            else:
                own += share
        waves.keeps[turn].append(own)

    def _plan_mail(self, waves: Waves, look_s: float) -> None:
        post, plan, turns, spoke = self._post, waves.plan, waves.turns, waves.spoke
        first = self.heap[0] if self.heap else (math.inf,)
        now_s, latency_s = -math.inf, self.fleet.latency_s
        while post and now_s < look_s and post[0] < first:
            now_s, _, kind, end, _, round_ = post.popleft()
            i, row = end.i, end.row if kind == GOT else end.other.row
            if turns[i] < spoke[row]:
                turns[i] = spoke[row]
            if kind == GOT:
                end.phase, end.row = IDLE, row ^ 1
                end.number += 1
                continue
            turn = turns[i] + 1  # who sent it writes its rows again only when they are read
            turn = turns[i] = spoke[row] = turn if turn & 3 else turn + 1
            plan[turn].append(row)
            node = self.nodes[i]
            node.seen[end.j] = end.other.number
            self._met(i, end.j, round_, missed=True)
            post.append((now_s + latency_s, self.order, GOT, end.other, 0.0, node.round))
            self.order += 1
        self.now_s = now_s


def planned(experiment: Experiment, *run: Any, **around: Any) -> Pairs:
    """The asynchronous run of ``experiment``; see ``VirtualGossip``."""
    kind = PlannedShares if getattr(experiment.algorithm, "pushes", False) else PlannedPairs
    return kind(experiment, *run, **around)
