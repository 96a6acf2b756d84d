"""Routing inputs to the paths of a modular model, by the nearest mean of the paths' shards.

This is the k-means routing of DiPaCo (Douillard et al. 2024, arXiv:2403.10616); with
``partition="clusters"`` the means are the clusters' centres. The paper clusters a language model's
features of a text's first 32 tokens, and later trains a discriminative router. Here the features
are the inputs themselves, or the counts of the first 32 tokens, so no trained model is needed.
"""

import math
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from offbeat.workers.tasks.contract import HELD_OUT, TRAIN, Task
from offbeat.workers.tasks.empirical import EmpiricalRisk
from offbeat.workers.tasks.torch.features import compute_features, read_features
from offbeat.workers.tasks.torch.task import TorchTask

PathModels = Sequence[NDArray]  # the parameters of each path


class Router(ABC):
    """Assigns inputs to the shard whose mean features ``centres [paths, f]`` are nearest."""

    splits: Mapping[str, str]
    """The data that each metric of ``measure`` is of."""

    def __init__(self, centres: NDArray) -> None:
        self.centres = centres

    @abstractmethod
    def route(self, inputs: object) -> NDArray:
        """Return the path of each sample in a batch of inputs."""

    @abstractmethod
    def measure(self, models: PathModels) -> dict[str, float]:
        """Return the metrics of samples that are each given to their path's model."""

    def _find_nearest(self, features: NDArray) -> NDArray:
        distances = np.vecdot(self.centres, self.centres) - 2 * features @ self.centres.T
        nearest: NDArray = distances.argmin(axis=1)
        return nearest


class ArrayRouter(Router):
    """Routes the rows of a classifier on dense NumPy data."""

    def __init__(self, task: EmpiricalRisk) -> None:
        shards = task.shards
        shares = [shards.features[shards.draws.share(path)] for path in range(task.workers)]
        super().__init__(np.array([share.mean(axis=0, dtype=float) for share in shares]))
        self._model = task.model
        self._inputs, self._labels = shards.test or (shards.features, shards.labels)
        self._paths = self.route(self._inputs)
        self.splits = {"accuracy": TRAIN if shards.test is None else HELD_OUT}

    def route(self, inputs: object) -> NDArray:
        return self._find_nearest(np.atleast_2d(np.asarray(inputs, float)))

    def measure(self, models: PathModels) -> dict[str, float]:
        hits = 0
        for path in np.unique(self._paths).tolist():
            own = self._paths == path
            hits += int(self._model.hits(models[path], self._inputs[own], self._labels[own]).sum())
        return {"accuracy": hits / len(self._paths)}


class TorchRouter(Router):
    """Routes the batches of a torch task."""

    def __init__(self, task: TorchTask) -> None:
        self._task = task
        splits = dict(task.routed_splits)
        train = splits.pop("train")
        shares = [read_features(train.load_batch, rows, task.device) for rows in train.shards]
        super().__init__(np.array([share.mean(axis=0, dtype=float) for share in shares]))
        has_holdout = "holdout" in splits
        splits.setdefault("holdout", train)
        self._parts = {}  # split -> its loader, and its rows by path
        for name, split in splits.items():
            rows = np.concatenate(split.shards)
            paths = self._find_nearest(read_features(split.load_batch, rows, task.device))
            by_path = {path: rows[paths == path] for path in np.unique(paths).tolist()}
            self._parts[name] = split.load_batch, by_path
        if not task.has_accuracy:
            del self._parts["holdout"]
        self.splits = {"accuracy": HELD_OUT if has_holdout else TRAIN}

    def route(self, inputs: object) -> NDArray:
        return self._find_nearest(compute_features(inputs))

    def measure(self, models: PathModels) -> dict[str, float]:
        metrics: dict[str, float] = {}
        for name, (load_batch, by_path) in self._parts.items():
            means = self._average(load_batch, by_path, models)
            if name == "holdout":
                metrics["accuracy"] = means["accuracy"]
                continue
            metrics |= {f"{name}_{key}": value for key, value in means.items()}
            if self._task.reports_perplexity:
                metrics[f"{name}_perplexity"] = math.exp(min(means["loss"], 700.0))
        return metrics

    def _average(
        self,
        load_batch: Callable[[NDArray], tuple[object, object]],
        by_path: Mapping[int, NDArray],
        models: PathModels,
    ) -> dict[str, float]:
        total = sum(map(len, by_path.values()))
        means: dict[str, float] = defaultdict(float)
        for path, rows in by_path.items():
            found = self._task.measure_rows(models[path], load_batch, rows, custom=False)
            for key in found.keys() & {"loss", "accuracy"}:  # others need not be means of samples
                means[key] += found[key] * len(rows) / total
        return dict(sorted(means.items(), reverse=True))


def make_router(task: Task) -> Router | None:
    """Return the router for the inputs of ``task``; None if it has no inputs to route."""
    if isinstance(task, TorchTask):
        return TorchRouter(task) if task.has_features else None
    if isinstance(task, EmpiricalRisk) and task.model.labelled:
        return ArrayRouter(task) if isinstance(task.shards.features, np.ndarray) else None
    return None
