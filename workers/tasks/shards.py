"""A data set partitioned among workers, and the sampling of each job's minibatch."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Literal, cast

import numpy as np
from numpy.typing import NDArray
from scipy.sparse import csr_array, hstack

from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError
from offbeat.core.randomness import Streams, rng
from offbeat.core.registry import PositiveInt
from offbeat.workers.data import plays
from offbeat.workers.data.datasets import read
from offbeat.workers.data.partition import PARTITIONS, PartitionLike, Parts, held_out, select_listed
from offbeat.workers.tasks.batch_window import select_window

Sampling = Literal["replacement", "passes"]
Mean = Literal["workers", "samples"]
BatchSize = PositiveInt | Literal["full"]
DType = Literal["float32", "float64"]
Features = Any  # [N, f], an array or csr_array
Inputs = Any  # [k, B, f], an array or SparseRows

GATHER_BYTES = 2**21  # bytes of rows gathered at a time; more would overflow the cache
FEW = 16  # requests of up to this many jobs are served from precomputed blocks
BLOCK = 128  # minibatches per precomputed block
NOTHING = 0, np.empty((0, 0), np.int64)  # an empty block
AHEAD = 256  # precomputing pays up to this many workers; more means fewer jobs for each
_EPOCH_BATCHES: ContextVar[NDArray | None] = ContextVar("epoch batches", default=None)


@contextmanager
def draw_in_epochs(batches: NDArray | None) -> Iterator[None]:
    """Within the block, minibatches are those of a shuffling ``DataLoader``, whatever the sampling.

    Args:
        batches: The minibatches in one pass over each shard, ``[n]``. The last may be short, so
            ``Draws.rows`` may return a list. None changes nothing.
    """
    token = _EPOCH_BATCHES.set(batches)
    try:
        yield
    finally:
        _EPOCH_BATCHES.reset(token)


class Draws:
    """Selects the samples of each minibatch. Samples are numbered consecutively, worker by worker.

    Args:
        parts: The sample indices of each worker; only their lengths are used.
        batch: Number of samples per minibatch, or "full" for the worker's whole shard.
        sampling: "replacement" draws each sample independently. "passes" iterates over the shard
            and reshuffles it for each pass.
        seed: Seeds the sampling.
    """

    def __init__(self, parts: Parts, *, batch: BatchSize, sampling: Sampling, seed: int) -> None:
        self.sizes = np.array([len(part) for part in parts])
        self.starts = np.cumsum(self.sizes) - self.sizes
        self.batch = batch
        self.sampling = sampling
        self.seed = seed
        self._streams = Streams(seed, "sample", len(parts))
        self._bounds = self.sizes.astype(np.uint64)[:, None]
        self._first = self.starts[:, None]
        self._orders: dict[int, dict[int, NDArray]] = {}  # worker -> pass -> permutation
        self._ahead: dict[int, tuple[int, NDArray]] = {}  # worker -> first draw, [BLOCK, B] rows
        self._expected = (np.empty(0, int),) * 3  # announced workers and draws; precomputed rows

    @property
    def per_epoch(self) -> float:
        """The number of minibatches in one pass over all workers' data."""
        return len(self.sizes) if self.batch == "full" else float(self.sizes.sum()) / self.batch

    def share(self, worker: int) -> slice:
        """Return the slice of all of a worker's samples."""
        return slice(self.starts[worker], self.starts[worker] + self.sizes[worker])

    def expect(self, worker: NDArray, draw: NDArray) -> None:
        """Announce the next minibatches, so that ``rows`` can compute them in bulk."""
        if self.sampling != "passes" and self.batch != "full":
            self._expected = worker, draw, worker[:0]

    def rows(self, worker: NDArray, draw: NDArray) -> NDArray[np.int64]:
        """Return the sample indices ``[k, B]`` for each job's shard and minibatch index."""
        if (batches := _EPOCH_BATCHES.get()) is not None:
            return self._take_from_epochs(worker, draw, batches)
        return select_window(self._find_rows(worker, draw))

    def _find_rows(self, worker: NDArray, draw: NDArray) -> NDArray[np.int64]:
        k = len(worker)
        workers, draws, rows = self._expected
        job = worker.tobytes(), draw.tobytes()
        if job == (workers[:k].tobytes(), draws[:k].tobytes()):
            if k > len(rows):
                upcoming = slice(max(k, BLOCK))
                rows = self._sample_rows(workers[upcoming], draws[upcoming])
            self._expected = workers[k:], draws[k:], rows[k:]
            return rows[:k]
        if self.sampling == "passes":
            return np.stack(
                [self._take_from_passes(*job) for job in zip(worker, draw, strict=True)]
            )
        if len(worker) > FEW or len(self.sizes) > AHEAD:
            return self._sample_rows(worker, draw)
        pieces = []
        for w, t in zip(worker.tolist(), draw.tolist(), strict=True):
            first, block = self._ahead.get(w, NOTHING)
            if not first <= t < first + len(block):
                first = t - t % BLOCK
                block = self._sample_rows(np.full(BLOCK, w), np.arange(first, first + BLOCK))
                self._ahead[w] = first, block
            pieces.append(block[t - first])
        return np.array(pieces) if len(pieces) > 1 else pieces[0][None]

    def _sample_rows(self, worker: NDArray, draw: NDArray) -> NDArray[np.int64]:
        picked = self._streams.integers(worker, draw, int(self.batch), self._bounds[worker])
        picked += self._first[worker]
        return picked

    def _take_from_passes(self, worker: int, draw: int) -> NDArray[np.int64]:
        """Return one minibatch of the worker's reshuffled passes. It may span several passes."""
        size = int(self.sizes[worker])
        batch = int(self.batch)
        passes, positions = np.divmod(np.arange(draw * batch, (draw + 1) * batch), size)
        samples = np.empty(batch, np.int64)
        for number in np.unique(passes).tolist():
            in_pass = passes == number
            samples[in_pass] = self._shuffle(int(worker), number)[positions[in_pass]]
        return samples

    def _take_from_epochs(self, worker: NDArray, draw: NDArray, batches: NDArray) -> Any:
        """Return minibatches that end with their pass; a list, if they differ in size."""
        batch = int(self.batch)
        numbers, places = np.divmod(draw, batches[worker])
        rows = [
            self._shuffle(shard, number)[place * batch : (place + 1) * batch]
            for shard, number, place in zip(
                worker.tolist(), numbers.tolist(), places.tolist(), strict=True
            )
        ]
        return np.stack(rows) if len({len(row) for row in rows}) == 1 else rows

    def _shuffle(self, worker: int, number: int) -> NDArray[np.int64]:
        """Return the worker's samples in the order of its pass ``number``."""
        orders = self._orders.setdefault(worker, {})
        if number not in orders:
            order = rng(self.seed, "pass", worker, number).permutation(int(self.sizes[worker]))
            orders[number] = order + self.starts[worker]
            for old in [old for old in orders if old < number - 1]:
                del orders[old]
        return orders[number]


