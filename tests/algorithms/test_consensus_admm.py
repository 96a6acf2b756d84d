"""Consensus ADMM: its rate in closed form, and the optimum where data differ."""

import numpy as np
import pytest

import offbeat
from offbeat.algorithms.server import consensus_admm
from offbeat.workers.tasks import lm, logistic, quadratic


def test_a_round_leaves_the_share_of_the_error_that_theory_says():
    """Curvature 1 everywhere: rho / (1 + rho), however unlike the optima are."""
    task, rho = quadratic(6, workers=5, spread=3.0), 0.5
    for rounds in (1, 2, 7):
        x = offbeat.run(task, consensus_admm(rho), 5, stop={"steps": rounds}).x
        left = (rho / (1 + rho)) ** rounds
        np.testing.assert_allclose(x, (1 - left) * task.optimum, rtol=1e-12)


@pytest.mark.wide
def test_unlike_data_end_at_the_common_optimum():
    task = logistic("iris", workers=3, l2=0.1, partition="sorted", dtype="float64")
    result = offbeat.run(task, consensus_admm(0.3), 3, stop={"steps": 100})
    assert result.final["grad_norm"] < 1e-9


def test_a_task_without_minimisers_is_refused():
    with pytest.raises(offbeat.ConfigError, match=r"lm does not provide exact minimisers"):
        offbeat.run(lm(workers=2), consensus_admm(), 2, stop={"steps": 1})


def test_its_work_is_for_no_other_method():
    """Which would take a minimiser for a gradient."""
    with pytest.raises(offbeat.ConfigError, match=r"consensus.* half of another method than pure"):
        offbeat.run("quadratic", "pure", 4, work="consensus", stop={"steps": 1})
