"""The Wasserstein task wrapper, which trains for robustness to shifted inputs."""

import numpy as np
import pytest

import offbeat
from offbeat import ConfigError
from offbeat.workers.tasks import EmpiricalRisk, logistic, mlp, wasserstein
from offbeat.workers.tasks.logistic import Binary
from offbeat.workers.tasks.shards import Shards
from offbeat.workers.tasks.wasserstein import WorstCase


class Linear:
    """A model whose loss is <w, a>."""

    dim = 3
    labelled = False
    initial = None
    inputs = None
    hits = None

    def gradient(self, x, a, y, c):
        return np.vecdot(np.matvec(a, x), c), np.vecmat(np.broadcast_to(c, a.shape[:2]), a)

    def slope(self, x, a, y):
        return np.broadcast_to(x[:, None], a.shape)


@pytest.mark.parametrize(("rate", "ascent"), [(0.5, 1), (0.2, 60)])
def test_the_robust_linear_loss_matches_its_closed_form(rate, ascent):
    """max_z <w, z> - gamma / 2 |z - a|^2 = <w, a> + |w|^2 / (2 gamma), at gamma = 2."""
    g = np.random.default_rng(0)
    x = g.standard_normal((4, 3))
    a = g.standard_normal((4, 5, 3))
    c = np.full(5, 0.2)
    losses, gradients = WorstCase(Linear(), 2.0, ascent, rate).gradient(x, a, None, c)
    plain = Linear().gradient(x, a, None, c)
    np.testing.assert_allclose(losses, plain[0] + np.vecdot(x, x) / 4, rtol=1e-7)
    np.testing.assert_allclose(gradients, plain[1] + x / 2, atol=1e-6)


TASKS = {
    "binary": lambda **k: logistic("breast_cancer", dtype="float64", **k),
    "multinomial": lambda **k: logistic("iris", dtype="float64", **k),
    "relu": lambda **k: mlp("iris", hidden=[5, 4], dtype="float64", **k),
    "tanh": lambda **k: mlp("iris", hidden=[5], activation="tanh", dtype="float64", **k),
}


@pytest.mark.parametrize("name", TASKS)
def test_slope_is_the_gradient_with_respect_to_the_inputs(name):
    task = TASKS[name](workers=2, batch=3)
    g = np.random.default_rng(1)
    x = g.standard_normal((2, task.dim))
    a, y = task.shards.samples(np.arange(2), np.arange(2))
    direction = g.standard_normal(a.shape)
    h = 1e-6
    one = np.ones(3)
    shifted = [task.model.gradient(x, a + s * h * direction, y, one)[0] for s in (1, -1)]
    slopes = task.model.slope(x, a, y)
    np.testing.assert_allclose(
        (shifted[0] - shifted[1]) / (2 * h),
        (slopes * direction).sum(axis=(1, 2)),
        rtol=1e-5,
        atol=1e-7,
    )


def test_a_large_penalty_recovers_the_plain_task():
    plain = logistic("iris", workers=3)
    robust = wasserstein("logistic:iris", 1e9, workers=3)
    ours, theirs = (
        offbeat.run(t, "local-sgd(lr=0.1)", 3, stop={"steps": 50}).x for t in (robust, plain)
    )
    np.testing.assert_allclose(ours, theirs, atol=1e-5)


@pytest.mark.wide
def test_robust_training_withstands_shifts_that_plain_training_does_not():
    """One feature separates the classes by a thin margin; two noisy ones by a wide margin."""
    g = np.random.default_rng(0)
    y = np.repeat([0, 1], 200)
    sign = 2 * y - 1
    a = g.standard_normal((400, 3)) * [0.01, 0.6, 0.6] + sign[:, None] * [0.2, 0.6, 0.6]
    parts = np.array_split(g.permutation(400), 4)
    right = {}
    for gamma in (None, 20.0, 2.0):
        task = EmpiricalRisk(Shards(a.copy(), y, parts), Binary(3))
        made = task if gamma is None else wasserstein(task, gamma)
        x = offbeat.run(made, "local-sgd(lr=1.0)", 4, stop={"steps": 600}).x
        margins = sign * (a @ x) / np.linalg.norm(x)
        right[gamma] = [(margins > shift).mean() for shift in (0, 0.5, 1)]
    np.testing.assert_allclose(right[20.0], right[None], atol=0.06)
    assert right[None][0] - right[2.0][0] < 0.05
    assert right[2.0][1] > right[None][1] + 0.15
    assert right[2.0][2] > right[None][2] + 0.2


@pytest.mark.parametrize(
    ("task", "expected_error"),
    [
        ("quadratic", "or a torch task, not quadratic"),
        ("mixtures", "or a torch task, not mixtures"),
        ("logistic(iris, intercept=true)", "intercept's constant"),
    ],
)
def test_tasks_whose_inputs_cannot_be_perturbed_are_refused(task, expected_error):
    with pytest.raises(ConfigError, match=expected_error):
        wasserstein(task)
