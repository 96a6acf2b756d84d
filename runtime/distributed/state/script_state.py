"""What a machine copies from a peer or from its disk: model, optimisers and registered objects."""

import logging
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from offbeat.core.errors import ComputeError, ConfigError
from offbeat.core.parameter_vector import get_local
from offbeat.runtime.distributed.model.optimizer_set import OptimizerSet
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.model.step_randomness import StepRandomness
from offbeat.runtime.distributed.state.model_state import ModelState
from offbeat.runtime.distributed.state.run_position import RunPosition
from offbeat.runtime.distributed.state.shards import shard_like
from offbeat.runtime.distributed.state.state_codec import LARGE_BYTES, StateLayout
from offbeat.runtime.distributed.torch_internals import map_leaves

log = logging.getLogger("offbeat")


class ScriptState:
    """Reads and loads that state. If it has shards, all their processes must make each call.

    Some of it changes with each step of the optimiser, as an average of the weights does. Some
    changes with each pass of the script's loop, as a scheduler does. So a state is of one step of
    the run, and stays *pending* until the script has reached the same place in that step. A script
    that cannot jump there passes through the steps in between without batches.

    Attributes:
        model: The model's part.
        pending: What ``read`` has returned elsewhere, while it is pending.
    """

    def __init__(
        self, parameters: LoopParameters, optimizers: OptimizerSet, position: RunPosition
    ) -> None:
        self._parameters = parameters
        self._optimizers = optimizers
        self._position = position
        self.model = ModelState(parameters)
        self._randomness = optimizers.randomness = StepRandomness(parameters.device)
        self.pending: dict[str, Any] | None = None
        self._has_jumped = False  # to the pending state's step
        self._marks: list[object] = []  # of the schedulers in the last two steps

    def _list_optimizers(self) -> list[Optimizer]:
        return list(self._optimizers.in_use.values())

    def _list_groups(self) -> list[dict[str, Any]]:
        return [group for one in self._list_optimizers() for group in one.param_groups]

    def _name_parameters(self) -> dict[str, Tensor]:
        return {**self._parameters.trainable, **self._parameters.frozen}

    # -- Reading ---------------------------------------------------------------------------------

    def _mark_schedulers(self) -> list[object]:
        return [getattr(one, "last_epoch", None) for one in self._position.objects.values()]

    def note_step(self) -> None:
        """Note where the schedulers are at the beginning of a step of the run."""
        self._marks = [*self._marks[-1:], self._mark_schedulers()]

    @property
    def is_schedule_behind(self) -> bool:
        """Between two steps, whether a scheduler that moves with each has yet to do so."""
        marks = self._marks
        return len(marks) == 2 and marks[0] != marks[1] == self._mark_schedulers()

    def read(self, step: int, is_in_step: bool, known: Mapping[str, bytes]) -> dict[str, Any]:
        """Return it as of a place before or in a ``step``, without ``known`` frozen parameters."""
        position, optimizers = self._position, self._list_optimizers()
        names = {id(p): name for name, p in self._name_parameters().items()}
        of_step = self.pending and self.pending["of step"]
        return {
            "model": self.model.read(known),
            "optimizers": [one.state_dict() for one in optimizers],
            "group names": [
                [[names.get(id(p)) for p in group["params"]] for group in one.param_groups]
                for one in optimizers
            ],
            "randomness": self._randomness.read(optimizers),
            "of step": of_step
            or {
                "step": step,
                "is in step": is_in_step,
                "position": position.state(),
                "groups": list(map(_select_settings, self._list_groups())),
                "objects": {name: one.state_dict() for name, one in position.objects.items()},
            },
        }

    def check_encodable(self) -> None:
        """Raise ConfigError if an optimiser or an object cannot be copied, and warn of the rest."""
        for optimizer in self._list_optimizers():
            StateLayout(
                optimizer.state_dict(), f"optimizer: {type(optimizer).__name__}.state_dict()"
            )
        for name, one in self._position.objects.items():
            StateLayout(one.state_dict(), f"register_state(): {name}.state_dict()")
        self.model.read(self.model.frozen_digests)

    # -- Loading ---------------------------------------------------------------------------------

    @torch.no_grad()
    def load(self, state: dict[str, Any]) -> None:
        """Load the model and the optimisers. The rest is pending until ``finish_load``."""
        self.model.load(state["model"])
        optimizers = self._list_optimizers()
        if len(optimizers) != len(state["optimizers"]):
            raise ConfigError(
                f"optimizer: the model has {len(optimizers)} here, but the run has "
                f"{len(state['optimizers'])}. Wrap all of them before reading run_step."
            )
        for one, saved, names in zip(
            optimizers, state["optimizers"], state["group names"], strict=True
        ):
            self._add_missing_groups(one, saved, names)
            _load_optimizer(one, saved, set(state["keys"]))
        self._randomness.load(state["randomness"], optimizers)
        self._has_jumped &= state is self.pending
        self.pending = state

    def _add_missing_groups(
        self, optimizer: Optimizer, saved: dict[str, Any], names: list[list[str]]
    ) -> None:
        """Add the parameter groups that the run has added since its start."""
        named = self._name_parameters()
        own = [list(map(id, group["params"])) for group in optimizer.param_groups]
        theirs = [[named.get(name) for name in group] for group in names]
        if own != [list(map(id, group)) for group in theirs[: len(own)]]:
            raise ConfigError(
                "optimizer: its parameter groups differ from those of the run. Build the same "
                "groups in the same order on all machines."
            )
        for index in range(len(own), len(theirs)):
            group = saved["param_groups"][index]
            labels = group.get("param_names")
            members = list(zip(labels, theirs[index], strict=True)) if labels else theirs[index]
            optimizer.add_param_group(_select_settings(group) | {"params": members})
            self._optimizers.copied_groups.append(set(map(id, theirs[index])))

    @property
    def step(self) -> int:
        """The step of the run that the model is of."""
        return self._position.step if self.pending is None else self.pending["of step"]["step"]

    @property
    def is_behind(self) -> bool:
        """Whether the script has yet to reach the step of the state that it has copied."""
        return self._position.step < self.step

    def jump_to_step(self, may_go_back: bool) -> bool:
        """Between two steps, continue at that of the pending state. Return whether it has."""
        position, step = self._position, self.step
        if self.pending is None or self._has_jumped or (step < position.step and not may_go_back):
            return False
        of_step = self.pending["of step"]
        if step != position.step:
            if not self.may_jump(step):
                return False
            history = position.history, position.stage
            position.restore(of_step["position"])
            position.step, (position.history, position.stage) = step, history
        self._has_jumped = True
        self._load_objects()
        if not of_step["is in step"]:
            self.pending = None
        return True

    def may_jump(self, step: int) -> bool:
        """Return whether the script can continue at another ``step``, and warn if it cannot."""
        position = self._position
        has_scheduler = any("initial_lr" in group for group in self._list_groups())
        if has_scheduler and not any(map(_is_scheduler, position.objects.values())):
            log.warning(
                "the learning-rate scheduler is not registered, so this machine passes through the "
                "steps up to %d without batches. To start there, call "
                "optimizer.register_state(scheduler=scheduler).",
                step,
            )
            return False
        return True

    def finish_load(self) -> None:
        """Load the rest of the pending state, whose step the script has reached.

        Raises:
            ComputeError: The script is beyond that step, and cannot go back without a restart.
        """
        if self._position.step > self.step:
            raise ComputeError(
                f"the run continues at step {self.step}, but this script is at step "
                f"{self._position.step} already. It must be restarted, and begin its loop at "
                "optimizer.run_step."
            )
        self._load_objects()
        self.pending = None

    def _load_objects(self) -> None:
        assert self.pending is not None
        of_step, keys = self.pending["of step"], set(self.pending["keys"])
        for name, one in self._position.objects.items():
            saved = _copy_containers(of_step["objects"][name])
            one.load_state_dict(_shard_tree_like(saved, one.state_dict()))
        for group, saved in zip(self._list_groups(), of_step["groups"], strict=False):
            group.update({k: one for k, one in _copy_containers(saved).items() if k not in keys})

    def reset_bad_moments(self) -> None:
        """Start the optimisers' states afresh for the parameters where they are not finite."""
        for optimizer in self._list_optimizers():
            for p, state in list(optimizer.state.items()):
                tensors = [get_local(one) for one in state.values() if isinstance(one, Tensor)]
                if not all(one.sum().isfinite() for one in tensors):
                    del optimizer.state[p]


