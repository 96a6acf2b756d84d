"""Every preset stays stable for 3,000 steps, with each compressor and graph that we recommend."""

from itertools import product

import numpy as np
import pytest
from uneven_quadratics import UnevenQuadratics

import offbeat
from offbeat.algorithms.base import ALGORITHMS

STEPS, LR = 3000, 0.01
DRIFTING = "the nodes are drifting apart"
# Sparse, with a hub, dense, directed, changing and directed, in pairs, and random.
GRAPHS = "ring", "star", "complete", "exponential", "one-peer-exponential", "base", "matching"
GOSSIP = [
    *(("motef-pairs", "rotated1", None, n) for n in (16, 9, 12, 17, 32)),
    ("motef-pairs", "rotated1", "base", 17),
    *product(["motef-pairs"], ["int4", "int8"], [None, "base"], [12]),
    *product(["motef-auto"], ["rotated1", "int4", "int8"], GRAPHS, [16]),
    *product(["motef-tuned"], ["rotated1"], ["ring", "one-peer-exponential"], [16]),
]
# Without a graph. Local steps that are not corrected converge to a point beside the optimum.
OTHERS = [
    *(
        f"{method}compressor={compressor})"
        for method in (
            "asgrad(",
            "delayed-nesterov-auto(",
            "delayed-nesterov-auto(correct_drift=false, ",
        )
        for compressor in ("identity", "bf16", "int8", "int4")
    ),
    "dylu-tuned",
    "shuffled-auto",
]


def run_gossip(method, graph, n=16, steps=STEPS):
    ends = {"stop": {"steps": steps}, "evaluate": {"steps": 100}}
    return offbeat.run(UnevenQuadratics(n), method, n, graph, **ends)


def test_every_preset_has_a_long_run():
    presets = {name for name in ALGORITHMS if name.endswith("-auto")} | set(ALGORITHMS.presets)
    assert presets <= {case[0] for case in GOSSIP} | {one.partition("(")[0] for one in OTHERS}


@pytest.mark.each(14)
@pytest.mark.parametrize(("name", "compressor", "graph", "n"), GOSSIP)
def test_gossip_converges_about_as_fast_as_gradient_descent(name, compressor, graph, n):
    task = UnevenQuadratics(n)
    descended = task.best * (1 - (1 - LR * task.curvature.mean(0)) ** STEPS)
    limit = 2 * task.evaluate(descended)["loss"]
    result = run_gossip(f"{name}(lr={LR}, compressor={compressor})", graph, n)
    assert result.final["loss"] < limit
    assert result.final["consensus"] < limit * np.linalg.norm(task.best)
    assert not result.notes


@pytest.mark.wide
@pytest.mark.parametrize("method", OTHERS)
def test_a_preset_without_a_graph_stays_near_the_optimum(method):
    n = 8
    result = offbeat.run(
        UnevenQuadratics(n),
        method,
        n,
        optimizer=f"SGD(lr={LR})",
        work="local-steps(steps=8)" if method == "dylu-tuned" else None,
        stop={"gradients": n * STEPS},
        evaluate={"gradients": n * 50},
    )
    _, middle, last = np.array_split([row["loss"] for row in result.metrics], 3)
    assert last.max() < 0.1
    assert last.mean() < 1.2 * middle.mean()


COARSE = "topk(0.1)", "randk(0.1)", "topk(0.02)", "randk(0.5)", "topk(20)", "int1"


@pytest.mark.each(10)
@pytest.mark.parametrize("graph", ["ring", "complete", "one-peer-exponential"])
@pytest.mark.parametrize("compressor", COARSE)
def test_the_derived_gamma_is_stable_with_a_coarse_compressor(compressor, graph):
    result = run_gossip(f"motef-auto(lr={LR}, compressor='{compressor}')", graph, n=8)
    first, _, last = np.array_split([row["loss"] for row in result.metrics], 3)
    assert last.max() < 0.2 * first.max()
    assert not result.notes


@pytest.mark.parametrize("name", ["motef", "motef-tuned", "motef-vr", "beer"])
def test_a_default_gamma_follows_the_compressor_and_a_given_one_gets_a_warning(name):
    def run(options):
        return run_gossip(f"{name}(compressor='topk(0.02)'{options})", "ring", steps=3)

    assert run("").experiment.algorithm.gamma == pytest.approx(0.02, rel=0.1)
    assert not run("").notes
    (note,) = run(", gamma=0.5").notes
    assert "Leave gamma out" in note


@pytest.mark.wide
def test_a_run_with_int1_says_once_that_it_drifts_apart(caplog):
    result = run_gossip(f"motef-auto(lr={LR}, compressor=int1, gamma=0.5)", "one-peer-exponential")
    assert result.final["loss"] > 1000
    assert sum(DRIFTING in note for note in result.notes) == caplog.text.count(DRIFTING) == 1


def test_a_long_warm_up_around_an_optimum_at_zero_is_no_drift():
    task = UnevenQuadratics()
    task.centre -= task.best
    ends = {"stop": {"steps": 1000}, "evaluate": {"steps": 5}, "scheduler": "cosine(warmup=999)"}
    result = offbeat.run(task, "dsgd(lr=0.001, momentum=0.9)", 16, "random-edge", **ends)
    assert result.final["consensus"] > 1000 * result.metrics[1]["consensus"]
    assert not any(DRIFTING in note for note in result.notes)
