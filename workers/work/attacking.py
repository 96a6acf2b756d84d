"""Byzantine workers as an update rule, for attacks that need only the attacker's own update."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.attacks import Attack
from offbeat.algorithms.base import ATTACKS
from offbeat.core.array_types import as_declared
from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.registry import NonNegativeInt, Seed
from offbeat.core.tensors import is_tensor, to_numpy
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.compressed import Compressed
from offbeat.workers.work.contract import (
    WORK,
    OwnLoop,
    Work,
    WorkerState,
    get_server_input_shapes,
    get_update_size,
    make_worker_state,
    updated,
)


class Attacking(Work):
    """Runs ``work``, and applies ``attack`` to the updates of the shards in ``attackers``."""

    only_alters_updates = True

    def __init__(self, attackers: list[int], attack: Attack, work: Work, seed: int) -> None:
        self.attackers = attackers
        self.attack = attack
        self.work = work
        self.seed = seed
        self.steps = work.steps

    def list_task_errors(self, task: Task) -> list[str]:
        last = max(self.attackers, default=0)
        if last < task.workers:
            return []
        return [f"attacking: there is no worker {last}; they are 0..{task.workers - 1}"]

    def init_state(self, n: int, x: NDArray) -> WorkerState:
        return make_worker_state(self.work, n, x)

    def server_input_shapes(self, d: int) -> dict[str, tuple[int, ...]]:
        return get_server_input_shapes(self.work, d)

    def update_size(self, d: int) -> int:
        return get_update_size(self.work, d)

    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        losses, updates = updated(self.work, task, x, worker, draw, steps, kept)
        sent = to_numpy(updates)
        for job in np.flatnonzero(np.isin(worker, self.attackers)).tolist():
            generator = rng(self.seed, "attack", int(worker[job]), int(draw[job]))
            sent[job] = self.attack(sent[job], None, generator)
        return losses, as_declared(task.load(sent)) if is_tensor(updates) else sent


@WORK.register("attacking")
def attacking(
    attackers: list[NonNegativeInt],
    attack: str | Attack = "sign-flip",
    work: Any = "gradient",
    *,
    seed: Seed = 0,
) -> Attacking:
    """Run another update rule in which some workers are Byzantine.

    Args:
        attackers: The data shards whose updates are replaced.
        attack: "sign-flip" or "noise". Other attacks observe the whole round, and must be
            configured on the fleet.
        work: The update rule to wrap, or its spec string.
        seed: Seeds the attack. It defaults to the run's seed.

    Raises:
        ConfigError: The attack needs other workers' updates, or ``work`` cannot be wrapped.
    """
    parsed = ATTACKS.parse(attack) if isinstance(attack, str) else attack
    inner = WORK.parse(work, seed=seed) if isinstance(work, str) else work
    if not parsed.alone:
        name = parsed.spec.name if parsed.spec else type(parsed).__name__
        raise ConfigError(
            f"attacking: {name} needs to see the other workers' updates. Configure it on the "
            f'fleet instead: attackers = {attackers}, attack = "{name}".'
        )
    if isinstance(inner, OwnLoop | Compressed):
        raise ConfigError(
            "attacking cannot wrap compressed work or own-loop. Put the compression outside: "
            'compressed(C, "attacking(...)").'
        )
    return Attacking(attackers, parsed, inner, seed)
