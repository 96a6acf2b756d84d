"""Writes the settings that a script has changed into the saved state that it is about to load.

Each setting has three values: the *old* script's at its start, the *new* script's at its start, and
the *run's* in the state. If old and new are equal, the run's value stays. Otherwise the state gets
the value that the new script would have at the run's step. torch's schedulers are recursive, so
that takes a replay of their steps.

A factor that a plateau or the loop has put on the rate is kept. For example, if the old script
began with ``lr=0.1``, the run is at 0.01 and the new script begins with 0.2, the run continues at
0.02.
"""

import inspect
import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch.optim.lr_scheduler import LambdaLR, LRScheduler

from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.state.schedulers import count_steps_to, replay_steps, replaying
from offbeat.runtime.distributed.state.script_setup import (
    PROGRESS_KEYS,
    Change,
    ScriptSetup,
    describe_schedule,
    find_changes,
    find_group_changes,
    has_named_entries,
    is_clock_reading,
    is_from_closure,
)
from offbeat.runtime.distributed.state.trees import (
    Group,
    convert_to_plain,
    copy_containers,
    load_settings,
    place_tree_like,
    select_settings,
)

SCHEDULE_KEYS = {"lr", "initial_lr", "max_lr", "min_lr", "max_momentum", "base_momentum"}
CYCLED_KEYS = {"momentum", "betas"}
# Without a record of the loop's edits, these count as settings that no loop changes.
USUAL_CONSTANTS = {"weight_decay", "eps", "nesterov", "amsgrad", *SCHEDULE_KEYS} - {"lr"}


class Replayed(NamedTuple):
    """The groups and scheduler states of a setup, after each scheduler's ``counts`` steps."""

    groups: list[Group]
    schedulers: dict[str, Any]
    counts: dict[str, int]


