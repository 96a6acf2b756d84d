"""Robust aggregators: combine a round's updates when some workers may be Byzantine.

    aggregate(rows[m, d], rng) -> [d]

Karimireddy, He, Jaggi, Byzantine-Robust Learning on Heterogeneous Datasets via Bucketing, ICLR
2022 (arXiv:2006.09365) define a robust aggregator and show that medians and Krum qualify only
with ``bucketing``: on non-IID data, the median of the honest updates is far from their mean.
"""

import math
from abc import ABC, abstractmethod
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.base import AGGREGATORS
from offbeat.algorithms.compression.clip import clipped
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Positive, PositiveInt, Spec

__all__ = [
    "Aggregator",
    "Bucketing",
    "CentredClip",
    "CoordinateMedian",
    "GeometricMedian",
    "Krum",
    "Mean",
    "TrimmedMean",
    "bucketing",
    "centred_clip",
    "coordinate_median",
    "geometric_median",
    "krum",
    "mean",
    "trimmed_mean",
]

TINY = 1e-12  # a row this close to the estimate, relative to the median distance, coincides with it


class Aggregator(ABC):
    """Base class of aggregators, which combine m updates into one vector."""

    spec: Spec | None = None

    def check(self, m: int) -> None:  # noqa: B027 - most aggregators accept any number
        """Raise ConfigError if ``m`` updates per round are too few for this aggregator."""

    @abstractmethod
    def __call__(self, rows: NDArray, rng: np.random.Generator) -> NDArray:
        """Return the aggregate ``[d]`` of the updates ``rows [m, d]``, using only ``rng``."""


class Mean(Aggregator):
    """The plain mean, which a single Byzantine worker can move arbitrarily far."""

    def __call__(self, rows: NDArray, rng: np.random.Generator) -> NDArray:
        average: NDArray = rows.mean(axis=0)
        return average


class CoordinateMedian(Aggregator):
    """The median of each coordinate (Yin et al., ICML 2018, arXiv:1803.01498)."""

    def __call__(self, rows: NDArray, rng: np.random.Generator) -> NDArray:
        median: NDArray = np.median(rows, axis=0)
        return median


@dataclass
class TrimmedMean(Aggregator):
    """Each coordinate's mean without its ``f`` largest and smallest values (Yin et al., 2018)."""

    f: int

    def check(self, m: int) -> None:
        if m <= 2 * self.f:
            raise ConfigError(
                f"trimmed-mean: f = {self.f} would discard all {m} updates. "
                "Lower f, or use more workers per round."
            )

    def __call__(self, rows: NDArray, rng: np.random.Generator) -> NDArray:
        average: NDArray = np.sort(rows, axis=0)[self.f : len(rows) - self.f].mean(axis=0)
        return average


@dataclass
class GeometricMedian(Aggregator):
    """argmin_z sum_i |z - v_i|, by ``steps`` Weiszfeld iterations from the coordinate median.

    Pillutla, Kakade, Harchaoui, IEEE TSP 2022 (arXiv:1912.13445). Plain Weiszfeld iterations get
    stuck when z coincides with an update, so the modification of Vardi and Zhang (PNAS 2000) is
    used: z moves if the other updates pull hard enough.
    """

    steps: int

    def __call__(self, rows: NDArray, rng: np.random.Generator) -> NDArray:
        z: NDArray = np.median(rows, axis=0)
        for _ in range(self.steps):
            offsets = rows - z
            distances = np.linalg.norm(offsets, axis=1)
            coincides = distances <= TINY * np.median(distances)
            weights = np.where(coincides, 0, 1 / np.where(coincides, 1, distances))
            weights = weights.astype(rows.dtype)
            pull = weights @ offsets
            num_coinciding = int(coincides.sum())
            pull_norm = float(np.linalg.norm(pull))
            if pull_norm <= num_coinciding:
                break
            z = z + (1 - num_coinciding / pull_norm) / float(weights.sum()) * pull
        return z


