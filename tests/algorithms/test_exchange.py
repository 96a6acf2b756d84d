"""SparseLoCo and DeMo: what their workers send, against numpy, and its price."""

import numpy as np
import pytest
from scipy import fft

import offbeat
from offbeat.algorithms.compression import COMPRESSORS
from offbeat.workers.tasks import quadratic
from offbeat.workers.work.contract import WORK

N, D = 4, 150


def largest(v, k, chunk):
    """Rows of v with all but the k largest of each chunk at 0."""
    kept = np.zeros_like(v)
    for i in range(len(v)):
        for first in range(0, v.shape[1], chunk):
            part = v[i, first : first + chunk]
            at = np.argsort(-abs(part), kind="stable")[:k]
            kept[i, first + at] = part[at]
    return kept


def test_sparseloco_by_hand():
    """e <- b e + x - x_after ;  q = Q(TopK(e)) ;  e <- e - q ;  x <- x - lr mean q."""
    task, local = quadratic(D, workers=N, noise=0.1), "local-steps(momentum(lr=0.1), steps=3)"
    sent = "compose(topk(4, chunk=50), quantile(2))"
    work = f"compressed('{sent}', '{local}', feedback='ef14(decay=0.9)')"
    ours = offbeat.run(task, "diloco(lr=0.8, outer='sgd')", N, work=work, stop={"steps": 20})
    x, e, inner = task.initial(0), np.zeros((N, D)), WORK.parse(local)
    kept, codes = inner.keep(N, x), COMPRESSORS.parse("quantile(2)")
    for t in range(20):
        job = np.tile(x, (N, 1)), np.arange(N), np.full(N, 3 * t), np.full(N, 3)
        e = 0.9 * e + inner.update(task, *job, kept)[1]
        q = largest(e, 4, 50)
        for row in q:
            row[row != 0] = codes.compress(row[row != 0]).dense()
        e, x = e - q, x - 0.8 * q.mean(axis=0)
    np.testing.assert_allclose(ours.x, x, rtol=1e-10)


def test_sparseloco_sends_half_a_hundredth():
    """64 of 4,096 numbers, two bits each, and less than eight to say which they are."""
    x = np.random.default_rng(0).standard_normal(2**18).astype(np.float32)
    sent = COMPRESSORS.parse("compose(topk(64, chunk=4096), quantile(2))").compress(x)
    assert sent.nbytes < 0.005 * x.nbytes
    assert np.count_nonzero(sent.dense()) == 2**18 / 64


def test_demo_by_hand():
    """m <- b m + g ;  q = T' TopK(T m) ;  m <- m - q ;  x <- x - lr sign(mean q)."""
    task, x, m = quadratic(128, workers=N, noise=0.1), np.zeros(128), np.zeros((N, 128))
    ours = offbeat.run(task, "demo(lr=0.01, beta=0.9, k=3)", N, stop={"steps": 50})
    for t in range(50):
        g = task.gradient(np.tile(x, (N, 1)), np.arange(N), np.full(N, t))[1]
        m = 0.9 * m + g
        cosines = fft.dct(m.reshape(N, 2, 64), norm="ortho").reshape(N, 128)
        q = fft.idct(largest(cosines, 3, 64).reshape(N, 2, 64), norm="ortho").reshape(N, 128)
        m, x = m - q, x - 0.01 * np.sign(q.mean(axis=0))
    np.testing.assert_allclose(ours.x, x, atol=1e-12)


@pytest.mark.wide
def test_demo_is_near_whole_messages_at_a_tenth_of_the_bytes():
    task = quadratic(640, workers=N, noise=1.0, spread=0.5, seed=1)

    def ends(k):
        return offbeat.run(task, f"demo(lr=0.003, beta=0.9, k={k})", N, stop={"steps": 1000}).final

    few, whole = ends(4), ends(64)
    assert few["bytes"] < whole["bytes"] / 10
    assert few["loss"] < 2 * whole["loss"]
    assert whole["loss"] == pytest.approx(0.33, rel=0.3)
