"""SGD with arbitrary sampling: its constants, step sizes and optimal batch size."""

import pickle
from itertools import combinations, product

import numpy as np
import pytest

import offbeat
from offbeat import ConfigError
from offbeat.algorithms.server import sampled_sgd
from offbeat.algorithms.server.sampled import constants, optimal_batch
from offbeat.core.randomness import rng
from offbeat.workers.tasks import LeastSquares, logistic, sampled

N = 6
D = 4
SCALES = np.geomspace(0.3, 3, N)


def make_task():
    g = np.random.default_rng(0)
    a = g.standard_normal((N, 5, D)) * SCALES[:, None, None] / 5**0.5
    return LeastSquares(a, np.matvec(a, g.standard_normal((N, D))))


TASK = make_task()
CURVATURES = TASK.smoothness_of
ALL_WORKERS = np.arange(N)
SMOOTH, MU = np.linalg.eigvalsh(TASK.curvature)[[-1, 0]].tolist()


def at(x):
    return TASK.full(np.tile(x, (N, 1)), ALL_WORKERS)[1]


SQUARED_NORMS_AT_OPTIMUM = (at(TASK.optimum) ** 2).sum(axis=1)


def estimates(t, draw, g):
    """Return the probability and value of every estimate from ``t`` of the functions."""
    if draw == "uniform":
        subsets = [*combinations(range(N), t)]
        return [(1 / len(subsets), g[list(s)].mean(axis=0)) for s in subsets]
    p = CURVATURES / CURVATURES.sum()
    drawn = [list(s) for s in product(range(N), repeat=t)]
    return [(p[s].prod(), (g[s] / (N * p[s])[:, None]).mean(axis=0)) for s in drawn]


@pytest.mark.parametrize(
    ("t", "draw"), [(1, "uniform"), (2, "uniform"), (5, "uniform"), (6, "uniform"),
                    (1, "curvature"), (3, "curvature")],
)  # fmt: skip
def test_constants_hold_over_all_draws(t, draw):
    cl, s2 = constants(t, SMOOTH, CURVATURES, SQUARED_NORMS_AT_OPTIMUM, draw)
    found = sum(p * v @ v for p, v in estimates(t, draw, at(TASK.optimum)))
    assert found == pytest.approx(s2, abs=1e-12)
    for seed in range(5):
        x = TASK.optimum + np.random.default_rng(seed).standard_normal(D)
        difference = estimates(t, draw, at(x) - at(TASK.optimum))
        assert sum(p * v @ v for p, v in difference) <= 2 * cl * TASK.evaluate(x)["loss"]


@pytest.mark.parametrize("draw", ["uniform", "curvature"])
def test_sampled_sgd_matches_a_numpy_loop(draw):
    method = sampled_sgd(SMOOTH, MU, batch=3, draw=draw, curvatures=CURVATURES.tolist())
    ours = offbeat.run(TASK, method, N, stop={"steps": 40})
    x = np.zeros(D)
    p = CURVATURES / CURVATURES.sum() if draw == "curvature" else np.full(N, 1 / N)
    cl = constants(3, SMOOTH, CURVATURES, SQUARED_NORMS_AT_OPTIMUM, draw)[0]
    switched = 0
    for k in range(40):
        who = rng(0, "cohort", 0, k).choice(N, 3, *([False] if draw == "uniform" else [True, p]))
        lr = 1 / (2 * cl)
        if k > 4 * np.ceil(cl / MU):
            lr = (2 * k + 1) / ((k + 1) ** 2 * MU)
            switched = switched + 1
        x = x - lr * (at(x)[who] / (N * p[who])[:, None]).mean(axis=0)
    assert switched > 5
    np.testing.assert_allclose(ours.x, x, rtol=1e-10)


def test_constant_steps_reach_the_target_and_decreasing_steps_go_further():
    def measure_final_error(**options):
        method = sampled_sgd(SMOOTH, MU, batch=3, curvatures=CURVATURES.tolist(), **options)
        result = offbeat.run(TASK, method, N, stop={"steps": 600}, evaluate={"steps": 10})
        return result.column("distance2")[-20:].mean()

    constant = measure_final_error(squares=SQUARED_NORMS_AT_OPTIMUM.tolist(), accuracy=0.1)
    assert 2 * measure_final_error() < constant < 0.1


