"""Assembles the back end of a machine under ``offbeat launch``."""

from collections.abc import Callable

from torch.optim import LBFGS, Optimizer

from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.checks.monitor import ScriptMonitor
from offbeat.runtime.distributed.loop.meetings import Meetings
from offbeat.runtime.distributed.peers.data.dealer import LedgerDealer
from offbeat.runtime.distributed.peers.data.epochs import iterate_steps
from offbeat.runtime.distributed.peers.fleet.driven import make_pacer, open_journal
from offbeat.runtime.distributed.peers.fleet.timed import make_timer
from offbeat.runtime.distributed.peers.group.timing import read_collective_s
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings, read_launch_settings
from offbeat.runtime.distributed.peers.methods.diloco import PeerDiLoCoStepper
from offbeat.runtime.distributed.peers.methods.gossip import MachineGossip, check_smaller_graphs
from offbeat.runtime.distributed.peers.script.local_collectives import default_group
from offbeat.runtime.distributed.peers.script.meetings import PeerMeetings
from offbeat.runtime.distributed.peers.script.rounds import PeerRounds
from offbeat.runtime.distributed.peers.script.session import PeerSession
from offbeat.runtime.distributed.peers.script.team import PeerTeam
from offbeat.runtime.distributed.rounds.contract import RoundMethod
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.distributed.state.context import ReplicaContext
from offbeat.runtime.distributed.state.shards import is_sharded
from offbeat.runtime.distributed.steppers.all_reduce import AllReduceStepper
from offbeat.runtime.distributed.steppers.asgrad import AsGradStepper
from offbeat.runtime.distributed.steppers.async_all_reduce import AsyncAllReduceStepper
from offbeat.runtime.distributed.steppers.balancing import MicroBatchDivider
from offbeat.runtime.distributed.steppers.base import Stepper
from offbeat.runtime.distributed.steppers.delayed_nesterov import DelayedNesterovStepper
from offbeat.runtime.distributed.steppers.gossip import (
    GradientGossipStepper,
    LocalStepGossipStepper,
)
from offbeat.runtime.distributed.steppers.round_averager import RoundAverager


class PeerBackend:
    """A ``Backend`` over ZeroMQ. All processes of the machine must create it."""

    iterate_epoch = staticmethod(iterate_steps)
    _session: PeerSession
    _meetings: PeerMeetings

    def __init__(self, context: ReplicaContext) -> None:
        launch = _read_launch()
        context.connection.pacer = make_pacer(launch, context.setup)
        if launch.is_calibrated:
            context.connection.pacer = make_timer(launch, context.setup, read_collective_s)
        open_journal(launch, context.setup)
        self._launch = launch
        self._context = context

    @staticmethod
    def adapt_setup(setup: Setup, optimizer: Optimizer | None, processes: int) -> Setup:
        _check_setup(setup, optimizer, processes)
        if setup.has_outer_step:
            setup.parameters.is_offloaded = setup.parameters.device.type != "cpu"
        return setup._replace(transfers_on_host=setup.is_timed)

    @staticmethod
    def count_replicas(in_group: int) -> int:
        return len(_read_launch().names)

    @staticmethod
    def count_replica_processes() -> int:
        launch = _read_launch()
        return launch.processes[launch.index]

    @staticmethod
    def prepare_trainer(confine_to_machine: Callable[[], None]) -> None:
        default_group.is_for_trainer = True
        confine_to_machine()

    @staticmethod
    def check_lock_step(owner: str, reason: str) -> None:
        raise ConfigError(
            f"{owner}: it cannot follow machines that come and go, because {reason}. Change that, "
            "or start the script with torchrun."
        )

    def make_stepper(self, optimizer: Optimizer | None) -> Stepper:
        setup, connection, _, position = context = self._context
        launch, parameters = self._launch, setup.parameters

        def connect(method: RoundMethod) -> PeerRounds:
            self._session = PeerSession(launch, context, method)
            self._meetings = PeerMeetings(self._session, position)
            return PeerRounds(self._session, self._meetings)

        divider = remote = None
        if setup.is_balanced:
            divider = MicroBatchDivider(connection, parameters.device, launch.names, launch.index)
        if setup.has_job_queues:
            return AsGradStepper(context, connect, divider)
        if setup.server_method is not None:
            return DelayedNesterovStepper(context, connect, divider)
        if setup.has_late_gradients:
            return AsyncAllReduceStepper(context, connect, divider)
        if setup.averages_gradients:
            remote = RoundAverager(context, divider, False)
            rounds = connect(remote)
            rounds.use_updates(remote.connect(rounds, setup))
            return AllReduceStepper(context, divider, remote)
        if setup.is_gossip:
            kind = GradientGossipStepper if setup.takes_gradients else LocalStepGossipStepper
            transport = MachineGossip(setup, position, divider, connect)
            return kind(context, optimizer, transport, divider)
        if setup.warmup_steps:
            remote = RoundAverager(context, None, True)
        return PeerDiLoCoStepper(context, connect, remote)

    def open_dealer(
        self, stepper: Stepper, meetings: Meetings, monitor: ScriptMonitor
    ) -> LedgerDealer:
        return LedgerDealer(self._context, stepper, monitor, self._session, self._meetings)

    def open_team(self, meetings: Meetings, monitor: ScriptMonitor) -> PeerTeam:
        team = PeerTeam(self._context, self._session, self._meetings)
        meetings.after["status"] = lambda: team.publish(may_wait=False)
        if len(self._launch.names) > 1 and not self._launch.kind.has_global_ranks:
            default_group.start(team.pass_barrier)
        return team


