"""Steps a second of a server's outer optimisers, for a model of 25 million numbers.

``python benchmarks/against.py REVISION outer_step.py`` compares with another build.
"""

import statistics
import time
from typing import Any

import numpy as np
from common import arguments, finish, where

from offbeat.algorithms.server.outer import Adam, DelayedNesterov, Momentum
from offbeat.runtime.base.tensors import keep_freed

N = 4  # updates, of which one renews delayed momentum


def rate(rule: Any, turns: int) -> float:
    x = np.zeros(25 * 10**6, np.float32)
    g, taken = np.ones_like(x), []
    for _ in range(1 + turns):  # the first warms up
        began_s = time.perf_counter()
        for _ in range(N):
            x = np.subtract(x, np.multiply(0.7, rule(None, None, g)))  # as a method does
        taken.append(time.perf_counter() - began_s)
    return N / statistics.median(taken[1:])


def main() -> None:
    turns = 3 if arguments(str(__doc__)).quick else 9
    print(where())
    keep_freed()
    rules = {"nesterov": Momentum(0.9, True), "delayed": DelayedNesterov(0.9, N), "adam": Adam()}
    finish({name: round(rate(rule, turns), 2) for name, rule in rules.items()}, {})


if __name__ == "__main__":
    main()
