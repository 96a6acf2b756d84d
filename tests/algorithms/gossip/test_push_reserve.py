"""Asynchronous gradient push keeps part of its weight, so that its steps stay bounded."""

import numpy as np
import pytest

import offbeat

ONE_FAST = [1.001] + [5 + 0.015 * i for i in range(9)]
DIRECTED_RING = (np.eye(10) + np.roll(np.eye(10), 1, axis=0)) / 2


@pytest.mark.cover("topology speeds")
@pytest.mark.wide
@pytest.mark.parametrize(
    "topology", ["ring", "complete", DIRECTED_RING], ids=["ring", "all", "one"]
)
@pytest.mark.parametrize("speeds", ["lognormal(1.0)", ONE_FAST], ids=["random", "one-fast"])
@pytest.mark.parametrize("loss", [0.0, 0.3])
def test_nodes_of_unequal_speed_converge_and_agree(topology, speeds, loss):
    fleet = offbeat.Fleet(workers=10, speeds=speeds, loss=loss)
    task = "least-squares(spread=0.3)"
    options = {"mode": "asynchronous", "stop": {"steps": 300}}
    result = offbeat.run(task, "gradient-push(lr=0.05)", fleet, topology, **options)
    silent = offbeat.Fleet(workers=10, loss=0.999999)
    alone = offbeat.run(task, "gradient-push(lr=0.05)", silent, "ring", **options)
    losses = result.column("loss")
    assert losses.max() == losses[0]
    assert losses[-1] < 0.02 * losses[0]
    assert result.final["consensus"] < 0.5 * alone.final["consensus"]
