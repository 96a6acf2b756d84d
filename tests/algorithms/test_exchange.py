"""SparseLoCo and DeMo: NumPy references and message sizes."""

import numpy as np
import pytest
from scipy import fft

import offbeat
from offbeat.algorithms.compression import COMPRESSORS
from offbeat.workers.tasks import quadratic
from offbeat.workers.work.contract import WORK

N = 4
D = 150


def keep_largest(v, k, chunk):
    """Return ``v`` with all but the k largest entries of each chunk set to 0."""
    kept = np.zeros_like(v)
    for i in range(len(v)):
        for first in range(0, v.shape[1], chunk):
            part = v[i, first : first + chunk]
            at = np.argsort(-abs(part), kind="stable")[:k]
            kept[i, first + at] = part[at]
    return kept


def test_sparseloco_matches_a_numpy_loop():
    """e <- b e + x - x_after ;  q = Q(TopK(e)) ;  e <- e - q ;  x <- x - lr mean q."""
    task = quadratic(D, workers=N, noise=0.1)
    local = "local-steps(momentum(lr=0.1), steps=3)"
    sent = "compose(topk(4, chunk=50), quantile(2))"
    work = f"compressed('{sent}', '{local}', feedback='ef14(decay=0.9)')"
    ours = offbeat.run(task, "diloco(lr=0.8, outer='sgd')", N, work=work, stop={"steps": 20})
    x = task.initial(0)
    e = np.zeros((N, D))
    inner = WORK.parse(local)
    kept = inner.init_state(N, x)
    codes = COMPRESSORS.parse("quantile(2)")
    for t in range(20):
        job = np.tile(x, (N, 1)), np.arange(N), np.full(N, 3 * t), np.full(N, 3)
        e = 0.9 * e + inner.update(task, *job, kept)[1]
        q = keep_largest(e, 4, 50)
        for row in q:
            row[row != 0] = codes.compress(row[row != 0]).dense()
        e = e - q
        x = x - 0.8 * q.mean(axis=0)
    np.testing.assert_allclose(ours.x, x, rtol=1e-10)


def test_sparseloco_sends_half_a_percent_of_the_bytes():
    """It sends 64 of 4,096 values, with two bits per value and under eight per index."""
    x = np.random.default_rng(0).standard_normal(2**18).astype(np.float32)
    sent = COMPRESSORS.parse("compose(topk(64, chunk=4096), quantile(2))").compress(x)
    assert sent.nbytes < 0.005 * x.nbytes
    assert np.count_nonzero(sent.dense()) == 2**18 / 64


def test_demo_matches_a_numpy_loop():
    """m <- b m + g ;  q = T' TopK(T m) ;  m <- m - q ;  x <- x - lr sign(mean q)."""
    task = quadratic(128, workers=N, noise=0.1)
    x = np.zeros(128)
    m = np.zeros((N, 128))
    ours = offbeat.run(task, "demo(lr=0.01, beta=0.9, k=3)", N, stop={"steps": 50})
    for t in range(50):
        g = task.gradient(np.tile(x, (N, 1)), np.arange(N), np.full(N, t))[1]
        m = 0.9 * m + g
        cosines = fft.dct(m.reshape(N, 2, 64), norm="ortho").reshape(N, 128)
        q = fft.idct(keep_largest(cosines, 3, 64).reshape(N, 2, 64), norm="ortho").reshape(N, 128)
        m = m - q
        x = x - 0.01 * np.sign(q.mean(axis=0))
    np.testing.assert_allclose(ours.x, x, atol=1e-12)


@pytest.mark.wide
def test_demo_nearly_matches_dense_messages_with_a_tenth_of_the_bytes():
    task = quadratic(640, workers=N, noise=1.0, spread=0.5, seed=1)

    def run_demo(k):
        return offbeat.run(task, f"demo(lr=0.003, beta=0.9, k={k})", N, stop={"steps": 1000}).final

    few, whole = run_demo(4), run_demo(64)
    assert few["bytes"] < whole["bytes"] / 10
    assert few["loss"] < 2 * whole["loss"]
    assert whole["loss"] == pytest.approx(0.33, rel=0.3)
