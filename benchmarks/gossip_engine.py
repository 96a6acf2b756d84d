"""Compare the gossip engine's rounds per second with hand-written loops in matrix form.

The hand-written loops use NumPy, a SciPy sparse product and argpartition for top-k. They do no
recording, byte counting, timekeeping or checking. Both sides call the same gradient (one float32
quadratic per node) and run alternately, and their medians are compared. The step size is small,
because top-k would see only ties once a quadratic has converged.

Memory is measured in a separate process, as the peak resident size minus the size before the
network was built.
"""

import json
import os
import statistics
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice, product

import numpy as np
import psutil
from common import SAVE, ResultsTable, arguments, finish, where
from numpy.typing import NDArray
from scipy import sparse

from offbeat.algorithms.gossip import Gossip, beer, choco, dsgd, motef
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.settings import Evaluate, Stop
from offbeat.runtime.gossip.simulated.synchronous import SynchronousLoop
from offbeat.runtime.run.records import Records
from offbeat.topologies import TOPOLOGIES
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.tasks import Quadratic

LR, GAMMA, LAM, K = 0.0001, 0.1, 0.1, 0.1
TOPK = f"topk({K})"
METHODS: dict[str, Callable[[], Gossip]] = {
    "dsgd": lambda: dsgd(lr=LR),
    "choco": lambda: choco(lr=LR, gamma=GAMMA, compressor=TOPK),
    "beer": lambda: beer(lr=LR, gamma=GAMMA, compressor=TOPK),
    "motef": lambda: motef(lr=LR, gamma=GAMMA, lam=LAM, compressor=TOPK),
}
VECTORS = {"dsgd": 1, "choco": 3, "beer": 7, "motef": 7}  # state vectors per node in the papers
SIZES = [(64, 100), (1000, 100), (10_000, 100), (100_000, 100), (16, 1_000_000)]
GRAPHS = {"ring": "ring", "6-regular": "random-regular(degree=6)"}


def centers(n: int, d: int) -> NDArray:
    return np.random.default_rng(0).standard_normal((n, d), dtype=np.float32)


def top(x: NDArray) -> NDArray:
    d = x.shape[1]
    k = round(K * d)
    index = np.argpartition(np.abs(x), d - k, axis=1)[:, d - k :]
    q = np.zeros_like(x)
    np.put_along_axis(q, index, np.take_along_axis(x, index, axis=1), axis=1)
    return q


def bare(name: str, w: sparse.csr_array, task: Quadratic) -> Iterator[NDArray]:
    """Run a hand-written loop, and yield X after each round."""
    n = w.shape[0]
    w, worker, draw = w.astype(np.float32), np.arange(n), np.zeros(n, np.int64)
    x = np.zeros((n, task.dim), np.float32)

    def grad(x: NDArray) -> NDArray:
        return task.gradient(x, worker, draw)[1]

    if name == "dsgd":
        while True:
            x = w @ (x - LR * grad(x))
            yield x
    h = np.zeros_like(x)
    if name == "choco":
        while True:
            x = x - LR * grad(x)
            h += top(x - h)
            x = x + GAMMA * (w @ h - h)
            yield x
    g = np.zeros_like(x)
    v = m = grad(x)
    lam = LAM if name == "motef" else 1.0
    while True:
        x = x + GAMMA * (w @ h - h) - LR * v
        h += top(x - h)
        m_new = (1 - lam) * m + lam * grad(x) if lam < 1 else grad(x)
        v = v + GAMMA * (w @ g - g) + m_new - m
        m = m_new
        g += top(v - g)
        yield x


def engine(name: str, graph: str, c: NDArray) -> SynchronousLoop:
    n = len(c)
    fleet, topology = Fleet(workers=n), TOPOLOGIES.parse(GRAPHS[graph], n=n)
    experiment = Experiment(
        task=Quadratic(c),
        algorithm=METHODS[name](),
        topology=topology,
        fleet=fleet,
        stop=Stop(steps=10**9),
        evaluate=Evaluate(steps=10**9),
    )
    return SynchronousLoop(experiment, Records(fleet, None, trace=False))


