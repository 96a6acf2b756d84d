"""What a script's loop does to its parameter groups and schedulers, in and between the steps."""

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
    """Return what shows a change of a setting, without waiting for a GPU."""
    if value is None or isinstance(value, int | float | str):
        return value
    if isinstance(value, Tensor):
        is_number = value.device.type == "cpu" and value.numel() == 1
        return value.item() if is_number else (id(value), get_version(value))
    return list(map(_mark_value, value)) if isinstance(value, list | tuple) else id(value)


class LoopHistory:
    """Compares the groups and the ``schedulers`` at the beginning and the end of each step.

    Attributes:
        moved: The keys of the groups that have ever changed.
        stepped_in_batch: The schedulers that have moved within every step that had a batch.
    """

    def __init__(
        self, list_groups: Callable[[], list[Group]], schedulers: Mapping[str, Any], moved: set[str]
    ) -> None:
        self._list_groups = list_groups
        self._schedulers = schedulers
        self.moved = moved
        self.stepped_in_batch: set[str] | None = None
        # For each scheduler, the steps before which it has moved: first, last but one, and last.
        self._moves: dict[str, list[int]] = {}
        # For a number that the script sets between steps: the first that it has set, and those
        # before and after its last edit. It is empty if anything else has changed it too.
        self._edits: dict[Setting, list[float]] = {}
        # Since the last ``restart``, while a state is pending:
        self._passes = 0
        self._pending_edits: Counter[Setting] = Counter()
        self._pending_values: dict[Setting, Any] = {}
        self.restart()

    def restart(self) -> None:
        """Compare with the current values from now on, which have just been loaded."""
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
        return {name: mark_position(one) for name, one in self._schedulers.items()}

    def list_stepped(self) -> set[str]:
        """Return the schedulers that have moved since the last comparison."""
        return {
            name for name, now in self._mark_schedulers().items() if now != self._positions[name]
        }

    def compare(self, step: int, is_between_steps: bool, is_pending: bool) -> None:
        """Note what has changed before a ``step``. If a state ``is_pending``, that is undone."""
        before, stepped = self._values, self.list_stepped()
        self._values, self._positions = self._mark_groups(), self._mark_schedulers()
        changed = [one for one, now in self._values.items() if before.get(one, now) != now]
        is_by_hand = is_between_steps and not stepped
        if is_pending:
            self._passes += is_between_steps
            groups = self._list_groups()
            for index, key in changed if is_by_hand else ():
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
            is_edit = (
                is_by_hand and earlier and isinstance(old, NUMBERS) and isinstance(new, NUMBERS)
            )
            self._edits[setting] = [earlier[0], old, new] if is_edit else []

    def note_batch(self) -> None:
        """Note that a step has ended in which the script has finished a batch."""
        stepped, earlier = self.list_stepped(), self.stepped_in_batch
        self.stepped_in_batch = stepped if earlier is None else stepped & earlier

    def is_schedule_due(self, step: int) -> bool:
        """Return whether a scheduler has yet to move before this ``step``, at its last interval."""
        waiting = self._moves.keys() - self.list_stepped()
        moves = (self._moves[name] for name in waiting)
        return any(step - last == last - previous for _, previous, last in moves)

    def find_own_values(self, saved: list[Group], has_jumped: bool) -> dict[Setting, Any]:
        """Return what the script has set while a state was pending, and the state must not undo."""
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
        """Return False for an edit that the state has already, such as ``lr *= 0.1``."""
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
        """Return what a saved state keeps of it."""
        values = self._mark_groups()
        latest = {one[1] for one, now in values.items() if self._values.get(one, now) != now}
        return {"moved": sorted(self.moved | latest), "moves": self._moves, "edits": self._edits}

    def load(self, state: dict[str, Any]) -> None:
        """Continue from what ``read`` returned."""
        self.moved.update(state["moved"])
        self._moves, self._edits = dict(state["moves"]), dict(state["edits"])
