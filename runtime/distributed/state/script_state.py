"""What a machine copies from a peer or from its disk: model, optimisers and registered objects."""

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from offbeat.core.errors import ComputeError, ConfigError
from offbeat.core.parameter_vector import get_local
from offbeat.runtime.distributed.model.optimizer_set import OptimizerSet, is_trained
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.model.step_randomness import StepRandomness
from offbeat.runtime.distributed.state.changed_settings import ChangedSettings
from offbeat.runtime.distributed.state.loop_history import LoopHistory
from offbeat.runtime.distributed.state.model_state import ModelState
from offbeat.runtime.distributed.state.run_position import EpochHistory, RunPosition
from offbeat.runtime.distributed.state.schedulers import (
    can_step_alone,
    find_scheduled_groups,
    unwrap_scheduler,
)
from offbeat.runtime.distributed.state.script_setup import (
    ScriptSetup,
    describe_changes,
    find_group_changes,
    read_setup,
)
from offbeat.runtime.distributed.state.shards import shard_like
from offbeat.runtime.distributed.state.state_codec import LARGE_BYTES, StateLayout
from offbeat.runtime.distributed.state.step_end import (
    ObjectSnapshots,
    copy_cheaply,
    is_trainer_progress,
)
from offbeat.runtime.distributed.state.trees import (
    Group,
    copy_containers,
    list_device_paths,
    load_settings,
    place_tree_like,
    select_settings,
)
from offbeat.runtime.distributed.torch_internals import map_leaves

log = logging.getLogger("offbeat")


class StepEnd(NamedTuple):
    """The script when the batches of a ``step`` had ended. ``ObjectSnapshots`` has its objects."""

    step: int
    groups: list[Group]
    epochs: EpochHistory
    before_batch: dict[str, Any]  # the states of the schedulers that the batch itself steps
    owed: list[str]  # those of them that an error has kept from following the optimiser's step