class ChangedSettings:
    """Compares a script's settings with those in a saved ``state``, and updates the state.

    Args:
        state: What ``ScriptState.read`` has returned, with its setup and its loop's history.
        setup: This script's setup.
        groups: This script's parameter groups.
        objects: This script's registered objects, by name.
        scheduled: For each scheduler among these objects, the indices of its groups.

    Attributes:
        changes: The settings that ``apply`` changes.
        unclear: Values that differ too, but may be progress. The state keeps its own values.
    """

    def __init__(
        self,
        state: dict[str, Any],
        setup: ScriptSetup,
        groups: Sequence[Group],
        objects: Mapping[str, Any],
        scheduled: Mapping[str, Sequence[int]],
    ) -> None:
        self._state = state
        self._new = setup
        self._groups = groups
        self._objects = objects
        self._scheduled = scheduled
        self._run_groups: list[Group] = state["of step"]["groups"]
        self._run_objects: dict[str, Any] = state["of step"]["objects"]
        self.unclear: list[Change] = []
        saved: ScriptSetup | None = state["setup"]
        self._is_exact = saved is not None and _are_comparable(saved, setup, scheduled)
        self._old = old = saved if saved and self._is_exact else self._infer_old_setup(saved)
        of_groups = find_group_changes(old["groups"], setup["groups"])
        of_schedulers = [
            change
            for name in scheduled
            for change in find_changes(
                name, describe_schedule(old, name), describe_schedule(setup, name)
            )
        ]
        # A reading of the clock differs in every start of the same script, and so does the first
        # rate that a schedule computes from it.
        if any(is_clock_reading(change.new) for change in of_schedulers):
            of_schedulers = [change for change in of_schedulers if not is_clock_reading(change.new)]
            of_groups = [change for change in of_groups if not self.is_from_closure(change)]
        has_new_rates = any(change.path[0] in SCHEDULE_KEYS for change in of_groups)
        # A state of format 1 has no setup, so a changed function would not be noticed.
        has_unknown_function = saved is None and any(
            isinstance(registered, LambdaLR) for registered in objects.values()
        )
        self._has_new_schedule = bool(of_schedulers) or has_new_rates or has_unknown_function
        self._of_objects = self._compare_other_objects()
        self.changes = [*of_groups, *of_schedulers, *self._of_objects]

    # -- Comparing -------------------------------------------------------------------------------

    def is_from_closure(self, change: Change) -> bool:
        """Return whether a change is in what a schedule's function reads or has computed."""
        return is_from_closure(self._new, change.owner, change.path)

    def _infer_old_setup(self, saved: ScriptSetup | None) -> ScriptSetup:
        """Guess the old setup: the new setup, with the run's values for the run's constants.

        This is needed if a script has loaded a checkpoint, and so was not at its start, and for a
        state of format 1, which has no setup.
        """
        new, moved = self._new, set(self._state["loop"]["moved"])
        old = new.copy()
        old["groups"], old["schedulers"] = [], {}
        for index, (own, run) in enumerate(zip(new["groups"], self._run_groups, strict=False)):
            constants = run.keys() - moved if saved else _assume_constants(own, run)
            old["groups"].append(
                own | {key: run[key] for key in own if key in run and key in constants}
            )
            if "lr" in own and "lr" not in constants and "initial_lr" not in own:
                self.unclear += find_changes(f"group {index}", run, {"lr": own["lr"]})
        # A scheduler's base is progress too, if the rate had moved before it was created.
        progress = PROGRESS_KEYS | ({"base_lrs"} if "initial_lr" in moved else set())
        for name, own in new["schedulers"].items():
            run = self._run_objects[name]
            is_of_torch = type(self._objects[name]).__module__ == LRScheduler.__module__
            if saved:
                first = saved["schedulers"].get(name)
            elif is_of_torch:
                first = run
            else:
                first = None
            old["schedulers"][name] = _take_constants(own, run, first, progress)
        if saved:
            old["classes"] = new["classes"] | saved["classes"]
            old["functions"] = new["functions"] | saved["functions"]
        return old

    def _compare_other_objects(self) -> list[Change]:
        """Return the changed settings of the registered objects that are not schedulers.

        An entry is a setting if the constructor takes it, and the run has not changed it.
        """
        changes: list[Change] = []
        if self._new["step"]:  # the objects are no longer as they were constructed
            return changes
        for name, new in self._new["values"].items():
            old, run = self._old["values"].get(name, {}), self._run_objects[name]
            arguments = inspect.signature(type(self._objects[name]).__init__).parameters
            if not has_named_entries(old, new):
                continue
            for change in find_changes(name, old, new):
                key = change.path[0]
                is_constant = convert_to_plain(run.get(key)) == change.old
                is_setting = key.lstrip("_") in arguments and not isinstance(change.new, str)
                if is_constant and is_setting:
                    changes.append(change)
                else:
                    self.unclear.append(change)
        return changes

    # -- Changing the state ----------------------------------------------------------------------

    def apply(self) -> None:
        """Write the changes into the state, and leave the script's objects as they are.

        Raises:
            ConfigError: The run cannot continue with this script.
        """
        old, new = self._old, self._new
        if len(old["groups"]) != len(new["groups"]):
            raise ConfigError(
                f"optimizer: it has {len(new['groups'])} parameter groups, but the run began with "
                f"{len(old['groups'])}."
            )
        before = Replayed(old["groups"], old["schedulers"], counts={})
        after = Replayed(new["groups"], new["schedulers"], counts={})
        if self._has_new_schedule:
            after = self._replay(new)
            has_old_code = (old["classes"], old["functions"]) == (new["classes"], new["functions"])
            can_replay = self._is_exact and has_old_code
            before = self._replay(old) if can_replay else self._infer_old_replay(after)
        replayed = {index for name in after.counts for index in self._scheduled[name]}
        for index, (first, second) in enumerate(zip(before.groups, after.groups, strict=True)):
            run = self._run_groups[index]
            merged = _merge(first, second, run)
            if all(group.get("lr") is not None for group in (first, second, run)):
                has_base = index not in replayed and "initial_lr" in first.keys() & second.keys()
                key = "initial_lr" if has_base else "lr"
                merged["lr"] = _scale_rate(first[key], second[key], run["lr"])
            run.update(merged)
        if self._has_new_schedule:
            for name in self._scheduled:
                self._change_scheduler(name, before, after)
        for change in self._of_objects:
            self._run_objects[change.owner][change.path[0]] = change.new
        if self.changes:
            self._change_added_groups()
            self._change_optimizers()

    def _replay(self, setup: ScriptSetup) -> Replayed:
        """Return the groups and schedulers that a script with ``setup`` has at the run's step."""
        schedulers = {name: self._objects[name] for name in self._scheduled}
        try:
            self._load_setup(setup)
            with replaying(schedulers.values()):
                found = {
                    name: count_steps_to(scheduler, self._run_objects[name])
                    for name, scheduler in schedulers.items()
                }
                counts = {name: count for name, count in found.items() if count is not None}
                self._load_setup(setup)
                replay_steps(schedulers, counts, self._state["loop"]["moves"])
            groups = copy_containers(list(map(select_settings, self._groups)))
            states = {
                name: copy_containers(scheduler.state_dict())
                for name, scheduler in schedulers.items()
            }
        except Exception as error:  # in the script's own scheduler too
            raise ConfigError(
                f"scheduler: the changed schedule cannot reach step "
                f"{self._state['of step']['step']} of the run ({error})."
            ) from error
        finally:
            self._load_setup(self._new)
        return Replayed(groups, states, counts)

    def _load_setup(self, setup: ScriptSetup) -> None:
        for name, state in setup["schedulers"].items():
            scheduler = self._objects[name]
            scheduler.load_state_dict(place_tree_like(state, scheduler.state_dict()))
        for group, settings in zip(self._groups, setup["groups"], strict=True):
            load_settings(group, settings)

    def _infer_old_replay(self, after: Replayed) -> Replayed:
        """Stand in for a replay of the old script, whose code is gone.

        The rates that its schedulers have last set are read from the state.
        """
        groups, states = copy_containers((self._old["groups"], self._old["schedulers"]))
        moves = self._state["loop"]["moves"]
        for name in sorted(self._scheduled, key=lambda name: moves.get(name, [0])[-1]):
            is_replaced = self._old["classes"][name] != self._new["classes"][name]
            if name not in after.counts and not is_replaced:
                continue
            states[name] = run = self._run_objects[name]
            rates = run.get("_last_lr", ()) if isinstance(run, dict) else ()
            for place, index in enumerate(self._scheduled[name]):
                group = self._run_groups[index]
                keys = {"lr", *(CYCLED_KEYS if "max_momentum" in group else ())}
                groups[index] |= {key: group[key] for key in keys & group.keys()}
                if place < len(rates):
                    groups[index]["lr"] = rates[place]
        return Replayed(groups, states, after.counts)

    def _change_scheduler(self, name: str, before: Replayed, after: Replayed) -> None:
        state = after.schedulers[name]
        if self._old["classes"][name] == self._new["classes"][name]:
            state = _merge(before.schedulers[name], state, self._run_objects[name])
        self._run_objects[name] = state
        self._state["of step"]["before batch"].pop(name, None)
        if not isinstance(state, dict) or name in after.counts:
            return
        groups = [self._run_groups[index] for index in self._scheduled[name]]
        starts = [self._new["groups"][index]["lr"] for index in self._scheduled[name]]
        if not after.counts:
            for group, start, least in zip(groups, starts, state.get("min_lrs", ()), strict=False):
                group["lr"] = max(group["lr"], min(start, least))
        if "_last_lr" in state:
            state["_last_lr"] = [group["lr"] for group in groups]

    def _change_added_groups(self) -> None:
        """Update the groups that the loop has added, where they shared a setting with group 0."""
        old, new = self._old["groups"][0], self._new["groups"][0]
        for index in range(len(self._new["groups"]), len(self._run_groups)):
            group = self._run_groups[index]
            for change in find_changes(f"group {index}", old, new):
                key = change.path[0]
                if key in group and _are_equal(group[key], old[key]):
                    group[key] = new[key]
                    self.changes.append(change)
                elif key == "lr":
                    self.unclear.append(change._replace(old=convert_to_plain(group[key])))

    def _change_optimizers(self) -> None:
        """Give the saved optimisers the new flags, such as ``amsgrad``, and their buffers."""
        pairs = [
            (optimizer, group)
            for optimizer in self._state["optimizers"]
            for group in optimizer.get("param_groups", ())
        ]
        for (optimizer, group), settings in zip(pairs, self._run_groups, strict=False):
            group.update({key: value for key, value in settings.items() if isinstance(value, bool)})
            for index in group["params"]:
                state = optimizer.get("state", {}).get(index, {})
                if settings.get("amsgrad") and "exp_avg_sq" in state:
                    state.setdefault("max_exp_avg_sq", state["exp_avg_sq"])
                for key, buffer in ("momentum", "momentum_buffer"), ("centered", "grad_avg"):
                    if settings.get(key) and "square_avg" in state and buffer not in state:
                        state[buffer] = torch.zeros_like(state["square_avg"])


