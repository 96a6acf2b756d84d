"""Methods that adapt the step size or the number of local steps."""

import numpy as np
import pytest
from scipy.optimize import minimize

import offbeat
from offbeat import ConfigError
from offbeat.algorithms.server.qsr import qsr
from offbeat.algorithms.server.smooth import clipped_rr_cli
from offbeat.workers.tasks import Quadratic, quadratic
from offbeat.workers.work.adaptive import delta_steps
from offbeat.workers.work.contract import WORK


def ends(task, method, work=None, steps=30, **more):
    return offbeat.run(task, method, task.workers, work=work, stop={"steps": steps}, **more)


# -- Delta-SGD -------------------------------------------------------------------------------------


@pytest.mark.parametrize("h", [0.01, 1.0, 30.0])
def test_the_second_delta_step_is_the_inverse_curvature(h):
    task = Quadratic(np.zeros((1, 1)), np.array([h]))
    work = delta_steps(steps=2)
    x = np.ones((1, 1))
    one = np.ones(1, int)
    moved = work.update(task, x, 0 * one, 0 * one, 2 * one, {})[1]
    first = 0.2
    second = min(1 / h, 1.1**0.5 * 0.2)
    y = 1 - first * h
    assert x - moved == pytest.approx(y - second * h * y, abs=1e-12)


@pytest.mark.wide
def test_untuned_delta_sgd_converges_where_a_constant_step_diverges():
    task = Quadratic(np.random.default_rng(0).standard_normal((20, 8)), np.geomspace(0.1, 1e3, 8))
    with pytest.raises(offbeat.Diverged):
        ends(task, "local-sgd", "local-steps(sgd(lr=0.01), steps=50)", 20)
    result = ends(task, "local-sgd", "delta-steps(steps=50)", 200)
    assert result.final["loss"] < 1e-3 * result.metrics[0]["loss"]


# -- SAVIC -----------------------------------------------------------------------------------------


def test_the_first_round_of_savic_is_exactly_local_sgd():
    task = quadratic(6, workers=4, noise=0.2)
    one = ends(task, "savic(lr=0.1, steps=5)", steps=1)
    other = ends(task, "local-sgd", "local-steps(sgd(lr=0.1), steps=5)", 1)
    np.testing.assert_array_equal(one.x, other.x)


@pytest.mark.wide
def test_hessian_scaling_compensates_for_ill_conditioning():
    task = quadratic(20, workers=8, condition=1000, spread=3)
    scaled = ends(task, 'savic(lr=0.9, steps=10, statistic="oasis", a=1e-6)', steps=300)
    plain = ends(task, "local-sgd", "local-steps(sgd(lr=1.0), steps=10)", 300)
    assert scaled.final["distance2"] < 1e-12 < 1e-4 < plain.final["distance2"]


def test_savic_matches_a_numpy_loop():
    task = quadratic(5, workers=3, noise=0.3, condition=9)
    x = np.zeros(5)
    d2 = None
    ours = ends(task, "savic(lr=0.05, steps=4, b=0.9)", steps=6)
    for k in range(6):
        at = np.arange(3), np.full(3, 4 * k)
        met = (task.gradient(np.tile(x, (3, 1)), *at)[1] ** 2).mean(axis=0)
        scale = np.ones(5) if d2 is None else np.maximum(np.sqrt(d2), 1e-3)
        y = np.tile(x, (3, 1))
        for step in range(4):
            y -= 0.05 * task.gradient(y, at[0], at[1] + step)[1] / scale
        x = y.mean(axis=0)
        d2 = met if d2 is None else 0.9 * d2 + 0.1 * met
    np.testing.assert_allclose(ours.x, x, rtol=1e-10)


# -- (L0, L1)-smoothness ---------------------------------------------------------------------------


class Quartic:
    """|x - c_i|^4 / 4 + |x - c_i|^2 / 2: curvature grows with the gradient."""

    workers = 8
    dim = 4
    spec = None

    def __init__(self):
        self.c = np.random.default_rng(0).standard_normal((8, 4))
        self.least = minimize(self.value, np.zeros(4), tol=1e-14).fun

    def initial(self, seed):
        return np.full(4, 22.0)

    def gradient(self, x, worker, draw):
        difference = x - self.c[worker]
        square = np.vecdot(difference, difference)
        return square**2 / 4 + square / 2, (square + 1)[:, None] * difference

    def value(self, x):
        return self.gradient(x, np.arange(8), None)[0].mean()

    def evaluate(self, x):
        return {"loss": float(self.value(x) - self.least)}


