"""Consensus ADMM: its closed-form rate, and its limit on heterogeneous data."""

import numpy as np
import pytest

import offbeat
from offbeat.algorithms.server import consensus_admm
from offbeat.workers.tasks import lm, logistic, quadratic


def test_each_round_contracts_the_error_at_the_theoretical_rate():
    """With curvature 1 the factor is rho / (1 + rho), however far apart the optima are."""
    task = quadratic(6, workers=5, spread=3.0)
    rho = 0.5
    for rounds in (1, 2, 7):
        x = offbeat.run(task, consensus_admm(rho), 5, stop={"steps": rounds}).x
        left = (rho / (1 + rho)) ** rounds
        np.testing.assert_allclose(x, (1 - left) * task.optimum, rtol=1e-12)


@pytest.mark.wide
def test_heterogeneous_workers_reach_the_global_optimum():
    task = logistic("iris", workers=3, l2=0.1, partition="sorted", dtype="float64")
    result = offbeat.run(task, consensus_admm(0.3), 3, stop={"steps": 100})
    assert result.final["grad_norm"] < 1e-9


def test_a_task_without_minimisers_is_refused():
    with pytest.raises(offbeat.ConfigError, match=r"lm does not provide exact minimisers"):
        offbeat.run(lm(workers=2), consensus_admm(), 2, stop={"steps": 1})


def test_its_update_rule_is_refused_with_other_methods():
    """They would mistake a minimiser for a gradient."""
    with pytest.raises(offbeat.ConfigError, match=r"consensus.* half of another method than pure"):
        offbeat.run("quadratic", "pure", 4, work="consensus", stop={"steps": 1})
