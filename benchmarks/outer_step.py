"""Steps a second of a server's outer optimisers, for a model of 25 million numbers.

*Held*: a job has the version before; *free*: nobody has, as within a window of grace.
``python benchmarks/against.py REVISION outer_step.py`` compares with another build.
"""

import statistics
import time
from types import SimpleNamespace
from typing import Any

import numpy as np
from common import arguments, finish, where

from offbeat.algorithms.server.outer import Adam, DelayedNesterov, Momentum
from offbeat.runtime.base.tensors import keep_freed
from offbeat.runtime.server.loop import ServerState

N = 4  # updates, of which one renews delayed momentum


def rate(rule: Any, turns: int, held: bool) -> float:
    server: Any = SimpleNamespace(x=np.zeros(25 * 10**6, np.float32), step=0)
    g, taken = np.ones_like(server.x), []
    for _ in range(1 + turns):  # the first warms up
        began_s = time.perf_counter()
        for _ in range(N):
            server.job = server.x if held else None
            ServerState.apply(server, np.multiply(0.7, rule(None, None, g)))  # as a method does
        taken.append(time.perf_counter() - began_s)
    return N / statistics.median(taken[1:])


def main() -> None:
    turns = 3 if arguments(str(__doc__)).quick else 9
    print(where())
    keep_freed()
    rules = {"nesterov": Momentum(0.9, True), "delayed": DelayedNesterov(0.9, N), "adam": Adam()}
    figures = {
        name: {"held": rate(rule, turns, True), "free": rate(rule, turns, False)}
        for name, rule in rules.items()
    }
    finish(figures, {})


if __name__ == "__main__":
    main()
