"""Aggregators: what a server takes a round's updates for, where some of their workers may lie.

    aggregate(rows[m, d], rng) -> [d]

Karimireddy, He, Jaggi, Byzantine-Robust Learning on Heterogeneous Datasets via Bucketing, ICLR 2022
(arXiv:2006.09365) say what is asked of one, and that medians and Krum have it only with
``bucketing``: where workers' data differ, the median of honest updates is not near their mean.
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.clip import clipped
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Count, Positive, Registry, Spec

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

AGGREGATORS = Registry("aggregator")
TINY = 1e-12  # of the rows' median distance; what is nearer is there


class Aggregator(ABC):
    """One vector for many."""

    spec: Spec | None = None

    def check(self, m: int) -> None:  # noqa: B027 - most take any number
        """Raise ConfigError where m rows are too few."""

    @abstractmethod
    def __call__(self, rows: NDArray, rng: np.random.Generator) -> NDArray:
        """Of ``rows [m, d]``; what is drawn is drawn from ``rng``."""


class Mean(Aggregator):
    """The mean: one liar moves it anywhere."""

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
    """The mean of each coordinate without its f largest and f smallest (Yin et al., 2018)."""

    f: int

    def check(self, m: int) -> None:
        if m <= 2 * self.f:
            raise ConfigError(f"trimmed-mean: f = {self.f} leaves nothing of {m} updates")

    def __call__(self, rows: NDArray, rng: np.random.Generator) -> NDArray:
        average: NDArray = np.sort(rows, axis=0)[self.f : len(rows) - self.f].mean(axis=0)
        return average


@dataclass
class GeometricMedian(Aggregator):
    """argmin_z sum_i |z - v_i|, by Weiszfeld's steps from the coordinates' medians.

    Pillutla, Kakade, Harchaoui, IEEE TSP 2022 (arXiv:1912.13445).  Where z is
    a row, it goes if the others pull it away (Vardi, Zhang, PNAS 2000): plain steps would stay.
    """

    steps: int

    def __call__(self, rows: NDArray, rng: np.random.Generator) -> NDArray:
        z: Any = np.median(rows, axis=0)
        for _ in range(self.steps):
            apart = rows - z
            away = np.linalg.norm(apart, axis=1)
            here = away <= TINY * np.median(away)
            weights = np.where(here, 0, 1 / np.where(here, 1, away)).astype(rows.dtype)
            pull = weights @ apart
            held, pulled = int(here.sum()), float(np.linalg.norm(pull))
            if pulled <= held:
                break
            z = z + (1 - held / pulled) / float(weights.sum()) * pull
        return z


@dataclass
class Krum(Aggregator):
    """The update with the least sum of squared distances to its m - f - 2 nearest.

    Blanchard, El Mhamdi, Guerraoui, Stainer, NeurIPS 2017 (arXiv:1703.02757).
    """

    f: int

    def check(self, m: int) -> None:
        if m <= 2 * self.f + 2:
            raise ConfigError(
                f"krum: f = {self.f} needs more than {2 * self.f + 2} updates, not {m}"
            )

    def __call__(self, rows: NDArray, rng: np.random.Generator) -> NDArray:
        apart = np.array([np.vecdot(rows - row, rows - row) for row in rows])
        nearest = np.sort(apart, axis=1)[:, 1 : len(rows) - self.f - 1]  # the first is its own
        chosen: NDArray = rows[nearest.sum(axis=1).argmin()]
        return chosen


@dataclass
class CentredClip(Aggregator):
    """v <- v + mean_i clip_t(v_i - v), ``steps`` times.

    Karimireddy, He, Jaggi, ICML 2021 (arXiv:2012.10333), who begin at the round before's v; here
    it is the coordinates' medians, so that nothing has to be kept.
    """

    t: float
    steps: int

    def __call__(self, rows: NDArray, rng: np.random.Generator) -> NDArray:
        v: Any = np.median(rows, axis=0)
        for _ in range(self.steps):
            v = v + clipped(rows - v, self.t).mean(axis=0)
        return v


@dataclass
class Bucketing(Aggregator):
    """``inner`` of the means of s updates at a time, in random order."""

    s: int
    inner: Aggregator

    def check(self, m: int) -> None:
        self.inner.check(-(-m // self.s))

    def __call__(self, rows: NDArray, rng: np.random.Generator) -> NDArray:
        order = rng.permutation(len(rows))
        buckets = [order[at : at + self.s] for at in range(0, len(rows), self.s)]
        means = np.array([rows[mine].mean(axis=0) for mine in buckets])
        return self.inner(np.nan_to_num(means), rng)  # the sum of two lies can overflow


@AGGREGATORS.register("mean")
def mean() -> Mean:
    """The mean, which trusts everybody."""
    return Mean()


@AGGREGATORS.register("coordinate-median")
def coordinate_median() -> CoordinateMedian:
    """The median of each coordinate."""
    return CoordinateMedian()


@AGGREGATORS.register("trimmed-mean")
def trimmed_mean(f: Count = 1) -> TrimmedMean:
    """The mean without the f largest and f smallest values of each coordinate."""
    return TrimmedMean(f)


@AGGREGATORS.register("geometric-median")
def geometric_median(steps: Count = 32) -> GeometricMedian:
    """The point with the least sum of distances to all updates."""
    return GeometricMedian(steps)


@AGGREGATORS.register("krum")
def krum(f: Count = 1) -> Krum:
    """The update that is nearest to the others, f of which may lie."""
    return Krum(f)


@AGGREGATORS.register("centred-clip")
def centred_clip(t: Positive = 1.0, steps: Count = 3) -> CentredClip:
    """Steps of clipped differences, of length t at most."""
    return CentredClip(t, steps)


@AGGREGATORS.register("bucketing")
def bucketing(s: Count = 2, inner: str | Aggregator = "coordinate-median") -> Bucketing:
    """Another aggregator, of means of s updates at a time.

    A liar spoils its whole bucket: of all workers only an s-th as many may lie.

    >>> str(AGGREGATORS.parse("bucketing(2, krum(1))").inner.spec)
    'krum(f=1)'
    """
    return Bucketing(s, AGGREGATORS.parse(inner) if isinstance(inner, str) else inner)
