"""Finds a script's models and optimisers, and starts the training that its method needs."""

import gc
import sys
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from offbeat.algorithms.base import ALGORITHMS, get_method_name, is_torch_ddp
from offbeat.algorithms.gossip.ddp_hooks import find_hook
from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.checks.ownership import taken_over
from offbeat.runtime.distributed.comm.groups import create_group, list_connected_ranks
from offbeat.runtime.distributed.model.optimizer_set import list_parameter_ids
from offbeat.runtime.distributed.peers.launch_settings import read_launch_settings
from offbeat.runtime.distributed.torch_internals import (
    confine_reducer,
    detach_reducer,
    find_unusual_option,
    has_comm_hook,
)
from offbeat.runtime.experiment.components import make_part
from offbeat.runtime.experiment.training import is_all_reduce_sgd
from offbeat.runtime.unchanged.records import ScriptRecords
from offbeat.runtime.unchanged.replicated import AveragedTraining
from offbeat.runtime.unchanged.stepped import (
    SteppedTraining,
    equalize_start,
    find_optimizer_obstacle,
)
from offbeat.runtime.unchanged.torch_ddp import (
    CommHook,
    TorchDDPTraining,
    make_torch_hook,
)
from offbeat.runtime.unchanged.training import Choice, Training, WrappedModels

NO_WRAPPER = (
    "the script trains without DistributedDataParallel, as with FSDP or its own all-reduces"
)


class WrapperInfo:
    """What a wrapper was created with: the script's ``group``, and the ``trainable`` parameters."""

    def __init__(self, wrapper: DistributedDataParallel) -> None:
        self.group: dist.ProcessGroup = wrapper.process_group
        self.trainable = {id(p) for p in wrapper.parameters() if p.requires_grad}


