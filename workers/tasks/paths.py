"""A model of modules: each shard of the data has a path through them, of one module a level.

f(x) = mean_p f_p(x_p),  x_p the modules of path p, f_p another task's loss on shard p

New inputs are routed to a path as ``routing`` describes. ``accuracy`` and the ``test_`` metrics are
those of routed samples.
"""

from collections.abc import Mapping, Sequence
from functools import cached_property
from itertools import accumulate, pairwise
from typing import Annotated, Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.core.registry import Count, Holds, Seed
from offbeat.workers.tasks.contract import TASKS, TRAIN, Task
from offbeat.workers.tasks.isolation import guarded
from offbeat.workers.tasks.routing import Router, make_router
from offbeat.workers.tasks.torch.task import TorchTask

__all__ = ["Paths", "grouped", "paths"]


class Paths(Task):
    """See the module.

    Args:
        task: of one path, as many workers as there are paths.
        grid: modules of each level.  The layers of ``task`` are cut in as many runs as levels.
    """

    def __init__(self, task: Task, grid: Sequence[int]) -> None:
        if isinstance(task, TorchTask):
            task = task.for_run(int(np.prod(grid)), None)
        self._path_task = task
        self.task = guarded(task)
        self.workers = task.workers
        self.sizes = task.sizes
        if self.task.buffer_layout is not None:
            raise ConfigError(
                f'paths: the model has buffers that change in training ("'
                f'{self.task.buffer_layout.names[0]}"), which cannot be divided among paths. Use '
                "GroupNorm or LayerNorm."
            )
        self.worker_weights = self.task.worker_weights
        self.gradients_per_epoch = self.task.gradients_per_epoch
        layers = [[*names] for names in grouped(task).values()]
        if len(layers) < len(grid):
            raise ConfigError(f"paths: {len(grid)} levels, but the model has {len(layers)} layers")
        if task.workers != np.prod(grid):
            raise ConfigError(f"paths: a grid of {np.prod(grid)} paths for {task.workers} shards")
        cuts = np.array_split(np.arange(len(layers)), len(grid))
        levels = [[name for at in cut for name in layers[at]] for cut in cuts]
        self.levels = [
            slice(task.parts[names[0]].start, task.parts[names[-1]].stop) for names in levels
        ]
        held = [
            (f"{level}.{module}.{name}", task.parts[name].stop - task.parts[name].start)
            for level, names in enumerate(levels)
            for module in range(grid[level])
            for name in names
        ]
        self.tensor_names = [name for name, _ in held]
        self.tensors = [size for _, size in held]
        self.dim = sum(self.tensors)
        lengths = [level.stop - level.start for level in self.levels]
        modules = [at for at, many in enumerate(grid) for _ in range(many)]
        ends = [*pairwise(accumulate((lengths[at] for at in modules), initial=0))]
        firsts = [0, *accumulate(grid)]
        picks = np.array(np.unravel_index(np.arange(task.workers), grid)).T.tolist()
        self.paths = [
            [slice(*ends[firsts[level] + module]) for level, module in enumerate(pick)]
            for pick in picks
        ]

    @cached_property
    def _router(self) -> Router | None:
        return make_router(self._path_task)

    @cached_property
    def splits(self) -> Mapping[str, str]:  # type: ignore[override]
        """See ``Task``. The loss is of the shards, whatever the inner task evaluates on."""
        own = {"loss": TRAIN, "grad_norm": TRAIN} if self.task.splits else {}
        return own if self._router is None else {**own, **self._router.splits}

    def route(self, inputs: object) -> NDArray:
        """Return the path of each sample in a batch; ``along(x, path)`` is that path's model.

        Raises:
            ConfigError: The task has no inputs that could be routed.
        """
        if self._router is None:
            raise ConfigError(
                "paths: routing needs mlp on dense data, or a torch task with tensor inputs."
            )
        return self._router.route(inputs)

    def along(self, x: NDArray, path: int) -> NDArray:
        """The path's own model, of ``x [d]``."""
        return np.concatenate([x[module] for module in self.paths[path]])

    def _placed(self, gradients: NDArray, worker: NDArray) -> NDArray:
        placed = np.zeros((len(gradients), self.dim), gradients.dtype)
        for row, g, path in zip(placed, gradients, worker.tolist(), strict=True):
            for module, level in zip(self.paths[path], self.levels, strict=True):
                row[module] = g[level]
        return placed

    def _each(self, x: NDArray, worker: NDArray) -> NDArray:
        return np.array([self.along(*one) for one in zip(x, worker.tolist(), strict=True)])

    def initial(self, seed: int) -> NDArray:
        """All modules of a level begin alike."""
        x = np.empty(self.dim, self.task.initial(seed).dtype)
        begun = self.task.initial(seed)
        for path in self.paths:
            for module, level in zip(path, self.levels, strict=True):
                x[module] = begun[level]
        return x

    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        losses, gradients = self.task.gradient(self._each(x, worker), worker, draw)
        return losses, self._placed(gradients, worker)

    def full(self, x: NDArray, worker: NDArray) -> tuple[NDArray, NDArray]:
        """See ``Task``."""
        losses, gradients = self.task.full(self._each(x, worker), worker)
        return losses, self._placed(gradients, worker)

    def evaluate(self, x: NDArray) -> dict[str, float]:
        """Return loss and grad_norm of f, and the metrics of routed samples."""
        loss = 0.0
        total = np.zeros_like(x)
        for path in range(self.workers):
            losses, gradients = self.full(x[None], np.array([path]))
            loss += float(losses[0]) / self.workers
            total += gradients[0] / self.workers
        metrics = {"loss": loss, "grad_norm": float(np.linalg.norm(total))}
        if self._router is not None:
            metrics |= self._router.measure([self.along(x, path) for path in range(self.workers)])
        return metrics


def grouped(task: Task) -> dict[str, list[str]]:
    """The names of the tensors of each layer, in order."""
    layers: dict[str, list[str]] = {}
    for name in task.parts:
        layers.setdefault(name.rpartition(".")[0] or name, []).append(name)
    return layers


@TASKS.register("paths")
def paths(
    task: Annotated[Any, Holds(TASKS)] = "mlp",
    grid: list[Count] = [2, 2],  # noqa: B006 - never changed
    *,
    seed: Seed = 0,
) -> Paths:
    """A model made of modules, for ``dipaco``: a shard of the data has a path through them.

    Args:
        task: of one path: ``mlp``, a torch task, or one whose parts have names.
        grid: modules of each level; there are as many paths as their product, and as shards.
        seed: of a task that is given as text.
    """
    if isinstance(task, str):
        task = TASKS.parse(task, workers=int(np.prod(grid)), seed=seed)
    return Paths(task, grid)
