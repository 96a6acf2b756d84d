"""The convex reformulation of two-layer ReLU networks: equivalence and optimality."""

import numpy as np
import pytest

import offbeat
from offbeat.algorithms.server import consensus_admm
from offbeat.workers.tasks.relu_convex import ReLUConvex

BETA = 0.02


def task(workers):
    """Return the same 24 samples and four gates, divided evenly among ``workers``."""
    rng = np.random.default_rng(1)
    a = rng.standard_normal((24, 3))
    gates = rng.standard_normal((4, 3))
    y = np.sign(a[:, 0] * a[:, 1])
    return ReLUConvex(np.split(a, workers), np.split(y, workers), gates, BETA)


def solve(one, start=0.0):
    x = np.full((1, one.dim), start)
    return one.prox(0 * x, x, 0.0, np.array([0]))[0]


def test_a_solution_converts_to_a_network_with_the_same_loss():
    """The network's loss includes weight decay."""
    one = task(1)
    x = solve(one)
    first, second = one.network(x)
    outputs = np.maximum(one.a[0] @ first, 0) @ second
    decay = BETA * (np.sum(first**2) + np.sum(second**2)) / 2
    loss = np.mean((outputs - one.y[0]) ** 2) / 2 + decay
    assert one.evaluate(x)["loss"] == pytest.approx(loss, abs=1e-12)
    assert one.evaluate(x)["outside"] == 0
    assert loss < 0.4  # a network that outputs 0 has 0.5


def test_no_model_nearby_is_better():
    one = task(1)
    x = solve(one)
    least = one.evaluate(x)["loss"]
    assert one.evaluate(solve(one, start=1.0))["loss"] == pytest.approx(least, abs=1e-9)
    for seed in range(50):
        facts = one.evaluate(x + 0.01 * np.random.default_rng(seed).standard_normal(one.dim))
        assert facts["outside"] > 0 or facts["loss"] > least


@pytest.mark.wide
@pytest.mark.parametrize(
    ("rounds", "near"),
    [
        pytest.param(40, 2e-3, marks=pytest.mark.brief),
        pytest.param(400, 1e-6, marks=pytest.mark.soak),
    ],
)
def test_workers_find_the_optimum_of_all_samples(rounds, near):
    one = task(1)
    found = offbeat.run(task(3), consensus_admm(0.2), 3, stop={"steps": rounds}).final
    assert found["loss"] == pytest.approx(one.evaluate(solve(one))["loss"], abs=near)
    assert found["outside"] < 10 * near


def test_the_proximal_point_is_stationary_where_no_constraint_binds():
    """There is one neuron, which is active for all samples."""
    a = np.random.default_rng(0).uniform(1, 2, (9, 2))
    one = ReLUConvex([a], [a @ [1.0, 2.0]], np.ones((1, 2)), BETA)
    z = np.zeros((1, 4))
    y = np.array([[0.5, 1.0, 0.0, 0.0]])
    x = one.prox(z, y, 0.7, np.array([0]))
    left = one.full(x, np.array([0]))[1] + 0.7 * (x - y)
    assert np.abs(left[0, :2]).max() < 1e-8
    assert np.abs(x[0, 2:]).max() < 1e-8  # the neuron with a negative output is not needed


def test_more_than_two_classes_are_refused():
    with pytest.raises(offbeat.ConfigError, match="iris has 3 classes, but two are needed"):
        offbeat.run("relu-convex(iris)", "consensus-admm", 4, stop={"steps": 1})
