"""Assembles the back end of a rank under torchrun."""

import socket
from collections.abc import Callable
from functools import partial

import torch.distributed as dist
from torch.optim import Optimizer

from offbeat.runtime.distributed.checks.monitor import ScriptMonitor
from offbeat.runtime.distributed.comm.connection import GroupConnection
from offbeat.runtime.distributed.loop.meetings import Meetings
from offbeat.runtime.distributed.model.optimizer_set import OptimizerSet
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.distributed.state.run_position import RunPosition
from offbeat.runtime.distributed.steppers.all_reduce import AllReduceStepper
from offbeat.runtime.distributed.steppers.balancing import MicroBatchDivider
from offbeat.runtime.distributed.steppers.base import Stepper
from offbeat.runtime.distributed.steppers.diloco import DiLoCoStepper
from offbeat.runtime.distributed.steppers.gossip import (
    GradientGossipStepper,
    LocalStepGossipStepper,
)
from offbeat.runtime.distributed.steppers.group_gossip import GroupGossip
from offbeat.runtime.distributed.torchrun.dealer import TicketDealer
from offbeat.runtime.distributed.torchrun.epochs import iterate_epoch
from offbeat.runtime.distributed.torchrun.rounds import StoreRounds
from offbeat.runtime.distributed.torchrun.steppers import (
    StoreAsGradStepper,
    StoreDiLoCoStepper,
    StoreGradientStepper,
    StoreNesterovStepper,
)
from offbeat.runtime.distributed.torchrun.team import StoreTeam


class StoreBackend:
    """A ``Backend`` on the process group and its store. Every rank must create it."""

    iterate_epoch = staticmethod(iterate_epoch)

    def __init__(
        self,
        setup: Setup,
        connection: GroupConnection,
        optimizers: OptimizerSet,
        position: RunPosition,
    ) -> None:
        self._setup = setup
        self._connection = connection
        self._position = position
        self._optimizers = optimizers

    @staticmethod
    def adapt_setup(setup: Setup, optimizer: Optimizer | None, processes: int) -> Setup:
        return setup

    @staticmethod
    def count_replicas(in_group: int) -> int:
        return in_group

    @staticmethod
    def count_replica_processes() -> int:
        return 1

    @staticmethod
    def prepare_trainer(confine_to_machine: Callable[[], None]) -> None:
        """Leave it as it is, since trainers are made for a process group of the whole run."""

    @staticmethod
    def check_lock_step(owner: str, reason: str) -> None:
        """Allow it, since no rank comes or goes."""

    def make_stepper(self, optimizer: Optimizer | None) -> Stepper:
        setup, connection, optimizers = self._setup, self._connection, self._optimizers
        position, device, divider = self._position, setup.parameters.device, None
        rounds = partial(StoreRounds, setup, connection, position)
        if setup.is_balanced:
            names = connection.ranks.gather(f"rank {dist.get_rank()} on {socket.gethostname()}")
            divider = MicroBatchDivider(connection, device, names, connection.transport.index)
        if setup.has_job_queues:
            return StoreAsGradStepper(setup, connection, optimizers, position, rounds, divider)
        if setup.server_method is not None:
            return StoreNesterovStepper(setup, connection, optimizers, position, rounds, divider)
        if setup.has_late_gradients:
            return StoreGradientStepper(setup, connection, optimizers, position, rounds, divider)
        if setup.averages_gradients:
            return AllReduceStepper(setup, connection, optimizers, divider, None)
        if setup.is_asynchronous and not setup.takes_gradients:
            return StoreDiLoCoStepper(setup, connection, optimizers, rounds)
        if setup.has_outer_step:
            return DiLoCoStepper(setup, connection, optimizers)
        kind = GradientGossipStepper if setup.takes_gradients else LocalStepGossipStepper
        transport = GroupGossip(setup, connection, shares_speeds=setup.is_balanced)
        return kind(setup, connection, optimizers, optimizer, transport, divider)

    def open_dealer(
        self, stepper: Stepper, meetings: Meetings, monitor: ScriptMonitor
    ) -> TicketDealer:
        parts = stepper, meetings, monitor, self._position
        return TicketDealer(self._setup, self._connection, *parts)

    def open_team(self, meetings: Meetings, monitor: ScriptMonitor) -> StoreTeam:
        return StoreTeam(self._connection, monitor)
