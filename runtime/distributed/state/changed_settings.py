"""Writes the settings that a script has changed into the saved state that it is about to load.

Each setting has three values: the *old* script's at its start, the *new* script's at its start, and
the *run's* in the state. If old and new are equal, the run's stays. Otherwise the state gets what
the new script would have at the run's step. torch's schedulers are recursive, so that takes a
replay of their steps. A factor that a plateau or the loop has put on the rate is kept.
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
    """The groups and schedulers of a setup, after these ``counts`` of the schedulers' steps."""

    groups: list[Group]
    schedulers: dict[str, Any]
    counts: dict[str, int]


class ChangedSettings:
    """Compares a script with a saved ``state``.

    Args:
        state: What ``ScriptState.read`` has returned, with its setup and its loop's history.
        setup: That of this script.
        groups: Its parameter groups.
        objects: Its registered objects.
        scheduled: For each scheduler among those, the indices of its groups.

    Attributes:
        changes: The settings that ``apply`` changes.
        unclear: Values that differ too, but may be progress. The state's stay.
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
        self._is_exact = bool(
            saved
            and saved["is_fresh"]
            and setup["is_fresh"]
            and saved["schedulers"].keys() == scheduled.keys()
        )
        self._old = old = saved if saved and self._is_exact else self._infer_old_setup(saved)
        of_groups = find_group_changes(old["groups"], setup["groups"])
        of_schedulers = [
            one
            for name in scheduled
            for one in find_changes(
                name, describe_schedule(old, name), describe_schedule(setup, name)
            )
        ]
        # A reading of the clock differs in every start of the same script, and so does the first
        # rate that a schedule computes from it.
        if any(is_clock_reading(one.new) for one in of_schedulers):
            of_schedulers = [one for one in of_schedulers if not is_clock_reading(one.new)]
            of_groups = [one for one in of_groups if not self.is_from_closure(one)]
        self._has_new_schedule = bool(
            of_schedulers
            or any(one.path[0] in SCHEDULE_KEYS for one in of_groups)
            or (saved is None and any(isinstance(one, LambdaLR) for one in objects.values()))
        )
        self._of_objects = self._compare_other_objects()
        self.changes = [*of_groups, *of_schedulers, *self._of_objects]

    # -- Comparing -------------------------------------------------------------------------------

    def is_from_closure(self, change: Change) -> bool:
        """Return whether a change is in what a schedule's function reads or has computed."""
        return is_from_closure(self._new, change.owner, change.path)

    def _infer_old_setup(self, saved: ScriptSetup | None) -> ScriptSetup:
        """Return the new setup, with the run's values of what has been constant in the run.

        A script that has loaded a checkpoint is not at its start, and format 1 has no setup.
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
            first = saved["schedulers"].get(name) if saved else run if is_of_torch else None
            old["schedulers"][name] = _take_constants(own, run, first, progress)
        if saved:
            old["classes"] = new["classes"] | saved["classes"]
            old["functions"] = new["functions"] | saved["functions"]
        return old

    def _compare_other_objects(self) -> list[Change]:
        """An entry is a setting if the constructor takes it, and the run has not changed it."""
        changes: list[Change] = []
        for name, new in self._new["values"].items() if not self._new["step"] else ():
            old, run = self._old["values"].get(name, {}), self._run_objects[name]
            arguments = inspect.signature(type(self._objects[name]).__init__).parameters
            for one in find_changes(name, old, new) if has_named_entries(old, new) else ():
                is_constant = convert_to_plain(run.get(one.path[0])) == one.old
                is_setting = one.path[0].lstrip("_") in arguments and not isinstance(one.new, str)
                (changes if is_constant and is_setting else self.unclear).append(one)
        return changes

    # -- Changing the state ----------------------------------------------------------------------

    def apply(self) -> None:
        """Change the state, and leave the script's objects as they are.

        Raises:
            ConfigError: The run cannot continue with this script.
        """
        old, new = self._old, self._new
        if len(old["groups"]) != len(new["groups"]):
            raise ConfigError(
                f"optimizer: it has {len(new['groups'])} parameter groups, but the run began with "
                f"{len(old['groups'])}."
            )
        before, after = (Replayed(one["groups"], one["schedulers"], {}) for one in (old, new))
        if self._has_new_schedule:
            after = self._replay(new)
            has_old_code = (old["classes"], old["functions"]) == (new["classes"], new["functions"])
            can_replay = self._is_exact and has_old_code
            before = self._replay(old) if can_replay else self._infer_old_replay(after)
        replayed = {index for name in after.counts for index in self._scheduled[name]}
        for index, (first, second) in enumerate(zip(before.groups, after.groups, strict=True)):
            run = self._run_groups[index]
            merged = _merge(first, second, run)
            if all(one.get("lr") is not None for one in (first, second, run)):
                has_base = index not in replayed and "initial_lr" in first.keys() & second.keys()
                key = "initial_lr" if has_base else "lr"
                merged["lr"] = _scale_rate(first[key], second[key], run["lr"])
            run.update(merged)
        for name in self._scheduled if self._has_new_schedule else ():
            self._change_scheduler(name, before, after)
        for change in self._of_objects:
            self._run_objects[change.owner][change.path[0]] = change.new
        if self.changes:
            self._change_added_groups()
            self._change_optimizers()

    def _replay(self, setup: ScriptSetup) -> Replayed:
        """Return where a script with this setup would be at the run's step."""
        schedulers = {name: self._objects[name] for name in self._scheduled}
        try:
            self._load_setup(setup)
            with replaying(schedulers.values()):
                found = {
                    n: count_steps_to(one, self._run_objects[n]) for n, one in schedulers.items()
                }
                counts = {name: count for name, count in found.items() if count is not None}
                self._load_setup(setup)
                replay_steps(schedulers, counts, self._state["loop"]["moves"])
            groups = copy_containers(list(map(select_settings, self._groups)))
            states = {name: copy_containers(one.state_dict()) for name, one in schedulers.items()}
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
        """Without the old script's code, take what its schedulers have last set from the state."""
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
        for group, start, least in zip(groups, starts, state.get("min_lrs", ()), strict=False):
            group["lr"] = max(group["lr"], min(start, least)) if not after.counts else group["lr"]
        if "_last_lr" in state:
            state["_last_lr"] = [group["lr"] for group in groups]

    def _change_added_groups(self) -> None:
        """Those that the loop has added follow the first in the settings that they had alike."""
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
        """Give their state dicts the new flags, and the buffers that those need."""
        pairs = [(one, g) for one in self._state["optimizers"] for g in one.get("param_groups", ())]
        for (optimizer, group), settings in zip(pairs, self._run_groups, strict=False):
            group.update({key: one for key, one in settings.items() if isinstance(one, bool)})
            for index in group["params"]:
                state = optimizer.get("state", {}).get(index, {})
                if settings.get("amsgrad") and "exp_avg_sq" in state:
                    state.setdefault("max_exp_avg_sq", state["exp_avg_sq"])
                for key, buffer in ("momentum", "momentum_buffer"), ("centered", "grad_avg"):
                    if settings.get(key) and "square_avg" in state and buffer not in state:
                        state[buffer] = torch.zeros_like(state["square_avg"])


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
    trees = own, run, first
    if all(isinstance(one, list) and len(one) == len(own) for one in trees):
        return [_take_constants(a, b, c, progress) for a, b, c in zip(*trees, strict=True)]
    return run if _are_equal(run, first) else own


def _merge(old: Any, new: Any, run: Any) -> Any:
    """Return ``run``, with the entries of ``new`` that differ from those of ``old``."""
    if _are_equal(old, new):
        return run
    if has_named_entries(old, new, run):
        common = old.keys() & run.keys()
        return run | {
            key: _merge(old[key], one, run[key]) if key in common else one
            for key, one in new.items()
        }
    if all(type(one) in (list, tuple) for one in (old, new, run)) and len(old) == len(new) <= len(
        run
    ):
        return type(run)([*map(_merge, old, new, run), *run[len(new) :]])
    return new


def _scale_rate(old: Any, new: Any, run: Any) -> Any:
    """Return the ``new`` rate, times the factor between the ``old`` one and the ``run``'s."""
    if float(old) == float(new):
        return run
    if not old or math.isclose(old, run, rel_tol=1e-6, abs_tol=1e-15):
        return new
    return new * (float(run) / float(old))
