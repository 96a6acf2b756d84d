"""The interface of error feedback, which has a worker side and a server side.

    v = send(u, h, rows)            the worker turns its update u into the compressor's input
    c = C(v) ;  sent(v, c, rows)    c is sent, and the worker updates its private state
    payload, h <- receive(h, c)     both ends compute this from c alone, starting from h = 0

h is the state that a worker and the server share. ``rows`` is the worker's private state, which is
checkpointed like optimiser moments. Remote workers return it with each result, but the ``bytes``
metric does not count that. Symbols follow the papers. A row's result must not depend on its batch.
"""

from typing import NamedTuple, cast

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import Compressor
from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.registry import Registry, Spec
from offbeat.core.tensors import dtype_of, is_tensor, to_device, to_numpy

FEEDBACK = Registry("feedback", has_catalog=True)
Rows = dict[str, Array]


class Jobs(NamedTuple):
    """Describes the k jobs whose updates are being compressed."""

    x: Array  # [k, d], the models that they started from
    shard: NDArray  # [k]
    draw: NDArray  # [k], their first minibatch indices
    seed: int
    compressor: Compressor
    d: int  # length of an update

    @property
    def alpha(self) -> float | None:
        """The compressor's contraction parameter, or None if it is not contractive."""
        return self.compressor.alpha(self.d)

    @property
    def slowest(self) -> float:
        """1 / (1 + omega) for an unbiased compressor, the default rate of a shift."""
        omega = self.compressor.omega(self.d)
        assert omega is not None  # ensured by ``Feedback.check``
        return 1 / (1 + omega)

    def normal(self, purpose: str) -> NDArray:
        """Return standard normal noise ``[k, d]``, seeded by ``purpose`` and each job."""
        jobs = zip(self.shard.tolist(), self.draw.tolist(), strict=True)
        rows = [rng(self.seed, purpose, *job).standard_normal(self.d, np.float64) for job in jobs]
        return np.array(rows).astype(dtype_of(self.x))

    def coin(self, purpose: str, p: float) -> NDArray:
        """Return ``[k]`` booleans that are true with probability ``p`` and equal at both ends."""
        jobs = zip(self.shard.tolist(), self.draw.tolist(), strict=True)
        return np.array([rng(self.seed, purpose, *job).random() < p for job in jobs])


class Feedback:
    """Base class of error feedback. By itself it does nothing: the update is C(u)."""

    spec: Spec | None = None
    tracks = False
    """Whether the worker and the server share a state h."""
    names: tuple[str, ...] = ()
    """Names of each worker's private vectors ``[d]``, which start at zero."""
    counts: tuple[str, ...] = ()
    """Names of each worker's private integer counters, which start at zero."""

    def facts(self, messages: int) -> dict[str, float]:
        """Return extra metrics, given the largest number of ``messages`` that a worker has sent."""
        return {}

    def check(self, compressor: Compressor, d: int) -> None:
        """Raise ConfigError if it would not converge with ``compressor`` on ``d`` entries."""

    def needed(self, compressor: Compressor, d: int) -> bool:
        """Return whether it has any effect with this compressor. If not, it is skipped."""
        return True

    def rows(self, n: int, x: NDArray) -> Rows:
        """Return the initial private state of ``n`` workers with updates like ``x [d]``."""
        vectors: Rows = {name: np.zeros((n, x.size), x.dtype) for name in self.names}
        return vectors | {name: np.zeros(n, np.int64) for name in self.counts}

    def whole(self, jobs: Jobs) -> NDArray | None:
        """Return a mask ``[k]`` of the jobs to send uncompressed, or None if there are none."""
        return None

    def send(self, u: Array, h: Array, rows: Rows, jobs: Jobs) -> Array:
        """Return the compressor's input v ``[k, d]``. It may modify ``u`` and ``rows``."""
        return u

    def sent(self, v: Array, c: Array, rows: Rows, jobs: Jobs) -> None:
        """Update ``rows`` now that ``v`` was compressed to ``c``. Neither may be modified."""

    def receive(self, h: Array, c: Array, jobs: Jobs) -> tuple[Array, Array]:
        """Return the update for the method, and the new h. Only ``c`` may be modified."""
        return c, h


def contractive(compressor: Compressor, d: int) -> None:
    """Raise ConfigError if the compressor is unbiased but not contractive on ``d`` entries."""
    if compressor.alpha(d) is None and compressor.omega(d) is not None:
        raise ConfigError(
            f"compressed: {compressor} is unbiased but not contractive, and error feedback would "
            f'not converge. Use contractive({compressor}), feedback = "diana", or feedback = false.'
        )


def beside[ArrayT: Array](rows: Array, like: ArrayT) -> ArrayT:
    """Return ``rows`` on the device of ``like``, or on the host if that is a NumPy array."""
    if is_tensor(like):
        return cast(ArrayT, rows if is_tensor(rows) else to_device(rows, like.device))
    return cast(ArrayT, to_numpy(rows))


@FEEDBACK.register("none")
def none() -> Feedback:
    """No error feedback: the update is C(u)."""
    return Feedback()
