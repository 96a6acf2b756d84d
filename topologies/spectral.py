"""Spectral facts: how fast a topology brings its nodes to agree.

J = 11^T/n; one round of a doubly stochastic W shrinks the distance to the mean at least by
||W - J||_2, for a symmetric W its SLEM (second largest eigenvalue modulus).
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy import sparse
from scipy.linalg import eigh_tridiagonal

from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.topologies.contract import Topology

__all__ = [
    "consensus_length",
    "effective_gap",
    "facts",
    "laplacian_ends",
    "laplacian_range",
    "rounds_to",
    "slem",
    "spectral_gap",
]

DENSE = 2000  # nodes up to which matrices are made dense
MAX_RADIUS_NODES = 1000  # up to which all eigenvalues of an unsymmetric matrix are computed
EXACT = 1e-12  # the largest entry of what is called zero
CONSENSUS = 1e-6
WINDOW = 32  # rounds from which a sequence without period is judged
MANY = 256  # rounds whose mean stands for that of all
RESTARTS = 300  # of Lanczos, at most
EACH, MOST_STEPS = 32, 4000  # steps of Lanczos after which it is looked at, and in all
CLOSE = 1e-4  # residual of an eigenvector, as a part of the gap: about six digits of the gap
LARGE, ROUGH = 100_000, 1e-2  # nodes beyond which it may be so much: more than two digits
MOST_BAND = 4  # sides of a square grid
TOO_SMALL = "the spectral gap of this graph of {} nodes is too small to be computed"
PROBES = 4  # random columns that stand for a large identity matrix


def slem(matrix: sparse.sparray | NDArray) -> float:
    """||W - J||_2 of W ``[n, n]``; for symmetric W, max(|lambda_2|, |lambda_n|)."""
    return _deflated_norm([sparse.csr_array(matrix)])


def spectral_gap(matrix: sparse.sparray | NDArray) -> float:
    """rho = 1 - SLEM of W ``[n, n]``."""
    return 1 - slem(matrix)


def effective_gap(topology: Topology, rounds: int) -> float:
    """1 - ||prod_{k < rounds} (W_k - J)||_2^(1/rounds): the gap a fixed W of equal speed has."""
    norm = _deflated_norm([topology.matrix(k) for k in range(rounds)])
    return 1 - norm ** (1 / rounds)


def consensus_length(topology: Topology) -> int | None:
    """Rounds from 0 after which everyone has the exact mean; None if no period brings it.

    Exact is |W_{k-1} ... W_0 - J| <= 1e-12 everywhere; beyond 2000 nodes, random vectors stand
    for all of them.
    """
    product = _start(topology.n)
    mean = product.mean(axis=0)
    for k in range(topology.period or 0):
        product = topology.matrix(k) @ product
        if np.abs(product - mean).max() <= EXACT:
            return k + 1
    return None


def facts(topology: Topology) -> dict[str, Any]:
    """What there is to say about a topology.

    ``edges`` and ``connected`` are of all edges of a period (or of the first 32 rounds of a
    sequence without one) together, ``degree_min`` and ``degree_max`` are of single rounds,
    ``gap`` is the effective one, ``rounds_to_1e-6`` what this gap needs to shrink any distance
    to the mean by 1e-6, ``exact_after`` the consensus length.

    For one symmetric matrix, ``gap`` is the rate of convergence. For a cycle of graphs, or a
    directed one, it is a lower bound, which ``gap_is_only_a_lower_bound`` says unless the bound is
    the rate; ``long_run_gap`` is the rate. For a sequence without period it is an estimate, of as
    many rounds as ``gap_is_estimated_from_rounds``.
    """
    window = topology.period or WINDOW
    matrices = [topology.matrix(k) for k in range(window)]
    n = topology.n
    off = [abs(w) - sparse.diags_array(abs(w.diagonal())) for w in matrices]
    degrees = np.array([np.bincount(w.nonzero()[0], minlength=n) for w in off])
    union = sparse.csr_array(sum(off[1:], start=off[0]))
    union.eliminate_zeros()
    pieces, _ = sparse.csgraph.connected_components(union, topology.directed, "strong")
    gap = effective_gap(topology, window)
    exact = consensus_length(topology)
    symmetric = all(abs(w - w.T).max() <= EXACT for w in matrices)
    is_rate = topology.period == 1 and symmetric
    return {
        "n": n,
        "edges": union.nnz if topology.directed else union.nnz // 2,
        "degree_min": int(degrees.min()),
        "degree_max": int(degrees.max()),
        "connected": pieces == 1,
        "symmetric": symmetric,
        "doubly_stochastic": all(_doubly_stochastic(w) for w in matrices),
        "gap": gap,
        **({} if is_rate else _qualify_gap(topology, matrices, gap)),
        "rounds_to_1e-6": exact or rounds_to(CONSENSUS, gap),
        "period": topology.period,
        "exact_after": exact,
    }


def _qualify_gap(
    topology: Topology, matrices: Sequence[sparse.csr_array], gap: float
) -> dict[str, bool | float]:
    """Return facts that say whether ``gap`` is the rate of convergence or only a bound."""
    if topology.period is None:
        return {"gap_is_estimated_from_rounds": len(matrices)}
    if gap >= 1:  # one period gives the exact mean
        return {"gap_is_only_a_lower_bound": False, "long_run_gap": gap}
    if topology.n > MAX_RADIUS_NODES:
        return {"gap_is_a_lower_bound": True}
    # The norm of a period's product bounds each period; its spectral radius is the long-run rate.
    radius = float(np.abs(np.linalg.eigvals(_apply(matrices, np.eye(topology.n)))).max())
    long_run = max(gap, 1 - radius ** (1 / len(matrices)))
    is_rate = math.isclose(gap, long_run, rel_tol=1e-6, abs_tol=EXACT)
    return {"gap_is_only_a_lower_bound": not is_rate, "long_run_gap": long_run}


def rounds_to(fraction: float, gap: float) -> int | None:
    """Rounds that shrink any distance to the mean to ``fraction``; None if no number does.

    >>> rounds_to(1e-6, 0.5)
    20
    """
    if gap >= 1:
        return 1
    return math.ceil(math.log(fraction) / math.log1p(-gap)) if gap > EXACT else None


def laplacian_ends(laplacian: sparse.sparray) -> tuple[float, float]:
    """mu_2 and mu_n of a graph's Laplacian ``[n, n]``."""
    n = laplacian.shape[0]
    if n <= DENSE:
        values = np.linalg.eigvalsh(laplacian.toarray())
        return float(values[1]), float(values[-1])
    high = float(
        sparse.linalg.eigsh(laplacian, 1, which="LA", v0=_vector(n), return_eigenvectors=False)[0]
    )
    # The matrix I - L/mu_n has its eigenvalues in [0, 1] and mu_2 at its second largest.
    second = slem(sparse.eye_array(n) - laplacian / high)
    return high * (1 - second), high


