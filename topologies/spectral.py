"""Spectral gaps and related quantities: how fast gossip on a topology reaches consensus.

With J = 11^T/n, one round of a doubly stochastic W shrinks the distance to the mean by a factor of
at most ||W - J||_2. For a symmetric W that is its SLEM (second largest eigenvalue modulus).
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

MAX_DENSE_NODES = 2000  # up to this many nodes, dense linear algebra is used
MAX_RADIUS_NODES = 1000  # up to this many, all eigenvalues of an asymmetric matrix are computed
EXACT = 1e-12  # entries up to this size count as zero
CONSENSUS = 1e-6
WINDOW = 32  # rounds by which a sequence without a period is judged
AVERAGED_ROUNDS = 256  # rounds whose mean matrix stands for such a sequence
MAX_RESTARTS = 300  # of ARPACK's Lanczos method, at most
CHECK_INTERVAL = 32  # Lanczos steps between checks of convergence
MAX_LANCZOS_STEPS = 4000
TOLERANCE = 1e-4  # eigenvector residual relative to the gap; gives about six digits of the gap
MAX_PRECISE_NODES = 100_000  # above this many nodes, the looser tolerance applies
LOOSE_TOLERANCE = 1e-2  # gives more than two digits
MAX_BANDWIDTH = 4  # largest bandwidth of a "thin" graph, in multiples of sqrt(n)
TOO_SMALL = "the spectral gap of this graph of {} nodes is too small to be computed"
PROBES = 4  # random columns that stand in for a large identity matrix


def slem(matrix: sparse.sparray | NDArray) -> float:
    """Return ||W - J||_2 of a mixing matrix; if it is symmetric, max(|lambda_2|, |lambda_n|)."""
    return _deflated_norm([sparse.csr_array(matrix)])


def spectral_gap(matrix: sparse.sparray | NDArray) -> float:
    """Return the spectral gap 1 - ||W - J||_2 of a mixing matrix ``[n, n]``."""
    return 1 - slem(matrix)


def effective_gap(topology: Topology, rounds: int) -> float:
    """Return the gap of a fixed matrix that mixes as fast as the first ``rounds`` rounds.

    That is 1 - ||prod_{k < rounds} (W_k - J)||_2^(1/rounds).
    """
    norm = _deflated_norm([topology.matrix(k) for k in range(rounds)])
    return 1 - norm ** (1 / rounds)


def consensus_length(topology: Topology) -> int | None:
    """Return after how many rounds all nodes have the exact mean; None if not within a period.

    Exact means |W_{k-1} ... W_0 - J| <= 1e-12 in every entry. Above 2000 nodes, this is tested on
    random vectors.
    """
    product = _make_probe_matrix(topology.n)
    mean = product.mean(axis=0)
    for k in range(topology.period or 0):
        product = topology.matrix(k) @ product
        if np.abs(product - mean).max() <= EXACT:
            return k + 1
    return None


def facts(topology: Topology) -> dict[str, Any]:
    """Return a topology's properties, as ``offbeat topology`` prints them.

    Returns:
        A dictionary. ``edges`` and ``connected`` describe the union of one period, or of the
        first 32
        rounds if there is no period. ``degree_min`` and ``degree_max`` are over single rounds.
        ``gap``
        is the effective spectral gap, ``rounds_to_1e-6`` the rounds it needs to shrink the
        distance to
        the mean by that factor, and ``exact_after`` the rounds to exact consensus, or None.

        For one symmetric matrix, ``gap`` is the rate of convergence. For a cycle of graphs or a
        directed graph it is a lower bound: ``long_run_gap`` is the rate, and
        ``gap_is_only_a_lower_bound`` is true if they differ. Without a period it is an estimate
        from ``gap_is_estimated_from_rounds`` rounds.
    """
    window = topology.period or WINDOW
    matrices = [topology.matrix(k) for k in range(window)]
    n = topology.n
    off = [abs(w) - sparse.diags_array(abs(w.diagonal())) for w in matrices]
    degrees = np.array([np.bincount(w.nonzero()[0], minlength=n) for w in off])
    union = sparse.csr_array(sum(off[1:], start=off[0]))
    union.eliminate_zeros()
    components, _ = sparse.csgraph.connected_components(union, topology.directed, "strong")
    gap = effective_gap(topology, window)
    exact = consensus_length(topology)
    symmetric = all(abs(w - w.T).max() <= EXACT for w in matrices)
    is_rate = topology.period == 1 and symmetric
    return {
        "n": n,
        "edges": union.nnz if topology.directed else union.nnz // 2,
        "degree_min": int(degrees.min()),
        "degree_max": int(degrees.max()),
        "connected": components == 1,
        "symmetric": symmetric,
        "doubly_stochastic": all(_is_doubly_stochastic(w) for w in matrices),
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
    radius = float(np.abs(np.linalg.eigvals(_apply_rounds(matrices, np.eye(topology.n)))).max())
    long_run = max(gap, 1 - radius ** (1 / len(matrices)))
    is_rate = math.isclose(gap, long_run, rel_tol=1e-6, abs_tol=EXACT)
    return {"gap_is_only_a_lower_bound": not is_rate, "long_run_gap": long_run}


def rounds_to(fraction: float, gap: float) -> int | None:
    """Return the rounds that shrink the distance to the mean to ``fraction``; None if gap is 0.

    >>> rounds_to(1e-6, 0.5)
    20
    """
    if gap >= 1:
        return 1
    return math.ceil(math.log(fraction) / math.log1p(-gap)) if gap > EXACT else None


def laplacian_ends(laplacian: sparse.sparray) -> tuple[float, float]:
    """Return the second smallest and the largest eigenvalue of a graph Laplacian ``[n, n]``."""
    n = laplacian.shape[0]
    if n <= MAX_DENSE_NODES:
        values = np.linalg.eigvalsh(laplacian.toarray())
        return float(values[1]), float(values[-1])
    high = float(
        sparse.linalg.eigsh(
            laplacian, 1, which="LA", v0=_make_start_vector(n), return_eigenvectors=False
        )[0]
    )
    # The matrix I - L/mu_n has its eigenvalues in [0, 1] and mu_2 at its second largest.
    second = slem(sparse.eye_array(n) - laplacian / high)
    return high * (1 - second), high


def laplacian_range(topology: Topology) -> tuple[float, float]:
    """Return the smallest and the largest positive eigenvalue of I - W_k over all rounds k.

    If some round is disconnected, the smallest is that of the rounds' mean. Directed rounds are
    symmetrised, and a sequence without a period is judged by its first rounds. For a single
    node, both
    are 1.

    Raises:
        ConfigError: Even the union of the rounds is disconnected.
    """
    if topology.n == 1:
        return 1.0, 1.0
    one = sparse.eye_array(topology.n, format="csr")
    rounds = topology.period or WINDOW
    ends = [laplacian_ends(one - _symmetrize(topology.matrix(k))) for k in range(rounds)]
    low = min(one for one, _ in ends)
    high = max(other for _, other in ends)
    if low <= EXACT:
        many = range(topology.period or AVERAGED_ROUNDS)
        low = laplacian_ends(one - _symmetrize(sum(topology.matrix(k) for k in many)) / len(many))[
            0
        ]
    if low <= EXACT:
        raise ConfigError("some nodes of this graph never reach each other; use a connected one")
    return low, high


def _symmetrize(w: sparse.sparray) -> sparse.csr_array:
    return sparse.csr_array((w + w.T) / 2)


def _is_doubly_stochastic(w: sparse.csr_array) -> bool:
    sums = np.concatenate([w.sum(axis=0), w.sum(axis=1)])
    return bool(w.data.min() >= -EXACT and np.abs(sums - 1).max() <= 1e-9)


def _make_probe_matrix(n: int) -> NDArray:
    return np.eye(n) if n <= MAX_DENSE_NODES else rng(0, "probe").standard_normal((n, PROBES))


def _make_start_vector(n: int) -> NDArray:
    return rng(0, "lanczos").standard_normal(n)


def _deflated_norm(matrices: Sequence[sparse.csr_array]) -> float:
    """Return ||prod (W_k - J)||_2, where the first matrix is applied first."""
    n = matrices[0].shape[0]
    if n <= MAX_DENSE_NODES:
        return _two_norm(_apply_rounds(matrices, np.eye(n)))
    if not _apply_rounds(matrices, _make_start_vector(n)).any():
        return 0.0
    try:
        if len(matrices) == 1 and abs(matrices[0] - matrices[0].T).max() <= EXACT:
            return _large_slem(matrices[0])
        return _large_norm(matrices)
    except sparse.linalg.ArpackNoConvergence:
        raise ConfigError(TOO_SMALL.format(n)) from None


def _apply_rounds(matrices: Sequence[sparse.sparray], y: NDArray) -> NDArray:
    """Return prod (W_k - J) y."""
    y = y - y.mean(axis=0)
    for w in matrices:
        before = np.linalg.norm(y)
        y = w @ y
        y -= y.mean(axis=0)  # in every round, or rounding errors in the mean would persist
        if np.linalg.norm(y) <= EXACT * before:
            return np.zeros_like(y)  # exact consensus; the remainder is rounding error
    return y


def _two_norm(y: NDArray) -> float:
    """Return ||Y||_2 from the top eigenvalue of Y^T Y, several times faster than an SVD."""
    scale = np.abs(y).max()
    if scale == 0:
        return 0.0
    y = y / scale
    top = np.linalg.eigvalsh(y.T @ y)[-1]
    return float(scale) * math.sqrt(max(0.0, float(top)))


def _large_norm(matrices: Sequence[sparse.csr_array]) -> float:
    back = [w.T for w in reversed(matrices)]
    squared = _find_largest_eigenvalue(
        lambda y: _apply_rounds(back, _apply_rounds(matrices, y)), matrices[0].shape[0]
    )
    return math.sqrt(max(0.0, squared))


def _large_slem(w: sparse.csr_array) -> float:
    """Return the SLEM of a large symmetric W."""
    n = w.shape[0]
    if not _is_thin(w):
        return _find_largest_eigenvalue(lambda y: _apply_rounds([w], y), n)
    # A thin graph has a tiny gap but a cheap factorisation, so shift-invert mode is fast.
    offset = n**-2.0  # less than a ring's gap
    options: dict[str, Any] = {
        "v0": _make_start_vector(n),
        "return_eigenvectors": False,
        "maxiter": MAX_RESTARTS,
    }
    second = float(sparse.linalg.eigsh(w.tocsc(), 2, sigma=1 + offset, **options).min())
    if 1 - 2 * w.diagonal().min() <= second:  # Gershgorin's bound on -lambda_n
        return second
    return max(second, -float(sparse.linalg.eigsh(w.tocsc(), 1, sigma=-1 - offset, **options)[0]))


def _find_largest_eigenvalue(apply: Callable[[NDArray], NDArray], n: int) -> float:
    """Return the largest |eigenvalue| of a symmetric operator, by Lanczos without restarts.

    The vectors lose orthogonality, which duplicates extreme eigenvalues but does not move them.
    """
    tolerance = TOLERANCE if n <= MAX_PRECISE_NODES else LOOSE_TOLERANCE
    q = _make_start_vector(n)
    previous = np.zeros(n)
    q /= np.linalg.norm(q)
    diagonal: list[float] = []
    off_diagonal = [0.0]
    while len(diagonal) < MAX_LANCZOS_STEPS:
        y = apply(q) - off_diagonal[-1] * previous
        diagonal.append(float(q @ y))
        y -= diagonal[-1] * q
        off_diagonal.append(float(np.linalg.norm(y)))
        if len(diagonal) % CHECK_INTERVAL == 0 or off_diagonal[-1] <= EXACT:
            values, vectors = eigh_tridiagonal(diagonal, off_diagonal[1:-1])
            top = int(np.abs(values).argmax())
            value = abs(float(values[top]))
            if off_diagonal[-1] * abs(vectors[-1, top]) <= tolerance * max(abs(1 - value), EXACT):
                return value
        previous = q
        q = y / off_diagonal[-1]
    raise ConfigError(TOO_SMALL.format(n))


def _is_thin(w: sparse.csr_array) -> bool:
    """Return whether W is banded in some node order, as for rings, paths and grids."""
    order = sparse.csgraph.reverse_cuthill_mckee(w, symmetric_mode=True)
    place = np.empty_like(order)
    place[order] = np.arange(len(order))
    rows, columns = w.nonzero()
    band = int(np.abs(place[rows].astype(np.int64) - place[columns]).max(initial=0))
    return band <= MAX_BANDWIDTH * math.sqrt(len(order))
