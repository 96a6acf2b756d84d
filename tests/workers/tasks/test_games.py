"""Extragradient on bilinear games: who converges, and who runs away."""

import numpy as np
import pytest

import offbeat
from offbeat.workers.tasks import bilinear
from offbeat.workers.work.corrected import slope, walked
from offbeat.workers.work.extragradient import Extragradient

GAME = bilinear(5, workers=4)


def distances(work, task=GAME, steps=500):
    """Squared distance from the solution after so many rounds over that of the start."""
    stop, every = {"steps": steps}, {"steps": steps}
    result = offbeat.run(task, "local-sgd(lr=1.0)", 4, work=work, stop=stop, evaluate=every)
    return result.final["distance2"] / float(task.optimum @ task.optimum)


class TwoSamples(Extragradient):
    """The half step on a sample of its own."""

    def update(self, task, x, worker, draw, steps, kept):
        def ahead(z, g, on, step):
            return z - self.lr * slope(task, z - self.lr * g, worker[on], draw[on] + 10**6)[1]

        losses, z = walked(task, x, worker, draw, steps, ahead)
        return losses, x - z


@pytest.mark.wide
def test_one_sample_converges_where_two_run_away():
    assert distances(Extragradient(0.1, 1)) < 1e-8
    assert distances(TwoSamples(0.1, 1)) > 100
    assert distances("local-steps(sgd(0.1), steps=1)") > 100


@pytest.mark.each(2)
def test_negative_momentum_damps_a_game_without_noise_and_positive_drives_it():
    quiet, work = bilinear(5, workers=4, noise=0.0), "extragradient(0.3, momentum={})"
    slow, fast, wild = (distances(work.format(beta), quiet, 200) for beta in (0, -0.3, 0.3))
    assert 10 * fast < slow < 1 < wild


def test_a_step_by_hand():
    """The mean of the workers' steps; the duality gap is what one player could still gain."""
    who, now, x = np.arange(4), np.zeros(4, int), np.zeros((4, 10))
    half = x - 0.1 * GAME.gradient(x, who, now)[1]
    by_hand = (x - 0.1 * GAME.gradient(half, who, now)[1]).mean(axis=0)
    result = offbeat.run(GAME, "local-sgd(lr=1.0)", 4, work="extragradient(0.1)", stop={"steps": 1})
    np.testing.assert_allclose(result.x, by_hand, atol=1e-14)
    a, (u, v) = GAME.a.mean(axis=(0, 1)), np.split(by_hand - GAME.optimum, 2)
    best = a.T @ u / np.linalg.norm(a.T @ u), -a @ v / np.linalg.norm(a @ v)
    assert GAME.evaluate(by_hand)["loss"] == pytest.approx(u @ a @ best[0] - best[1] @ a @ v)