def _is_scheduler(one: object) -> bool:
    return isinstance(one, LRScheduler) or hasattr(one, "optimizer")


def _select_settings(group: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in group.items() if key not in ("params", "param_names")}


def _copy_containers(tree: Any) -> Any:
    """Return a copy that shares only the large tensors, since a state may be loaded twice."""
    if isinstance(tree, Tensor):
        return tree if tree.is_sparse or tree.nbytes >= LARGE_BYTES else tree.clone()
    if isinstance(tree, dict):
        copy = tree.copy()
        dict.update(copy, {key: _copy_containers(value) for key, value in tree.items()})
        return copy
    return type(tree)(map(_copy_containers, tree)) if type(tree) in (list, tuple, set) else tree


def _shard_tree_like(whole: Any, example: Any) -> Any:
    if isinstance(whole, dict) and isinstance(example, dict):
        for key, value in whole.items():
            whole[key] = _shard_tree_like(value, example.get(key))
    return shard_like(whole, example)


def _load_optimizer(optimizer: Optimizer, saved: dict[str, Any], state_keys: set[str]) -> None:
    """Load its state, but leave the settings with which the script's scheduler goes on."""
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    saved = _copy_containers(saved)
    if "state" in saved:
        getattr(optimizer, "state", {}).clear()  # so that there is room for the new one
    for index, state in saved.get("state", {}).items():
        if isinstance(index, int):
            saved["state"][index] = _place_like(state, parameters[index])
    groups = list(optimizer.param_groups)  # the script may hold them
    optimizer.load_state_dict(saved)
    for own, loaded in zip(groups, optimizer.param_groups, strict=True):
        own.update({key: loaded[key] for key in loaded if key in state_keys or key not in own})
    optimizer.param_groups[:] = groups


def _place_like(state: Any, parameter: Tensor) -> Any:
    """Return a parameter's state with its sharding, and in memory of its own."""

    def place(tensor: Tensor) -> Tensor:
        is_view = not tensor.is_sparse and tensor.nbytes >= LARGE_BYTES
        copy = tensor.to(get_local(parameter).device, copy=True) if is_view else tensor
        return shard_like(copy, parameter)

    return map_leaves(Tensor, place, state)