class SparseRows:
    """The sparse inputs ``[k, B, f]`` of k jobs, stored as one block-diagonal matrix.

    It supports ``np.matvec``, ``np.vecmat`` and ``np.matmul``. A job's result is independent of
    the other jobs.
    """

    def __init__(self, blocks: csr_array, shape: tuple[int, int, int]) -> None:
        self.blocks = blocks
        self.shape = shape

    @classmethod
    def of(cls, rows: csr_array, k: int) -> "SparseRows":
        """Build it from ``rows [k B, f]``, the concatenated batches of k jobs."""
        count, width = rows.shape
        if k > 1:
            per_job = np.diff(rows.indptr[:: count // k])
            indices = rows.indices + np.repeat(np.arange(k) * width, per_job)
            rows = csr_array((rows.data, indices, rows.indptr), shape=(count, k * width))
        return cls(rows, (k, count // k, width))

    def transpose(self, *axes: int) -> "SparseRows":
        """Return the transpose ``[k, f, B]``. Only the axes (0, 2, 1) are supported."""
        assert axes == (0, 2, 1)
        k, rows, columns = self.shape
        return SparseRows(self.blocks.T, (k, columns, rows))

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, a: Any, b: Any) -> Any:
        """Compute the product with a dense array ``[k, ...]``, as for dense inputs."""
        if ufunc is np.vecmat:
            a, b = b.transpose(0, 2, 1), a
        k, rows, columns = a.shape
        product = a.blocks @ b.reshape(k * columns, *b.shape[2:])
        return product.reshape(k, rows, *b.shape[2:])


class Shards:
    """Features and labels, reordered so that each worker's rows are contiguous.

    Args:
        features: ``[N, f]``, as an array or a CSR matrix.
        labels: The classes ``[N]``, from 0 to C - 1.
        parts: The row indices of each worker.
        batch: Number of samples per minibatch, or "full".
        sampling: Sample with "replacement", or in reshuffled "passes".
        seed: Seeds the sampling.
        test: Held-out features and labels, used only for accuracy.
        classes: The number of classes C. None infers it from ``labels``.
        mean: Weight all "workers" equally in the objective, or all "samples".

    Attributes:
        site_names: The values of the column that divides the rows, in the order of the workers.
    """

    site_names: list[str] | None = None

    def __init__(
        self,
        features: Features,
        labels: NDArray,
        parts: Parts,
        *,
        batch: BatchSize = 32,
        sampling: Sampling = "replacement",
        seed: int = 0,
        test: tuple[Features, NDArray] | None = None,
        classes: int | None = None,
        mean: Mean = "workers",
    ) -> None:
        order = np.concatenate(parts)
        dense = isinstance(features, np.ndarray)
        self.features = np.ascontiguousarray(features[order]) if dense else features[order]
        self.labels = labels[order]
        self.workers = len(parts)
        self.width = features.shape[1]
        self.classes = classes or int(labels.max()) + 1
        self.draws = Draws(parts, batch=batch, sampling=sampling, seed=seed)
        self.factors = factors(self.draws.sizes, mean)
        self.test = test
        self.most = 1  # the maximum number of jobs whose samples are gathered at a time
        if batch != "full":
            self.most = max(1, GATHER_BYTES * len(order) // (batch * nbytes(self.features)))

    @classmethod
    def read(
        cls,
        data: str,
        workers: int,
        *,
        partition: PartitionLike,
        batch: BatchSize,
        sampling: Sampling,
        holdout: float,
        dtype: str,
        seed: int,
        intercept: bool = False,
        target: str | None = None,
        sparse: bool = False,
        mean: Mean = "workers",
    ) -> "Shards":
        """Load ``data``, hold out a random fraction for testing, and partition the rest.

        The arguments are those of the task ``logistic``. With ``sparse``, sparse files stay sparse.

        Raises:
            ConfigError: The data cannot be read or partitioned, or only one class is left.
        """
        if data == plays.NAME and not sparse:
            raise ConfigError(
                'data="shakespeare" would take about 100 GiB as dense features. Use the sequence '
                'model lm("shakespeare", tokens="characters").'
            )
        partitioner = PARTITIONS.parse(partition) if isinstance(partition, str) else None
        column = None if partitioner is None else partitioner.column
        features, labels, column_values = read(
            data, dtype, target=target, column=column, sparse=sparse
        )
        classes = int(labels.max()) + 1
        if intercept:
            ones = np.ones((len(labels), 1), features.dtype)
            dense = isinstance(features, np.ndarray)
            features = np.hstack([features, ones]) if dense else hstack([features, ones], "csr")
        test = None
        count = len(labels)
        train_rows, test_rows = held_out(count, holdout, seed)
        if holdout:
            test = features[test_rows], labels[test_rows]
            features = features[train_rows]
            labels = labels[train_rows]
            column_values = None if column_values is None else column_values[train_rows]
            if len(np.unique(labels)) < 2:
                raise ConfigError(f"holdout={holdout} leaves one class only; hold out less")
        if isinstance(partition, list):
            listed = select_listed(partition, count, train_rows, workers)
            parts = [train_rows.searchsorted(rows) for rows in listed]
        else:
            assert partitioner is not None
            by = features if partitioner.inputs else column_values
            parts = partitioner(labels, workers, seed, by)
        shards = cls(
            features,
            labels,
            parts,
            batch=batch,
            sampling=sampling,
            seed=seed,
            test=test,
            classes=classes,
            mean=mean,
        )
        if column is not None and column_values is not None:
            shards.site_names = [str(name) for name in np.unique(column_values).tolist()]
        return shards

    @property
    def weights(self) -> NDArray:
        """The weights ``[N]`` that express the objective f as one weighted sum over all samples."""
        each = (1.0 if self.factors is None else self.factors) / (self.workers * self.draws.sizes)
        return np.repeat(each, self.draws.sizes).astype(self.features.dtype)

    def prepare(self, inputs: Callable[[Features, NDArray], Features], labelled: bool) -> None:
        """Replace the features by a model's preprocessed inputs. It may be called only once.

        Args:
            inputs: Maps features ``[N, f]`` and labels ``[N]`` to inputs ``[N, f]``, possibly in
                place.
            labelled: Whether ``samples`` should return labels.
        """
        assert not hasattr(self, "_labelled"), "shards belong to one task"
        self._labelled = labelled
        self.features = inputs(self.features, self.labels)
        if self.test is not None:
            self.test = inputs(self.test[0].copy(), self.test[1]), self.test[1]

    def samples(self, worker: NDArray, draw: NDArray) -> tuple[Inputs, NDArray | None]:
        """Return inputs ``[k, B, f]`` and labels ``[k, B]`` (or None) of up to ``most`` jobs."""
        if self.draws.batch == "full":
            return self.all(self.draws.share(int(worker[0])))
        rows = self.draws.rows(worker, draw)
        labels = self.labels[rows] if self._labelled else None
        if isinstance(self.features, np.ndarray):
            return self.features.take(rows, axis=0), labels
        return SparseRows.of(self.features[rows.ravel()], len(rows)), labels

    def all(self, mine: slice = slice(None)) -> tuple[Inputs, NDArray]:
        """Return the inputs ``[1, N, f]`` and labels ``[1, N]`` of the row slice ``mine``."""
        labels = self.labels[None, mine]
        if isinstance(self.features, np.ndarray):
            return self.features[None, mine], labels
        return SparseRows.of(self.features[mine], 1), labels


def factors(sizes: NDArray, mean: Mean) -> NDArray | None:
    """Return the weights c ``[n]`` in f = (1/n) sum_i c_i (worker i's mean loss); None if all 1.

    With ``mean="samples"``, c_i = n N_i / N, so all samples count equally. A task includes the
    weight in everything it returns, so methods need not know it (the scaled objectives of
    arXiv:1907.02189).
    """
    return sizes / sizes.mean() if mean == "samples" else None


def scaled[ArrayT: Array](c: Array, *parts: ArrayT) -> tuple[ArrayT, ...]:
    """Return each array or tensor ``[k, ...]`` with its rows multiplied by ``c [k]``."""
    return tuple(cast(ArrayT, part * c.reshape(-1, *[1] * (part.ndim - 1))) for part in parts)


def nbytes(features: Features) -> int:
    """Return the memory size of dense or sparse features, in bytes."""
    if isinstance(features, np.ndarray):
        return features.nbytes
    return int(features.data.nbytes + features.indices.nbytes + features.indptr.nbytes)


def stretch(a: Inputs) -> float:
    """Return the largest singular value of one job's inputs ``a [1, B, f]``."""
    if isinstance(a, np.ndarray):
        return float(np.linalg.norm(a[0], 2))
    from scipy.sparse.linalg import svds  # slow to import

    return float(svds(a.blocks, k=1, return_singular_vectors=False)[0])
