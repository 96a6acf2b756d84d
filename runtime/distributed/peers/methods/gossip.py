"""Runs a gossip method under ``offbeat launch``, where machines may fail and rejoin.

When the members change, the machines that stay average their models, and the method begins again
from that mean on a graph of the live members. So its trackers and public copies are consistent by
construction. The optimiser keeps its state, and so does a momentum that replaces the optimiser's.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import replace
from statistics import fmean
from typing import Any

import numpy as np
import torch
from torch import Tensor

from offbeat.algorithms.base import get_method_name
from offbeat.core.errors import ConfigError, make_divergence_error
from offbeat.core.tensors import is_finite, is_tensor, to_numpy
from offbeat.runtime.allreduce.buckets import Layout
from offbeat.runtime.distributed.comm.device_node import make_script_node
from offbeat.runtime.distributed.comm.overlapping_node import OverlappingNode, can_overlap
from offbeat.runtime.distributed.model.parameters import LoopModel
from offbeat.runtime.distributed.peers.methods.graph_calls import GraphCalls
from offbeat.runtime.distributed.peers.methods.graph_transport import GraphTransport
from offbeat.runtime.distributed.peers.script.rounds import MAX_BAD_UPDATES, PeerRounds
from offbeat.runtime.distributed.rounds.contract import RoundMethod
from offbeat.runtime.distributed.rounds.graph_messages import NeighbourMessages
from offbeat.runtime.distributed.rounds.graph_updates import CallKind, CallResult, GraphUpdates
from offbeat.runtime.distributed.rounds.notes import UNKNOWN_SPEED, Speed
from offbeat.runtime.distributed.settings import Options, Setup, make_network_settings
from offbeat.runtime.distributed.state.run_position import RunPosition
from offbeat.runtime.distributed.steppers.balancing import MicroBatchDivider
from offbeat.runtime.distributed.steppers.gossip import CARRIED
from offbeat.runtime.distributed.steppers.gossip_transport import (
    GossipTransport,
    GraphOutdated,
    NodeOwner,
    PendingSpeeds,
    estimate_largest_lead,
)
from offbeat.runtime.gossip.node.formulas import load_program_loop
from offbeat.runtime.gossip.node.network import Network
from offbeat.runtime.gossip.node.settings import NetworkSettings
from offbeat.topologies.healing import heal_topology, join_rounds

MIN_SYNC_STEPS = 8
MAX_POSTS = 3  # of one round: its early, its regular and its late part


def check_smaller_graphs(setup: Setup, min_replicas: int) -> None:
    """Raise ConfigError if the method could not continue after the loss of some machines."""
    topology, options = setup.network_settings.topology, Options(setup.local_steps, setup.seed)
    sizes = range(min_replicas, topology.n)
    for size in sorted({*sizes[:2], *sizes[-2:]}, reverse=True):  # both ends, odd and even
        healed = heal_topology(topology, range(size), setup.method._exchanges_in_pairs)
        model = LoopModel(setup.parameters, size)
        try:
            Network(make_network_settings(copy(setup.method), healed, model, options))
        except ConfigError as error:
            raise ConfigError(
                f"algorithm: {get_method_name(setup.method)} could not go on with {size} of the "
                f"{topology.n} machines ({error}). To wait for lost machines instead, pass "
                f"--min-replicas {size + 1}; or use motef-auto."
            ) from None


def choose_sync_rounds(setup: Setup) -> int:
    """Return the number of gossip rounds between two rounds of all machines.

    Such a round costs each of n machines n - 1 messages. With one in every n steps, a machine's
    messages per step do not grow with n. But ``balance`` needs the speeds as early as possible.
    """
    topology = setup.network_settings.topology
    without_waits = estimate_largest_lead(topology) + 1
    if setup.is_balanced:
        return without_waits
    return max(without_waits, math.ceil(max(MIN_SYNC_STEPS, topology.n) / setup.round_steps))


def _load_compiled_loops(setup: Setup) -> None:
    """Load the loops of a node now, since it is made in the first step, whose time counts."""
    parameters = setup.parameters
    if parameters.device.type != "cpu":
        return
    dtype = to_numpy(torch.empty(0, dtype=parameters.dtype, device="cpu")).dtype
    network = Network(replace(setup.network_settings, method=copy(setup.method)))
    network.method.compressor._prepare(parameters.dim, dtype)
    if network.is_elementwise:
        load_program_loop(parameters.dim, dtype)


def _are_finite(vectors: Sequence[Tensor]) -> bool:
    """Return whether all entries are finite. The host waits for a GPU once, if they are."""
    are_tensors = len(vectors) > 1 and all(map(is_tensor, vectors))
    if are_tensors and torch.stack([vector.sum() for vector in vectors]).isfinite().all():
        return True
    return all(map(is_finite, vectors))  # a sum may have overflowed


class MachineGossip(GossipTransport, RoundMethod[CallResult]):
    """The ``GossipTransport`` under ``offbeat launch``, where the graph may change."""

    can_change = True
    _owner: NodeOwner
    _transport: GraphTransport  # of the latest graph

    def __init__(
        self,
        setup: Setup,
        position: RunPosition,
        divider: MicroBatchDivider | None,
        open_rounds: Callable[[RoundMethod], PeerRounds],
    ) -> None:
        _load_compiled_loops(setup)
        self._setup = setup
        self._divider = divider
        self.sync_rounds = choose_sync_rounds(setup)
        self._rounds = rounds = open_rounds(self)
        self.index = rounds.index
        # A node waits for each SYNC before it starts the next, which bounds its lead.
        messages = NeighbourMessages(max_unread=MAX_POSTS * (2 * self.sync_rounds + 2))
        updates = GraphUpdates(Layout(None, rounds.processes.sizes), rounds.index, messages)
        rounds.use_updates(updates)
        self._calls = GraphCalls(rounds, updates, position)
        self._has_stepped = False  # in the current batch
        self._bad_updates = 0  # in a row

    def attach(self, owner: NodeOwner) -> None:
        self._owner = owner

    # -- Graphs ----------------------------------------------------------------------------------

    def join_graph(self, model: Tensor) -> Tensor:
        is_sound = not self.rejects_update([model])  # steps without a graph had no check
        speed = UNKNOWN_SPEED if self._divider is None else self._divider.own_speed
        try:
            mean, result = self._calls.join(model, is_sound, speed)
        finally:
            self._has_stepped = True
        if result.is_outdated:
            raise GraphOutdated
        if self._divider is not None:
            self._divider.set_speeds(_read_speeds(result))
        return mean

    def make_node(self, settings: NetworkSettings, may_overlap: bool) -> OverlappingNode:
        members = self._calls.members
        topology = heal_topology(settings.topology, members, settings.method._exchanges_in_pairs)
        model = LoopModel(self._setup.parameters, topology.n)
        network = Network(replace(settings, topology=topology, model=model))
        pairs = np.array(members)[np.argwhere(join_rounds(topology).T)]
        self._rounds.report_graph(members, pairs.tolist())
        self._transport = GraphTransport(self._calls)
        has_thread = self._rounds.processes.size == 1  # only a machine's first process has one
        postpones = may_overlap and has_thread and can_overlap(network)
        return make_script_node(network, self._transport, postpones)

    # -- Steps -----------------------------------------------------------------------------------

    def expect_step(self, has_batch: bool) -> None:
        self._has_stepped = False
        self._rounds.expect_batch(has_batch)

    def begin_step(self, has_node: bool) -> bool:
        join_step = self._calls.begin_step(has_node)
        # A new machine can copy the state only before a batch has changed it.
        if join_step is not None and self._calls.step >= join_step and not self._has_stepped:
            return True
        self._has_stepped = True
        if join_step is not None:
            raise GraphOutdated
        return False

    def rejects_update(self, vectors: Sequence[Tensor]) -> bool:
        is_bad = bool(self._rounds.processes.find_maxima(not _are_finite(vectors))[0])
        self._bad_updates = self._bad_updates + 1 if is_bad else 0
        if self._bad_updates >= MAX_BAD_UPDATES:
            raise make_divergence_error("this machine's update", f"in {MAX_BAD_UPDATES} steps")
        if is_bad:
            self._rounds.leave_out_update()
        return is_bad

    def count_dropped_gradient(self) -> None:
        if self._calls.members:  # else the batch is discarded, and only lets the script begin
            self._calls.updates.dropped += 1

    def start_exchange(self, node: OverlappingNode) -> Callable[[], None]:
        return self._transport.start_job(node)

    def start_sync(self, speed: Speed) -> PendingSpeeds:
        wait_for_call = self._calls.start(CallKind.SYNC, speed=speed)
        return lambda: _read_speeds(wait_for_call().result)

    def apply_mean(self, mean: Tensor | None, detail: CallResult) -> None:
        self._calls.take_result(mean, detail)

    def estimate_pace(self) -> tuple[int, float | None]:
        return self.sync_rounds * self._setup.round_steps, None

    # -- Meetings --------------------------------------------------------------------------------

    def finish_meeting(self) -> None:
        self._rounds.meetings.reach_common_round()

    def average_vector(self, vector: Tensor) -> Tensor | None:
        with suppress(GraphOutdated):
            return self._calls.average(vector)
        return None

    def average_number(self, number: Tensor) -> float:
        processes = self._rounds.processes
        own = sum(processes.gather(float(number))) if processes.is_sharded else float(number)
        with suppress(GraphOutdated):
            result, _ = self._calls.start(CallKind.GATHER, own if own >= 0 else math.inf)()
            return fmean(call.number for call in result.calls.values())
        return own

    def finish_run(self) -> None:
        self._calls.members = []
        self._rounds.meetings.wait_for_end()

    def close(self) -> None:
        self._rounds.close()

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
        state, collect = self._owner.read_carried(), self._rounds.processes.collect
        whole = {name: collect(to_numpy(vector)) for name, vector in state[CARRIED].items()}
        return state | {CARRIED: whole}

    def load_shared(self, state: dict[str, Any] | None) -> None:
        if state is not None:
            self._calls.reset()
            distribute = self._rounds.processes.distribute
            own = {name: distribute(vector).numpy() for name, vector in state[CARRIED].items()}
            self._owner.load_carried(state | {CARRIED: own})


def _read_speeds(result: CallResult) -> dict[int, Speed]:
    return {node: call.speed for node, call in result.calls.items()}
