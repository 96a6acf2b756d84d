"""A method computes the same on slices of a model as on all of it, with few allocations."""

import tracemalloc

import numpy as np
import pytest
from baselines import BASELINES
from canonical import METHODS, canonical
from simulated import Simulation, experiment

from offbeat.algorithms.gossip import ALGORITHMS, motef
from offbeat.runtime.gossip.node import vectors
from offbeat.workers.tasks import quadratic

CASES = {name: (method, "ring") for name, method in METHODS.items()}
CASES |= {name: (ALGORITHMS.parse(spec), graph) for name, (spec, graph) in BASELINES.items()}
MODES = [(name, mode) for name in CASES for mode in ("synchronous", "asynchronous")]


@pytest.mark.each(3)
@pytest.mark.parametrize(
    ("name", "mode"), [(name, mode) for name, mode in MODES if getattr(CASES[name][0], mode)]
)
def test_slices_give_bitwise_the_numbers_of_whole_vectors(name, mode, monkeypatch):
    def run():
        live = Simulation(experiment(canonical(n=4, noise=0.1), *CASES[name], mode=mode), 0, 9)
        live.later(3.0, live.part, 0, 1)
        live.later(8.0, live.heal, 0, 1)
        return live.run().x

    whole = run()
    monkeypatch.setattr(vectors, "SLICE_SIZE", 7)
    np.testing.assert_array_equal(run(), whole)


def test_a_round_of_motef_allocates_only_its_results():
    d = 2**22
    made = experiment(quadratic(d, workers=2), motef(compressor="topk(0.01)"), "complete")
    live = Simulation(made, 0, 4).run()
    node, other = live.nodes.values()
    (early, late), (other_early, other_late) = (one.extend(5) for one in (node, other))
    (job,) = node.receive(1, "early", 4, other_early.items)
    gradient = node.compute_job(job)
    node.receive(1, "late", 4, other_late.items)
    tracemalloc.start()
    try:
        node.computed(job.number, *gradient)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert (node.round, early.kind, late.kind) == (5, "early", "late")
    assert peak / (8 * d) < 3.3  # the new m and v, and the difference that is compressed
