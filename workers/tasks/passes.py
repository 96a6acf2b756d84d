"""Finds out how a task draws its minibatches."""

from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.shards import Draws


def find_draws(task: Task) -> Draws | None:
    """Return what selects the task's minibatches; None if it has no data set that we divide."""
    for owner in (getattr(task, "data_division", None), getattr(task, "shards", None)):
        if isinstance(draws := getattr(owner, "draws", None), Draws):
            return draws
    return None


def samples_in_passes(task: Task) -> bool:
    """Return whether the task's minibatches are consecutive pieces of its shuffled shards."""
    draws = find_draws(task)
    return draws is not None and draws.sampling == "passes" and draws.batch != "full"
