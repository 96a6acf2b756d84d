"""L-SVRG and PAGE: NumPy references, manifold constraints, and exact convergence."""

import numpy as np
import pytest

import offbeat
from offbeat import ConfigError
from offbeat.algorithms.manifolds import MANIFOLDS
from offbeat.algorithms.server import ALGORITHMS
from offbeat.core.randomness import rng
from offbeat.workers.tasks import leading_eigenvectors, least_squares

EACH_METHOD = pytest.mark.parametrize("name", ["l-svrg", "page"])
EACH_MANIFOLD = pytest.mark.parametrize(("manifold", "columns"), [("sphere", 1), ("stiefel(2)", 2)])


@EACH_MANIFOLD
def test_manifold_operations_are_consistent(manifold, columns):
    on = MANIFOLDS.parse(manifold)
    g = np.random.default_rng(0)
    x, y = (on.step(np.linalg.qr(g.standard_normal((6, columns)))[0].ravel(), 0.0) for _ in "xy")
    v, w = (on.tangent(x, g.standard_normal(6 * columns)) for _ in "vw")
    np.testing.assert_allclose(on.tangent(x, v), v, atol=1e-14)
    moved = [on.step(x, h * v) for h in (1e-4, -1e-4)]
    np.testing.assert_allclose((moved[0] - moved[1]) / 2e-4, v, atol=1e-7)
    assert max(map(on.off, (x, y, *moved))) < 1e-14
    there = on.carry(x, y, v)
    np.testing.assert_allclose(on.tangent(y, there), there, atol=1e-14)
    if manifold == "sphere":  # transport preserves lengths and angles
        assert there @ on.carry(x, y, w) == pytest.approx(v @ w)


@EACH_METHOD
@EACH_MANIFOLD
def test_models_stay_on_their_manifold_and_end_at_the_eigenvectors(name, manifold, columns):
    task = leading_eigenvectors(6, columns=columns, workers=4, decay=0.3)
    worst = []

    class Watching(type(ALGORITHMS[name]())):
        def close(self, server, got):
            super().close(server, got)
            worst.append(self.manifold.off(server.x))

    method = Watching(0.2, p=0.1, manifold=manifold)
    result = offbeat.run(task, method, 4, stop={"steps": 300}, evaluate={"steps": 300})
    assert max(worst) < 1e-12
    assert abs(result.final["loss"]) < 1e-10


def test_plain_stochastic_gradients_leave_a_noise_floor():
    task = leading_eigenvectors(6, workers=4, decay=0.3)
    on = MANIFOLDS.parse("sphere")
    who = range(4)
    x = task.initial(0)
    for t in range(1500):
        g = task.gradient(np.tile(x, (4, 1)), np.array(who), np.full(4, t))[1].mean(axis=0)
        x = on.step(x, -0.1 * on.tangent(x, g))
    assert task.evaluate(x)["loss"] > 1e-3


def test_l_svrg_with_p_one_is_riemannian_gradient_descent():
    task = leading_eigenvectors(6, workers=4)
    on = MANIFOLDS.parse("sphere")
    method = ALGORITHMS["l-svrg"](0.2, p=1.0, manifold="sphere")
    ours = offbeat.run(task, method, 4, stop={"steps": 30})
    x = task.initial(0)
    for _ in range(30):
        g = task.full(np.tile(x, (4, 1)), np.arange(4))[1].mean(axis=0)
        x = on.step(x, -0.2 * on.tangent(x, g))
    np.testing.assert_allclose(ours.x, x, atol=1e-14)


@EACH_METHOD
def test_the_euclidean_method_matches_a_numpy_loop(name):
    """Noisy least squares, with two of four workers in each round."""
    task = least_squares(workers=4, noise=1.0)
    everyone = np.arange(4)
    method = ALGORITHMS[name](0.05, p=0.2, cohort=2)
    ours = offbeat.run(task, method, 4, stop={"steps": 40})
    x = np.zeros(20)
    jobs = np.zeros(4, int)
    a = None
    known = None
    for k in range(40):
        exact = k == 0 or rng(0, "coin", 0, k).random() < 0.2
        if exact:
            v = task.full(np.tile(x, (4, 1)), everyone)[1].mean(axis=0)
            who = everyone
        else:
            who = np.sort(rng(0, "cohort", 0, k).choice(4, 2, replace=False))
            here, there = (task.gradient(np.tile(p, (2, 1)), who, jobs[who])[1] for p in (x, a))
            v = known + (here - there).mean(axis=0)
        if exact or name == "page":
            a = x
            known = v
        x = x - 0.05 * v
        jobs[who] = jobs[who] + 1
    np.testing.assert_allclose(ours.x, x, atol=1e-12)


@pytest.mark.wide
def test_compressed_differences_reach_the_eigenvector_with_fewer_bytes():
    """Compare MARINA at p = K / d with exact gradients at their best learning rates."""
    task = leading_eigenvectors(40, workers=20, decay=0.9, batch="full")
    stop = {"loss": 1e-10}
    sent = [
        offbeat.run(task, method, 20, stop=stop | {"steps": 150}, evaluate={"steps": 1}).final
        for method in (
            "page(0.9, p=0.1, manifold=sphere, compressor='randk(4, unbiased=true)')",
            *(f"page({lr}, p=1.0, manifold=sphere)" for lr in (1.4, 1.6)),
        )
    ]
    assert sent[0]["loss"] < 1e-10
    assert 1.25 * sent[0]["bytes"] < min(one["bytes"] for one in sent[1:])


def test_a_start_off_the_manifold_is_refused():
    with pytest.raises(ConfigError, match=r"is not on the manifold sphere. Use a task that"):
        offbeat.run(least_squares(workers=4), "l-svrg(manifold=sphere)", 4, stop={"steps": 3})
    with pytest.raises(ConfigError, match=r"is not on the manifold stiefel\(columns=3\)"):
        offbeat.run(leading_eigenvectors(4, workers=4), "page(manifold=stiefel(3))", 4)


def test_a_method_that_leaves_the_manifold_is_refused():
    """Off the manifold, the objective is unbounded below."""
    with pytest.raises(ConfigError, match=r"no longer orthonormal\. Use a method that"):
        offbeat.run("leading-eigenvectors", "l-svrg", 10, stop={"steps": 50})
