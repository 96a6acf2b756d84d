"""Scaffnew on graphs: reference round counts, invariants, and rounds without communication."""

import numpy as np
import pytest
from canonical import METHODS, Peers, canonical, rounds

import offbeat
from offbeat import ConfigError
from offbeat.algorithms.gossip import graph_scaffnew
from offbeat.algorithms.gossip.motef import MoTEF
from offbeat.workers.tasks import quadratic


def make_quadratic(n=16, d=40, condition=100):
    return quadratic(d, workers=n, condition=condition, spread=5, axes=3)


@pytest.mark.wide
@pytest.mark.parametrize(
    ("graph", "known"),  # communication rounds to reach 1e-8, for each p
    [
        ("ring", {1.0: 777, 0.5: 592, 0.2: 1483}),
        ("hypercube", {0.5: 367, 0.2: 205, 0.1: 412}),
        ("complete", {0.5: 367, 0.2: 154, 0.1: 165}),
    ],
)
def test_communication_rounds_are_u_shaped_in_p(graph, known):
    task = make_quadratic()
    found = {}
    near = 1e-4 * np.linalg.norm(np.tile(task.optimum, (16, 1)))
    for p in known:
        made = rounds(task, graph_scaffnew(1.0, p), graph)
        found[p] = 0
        while np.linalg.norm(made.node.x - task.optimum) > near:
            made._advance()
            found[p] += made.network.round(made.round - 1).messages > 0
        assert known[p] / 1.2 < found[p] < known[p] * 1.2
    assert min(found, key=found.get) == min(known, key=known.get)


def test_graph_scaffnew_matches_a_numpy_loop():
    """The paper's h sums to zero, and converges to the gradients at the optimum."""
    task = make_quadratic(8, 10, 20)
    lr = 0.7
    p = 0.4
    made = rounds(task, graph_scaffnew(lr, p), "ring")
    network = made.network
    x = np.zeros((8, 10))
    h = np.zeros((8, 10))
    w = network.whole(0).matrix.toarray()
    for k in range(1500):
        made._advance()
        if network.round(k).messages:
            mixed = (x + w @ x) / 2
            h = h + p / lr * (mixed - x)
            x = mixed
        x = x - lr * (task.gradient(x, np.arange(8), np.zeros(8, int))[1] - h)
        np.testing.assert_allclose(made.node.x, x, atol=1e-9)
        assert np.abs(made.node.drift.sum(axis=0)).max() < 1e-11
    everyone = np.tile(task.optimum, (8, 1)), np.arange(8), np.zeros(8, int)
    np.testing.assert_allclose(made.node.drift / lr, task.gradient(*everyone)[1], atol=1e-7)


def test_silent_rounds_cost_nothing():
    """Only rounds with communication cost bytes and latency."""
    fleet = offbeat.Fleet(workers=8, latency_s=10.0)
    made = rounds(make_quadratic(8, 10, 20), graph_scaffnew(1.0, 0.3), "ring", fleet)
    for _ in range(100):
        made._advance()
    exchanges = sum(made.network.round(k).messages > 0 for k in range(100))
    assert 15 < exchanges < 45
    assert made.messages == 16 * exchanges
    assert made.time_s == pytest.approx(100 + 10 * exchanges)


class Pausing(MoTEF):
    """A compressed method that communicates in half of the rounds."""

    asynchronous = True

    def should_communicate(self, k, rng):
        return bool(rng.random() < 0.5)


def test_replicas_stay_correct_when_a_compressed_method_skips_rounds():
    method = Pausing(0.02, 0.3, 0.2, "topk(4)")
    task = canonical(noise=0.1)
    whole = rounds(task, method)
    alone = Peers(task, method)
    for _ in range(40):
        whole._advance()
        alone.advance()
        np.testing.assert_allclose(whole.node.v.mean(axis=0), whole.node.m.mean(axis=0), atol=1e-12)
    np.testing.assert_allclose(whole.node.x, alone.x, atol=1e-10)


def test_skipping_rounds_is_refused_in_asynchronous_mode():
    for method in (METHODS["graph-scaffnew"], Pausing(0.02, 0.3, 0.2, "topk(4)")):
        with pytest.raises(ConfigError, match="equally many rounds"):
            offbeat.run(canonical(), method, 8, topology="ring", mode="asynchronous")
