"""Gossip between machines that come and go.

When the members change, the machines that stay average their models, and the method begins again
from that mean on a graph of the live members. So its trackers and public copies are consistent by
construction. The optimiser keeps its state, and so does a momentum that replaces the optimiser's.
"""

import logging
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from copy import copy
from dataclasses import replace
from statistics import fmean
from typing import Any

import numpy as np
from torch import Tensor
from torch.optim import Optimizer

from offbeat.algorithms.base import get_method_name
from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError, make_divergence_error
from offbeat.core.tensors import is_finite, to_numpy
from offbeat.runtime.distributed.comm.connection import GroupConnection
from offbeat.runtime.distributed.comm.overlapping_node import OverlappingNode, can_overlap
from offbeat.runtime.distributed.model.optimizer_set import OptimizerSet
from offbeat.runtime.distributed.model.parameters import LoopModel
from offbeat.runtime.distributed.peers.graph_calls import GraphCalls, GraphOutdated
from offbeat.runtime.distributed.peers.graph_transport import GraphTransport
from offbeat.runtime.distributed.peers.rounds import MAX_BAD_UPDATES, PeerRounds
from offbeat.runtime.distributed.rounds.contract import RoundMethod
from offbeat.runtime.distributed.rounds.graph_updates import CallKind, CallResult
from offbeat.runtime.distributed.settings import Options, Setup, make_network_settings
from offbeat.runtime.distributed.state.run_position import RunPosition
from offbeat.runtime.distributed.state.state_dicts import (
    Entry,
    convert_to_arrays,
    convert_to_tensors,
)
from offbeat.runtime.distributed.steppers.balancing import MicroBatchDivider
from offbeat.runtime.distributed.steppers.base import Closure, evaluate_closure
from offbeat.runtime.distributed.steppers.gossip import (
    CARRIED,
    OTHER_LAUNCHER,
    GossipStepper,
    GradientGossipStepper,
    LocalStepGossipStepper,
)
from offbeat.runtime.gossip.node.items import load_vector
from offbeat.runtime.gossip.node.network import Network
from offbeat.topologies.healing import heal_topology, join_rounds

log = logging.getLogger("offbeat")


def check_smaller_graphs(setup: Setup, min_replicas: int) -> None:
    """Raise ConfigError if the method could not go on after the loss of some machines."""
    topology, options = setup.network_settings.topology, Options(setup.local_steps, setup.seed)
    sizes = range(min_replicas, topology.n)
    for size in sorted({*sizes[:2], *sizes[-2:]}, reverse=True):  # both ends, odd and even
        healed, model = heal_topology(topology, range(size)), LoopModel(setup.parameters, size)
        try:
            Network(make_network_settings(copy(setup.method), healed, model, options))
        except ConfigError as error:
            raise ConfigError(
                f"algorithm: {get_method_name(setup.method)} could not go on with {size} of the "
                f"{topology.n} machines ({error}). To wait for lost machines instead, pass "
                f"--min-replicas {size + 1}; or use motef-auto."
            ) from None