def laplacian_range(topology: Topology) -> tuple[float, float]:
    """The smallest and the largest positive eigenvalue of I - W_k in any round k.

    Where some round leaves nodes apart, the smallest is that of the rounds' mean.  Of directed
    rounds it is the symmetric part that counts; of a sequence without period, the first rounds.
    Of a single node, which has none, they are 1.
    """
    if topology.n == 1:
        return 1.0, 1.0
    one, rounds = sparse.eye_array(topology.n, format="csr"), topology.period or WINDOW
    ends = [laplacian_ends(one - _even(topology.matrix(k))) for k in range(rounds)]
    low, high = min(one for one, _ in ends), max(other for _, other in ends)
    if low <= EXACT:
        many = range(topology.period or MANY)
        low = laplacian_ends(one - _even(sum(topology.matrix(k) for k in many)) / len(many))[0]
    if low <= EXACT:
        raise ConfigError("this graph leaves nodes apart for ever; take one that is connected")
    return low, high


def _even(w: Any) -> sparse.csr_array:
    return sparse.csr_array((w + w.T) / 2)


def _doubly_stochastic(w: sparse.csr_array) -> bool:
    sums = np.concatenate([w.sum(axis=0), w.sum(axis=1)])
    return bool(w.data.min() >= -EXACT and np.abs(sums - 1).max() <= 1e-9)


def _start(n: int) -> NDArray:
    return np.eye(n) if n <= DENSE else rng(0, "probe").standard_normal((n, PROBES))


def _vector(n: int) -> NDArray:
    return rng(0, "lanczos").standard_normal(n)


