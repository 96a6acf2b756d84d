"""Finds the nodes whose model has silently diverged, from two numbers that each of them sends."""

from collections.abc import Iterable, Mapping

import msgspec

TOLERANCE = 1e-5  # of the norm, since different processors may round differently
SUM_ERROR = 1e-6  # of a sum, if it is added in another order


class Fingerprint(msgspec.Struct, frozen=True, array_like=True):
    """The sum of a model's entries, and by how much rounding may have changed that."""

    version: int
    total: float
    tolerance: float
    is_new_copy: bool = False  # of a peer's model, so it would only repeat that peer's fault


def count_votes(fingerprints: Iterable[Fingerprint]) -> int:
    """Return how many of these models are independent of each other."""
    return sum(not one.is_new_copy for one in fingerprints)


def find_winning_group(fingerprints: Mapping[int, Fingerprint]) -> set[int]:
    """Return the nodes whose model has most votes; in a tie, the larger group, then the first."""
    groups = [
        {node for node, other in fingerprints.items() if _is_close(one, other)}
        for _, one in sorted(fingerprints.items())
    ]
    return max(
        groups,
        key=lambda group: (count_votes(fingerprints[node] for node in group), len(group)),
        default=set(),
    )


def _is_close(first: Fingerprint, second: Fingerprint) -> bool:
    return abs(first.total - second.total) <= min(first.tolerance, second.tolerance)