class Takeover:
    """Keeps track of the wrappers and optimisers of a script that runs with a ``choice``.

    Attributes:
        name: The method's name.
        is_ddp: Whether the method is PyTorch's own DDP, which is left as it is.
        takes_steps: Whether the method steps the optimisers, and not the script.
        has_new_wrapper: Whether the script has made a wrapper since the training began.
        training: The current training, from the first batch until ``close``.
    """

    def __init__(self, choice: Choice, records: ScriptRecords) -> None:
        self.choice = choice
        self.records = records
        self.launch = read_launch_settings()
        algorithm = choice.arguments.algorithm
        method = make_part(ALGORITHMS, algorithm)
        self.is_ddp, self._hook = is_torch_ddp(algorithm), find_hook(method)
        self.name = "ddp" if self.is_ddp else get_method_name(method)
        is_all_reduce = is_all_reduce_sgd(method) and method.optimizer_use == "mean"
        self.takes_steps = not is_all_reduce
        self._has_own_models = self._has_trained = False
        self._wrappers: weakref.WeakKeyDictionary[DistributedDataParallel, WrapperInfo] = (
            weakref.WeakKeyDictionary()
        )
        self._optimizers: weakref.WeakKeyDictionary[Optimizer, None] = weakref.WeakKeyDictionary()
        self._foreign: weakref.WeakSet[DistributedDataParallel] = weakref.WeakSet()
        self._frozen: list[Tensor] = []  # when the training began
        self.has_new_wrapper = self._has_new_optimizer = False
        self.training: Training | None = None

    def refuse(self, problem: str) -> None:
        """Raise ConfigError for what only "ddp" can run. With that method, only record it."""
        if problem is NO_WRAPPER and _is_accelerate_alone():
            raise ConfigError(
                "Accelerate has found no GPU, so every rank would train alone. To train on CPUs, "
                "set ACCELERATE_USE_CPU=1, with --hosts as --env ACCELERATE_USE_CPU=1. For "
                "Trainer, set use_cpu=True."
            )
        self.records.details["needs_ddp"] = self.records.details["needs_ddp"] or problem
        if not self.is_ddp:
            raise self.make_refusal(problem, "ddp")

    def make_refusal(self, problem: str, method: str) -> ConfigError:
        """Return the error for a script that needs another ``method``."""
        if self.launch is not None and self.launch.is_calibrated:
            return ConfigError(
                f"calibrate cannot time the script's steps alone, because {problem}. Describe the "
                f'fleet yourself, as in "4 50ms bandwidth=1Gbit/s", and train with {method}.'
            )
        return ConfigError(f"{self.name} cannot take over, because {problem}. Use {method}.")

    # -- Wrappers ----------------------------------------------------------------------------------

    @property
    def has_wrappers(self) -> bool:
        """Whether the script has a DistributedDataParallel."""
        return bool(self._wrappers)

    @property
    def _has_island(self) -> bool:
        """Whether the machine has several processes, between which DDP still averages."""
        return self.launch is not None and self.launch.processes[self.launch.index] > 1

    @cached_property
    def _machine_groups(self) -> weakref.WeakKeyDictionary[Any, dist.ProcessGroup]:
        return weakref.WeakKeyDictionary()

    def _open_machine_group(self) -> dist.ProcessGroup | None:
        """Return the group of this machine's processes under ``launch``, and otherwise None."""
        if self.launch is None:
            return None
        if dist.group.WORLD not in self._machine_groups:
            self._machine_groups[dist.group.WORLD] = create_group(list_connected_ranks())
        return self._machine_groups[dist.group.WORLD]

    def add_wrapper(self, wrapper: DistributedDataParallel) -> None:
        """Take over a new wrapper, which has just given all ranks the weights of the first."""
        info = WrapperInfo(wrapper)
        for old in [one for one, its in self._wrappers.items() if its.trainable & info.trainable]:
            del self._wrappers[old]
        self._wrappers[wrapper], self.has_new_wrapper = info, True
        named = wrapper.module.named_parameters()
        is_whole = not any(
            hasattr(p, "device_mesh") or (p.requires_grad and name in wrapper.parameters_to_ignore)
            for name, p in named
        )
        if wrapper.process_group.size() < dist.get_world_size() or not is_whole:
            self.refuse("the script's ranks do not all hold the same whole model")
        if self.is_ddp:
            return
        taken_over.add(wrapper)
        if self._has_island and (group := self._open_machine_group()) is not None:
            confine_reducer(wrapper, group)
        else:
            detach_reducer(wrapper)

    def note_foreign_wrapper(self, wrapper: DistributedDataParallel) -> None:
        """Note a copied wrapper, or one that is older than the patch.

        It is taken over once the script trains it. Until then it is torch's own, as an average of
        the weights needs.
        """
        self._foreign.add(wrapper)

    def adopt_wrappers(self, optimizer: Optimizer) -> None:
        """Take over the foreign wrappers that an ``optimizer`` trains."""
        for wrapper in list(self._foreign):
            if not list_parameter_ids(optimizer).isdisjoint(map(id, wrapper.parameters())):
                self._adopt(wrapper)

    def follows(self, wrapper: DistributedDataParallel) -> bool:
        """Return whether the wrapper of a forward pass is taken over."""
        if wrapper in self._foreign and torch.is_grad_enabled():
            for optimizer in list(self._optimizers):
                self.adopt_wrappers(optimizer)
            if wrapper.module.training and not self._optimizers:  # the script updates by hand
                self._adopt(wrapper)
        return wrapper in self._wrappers

    def _adopt(self, wrapper: DistributedDataParallel) -> None:
        self._foreign.discard(wrapper)
        own = set(map(id, wrapper.parameters()))
        if not any(own & info.trainable for info in self._wrappers.values()):
            self.add_wrapper(wrapper)

    def add_hook(self, wrapper: DistributedDataParallel, hook: CommHook) -> CommHook:
        """Return the function to register in place of a script's communication ``hook``."""
        self._check_options(wrapper)  # DDP registers hooks itself for some of them
        self.refuse("the script registers a communication hook")
        if self._hook is not None:
            raise ConfigError("hook: the script registers a hook itself. Use ddp without one.")
        return self._follow_hook(hook) if self.launch and self.launch.emulation else hook

    def _check_options(self, wrapper: DistributedDataParallel) -> None:
        if option := find_unusual_option(wrapper):
            self.refuse(f"the script's DistributedDataParallel uses {option}")

    def _follow_hook(self, hook: CommHook) -> CommHook:
        # DDP checks the annotations, and refuses bf16_compress_hook by its name without NCCL.
        def run_hook(state: Any, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
            assert isinstance(self.training, TorchDDPTraining)
            return self.training.run_hook(hook, state, bucket)

        return run_hook

    @contextmanager
    def preparing_forward(self, wrapper: DistributedDataParallel) -> Iterator[None]:
        """Return the context in which a wrapper broadcasts its buffers, if the method lets it."""
        info = self._wrappers[wrapper]
        self._check_options(wrapper)
        own_group = wrapper.process_group
        if not self.takes_steps:
            wrapper.process_group = info.group
        elif not self._has_island:  # rank 0's buffers do not belong to this rank's weights
            wrapper.require_forward_param_sync = False
        try:
            yield
        finally:
            wrapper.process_group = own_group
        # Only now, since DDP may have registered a hook itself.
        needs_hook = self._hook is not None or (self.launch and self.launch.emulation)
        if self.is_ddp and needs_hook and not has_comm_hook(wrapper):
            state, hook = make_torch_hook(self._hook, info.group)
            register_own_hook(wrapper, state, self._follow_hook(hook))

    # -- Optimisers --------------------------------------------------------------------------------

    def add_optimizer(self, optimizer: Optimizer) -> None:
        """Note a new optimiser."""
        self._optimizers[optimizer] = None
        self._has_new_optimizer = True

    def trains(self, module: torch.nn.Module) -> bool:
        """Return whether the current training has one of a module's parameters."""
        known = set(map(id, self.training.model.parameters() if self.training else ()))
        return not known.isdisjoint(map(id, module.parameters()))

    def is_of_model(self, optimizer: Optimizer) -> bool:
        """Return whether an optimiser trains a wrapped module, and not something of this rank's."""
        if self.training is not None and optimizer in self.training.optimizers:
            return True
        own = list_parameter_ids(optimizer)
        return any(
            id(p) in own and (p.requires_grad or id(p) in info.trainable)
            for wrapper, info in self._wrappers.items()
            for p in wrapper.parameters()
        )

    def _list_optimizers(self) -> list[Optimizer]:
        """Return the models' optimisers, without those that a later or an outer one replaces."""
        found = [one for one in self._optimizers if self.is_of_model(one)]
        inner = [value for one in found for value in vars(one).values()]
        chosen: list[Optimizer] = []
        taken: set[int] = set()
        for optimizer in reversed(found):
            own = list_parameter_ids(optimizer)
            if taken.isdisjoint(own) and not any(optimizer is value for value in inner):
                chosen.insert(0, optimizer)
                taken |= own
        return chosen

    # -- Trainings ---------------------------------------------------------------------------------

    @property
    def is_outdated(self) -> bool:
        """Whether the script has another model or optimiser than its training, or no training."""
        if self.training is None or self.has_new_wrapper:
            return True
        if self._has_new_optimizer and not self.is_ddp:
            self._has_new_optimizer = False
            old, new = list(self.training.optimizers), self._list_optimizers()
            # A compressor's rules depend only on the classes.
            if old != new if self.takes_steps else {*map(type, old)} != {*map(type, new)}:
                return True
        return not self.is_ddp and any(p.requires_grad for p in self._frozen)

    def list_parts(self) -> tuple[list[torch.nn.Module], list[Optimizer]]:
        """Return the modules and the optimisers that a training would have now."""
        trained = (one for one in self._wrappers if any(p.requires_grad for p in one.parameters()))
        return [wrapper.module for wrapper in trained], self._list_optimizers()

    def open_training(self, first_step: int) -> Training:
        """After ``close``, start a training for the script's present models and optimisers."""
        if self._has_trained:
            self.records.forget_training()
            gc.collect()  # so that all ranks have forgotten the same models
        optimizers = self._list_optimizers()
        with self._unfreezing(optimizers):
            wrappers = [w for w in self._wrappers if any(p.requires_grad for p in w.parameters())]
            model = WrappedModels(wrappers, keeps_wrappers=self._has_island and not self.is_ddp)
            self._frozen = [p for one in self._wrappers for p in one.parameters()]
            self._frozen = [p for p in self._frozen if not p.requires_grad]
            if self._has_trained and self.takes_steps:
                equalize_start(model, optimizers, self._has_own_models)
            self._has_trained = True
            self.training = self._make_training(model, optimizers, first_step)
        self.has_new_wrapper = self._has_new_optimizer = False
        return self.training

    @contextmanager
    def _unfreezing(self, optimizers: Sequence[Optimizer]) -> Iterator[None]:
        """Unfreeze what DDP would average, and what is frozen only for now, as half a GAN is."""
        optimized = set().union(*map(list_parameter_ids, optimizers))
        paused = [
            p
            for wrapper, info in self._wrappers.items()
            for p in wrapper.parameters()
            if not p.requires_grad and id(p) in info.trainable and id(p) in optimized
        ]
        for p in paused:
            p.requires_grad_(True)
        for wrapper, info in self._wrappers.items():
            info.trainable |= {id(p) for p in wrapper.parameters() if p.requires_grad}
        try:
            yield
        finally:
            for p in paused:
                p.requires_grad_(False)

    def _make_training(
        self, model: WrappedModels, optimizers: Sequence[Optimizer], first_step: int
    ) -> Training:
        arguments, records = self.choice.arguments, self.records
        if not len(model):
            self.refuse(NO_WRAPPER)
        if self.is_ddp:
            return TorchDDPTraining(model, optimizers, arguments, self.launch, records, first_step)
        group = self._open_machine_group()
        if not self.takes_steps:
            return AveragedTraining(model, optimizers, arguments, group, records, first_step)
        if problem := find_optimizer_obstacle(optimizers, model):
            raise self.make_refusal(problem, "allreduce")
        training = SteppedTraining(model, optimizers, arguments, group, records, first_step)
        self._has_own_models = training.has_own_models
        return training

    def close(self) -> None:
        """End the training, if there is one. All ranks must call this."""
        try:
            if self.training is not None:
                self.training.close()
        finally:
            self.training = None


register_own_hook = DistributedDataParallel.register_comm_hook  # before it is patched


def _is_accelerate_alone() -> bool:
    """Return whether Accelerate counts one process in a run that has several, and no GPU."""
    states = sys.modules.get("accelerate.state")
    if states is None or not states.is_initialized() or torch.accelerator.is_available():
        return False
    return bool(states.PartialState().num_processes == 1 < dist.get_world_size())
