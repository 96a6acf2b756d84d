"""Vectorised asynchronous gossip is bit-identical to the reference path."""

import numpy as np
import pytest
from canonical import METHODS

import offbeat
from offbeat.core.fast_paths import REFERENCE_PATH_VARIABLE
from offbeat.runtime.gossip.simulated.vectorized import planned
from offbeat.runtime.gossip.simulated.vectorized.waves import ExchangeWaves

PLANNED = [
    name for name, method in METHODS.items() if method.asynchronous and name != "deepsqueeze"
]
FLEETS = (
    "12 1.0",
    "12 1..3 latency_s=0.5",  # messages and gradients at the same instant
    "12 lognormal(1.0) stragglers=1x5",
    "12 lognormal(0.5) latency_s=0.3",
    "12 poisson(1.0) latency_s=1.0",  # some jobs take no time
)
TASK = "least-squares(20, noise=0.1)"


@pytest.fixture
def run(monkeypatch):
    """Run on the vectorised or the reference path, and check that this path was taken."""
    monkeypatch.setattr(planned, "MIN_NODES", 0)
    computed, compute = [], ExchangeWaves.compute
    monkeypatch.setattr(ExchangeWaves, "compute", lambda self: computed.append(compute(self)))

    def run(waves, *parts, **options):
        monkeypatch.setenv(REFERENCE_PATH_VARIABLE, "0" if waves else "1")
        computed.clear()
        ends = {"stop": {"steps": 25}, "evaluate": {"seconds": 2.5, "gradients": 77}}
        try:
            return offbeat.run(*parts, mode="asynchronous", **ends | options)
        finally:
            assert bool(computed) == waves

    return run


def assert_same(one, other):
    np.testing.assert_array_equal(one.x, other.x, strict=True)
    np.testing.assert_array_equal(one.trace, other.trace)
    assert (one.metrics, one.final, one.facts) == (other.metrics, other.final, other.facts)


@pytest.mark.cover("name fleet", "graph fleet")
@pytest.mark.each(109)
@pytest.mark.parametrize("fleet", FLEETS)
@pytest.mark.parametrize("graph", ["ring", "star", "random-regular", "base"])
@pytest.mark.parametrize("name", [*PLANNED, "ad-psgd(lr=0.03)"])
def test_waves_match_the_reference_path(name, graph, fleet, run):
    parts = TASK, METHODS.get(name, name), fleet, graph
    assert_same(run(True, *parts), run(False, *parts))


@pytest.mark.each(2)
@pytest.mark.parametrize("work", ["gradient", "local-steps(adamw, steps=2)"])
def test_waves_match_in_single_precision_and_with_node_state(work, run):
    parts = "logistic:digits", "choco(gamma=0.3, compressor='topk(0.1)')", FLEETS[3], "ring"
    assert_same(run(True, *parts, work=work), run(False, *parts, work=work))


@pytest.mark.each(21)
@pytest.mark.parametrize("fleet", FLEETS)
@pytest.mark.parametrize("name", ["dsgt", "motef-vr", "gradient-push"])
def test_each_path_resumes_from_a_checkpoint_of_the_other(name, fleet, run, tmp_path, monkeypatch):
    parts = TASK, METHODS[name], fleet, "ring"
    whole = run(False, *parts)
    run(True, *parts, stop={"steps": 17}, folder=tmp_path)
    for steps in range(18, 26):
        monkeypatch.setenv(REFERENCE_PATH_VARIABLE, "0" if steps % 3 else "1")
        result = offbeat.resume(tmp_path, overrides=[f"stop.steps={steps}"])
    assert_same(result, whole)


@pytest.mark.wide
def test_intermediate_checkpoints_change_nothing(run, tmp_path):
    parts = TASK, METHODS["beer"], FLEETS[3], "ring"
    saved = run(True, *parts, folder=tmp_path, record={"save_every_s": 1e-6})
    assert_same(saved, run(False, *parts))


@pytest.mark.parametrize("method", ["dsgd(lr=1e9)", "choco(lr=1e9)", "gradient-push(lr=1e9)"])
def test_divergence_is_reported(method, run):
    with pytest.raises(offbeat.Diverged, match=r"of node \d+ is not finite"):
        run(True, TASK, method, FLEETS[0], "ring", stop={"steps": 99}, evaluate={"steps": 99})


@pytest.mark.wide
@pytest.mark.parametrize("fleet", FLEETS)
@pytest.mark.parametrize("graph", ["exponential", "one-peer-exponential"])
def test_push_sum_matches_on_directed_links_in_single_precision(graph, fleet, run, tmp_path):
    parts = "logistic:digits", "gradient-push", fleet, graph
    alone = run(False, *parts)
    assert_same(run(True, *parts), alone)
    assert_same(run(True, *parts, folder=tmp_path, record={"save_every_s": 1e-6}), alone)