def _deflated_norm(matrices: Sequence[sparse.csr_array]) -> float:
    """||prod (W_k - J)||_2, the first W applied first."""
    n = matrices[0].shape[0]
    if n <= DENSE:
        return _two_norm(_apply(matrices, np.eye(n)))
    if not _apply(matrices, _vector(n)).any():
        return 0.0
    try:
        if len(matrices) == 1 and abs(matrices[0] - matrices[0].T).max() <= EXACT:
            return _large_slem(matrices[0])
        return _large_norm(matrices)
    except sparse.linalg.ArpackNoConvergence:
        raise ConfigError(TOO_SMALL.format(n)) from None


def _apply(matrices: Sequence[Any], y: NDArray) -> NDArray:
    """prod (W_k - J) y."""
    y = y - y.mean(axis=0)
    for w in matrices:
        before = np.linalg.norm(y)
        y = w @ y
        y -= y.mean(axis=0)  # every round: else rounding errors of the mean would stay
        if np.linalg.norm(y) <= EXACT * before:
            return np.zeros_like(y)  # this round has made it J; what is left is rounding
    return y


def _two_norm(y: NDArray) -> float:
    """||Y||_2 by the top eigenvalue of Y^T Y: several times faster than singular values."""
    scale = np.abs(y).max()
    if scale == 0:
        return 0.0
    y = y / scale
    top = np.linalg.eigvalsh(y.T @ y)[-1]
    return float(scale) * math.sqrt(max(0.0, float(top)))


def _large_norm(matrices: Sequence[sparse.csr_array]) -> float:
    back = [w.T for w in reversed(matrices)]
    squared = _largest(lambda y: _apply(back, _apply(matrices, y)), matrices[0].shape[0])
    return math.sqrt(max(0.0, squared))


def _large_slem(w: sparse.csr_array) -> float:
    """SLEM of a large symmetric W."""
    n = w.shape[0]
    if not _thin(w):
        return _largest(lambda y: _apply([w], y), n)
    # Its gap is tiny, and W - sigma I soon factorised: the eigenvalues next to sigma come at once.
    beside = n**-2.0  # less than a ring's gap
    options: dict[str, Any] = {"v0": _vector(n), "return_eigenvectors": False, "maxiter": RESTARTS}
    second = float(sparse.linalg.eigsh(w.tocsc(), 2, sigma=1 + beside, **options).min())
    if 1 - 2 * w.diagonal().min() <= second:  # Gershgorin's bound on -lambda_n
        return second
    return max(second, -float(sparse.linalg.eigsh(w.tocsc(), 1, sigma=-1 - beside, **options)[0]))


def _largest(apply: Callable[[NDArray], NDArray], n: int) -> float:
    """The largest |eigenvalue| of a symmetric matrix, by Lanczos' recurrence without restarts.

    Vectors lose their orthogonality, which repeats extreme eigenvalues and moves none.
    """
    close = CLOSE if n <= LARGE else ROUGH
    q, last = _vector(n), np.zeros(n)
    q /= np.linalg.norm(q)
    diagonal: list[float] = []
    beside = [0.0]
    while len(diagonal) < MOST_STEPS:
        y = apply(q) - beside[-1] * last
        diagonal.append(float(q @ y))
        y -= diagonal[-1] * q
        beside.append(float(np.linalg.norm(y)))
        if len(diagonal) % EACH == 0 or beside[-1] <= EXACT:
            values, vectors = eigh_tridiagonal(diagonal, beside[1:-1])
            top = int(np.abs(values).argmax())
            value = abs(float(values[top]))
            if beside[-1] * abs(vectors[-1, top]) <= close * max(abs(1 - value), EXACT):
                return value
        last, q = q, y / beside[-1]
    raise ConfigError(TOO_SMALL.format(n))


def _thin(w: sparse.csr_array) -> bool:
    """Whether the graph is long or flat, as rings, paths and grids: a band in some order."""
    order = sparse.csgraph.reverse_cuthill_mckee(w, symmetric_mode=True)
    place = np.empty_like(order)
    place[order] = np.arange(len(order))
    rows, columns = w.nonzero()
    band = int(np.abs(place[rows].astype(np.int64) - place[columns]).max(initial=0))
    return band <= MOST_BAND * math.sqrt(len(order))
