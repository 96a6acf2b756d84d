"""Which samples each worker of a ``TorchTask`` has, and which of them a job trains on."""

from dataclasses import dataclass
from functools import partial

import numpy as np
from numpy.typing import ArrayLike, NDArray

from offbeat.core.errors import ConfigError
from offbeat.core.randomness import Streams
from offbeat.workers.data.partition import PartitionLike, divided, held, held_out, select_listed
from offbeat.workers.tasks.batch_window import get_window_start
from offbeat.workers.tasks.contract import TRAIN
from offbeat.workers.tasks.shards import BatchSize, Draws, Mean, Sampling, factors
from offbeat.workers.tasks.torch.features import read_features
from offbeat.workers.tasks.torch.samples import generators
from offbeat.workers.tasks.torch.task_data import TaskData


@dataclass(frozen=True)
class DivisionOptions:
    """The arguments of ``TorchTask`` of the same names."""

    partition: PartitionLike
    mean: Mean
    sampling: Sampling
    holdout: float
    labels: ArrayLike | None


class Division:
    """The training set divided among a number of workers, with one seed.

    Attributes:
        shards: The rows of each worker.
        order: All of those rows, worker by worker.
        holdout_rows: The rows that no worker has.
        draws: Selects each minibatch's positions in ``order``.

    Raises:
        ConfigError: The partition cannot be made.
    """

    def __init__(
        self, data: TaskData, options: DivisionOptions, workers: int, seed: int, batch: BatchSize
    ) -> None:
        self._data = data
        self.options = options
        self.seed = seed
        train_rows, self.holdout_rows = held_out(len(data.train), options.holdout, seed)
        if isinstance(options.partition, list):
            self.shards = select_listed(options.partition, len(data.train), train_rows, workers)
        elif data.clients is None:
            samples = data.evaluated[TRAIN]
            assert samples.device is not None
            features = partial(read_features, samples.batch, device=samples.device)
            self.shards = divided(
                options.partition, train_rows, workers, seed, self._read_labels, features
            )
        else:
            self.shards = _split_by_client(train_rows, data.clients.sizes)
        self.order = np.concatenate(self.shards)
        per_gradient = batch if batch == "full" else batch * data.accumulate
        self.draws = Draws(self.shards, batch=per_gradient, sampling=options.sampling, seed=seed)
        self._streams = Streams(seed, "dropout", workers)

    @property
    def worker_weights(self) -> NDArray | None:
        """Each worker's weight in the objective, ``[n]``; None if all count alike."""
        return factors(self.draws.sizes, self.options.mean)

    def select_rows(self, worker: NDArray, draw: NDArray) -> NDArray | list[NDArray]:
        """Return the data set's rows ``[k, B]`` that each job trains on."""
        if self.draws.batch == "full":
            return [self.shards[shard] for shard in worker.tolist()]
        positions = self.draws.rows(worker, draw)
        if isinstance(positions, list):  # some are the short ends of local epochs
            return [self.order[job] for job in positions]
        return self.order[positions]

    def draw_seeds(self, worker: NDArray, draw: NDArray) -> list[int]:
        """Return each job's seed ``[k]`` for the global generators."""
        seeds: list[int] = (
            self._streams.bits(worker, draw, 1 + get_window_start())[:, -1] >> 1
        ).tolist()
        return seeds

    def count_classes(self) -> NDArray[np.int64]:
        """Return ``[n, C]``: how many samples of each class each worker has."""
        return held(self._read_labels()[self.order], self.draws.sizes)

    def _read_labels(self) -> NDArray:
        """Return the labels ``[N]`` for partitioning: the given ones, or the targets' classes."""
        samples = self._data.evaluated[TRAIN]
        if self.options.labels is not None:
            given = np.asarray(self.options.labels)
            if given.shape != (len(samples),):
                raise ConfigError(
                    f"TorchTask: labels are of shape {list(given.shape)}. Pass one label for each "
                    f"of the {len(samples)} samples."
                )
            return given
        assert samples.device is not None
        with generators(samples.device) as seed:
            seed(0)
            labels = samples.labels()
        if labels is None:
            raise ConfigError(
                "TorchTask: this partition divides by class, but the targets are neither integers "
                'nor one-hot. Pass labels= with one label per sample, or use "iid".'
            )
        return labels


def _split_by_client(train_rows: NDArray, sizes: list[int]) -> list[NDArray]:
    shards = np.split(train_rows, train_rows.searchsorted(np.cumsum(sizes)[:-1]))
    for client, shard in enumerate(shards):
        if not len(shard):
            raise ConfigError(
                f"TorchTask: holdout leaves client {client} without samples. Hold out less, or "
                "use validation= instead."
            )
    return shards
