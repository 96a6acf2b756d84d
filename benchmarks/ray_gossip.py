"""Compare gossip's rounds per second on Ray with a hand-written exchange of the same vectors.

Both run D-SGD on a ring, where a node continues once its neighbours' vectors have arrived. The
gradient is a copy of the model, so only transfer and mixing are measured.

* *bare* is an actor that sends its vector with one-way calls, using ``ray.put`` above 100 kB. It
  does no recording, checking or failure handling.
* *engine* is ``offbeat.run`` under a real clock. It records every round, validates messages and
  gradients, and survives the loss of an actor.

They run alternately on one Ray, and their medians are compared.

The node thread and its queue add 0.1 ms per round to a Ray call's millisecond, so the ratio should
be about 0.85 at d = 1,000. For large models, Ray's object store dominates both.
"""

import statistics
import time
from collections import defaultdict
from typing import Any

import numpy as np
from common import SAVE, ResultsTable, arguments, finish, where
from ray_engine import Copy

import offbeat
from offbeat.core.system import retain_freed_memory
from offbeat.runtime.engines.ray.server import INLINE_BYTES
from offbeat.runtime.engines.ray.start import load, start

LR = 0.01
WARM_S = 1.0


class Bare:
    """A node that mixes its vector with those of its neighbours in every round."""

    def __init__(self, d: int) -> None:
        retain_freed_memory()
        self.has_started = False
        self.x, self.round = np.ones(d, np.float32), 0
        self.heard: dict[int, list[Any]] = defaultdict(list)

    def meet(self, neighbours: list[Any]) -> None:
        self.put = load().put
        self.post = [actor.hear.options(num_returns=0) for actor in neighbours]

    def begin(self) -> None:
        self.has_started = True
        self.send()
        self.go_on()

    def send(self) -> None:
        x = self.put(self.x) if self.x.nbytes > INLINE_BYTES else self.x
        for post in self.post:
            post.remote(self.round, x)

    def hear(self, k: int, x: Any) -> None:
        self.heard[k].append(x)
        if self.has_started:
            self.go_on()

    def go_on(self) -> None:
        while len(self.heard[self.round]) == len(self.post):
            gradient = self.x.copy()
            weight = np.float32(1 / (len(self.post) + 1))
            mixed = weight * self.x
            for other in self.heard.pop(self.round):
                mixed += weight * other
            self.x = mixed - np.float32(LR) * gradient
            self.round += 1
            self.send()

    def done(self) -> int:
        return self.round


def bare(ray: Any, n: int, d: int, seconds: float) -> float:
    """Return the hand-written exchange's rounds per second."""
    actors = [ray.remote(num_cpus=0)(Bare).remote(d) for _ in range(n)]
    for i, actor in enumerate(actors):
        actor.meet.remote([actors[j] for j in sorted({(i - 1) % n, (i + 1) % n})])
    ray.get([actor.done.remote() for actor in actors])
    for actor in actors:
        actor.begin.remote()
    time.sleep(WARM_S)
    first, began_s = ray.get(actors[0].done.remote()), time.perf_counter()
    time.sleep(seconds)
    rate = (ray.get(actors[0].done.remote()) - first) / (time.perf_counter() - began_s)
    for actor in actors:
        ray.kill(actor)
    return float(rate)


def ours(n: int, d: int, seconds: float) -> float:
    """Return the engine's rounds per second."""
    result = offbeat.run(
        Copy(n, d), f"dsgd(lr={LR})", f"{n} real", "ring" if n > 2 else "complete",
        stop={"seconds": WARM_S + seconds}, evaluate={"seconds": 10 * seconds}, engine="ray",
    )  # fmt: skip
    ends = result.trace[result.trace[:, 1] == 0][:, 0]
    late = ends[ends >= WARM_S]
    return float((len(late) - 1) / (late[-1] - late[0]))


def main() -> None:
    given = arguments(
        str(__doc__).split("\n")[0], seconds={"type": float, "default": 4.0}, save=SAVE
    )
    seconds, repeat = (1.0, 1) if given.quick else (given.seconds, 3)
    ray, session = load(), start()
    print(f"# Ray gossip, {where()}, Ray {ray.__version__}")
    table = ResultsTable("Actors", "Parameters", "Rounds per second", "vs. a minimal exchange")
    figures: dict[str, Any] = {}
    try:
        for n in (2, 8):
            for d in (1_000, 1_000_000):
                pairs = [(ours(n, d, seconds), bare(ray, n, d, seconds)) for _ in range(repeat)]
                engine, plain = (statistics.median(rates) for rates in zip(*pairs, strict=True))
                ratio = statistics.median(a / b for a, b in pairs)
                table.add_row(n, f"{d:,}", f"{engine:.1f}", f"{ratio:.2f}")
                name = f"n={n} d={d:,}"
                figures[name] = {"engine": round(engine, 1), "bare": round(plain, 1),
                                 "ratio": round(ratio, 3)}  # fmt: skip
    finally:
        session.stop()
    if given.save:
        table.save()
    finish(figures, {})


if __name__ == "__main__":
    main()
