"""The method "ddp" for an unchanged script: PyTorch's own wrapper, on the script's process group.

On an emulated fleet, the gradients' messages take no time. Once the backward pass has ended, the
ranks wait for as long as a ring would need beyond it, which ``DDPRing`` computes. So the transfers
overlap the backward pass, and are not encrypted, as with gloo or NCCL.
"""

import math
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any

import tomli_w
import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.optim import Optimizer

from offbeat.algorithms.gossip.ddp_hooks import DDPHook
from offbeat.core import clock
from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.comm.collectives import unobserved
from offbeat.runtime.distributed.comm.status import RankStatus
from offbeat.runtime.distributed.peers.fleet.driven import find_emulation
from offbeat.runtime.distributed.peers.fleet.emulated_costs import (
    estimate_work_costs,
    find_value_scale,
    make_ddp_rings,
)
from offbeat.runtime.distributed.peers.group.process_group import LinkGroup
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.reporting import journal as entries
from offbeat.runtime.distributed.reporting.first_step import StepSize, list_rate_settings
from offbeat.runtime.distributed.reporting.journal import journal
from offbeat.runtime.distributed.reporting.progress import Progress
from offbeat.runtime.distributed.reporting.run_log import describe_loop
from offbeat.runtime.distributed.settings import MethodArguments, Setup, make_setup
from offbeat.runtime.distributed.variables import STOP_AFTER_S
from offbeat.runtime.emulation.batches import Averaging, BatchPacer, WorkCosts
from offbeat.runtime.emulation.ddp import DDPRing, HookCosts
from offbeat.runtime.emulation.protocol import Message, to_ns
from offbeat.runtime.messaging.effects import Send
from offbeat.runtime.unchanged.records import ScriptRecords
from offbeat.runtime.unchanged.training import Training, WrappedModels

CommHook = Callable[[Any, dist.GradBucket], torch.futures.Future[Tensor]]


def make_torch_hook(hook: DDPHook | None, group: dist.ProcessGroup) -> tuple[Any, CommHook]:
    """Return the state and the function of one of PyTorch's hooks; by default a plain mean."""
    if hook is None:
        return group, default_hooks.allreduce_hook
    if hook.name == "bf16":
        return group, default_hooks.bf16_compress_hook
    return powerSGD_hook.PowerSGDState(
        group, hook.rank, hook.start_step
    ), powerSGD_hook.powerSGD_hook


class TorchDDPTraining(Training):
    """Only counts and records the steps. ``ReplicaTraining`` describes the arguments."""

    def __init__(
        self,
        model: WrappedModels,
        optimizers: Sequence[Optimizer],
        arguments: MethodArguments,
        launch: LaunchSettings | None,
        records: ScriptRecords,
        first_step: int,
    ) -> None:
        super().__init__(model, optimizers)
        self._records = records
        self._status = RankStatus()
        self._has_stepped = False
        self._ring: EmulatedRing | None = None
        trainable = [p for p in model.parameters() if p.requires_grad]
        self._step_bytes = 2 * (1 - 1 / dist.get_world_size()) * sum(p.nbytes for p in trainable)
        if launch is None:
            return
        settings = {
            "algorithm": str(arguments.algorithm),
            "optimizer": type(optimizers[0]).__name__ if optimizers else None,
            "seed": 0,
            "local_steps": 1,
            "the order of the parameters": f"{sum(p.numel() for p in trainable)} parameters",
        }
        records.follow(self._status, settings, lambda: Progress(0, {}))
        self._status.run_step = first_step
        table = describe_loop(settings, len(launch.names))
        table["balance"] = "none"
        if launch.emulation:
            self._ring = EmulatedRing(launch, model, arguments)
            self.pacer = self._ring.pacer
            table["fleet"] |= self._ring.stand_in
        if launch.has_driver:
            journal.open(Path(launch.scratch), launch.process_index)
            journal.note(entries.Opened, tomli_w.dumps(table), 0)

    def begin_step(self) -> None:
        journal.note_batch(self._status.run_step, has_own_data=True)

    def run_hook(self, hook: CommHook, state: Any, bucket: dist.GradBucket) -> Any:
        """Average a bucket with the communication hook that DDP would use."""
        if self._ring is None:
            return hook(state, bucket)
        with self._ring.averaging():
            return hook(state, bucket)

    def end_backward(self) -> None:
        if self._ring is not None:
            self._status.bytes_sent += self._ring.finish_backward()
        elif self.model.require_backward_grad_sync:
            self._status.bytes_sent += round(self._step_bytes)

    def step(self, optimizer: Optimizer, size: StepSize) -> bool:
        if not self._has_stepped:
            self._has_stepped = True
            settings = {"learning_rate": list_rate_settings([optimizer])}
            journal.note(entries.FirstStep, settings)
            self._records.note_first_step(settings)
        self._status.batches += size.batches
        return True

    def skip_step(self, optimizer: Optimizer, size: StepSize) -> bool:
        return self.step(optimizer, size)

    def end_step(self) -> None:
        self._status.steps += 1
        self._status.run_step += 1
        journal.note_status(self._status)
        if STOP_AFTER_S in os.environ and self._is_past_deadline():
            raise SystemExit(0)

    def _is_past_deadline(self) -> bool:
        """Return, on all ranks, whether the time is over that a study has given the run."""
        votes = [False] * dist.get_world_size()
        with unobserved(), nullcontext() if self._ring is None else self._ring.delaying(0.0):
            dist.all_gather_object(votes, clock.read_s() >= journal.deadline_s)
        return any(votes)


