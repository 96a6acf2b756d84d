"""DiPaCo: modules of a model, trained along paths that are leased to whoever is free.

Douillard et al., DiPaCo: Distributed Path Composition, 2024 (arXiv:2403.10616).  A path has one
module of each level, and a shard of the data.  A lease is a job of local steps on it; what it
moved each of its modules by waits there for the module's other paths:

    g = s sum_p |D_p| (x - y_p) / sum_p |D_p| ;  m <- beta m + g ;  x <- x - lr (g + beta m)

as soon as all of them, or a quorum, are in.  A path is leased again when all its modules have gone
on; one whose worker is lost, to the next.  The task ``paths`` has such a model, and
routes new inputs to a path; of any other task all shards have one module, and this is DiLoCo.
``partition = "clusters"`` gives paths their data by k-means.

Departures.  The paper rescales by s = sqrt(paths through the module) (section 2.7).  By default s
is divided by its largest value: modules keep the paper's proportions, and ``lr`` keeps the meaning
that it has in DiLoCo.  A result that comes after its quorum counts in the module's next step.
"""

import math
from typing import Any, Literal

import numpy as np

from offbeat.algorithms.server.contract import ALGORITHMS, Algorithm, Server, Update
from offbeat.core.registry import Fraction, Positive, Share

__all__ = ["DiPaCo"]


class DiPaCo(Algorithm):
    """DiPaCo: an outer Nesterov step for each module, of the paths that lead through it.

    Args:
        lr, momentum: of the outer step.
        quorum: share of a module's paths with which it goes on.
        rescale: s is "absolute", as in the paper; "relative" to its largest value; or 1 ("none").
    """

    own_data = any_shard = True
    needs = ("path-steps",)

    def __init__(
        self,
        lr: Positive = 0.7,
        *,
        momentum: Fraction = 0.9,
        quorum: Share = 1.0,
        rescale: Literal["relative", "absolute", "none"] = "relative",
    ) -> None:
        self.lr, self.beta, self.quorum = lr, momentum, quorum
        self.rescale = rescale
        self.modules: list[tuple[int, int]] = []  # (first, end) in x
        self.paths: list[list[int]] = []  # path -> its modules
        self.m: Any = None  # [d], outer momentum
        self.sums: Any = None  # [d], of what was moved, weighted
        self.weights: list[float] = []  # module -> sum of weights
        self.given: list[list[int]] = []  # module -> paths that wait for its step
        self.ready: list[int] = []  # paths to be leased, the next one first
        self.free: list[int] = []  # workers, the next one first
        self.leases: dict[int, int] = {}  # worker -> path
        self.away: list[int] = []  # workers

    def start(self, server: Server) -> None:
        ways = [[(module.start, module.stop) for module in path] for path in server.paths]
        self.modules = sorted({module for way in ways for module in way})
        self.paths = [[self.modules.index(module) for module in way] for way in ways]
        self.m, self.sums = np.zeros_like(server.x), np.zeros_like(server.x)
        self.weights, self.given = [0.0] * len(self.modules), [[] for _ in self.modules]
        self.ready, self.free = [*range(len(self.paths))], [*range(server.n)]
        self._lease(server)

    def arrive(self, server: Server, update: Update) -> None:
        """What a path has moved is in."""
        path = self.leases.pop(update.worker)
        if update.worker not in self.away:  # else this was still on its way
            self.free.append(update.worker)
        size = float(server.sizes[path])
        for module in self.paths[path]:
            part = slice(*self.modules[module])
            self.sums[part] += size * update.payload[part]
            self.weights[module] += size
            self.given[module].append(path)
        self._go_on(server)

    def gone(self, server: Server, worker: int) -> None:
        """It gets no lease until it is back."""
        self.away.append(worker)
        if worker in self.free:
            self.free.remove(worker)

    def lost(self, server: Server, worker: int) -> None:
        """Its path is for the next."""
        self.ready.insert(0, self.leases.pop(worker))
        self._lease(server)

    def joined(self, server: Server, worker: int, lost: int) -> None:
        """It takes a lease again, unless it has one: its first can have waited for it."""
        if worker in self.away:
            self.away.remove(worker)
        if worker not in self.leases and worker not in self.free:
            self.free.append(worker)
        self._lease(server)

    def _go_on(self, server: Server) -> None:
        """The steps of all modules that have a quorum; their paths are free again."""
        through = [sum(module in way for way in self.paths) for module in range(len(self.modules))]
        met = [
            module
            for module, paths in enumerate(self.given)
            if len(paths) >= math.ceil(self.quorum * through[module] - 1e-9)
        ]
        if not (met or self.leases or self.ready):  # each waits for another
            met = [module for module, paths in enumerate(self.given) if paths]
        if met:
            step, gave = np.zeros_like(server.x), [p for module in met for p in self.given[module]]
            for module in met:
                part = slice(*self.modules[module])
                g = self.sums[part] / self.weights[module]
                if self.rescale != "none":
                    g *= math.sqrt(
                        through[module] / (max(through) if self.rescale == "relative" else 1)
                    )
                self.m[part] = self.beta * self.m[part] + g
                step[part] = self.lr * (g + self.beta * self.m[part])
                self.sums[part], self.weights[module], self.given[module] = 0, 0.0, []
            server.apply(step)
            waiting = {path for paths in self.given for path in paths}
            self.ready += [path for path in dict.fromkeys(gave) if path not in waiting]
        self._lease(server)

    def _lease(self, server: Server) -> None:
        while self.ready and self.free:
            worker, path = self.free.pop(0), self.ready.pop(0)
            self.leases[worker] = path
            server.assign(worker, shard=path)


dipaco = ALGORITHMS.register("dipaco")(DiPaCo)