def test_sampling_by_curvature_allows_longer_steps():
    """Its constant cL is the mean of the L_i instead of their maximum."""
    one, other = (
        constants(1, SMOOTH, CURVATURES, SQUARED_NORMS_AT_OPTIMUM, draw)[0]
        for draw in ("uniform", "curvature")
    )
    assert one == CURVATURES.max()
    assert other == pytest.approx(CURVATURES.mean())


def test_the_optimal_batch_matches_its_closed_form():
    alike = [1.0] * 100
    curved = 1.0
    n = 100
    for accuracy in (1e-3, 1.0, 1e3):
        noise = 2 * 4.0 / (accuracy * 0.1)
        known = n * (noise + curved - 1.0) / (noise + n * curved - 1.0)
        found = optimal_batch(curved, alike, [4.0] * n, 0.1, accuracy)
        assert abs(found - max(known, 1)) <= 1


@pytest.mark.parametrize(
    ("options", "expected_error"),
    [
        ({"curvatures": [1.0] * 3}, "curvatures has 3 entries for 6 workers"),
        ({"draw": "curvature"}, "needs curvatures"),
        ({"mu": 2.0}, "mu = 2.0 must not exceed smooth = 1.0"),
    ],
)
def test_inconsistent_options_are_refused(options, expected_error):
    with pytest.raises(ConfigError, match=expected_error):
        offbeat.run(TASK, sampled_sgd(**options), N, stop={"steps": 3})


# -- Samples of a worker ---------------------------------------------------------------------------


@pytest.mark.parametrize("data", ["breast_cancer", "iris"])
def test_sample_variance_obeys_the_declared_bound(data):
    """E|v(x) - v(y) - (their means)|^2 <= 2 scatter (f(x) - f(y) - <grad f(y), x - y>)."""
    whole = logistic(data, workers=3, batch=4, dtype="float64")
    many = 3000
    x, y = 0.1 * np.random.default_rng(0).standard_normal((2, whole.dim))
    (far, near), (there, here) = whole.full(np.array([x, y]), np.ones(2, int))
    for draw in ("uniform", "curvature"):
        task = sampled(whole, draw)
        jobs = (np.ones(many, int), np.arange(many))
        v, u = (task.gradient(np.tile(at, (many, 1)), *jobs)[1] for at in (x, y))
        off = v - u - (there - here)
        assert np.linalg.norm(off.mean(axis=0)) < 0.06 * np.linalg.norm(there - here)
        bound = 2 * task.scatter[1] * (far - near - here @ (x - y))
        assert 0.1 * bound < np.vecdot(off, off).mean() < bound
    assert 2 * task.scatter.max() < sampled(whole, "uniform").scatter.min()


def test_the_step_size_accounts_for_all_workers_batches():
    task = pickle.loads(pickle.dumps(sampled(logistic("iris", workers=3, batch=4, l2=0.1))))
    scatter = task.scatter.tolist()
    lr = 0.5 / (task.smoothness + task.scatter.max() / 3)
    method = sampled_sgd(task.smoothness, 0.2, draw="samples", curvatures=scatter)
    options = {"work": "gradient", "stop": {"steps": 20}}
    ours, plain = (offbeat.run(task, m, 3, **options) for m in (method, f"local-sgd(lr={lr:.17g})"))
    np.testing.assert_allclose(ours.x, plain.x, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize(
    ("task", "expected_error"),
    [
        ("mlp(iris)", "sampled takes logistic, not mlp"),
        ("logistic(iris, batch=full)", "Set a numeric batch on logistic"),
        (
            "logistic(iris, batch=40)",
            "a worker has 15 samples, too few for a batch of 40 different ones",
        ),
    ],
)
def test_tasks_that_cannot_be_sampled_are_refused(task, expected_error):
    with pytest.raises(ConfigError, match=expected_error):
        sampled(task, "uniform")


def test_sampling_weights_keep_a_float32_model_float32():
    """NumPy scalars are float64, and would promote it."""
    method = sampled_sgd(batch=2, draw="curvature", curvatures=[1.0, 2.0, 3.0])
    result = offbeat.run("logistic(dtype='float32')", method, 3, stop={"steps": 3})
    assert result.x.dtype == np.float32
