"""A script's whole state, which a machine copies from a peer or loads from its disk.

The state has the model, the optimisers and the objects passed to ``optimizer.register_state()``.
"""

import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from offbeat.core import system
from offbeat.core.errors import ComputeError, ConfigError
from offbeat.core.parameter_vector import get_local
from offbeat.runtime.distributed.model.optimizer_set import OptimizerSet, is_trained
from offbeat.runtime.distributed.model.optimizer_state import (
    load_optimizer_state,
    read_optimizer_state,
)
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.model.step_randomness import StepRandomness
from offbeat.runtime.distributed.state.changed_settings import ChangedSettings
from offbeat.runtime.distributed.state.loop_history import LoopHistory
from offbeat.runtime.distributed.state.mappings import Loan, copy_from_file
from offbeat.runtime.distributed.state.model_state import ModelState
from offbeat.runtime.distributed.state.quantised_shards import (
    find_quantised_shards,
    load_quantised_shard,
)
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
from offbeat.runtime.distributed.state.shards import gather_on_host, is_sharded, shard_like
from offbeat.runtime.distributed.state.state_codec import LARGE_BYTES, StateLayout
from offbeat.runtime.distributed.state.step_end import (
    ObjectSnapshots,
    copy_cheaply,
    is_trainer_progress,
)
from offbeat.runtime.distributed.state.trees import (
    Group,
    KeyPath,
    copy_containers,
    copy_tensor,
    is_finite,
    iterate_leaves,
    list_device_paths,
    load_settings,
    place_tree_like,
    select_settings,
)
from offbeat.runtime.distributed.torch_internals import map_leaves

log = logging.getLogger("offbeat")


class StepEnd(NamedTuple):
    """A snapshot of the script at the moment when the batches of ``step`` had ended.

    The registered objects of that moment are in ``ObjectSnapshots``.
    """

    step: int
    groups: list[Group]
    epochs: EpochHistory
    before_batch: dict[str, Any]  # the earlier states of the schedulers that step within a batch
    owed: list[str]  # such schedulers that an error has kept from following the optimiser's step


