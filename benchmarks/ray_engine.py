"""Compare the Ray engine's updates per second with a hand-written ``ray.wait`` loop.

Both run asynchronous SGD, x <- x - lr g, on n actors with one worker each. The gradient is a copy
of the model, so only the transfer of models and updates is measured.

* *bare* keeps one job per actor, calls ``ray.put`` for models above 100 kB, and takes all ready
  replies from one ``ray.wait``. It does no recording, checking or failure handling.
* *engine* is ``offbeat.run`` under a real clock. It records every arrival, checks that gradients
  are finite, and calls the method.

They run alternately, and their medians are compared. Actor startup is reported separately.

A Ray call costs about a millisecond of two cores and the engine adds tens of microseconds, so the
ratio should be about 0.9 at d = 1,000. For large models the finiteness check costs about 5%.
"""

import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import psutil
from common import SAVE, ResultsTable, arguments, finish, where
from numpy.typing import NDArray

import offbeat
from offbeat.algorithms.server import pure
from offbeat.core.registry import Spec
from offbeat.core.system import retain_freed_memory
from offbeat.runtime.engines.ray.actors import ActorSupervisor
from offbeat.runtime.engines.ray.server import INLINE_BYTES, RayBackend, ServerActor
from offbeat.runtime.engines.ray.start import load, start
from offbeat.runtime.experiment import engines
from offbeat.runtime.experiment.experiment import Experiment

LR = 0.01


class Copy:
    """A task whose gradient is the model itself."""

    spec: Spec | None = None

    def __init__(self, workers: int, dim: int) -> None:
        self.workers, self.dim = workers, dim

    def initial(self, seed: int) -> NDArray:
        return np.ones(self.dim, np.float32)

    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        return np.zeros(len(x)), x.copy()

    def evaluate(self, x: NDArray) -> dict[str, float]:
        return {"loss": 0.0}


class Bare:
    """A minimal actor."""

    def ready(self) -> None:
        pass

    def gradient(self, x: NDArray) -> NDArray:
        return x.copy()


def bare(ray: Any, actors: list[Any], d: int, updates: int) -> float:
    """Return the seconds that the hand-written loop takes for ``updates`` updates."""
    x = np.ones(d, np.float32)
    large = x.nbytes > INLINE_BYTES

    def give(actor: Any) -> None:
        pending[actor.gradient.remote(ray.put(x) if large else x)] = actor

    pending: dict[Any, Any] = {}
    began_s = time.perf_counter()
    for actor in actors:
        give(actor)
    done = 0
    while done < updates:
        refs = list(pending)
        ready, _ = ray.wait(refs, num_returns=1)
        if len(refs) > 1:
            ready, _ = ray.wait(refs, num_returns=len(refs), timeout=0)
        for ref in ready:
            x = x - LR * ray.get(ref)
            give(pending.pop(ref))
            done += 1
    spent_s = time.perf_counter() - began_s
    ray.wait(list(pending), num_returns=len(pending))
    return spent_s


class Lending(ActorSupervisor):
    """A supervisor that reuses existing actors and leaves them running."""

    held: ClassVar[list[Any]] = []

    def _create_actor(self, index: int, *arguments: Any, **options: Any) -> tuple[Any, Any]:
        if not self.held:
            return super()._create_actor(index, *arguments)
        actor = self.held.pop()
        return actor, actor.__ray_call__.remote(ServerActor.__init__, *arguments)

    def close(self) -> None:
        for slot in self.slots:
            if slot.is_running:
                self.held.append(slot.actor)
                slot.actor = None
        super().close()


class Recorded(RayBackend):
    """A backend with that supervisor."""

    supervisor_class = Lending


class Engine(engines.Ray):
    """A Ray engine that keeps its actors for the next run."""

    def backend(self, experiment: Experiment, folder: Path | None = None) -> RayBackend:
        return Recorded(experiment, self)


def engine(n: int, d: int, updates: int) -> float:
    """Return the seconds that the engine takes, excluding actor startup."""
    result = offbeat.run(
        Copy(n, d),
        pure(lr=LR),
        f"{n} real",
        engine=Engine(restarts=0),
        clock="real",
        stop={"gradients": updates},
        evaluate={"steps": 10**9},
    )
    assert len(result.trace) == updates
    return float(result.final["time_s"])


def private(process: psutil.Process) -> float:
    """Return a process's private memory in MB."""
    return float(process.memory_full_info().uss) / 1e6


def main() -> None:
    options = arguments(str(__doc__), save=SAVE)
    repeats = 3 if options.quick else 5
    retain_freed_memory()
    print(f"# Ray engine, {where()}, Ray {load().__version__}")
    began_s = time.perf_counter()
    session = start()
    ray = load()
    print(f"# Ray itself: {time.perf_counter() - began_s:.1f} s to start")
    counts = (2, 8) if options.quick else (2, 8, 16)
    sizes = {1_000: 2000, 1_000_000: 150} | ({} if options.quick else {10_000_000: 40})
    figures: dict[str, Any] = {}
    host = ray.remote(num_cpus=0)(Bare)
    table = ResultsTable("Actors", "Parameters", "Updates per second", "vs. a minimal loop")
    for n in counts:
        actors = [host.remote() for _ in range(n)]
        ray.get([actor.ready.remote() for actor in actors])
        for d, updates in sizes.items():
            updates = max(updates, 3 * n)
            runs: dict[str, Callable[[], float]] = {
                "engine": lambda: engine(n, d, updates),  # noqa: B023
                "bare": lambda: bare(ray, actors, d, updates),  # noqa: B023
            }
            spent: dict[str, list[float]] = {name: [] for name in runs}
            for _ in range(repeats):
                for name, call in runs.items():
                    spent[name].append(call())
            rates = {name: updates / statistics.median(s) for name, s in spent.items()}
            ratio = statistics.median(
                b / e for b, e in zip(spent["bare"], spent["engine"], strict=True)
            )
            key = f"n={n} d={d:,}"
            figures[key] = {name: round(rate, 1) for name, rate in rates.items()} | {
                "ratio": round(ratio, 3)
            }
            table.add_row(n, f"{d:,}", round(rates["engine"]), f"{ratio:.2f}")
        for actor in actors + Lending.held:
            ray.kill(actor)
        Lending.held.clear()
    for n in counts:
        figures[f"start n={n}"] = starting(n)
    session.stop()
    if options.save:
        table.save()
    finish(figures, {})


def starting(n: int) -> dict[str, float]:
    """Measure the startup time of n actors and the private memory of each."""
    experiment = Experiment(
        task=Copy(n, 1000), algorithm=pure(), fleet=offbeat.Fleet(workers=n),
        stop=offbeat.Stop(steps=1), evaluate=offbeat.Evaluate(),
    )  # fmt: skip
    began_s = time.perf_counter()
    backend = RayBackend(experiment, engines.ray())
    took_s = time.perf_counter() - began_s
    mine = [
        process
        for process in psutil.Process().children(recursive=True)
        if process.cmdline()[:1] == ["ray::ServerActor"]
    ]
    each = statistics.median(map(private, mine))
    backend.close()
    print(f"# {n} actors: {took_s:.1f} s to start, {each:.0f} MB each of its own")
    return {"start_s": round(took_s, 2), "mb_each": round(each, 1)}


if __name__ == "__main__":
    main()
