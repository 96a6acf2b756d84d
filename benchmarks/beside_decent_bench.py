"""Compare D-SGD on a ring with decent-bench 0.3.0, another simulator of decentralised methods.

The problem is logistic regression with 784 float64 features, batch size 32 and 200 samples per
node. decent-bench needs Python 3.13 and its own environment, whose interpreter is the argument:

    python3.13 -m venv /tmp/other && /tmp/other/bin/pip install decent-bench==0.3.0
    python benchmarks/beside_decent_bench.py /tmp/other/bin/python

The two run alternately through their normal interfaces, and both keep only the final state.
"""

import statistics
import subprocess
import time

import numpy as np
from common import arguments, finish, where

import offbeat
from offbeat.workers.tasks.empirical import EmpiricalRisk
from offbeat.workers.tasks.logistic import Binary
from offbeat.workers.tasks.shards import Shards

D, SAMPLES, BATCH, LR = 784, 200, 32, 0.01
THEIRS = f"""
import sys, time
import networkx as nx, numpy as np
from decent_array import Array, interoperability
from decent_bench.agents import Agent
from decent_bench.algorithms.p2p import DGD
from decent_bench.costs import LogisticRegressionCost
from decent_bench.networks import P2PNetwork

interoperability.set_backend("numpy")
n, rounds = map(int, sys.argv[1:])
features = np.random.default_rng(0).standard_normal((n, {SAMPLES}, {D}))
labels = [Array(np.array([i % 2.0])) for i in range({SAMPLES})]
shards = [list(zip(map(Array, rows), labels)) for rows in features]
agents = [Agent(LogisticRegressionCost(shard, {BATCH}), None, 10**9) for shard in shards]
network, method = P2PNetwork(nx.cycle_graph(n), agents), DGD({LR})
method.run(network, 2)
began_s = time.perf_counter()
method.run(network, rounds)
print(rounds / (time.perf_counter() - began_s))
"""


def theirs(python: str, n: int, rounds: int) -> float:
    """Return decent-bench's rounds per second."""
    command = [python, "-c", THEIRS, str(n), str(rounds)]
    return float(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)


def ours(task: EmpiricalRisk, n: int, rounds: int) -> float:
    """Return offbeat's rounds per second."""
    began_s = time.perf_counter()
    offbeat.run(
        task, f"dsgd(lr={LR})", topology="ring", fleet=n, stop={"steps": rounds},
        evaluate={"steps": rounds},
    )  # fmt: skip
    return rounds / (time.perf_counter() - began_s)


def main() -> None:
    python = {"positional": True, "help": "the interpreter that has decent-bench"}
    given = arguments(str(__doc__).split("\n")[0], python=python)
    print(f"{where()}\nrounds a second: offbeat, decent-bench, ratio")
    figures, targets = {}, {}
    for n, rounds in (16, 200), (256, 12):
        count = SAMPLES * n
        features = np.random.default_rng(0).standard_normal((count, D))
        shards = Shards(
            features, np.arange(count) % 2.0, np.split(np.arange(count), n), batch=BATCH
        )
        task = EmpiricalRisk(shards, Binary(D))
        ours(task, n, 2)
        pairs = [
            (ours(task, n, 10 * rounds), theirs(given.python, n, rounds))
            for _ in range(3 if given.quick else 7)
        ]
        mine, other = map(statistics.median, zip(*pairs, strict=True))
        print(f"{n:4} nodes {mine:8.1f} {other:8.1f} {mine / other:5.1f}", flush=True)
        figures[f"{n} nodes"] = round(mine / other, 2)
        targets[f"{n} nodes: 6x decent-bench"] = mine >= 6 * other
    finish(figures, targets)


if __name__ == "__main__":
    main()
