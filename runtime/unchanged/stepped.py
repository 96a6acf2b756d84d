"""Lets a method such as AsGrad or MoTEF take the steps of an unchanged script's optimisers."""

import inspect
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import LBFGS, Optimizer

from offbeat.runtime.distributed.comm.collectives import unobserved
from offbeat.runtime.distributed.reporting.first_step import StepSize
from offbeat.runtime.distributed.settings import MethodArguments
from offbeat.runtime.distributed.steppers.gossip import CARRIED, GossipStepper
from offbeat.runtime.unchanged.moments import MomentScale
from offbeat.runtime.unchanged.records import ScriptRecords
from offbeat.runtime.unchanged.replicated import ReplicaTraining
from offbeat.runtime.unchanged.training import WrappedModels

SCALER_ATTRIBUTES = "found_inf", "grad_scale"  # that GradScaler gives a fused optimiser


class SteppedTraining(ReplicaTraining):
    """Lets a method such as AsGrad or MoTEF take the steps of the script's optimisers."""

    has_own_buffers = True

    def __init__(
        self,
        model: WrappedModels,
        optimizers: Sequence[Optimizer],
        arguments: MethodArguments,
        group: dist.ProcessGroup | None,
        records: ScriptRecords,
        first_step: int,
    ) -> None:
        super().__init__(model, optimizers, optimizers, arguments, group, records, first_step)
        self.has_own_models = not self._replica.setup.holds_one_model
        self._scales = ExitStack()
        if (steps := self._replica.stepper.changed_steps) is not None:
            for optimizer in optimizers:
                scale = MomentScale(optimizer, steps, self._read_momenta)
                self._scales.enter_context(closing(scale))

    def _read_momenta(self) -> Mapping[Tensor, Tensor]:
        stepper = self._replica.stepper
        carried = stepper.read_carried()[CARRIED] if isinstance(stepper, GossipStepper) else {}
        return dict(self._replica.parameters.pair_with(carried["m"])) if "m" in carried else {}

    def step(self, optimizer: Optimizer, size: StepSize) -> bool:
        with _taking_scaler_attributes(optimizer) as of_scaler:
            return self._step_replica(self.optimizers.index(optimizer), size, **of_scaler)

    def skip_step(self, optimizer: Optimizer, size: StepSize) -> bool:
        return self._step_replica(self.optimizers.index(optimizer), size, found_inf=True)

    def note_data(self, is_shared: bool) -> None:
        self._replica.stepper.note_data(is_shared)

    def adopt_mean(self) -> None:
        with unobserved():
            self._replica.adopt_mean()

    def close(self) -> None:
        self._leave_step()
        self._scales.close()
        with torch.no_grad(), unobserved():
            self._replica.close()


@contextmanager
def _taking_scaler_attributes(optimizer: Optimizer) -> Iterator[dict[str, object]]:
    """Hide GradScaler's attributes from a fused optimiser, since the method unscales for it."""
    taken = {
        name: vars(optimizer).pop(name) for name in SCALER_ATTRIBUTES if name in vars(optimizer)
    }
    try:
        yield taken
    finally:
        vars(optimizer).update(taken)


def find_optimizer_obstacle(optimizers: Sequence[Optimizer], model: WrappedModels) -> str:
    """Return why a method cannot take the steps of a model's optimisers; "" if it can."""
    if not optimizers:
        return "no torch optimiser has the parameters of the script's DistributedDataParallel"
    known = set(map(id, model.parameters()))
    for optimizer in optimizers:
        name, groups = type(optimizer).__name__, optimizer.param_groups
        closure = inspect.signature(optimizer.step).parameters.get("closure")
        if isinstance(optimizer, LBFGS) or (closure and closure.default is closure.empty):
            return f"the script's {name} computes several gradients in one step"
        if any(isinstance(value, dist.ProcessGroup) for value in vars(optimizer).values()):
            return f"the script's {name} communicates itself"
        if any(id(p) not in known for group in groups for p in group["params"]):
            return f"the script's {name} also has parameters outside DistributedDataParallel"
    return ""