class EmulatedRing:
    """Gives the gradients of a ``model`` the time that they take on an emulated fleet.

    Attributes:
        pacer: Gives the batches their times, in a machine's first process.
        stand_in: The fleet's ``parameters``, if the script's model stands in for a larger one.
    """

    def __init__(
        self, launch: LaunchSettings, model: WrappedModels, arguments: MethodArguments
    ) -> None:
        self.pacer: BatchPacer | None = None
        self.stand_in: dict[str, int] = {}
        self._delay_ns: int | None = None  # of the messages that are sent now
        self._reduced_bytes: int | None = None  # in this backward pass, if it has averaged
        self._waited_s = 0.0  # for other ranks, in this backward pass
        self._rounds = 0
        self._setup: Setup | None = None
        if (machine := find_emulation(launch)) is None:
            return
        self._fleet = fleet = machine.settings.fleet
        costs = WorkCosts()
        if len(model):
            self._setup = setup = make_setup(model, None, *arguments, nodes=1)
            self._rings, costs = make_ddp_rings(fleet, setup), estimate_work_costs(fleet, setup)
            self._scale = find_value_scale(fleet, setup)
            self.stand_in = {"parameters": fleet.parameters or 0} if self._scale != 1 else {}
        elif fleet.parameters:
            raise ConfigError(
                "--fleet: parameters scales the gradients of DistributedDataParallel, which this "
                "script does not have. Leave it out."
            )
        wait_for_gpu = torch.cuda.synchronize if torch.cuda.is_initialized() else None
        self.pacer = machine.make_pacer([], costs, wait_for_gpu)
        machine.adjust_message = self._adjust_message

    def _adjust_message(self, message: Message, send: Send, value_bytes: int) -> None:
        message.delay_ns = self._delay_ns

    @contextmanager
    def delaying(self, seconds: float) -> Iterator[None]:
        """Within the block, each message takes exactly so long."""
        self._delay_ns = to_ns(seconds)
        try:
            yield
        finally:
            self._delay_ns = None

    @contextmanager
    def averaging(self) -> Iterator[None]:
        """Make the block's all-reduces free, and count their bytes for ``finish_backward``."""
        if self.pacer is not None:
            self.pacer.finish_batch()
        began_s, before = clock.read_s(), LinkGroup.reduced_bytes
        with unobserved(), self.delaying(0.0):
            yield
        self._reduced_bytes = (self._reduced_bytes or 0) + LinkGroup.reduced_bytes - before
        self._waited_s += clock.read_s() - began_s

    def finish_backward(self) -> int:
        """Wait until the ring would have averaged, and return the bytes that this machine sends."""
        reduced, self._reduced_bytes = self._reduced_bytes, None
        waited_s, self._waited_s = self._waited_s, 0.0
        if reduced is None:
            return 0
        remaining_s, self._rounds = 0.0, self._rounds + 1
        if self.pacer is not None and self._rings:
            remaining_s = self._choose_ring(reduced).find_remaining_s(self.pacer.backward_s)
        journal.note(entries.RoundEntered, str(self._rounds))
        with unobserved(), self.delaying(max(remaining_s - waited_s, 0.0)):
            dist.barrier()
        journal.note(entries.MeanArrived, str(self._rounds))
        if self.pacer is None:
            return 0
        self.pacer.finish_work()
        return round(2 * (1 - 1 / self._fleet.workers) * self._scale * reduced)

    def _choose_ring(self, reduced_bytes: int) -> DDPRing:
        assert self._setup is not None
        sizes = [p.nbytes for p in self._setup.parameters.parameters()]
        if math.isclose(share := reduced_bytes / sum(sizes), 1):
            return self._rings[Averaging.PLAIN]
        if self._setup.hook is not None:
            return self._rings[Averaging.COMPRESSED]
        # The script has a hook of its own, or several wrappers of which only some have averaged.
        sent = HookCosts([[share * self._scale * size] for size in sizes], work_s=0.0)
        return DDPRing(self._fleet, [self._scale * size for size in sizes], sent)
