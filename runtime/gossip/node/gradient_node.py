"""A live node of ``async-allreduce``, which takes part in rounds while it computes a gradient.

Its host computes the jobs on another thread, and calls ``close_round`` at each deadline. That call
is a recorded input, so a replay has the same gradients in each round without a clock.
"""

import math
from collections.abc import Callable
from typing import Any, Unpack

from numpy.typing import NDArray

from offbeat.core.array_types import Array
from offbeat.core.tensors import to_numpy
from offbeat.runtime.allreduce.gradient_round import Gradient, GradientRound
from offbeat.runtime.allreduce.outer_round import Transfer
from offbeat.runtime.gossip.node.experiment_network import ExperimentNetwork
from offbeat.runtime.gossip.node.node import NodeOptions
from offbeat.runtime.gossip.node.outer import MessageTransfer
from offbeat.runtime.gossip.node.shared_model import DROPPED, SharedModel
from offbeat.runtime.gossip.node.synchronous import SynchronousNode
from offbeat.runtime.messaging.effects import Compute, Effect, RoundDone
from offbeat.workers.tasks.torch.buffers import BUFFERS


class GradientNode(SynchronousNode):
    """A node whose job may last several rounds. It takes the arguments of ``GossipNode``.

    Attributes:
        read_clock: Returns the run's time, which affects only ``deadline_s``. The host sets it.
    """

    # These attribute names are checkpoint keys.
    _STATE = (
        *SynchronousNode._STATE,
        "rounds",
        "next_start",
        "started_in",
        "job_version",
        "job_buffers",
        "mean_buffers",
    )

    network: ExperimentNetwork

    def __init__(self, network: ExperimentNetwork, i: int, **options: Unpack[NodeOptions]) -> None:
        super().__init__(network, i, **options)
        self.read_clock: Callable[[], float] = lambda: 0.0
        assert self._all_reduce is not None
        self._messages = MessageTransfer(self, self._all_reduce)
        self._transfer = self._choose_transfer()
        self.rounds = GradientRound(self.method, self.n, [i], self._transfer)
        self.next_start = 0  # the round from which it may start a job
        self.started_in = self.job_version = 0  # of the current job
        # A running job reads ``worker_state``, so the averaged buffers wait here for the next.
        self.mean_buffers = self._pack_buffers()
        self.job_buffers: list[NDArray] = []  # to be sent with its gradient
        self._max_gradients = math.inf
        self._is_warm = False  # whether this process has finished a job; the first may compile
        self._round_began_s = self._job_began_s = self._step_s = 0.0
        self._sent_s = math.inf

    def _choose_transfer(self) -> Transfer:
        return self._messages

    def _create_node(self, x: Array, *, common: bool) -> None:
        super()._create_node(x, common=common)
        self._model = SharedModel(self.network, self.node)

    @property
    def buffers(self) -> NDArray | None:
        row = super().buffers
        if row is not None and self.mean_buffers:
            row[: self.network.mixed_buffers] = self.mean_buffers[0]
        return row

    # -- Jobs ------------------------------------------------------------------------------------

    def set_job_seconds(self, seconds: float) -> list[Effect]:
        """Record the current job's duration, before its result. Traces call this by name."""
        self._step_s = seconds
        return []

    @property
    def job_round(self) -> int:
        return self.started_in

    @property
    def job_delay(self) -> int:
        return int(self.rounds.is_sending)

    def _start_job(self) -> Compute:
        if self.mean_buffers:
            self.worker_state[BUFFERS][0] = self.buffers
        self.started_in = self.round
        self.job_version = self.rounds.version
        self._job_began_s = self.read_clock()
        return self._request_job(self._model.find_point())

    def accept(self, gradients: tuple[Array, ...]) -> list[Effect]:
        values: Any = self._load_gradient(self._close_job(gradients))
        gradient = Gradient(values, self.job_version, self._step_s)
        self.next_start = self.rounds.add_gradient(self.i, gradient, self.rounds.is_sending)
        self.job_buffers = self._pack_buffers()
        self._is_warm = True
        return self._advance()

    # -- Rounds ----------------------------------------------------------------------------------

    @property
    def deadline_s(self) -> float:
        """When the host has to call ``close_round``; inf if the node waits for something else."""
        if self.current is None or self.rounds.is_sending or not self._is_warm:
            return math.inf
        began_s = self._round_began_s
        return began_s + self.rounds.find_deadline_s(self.i, self._job_began_s - began_s)

    def close_round(self) -> list[Effect]:
        """Send zeros, since this node's deadline has passed. Traces call this by name."""
        self._send()
        return self._advance()

    def limit_gradients(self, gradients: float) -> list[Effect]:
        """Stop once all nodes together have sent ``gradients``. Traces call this by name."""
        self._max_gradients = gradients
        return []

    @property
    def _may_begin_round(self) -> bool:
        return self.round < self.limit and self.rounds.finished < self._max_gradients

    @property
    def is_paused(self) -> bool:
        is_idle = self.is_initialized and self.current is None and self.job is None
        return is_idle and not self._may_begin_round

    def _advance(self) -> list[Effect]:
        effects: list[Effect] = []
        while self.is_initialized and (self.current is not None or self._may_begin_round):
            if self.current is None:
                self.current = self.view(self.round)
                self._round_began_s = self.read_clock()
            if not self.rounds.is_sending and self.rounds.contributors[self.i].unsent:
                self._send()
            if self.job is None and self.round >= self.next_start:
                effects.append(self._start_job())
            effects += self._messages.advance()
            if not (self.rounds.is_sending and self._transfer.is_done(self.i)):
                break
            effects.append(self._apply_result())
        return effects

    def _send(self) -> None:
        self._sent_s = self.read_clock()
        buffers = self.job_buffers or self.mean_buffers
        self.job_buffers = []
        self.rounds.send([self.rounds.take_gradients(self.i)], self.node.x, buffers)

    def _apply_result(self) -> RoundDone:
        return self._step_on_result(None)

    def _step_on_result(self, members: list[int] | None) -> RoundDone:
        dropped = self.rounds.dropped[self.i]  # perhaps by an earlier process
        mean, buffers = self.rounds.receive([max(self.read_clock() - self._sent_s, 0.0)], members)
        self.mean_buffers = [to_numpy(buffer).copy() for buffer in buffers]
        if mean is not None:
            total = None if self.followed is None else self.followed[1].total
            self._model.step(mean, self.rounds.finished, total)
        self.counts[DROPPED] += self.rounds.dropped[self.i] - dropped
        return self._finish_round()
