"""Vectorised exchanges: a fast path for asynchronous gossip under the virtual clock.

If all messages take the same time and none is lost, they arrive in the order in which they were
sent, and the sequence of events does not depend on the models. This loop simulates the exchange
of many nodes at once. The results are bitwise identical to those of the reference loop, so a change
of the exchange protocol must be made both here and in ``node/asynchronous.py``.
"""

import math
import time
from collections import deque
from functools import cached_property
from heapq import heappop, heappush, heapreplace
from typing import Any, Unpack

import numpy as np
from numpy.typing import NDArray

from offbeat.core.capabilities import find_custom_parts, get_declared
from offbeat.core.fast_paths import use_fast_path
from offbeat.core.tensors import is_finite
from offbeat.runtime.compute.backend import ComputeBackend
from offbeat.runtime.compute.isolation import IsolatedGossip
from offbeat.runtime.experiment.engines import LoopHooks
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.node.asynchronous import (
    ANSWER,
    ANSWERED,
    CONFIRM,
    IDLE,
    OFFER,
    OFFERED,
    SHARES,
    AsynchronousNode,
)
from offbeat.runtime.gossip.node.method_trial import try_method
from offbeat.runtime.gossip.node.node import CACHED_VIEWS
from offbeat.runtime.gossip.node.synchronous import GOT
from offbeat.runtime.gossip.simulated.asynchronous import AsynchronousLoop
from offbeat.runtime.gossip.simulated.vectorized.turns import (
    OTHER_END,
    PREVIOUS,
    LinkEnd,
    Steps,
    first_answer_turn,
    next_move_turn,
    next_receive_turn,
    next_step_turn,
)
from offbeat.runtime.gossip.simulated.vectorized.waves import ExchangeWaves, PushWaves
from offbeat.runtime.run.records import Records
from offbeat.workers.tasks import LeastSquares, Quadratic
from offbeat.workers.tasks.empirical import EmpiricalRisk
from offbeat.workers.tasks.isolation import is_builtin
from offbeat.workers.work.contract import Gradient
from offbeat.workers.work.steps import LocalSteps

MIN_NODES = 8  # fewer are faster in the reference loop
MAX_NODE_BYTES = 2**14  # of one node's channels
MAX_LINK_BYTES = 2**28  # of the values held for all links
BATCH_INVARIANT_TASKS = (Quadratic, LeastSquares, EmpiricalRisk)
PLAN_S = 0.1  # target wall time of one plan; signals wait this long

# Arrival time, order, kind, receiving ``LinkEnd``, offered weight, the sender's round. It is
# compared with the events in the heap, which the first two fields always decide.
PlannedMessage = tuple[Any, ...]


