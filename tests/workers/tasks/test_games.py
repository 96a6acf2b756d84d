"""Extragradient on bilinear games: which variants converge and which diverge."""

import numpy as np
import pytest

import offbeat
from offbeat.workers.tasks import bilinear
from offbeat.workers.work.corrected import slope, walked
from offbeat.workers.work.extragradient import Extragradient

GAME = bilinear(5, workers=4)


def measure_relative_error(work, task=GAME, steps=500):
    """Return the final squared distance to the solution, relative to the initial one."""
    stop = {"steps": steps}
    every = {"steps": steps}
    result = offbeat.run(task, "local-sgd(lr=1.0)", 4, work=work, stop=stop, evaluate=every)
    return result.final["distance2"] / float(task.optimum @ task.optimum)


class TwoSamples(Extragradient):
    """Draws a different sample for the extrapolation step."""

    def update(self, task, x, worker, draw, steps, kept):
        def ahead(z, g, on, step):
            return z - self.lr * slope(task, z - self.lr * g, worker[on], draw[on] + 10**6)[1]

        losses, z = walked(task, x, worker, draw, steps, ahead)
        return losses, x - z


@pytest.mark.wide
def test_extragradient_converges_only_if_both_steps_share_a_sample():
    assert measure_relative_error(Extragradient(0.1, 1)) < 1e-8
    assert measure_relative_error(TwoSamples(0.1, 1)) > 100
    assert measure_relative_error("local-steps(sgd(0.1), steps=1)") > 100


@pytest.mark.each(2)
def test_negative_momentum_damps_a_noiseless_game_and_positive_momentum_diverges():
    quiet = bilinear(5, workers=4, noise=0.0)
    work = "extragradient(0.3, momentum={})"
    slow, fast, wild = (
        measure_relative_error(work.format(beta), quiet, 200) for beta in (0, -0.3, 0.3)
    )
    assert 10 * fast < slow < 1 < wild


def test_one_step_and_the_duality_gap_match_numpy():
    """The duality gap is the most that the players could still gain by deviating."""
    all_workers = np.arange(4)
    now = np.zeros(4, int)
    x = np.zeros((4, 10))
    half = x - 0.1 * GAME.gradient(x, all_workers, now)[1]
    expected = (x - 0.1 * GAME.gradient(half, all_workers, now)[1]).mean(axis=0)
    result = offbeat.run(GAME, "local-sgd(lr=1.0)", 4, work="extragradient(0.1)", stop={"steps": 1})
    np.testing.assert_allclose(result.x, expected, atol=1e-14)
    a = GAME.a.mean(axis=(0, 1))
    (u, v) = np.split(expected - GAME.optimum, 2)
    best = a.T @ u / np.linalg.norm(a.T @ u), -a @ v / np.linalg.norm(a @ v)
    assert GAME.evaluate(expected)["loss"] == pytest.approx(u @ a @ best[0] - best[1] @ a @ v)