class ScriptState:
    """Reads and loads the model, the optimisers and the registered objects of a script.

    Some of the state changes with each optimiser step, as an average of the weights does. Some
    changes with each pass of the script's loop, as a scheduler does. So a state belongs to one step
    of the run, and stays *pending* until the script has reached the same place in that step.

    Suppose that a machine loses its connection at step 100, and copies a state of step 500. Its
    outer loop still runs steps 100 to 499, but ``optimizer.batches()`` yields nothing in them. At
    step 500, ``finish_load`` loads the rest of the state. A restarted script can *jump* instead, by
    beginning its loop at ``optimizer.run_step``.

    If the state has shards, all their processes must make each call.

    Attributes:
        model: Reads and loads the model's part.
        pending: The state that ``load`` has received, while it is pending.
        setup: The script's settings at the time of ``start``.
        history: What the script's loop has changed since then.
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
        self._has_jumped = False  # whether the script has jumped to the pending state's step
        self._schedulers: dict[str, Any] = {}
        self._step_end: StepEnd | None = None
        self._is_between_steps = False

    def _list_optimizers(self) -> list[Optimizer]:
        return list(self._optimizers.in_use.values())

    def _list_groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self._list_optimizers() for group in optimizer.param_groups]

    def _name_parameters(self) -> dict[str, Tensor]:
        return {**self._parameters.trainable, **self._parameters.frozen}

    # -- The script's settings ---------------------------------------------------------------------

    def start(self) -> None:
        """Record what the script has set up, before any state is loaded."""
        position, optimizers = self._position, self._list_optimizers()
        for name, registered in position.objects.items():
            scheduler = unwrap_scheduler(registered)
            if find_scheduled_groups(scheduler, optimizers):
                self._schedulers[name] = scheduler
        states = {
            name: registered.state_dict()
            for name, registered in position.objects.items()
            if not is_trainer_progress(registered)
        }
        is_new = position.used_optimizers.isdisjoint(optimizers)
        has_progress = bool(position.step or position.has_plain_state)
        has_checkpoint = has_progress and not position.has_started
        is_fresh = is_new and not has_checkpoint and not any(map(is_trained, optimizers))
        position.used_optimizers.update(optimizers)
        position.has_started = True
        if is_new:
            position.moved_settings = set()
        groups = self._list_groups()
        self.setup = read_setup(groups, self._schedulers, states, position.step, is_fresh)
        self.history = LoopHistory(self._list_groups, self._schedulers, position.moved_settings)
        self._snapshots = ObjectSnapshots(dict(position.objects), states, self._schedulers)

    def compare_with(self, state: dict[str, Any]) -> ChangedSettings:
        """Return how this script's settings differ from those in a saved ``state``."""
        groups, optimizers = self._list_groups(), self._list_optimizers()
        indices = {id(group): index for index, group in enumerate(groups)}
        scheduled = {
            name: [indices[id(group)] for group in find_scheduled_groups(scheduler, optimizers)]
            for name, scheduler in self._schedulers.items()
        }
        objects = self._position.objects | self._schedulers
        return ChangedSettings(state, self.setup, groups, objects, scheduled)

    # -- Following the loop ------------------------------------------------------------------------

    def begin_step(self) -> None:
        """Record that a step of the run begins, so the code after the last step has finished."""
        self.end_pass()
        self._snapshots.ahead = set()
        self._is_between_steps = False
        self.history.compare(
            self._position.step, is_between_steps=True, is_pending=self.pending is not None
        )

    def end_pass(self) -> None:
        """Undo the updates that the script has made twice by repeating the code after a step.

        This is called before the next step, and at the end of the run.
        """
        if self._is_between_steps:
            self._snapshots.undo_repeated_updates()

    def end_step(self, has_stepped: bool, is_interrupted: bool) -> None:
        """Record that a step's batches have ended, and take the snapshot of that moment.

        ``has_stepped`` is whether the optimiser has stepped on any of these batches.
        """
        position, history, snapshots = self._position, self.history, self._snapshots
        if has_stepped and not is_interrupted:
            history.note_batch()
        in_batch = history.stepped_in_batch or set()
        owed = in_batch - history.list_stepped() if has_stepped else set()
        history.compare(
            position.step + 1, is_between_steps=False, is_pending=self.pending is not None
        )
        self._is_between_steps = self.pending is None
        if self._is_between_steps:
            before = {name: state for name, state in snapshots.states.items() if name in in_batch}
            groups = [copy_cheaply(select_settings(group)) for group in self._list_groups()]
            epochs = replace(position.epochs)
            self._step_end = StepEnd(position.step, groups, epochs, before, sorted(owed))
            snapshots.take(position.objects)

    @contextmanager
    def applying_round(self) -> Iterator[None]:
        """Return a context for applying a round, in which the optimiser's hooks may run.

        What the hooks do to registered objects belongs to the model, and is not repeated.
        """
        watched = self._snapshots.list_watched() if self._is_between_steps else ()
        yield
        self._snapshots.take(watched)

    @property
    def can_repeat_step(self) -> bool:
        """Whether ``read`` can return the state from the end of the last step's batches."""
        end = self._step_end
        return self._is_between_steps and end is not None and end.step == self._position.step - 1

    def is_pass_incomplete(self, has_ended: bool) -> bool:
        """Between two steps, return whether the code that follows a step may be unfinished.

        If so, a restarted script has to repeat that code, such as ``scheduler.step()``.
        ``has_ended`` is whether the script has left its loop.
        """
        if has_ended:  # it may have left its loop before the scheduler's step
            return self.history.is_schedule_due(self._position.step)
        snapshots = self._snapshots
        if snapshots.list_unchanged() - self.history.list_stepped():
            return True  # an object may still be waiting for its update
        if "lr" in self.history.moved and not self._schedulers:
            return True  # the script sets the rate by hand, and may not have done so yet
        if snapshots.ahead:
            return True  # the script is repeating this code already
        # All objects have been updated. An object that cannot be taken back may count epochs, so
        # the code is repeated only if there is no such object.
        return not snapshots.list_ahead()

    # -- Reading ---------------------------------------------------------------------------------

    def read(self, repeats_step: bool, known: Mapping[str, bytes]) -> dict[str, Any]:
        """Return the script's state.

        Args:
            repeats_step: Whether to return the state from the end of the last step's batches, so
                that the receiver repeats the code after them. Otherwise it is the current state.
            known: The digests of the frozen parameters that the receiver has, which are left out.
        """
        optimizers = self._list_optimizers()
        names = {id(p): name for name, p in self._name_parameters().items()}
        of_step = self.pending and self.pending["of step"]
        shards = find_quantised_shards(optimizers)
        states = list(map(read_optimizer_state, optimizers))
        if shards:
            states = map_leaves(Tensor, lambda tensor: shards.get(id(tensor), tensor), states)
        return {
            "model": self.model.read(known),
            "optimizers": states,
            "group names": [
                [[names.get(id(p)) for p in group["params"]] for group in optimizer.param_groups]
                for optimizer in optimizers
            ],
            "randomness": self._randomness.read(optimizers),
            "of step": of_step or self._read_step(self._step_end if repeats_step else None),
        }

    def _read_step(self, end: StepEnd | None) -> dict[str, Any]:
        """Return the part of the state that belongs to a step: as of ``end``, or as of now."""
        position, snapshots = self._position, self._snapshots
        groups = list(map(select_settings, self._list_groups()))
        copies = snapshots.states if end else {}
        objects = {
            name: copies[name] if name in copies else registered.state_dict()
            for name, registered in position.objects.items()
        }
        state = {
            "step": position.step,
            "is in step": position.is_in_step,
            "position": position.state(end.epochs if end else None),
            "groups": groups,
            "objects": objects,
            "on device": {name: list_device_paths(saved) for name, saved in objects.items()},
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
        """Raise ConfigError if an optimiser or a registered object cannot be copied.

        Entries of the model that cannot be copied only cause a warning.
        """
        for optimizer in self._list_optimizers():
            StateLayout(
                read_optimizer_state(optimizer),
                f"optimizer: {type(optimizer).__name__}.state_dict()",
            )
        for name, registered in self._position.objects.items():
            StateLayout(registered.state_dict(), f"register_state(): {name}.state_dict()")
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
        for optimizer, saved, names in zip(
            optimizers, state["optimizers"], state["group names"], strict=True
        ):
            self._add_missing_groups(optimizer, saved, names)
            _load_optimizer(optimizer, saved, set(state["keys"]))
        self._randomness.load(state["randomness"], optimizers)
        self._has_jumped &= state is self.pending
        self.pending = state
        self._is_between_steps = False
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
        """The step of the run to which the model's weights belong."""
        return self._position.step if self.pending is None else self.pending["of step"]["step"]

    @property
    def is_behind(self) -> bool:
        """Whether the script has yet to reach the step of the state that it has copied."""
        return self._position.step < self.step

    @property
    def repeats_step(self) -> bool:
        """Whether the pending state is from the end of a step's batches.

        The script then repeats the code that follows these batches.
        """
        return self.pending is not None and self.pending["of step"]["is repeated"]

    def jump_to_step(self, may_go_back: bool) -> bool:
        """Between two steps, try to continue at the pending state's step. Return whether it did."""
        position, step = self._position, self.step
        if self.pending is None or self._has_jumped:
            return False
        if step < position.step and not may_go_back:
            return False
        of_step = self.pending["of step"]
        if step != position.step:
            if not self.may_jump(step):
                return False
            history, stage = position.history, position.stage
            position.restore(of_step["position"])
            position.step, position.history, position.stage = step, history, stage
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
        """Write into the saved ``groups`` what the loop has set while the state was pending.

        So a script whose loop sets other values than the saved run's keeps its own values.
        """
        before = copy_containers(groups)
        for (index, key), value in self.history.find_own_values(groups, self._has_jumped).items():
            # A group that the run has added came with its latest rate. A loop that has passed
            # through the earlier steps has therefore decayed it a second time.
            if self._has_jumped or index < len(self.setup["groups"]):
                groups[index][key] = copy_containers(value)
        if changes := find_group_changes(before, groups):
            self.history.moved.update(change.path[0] for change in changes)
            log.warning("at step %d, the loop changes %s.", self.step, describe_changes(changes))

    def _load_objects(self, states: Mapping[str, Any]) -> None:
        assert self.pending is not None
        of_step, keys = self.pending["of step"], set(self.pending["keys"])
        for name, registered in self._position.objects.items():
            self._load_object(registered, states[name], set(of_step["on device"].get(name, ())))
        for group, saved in zip(self._list_groups(), of_step["groups"], strict=False):
            load_settings(group, {key: value for key, value in saved.items() if key not in keys})
        self.history.restart()

    def _load_object(self, registered: Any, state: Any, device_paths: set[KeyPath]) -> None:
        """Load a registered object. It gets copies of the host's tensors only if it keeps them."""

        def load(hand_over: Callable[[Tensor], Tensor] | None) -> None:
            device = self._parameters.device
            registered.load_state_dict(
                place_tree_like(state, registered.state_dict(), device, device_paths, hand_over)
            )

        if getattr(type(registered), "load_state_dict", None) is torch.nn.Module.load_state_dict:
            load(None)
            return
        has_shards = any(is_sharded(leaf) for _, leaf in iterate_leaves(registered.state_dict()))
        loan = Loan()
        load(loan.lend)
        is_kept = loan.end()  # a single view would keep the whole file in memory
        if has_shards:
            is_kept = any(gather_on_host(is_kept))  # loading shards is collective
        if is_kept:
            system.release_freed_memory()  # glibc often puts the copies beside the dropped tensors
            load(copy_from_file)

    def reset_bad_moments(self) -> None:
        """Delete the optimiser state of each parameter for which that state is not finite."""
        for optimizer in self._list_optimizers():
            for p, state in list(optimizer.state.items()):
                tensors = [
                    get_local(value) for value in state.values() if isinstance(value, Tensor)
                ]
                if not all(map(is_finite, tensors)):
                    del optimizer.state[p]


def _is_scheduler(candidate: object) -> bool:
    return isinstance(candidate, LRScheduler) or hasattr(candidate, "optimizer")


def _load_optimizer(optimizer: Optimizer, saved: dict[str, Any], state_keys: set[str]) -> None:
    """Load an optimiser's state, but keep the settings that the script's scheduler controls.

    Of the groups' entries, only the ``state_keys`` and those that a group lacks are loaded.
    """
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    saved = copy_containers(saved)
    if "state" in saved:
        getattr(optimizer, "state", {}).clear()  # so that there is room for the new state
    for index, state in saved.get("state", {}).items():
        if isinstance(index, int):
            saved["state"][index] = _place_like(state, parameters[index])
    groups = list(optimizer.param_groups)  # the script may hold them
    load_optimizer_state(optimizer, saved)
    for own, loaded in zip(groups, optimizer.param_groups, strict=True):
        own.update({key: loaded[key] for key in loaded if key in state_keys or key not in own})
    optimizer.param_groups[:] = groups


def _place_like(state: Any, parameter: Tensor) -> Any:
    """Return a parameter's optimiser ``state``, sharded like it and in separate memory."""

    def place(tensor: Tensor) -> Tensor:
        if is_sharded(tensor):
            return tensor
        is_view = not tensor.is_sparse and tensor.nbytes >= LARGE_BYTES
        copy = copy_tensor(tensor, get_local(parameter).device) if is_view else tensor
        return shard_like(copy, parameter)

    if isinstance(state, dict):
        state = {key: load_quantised_shard(value, parameter) for key, value in state.items()}
    return map_leaves(Tensor, place, state)
