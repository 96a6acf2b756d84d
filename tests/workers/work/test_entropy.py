"""Entropy-SGD's steps, where they are known."""

import numpy as np
import pytest

import offbeat
from offbeat.workers.tasks import Quadratic, quadratic
from offbeat.workers.work.contract import WORK
from offbeat.workers.work.entropy import entropy_sgd


def moved(work, task, x, steps):
    """What a job from ``x [d]`` moves."""
    one = np.array([0])
    return work.update(task, x[None], one, one, np.array([steps]), {})[1][0]


def test_walks_of_one_gradient_are_sgd():
    task, x = quadratic(6, workers=2, noise=0.3), np.linspace(-1, 1, 6)
    found = moved(entropy_sgd(0.5, around=1, rate=0.2, noise=0.0), task, x, 7)
    y = x.copy()
    for step in range(7):
        y -= 0.5 * 0.25 * 0.2 * task.gradient(y[None], np.array([0]), np.array([step]))[1][0]
    np.testing.assert_allclose(found, x - y, rtol=1e-12)


def test_a_long_walk_ends_between_the_model_and_the_minimum():
    """At scope x / (h + scope) on h x^2 / 2: flat directions move less than steep ones."""
    h = np.array([0.1, 1.0, 4.0])
    task, x = Quadratic(np.zeros((1, 3)), h), np.ones(3)
    work = entropy_sgd(1.0, around=2000, scope=0.5, growth=0.0, noise=0.0)
    np.testing.assert_allclose(x - moved(work, task, x, 2000), 0.5 / (h + 0.5), rtol=1e-9)


@pytest.mark.wide
def test_it_trains_and_draws_by_address():
    task, work = "logistic('digits')", "entropy-sgd(steps=40, rate=0.5)"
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
def test_within_another_work_it_draws_by_the_runs_seed_too(text):
    assert WORK.parse(text.format("entropy-sgd"), seed=5).work.seed == 5
