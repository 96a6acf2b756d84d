"""Work that lies, where the lie needs nothing but the liar's own update."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.attacks import ATTACKS, Attack
from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.registry import Natural, Seed, Spec
from offbeat.core.tensors import fetch, is_tensor
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.compressed import Compressed
from offbeat.workers.work.contract import WORK, Kept, OwnLoop, Work, hears, updated, width

__all__ = ["Attacking", "attacking"]


class Attacking:
    """``work``, whose updates of the data of ``attackers`` are lies."""

    spec: Spec | None = None

    def __init__(self, attackers: list[int], attack: Attack, work: Work, seed: int) -> None:
        self.attackers, self.attack, self.work, self.seed = attackers, attack, work, seed
        self.steps = work.steps

    def keep(self, n: int, x: NDArray) -> Kept:
        """What ``work`` keeps."""
        return self.work.keep(n, x)

    def hears(self, d: int) -> dict[str, tuple[int, ...]]:
        """What ``work`` hears."""
        return hears(self.work, d)

    def width(self, d: int) -> int:
        """Numbers in an update of ``work``."""
        return width(self.work, d)

    def update(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray]:
        """See ``Work``."""
        losses, updates = updated(self.work, task, x, worker, draw, steps, kept)
        answers: Any = fetch(updates)
        for j in np.flatnonzero(np.isin(worker, self.attackers)).tolist():
            draws = rng(self.seed, "attack", int(worker[j]), int(draw[j]))
            answers[j] = self.attack(answers[j], None, draws)
        return losses, task.load(answers) if is_tensor(updates) else answers


@WORK.register("attacking")
def attacking(
    attackers: list[Natural],
    attack: str | Attack = "sign-flip",
    work: Any = "gradient",
    *,
    seed: Seed = 0,
) -> Attacking:
    """Another work, some of whose workers lie; see ``offbeat.algorithms.attacks``.

    Args:
        attackers: the workers, known by their data.
        attack: "sign-flip" or "noise"; the others need a fleet's attackers.
        work: what is done with a job.
        seed: of what is drawn; the run's own if absent.

    >>> attacking([1], "alie")
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: attacking: alie needs to see what others answer; let the fleet have the \
attackers, as attackers = [1], attack = "alie"
    """
    lie = ATTACKS.parse(attack) if isinstance(attack, str) else attack
    inner = WORK.parse(work, seed=seed) if isinstance(work, str) else work
    if not lie.alone:
        name = lie.spec.name if lie.spec else type(lie).__name__
        raise ConfigError(
            f"attacking: {name} needs to see what others answer; let the fleet have the attackers, "
            f'as attackers = {attackers}, attack = "{name}"'
        )
    if isinstance(inner, OwnLoop | Compressed):
        raise ConfigError(
            "attacking: lies are told before they are compressed, and not by a user's loop; take "
            'compressed(C, "attacking(...)")'
        )
    return Attacking(attackers, lie, inner, seed)
