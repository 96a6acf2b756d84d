"""The facts of a topology say whether its gap is the rate of convergence or only a bound."""

import numpy as np
import pytest
from typer.testing import CliRunner

from offbeat.runtime.cli.commands import app
from offbeat.topologies import TOPOLOGIES, facts

CYCLE = "cycle(['path:8', 'star:8'])"


def measure_gap(topology, rounds=400):
    """Return one minus the factor by which the distance to the mean shrinks in late rounds."""
    x, logs = np.random.default_rng(0).standard_normal(topology.n), []
    for k in range(2 * rounds):
        x = topology.matrix(k) @ x
        x -= x.mean()
        logs.append(np.log(np.linalg.norm(x)))
        x /= np.linalg.norm(x)
    return 1 - np.exp(np.mean(logs[rounds:]))


@pytest.mark.parametrize(
    ("text", "only_a_bound"), [(CYCLE, True), ("cycle(['ring:8', 'ring:8'])", False)]
)
def test_a_cycle_says_what_its_gap_is(text, only_a_bound):
    topology = TOPOLOGIES.parse(text)
    found, rate = facts(topology), measure_gap(topology)
    assert found["gap_is_only_a_lower_bound"] is only_a_bound
    assert found["long_run_gap"] == pytest.approx(rate, rel=1e-4)
    assert (found["gap"] < 0.999 * rate) == only_a_bound


def test_a_random_sequence_has_an_estimate():
    assert facts(TOPOLOGIES.parse("matching:8"))["gap_is_estimated_from_rounds"] == 32


def test_the_command_prints_it(tmp_path):
    done = CliRunner().invoke(app, ["topology", CYCLE, "--out", str(tmp_path / "cycle.png")])
    assert "gap is only a lower bound yes" in " ".join(done.output.split())