TUNED = "c0=30.0, c1=2.0, steps=5"  # the smoothness constants of this quartic


def find_lowest_loss(method):
    result = ends(Quartic(), method, steps=300, evaluate={"steps": 1})
    return min(row["loss"] for row in result.metrics)


@pytest.mark.wide
def test_reshuffled_cohorts_beat_random_cohorts():
    """The reference values on a different quartic are 2.6e-6 and 6.8e-3."""
    assert find_lowest_loss(f"clipped-rr-cli({TUNED}, cohort=2)") < 1e-5
    assert 1e-3 < find_lowest_loss(f"clip-local-gdj({TUNED}, cohort=2)") < 2e-2


@pytest.mark.wide
@pytest.mark.parametrize(
    "method", [f"clip-local-gdj({TUNED})", f"clipped-rr-cli({TUNED}, cohort=2)"]
)
def test_clipped_methods_converge_where_unclipped_steps_diverge(method):
    assert Quartic().evaluate(np.full(4, 22.0))["loss"] > 9e5
    assert find_lowest_loss(method) < 1e-5
    with np.errstate(all="ignore"), pytest.raises(offbeat.Diverged):
        ends(Quartic(), "local-sgd", "local-steps(sgd(lr=0.033), steps=5)", 300)


def test_one_step_without_c1_is_gradient_descent():
    task = quadratic(6, workers=4)
    ours = ends(task, "clip-local-gdj(c0=5.0, c1=0.0, steps=1)")
    plain = ends(task, "local-sgd(lr=0.2)", "gradient")
    np.testing.assert_allclose(ours.x, plain.x, rtol=1e-12)


def test_each_client_works_once_in_an_epoch():
    result = ends(quadratic(6, workers=8), clipped_rr_cli(steps=2, cohort=3), steps=6)
    workers = result.trace[8:, 1].astype(int)  # skip the first round, which only measures
    assert (np.sort(workers[:48].reshape(6, 8)) == np.arange(8)).all()
    assert len({*map(tuple, workers[:48].reshape(6, 8).tolist())}) > 1


# -- QSR -------------------------------------------------------------------------------------------


class ScheduleOnlyServer:
    """A fake server that provides only the learning-rate schedule."""

    n = 1
    step = 0
    x = np.zeros(1)

    def __init__(self, work):
        self.work = WORK.parse(work)
        self.syncs = []

    def rate(self, position):
        return self.work.rate(max(position, self.work.warmup), 0)

    def assign(self, worker, steps):
        self.syncs.append(steps)

    def apply(self, delta):
        pass


def syncs(method, work, total):
    server = ScheduleOnlyServer(work)
    method.open(server)
    while sum(server.syncs) < total:
        method.close(server, {0: np.zeros(1)})
        method.open(server)
    return server.syncs


def test_rounds_grow_as_published_and_end_with_the_schedule():
    work = "local-steps(adamw(lr=0.008), warmup=10000, total=93600, last_lr=1e-6)"
    steps = syncs(qsr(4, alpha=0.0175, total=93_600), work, 93_600)
    assert sum(steps) == 93_600
    assert len(steps) / 93_600 == pytest.approx(0.1037, rel=0.03)
    assert sorted(steps[:-1]) == steps[:-1]


def test_qsr_rounds_are_equal_at_a_constant_learning_rate():
    assert {*syncs(qsr(2, alpha=0.5, total=100), "local-steps(sgd(lr=0.1))", 100)} == {25}
    assert {*syncs(qsr(1, alpha=0.0), "local-steps(sgd(lr=0.1))", 50)} == {1}


@pytest.mark.parametrize("last", [0.0, 1e-9])
def test_qsr_rounds_stay_bounded_as_the_learning_rate_vanishes(last):
    work = f"local-steps(sgd(lr=0.1), total=100, last_lr={last})"
    assert syncs(qsr(2, alpha=0.5, total=100), work, 104)[-2:] == [2, 2]
    with pytest.raises(ConfigError, match="Set total"):
        syncs(qsr(2, alpha=0.5), work, 100)


def test_qsr_reports_its_local_steps_and_refuses_other_update_rules():
    task = quadratic(4, workers=2)
    work = "local-steps(sgd(lr=0.1))"
    result = ends(task, "qsr(2, alpha=0.5)", work, 5)
    assert result.final["local_steps"] == 25
    with pytest.raises(ConfigError, match='must do "local-steps" or "compressed", not "gradient'):
        ends(task, "qsr", "gradient")
