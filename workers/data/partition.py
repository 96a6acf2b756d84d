"""Partitions of a data set among workers: IID, and several kinds of non-IID split.

A partition maps ``(labels [N], workers, seed)`` to one array of sample indices per worker. The
arrays are disjoint, and none is empty.
"""

from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.registry import Positive, PositiveInt, Registry

PARTITIONS = Registry("partition")
Parts = list[NDArray[np.int64]]
PartitionLike = str | list[list[int]]  # a spec string, or the indices of each worker's samples
MAX_DIRICHLET_TRIES = 1000
MIN_PROPORTION = 1e-12  # lets a worker continue after all of its own classes have run out
TURNS_PER_BLOCK = 1024


class Partition:
    """A rule that divides samples among workers.

    Args:
        divide: Given the labels ``[N]``, the number of workers and a random generator, returns each
            worker's sample indices.
        labelled: Whether ``divide`` reads the labels. If not, they need not be loaded.
        column: A table column whose values ``divide`` receives instead of the labels.
        inputs: Whether ``divide`` receives the features ``[N, f]`` instead of the labels.
    """

    spec: object = None

    def __init__(
        self,
        divide: Callable[[NDArray, int, np.random.Generator], Parts],
        *,
        labelled: bool = True,
        column: str | None = None,
        inputs: bool = False,
    ) -> None:
        self._divide = divide
        self.labelled = labelled
        self.column = column
        self.inputs = inputs

    def __call__(
        self, labels: NDArray, workers: int, seed: int, by: NDArray | None = None
    ) -> Parts:
        """Return each worker's sample indices.

        Args:
            labels: The labels, ``[N]``.
            workers: The number of workers.
            seed: Seed of the random choices.
            by: The column or the features, for a partition that uses them.

        Raises:
            ConfigError: ``by`` is missing, or a worker would get no samples.
        """
        if self.column is not None:
            if by is None:
                raise ConfigError(f'partitioning by the column "{self.column}" needs a table')
            labels = by
        if self.inputs:
            if not isinstance(by, np.ndarray):
                raise ConfigError(f"partition {self.spec} needs dense features, not sparse ones")
            labels = by
        if workers > len(labels):
            raise ConfigError(
                f"{workers} workers but only {len(labels)} samples: each worker needs at least one"
            )
        parts = self._divide(labels, workers, rng(seed, "partition"))
        if empty := [w for w, part in enumerate(parts) if len(part) == 0]:
            raise ConfigError(
                f"partition {self.spec} leaves worker {empty[0]} without samples; "
                "use fewer workers or a milder skew"
            )
        return parts


def held_out(count: int, fraction: float, seed: int) -> tuple[NDArray, NDArray]:
    """Split ``count`` samples at random; return the sorted training and held-out indices.

    Raises:
        ConfigError: ``fraction`` is not 0, and leaves one of the two empty.
    """
    size = round(fraction * count)
    if fraction and size in (0, count):
        raise ConfigError(f"holdout={fraction} of {count} samples leaves a side empty")
    order = rng(seed, "holdout").permutation(count) if fraction else np.arange(count)
    return np.sort(order[size:]), np.sort(order[:size])


def select_listed(lists: list[list[int]], count: int, train_rows: NDArray, workers: int) -> Parts:
    """Return each worker's listed indices among ``count`` samples, if they are in ``train_rows``.

    Raises:
        ConfigError: The lists do not give each worker samples of its own.
    """
    if len(lists) != workers:
        raise ConfigError(
            f"partition has {len(lists)} lists of indices, but there are {workers} workers. Pass "
            "one list for each worker."
        )
    is_trained = np.zeros(count, bool)
    is_trained[train_rows] = True
    parts = []
    for worker, indices in enumerate(lists):
        if outside := [index for index in indices if not 0 <= index < count]:
            raise ConfigError(
                f"partition: worker {worker} has the index {outside[0]}. Use indices from 0 to "
                f"{count - 1}, since the data set has {count:,} samples."
            )
        rows = np.array(indices, np.int64)
        parts.append(rows[is_trained[rows]])
        if not len(parts[-1]):
            raise ConfigError(
                f"partition leaves worker {worker} without samples. List some that are not held "
                "out, or remove that worker."
            )
    uses = np.bincount(np.concatenate(lists))
    if uses.max() > 1:
        raise ConfigError(
            f"partition lists the index {uses.argmax()} more than once. List each once, or give a "
            "TorchTask one data set per worker if they share samples."
        )
    return parts


