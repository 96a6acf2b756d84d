"""Entropy-SGD's steps in cases that have a closed form."""

import numpy as np
import pytest

import offbeat
from offbeat.workers.tasks import Quadratic, quadratic
from offbeat.workers.work.contract import WORK
from offbeat.workers.work.entropy import entropy_sgd


def compute_update(work, task, x, steps):
    """Return the update of one job that starts from ``x [d]``."""
    one = np.array([0])
    return work.update(task, x[None], one, one, np.array([steps]), {})[1][0]


def test_one_inner_step_without_noise_is_sgd():
    task = quadratic(6, workers=2, noise=0.3)
    x = np.linspace(-1, 1, 6)
    found = compute_update(entropy_sgd(0.5, around=1, rate=0.2, noise=0.0), task, x, 7)
    y = x.copy()
    for step in range(7):
        y -= 0.5 * 0.25 * 0.2 * task.gradient(y[None], np.array([0]), np.array([step]))[1][0]
    np.testing.assert_allclose(found, x - y, rtol=1e-12)


def test_a_long_walk_ends_between_the_model_and_the_minimum():
    """On h x^2 / 2 it ends at scope x / (h + scope), so flat directions move less."""
    h = np.array([0.1, 1.0, 4.0])
    task = Quadratic(np.zeros((1, 3)), h)
    x = np.ones(3)
    work = entropy_sgd(1.0, around=2000, scope=0.5, growth=0.0, noise=0.0)
    np.testing.assert_allclose(x - compute_update(work, task, x, 2000), 0.5 / (h + 0.5), rtol=1e-9)


@pytest.mark.wide
def test_entropy_sgd_trains_and_is_reproducible_by_seed():
    task = "logistic('digits')"
    work = "entropy-sgd(steps=40, rate=0.5)"
    runs = [
        offbeat.run(task, "local-sgd", "10 1..3", work=work, stop={"steps": 20}, seed=seed)
        for seed in (1, 1, 2)
    ]
    np.testing.assert_array_equal(runs[0].x, runs[1].x)
    assert not np.array_equal(runs[0].x, runs[2].x)
    assert runs[0].final["loss"] < 0.5


@pytest.mark.parametrize(
    "text", ["compressed(topk, {})", "personal('0:1', {})", "mast(0.5, {})", "path-steps({})"]
)
def test_a_nested_entropy_sgd_gets_the_runs_seed(text):
    assert WORK.parse(text.format("entropy-sgd"), seed=5).work.seed == 5