def _are_comparable(saved: ScriptSetup, setup: ScriptSetup, schedulers: Collection[str]) -> bool:
    """Return whether both setups are from the start of training, and have the same schedulers."""
    are_fresh = saved["is_fresh"] and setup["is_fresh"]
    return are_fresh and saved["schedulers"].keys() == set(schedulers)


def _are_equal(first: Any, second: Any) -> bool:
    return bool(convert_to_plain(first) == convert_to_plain(second))


def _assume_constants(own: Group, run: Group) -> set[str]:
    """Return the keys that count as constant in a state of format 1."""
    constants = USUAL_CONSTANTS | (set() if "max_momentum" in run else CYCLED_KEYS)
    # A loop lowers the rate, so a script that begins below the run's has been changed.
    is_lowered = 0 < (own.get("lr") or 0) < (run.get("lr") or 0)
    return constants | ({"lr"} if is_lowered and "initial_lr" not in run else set())


def _take_constants(own: Any, run: Any, first: Any, progress: Collection[str]) -> Any:
    """Return ``own``, with the entries of ``run`` that are still those of its ``first`` state."""
    if has_named_entries(own, run, first):
        keys = [key for key in own if key in run and key in first and key not in progress]
        return own | {
            key: _take_constants(own[key], run[key], first[key], progress) for key in keys
        }
    if all(isinstance(tree, list) and len(tree) == len(own) for tree in (own, run, first)):
        return [
            _take_constants(own_item, run_item, first_item, progress)
            for own_item, run_item, first_item in zip(own, run, first, strict=True)
        ]
    return run if _are_equal(run, first) else own


def _merge(old: Any, new: Any, run: Any) -> Any:
    """Return ``run``, with the entries of ``new`` that differ from those of ``old``."""
    if _are_equal(old, new):
        return run
    if has_named_entries(old, new, run):
        common = old.keys() & run.keys()
        return run | {
            key: _merge(old[key], value, run[key]) if key in common else value
            for key, value in new.items()
        }
    are_sequences = all(type(tree) in (list, tuple) for tree in (old, new, run))
    if are_sequences and len(old) == len(new) <= len(run):
        return type(run)([*map(_merge, old, new, run, strict=False), *run[len(new) :]])
    return new


def _scale_rate(old: Any, new: Any, run: Any) -> Any:
    """Return the ``new`` rate, multiplied by the factor ``run / old``."""
    if float(old) == float(new):
        return run
    if not old or math.isclose(old, run, rel_tol=1e-6, abs_tol=1e-15):
        return new
    return new * (float(run) / float(old))
