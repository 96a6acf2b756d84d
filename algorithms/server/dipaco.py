"""DiPaCo: a modular model whose paths are leased to free workers and trained independently.

Douillard et al., DiPaCo: Distributed Path Composition, 2024 (arXiv:2403.10616). A path consists of
one module per level and has its own data shard D_p. A lease is a job of local steps on one path,
which ends at the model y_p. Each module collects the updates of the paths through it and steps

    g = s sum_p |D_p| (x - y_p) / sum_p |D_p| ;  m <- beta m + g ;  x <- x - lr (g + beta m)

once all of them, or a quorum, have arrived. A path is leased again when all its modules have
stepped, or at once if its job is lost. The task ``paths`` provides such a model and routes new
inputs to a path. With any other task all shards share one module, and the method is DiLoCo.
``partition = "clusters"`` assigns data to paths by k-means.

Departures.  The paper rescales by s = sqrt(paths through the module) (section 2.7).  By default s
is divided by its largest value: modules keep the paper's proportions, and ``lr`` keeps the meaning
that it has in DiLoCo.  A result that comes after its quorum counts in the module's next step.
"""

import math
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.contract import ALGORITHMS, Algorithm, Server, Update
from offbeat.core.registry import Fraction, Positive, Share


class DiPaCo(Algorithm):
    """DiPaCo: each module takes an outer Nesterov step on the updates of the paths through it.

    Args:
        lr: Outer learning rate.
        momentum: Outer Nesterov momentum.
        quorum: Fraction of a module's paths that must report before it steps.
        rescale: The factor s on a module's update. "absolute" is sqrt(paths through it), as in
            the paper. "relative" divides that by its largest value, and "none" uses 1.
    """

    own_data = True
    any_shard = True
    compatible_work = ("path-steps",)

    def __init__(
        self,
        lr: Positive = 0.7,
        *,
        momentum: Fraction = 0.9,
        quorum: Share = 1.0,
        rescale: Literal["relative", "absolute", "none"] = "relative",
    ) -> None:
        self.lr = lr
        self.beta = momentum
        self.quorum = quorum
        self.rescale = rescale
        self.modules: list[tuple[int, int]] = []  # (start, stop) of each module in x
        self.paths: list[list[int]] = []  # path -> its modules
        self.m: NDArray | None = None  # [d], outer momentum
        self.sums: NDArray | None = None  # [d], weighted sum of the pending updates
        self.weights: list[float] = []  # module -> sum of their weights
        self.given: list[list[int]] = []  # module -> paths that wait for its step
        self.ready: list[int] = []  # queue of paths to lease
        self.free: list[int] = []  # queue of idle workers
        self.leases: dict[int, int] = {}  # worker -> path
        self.away: list[int] = []  # unavailable workers

    def start(self, server: Server) -> None:
        paths = [[(module.start, module.stop) for module in path] for path in server.paths]
        self.modules = sorted({module for path in paths for module in path})
        self.paths = [[self.modules.index(module) for module in path] for path in paths]
        self.m = np.zeros_like(server.x)
        self.sums = np.zeros_like(server.x)
        self.weights = [0.0] * len(self.modules)
        self.given = [[] for _ in self.modules]
        self.ready = [*range(len(self.paths))]
        self.free = [*range(server.n)]
        self._lease(server)

    def arrive(self, server: Server, update: Update) -> None:
        """Add a path's update to each of its modules, and step those that reach their quorum."""
        path = self.leases.pop(update.worker)
        if update.worker not in self.away:  # a result can arrive after its worker has left
            self.free.append(update.worker)
        size = float(server.sizes[path])
        assert self.sums is not None
        for module in self.paths[path]:
            part = slice(*self.modules[module])
            self.sums[part] += size * update.payload[part]
            self.weights[module] += size
            self.given[module].append(path)
        self._step_modules(server)

    def gone(self, server: Server, worker: int) -> None:
        """Stop leasing paths to the worker until it rejoins."""
        self.away.append(worker)
        if worker in self.free:
            self.free.remove(worker)

    def lost(self, server: Server, worker: int) -> None:
        """Lease the lost job's path to the next free worker."""
        self.ready.insert(0, self.leases.pop(worker))
        self._lease(server)

    def joined(self, server: Server, worker: int, lost: int) -> None:
        """Mark the worker as free, unless a lease was queued for it while it was unavailable."""
        if worker in self.away:
            self.away.remove(worker)
        if worker not in self.leases and worker not in self.free:
            self.free.append(worker)
        self._lease(server)

    def _step_modules(self, server: Server) -> None:
        """Step every module that has its quorum, and lease the paths that are then free."""
        path_counts = [
            sum(module in path for path in self.paths) for module in range(len(self.modules))
        ]
        complete = [
            module
            for module, paths in enumerate(self.given)
            if len(paths) >= math.ceil(self.quorum * path_counts[module] - 1e-9)
        ]
        if not (complete or self.leases or self.ready):  # deadlock: all modules wait for each other
            complete = [module for module, paths in enumerate(self.given) if paths]
        if complete:
            assert self.m is not None
            assert self.sums is not None
            step = np.zeros_like(server.x)
            reported = [path for module in complete for path in self.given[module]]
            normaliser = max(path_counts) if self.rescale == "relative" else 1
            for module in complete:
                part = slice(*self.modules[module])
                g = self.sums[part] / self.weights[module]
                if self.rescale != "none":
                    g *= math.sqrt(path_counts[module] / normaliser)
                self.m[part] = self.beta * self.m[part] + g
                step[part] = self.lr * (g + self.beta * self.m[part])
                self.sums[part] = 0
                self.weights[module] = 0.0
                self.given[module] = []
            server.apply(step)
            waiting = {path for paths in self.given for path in paths}
            self.ready += [path for path in dict.fromkeys(reported) if path not in waiting]
        self._lease(server)

    def _lease(self, server: Server) -> None:
        while self.ready and self.free:
            worker = self.free.pop(0)
            path = self.ready.pop(0)
            self.leases[worker] = path
            server.assign(worker, shard=path)


dipaco = ALGORITHMS.register("dipaco")(DiPaCo)
