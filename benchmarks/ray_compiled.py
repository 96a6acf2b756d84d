"""A barrier on Ray actors: rounds a second by plain calls, and through a compiled graph.

A round sends one model to every actor and takes a vector back from each.  Neither side is this
package: it is the most that compiled graphs could give to methods that wait for all workers.
Expected: twice the rounds or more where models are small, and nothing where copying is all.
"""

import statistics
import time
from collections.abc import Callable
from typing import Any

import numpy as np
from common import arguments, finish, where

from offbeat.runtime.on_ray.start import load, start


class Doubler:
    """Its gradient is twice the model."""

    def gradient(self, x: Any) -> Any:
        return 2 * x


def rate(one: Callable[[], Any], seconds: float) -> float:
    """Rounds a second."""
    one()
    count, began_s = 0, time.perf_counter()
    while (spent_s := time.perf_counter() - began_s) < seconds:
        one()
        count += 1
    return count / spent_s


def both(ray: Any, n: int, d: int, seconds: float) -> tuple[float, float]:
    """Plain, and compiled."""
    from ray.dag import InputNode, MultiOutputNode

    actors = [ray.remote(num_cpus=0)(Doubler).remote() for _ in range(n)]
    x = np.ones(d, np.float32)

    def plain() -> Any:
        sent = ray.put(x) if x.nbytes > 100_000 else x
        return sum(ray.get([actor.gradient.remote(sent) for actor in actors]))

    slow = rate(plain, seconds)
    with InputNode() as given:
        graph = MultiOutputNode([actor.gradient.bind(given) for actor in actors])
    compiled = graph.experimental_compile(_buffer_size_bytes=x.nbytes + 2**16)
    fast = rate(lambda: sum(ray.get(compiled.execute(x), timeout=60)), seconds)
    compiled.teardown(kill_actors=True)
    return slow, fast


def main() -> None:
    """Run it."""
    seconds, turns = (1.0, 1) if arguments(str(__doc__)).quick else (1.5, 3)
    ray, session, figures = load(), start(), {}
    print(f"# {where()}, Ray {ray.__version__}; rounds a second: plain, compiled, ratio")
    try:
        for n in (2, 8):
            for d in (1_000, 1_000_000):
                pairs = [both(ray, n, d, seconds) for _ in range(turns)]
                slow, fast = map(statistics.median, zip(*pairs, strict=True))
                figures[f"n={n} d={d:,}"] = round(fast / slow, 2)
                print(f"{n:2} {d:10,} {slow:8.1f} {fast:8.1f} {fast / slow:6.2f}", flush=True)
    finally:
        session.stop()
    finish(figures, {f"{key}: twice as fast": ratio >= 2 for key, ratio in figures.items()})


if __name__ == "__main__":
    main()