class VectorizedPairLoop(AsynchronousLoop):
    """An asynchronous run that vectorises pairwise exchanges where it can.

    It takes the arguments of ``VirtualGossipLoop``.
    """

    _waves_class = ExchangeWaves

    def _set_up(self) -> None:
        super()._set_up()
        self._enabled = use_fast_path("vectorised exchanges", self.find_obstacle())
        self._waves: ExchangeWaves | None = None  # set while the fast path holds the nodes' vectors
        self._in_transit: deque[PlannedMessage] = deque()
        # By node and round of the period: its own weight, and the weights of its links.
        self._weights: list[list[tuple[float, dict[LinkEnd, float]]]] = []
        self._period = self.network.topology.period or 1
        self._jobs_per_s = 0.0  # of wall time, in the last plan

    def find_obstacle(self) -> str | None:
        """Return why this run's exchanges cannot or should not be vectorised, or None."""
        method = self.method
        network = self.network
        period = network.topology.period
        if self._fixed_delay_s is None:
            return "message delays vary"
        if self.lifecycle.costs is not None:
            return "the fleet has costs"
        if network.loss:
            return "message loss is enabled"
        if network.dropping:
            return "nodes have outages"
        if period is None or period > CACHED_VIEWS:
            return "the graph does not repeat within a short period"
        if not is_builtin(self.experiment.task) or type(self.task) not in BATCH_INVARIANT_TASKS:
            return "the task's results may depend on the batch size"
        if find_custom_parts(method.compressor):
            return "the compressor is custom"
        if type(self.work) not in (Gradient, LocalSteps):
            return "jobs are not gradients or local steps in this process"
        if method.pauses:
            return "the method skips communication in some rounds"
        if self.experiment.schedules_method or self.experiment.schedule_follows_run:
            return "the method follows a learning-rate schedule"
        if not (method.exact or all(channel.memory for channel in method.channels.values())):
            return "a channel is compressed without memory"
        node_bytes = len(method.channels) * network.start.nbytes
        if node_bytes > MAX_NODE_BYTES:
            return "the model is too large"
        if self.n < MIN_NODES:
            return f"there are fewer than {MIN_NODES} nodes"
        if not self._may_stack_method():
            return "the method does not declare that it is batch invariant, or has side state"
        if not self._links:
            return "the graph has no links"
        if 4 * len(self._links) * node_bytes > MAX_LINK_BYTES:
            return "the graph has too many links"
        return None

    @cached_property
    def _links(self) -> list[tuple[int, int]]:
        """All pairs i < j that are neighbours in some round."""
        graphs = map(self.network.whole, range(self.network.topology.period or 1))
        pairs = np.concatenate([np.stack([graph.src, graph.dst], axis=1) for graph in graphs])
        return sorted(set(map(tuple, np.sort(pairs).tolist())))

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

    # -- Entering and leaving the fast path ------------------------------------------------------

    def _enter(self) -> None:
        """Take over the nodes' vectors, and move the messages out of the event heap."""
        waves = self._waves = self._waves_class(self.nodes, self._links, self._compute_wave)
        self._weights = [[] for _ in self.nodes]
        for i, node in enumerate(self.nodes):
            for view in map(node.view, range(self._period)):
                weights = view.shares if self.method.pushes else view.takes
                by_end = {waves.ends[i, j]: weight for j, weight in weights.items()}
                self._weights[i].append((view.own, by_end))
        events = sorted(self.heap)
        self.heap = [event for event in events if event[2] == "done"]
        for time_s, order, event_kind, i, message in events:
            if event_kind == "mail":
                j, kind, _, weight, _, round_ = message
                self._in_transit.append((time_s, order, kind, waves.ends[i, j], weight, round_))

    def _leave(self) -> None:
        """Return the vectors to the nodes, and the messages to the event heap."""
        waves = self._waves
        if waves is None:
            return
        waves.write_back()
        for node in self.nodes:
            assert node.job is not None
            self.jobs[node.i] |= {"points": node.job.points, "gradients": None, "kept": {}}
        for time_s, order, kind, end, weight, round_ in self._in_transit:
            if kind == GOT:
                number = end.number
            elif kind == CONFIRM:  # its sender has already moved on to the next exchange
                number = end.other.number - 1
            else:
                number = end.other.number
            message = (end.j, kind, number, weight, waves.read_row(end.other.row), round_)
            heappush(self.heap, (time_s, order, "mail", end.i, message))
        self._in_transit.clear()
        self._waves = None

    def models(self) -> NDArray:
        return super().models() if self._waves is None else self._waves.models()

    def _is_finite(self) -> bool:
        return super()._is_finite() if self._waves is None else is_finite(self.models())

    def state(self) -> dict[str, Any]:
        self._leave()
        return super().state()

    # -- Planning --------------------------------------------------------------------------------

    def _compute_wave(
        self, points: tuple[NDArray, ...], nodes: NDArray, numbers: NDArray
    ) -> list[NDArray]:
        state = {name: rows[nodes] for name, rows in self.worker_state.items()}
        gradients = self._compute_gradients(points, nodes, numbers, state)
        for name, rows in state.items():
            self.worker_state[name][nodes] = rows
        return gradients

    def _process_events(self, until_s: float, until_jobs: float) -> bool:
        if not self._enabled:
            return super()._process_events(until_s, until_jobs)
        done_before = self.gradients_done
        began_s = time.perf_counter()
        if self._waves is None and all(map(self._waves_class.is_ready, self.nodes)):
            self._enter()
        waves = self._waves
        if waves is None:  # check again after about one job per node
            return super()._process_events(until_s, min(until_jobs, done_before + self.n))

        until_jobs = min(until_jobs, done_before + max(self.n, PLAN_S * self._jobs_per_s))
        heap = self.heap
        in_transit = self._in_transit
        reached_mark = False
        while not reached_mark and (heap or in_transit):
            if in_transit and (not heap or in_transit[0] < heap[0]):
                self._plan_messages(waves, until_s)
            else:
                self._plan_step(waves)
            reached_mark = self.now_s >= until_s or self.gradients_done >= until_jobs
        waves.compute()
        self.records.flush()
        self._jobs_per_s = (self.gradients_done - done_before) / (time.perf_counter() - began_s)
        return reached_mark

    def _plan_step(self, waves: ExchangeWaves) -> None:
        """Plan the end of the next job: its node steps, makes offers and starts another job."""
        now_s, _, _, i, _ = self.heap[0]
        node = self.nodes[i]
        job = self.jobs[i]
        done = self.gradients_done
        number = job["number"]
        self.records.rows.append((now_s, i, number, job["read"], done, job["start_s"], now_s))
        node_turns = waves.plan.node_turns
        turn = node_turns[i] = next_step_turn(node_turns[i])
        steps = waves.plan.steps[turn]
        self.now_s = now_s
        node.round += 1
        self._plan_offers(waves, node, turn, steps)
        steps.nodes.append(i)
        steps.job_numbers.append(number)

        node.jobs = number + 2
        job["number"] = number + 1
        job["start_s"] = now_s
        job["read"] = self.gradients_done = done + 1
        end_s = self.timing.clock.finish(i, number + 1, now_s, self.work.steps)
        if end_s < math.inf:
            heapreplace(self.heap, (end_s, self.order, "done", i, ()))
        else:
            heappop(self.heap)
        self.order += 1

    def _plan_offers(
        self, waves: ExchangeWaves, node: AsynchronousNode, turn: int, steps: Steps
    ) -> None:
        """Plan what ``node`` sends after its step, before it is added to ``steps``."""
        _, weights = self._weights[node.i][node.round % self._period]
        if self.method.partners == "one" and weights:
            weights = {waves.ends[node.i, node.partner()]: 0.5}
        arrival_s = self.now_s + self.fleet.latency_s
        position = len(steps.nodes)
        row_turns = waves.plan.row_turns
        for end, weight in weights.items():
            if end.phase is IDLE:
                end.phase = OFFERED
                end.weight = weight
                row_turns[end.row] = turn
                steps.senders.append(position)
                steps.rows.append(end.row)
                self._in_transit.append(
                    (arrival_s, self.order, OFFER, end.other, weight, node.round)
                )
                self.order += 1

    def _plan_messages(self, waves: ExchangeWaves, until_s: float) -> None:
        """Plan the messages that arrive before the next job ends, stopping at ``until_s``."""
        in_transit = self._in_transit
        plan = waves.plan
        node_turns = plan.node_turns
        row_turns = plan.row_turns
        next_job = self.heap[0] if self.heap else (math.inf,)
        latency_s = self.fleet.latency_s
        now_s = -math.inf
        while in_transit and now_s < until_s and in_transit[0] < next_job:
            now_s, _, kind, end, weight, round_ = in_transit.popleft()
            i = end.i
            row = end.row
            if kind == OFFER:
                if end.phase is OFFERED and i < end.j:  # crossed offers: the lower node's counts
                    continue
                end.phase = ANSWERED
                end.weight = weight
                turn = node_turns[i] = row_turns[row] = first_answer_turn(node_turns[i])
                plan.answers[turn].append(row)
                reply = ANSWER
            else:  # the node moves after its own last operation and after the other end has sent
                turn = node_turns[i] = next_move_turn(node_turns[i], row_turns[row ^ OTHER_END])
                plan.moves[turn].append(row)
                plan.move_weights[turn].append(end.weight)
                end.phase = IDLE
                end.row = row ^ PREVIOUS
                end.number += 1
                if kind == CONFIRM:
                    continue
                reply = CONFIRM
            self._record_age(i, end.j, round_)
            in_transit.append(
                (now_s + latency_s, self.order, reply, end.other, 0.0, self.nodes[i].round)
            )
            self.order += 1
        self.now_s = now_s


