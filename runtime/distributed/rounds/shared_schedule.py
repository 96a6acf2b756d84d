"""Gives a shared step the settings that the script has in that step, while some ranks lead."""

import math
from collections.abc import Collection
from statistics import fmean

from offbeat.runtime.distributed.rounds.notes import BatchInfo, Settings


class SharedSchedule:
    """Follows the gradients of ``replicas`` that all take every step of the script.

    A step of the script is one gradient from each. So the shared model is in the step that they
    have reached on average, and one of them has sent its settings.
    """

    def __init__(self, replicas: int) -> None:
        self._replicas = set(range(replicas))
        self._next_steps: dict[int, int] = {}
        self._settings: dict[int, Settings] = {}

    def keep_only(self, members: Collection[int]) -> None:
        """Forget the replicas that have taken no part in a round, since they are lost."""
        self._replicas.intersection_update(members)
        self._next_steps = {one: step for one, step in self._next_steps.items() if one in members}

    def add_gradient(self, replica: int, info: BatchInfo) -> None:
        """Note a gradient that has arrived."""
        self._next_steps = self._next_steps or dict.fromkeys(self._replicas, info.run_step)
        self._next_steps[replica] = info.run_step + 1
        self._settings.setdefault(info.run_step, info.settings)

    def count_lag(self, replica: int) -> int:
        """Return by how many steps a replica's gradients are behind those of the furthest."""
        steps = self._next_steps
        return max(steps.values()) - steps[replica] if replica in steps else 0

    def find_settings(self) -> Settings:
        """Return the settings for the step that has the latest gradient."""
        step = math.ceil(fmean(self._next_steps.values())) - 1
        step = max(
            (known for known in self._settings if known <= step), default=min(self._settings)
        )
        self._settings = {known: one for known, one in self._settings.items() if known >= step}
        return self._settings[step]
