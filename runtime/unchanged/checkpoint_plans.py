"""Decides which rank writes what in a checkpoint of ``torch.distributed.checkpoint``."""

from collections.abc import Callable
from typing import Any

from offbeat.runtime.distributed.torch_internals import wrap_attribute


def write_on_first_rank(is_needed: Callable[[], bool]) -> None:
    """While ``is_needed()``, let rank 0 write all that the ranks share by name.

    By default they divide that, which mixes their states if those differ, and leaves a gap in the
    checkpoint if a rank is lost.
    """
    from torch.distributed.checkpoint import DefaultSavePlanner

    def plan_checkpoint(plan: Any, planner: Any, *given: Any, **named: Any) -> Any:
        planner.dedup_save_to_lowest_rank |= is_needed()
        return plan(planner, *given, **named)

    wrap_attribute(DefaultSavePlanner, "create_global_plan", plan_checkpoint)
