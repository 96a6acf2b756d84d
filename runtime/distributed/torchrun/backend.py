"""Assembles the back end of a rank under torchrun."""

import socket
from collections.abc import Callable
from functools import partial

import torch.distributed as dist
from torch.optim import Optimizer

from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.checks.monitor import ScriptMonitor
from offbeat.runtime.distributed.loop.meetings import Meetings
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.distributed.state.context import ReplicaContext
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

    def __init__(self, context: ReplicaContext) -> None:
        self._context = context

    @staticmethod
    def adapt_setup(setup: Setup, optimizer: Optimizer | None, processes: int) -> Setup:
        if setup.hook is not None:
            raise ConfigError(setup.hook.describe_refusal())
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
        setup, connection, _, position = context = self._context
        device, divider = setup.parameters.device, None
        rounds = partial(StoreRounds, setup, connection, position)
        if setup.is_balanced:
            names = connection.ranks.gather(f"rank {dist.get_rank()} on {socket.gethostname()}")
            divider = MicroBatchDivider(connection, device, names, connection.transport.index)
        if setup.has_job_queues:
            return StoreAsGradStepper(context, rounds, divider)
        if setup.server_method is not None:
            return StoreNesterovStepper(context, rounds, divider)
        if setup.has_late_gradients:
            return StoreGradientStepper(context, rounds, divider)
        if setup.averages_gradients:
            return AllReduceStepper(context, divider, None)
        if setup.is_asynchronous and not setup.takes_gradients:
            return StoreDiLoCoStepper(context, rounds)
        if setup.has_outer_step:
            return DiLoCoStepper(context)
        kind = GradientGossipStepper if setup.takes_gradients else LocalStepGossipStepper
        transport = GroupGossip(setup, connection, shares_speeds=setup.is_balanced)
        return kind(context, optimizer, transport, divider)

    def open_dealer(
        self, stepper: Stepper, meetings: Meetings, monitor: ScriptMonitor
    ) -> TicketDealer:
        return TicketDealer(self._context, stepper, meetings, monitor)

    def open_team(self, meetings: Meetings, monitor: ScriptMonitor) -> StoreTeam:
        return StoreTeam(self._context.connection, monitor)
