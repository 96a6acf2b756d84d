"""Curricula: which samples and workers are selected, and how many."""

import numpy as np
import pytest

import offbeat
from offbeat.algorithms.server import curriculum
from offbeat.algorithms.server.curriculum import first, widen
from offbeat.workers.tasks import logistic
from offbeat.workers.work.adaptive import curriculum_steps

TASK = logistic("iris", workers=6, batch=1, sampling="passes", dtype="float64")


def test_at_full_pace_it_is_federated_averaging():
    ours = offbeat.run(TASK, curriculum(0.1, steps=8, b=1.0), 6, stop={"steps": 20})
    work = "local-steps(sgd(lr=0.1), steps=8)"
    plain = offbeat.run(TASK, "local-sgd", 6, work=work, stop={"steps": 20})
    np.testing.assert_array_equal(ours.x, plain.x)


@pytest.mark.parametrize("order", ["easy", "hard", "random"])
def test_samples_are_selected_by_their_losses(order):
    losses = np.array([3.0, 1.0, 4.0, 1.5, 9.0])
    rng = np.random.default_rng(0)
    picked = first(losses, 0.5, order, rng).tolist()
    assert len(picked) == 3
    assert picked == {"easy": [0, 1, 3], "hard": [0, 2, 4]}.get(order, picked)
    assert first(losses, 1.0, order, rng).tolist() == [0, 1, 2, 3, 4]
    assert len(first(losses, float(np.float32(0.2)), order, rng)) == 1


def test_curriculum_steps_match_a_numpy_loop():
    """Train on the easier half of the samples, and append the mean loss of all to the update."""
    work = curriculum_steps(0.1, steps=6)
    x = np.full((1, TASK.dim), 0.1)
    kept = {"pace": np.array([0.5])}
    one = np.array([2])
    _, update = work.update(TASK, x, one, np.array([6]), np.array([6]), kept)
    losses = [float(TASK.gradient(x, one, np.array([6 + s]))[0][0]) for s in range(6)]
    y = x.copy()
    for step in sorted(np.argsort(losses)[:3]):
        y = y - 0.1 * TASK.gradient(y, one, np.array([6 + step]))[1]
    np.testing.assert_allclose(update[0, :-1], (x - y)[0], rtol=1e-12)
    assert update[0, -1] == pytest.approx(np.mean(losses))


def test_workers_join_by_their_mean_losses():
    """Two of the six workers start, and one more joins every second round."""
    method = curriculum(0.1, steps=4, b=1 / 3, ramp=8.0)
    seen = []

    class Watched(type(method)):
        def close(self, server, got):
            seen.append((list(got), self.scores.copy()))
            super().close(server, got)

    method.__class__ = Watched
    offbeat.run(TASK, method, 6, stop={"steps": 9})
    assert [len(there) for there, _ in seen[:9]] == [6, 3, 3, 4, 4, 5, 5, 6, 6]
    for there, scores in seen[1:7]:
        away = set(range(6)) - set(there)
        assert max(scores[i] for i in there) <= min((scores[i] for i in away), default=9)


def test_the_pool_widens_after_each_pass_within_a_round():
    losses = np.random.default_rng(0).permutation(50).astype(float)
    seen = losses[widen(losses, 0.2, 0.8, "easy", np.random.default_rng(1))]
    # The pool has 10 + t items at step t, and passes start at the steps 0, 10 and 30.
    assert sorted(seen[:10]) == list(range(10))
    assert sorted(seen[10:30]) == list(range(20))
    assert len(set(seen[30:])) == 20
    assert 20 <= seen[30:].max() < 40


@pytest.mark.parametrize(("pacing", "shares"), [("steps", [1, 1]), ("rounds", [0.2, 0.6])])
def test_only_pacing_over_rounds_shortens_the_early_ones(pacing, shares):
    task = logistic("iris", workers=1, batch="full", dtype="float64")
    method = curriculum(0.1, steps=10, ramp=2.0, pacing=pacing)
    plain = offbeat.run(task, "pure(lr=0.1)", 1, stop={"steps": round(10 * sum(shares))})
    np.testing.assert_allclose(offbeat.run(task, method, 1, stop={"steps": 2}).x, plain.x)
