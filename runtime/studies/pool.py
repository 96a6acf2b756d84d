"""Run jobs in worker processes or on Ray. A job that fails, hangs or dies yields an error."""

import functools
import math
import os
import pickle
import signal
import sys
import time
from collections import Counter, deque
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import suppress
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from types import ModuleType
from typing import Any, Protocol

from threadpoolctl import threadpool_limits

from offbeat.core import system
from offbeat.core.errors import ConfigError, suggest_name
from offbeat.runtime.compute.supervisor import ProcessSupervisor

# Jobs and results are arbitrary picklable objects.
Outcome = tuple[Any, str | None]  # a result and None, or None and an error message
Function = Callable[[Any], Any]

ENGINES = ("processes", "ray")
POLL_S = 0.5  # between two checks of the time limit
GPU_VARIABLES = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES")
OUT_OF_MEMORY = (
    "Ray has killed the run, since its node was short of memory. Use fewer workers or --jobs, or "
    "a larger node."
)
# The fork server imports these once for all processes, if this process has imported them.
PRELOADED = (
    "offbeat.runtime.studies.cell",
    "offbeat.runtime.studies.stacks",
    "offbeat.runtime.cli.commands",
    "sklearn.datasets",
    "torch",
    "torch._dynamo",  # the first torch optimiser imports it
)


class CellRunner(Protocol):
    """A function that runs jobs in parallel."""

    def __call__(
        self, function: Function, work: Sequence[object], jobs: int, limit_s: float
    ) -> Generator[tuple[int, Outcome]]:
        """Yield each index with the outcome of ``function(work[index])``, in any order.

        At most ``jobs`` run at a time, and each is stopped after ``limit_s`` seconds.
        """
        ...


class PoolWorker:
    """One worker process, and the indices of its unfinished jobs, oldest first."""

    def __init__(self, supervisor: ProcessSupervisor, name: str, function: Function) -> None:
        self.pipe, child_pipe = Pipe()
        # Hide the main module, so that the child does not import the user's script again.
        main = sys.modules["__main__"]
        sys.modules["__main__"] = ModuleType("__main__")
        try:
            supervisor.start(name, _serve, child_pipe, function)
        finally:
            sys.modules["__main__"] = main
        child_pipe.close()
        self.pending: deque[int] = deque()
        self.started_s = 0.0  # when its current job started

    def submit(self, index: int, pickled: bytes) -> None:
        """Send the job ``index``, already pickled, to the process."""
        if not self.pending:
            self.started_s = time.monotonic()
        self.pending.append(index)
        with suppress(ConnectionError):  # it has died, which the supervisor reports
            self.pipe.send_bytes(pickled)

    def receive_outcomes(self) -> Iterator[tuple[int, Outcome]]:
        """Yield the index and the outcome of each job that has ended."""
        with suppress(EOFError, OSError):  # it has died, which the supervisor reports
            while self.pipe.poll():
                index, outcome = self.pipe.recv()
                self.pending.remove(index)
                self.started_s = time.monotonic()
                yield index, outcome


def run_in_processes(
    function: Function, work: Sequence[object], jobs: int, limit_s: float = math.inf
) -> Generator[tuple[int, Outcome]]:
    """Run jobs in local processes. One that dies or times out fails its job, and is replaced."""
    context = system.get_pool_context([name for name in PRELOADED if name in sys.modules])
    supervisor = ProcessSupervisor(context, daemon=True)
    todo = deque(range(len(work)))
    workers: dict[str, PoolWorker] = {}
    try:
        for name in map(str, range(min(jobs, len(work)))):
            workers[name] = PoolWorker(supervisor, name, function)
        while todo or any(worker.pending for worker in workers.values()):
            for worker in workers.values():
                while todo and len(worker.pending) < 2:  # one job ahead, so that it is never idle
                    pickled = pickle.dumps((todo[0], work[todo[0]]))
                    if worker.pending and len(pickled) > system.get_pipe_capacity():
                        break  # sending it to a busy process would block
                    worker.submit(todo.popleft(), pickled)
            exits = supervisor.wait(POLL_S, [worker.pipe for worker in workers.values()])
            failures = {ended.name: ended.describe() for ended in exits}
            for name, worker in workers.items():
                yield from worker.receive_outcomes()
                is_late = worker.pending and time.monotonic() - worker.started_s > limit_s
                if is_late and name not in failures:
                    supervisor.kill(name)
                    failures[name] = f"took longer than {limit_s:g} s"
            for name, why in failures.items():
                worker = workers[name]
                worker.pipe.close()
                if worker.pending:
                    yield worker.pending.popleft(), (None, why)
                todo.extendleft(reversed(worker.pending))
                workers[name] = PoolWorker(supervisor, name, function)
    finally:
        supervisor.stop()
        for worker in workers.values():
            worker.pipe.close()