def divided(
    partition: str,
    kept: NDArray,
    workers: int,
    seed: int,
    labels: Callable[[], NDArray],
    features: Callable[[NDArray], NDArray] | None = None,
) -> Parts:
    """Divide the sample indices ``kept`` by the spec string ``partition``.

    ``labels()`` returns the labels of all samples, and ``features(rows)`` the features of some.
    Each is called only if the partition looks at them.
    """
    division = PARTITIONS.parse(partition)
    if division.inputs and features is not None:
        return [kept[part] for part in division(np.zeros(len(kept)), workers, seed, features(kept))]
    known = labels()[kept] if division.labelled else np.zeros(len(kept))
    return [kept[part] for part in division(known, workers, seed)]


def held(labels: NDArray, sizes: NDArray) -> NDArray[np.int64]:
    """Return each worker's class counts ``[n, C]``, from labels ordered by worker, and ``sizes``.

    >>> held(np.array([3, 3, 5, 5]), np.array([1, 3])).tolist()
    [[1, 0], [1, 2]]
    """
    known, classes = np.unique(labels, return_inverse=True)
    at = np.repeat(np.arange(len(sizes)), sizes) * len(known) + classes
    return np.bincount(at, minlength=len(sizes) * len(known)).reshape(len(sizes), -1)


def _split_evenly(order: NDArray, workers: int) -> Parts:
    """Split ``order`` into equal parts; the first ones are one longer if there is a remainder."""
    return [np.asarray(part) for part in np.array_split(order, workers)]


def _split_by_sizes(order: NDArray, sizes: NDArray) -> Parts:
    """Split ``order`` into parts of these sizes."""
    return np.split(order, np.cumsum(sizes)[:-1])


@PARTITIONS.register("iid")
def iid() -> Partition:
    """Every worker gets an equal random share."""
    return Partition(
        lambda labels, n, rng: _split_evenly(rng.permutation(len(labels)), n), labelled=False
    )


@PARTITIONS.register("contiguous")
def contiguous() -> Partition:
    """Equal blocks of consecutive rows, in file order; the remainder N mod n is left out."""
    return Partition(
        lambda labels, n, rng: _split_evenly(np.arange(len(labels) - len(labels) % n), n),
        labelled=False,
    )


@PARTITIONS.register("sorted")
def sorted_by_label() -> Partition:
    """Equal blocks after a stable sort by label: each worker sees as few classes as possible."""
    return Partition(lambda labels, n, rng: _split_evenly(np.argsort(labels, kind="stable"), n))


@PARTITIONS.register("classes")
def classes(per_worker: PositiveInt = 2) -> Partition:
    """Every worker gets shards of about ``per_worker`` classes (McMahan et al. 2017).

    The samples are sorted by label, cut into ``workers * per_worker`` shards, and each worker
    is dealt ``per_worker`` of them at random; a shard that spans a border adds a class.
    """

    def divide(labels: NDArray, n: int, rng: np.random.Generator) -> Parts:
        order = np.lexsort((rng.random(len(labels)), labels))
        shards = _split_evenly(order, n * per_worker)
        dealt = rng.permutation(n * per_worker).reshape(n, per_worker)
        return [np.concatenate([shards[s] for s in indices]) for indices in dealt]

    return Partition(divide)


@PARTITIONS.register("column")
def column(name: str | None = None) -> Partition:
    """Samples with the same value in a column, such as a user, go to the same worker.

    Values are assigned in sorted order. If there are more values than workers, each worker gets
    several.

    Args:
        name: The table's column, which is then not a feature; "user" for LEAF files. By default,
            the labels.
    """

    def divide(values: NDArray, n: int, rng: np.random.Generator) -> Parts:
        known, which = np.unique(values, return_inverse=True)
        if len(known) < n:
            raise ConfigError(
                f"{n} workers but only {len(known)} values to divide by; use workers={len(known)}"
            )
        worker = which * n // len(known)
        return _split_by_sizes(np.argsort(worker, kind="stable"), np.bincount(worker))

    return Partition(divide, column=name)


@PARTITIONS.register("clusters")
def clusters() -> Partition:
    """Each worker gets one k-means cluster of the features.

    DiPaCo assigns data to paths this way (Douillard et al. 2024, arXiv:2403.10616). The features of
    a torch task are its flattened inputs, or the counts of their first 32 tokens.
    """

    def divide(features: NDArray, n: int, rng: np.random.Generator) -> Parts:
        from scipy.cluster.vq import kmeans2  # slow to import

        seed = int(rng.integers(2**32))
        which = kmeans2(features.astype(float), n, iter=50, minit="++", seed=seed)[1]
        return _split_by_sizes(np.argsort(which, kind="stable"), np.bincount(which, minlength=n))

    return Partition(divide, inputs=True)


