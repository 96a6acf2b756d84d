"""The base class of all Ray actors. It imports little, because every actor's start pays for it."""

from __future__ import annotations

import sys
from collections.abc import Hashable, Sequence
from typing import TYPE_CHECKING

from threadpoolctl import threadpool_limits

if TYPE_CHECKING:
    from offbeat.workers.tasks.contract import Task


class SupervisedActor:
    """The base class of a run's actors. Each computes on one core."""

    _warnings: Sequence[str] = ()

    def __init__(self) -> None:
        threadpool_limits(1)  # there may be more actors than cores
        if "torch" in sys.modules:
            sys.modules["torch"].set_num_threads(1)

    def _adopt_task(self, task: Task, device: str) -> Task:
        """Move the task to this actor's device, check it against the driver's, and return it."""
        from offbeat.runtime.compute.shipment import check_task
        from offbeat.workers.tasks.torch import device as devices

        task = devices.adopt_task(task, device)
        self._warnings = check_task(task)
        return task

    def list_warnings(self) -> Sequence[str]:
        """Return how this actor was found to differ from the driver."""
        return self._warnings

    def heartbeat(self) -> Hashable:
        """Show that the process responds. A subclass may return what it is working on."""
        return None
