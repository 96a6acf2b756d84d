"""A replay follows a run in which a process died before it had reported its last inputs."""

from collections import deque

import numpy as np
import pytest

import offbeat
from offbeat.runtime.experiment.loading import from_table
from offbeat.runtime.gossip.live.replayed import ReplayLoop
from offbeat.runtime.run.records import Records

SETTINGS = {"task": "quadratic(5)", "algorithm": "dsgd", "fleet": "2 1", "topology": "complete"}


def replay(inputs):
    (experiment,) = from_table(SETTINGS | {"stop": {"steps": 2}})
    by_node = {node: deque(entries) for node, entries in enumerate(inputs)}
    loop = ReplayLoop(experiment, by_node, Records(experiment.fleet, None))
    loop._start()
    loop._loop()  # without the final evaluation, since the replacement has no model yet
    return loop


@pytest.mark.parametrize("last_known_limit", [0, 1, 10**8])
def test_a_dead_node_sends_what_its_neighbour_received(last_known_limit):
    def list_inputs(other):
        rounds = [["mail", other, 0, 0], ["done", 1], ["mail", other, 0, 1], ["done", 2]]
        return [["start", 0, False, 2], *rounds]

    whole = replay([list_inputs(1), list_inputs(0)])
    simulated = offbeat.run(**SETTINGS, stop={"steps": 2})
    np.testing.assert_allclose(whole.models().mean(axis=0), simulated.x, rtol=1e-12)

    died = [["start", 0, False, last_known_limit], ["start", 1, True, 0]]
    survivor = replay([list_inputs(1), died]).nodes[0]
    assert survivor.round == 2
    np.testing.assert_array_equal(survivor.model, whole.nodes[0].model)
