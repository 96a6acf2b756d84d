"""Assembles the back end of a rank under torchrun."""

import socket
from collections.abc import Callable

import torch.distributed as dist
from torch.optim import Optimizer

from offbeat.runtime.distributed.checks.monitor import ScriptMonitor
from offbeat.runtime.distributed.comm.connection import GroupConnection
from offbeat.runtime.distributed.loop.meetings import Meetings
from offbeat.runtime.distributed.model.optimizer_set import OptimizerSet
from offbeat.runtime.distributed.rounds.contract import RoundMethod
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.distributed.state.run_position import RunPosition
from offbeat.runtime.distributed.steppers.base import Stepper
from offbeat.runtime.distributed.torchrun.dealer import TicketDealer
from offbeat.runtime.distributed.torchrun.epochs import iterate_epoch
from offbeat.runtime.distributed.torchrun.rounds import StoreRounds
from offbeat.runtime.distributed.torchrun.team import StoreTeam


class StoreBackend:
    """A ``Backend`` on the process group and its store. Every rank must create it."""

    spans_replicas = True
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
        self.index = connection.transport.index
        own_name = f"rank {dist.get_rank()} on {socket.gethostname()}"
        self.replica_names = connection.ranks.gather(own_name) if setup.is_balanced else []

    @staticmethod
    def adapt_setup(setup: Setup, optimizer: Optimizer | None, processes: int) -> Setup:
        return setup

    @staticmethod
    def count_replica_processes() -> int:
        return 1

    @staticmethod
    def prepare_trainer(confine_to_machine: Callable[[], None]) -> None:
        """Leave it as it is, since trainers are made for a process group of the whole run."""

    def open_rounds(self, method: RoundMethod) -> StoreRounds:
        return StoreRounds(self._setup, self._connection, self._position, method)

    def open_dealer(
        self, stepper: Stepper, meetings: Meetings, monitor: ScriptMonitor
    ) -> TicketDealer:
        parts = stepper, meetings, monitor, self._position
        return TicketDealer(self._setup, self._connection, *parts)

    def open_team(self, meetings: Meetings, monitor: ScriptMonitor) -> StoreTeam:
        return StoreTeam(self._connection, monitor)