class ScriptState:
    """Reads and loads that state. If it has shards, all their processes must make each call.

    Some of it changes with each step of the optimiser, as an average of the weights does. Some
    changes with each pass of the script's loop, as a scheduler does. So a state is of one step of
    the run, and stays *pending* until the script has reached the same place in that step. A script
    that cannot jump there passes through the steps in between without batches.

    Attributes:
        model: The model's part.
        pending: What ``read`` has returned elsewhere, while it is pending.
        setup: What the script had set up, from ``start`` on.
        history: What its loop has changed since.
    """

    setup: ScriptSetup
    history: LoopHistory
    _snapshots: ObjectSnapshots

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
        self._schedulers: dict[str, Any] = {}
        self._step_end: StepEnd | None = None
        self._is_between_steps = False

    def _list_optimizers(self) -> list[Optimizer]:
        return list(self._optimizers.in_use.values())

    def _list_groups(self) -> list[dict[str, Any]]:
        return [group for one in self._list_optimizers() for group in one.param_groups]

    def _name_parameters(self) -> dict[str, Tensor]:
        return {**self._parameters.trainable, **self._parameters.frozen}

    # -- The script's settings ---------------------------------------------------------------------

    def start(self) -> None:
        """Note what the script has set up, before any state is loaded."""
        position, optimizers = self._position, self._list_optimizers()
        for name, one in position.objects.items():
            if find_scheduled_groups(unwrap_scheduler(one), optimizers):
                self._schedulers[name] = unwrap_scheduler(one)
        own = {name: one for name, one in position.objects.items() if not is_trainer_progress(one)}
        states = {name: one.state_dict() for name, one in own.items()}
        is_new = position.used_optimizers.isdisjoint(optimizers)
        has_checkpoint = not position.has_started and bool(
            position.step or position.has_plain_state
        )
        is_fresh = is_new and not (has_checkpoint or any(map(is_trained, optimizers)))
        position.used_optimizers.update(optimizers)
        position.has_started = True
        if is_new:
            position.moved_settings = set()
        groups = self._list_groups()
        self.setup = read_setup(groups, self._schedulers, states, position.step, is_fresh)
        self.history = LoopHistory(self._list_groups, self._schedulers, position.moved_settings)
        self._snapshots = ObjectSnapshots(dict(position.objects), states, self._schedulers)

    def compare_with(self, state: dict[str, Any]) -> ChangedSettings:
        """Return how this script's settings differ from those of a state."""
        groups, optimizers = self._list_groups(), self._list_optimizers()
        indices = {id(group): index for index, group in enumerate(groups)}
        scheduled = {
            name: [indices[id(group)] for group in find_scheduled_groups(one, optimizers)]
            for name, one in self._schedulers.items()
        }
        objects = self._position.objects | self._schedulers
        return ChangedSettings(state, self.setup, groups, objects, scheduled)

    # -- Following the loop ------------------------------------------------------------------------

    def begin_step(self) -> None:
        """Note that the script has done all that follows the last step."""
        self.end_pass()
        self._snapshots.ahead, self._is_between_steps = set(), False
        self.history.compare(self._position.step, True, self.pending is not None)

    def end_pass(self) -> None:
        """Undo what repeated code has done twice, before the next step or the end of the run."""
        if self._is_between_steps:
            self._snapshots.undo_repeated_updates()

    def end_step(self, has_stepped: bool, is_interrupted: bool) -> None:
        """Note that a step's batches have ended, and whether the model ``has_stepped`` in them."""
        position, history, snapshots = self._position, self.history, self._snapshots
        if has_stepped and not is_interrupted:
            history.note_batch()
        in_batch = history.stepped_in_batch or set()
        owed = in_batch - history.list_stepped() if has_stepped else set()
        history.compare(position.step + 1, False, self.pending is not None)
        self._is_between_steps = self.pending is None
        if self._is_between_steps:
            before = {name: one for name, one in snapshots.states.items() if name in in_batch}
            groups = [copy_cheaply(select_settings(group)) for group in self._list_groups()]
            epochs = replace(position.epochs)
            self._step_end = StepEnd(position.step, groups, epochs, before, sorted(owed))
            snapshots.take(position.objects)

    @contextmanager
    def applying_round(self) -> Iterator[None]:
        """What the optimiser's hooks do in the block belongs to the model, and is not repeated."""
        watched = self._snapshots.list_watched() if self._is_between_steps else ()
        yield
        self._snapshots.take(watched)

    @property
    def can_repeat_step(self) -> bool:
        """Whether a state can be that of the end of the last step's batches."""
        end = self._step_end
        return self._is_between_steps and end is not None and end.step == self._position.step - 1

    def is_pass_incomplete(self, has_ended: bool) -> bool:
        """Between two steps, return whether the script may not have done all that follows one."""
        if has_ended:  # it may have left its loop before the scheduler's step
            return self.history.is_schedule_due(self._position.step)
        # An object that cannot be taken back may count epochs. If all have moved, it need not be.
        snapshots = self._snapshots
        waiting = snapshots.list_unchanged() - self.history.list_stepped()
        is_set_by_hand = "lr" in self.history.moved and not self._schedulers
        return bool(waiting or is_set_by_hand or snapshots.ahead or not snapshots.list_ahead())

    # -- Reading ---------------------------------------------------------------------------------

    def read(self, repeats_step: bool, known: Mapping[str, bytes]) -> dict[str, Any]:
        """Return it without ``known`` frozen parameters: as of now, or of the last step's end."""
        optimizers = self._list_optimizers()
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
            "of step": of_step or self._read_step(self._step_end if repeats_step else None),
        }

    def _read_step(self, end: StepEnd | None) -> dict[str, Any]:
        position, snapshots = self._position, self._snapshots
        groups = list(map(select_settings, self._list_groups()))
        copies = snapshots.states if end else {}
        objects = {
            name: copies[name] if name in copies else one.state_dict()
            for name, one in position.objects.items()
        }
        state = {
            "step": position.step,
            "is in step": position.is_in_step,
            "position": position.state(end.epochs if end else None),
            "groups": groups,
            "objects": objects,
            "on device": {name: list_device_paths(one) for name, one in objects.items()},
            "is from disk": False,
            "is repeated": False,
            "ahead": sorted(snapshots.ahead) if position.is_in_step else [],
            "before batch": {},
            "owed": [],
        }
        if end is None:
            return state
        return state | {
            "step": end.step,
            "is in step": True,
            "groups": [*end.groups, *groups[len(end.groups) :]],
            "is repeated": True,
            "ahead": sorted(snapshots.list_ahead()),
            "before batch": end.before_batch,
            "owed": end.owed,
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
        self.pending, self._is_between_steps = state, False
        self.history.load(state["loop"])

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
            optimizer.add_param_group(select_settings(group) | {"params": members})
            self._optimizers.copied_groups.append(set(map(id, theirs[index])))

    @property
    def step(self) -> int:
        """The step of the run that the model is of."""
        return self._position.step if self.pending is None else self.pending["of step"]["step"]

    @property
    def is_behind(self) -> bool:
        """Whether the script has yet to reach the step of the state that it has copied."""
        return self._position.step < self.step

    @property
    def repeats_step(self) -> bool:
        """Whether the pending state is of a step whose batches had ended."""
        return self.pending is not None and self.pending["of step"]["is repeated"]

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
        self._load_objects(of_step["objects"] | of_step["before batch"])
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
        assert self.pending is not None
        of_step = self.pending["of step"]
        if of_step["is from disk"]:
            self._keep_own_settings(of_step["groups"])
        self._load_objects(of_step["objects"])
        for name in of_step["owed"]:
            if can_step_alone(self._schedulers[name]):
                self._schedulers[name].step()
        self._snapshots.ahead = set(of_step["ahead"])
        self.pending = None

    def _keep_own_settings(self, groups: list[Group]) -> None:
        """Write what a changed loop has set on its way to the run's step into saved ``groups``."""
        before = copy_containers(groups)
        for (index, key), value in self.history.find_own_values(groups, self._has_jumped).items():
            # A group that the run has added came with its latest rate. A loop that has passed
            # through the earlier steps has therefore decayed it a second time.
            if self._has_jumped or index < len(self.setup["groups"]):
                groups[index][key] = copy_containers(value)
        if changes := find_group_changes(before, groups):
            self.history.moved.update(one.path[0] for one in changes)
            log.warning("at step %d, the loop changes %s.", self.step, describe_changes(changes))

    def _load_objects(self, states: Mapping[str, Any]) -> None:
        assert self.pending is not None
        of_step, keys = self.pending["of step"], set(self.pending["keys"])
        for name, one in self._position.objects.items():
            state = place_tree_like(
                states[name],
                one.state_dict(),
                self._parameters.device,
                set(of_step["on device"].get(name, ())),
                copies=getattr(type(one), "load_state_dict", None)
                is not torch.nn.Module.load_state_dict,
            )
            one.load_state_dict(state)
        for group, saved in zip(self._list_groups(), of_step["groups"], strict=False):
            load_settings(group, {key: one for key, one in saved.items() if key not in keys})
        self.history.restart()

    def reset_bad_moments(self) -> None:
        """Start the optimisers' states afresh for the parameters where they are not finite."""
        for optimizer in self._list_optimizers():
            for p, state in list(optimizer.state.items()):
                tensors = [get_local(one) for one in state.values() if isinstance(one, Tensor)]
                if not all(one.sum().isfinite() for one in tensors):
                    del optimizer.state[p]


def _is_scheduler(one: object) -> bool:
    return isinstance(one, LRScheduler) or hasattr(one, "optimizer")


def _load_optimizer(optimizer: Optimizer, saved: dict[str, Any], state_keys: set[str]) -> None:
    """Load its state, but leave the settings with which the script's scheduler goes on."""
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    saved = copy_containers(saved)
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