class PeerGossipStepper(GossipStepper, RoundMethod[CallResult]):
    """Base class of the gossip steppers under ``offbeat launch``, where the graph may change."""

    def __init__(
        self,
        setup: Setup,
        connection: GroupConnection,
        optimizers: OptimizerSet,
        optimizer: Optimizer | None,
        divider: MicroBatchDivider | None,
        position: RunPosition,
        open_rounds: Callable[[RoundMethod], PeerRounds],
    ) -> None:
        super().__init__(setup, connection, optimizers, optimizer, divider)
        self.rounds = open_rounds(self)
        self._calls = GraphCalls(self.rounds, position, divider)
        self._transport: GraphTransport | None = None  # None until it has joined the next graph
        self._carried: dict[str, Array] = {}  # of the last node, while there is none
        self._has_stepped = False  # in the current batch
        self._has_started = True  # each graph starts from the parameters
        self._bad_updates = 0  # in a row

    # -- Graphs ----------------------------------------------------------------------------------

    def _open_node(self) -> None:
        """Leave that to the first step, in which the members are known."""

    def _join_graph(self) -> None:
        parameters, calls = self._parameters, self._calls
        parameters.reshard()
        parameters.write(calls.join(parameters.read_parameters()))
        topology = heal_topology(self._setup.network_settings.topology, calls.members)
        model = LoopModel(parameters, topology.n)
        network = Network(replace(self._copy_settings(), topology=topology, model=model))
        self._transport = GraphTransport(calls, calls.members)
        has_thread = self.rounds.processes.size == 1  # only a machine's first process has one
        postpones = has_thread and self._setup.takes_gradients and can_overlap(network)
        self.node = OverlappingNode(network, self._transport, postpones)
        pairs = np.array(calls.members)[np.argwhere(join_rounds(network.topology).T)]
        self.rounds.report_graph(calls.members, pairs.tolist())
        self.start()
        while self._carried:
            name, vector = self._carried.popitem()
            setattr(self.node.node, name, load_vector(vector, self.node.device))

    def _read_carried(self) -> dict[str, Array]:
        if self._transport is None or self._carried:
            return self._carried
        fields = self.node.node.fields()
        return {name: fields[name] for name in self._method._carried_fields if name in fields}

    @contextmanager
    def _leaving_outdated_graph(self) -> Iterator[None]:
        """End the block if the graph is outdated. The parameters are then this machine's model."""
        try:
            yield
        except GraphOutdated:
            self._carried, self._transport = self._read_carried(), None
            vars(self).pop("node", None)

    # -- Steps -----------------------------------------------------------------------------------

    def expect_step(self, has_batch: bool) -> None:
        self._has_stepped = False
        self.rounds.expect_batch(has_batch)

    def begin_step(self) -> None:
        with nullcontext() if self.divider is None else self.divider.excluding():
            self._update_graph()
        self._has_stepped = True
        if self._transport is not None:
            super().begin_step()

    def _update_graph(self) -> None:
        ends_round = self._count_round_steps() + 1 == self._setup.round_steps
        if self._transport is not None and ends_round:
            with self._leaving_outdated_graph():
                self._transport.wait_for_posts()
        if self._transport is None:
            with self._leaving_outdated_graph():
                self._join_graph()

    def step(self, wrapper: Optimizer, number: int, closure: Closure | None) -> Any:
        if self._transport is None:
            return evaluate_closure(closure)
        losses = []

        def compute_loss() -> Any:
            losses.append(evaluate_closure(closure))
            return losses[-1]

        with self._leaving_outdated_graph():
            return super().step(wrapper, number, closure and compute_loss)
        return losses[-1] if losses else None

    def end_step(self) -> None:
        if (transport := self._transport) is not None:
            with self._leaving_outdated_graph():
                super().end_step()
                if self.node.postpones:
                    transport.exchange_on_thread(self.node)
                elif transport.has_posts:
                    transport.send_posts()

    def _run_round(self, gradients: Sequence[Tensor] | None, weight: float | None = None) -> None:
        is_bad = self.rounds.processes.find_maxima(not all(map(is_finite, gradients or ())))[0]
        self._bad_updates = self._bad_updates + 1 if is_bad else 0
        if self._bad_updates >= MAX_BAD_UPDATES:
            raise make_divergence_error("this machine's update", f"in {MAX_BAD_UPDATES} steps")
        if is_bad:  # it would reach every node
            self.rounds.leave_out_update()
            self._load_point()
        super()._run_round(None if is_bad else gradients, weight)

    def _share_speeds(self) -> None:
        """Leave that to the notes of the calls."""

    def _start_exchange(self) -> None:
        """Leave that to ``end_step``, so that one call has all posts of the step."""

    def _restart_or_refuse(self) -> None:
        self._refuse_edit()

    def apply_mean(self, mean: Tensor | None, detail: CallResult) -> None:
        self._calls.take_result(mean, detail)

    def estimate_pace(self) -> tuple[int, float | None]:
        return self._setup.round_steps, None

    # -- Meetings --------------------------------------------------------------------------------

    def finish_meeting(self) -> None:
        self.rounds.meetings.reach_common_round()

    def convert_to_model(self, point: Tensor) -> Tensor:
        return point if self._transport is None else super().convert_to_model(point)

    def average_vector(self, vector: Tensor) -> Tensor:
        with suppress(GraphOutdated):  # a machine that is in no graph has a peer's model
            return self._calls.average(vector)
        return vector

    def average_number(self, number: Tensor) -> float:
        processes = self.rounds.processes
        own = sum(processes.gather(float(number))) if processes.is_sharded else float(number)
        with suppress(GraphOutdated):
            result, _ = self._calls.start(CallKind.GATHER, own if own >= 0 else math.inf)()
            return fmean(call.number for call in result.calls.values())
        return own

    def discard_messages(self) -> None:
        """Load the mean before the end, so that the saved state and a late machine get it too."""
        parameters = self._parameters
        parameters.reshard()
        if self._calls.members and parameters.have_their_shapes():
            with suppress(GraphOutdated):
                own = self.convert_to_model(parameters.copy_parameters())
                parameters.write(self._calls.average(own))
        self._carried, self._transport = self._read_carried(), None
        self._calls.members = []
        self.rounds.meetings.wait_for_end()

    def close(self) -> None:
        self.rounds.close()
        self._carried, self._transport = {}, None
        super().close()

    # -- States ----------------------------------------------------------------------------------

    @property
    def can_be_copied(self) -> bool:
        return not self._has_stepped

    @property
    def can_admit_peer(self) -> bool:
        """Whether a peer with a copy would reach the same JOIN, or the end of the run."""
        return not self._calls.members

    @property
    def applies_means_later(self) -> bool:
        return False

    def read_shared(self) -> dict[str, Any]:
        collect = self.rounds.processes.collect
        carried = {name: collect(to_numpy(one)) for name, one in self._read_carried().items()}
        return {CARRIED: carried, "steps": self._optimizers.steps} | self._read_meters()

    def load_shared(self, state: dict[str, Any] | None) -> None:
        if state is not None:
            self._calls.reset()
            self._load_meters(state)
            distribute = self.rounds.processes.distribute
            self._carried = {name: distribute(one).numpy() for name, one in state[CARRIED].items()}
            self._transport, self._optimizers.steps = None, state["steps"]

    def state(self) -> Entry:
        carried = {name: to_numpy(one).copy() for name, one in self._read_carried().items()}
        return {"node": convert_to_tensors({CARRIED: carried}), **self._read_meters()}

    def restore(self, state: Entry) -> None:
        if CARRIED not in (tree := convert_to_arrays(state["node"])):
            raise ConfigError(OTHER_LAUNCHER)
        self._carried = {name: one.copy() for name, one in tree[CARRIED].items()}
        self._load_meters(state)


class PeerGradientGossipStepper(PeerGossipStepper, GradientGossipStepper):
    """Gossip under ``offbeat launch``, for a method that gets each gradient."""


class PeerLocalStepGossipStepper(PeerGossipStepper, LocalStepGossipStepper):
    """Gossip under ``offbeat launch``, for a method that gets the sum of the local steps."""
