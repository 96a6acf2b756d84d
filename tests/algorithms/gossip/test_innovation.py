"""Consensus + innovation: its recursion, and the time it takes to escape a saddle."""

import numpy as np
import pytest
from canonical import canonical, rounds

import offbeat
from offbeat import ConfigError
from offbeat.algorithms.gossip import innovation
from offbeat.workers.tasks import quadratic, saddle


def test_the_mean_follows_mean_gradients():
    task = canonical(noise=0.1)
    method = innovation(lr=0.1, fade=0.7, gain=0.8, gain_fade=0.1)
    made = rounds(task, method, "matching")
    mean = np.zeros(20)
    for t in range(1, 50):
        at = made.node.x, np.arange(8), np.full(8, t)
        mean = mean - 0.1 * t**-0.7 * task.gradient(*at)[1].mean(axis=0)
        made._advance()
        np.testing.assert_allclose(made.node.x.mean(axis=0), mean, atol=1e-13)


def test_on_a_complete_graph_one_round_is_consensus():
    start = np.random.default_rng(0).standard_normal((8, 20))
    method = innovation(lr=1e-300, gain_fade=0.0)
    made = rounds(quadratic(20, workers=8), method, "complete", initial=start)
    made._advance()
    np.testing.assert_allclose(made.node.x, np.tile(start.mean(axis=0), (8, 1)), atol=1e-15)


def count_rounds_to_escape(graph, noise=0.3, max_rounds=4000):
    """Return the median over 15 seeds of the rounds until 16 nodes reach one of two minima."""
    method = innovation(lr=1.0, gain=0.3)
    stop = {"steps": max_rounds, "loss": 0.02}
    tasks = [saddle(4, workers=16, noise=noise, seed=seed) for seed in range(15 if noise else 1)]
    every = {"topology": graph, "stop": stop, "evaluate": {"steps": 4}}
    return np.median([offbeat.run(task, method, 16, **every).final["step"] for task in tasks])


@pytest.mark.wide
def test_a_larger_spectral_gap_escapes_a_saddle_sooner():
    """Poorly connected nodes first move to different minima, and then have to agree on one."""
    complete, hypercube, ring = map(count_rounds_to_escape, ("complete", "hypercube", "ring"))
    assert complete <= hypercube < 50
    assert ring > 3 * hypercube


def test_without_noise_no_node_leaves_the_saddle():
    assert count_rounds_to_escape("complete", noise=0.0, max_rounds=500) == 500


def test_the_mixing_gain_must_decay_more_slowly_than_the_step_size():
    with pytest.raises(ConfigError, match=r"gain_fade = 0\.7 must be below fade = 0\.6"):
        innovation(gain_fade=0.7)