def forward(run: SynchronousLoop, rounds: int) -> None:
    """Advance the engine by some rounds, without evaluations."""
    run.stop = Stop(steps=run.round + rounds)
    run._loop()


def compared(name: str, graph: str, n: int, d: int, seconds: float) -> tuple[float, float]:
    """Return the seconds per round of the engine and of the hand-written loop."""
    c = centers(n, d)
    ours = engine(name, graph, c)
    ours._start()
    theirs = bare(name, ours.network.topology.matrix(0), ours.task)
    taken: tuple[list[float], list[float]] = ([], [])
    actions = (partial(forward, ours), lambda rounds: deque(islice(theirs, rounds), 0))
    for action in actions:  # warm up
        action(2)
    began_s = time.perf_counter()
    burst = 0
    while time.perf_counter() - began_s < seconds or len(taken[0]) < 5:
        burst = burst or 1
        for times, action in zip(taken, actions, strict=True):
            start_s = time.perf_counter()
            action(burst)
            times.append((time.perf_counter() - start_s) / burst)
        if len(taken[0]) == 1:
            burst = max(1, int(0.02 / taken[0][0]))
    return statistics.median(taken[0]), statistics.median(taken[1])


def peak(name: str, graph: str, n: int, d: int, rounds: int = 6) -> float:
    """Return the engine's peak memory in float32 arrays ``[n, d]``, excluding the data."""
    code = f"import gossip_engine as g; g.measure({name!r}, {graph!r}, {n}, {d}, {rounds})"
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True,
        cwd=os.path.dirname(os.path.abspath(__file__)),
    )  # fmt: skip
    return float(json.loads(done.stdout)) / (n * d * 4)


def measure(name: str, graph: str, n: int, d: int, rounds: int) -> None:
    """Print the peak memory in bytes. ``peak`` runs this in a separate process."""
    engine(name, graph, centers(64, 100))._start()  # exclude one-time loading
    c = centers(n, d)
    process, most, done = psutil.Process(), 0, threading.Event()
    before = process.memory_info().rss

    def watch() -> None:
        nonlocal most
        while not done.is_set():
            most = max(most, process.memory_info().rss)
            time.sleep(0.002)

    watcher = threading.Thread(target=watch)
    watcher.start()
    made = engine(name, graph, c)
    made._start()
    forward(made, rounds)
    made._measure()
    done.set()
    watcher.join()
    print(most - before)


def main() -> None:
    args = arguments(
        __doc__ or "", graphs={"nargs": "+", "choices": GRAPHS, "default": list(GRAPHS)}, save=SAVE
    )
    print(where())
    sizes = SIZES[:3] if args.quick else SIZES
    headings = [f"`{name}`" for name in METHODS]
    table = ResultsTable("Graph", "Workers x parameters", *headings, "Peak memory, in that order")
    figures, targets = {}, {}
    for graph, (n, d) in product(args.graphs, sizes):
        speeds, peaks = [], []
        for name in METHODS:
            ours, theirs = compared(name, graph, n, d, 1.0 if args.quick else 3.0)
            speeds.append(f"{1 / ours:,.1f} ({theirs / ours:.2f})")
            key = f"{name} {graph} {n}x{d}"
            figures[key] = round(theirs / ours, 3)
            if n * d >= 10**7:
                vectors = peak(name, graph, n, d)
                peaks.append(f"{vectors:.1f}")
                figures[f"{key} memory"] = round(vectors, 2)
                targets[f"{key}: memory"] = vectors <= VECTORS[name] + 4
        table.add_row(graph, f"{n:,} x {d:,}", *speeds, ", ".join(peaks))
    if args.save:
        table.save()
    finish(figures, targets)


if __name__ == "__main__":
    main()
