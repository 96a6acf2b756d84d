"""Records how a script's loop changes its parameter groups and schedulers.

A loaded state must not undo such a change, and must not get it twice. For example, a script may run
``group["lr"] *= 0.1`` at step 100, which a state from step 500 already has.
"""

import math
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor

from offbeat.runtime.distributed.state.schedulers import mark_position
from offbeat.runtime.distributed.state.trees import Group
from offbeat.runtime.distributed.torch_internals import get_version

Setting = tuple[int, str]  # the index of a group, and a key
NUMBERS = int, float


def _mark_value(value: object) -> object:
    """Return a value that changes when the setting does, without waiting for a GPU."""
    if value is None or isinstance(value, int | float | str):
        return value
    if isinstance(value, Tensor):
        is_number = value.device.type == "cpu" and value.numel() == 1
        return value.item() if is_number else (id(value), get_version(value))
    return list(map(_mark_value, value)) if isinstance(value, list | tuple) else id(value)


class LoopHistory:
    """Compares the parameter groups and the schedulers at the start and the end of each step.

    Attributes:
        moved: The keys of the groups, such as "lr", whose values have ever changed.
        stepped_in_batch: The names of the schedulers that have stepped within every step that had a
            batch. It is None before the first such step.
    """

    def __init__(
        self, list_groups: Callable[[], list[Group]], schedulers: Mapping[str, Any], moved: set[str]
    ) -> None:
        self._list_groups = list_groups
        self._schedulers = schedulers
        self.moved = moved
        self.stepped_in_batch: set[str] | None = None
        # For each scheduler, the steps before which it has stepped: [first, last but one, last].
        self._moves: dict[str, list[int]] = {}
        # For each number that the script sets between steps: [the first value that it set, the
        # value before its last edit, the value after]. Empty if something else has changed it too.
        self._edits: dict[Setting, list[float]] = {}
        # Since the last ``restart``, while a state is pending:
        self._passes = 0
        self._pending_edits: Counter[Setting] = Counter()
        self._pending_values: dict[Setting, Any] = {}
        self.restart()

    def restart(self) -> None:
        """Take the current values, which have just been loaded, as the base of comparisons."""
        self._values, self._positions = self._mark_groups(), self._mark_schedulers()
        self._passes = 0
        self._pending_edits.clear()
        self._pending_values.clear()

    def _mark_groups(self) -> dict[Setting, Any]:
        return {
            (index, key): _mark_value(value)
            for index, group in enumerate(self._list_groups())
            for key, value in group.items()
            if key not in ("params", "param_names")
        }

    def _mark_schedulers(self) -> dict[str, object]:
        return {name: mark_position(scheduler) for name, scheduler in self._schedulers.items()}

    def list_stepped(self) -> set[str]:
        """Return the names of the schedulers that have stepped since the last comparison."""
        return {
            name for name, now in self._mark_schedulers().items() if now != self._positions[name]
        }

    def compare(self, step: int, is_between_steps: bool, is_pending: bool) -> None:
        """Record what has changed since the last comparison.

        Args:
            step: The step of the run that these changes precede.
            is_between_steps: Whether the script made them outside its loop over the batches.
            is_pending: Whether a copied state has yet to be loaded, which will undo them. They are
                then recorded only for ``find_own_values``.
        """
        before, stepped = self._values, self.list_stepped()
        self._values, self._positions = self._mark_groups(), self._mark_schedulers()
        changed = [
            setting for setting, now in self._values.items() if before.get(setting, now) != now
        ]
        is_by_hand = is_between_steps and not stepped
        if is_pending:
            self._passes += is_between_steps
            if is_by_hand:
                groups = self._list_groups()
                for index, key in changed:
                    self._pending_edits[index, key] += 1
                    self._pending_values[index, key] = groups[index][key]
            return
        for name in stepped:
            first, _, last = self._moves.get(name, (step, 0, 0))
            self._moves[name] = [first, last, step]
        for setting in changed:
            index, key = setting
            self.moved.add(key)
            if key == "lr" and (index, "initial_lr") not in before:
                self.moved.add("initial_lr")
            old, new = before[setting], self._values[setting]
            earlier = self._edits.get(setting, [new])
            are_numbers = isinstance(old, NUMBERS) and isinstance(new, NUMBERS)
            if is_by_hand and earlier and are_numbers:
                self._edits[setting] = [earlier[0], old, new]
            else:
                self._edits[setting] = []

    def note_batch(self) -> None:
        """Record which schedulers have stepped, at the end of a step with a finished batch."""
        stepped, earlier = self.list_stepped(), self.stepped_in_batch
        self.stepped_in_batch = stepped if earlier is None else stepped & earlier

    def is_schedule_due(self, step: int) -> bool:
        """Return whether a scheduler is due before ``step``, but has not stepped yet.

        A scheduler that stepped before steps 100 and 200 is due before step 300.
        """
        waiting = self._moves.keys() - self.list_stepped()
        moves = (self._moves[name] for name in waiting)
        return any(step - last == last - previous for _, previous, last in moves)

    def find_own_values(self, saved: list[Group], has_jumped: bool) -> dict[Setting, Any]:
        """Return the settings that the script has set while a state was pending, and should keep.

        ``saved`` are the state's parameter groups. ``has_jumped`` is whether the script jumped to
        the state's step, in place of passing through the earlier steps.
        """
        own = {}
        for (index, key), value in self._pending_values.items():
            if index >= len(saved) or key not in saved[index]:
                continue
            if has_jumped:
                is_own = self._is_new_edit((index, key), saved[index][key], value)
            else:  # a rare edit may follow a metric, which steps without batches do not have
                is_regular = 2 * self._pending_edits[index, key] > self._passes
                is_schedule = is_regular or "initial_lr" in saved[index]
                is_own = is_schedule and not self._schedulers
            if is_own:
                own[index, key] = value
        return own

    def _is_new_edit(self, setting: Setting, loaded: Any, value: Any) -> bool:
        """Return False for an edit that the loaded state already has, such as ``lr *= 0.1``."""
        if setting not in self._edits:
            return True
        if not self._edits[setting]:
            return False
        first, old, new = self._edits[setting]
        loaded, value = float(loaded), float(value)
        has_same_factor = math.isclose(value * old, loaded * new, rel_tol=1e-6)
        has_same_summand = math.isclose(value - loaded, new - old, rel_tol=1e-6)
        return not (has_same_factor or has_same_summand or value == first)

    def read(self) -> dict[str, Any]:
        """Return the part of the history that a saved state keeps."""
        values = self._mark_groups()
        latest = {
            key
            for (index, key), now in values.items()
            if self._values.get((index, key), now) != now
        }
        return {"moved": sorted(self.moved | latest), "moves": self._moves, "edits": self._edits}

    def load(self, state: dict[str, Any]) -> None:
        """Continue from what ``read`` returned."""
        self.moved.update(state["moved"])
        self._moves, self._edits = dict(state["moves"]), dict(state["edits"])
