"""Finds ranks that should hold one model and do not, from a digest of each rank's parameters."""

import math
from collections.abc import Sequence

import msgspec
import numpy as np
import torch

from offbeat.core.errors import ConfigError
from offbeat.core.parameter_vector import get_local
from offbeat.runtime.allreduce.quorum.fingerprints import HALF_TOLERANCE, TOLERANCE
from offbeat.runtime.distributed.comm.connection import GroupConnection
from offbeat.runtime.distributed.model.parameters import LoopParameters, compute_checksums


class Digest(msgspec.Struct, array_like=True):
    """A summary of the parameters after a number of steps."""

    version: int
    checksum: int
    log_norms: list[float]  # so that a small tensor counts as much as a large one


class DigestCheck:
    """Takes the digests of one rank's ``parameters``, and compares those of several ranks.

    Its messages begin with the name of the ``method``, and end with the ``advice``.
    """

    def __init__(
        self, parameters: LoopParameters, connection: GroupConnection, method: str, advice: str
    ) -> None:
        self._parameters = parameters
        self._connection = connection
        self._method = method
        self._advice = advice
        is_half = any(dtype.itemsize == 2 for dtype in parameters.dtypes)
        self._tolerance = (HALF_TOLERANCE if is_half else TOLERANCE) * len(parameters.sizes)
        self._latest: Digest | None = None

    def take_digest(self, version: int) -> Digest:
        """Return that of this rank's parameters, which have had ``version`` steps."""
        dtype = self._parameters.dtype
        tensors = list(map(get_local, self._parameters.parameters()))
        norms = torch.stack([torch.linalg.vector_norm(one, dtype=dtype) for one in tensors])
        log_norms = list(map(math.log1p, norms.tolist()))
        return Digest(version, sum(compute_checksums(tensors)) % 2**32, log_norms)

    def add(self, digest: Digest) -> None:
        """Compare a digest with the first that has arrived for its version."""
        if self._latest is None or digest.version > self._latest.version:
            self._latest = digest
        elif digest.version == self._latest.version:
            self.compare([self._latest, digest])

    def compare(self, digests: Sequence[Digest]) -> None:
        """Raise ConfigError if the models differ, or warn if rounding may be the reason."""
        if are_equal(digests):
            return
        norms = np.nan_to_num([one.log_norms for one in digests], posinf=0.0)
        gaps = np.ptp(norms, axis=0)
        if gaps.sum() > self._tolerance:
            name = list(self._parameters.trainable)[gaps.argmax()]
            raise ConfigError(
                f'{self._method}: the weights differ between ranks, most of all in "{name}". '
                f"{self._advice}"
            )
        self._connection.warn_on_first_rank(
            "%s: the ranks' models differ slightly. That is harmless if they have different kinds "
            "of GPUs. Otherwise the script has changed them. %s",
            self._method,
            self._advice,
        )


def are_equal(digests: Sequence[Digest]) -> bool:
    """Return whether they are of bitwise the same model."""
    return len({one.checksum for one in digests}) <= 1
