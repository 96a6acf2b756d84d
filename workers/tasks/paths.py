"""A modular model for DiPaCo: each data shard trains one path, with one module per level.

f(x) = mean_p f_p(x_p), where x_p are the modules of path p and f_p is the loss on shard p.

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
from offbeat.core.registry import Holds, PositiveInt, Seed
from offbeat.workers.tasks.contract import TASKS, TRAIN, Task
from offbeat.workers.tasks.isolation import guarded
from offbeat.workers.tasks.routing import Router, make_router
from offbeat.workers.tasks.torch.task import TorchTask


class Paths(Task):
    """Splits another task's model into levels, and keeps several copies (modules) of each level.

    Args:
        task: The task of a single path, with one worker per path.
        grid: The number of modules at each level. The task's layers are split evenly into the
            levels.

    Raises:
        ConfigError: The model has buffers or too few layers, or the grid does not match the
            workers.
    """

    uses_inner_task_data = True  # so a resume checks the data of ``task``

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
        self.resizable_batch = self.task.resizable_batch
        layers = [[*names] for names in grouped(task).values()]
        if len(layers) < len(grid):
            raise ConfigError(f"paths: {len(grid)} levels, but the model has {len(layers)} layers")
        if task.workers != np.prod(grid):
            raise ConfigError(f"paths: a grid of {np.prod(grid)} paths for {task.workers} shards")
        cuts = np.array_split(np.arange(len(layers)), len(grid))
        levels = [[name for index in cut for name in layers[index]] for cut in cuts]
        self.levels = [
            slice(task.parts[names[0]].start, task.parts[names[-1]].stop) for names in levels
        ]
        tensors = [
            (f"{level}.{module}.{name}", task.parts[name].stop - task.parts[name].start)
            for level, names in enumerate(levels)
            for module in range(grid[level])
            for name in names
        ]
        self.tensor_names = [name for name, _ in tensors]
        self.tensors = [size for _, size in tensors]
        self.dim = sum(self.tensors)
        lengths = [level.stop - level.start for level in self.levels]
        modules = [index for index, count in enumerate(grid) for _ in range(count)]
        ends = [*pairwise(accumulate((lengths[index] for index in modules), initial=0))]
        firsts = [0, *accumulate(grid)]
        choices = np.array(np.unravel_index(np.arange(task.workers), grid)).T.tolist()
        self.paths = [
            [slice(*ends[firsts[level] + module]) for level, module in enumerate(choice)]
            for choice in choices
        ]

    @cached_property
    def _router(self) -> Router | None:
        return make_router(self._path_task)

    @cached_property
    def splits(self) -> Mapping[str, str]:  # type: ignore[override]
        """The data behind each metric. The loss is always measured on the training shards."""
        splits = {"loss": TRAIN, "grad_norm": TRAIN} if self.task.splits else {}
        return splits if self._router is None else {**splits, **self._router.splits}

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
        """Return the parameters of one path of the modular model ``x [d]``."""
        return np.concatenate([x[module] for module in self.paths[path]])

    def _scatter_gradients(self, gradients: NDArray, worker: NDArray) -> NDArray:
        """Scatter each job's path gradient into a vector of the whole model's size."""
        placed = np.zeros((len(gradients), self.dim), gradients.dtype)
        for row, g, path in zip(placed, gradients, worker.tolist(), strict=True):
            for module, level in zip(self.paths[path], self.levels, strict=True):
                row[module] = g[level]
        return placed

    def _gather_paths(self, x: NDArray, worker: NDArray) -> NDArray:
        return np.array([self.along(*job) for job in zip(x, worker.tolist(), strict=True)])

    def initial(self, seed: int) -> NDArray:
        """Return a model in which all modules of a level are equal."""
        path_model = self.task.initial(seed)
        x = np.empty(self.dim, path_model.dtype)
        for path in self.paths:
            for module, level in zip(path, self.levels, strict=True):
                x[module] = path_model[level]
        return x

    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        losses, gradients = self.task.gradient(self._gather_paths(x, worker), worker, draw)
        return losses, self._scatter_gradients(gradients, worker)

    def full(self, x: NDArray, worker: NDArray) -> tuple[NDArray, NDArray]:
        """Return the losses and exact gradients over each job's whole shard."""
        losses, gradients = self.task.full(self._gather_paths(x, worker), worker)
        return losses, self._scatter_gradients(gradients, worker)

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
    """Return the names of each layer's tensors, by layer and in order."""
    layers: dict[str, list[str]] = {}
    for name in task.parts:
        layers.setdefault(name.rpartition(".")[0] or name, []).append(name)
    return layers


@TASKS.register("paths")
def paths(
    task: Annotated[Any, Holds(TASKS)] = "mlp",
    grid: list[PositiveInt] = [2, 2],  # noqa: B006 - never changed
    *,
    seed: Seed = 0,
) -> Paths:
    """A modular model for ``dipaco``, in which each data shard trains its own path of modules.

    Args:
        task: The task of one path: ``mlp``, a torch task, or any task with named tensors.
        grid: Number of modules at each level. Their product is the number of paths and of shards.
        seed: Seeds ``task`` if it is a spec string.
    """
    if isinstance(task, str):
        task = TASKS.parse(task, workers=int(np.prod(grid)), seed=seed)
    return Paths(task, grid)
