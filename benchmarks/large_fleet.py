"""Measure the cost of simulating a very large fleet with failures, repairs and spares.

    python benchmarks/large_fleet.py --workers 1000000

Jobs take two minutes on average. Each worker fails once an hour and loses its current job. There is
one spare per hundred workers, and it takes over after a minute. A repair takes ten minutes.
"""

import resource
import time

from common import arguments, finish, where

import offbeat

LIMITS_S = {100_000: 90.0, 1_000_000: 900.0}
LIMIT_GB = 8.0


def main() -> None:
    options = arguments(str(__doc__), workers={"type": int, "default": 100_000})
    n = 10_000 if options.quick else options.workers
    print(f"# {where()}")
    began_s = time.perf_counter()
    run = offbeat.run(
        "quadratic(16)",
        f"pure(lr={0.1 / n})",  # the staleness equals the number of workers
        {
            "workers": n,
            "speeds": "lognormal(0.5, mean=120)",
            "availability": f"failures(3600, 600, spares={n // 100}, startup_s=60)",
            "on_outage": "lose",
        },
        stop={"gradients": n},
        evaluate={"gradients": n},
    )
    wall_s, final = time.perf_counter() - began_s, run.final
    left = sum(event["event"] == "left" for event in run.events)
    memory_gb = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e6
    print(
        f"{n:,} workers, {n:,} jobs, {left:,} failures in {final['time_s']:,.0f} virtual s: "
        f"{wall_s:.0f} s, {time.process_time():.0f} s of one core, {memory_gb:.2f} GB\n"
        f"goodput {final['goodput']:.3f}, lost work {final['lost_work']:.4f}"
    )
    figures = {"workers": n, "wall_s": wall_s, "memory_gb": memory_gb, "failures": left}
    limit_s = next((s for most, s in LIMITS_S.items() if n <= most), float("inf"))
    finish(figures, {"in time": wall_s <= limit_s, "in memory": memory_gb <= LIMIT_GB})


if __name__ == "__main__":
    main()
