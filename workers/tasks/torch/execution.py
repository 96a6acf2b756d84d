"""How the jobs of a torch task are spread over the cores, and the threads that do it."""

import itertools
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Literal

from threadpoolctl import threadpool_limits

from offbeat.core.registry import PositiveInt, settings

if TYPE_CHECKING:
    from offbeat.workers.tasks.torch.model import TorchModel


Path = Literal["serial", "threads", "vmap", "legacy"]
VMAP_FROM = 16  # number of workers from which a run considers vmap


@settings
class Execution:
    """How a torch task computes. A run fills in what is left out, and records all of it.

    Each setting changes results by rounding, so a resumed run uses the recorded ones. The number
    of cores does not: it only decides how many jobs run at a time.

    Args:
        path: "threads" computes one job per core, each on a copy of the module. "vmap" computes
            many jobs in one call. "serial" computes one job at a time on the module itself.
            "legacy" is for run folders that predate this record.
        channels_last: Whether convolutions use the channels-last memory format.
        threads: Torch's intra-op threads for one job.
    """

    path: Path | None = None
    channels_last: bool | None = None
    threads: PositiveInt | None = None


class JobPool:
    """Threads that compute jobs side by side, each on its own replica of the model.

    The calling thread takes part, with the model itself.

    Args:
        model: The ``TorchModel`` to replicate.
        size: The number of jobs at a time.
        threads: Torch's intra-op threads for each.
    """

    def __init__(self, model: "TorchModel", size: int, threads: int) -> None:
        self.model = model
        self.size = size
        self.conflicts = 0  # calls in which the model used a global random generator
        self._replicas = [model.replicate() for _ in range(size - 1)]
        self._executor = ThreadPoolExecutor(
            size - 1, "offbeat-job", initializer=_set_threads, initargs=(threads,)
        )

    def map[Item, Value](
        self, compute: Callable[["TorchModel", Item], Value], items: Sequence[Item]
    ) -> list[Value]:
        """Return ``compute(model, item)`` for each item, in order."""
        results: list[Any] = [None] * len(items)
        indices = itertools.count()
        stop = threading.Event()

        def drain(model: "TorchModel") -> None:
            try:
                for index in indices:  # shared between the threads
                    if index >= len(items) or stop.is_set():
                        break
                    results[index] = compute(model, items[index])
            except BaseException:
                stop.set()
                raise

        helpers = self._replicas[: len(items) - 1]
        futures = [self._executor.submit(drain, replica) for replica in helpers]
        try:
            drain(self.model)
        finally:
            wait(futures)
        for future in futures:
            future.result()
        return results

    def close(self) -> None:
        """End the threads."""
        self._executor.shutdown()


POOL: ContextVar[JobPool | None] = ContextVar("job pool", default=None)


def computes_in_threads(task: object) -> bool:
    """Return whether ``task`` is a torch task that computes one job per core."""
    execution = getattr(task, "execution", None)
    return isinstance(execution, Execution) and execution.path == "threads"


def count_cores() -> int:
    """Return the cores that torch may use: all, unless the user or a worker process set a limit."""
    return int(sys.modules["torch"].get_num_threads())


def _set_threads(threads: int) -> None:
    # A thread's first query resets it to the process's default, so the query has to come first.
    if count_cores() != threads:
        sys.modules["torch"].set_num_threads(threads)


@contextmanager
def use_cores(model: "TorchModel", execution: Execution, workers: int) -> Iterator[None]:
    """Within the block, this thread computes the jobs of ``model`` as ``execution`` specifies."""
    cores = count_cores()
    threads = execution.threads or cores
    size = min(workers, cores // threads)
    pool = JobPool(model, size, threads) if execution.path == "threads" and size > 1 else None
    token = POOL.set(pool)
    # After each product, the threads of NumPy's BLAS spin on the cores that torch needs.
    blas = nullcontext() if execution.path == "legacy" else threadpool_limits(1, "blas")
    try:
        with blas:
            _set_threads(threads)
            yield
    finally:
        POOL.reset(token)
        if pool is not None:
            pool.close()
        _set_threads(cores)
