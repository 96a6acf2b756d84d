"""Trains an unchanged script's models with the steppers that a ported script has."""

from collections.abc import Sequence
from types import SimpleNamespace
from typing import cast

import torch.distributed as dist
from torch.optim import SGD, Optimizer

from offbeat.core.errors import ConfigError
from offbeat.core.system import retain_freed_memory
from offbeat.runtime.distributed.reporting.first_step import StepSize, read_step_settings
from offbeat.runtime.distributed.settings import MethodArguments
from offbeat.runtime.distributed.stages import open_replica
from offbeat.runtime.unchanged.records import ScriptRecords
from offbeat.runtime.unchanged.training import Training, WrappedModels


class ReplicaTraining(Training):
    """The base of the trainings that have a ``Replica``, which steps the ``stepped`` optimisers.

    Args:
        model: The script's wrapped modules.
        optimizers: The script's optimisers of those.
        stepped: The optimisers that the method gets.
        arguments: The method.
        group: The ranks that gloo or NCCL connects; None for all.
        records: The run's records.
        first_step: The number of steps before this training.
    """

    def __init__(
        self,
        model: WrappedModels,
        optimizers: Sequence[Optimizer],
        stepped: Sequence[Optimizer],
        arguments: MethodArguments,
        group: dist.ProcessGroup | None,
        records: ScriptRecords,
        first_step: int,
    ) -> None:
        super().__init__(model, optimizers)
        self._stepped = stepped
        self._records = records
        algorithm, topology, options = arguments
        # Through .data, since a wrapper that has already run may have saved them for backward().
        buffers = [(buffer.data, buffer.clone()) for buffer in model.buffers()]
        for number, optimizer in enumerate(stepped):
            self._replica = open_replica(model, optimizer, algorithm, topology, group, options)
            self._replica.optimizers.add(number, optimizer)
        for buffer, value in buffers:  # the script's wrapper decides whether they are broadcast
            buffer.copy_(value)
        replica = self._replica
        if len(replica.optimizers.in_use) < len(stepped):
            raise ConfigError(
                f"algorithm: {replica.setup.name} takes one optimiser, but the script has "
                f"{len(stepped)}. Use allreduce, asgrad or delayed-nesterov-auto."
            )
        if replica.parameters.device.type == "cpu":
            retain_freed_memory()  # every round frees and allocates whole models
        replica.loop.position.step = self._first_step = first_step
        self.pacer = replica.connection.pacer
        status, team = replica.connection.board.own, replica.loop.team
        records.follow(status, replica.setup.settings, team.read_progress)

    def begin_step(self) -> None:
        self._shares = self._replica.loop.iterate_own_step()
        if next(self._shares, None) is None:  # a study has stopped the run
            raise SystemExit(0)

    def _step_replica(self, number: int, size: StepSize, **of_scaler: object) -> bool:
        replica, optimizer = self._replica, self._stepped[number]
        replica.loop.count_own_batches(size.batches, size.batch_size)
        if replica.loop.position.step == self._first_step:
            self._records.note_first_step(read_step_settings(replica.setup, self._stepped))
        steps = replica.optimizers.steps
        scaled = SimpleNamespace(param_groups=optimizer.param_groups, **of_scaler)
        with replica.step_lock:
            replica.step(cast(Optimizer, scaled), number, optimizer, None)
        return replica.optimizers.steps > steps

    def end_step(self) -> None:
        for _ in self._shares:
            raise AssertionError("every rank has one share of each step")
        if self._replica.loop.position.should_stop:
            raise SystemExit(0)

    def _leave_step(self) -> None:
        """Give up a step that the script has begun last, such as by a forward pass for a log."""
        self._shares.close()


class AveragedTraining(ReplicaTraining):
    """Averages the gradients in the backward pass. The script's optimisers step as under DDP."""

    def __init__(
        self,
        model: WrappedModels,
        optimizers: Sequence[Optimizer],
        arguments: MethodArguments,
        group: dist.ProcessGroup | None,
        records: ScriptRecords,
        first_step: int,
    ) -> None:
        stand_in = _make_stand_in(model, optimizers)
        super().__init__(model, optimizers, [stand_in], arguments, group, records, first_step)

    def step(self, optimizer: Optimizer, size: StepSize) -> bool:
        if bool(getattr(optimizer, "found_inf", False)):
            return self.skip_step(optimizer, size)
        self._stepped[0].param_groups[0]["lr"] = optimizer.param_groups[0].get("lr")
        return self._step_replica(0, size)

    def skip_step(self, optimizer: Optimizer, size: StepSize) -> bool:
        return self._step_replica(0, size, found_inf=True)

    def close(self) -> None:
        self._leave_step()
        if self._replica.can_communicate:
            self._replica.stepper.discard_messages()
        self._replica.close(communicates=False)  # which leaves each rank's buffers as they are


def _make_stand_in(model: WrappedModels, optimizers: Sequence[Optimizer]) -> Optimizer:
    """Return an optimiser that does nothing. Its class shows a compressor what the script's is."""
    parameters = [p for p in model.parameters() if p.requires_grad]
    stand_in: Optimizer
    if all(type(optimizer) is SGD for optimizer in optimizers):
        stand_in = SGD(parameters)
    else:
        stand_in = type(type(optimizers[0]).__name__, (SGD,), {})(parameters)
    vars(stand_in).update(step=lambda: None, originals=optimizers)
    return stand_in