@PARTITIONS.register("quantity")
def quantity(alpha: Positive = 0.5) -> Partition:
    """Random shares, whose sizes are drawn from Dirichlet(alpha) (Li et al. 2022, quantity skew).

    Small alpha is strong skew.  Each worker has one sample before the others are divided.
    """

    def divide(labels: NDArray, n: int, rng: np.random.Generator) -> Parts:
        sizes = 1 + rng.multinomial(len(labels) - n, rng.dirichlet(np.full(n, alpha)))
        return _split_by_sizes(rng.permutation(len(labels)), sizes)

    return Partition(divide, labelled=False)


@PARTITIONS.register("dirichlet")
def dirichlet(alpha: Positive = 0.5) -> Partition:
    """Each class is divided by proportions drawn from Dirichlet(alpha) (Hsu et al. 2019).

    Small alpha is strong skew.  Redrawn until every worker has a sample.
    """

    def divide(labels: NDArray, n: int, rng: np.random.Generator) -> Parts:
        for _ in range(MAX_DIRICHLET_TRIES):
            parts: list[list[NDArray]] = [[] for _ in range(n)]
            for label in np.unique(labels):
                rows = rng.permutation(np.flatnonzero(labels == label))
                ends = (np.cumsum(rng.dirichlet(np.full(n, alpha))) * len(rows)).astype(int)
                for worker, share in enumerate(np.split(rows, ends[:-1])):
                    parts[worker].append(share)
            merged = [np.concatenate(shares) for shares in parts]
            if min(len(part) for part in merged) > 0:
                return merged
        raise ConfigError(
            f"dirichlet({alpha}) left a worker without samples in {MAX_DIRICHLET_TRIES} draws; "
            "use a larger alpha or fewer workers"
        )

    return Partition(divide)


@PARTITIONS.register("dirichlet-equal")
def dirichlet_equal(alpha: Positive = 0.5) -> Partition:
    """Shards of equal size; each worker's class proportions are drawn from Dirichlet(alpha).

    Workers take turns to draw one sample, choosing its class by their own proportions among the
    classes that still have samples. Every sample is used, and shard sizes differ by at most one.

    Args:
        alpha: Concentration for each class. Small values give strongly non-IID shards.
    """

    def divide(labels: NDArray, n: int, rng: np.random.Generator) -> Parts:
        _, class_of_sample, counts = np.unique(labels, return_inverse=True, return_counts=True)
        proportions = rng.dirichlet(np.full(len(counts), alpha), n) + MIN_PROPORTION
        class_of_turn = _draw_classes(proportions, counts, rng)
        shuffled_by_class = np.lexsort((rng.random(len(labels)), class_of_sample))
        sample_of_turn = np.empty(len(labels), np.int64)
        sample_of_turn[np.argsort(class_of_turn, kind="stable")] = shuffled_by_class
        return [sample_of_turn[worker::n].copy() for worker in range(n)]

    return Partition(divide)


def _draw_classes(proportions: NDArray, counts: NDArray, rng: np.random.Generator) -> NDArray:
    """Draw the class of every turn; turn t belongs to worker t mod n.

    The probabilities change only when a class runs out, so turns are drawn in blocks, and the
    rest of a block is discarded at that point.

    Args:
        proportions: Positive class weights of each worker, ``[n, C]``.
        counts: Number of samples in each class, ``[C]``.
        rng: Source of randomness.

    Returns:
        ``counts.sum()`` class indices, in which class c occurs ``counts[c]`` times.
    """
    total = int(counts.sum())
    remaining = counts.copy()
    drawn = np.empty(total, np.int64)
    start = 0
    while start < total:
        available = np.flatnonzero(remaining)
        turns = np.arange(start, min(start + TURNS_PER_BLOCK, total))
        workers, row = np.unique(turns % len(proportions), return_inverse=True)
        cumulative = proportions[np.ix_(workers, available)].cumsum(axis=1)
        thresholds = rng.random(len(turns)) * cumulative[row, -1]
        block = available[(cumulative[row, :-1] <= thresholds[:, None]).sum(axis=1)]
        wanted = np.bincount(block, minlength=len(counts))
        exhausted = available[wanted[available] >= remaining[available]]
        last_turns = [np.flatnonzero(block == c)[remaining[c] - 1] for c in exhausted]
        block = block[: min(last_turns, default=len(block)) + 1]
        drawn[start : start + len(block)] = block
        remaining -= np.bincount(block, minlength=len(counts))
        start += len(block)
    return drawn
