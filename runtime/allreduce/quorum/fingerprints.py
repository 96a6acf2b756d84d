"""Finds the nodes whose model has silently diverged, from two numbers that each of them sends."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec
import numpy as np

from offbeat.core.tensors import get_namespace

TOLERANCE = 1e-5  # of the norm, since different processors may round differently
HALF_TOLERANCE = 1e-3  # for parameters of 16 bits
SUM_ERROR = 1e-6  # of a sum, if it is added in another order


class Fingerprint(msgspec.Struct, frozen=True, array_like=True):
    """The sum of a model's entries, and by how much rounding may have changed that."""

    version: int
    total: float
    tolerance: float
    is_new_copy: bool = False  # of a peer's model, so it would only repeat that peer's fault


def make_fingerprint(
    sums: Sequence[float], norm: float, version: int, is_half: bool = False
) -> Fingerprint:
    """Return a model's fingerprint, from its ``norm`` and the ``sums`` of its parts."""
    rounding = (HALF_TOLERANCE if is_half else TOLERANCE) * norm
    return Fingerprint(version, sum(sums), rounding + SUM_ERROR * sum(map(abs, sums)))


def take_fingerprint(x: Any, version: int, is_new_copy: bool) -> Fingerprint:
    """Return the fingerprint of a model ``[d]``. That of a non-finite model matches no other."""
    with np.errstate(over="ignore", invalid="ignore"):
        total, norm = float(x.sum()), float(get_namespace(x).linalg.norm(x))
    fingerprint = make_fingerprint([total], norm, version)
    return msgspec.structs.replace(fingerprint, is_new_copy=is_new_copy)


def count_votes(fingerprints: Iterable[Fingerprint]) -> int:
    """Return how many of these models are independent of each other."""
    return sum(not fingerprint.is_new_copy for fingerprint in fingerprints)


def find_winning_group(fingerprints: Mapping[int, Fingerprint]) -> set[int]:
    """Return the nodes whose model has most votes; in a tie, the larger group, then the first."""
    groups = [
        {node for node, other in fingerprints.items() if _is_close(fingerprint, other)}
        for _, fingerprint in sorted(fingerprints.items())
    ]
    return max(
        groups,
        key=lambda group: (count_votes(fingerprints[node] for node in group), len(group)),
        default=set(),
    )


def _is_close(first: Fingerprint, second: Fingerprint) -> bool:
    return abs(first.total - second.total) <= min(first.tolerance, second.tolerance)