@dataclass
class Krum(Aggregator):
    """Selects the update with the smallest sum of squared distances to its m - f - 2 neighbours.

    Blanchard, El Mhamdi, Guerraoui, Stainer, NeurIPS 2017 (arXiv:1703.02757).
    """

    f: int

    def check(self, m: int) -> None:
        if m <= 2 * self.f + 2:
            raise ConfigError(
                f"krum: f = {self.f} needs more than {2 * self.f + 2} updates, not {m}. "
                "Lower f, or use more workers per round."
            )

    def __call__(self, rows: NDArray, rng: np.random.Generator) -> NDArray:
        distances = np.array([np.vecdot(rows - row, rows - row) for row in rows])
        # Column 0 is each update's distance to itself.
        nearest = np.sort(distances, axis=1)[:, 1 : len(rows) - self.f - 1]
        chosen: NDArray = rows[nearest.sum(axis=1).argmin()]
        return chosen


@dataclass
class CentredClip(Aggregator):
    """Centred clipping: repeats v <- v + mean_i clip_t(v_i - v), ``steps`` times.

    Karimireddy, He, Jaggi, ICML 2021 (arXiv:2012.10333). The paper starts from the previous
    round's v. We start from the coordinate median, so the aggregator needs no state.
    """

    t: float
    steps: int

    def __call__(self, rows: NDArray, rng: np.random.Generator) -> NDArray:
        v: NDArray = np.median(rows, axis=0)
        for _ in range(self.steps):
            v = v + clipped(rows - v, self.t).mean(axis=0)
        return v


@dataclass
class Bucketing(Aggregator):
    """Averages random buckets of ``s`` updates, then applies ``inner`` to the bucket means."""

    s: int
    inner: Aggregator

    def check(self, m: int) -> None:
        self.inner.check(math.ceil(m / self.s))

    def __call__(self, rows: NDArray, rng: np.random.Generator) -> NDArray:
        order = rng.permutation(len(rows))
        buckets = [order[start : start + self.s] for start in range(0, len(rows), self.s)]
        means = np.array([rows[bucket].mean(axis=0) for bucket in buckets])
        return self.inner(np.nan_to_num(means), rng)  # the sum of two forged updates can overflow


@AGGREGATORS.register("mean")
def mean() -> Mean:
    """The plain mean, which tolerates no Byzantine workers."""
    return Mean()


@AGGREGATORS.register("coordinate-median")
def coordinate_median() -> CoordinateMedian:
    """The median of each coordinate."""
    return CoordinateMedian()


@AGGREGATORS.register("trimmed-mean")
def trimmed_mean(f: PositiveInt = 1) -> TrimmedMean:
    """The mean of each coordinate without its extreme values.

    Args:
        f: Number of values to drop at each end. A round needs more than 2 f updates.
    """
    return TrimmedMean(f)


@AGGREGATORS.register("geometric-median")
def geometric_median(steps: PositiveInt = 32) -> GeometricMedian:
    """The point with the smallest sum of distances to all updates.

    Args:
        steps: Maximum number of Weiszfeld iterations.
    """
    return GeometricMedian(steps)


@AGGREGATORS.register("krum")
def krum(f: PositiveInt = 1) -> Krum:
    """The update that is closest to its nearest neighbours.

    Args:
        f: Number of Byzantine workers to tolerate. A round needs more than 2 f + 2 updates.
    """
    return Krum(f)


@AGGREGATORS.register("centred-clip")
def centred_clip(t: Positive = 1.0, steps: PositiveInt = 3) -> CentredClip:
    """Iteratively move an estimate by the mean of the clipped differences to the updates.

    Args:
        t: Norm to which each difference is clipped.
        steps: Number of iterations.
    """
    return CentredClip(t, steps)


@AGGREGATORS.register("bucketing")
def bucketing(s: PositiveInt = 2, inner: str | Aggregator = "coordinate-median") -> Bucketing:
    """Average random buckets of updates, then apply another aggregator to the means.

    One Byzantine worker corrupts its whole bucket, so the tolerated share shrinks by a factor of s.

    >>> str(AGGREGATORS.parse("bucketing(2, krum(1))").inner.spec)
    'krum(f=1)'

    Args:
        s: Number of updates per bucket.
        inner: The aggregator applied to the bucket means, or its spec string.
    """
    return Bucketing(s, AGGREGATORS.parse(inner) if isinstance(inner, str) else inner)
