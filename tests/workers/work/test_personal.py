"""Personalised models, where each worker keeps some parameters: convergence and evaluation."""

import numpy as np
import pytest

import offbeat
from offbeat import ConfigError
from offbeat.testing import ServerMethod
from offbeat.workers.tasks import LeastSquares, Quadratic, least_squares, logistic
from offbeat.workers.work.personal import evaluated, personal

FFGG = "personal('7:10', gradient, fit=5, lr=0.5)"
TAU = "personal('7:10', 'local-steps(sgd(0.3), steps=10)', fit=5, lr=0.5)"


def final(spread, method, work, steps):
    """Train on least squares whose last three unknowns differ, and the others by ``spread``."""
    g = np.random.default_rng(0)
    a = g.standard_normal((8, 30, 10)) / 30**0.5
    exact = g.standard_normal((8, 10))
    exact[:, :7] = exact[0, :7] + spread * g.standard_normal((8, 7))
    options = {"work": work, "stop": {"steps": steps}, "evaluate": {"steps": steps}}
    return offbeat.run(LeastSquares(a, np.matvec(a, exact)), method, "8 1..10", **options).final


@pytest.mark.wide
@pytest.mark.parametrize(
    ("method", "work", "steps"),
    [
        ("local-sgd(lr=0.5)", FFGG, 300),
        ("local-sgd", TAU, 100),
        ("pure(lr=0.1)", FFGG, 1500),
        ("robust(local-sgd, coordinate-median)", f'attacking([2, 5], noise, "{TAU}")', 100),
    ],
)
def test_the_loss_vanishes_if_personal_parts_cover_all_differences(method, work, steps):
    """This holds for synchronous, local-step, asynchronous and attacked runs."""
    assert final(0.0, method, work, steps)["loss"] < 1e-14
    personal_only = final(1.0, method, work, steps)
    assert personal_only["loss"] > 1
    assert (personal_only["grad_norm"] < 1e-10) == (work == FFGG and "local" in method)


def test_after_an_exact_fit_the_update_is_the_gradient_of_the_reduced_loss():
    """The reference is d/dtheta min_w f(theta, w), by finite differences."""
    task = least_squares(20, workers=4, rows=12)
    mine = slice(15, 20)
    x = np.linspace(-1, 1, 20)

    def answer(**fit):
        work = personal("15:20", **fit)
        job = np.array([2]), np.array([0]), np.array([work.steps])
        return work.update(task, x[None], *job, work.init_state(1, x))[1][0]

    g = answer(fit="exact")
    np.testing.assert_allclose(answer(fit=3000, lr=0.3), g, atol=1e-9)

    def left(theta):
        a = task.a[2]
        b = task.b[2] - task.a[2][:, :15] @ theta
        w = np.linalg.lstsq(a[:, mine], b, rcond=None)[0]
        return 0.5 * float(((a[:, mine] @ w - b) ** 2).sum())

    slopes = [(left(x[:15] + h) - left(x[:15] - h)) / 2e-4 for h in 1e-4 * np.eye(15)]
    np.testing.assert_allclose(g[:15], slopes, atol=1e-8)
    assert not g[mine].any()


def test_personal_parts_of_logistic_regression_are_fitted_exactly():
    """One feature's coefficients are personal, and their gradient must vanish."""
    task = logistic("iris", workers=3, partition="dirichlet(1)", l2=0.01, dtype="float64")
    work = personal("0:3", fit="exact")
    kept = work.init_state(3, task.initial(0))
    jobs = (np.arange(3), np.zeros(3, int), np.ones(3, int))
    work.update(task, np.ones((3, task.dim)), *jobs, kept)
    left = task.full(kept["own"], np.arange(3))[1][:, :3]
    assert np.abs(left).max() < 1e-11


def test_evaluations_use_each_workers_own_parts():
    """The centres differ only in the last coordinate, so only personal models fit them."""
    centres = np.ones((6, 4))
    centres[:, 3] = np.arange(6)
    for parts, loss in {"3:4": 0.0, "2:3": np.var(np.arange(6)) / 2}.items():
        result = offbeat.run(
            Quadratic(centres), "minibatch", 6, work=f"personal('{parts}')", stop={"steps": 900}
        )
        assert result.final["loss"] == pytest.approx(loss, abs=1e-12)
        assert result.final["grad_norm"] < 1e-8


def test_metrics_of_personal_models():
    task = logistic("iris", workers=3, partition="sorted", batch="full", dtype="float64")
    mine = np.arange(3, 6)
    x = np.random.default_rng(0).standard_normal(task.dim)
    facts = evaluated(task, np.tile(x, (3, 1)), mine)
    same = task.evaluate(x)
    assert facts["loss"] == pytest.approx(same["loss"], rel=1e-12)
    assert facts["accuracy"] == pytest.approx(same["accuracy"])
    g = task.full(np.tile(x, (3, 1)), np.arange(3))[1] / 3
    flat = np.concatenate([np.delete(g.sum(axis=0), mine), g[:, mine].ravel()])
    assert facts["grad_norm"] == pytest.approx(np.linalg.norm(flat), rel=1e-12)


class TestPersonalModels(ServerMethod):
    """Runs the conformance suite: repeatability, resume, replay and outages."""

    method = "pure(lr=0.05)"
    work = "personal('3:5', gradient, fit=2, lr=0.2)"


@pytest.mark.parametrize(
    ("options", "expected_error"),
    [
        ({"work": "personal(head)"}, 'has no part "head"; known: 0'),
        ({"work": "personal('0:10')"}, 'personal: "0:10" is 10 of 10 parameters'),
        ({"work": "personal('0:1', scaffold)"}, "personal cannot wrap scaffold"),
        ({"work": "personal('0:1', fit=0)"}, "personal parameters never move"),
        ({"algorithm": "local-sgd(sample_shards=true)"}, "leave out sample_shards"),
        ({"algorithm": "dsgd", "topology": "ring"}, "need a server"),
    ],
)
def test_invalid_personal_setups_are_refused(options, expected_error):
    whole = {"task": "quadratic", "algorithm": "pure", "work": "personal('0:1')"} | options
    with pytest.raises(ConfigError, match=expected_error):
        offbeat.run(**whole, stop={"steps": 3})