def _serve(pipe: Connection, function: Function) -> None:
    """Run jobs from the pipe until it is closed. This is a worker process's main function."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the parent
    limit_to_one_thread()
    try:
        while True:
            index, item = pickle.loads(pipe.recv_bytes())
            pipe.send((index, attempt(function, item)))
    except EOFError, BrokenPipeError:
        return  # the parent is gone, or has no more to do


def attempt(function: Function, item: object) -> Outcome:
    """Return ``function(item)`` and None, or None and the error that it raised."""
    try:
        return function(item), None
    except Exception as error:  # any error fails only this job
        return None, f"{type(error).__name__}: {error}"


def limit_to_one_thread() -> None:
    """Keep this process to one core."""
    threadpool_limits(1)
    os.environ["OMP_NUM_THREADS"] = "1"  # for torch, if a cell is the first to import it
    if "torch" in sys.modules:
        sys.modules["torch"].set_num_threads(1)


def run_on_ray(
    function: Function,
    work: Sequence[object],
    jobs: int,
    limit_s: float = math.inf,
    address: str = "",
    retries: int = 0,
    shows_gpus: bool = False,
    **task_options: int,
) -> Generator[tuple[int, Outcome]]:
    """Run jobs as Ray tasks, on the cluster at ``address`` or else on a new local Ray.

    A job whose process or node is lost is repeated up to ``retries`` times. That is not left to
    Ray, which repeats a task without end if it has killed it for lack of memory. The tasks reserve
    no GPU, so they see none, unless it ``shows_gpus``.
    """
    from offbeat.runtime.engines.ray.start import load, start

    ray = load()
    session = start(address or "local")
    task = ray.remote(**{"num_cpus": 1, "max_retries": 0, **task_options})(_on_one_core)
    running: dict[object, tuple[int, float]] = {}  # Ray's reference -> job index and start time
    todo = deque(range(len(work)))
    losses: Counter[int] = Counter()
    variables = {} if shows_gpus else dict.fromkeys(GPU_VARIABLES, "")
    try:
        shared = ray.put(function)  # once, since it may hold a project's files
        while True:
            while len(running) < jobs and todo:
                index = todo.popleft()
                running[task.remote(shared, work[index], variables)] = index, time.monotonic()
            if not running:
                return
            ready, _ = ray.wait(list(running), timeout=POLL_S)
            for reference in ready:
                index, _ = running.pop(reference)
                try:
                    yield index, ray.get(reference)
                except ray.exceptions.RayError as error:  # its process died
                    losses[index] += 1
                    is_lost = not isinstance(error, ray.exceptions.RayTaskError)
                    if is_lost and losses[index] <= retries:
                        todo.appendleft(index)
                        continue
                    *_, last = str(error).strip().splitlines()
                    if isinstance(error, ray.exceptions.OutOfMemoryError):
                        last = OUT_OF_MEMORY
                    yield index, (None, f"{type(error).__name__}: {last}")
            for reference, (index, since_s) in list(running.items()):
                if time.monotonic() - since_s > limit_s:
                    ray.cancel(reference, force=True)
                    del running[reference]
                    yield index, (None, f"took longer than {limit_s:g} s")
    finally:
        for reference in running:
            ray.cancel(reference, force=True)
        session.stop()


def _on_one_core(function: Function, item: object, variables: dict[str, str]) -> Outcome:
    from offbeat.runtime.engines.ray.loopback import override_variables

    limit_to_one_thread()
    with override_variables(variables):
        return attempt(function, item)


def find_runner(text: str, shows_gpus: bool = False) -> CellRunner:
    """Return the runner for "processes", "ray" or "ray:ADDRESS"; raise ConfigError otherwise."""
    name, _, address = text.partition(":")
    if name == "ray":
        return functools.partial(run_on_ray, address=address, shows_gpus=shows_gpus)
    if text != "processes":
        raise ConfigError(f'engine: studies have no engine "{text}"{suggest_name(name, ENGINES)}')
    return run_in_processes
