"""Runs jobs on a ``TorchModel``, one after another or one per core, with the same results."""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext

from offbeat.workers.tasks.torch.execution import POOL
from offbeat.workers.tasks.torch.model import TorchModel
from offbeat.workers.tasks.torch.samples import drawn, generators

Seeded = Callable[[int], AbstractContextManager[None]]
"""``with seeded(number):`` seeds the global generators; batches are loaded within the block."""

MAX_CONFLICTS = 3  # after so many calls had to be repeated, a run stops using threads
_GENERATORS = threading.Lock()


def map_jobs[Item, Value](
    model: TorchModel,
    compute: Callable[[TorchModel, Seeded, Item], Value],
    items: Sequence[Item],
    *,
    model_may_draw: bool = True,
    data_may_draw: bool = True,
) -> list[Value]:
    """Return ``compute(model, seeded, item)`` for each item, using the run's threads if it has any.

    The global random generators cannot be shared between threads. Threads therefore load their
    batches one at a time, and are used only for models that drew no random numbers in their trial.
    If a model draws later after all, the jobs are computed again one after another, so ``compute``
    must not change its inputs.

    Args:
        model: The task's own model.
        compute: The job. It is passed the model or a replica of it.
        items: One for each job.
        model_may_draw: False if the model is known not to use the global generators.
        data_may_draw: False if the loading of batches is known not to use them.
    """
    pool = POOL.get()
    if pool and pool.model is model and len(items) > 1 and pool.conflicts < MAX_CONFLICTS:

        @contextmanager
        def seeded_exclusively(number: int) -> Iterator[None]:
            with _GENERATORS, generators(model.device) as seed:
                seed(number)
                yield

        seeded = seeded_exclusively if data_may_draw else _unseeded
        before = drawn()
        results = pool.map(lambda replica, item: compute(replica, seeded, item), items)
        if drawn() == before:
            return results
        pool.conflicts += 1
    if not (model_may_draw or data_may_draw):
        return [compute(model, _unseeded, item) for item in items]
    with generators(model.device) as seed:

        def seeded_for_job(number: int) -> AbstractContextManager[None]:
            seed(number)
            return nullcontext()

        return [compute(model, seeded_for_job, item) for item in items]


def _unseeded(number: int) -> AbstractContextManager[None]:
    return nullcontext()