class VectorizedPushLoop(VectorizedPairLoop):
    """An asynchronous run of a push-sum method, vectorised where possible."""

    _waves_class = PushWaves

    def _plan_offers(
        self, waves: ExchangeWaves, node: AsynchronousNode, turn: int, steps: Steps
    ) -> None:
        own_share, shares = self._weights[node.i][node.round % self._period]
        arrival_s = self.now_s + self.fleet.latency_s
        position = len(steps.nodes)
        row_turns = waves.plan.row_turns
        for end, share in shares.items():
            if end.phase is IDLE:
                end.phase = OFFERED
                row_turns[end.row] = turn
                steps.senders.append(position)
                steps.rows.append(end.row)
                steps.shares.append(share)
                self._in_transit.append((arrival_s, self.order, SHARES, end.other, 0.0, node.round))
                self.order += 1
            else:
                own_share += share
        steps.own_shares.append(own_share)

    def _plan_messages(self, waves: ExchangeWaves, until_s: float) -> None:
        in_transit = self._in_transit
        plan = waves.plan
        node_turns = plan.node_turns
        row_turns = plan.row_turns
        next_job = self.heap[0] if self.heap else (math.inf,)
        latency_s = self.fleet.latency_s
        now_s = -math.inf
        while in_transit and now_s < until_s and in_transit[0] < next_job:
            now_s, _, kind, end, _, round_ = in_transit.popleft()
            i = end.i
            row = end.row if kind == GOT else end.other.row
            if node_turns[i] < row_turns[row]:
                node_turns[i] = row_turns[row]
            if kind == GOT:
                end.phase = IDLE
                end.row = row ^ PREVIOUS
                end.number += 1
                continue
            # Updating the row's turn keeps its sender from overwriting it before it is read.
            turn = node_turns[i] = row_turns[row] = next_receive_turn(node_turns[i])
            plan.receipts[turn].append(row)
            node = self.nodes[i]
            node.seen[end.j] = end.other.number
            self._record_age(i, end.j, round_, missed=True)
            in_transit.append((now_s + latency_s, self.order, GOT, end.other, 0.0, node.round))
            self.order += 1
        self.now_s = now_s


def build_asynchronous_loop(
    experiment: Experiment,
    records: Records,
    backend: ComputeBackend | None = None,
    initial: NDArray | None = None,
    **hooks: Unpack[LoopHooks],
) -> AsynchronousLoop:
    """Return the loop of an asynchronous run; it uses the fast path where that applies."""
    pushes = getattr(experiment.algorithm, "pushes", False)
    loop_class = VectorizedPushLoop if pushes else VectorizedPairLoop
    return loop_class(experiment, records, backend, initial, **hooks)
