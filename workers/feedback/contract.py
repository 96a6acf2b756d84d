"""The contract of feedback: two halves, since the server follows from messages alone.

    v = send(u, h, rows)            what C compresses, at the worker
    c = C(v) ;  sent(v, c, rows)    c travels; the worker's own rows change
    payload, h <- receive(h, c)     at both ends, from h = 0

h is what a worker and the server both hold of it.  ``rows`` only the worker needs; they are kept
with the run as inner moments are.  Real workers send them with each result, which ``bytes`` does
not count.  Names and symbols are the papers'; rows of a batch have the bits of rows alone.
"""

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import Compressor
from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.registry import Registry, Spec
from offbeat.core.tensors import dtype_of, fetch, is_tensor, load

__all__ = ["Feedback", "Jobs", "beside", "contractive", "none"]

FEEDBACK = Registry("feedback")
Rows = dict[str, Any]


class Jobs(NamedTuple):
    """Whose k updates they are."""

    x: Any  # [k, d], the models received
    shard: NDArray  # [k]
    draw: NDArray  # [k]
    seed: int
    compressor: Compressor
    d: int  # numbers in an update

    @property
    def alpha(self) -> float | None:
        """Of the compressor."""
        return self.compressor.alpha(self.d)

    @property
    def slowest(self) -> float:
        """1 / (1 + omega) of the compressor."""
        omega = self.compressor.omega(self.d)
        assert omega is not None  # as ``check`` saw
        return 1 / (1 + omega)

    def normal(self, purpose: str) -> NDArray:
        """``[k, d]`` standard normal numbers, each row's by its own address."""
        jobs = zip(self.shard.tolist(), self.draw.tolist(), strict=True)
        rows = [rng(self.seed, purpose, *job).standard_normal(self.d, np.float64) for job in jobs]
        return np.array(rows).astype(dtype_of(self.x))

    def coin(self, purpose: str, p: float) -> NDArray:
        """``[k]``: whether each row's coin of probability p falls; both ends know it."""
        jobs = zip(self.shard.tolist(), self.draw.tolist(), strict=True)
        return np.array([rng(self.seed, purpose, *job).random() < p for job in jobs])


class Feedback:
    """No feedback: C(u) is the update."""

    spec: Spec | None = None
    tracks = False
    """Whether both ends hold an h."""
    names: tuple[str, ...] = ()
    """Rows ``[n, d]`` that the worker keeps, zero at the start,"""
    counts: tuple[str, ...] = ()
    """and whole numbers ``[n]``."""

    def facts(self, messages: int) -> dict[str, float]:
        """What a row of metrics says of it, after at most so many messages of a worker."""
        return {}

    def check(self, compressor: Compressor, d: int) -> None:
        """Raise ConfigError where it would not converge with ``compressor`` at dimension d."""

    def needed(self, compressor: Compressor, d: int) -> bool:
        """Whether it changes anything."""
        return True

    def rows(self, n: int, x: NDArray) -> Rows:
        """What n workers keep beside h."""
        vectors = {name: np.zeros((n, x.size), x.dtype) for name in self.names}
        return vectors | {name: np.zeros(n, np.int64) for name in self.counts}

    def whole(self, jobs: Jobs) -> NDArray | None:
        """``[k]``: which rows travel as they are, uncompressed; None: none."""
        return None

    def send(self, u: Any, h: Any, rows: Rows, jobs: Jobs) -> Any:
        """v ``[k, d]``, which may be u's memory."""
        return u

    def sent(self, v: Any, c: Any, rows: Rows, jobs: Jobs) -> None:
        """What C made of v is c; neither is to be changed."""

    def receive(self, h: Any, c: Any, jobs: Jobs) -> tuple[Any, Any]:
        """The update that the method sees, and the new h; of the memory of c, but not of h."""
        return c, h


def contractive(compressor: Compressor, d: int) -> None:
    """Refuse a compressor whose error need not be less than what it compresses."""
    if compressor.alpha(d) is None and compressor.omega(d) is not None:
        raise ConfigError(
            f"compressed: {compressor} is unbiased but not contractive, and error feedback would "
            f'not converge; take contractive({compressor}), feedback = "diana", or feedback = '
            "false"
        )


def beside(rows: Any, like: Any) -> Any:
    """``rows`` where ``like`` is: of its device, or here."""
    if is_tensor(like):
        return rows if is_tensor(rows) else load(rows, like.device)
    return fetch(rows)


@FEEDBACK.register("none")
def none() -> Feedback:
    """C(u): nothing is made up for."""
    return Feedback()
