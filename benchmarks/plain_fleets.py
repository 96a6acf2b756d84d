"""Measure gradients per second for fleets without links, on a task that costs almost nothing.

Use it with ``against.py`` to see what a new feature costs runs that do not use it. It reports the
best CPU time of many short, alternating runs.
"""

import time

from common import arguments, finish, where

import offbeat

FLEETS = {
    "pure, 10": ("pure", "10 lognormal(0.5)", {}),
    "pure, 1000": ("pure", "1000 lognormal(0.5)", {}),
    "pure, 100 with latency": ("pure", "100 1..4 latency_s=0.1 bandwidth=1e4", {}),
    "random, 100": ("random", "100 lognormal(0.5)", {}),
    "random, 100 with jitter": ("random", "100 1..4 latency_s=0.1 jitter_s=0.1", {}),
    "dsgd, 16": ("dsgd", "16 lognormal(0.5)", {"topology": "ring"}),
    "dsgd, 16 with bandwidth": ("dsgd", "16 1..4 bandwidth=1e4", {"topology": "ring"}),
    "choco, 16 asynchronous": (
        "choco",
        "16 lognormal(0.5) latency_s=0.1",
        {"topology": "ring", "mode": "asynchronous"},
    ),
}
GRADIENTS = {"pure": 6_000, "random": 6_000, "dsgd": 8_000, "choco": 320}


def main() -> None:
    options = arguments(str(__doc__))
    best = dict.fromkeys(FLEETS, float("inf"))
    for _ in range(8 if options.quick else 40):
        for name, (method, fleet, more) in FLEETS.items():
            count = GRADIENTS[method]
            ends = {"stop": {"gradients": count}, "evaluate": {"gradients": count}, **more}
            began_s = time.process_time()
            offbeat.run("quadratic(20, noise=0.1)", method, fleet, **ends)
            best[name] = min(best[name], (time.process_time() - began_s) / count)
    print(f"# gradients a second, {where()}")
    figures = {name: round(1 / seconds) for name, seconds in best.items()}
    for name, rate in figures.items():
        print(f"{name:28} {rate:>9,}")
    finish(figures, {})


if __name__ == "__main__":
    main()