def _read_launch() -> LaunchSettings:
    launch = read_launch_settings()
    assert launch is not None
    return launch


def _check_setup(setup: Setup, optimizer: Optimizer | None, processes: int) -> None:
    """Raise ConfigError if the model, method or optimiser cannot run under ``offbeat launch``."""
    parameters, name = setup.parameters, setup.settings["algorithm"]
    if processes != PeerBackend.count_replica_processes():
        raise ConfigError(
            "model: the processes of a machine are one replica under offbeat launch. Wrap the "
            "model in DistributedDataParallel or fully_shard over all of them; or give the host "
            "slots in the host file, and launch each slot."
        )
    if setup.hook is not None and not _read_launch().emulation:
        raise ConfigError(setup.hook.describe_refusal())
    if setup.hook is not None and any(map(is_sharded, parameters.parameters())):
        raise ConfigError(
            "hook: PyTorch's communication hooks are for DistributedDataParallel, and this model "
            "is sharded. Leave the hook out."
        )
    if setup.is_gossip:
        launch = _read_launch()
        check_smaller_graphs(setup, launch.min_replicas)
        if len(set(launch.processes)) > 1 and any(map(is_sharded, parameters.parameters())):
            raise ConfigError(
                "model: with gossip, each shard talks to the same shard on other machines, but the "
                f"machines have {launch.processes} processes. Give all the same number, or use "
                "DistributedDataParallel within a machine."
            )
    elif not (setup.is_timed or setup.averages_gradients):
        raise ConfigError(
            f"algorithm: {name} needs every machine in every round, so under offbeat launch "
            'DistributedOptimizer cannot run it. Use "allreduce", "async-allreduce", '
            '"async-diloco" without step_counts, or gossip such as "motef-auto".'
        )
    if setup.averages_gradients and (optimizer is None or isinstance(optimizer, LBFGS)):
        raise ConfigError(
            f"optimizer: under offbeat launch, {name} needs a torch optimiser that steps on one "
            "gradient, such as AdamW. Pass one, or start the script with torchrun."
        )
    if setup.fragments > 1 and any(map(is_sharded, parameters.parameters())):
        raise ConfigError(
            "fragments: under offbeat launch they must be the same on machines with any number of "
            "GPUs, which those of a sharded model are not. Leave fragments out."
        )
