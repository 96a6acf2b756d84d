"""Task wrappers that replace the gradient: target projection and noisy softmax."""

import numpy as np
import pytest

import offbeat
from offbeat import ConfigError
from offbeat.workers.tasks import logistic, mlp, noisy_softmax, target_projection
from offbeat.workers.tasks.mlp import MLP
from offbeat.workers.tasks.noisy_softmax import NoisySoftmax

ONE = np.array([0])


def accuracy(task, lr=0.3, steps=400):
    options = {"stop": {"steps": steps}, "seed": 1, "progress": False}
    return offbeat.run(task, f"minibatch(lr={lr})", task.workers, **options).final["accuracy"]


@pytest.mark.wide
@pytest.mark.parametrize(("norm", "lr", "steps"), [("l2", 0.1, 400), ("l1", 0.03, 1200)])
def test_target_projection_nearly_matches_backpropagation(norm, lr, steps):
    """Its accuracy is within 5 points on a shallow network."""
    plain = mlp("digits", workers=4, hidden=[64, 32], activation="tanh")
    own = target_projection(plain, norm=norm)
    assert accuracy(own, lr, steps) > accuracy(plain) - 0.05
    x = plain.initial(0)
    (last, *_) = reversed(plain.parts.values())
    other = x.copy()
    other[plain.parts["2.weight"]] += 1  # the last layer does not affect earlier layers' updates
    rows = own.gradient(np.array([x, other]), np.array([0, 0]), np.array([5, 5]))[1]
    assert np.array_equal(*rows[:, : plain.parts["2.weight"].start])
    assert not np.array_equal(*rows[:, last])
    assert own.evaluate(x) == plain.evaluate(x)
    whole = target_projection(mlp("iris", workers=2, batch="full"), norm=norm)
    jobs = np.tile(whole.initial(0), (2, 1)), np.arange(2)
    np.testing.assert_allclose(whole.full(*jobs)[1], whole.gradient(*jobs, jobs[1])[1], atol=1e-6)


def test_noisy_softmax_raises_the_loss_and_has_a_correct_gradient():
    plain = mlp("iris", workers=3, hidden=[6, 5], activation="tanh", dtype="float64")
    x = plain.initial(0)
    jobs = (ONE, ONE + 7)
    g = np.random.default_rng(0)
    draws = np.arange(3)
    same = noisy_softmax(plain, 0.0).gradient(x[None], *jobs)
    np.testing.assert_allclose(same[1], plain.gradient(x[None], *jobs)[1], rtol=1e-12, atol=1e-15)
    task = noisy_softmax(plain, 0.7)
    loss, slope = task.gradient(x[None], *jobs)
    assert loss[0] > plain.gradient(x[None], *jobs)[0][0]
    for _ in draws:
        v = g.standard_normal(task.dim)
        ahead, behind = (task.gradient((x + h * v)[None], *jobs)[0][0] for h in (1e-6, -1e-6))
        assert (ahead - behind) / 2e-6 == pytest.approx(float(slope[0] @ v), rel=1e-5)
    rows = task.gradient(np.tile(x, (3, 1)), draws, draws + 7)
    np.testing.assert_array_equal(rows[1][0], slope[0])  # alone or in a batch
    assert accuracy(noisy_softmax(mlp("iris", workers=3), 0.3)) > 0.9


def test_noisy_softmax_noise_scales_with_one_minus_the_cosine():
    """The correct class's score is reduced by xi |W| |h| (1 - cos)."""
    model = NoisySoftmax(MLP([2, 2]))
    y = np.zeros((1, 1), int)
    one = np.ones(1)
    for cosine in (1.0, 0.5, -0.3):
        weights = np.array([[2 * cosine, 0], [2 * (1 - cosine**2) ** 0.5, 0]])
        x = np.append(weights.ravel(), [0.0, 0])[None]
        a = np.array([[[3.0, 0, 0.7]]])
        score = 6 * cosine - 0.7 * 6 * (1 - cosine)
        assert model.gradient(x, a, y, one)[0][0] == pytest.approx(np.log1p(np.exp(-score)))


def test_both_wrappers_refuse_tasks_that_are_not_networks():
    for wrapper in (target_projection, noisy_softmax):
        with pytest.raises(ConfigError, match="takes mlp or a torch task, not logistic"):
            wrapper(logistic("iris", workers=3))
