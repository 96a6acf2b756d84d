"""``motef-pairs``, and ``motef-auto`` with ``rotated1``, in the simulator and as live nodes."""

import copy
from collections import Counter

import networkx as nx
import numpy as np
import plain_one_bit
import pytest
import torch
from canonical import canonical, rounds
from simulated import Simulation, check_sums, copies_agree, experiment, put_in
from uneven_quadratics import UnevenQuadratics

import offbeat
from offbeat.algorithms.gossip import motef_auto, motef_pairs
from offbeat.runtime.experiment.loading import from_table
from offbeat.runtime.gossip.node import formulas
from offbeat.workers.fleet.fleet import Fleet, Outage

CUBE = "one-peer-hypercube"
PAIRS, ROTATED = motef_pairs(lr=0.02), motef_auto(lr=0.02, compressor="rotated1")
BOTH = pytest.mark.parametrize("method", [PAIRS, ROTATED], ids=["pairs", "links"])


@pytest.mark.parametrize("n", [3, 8, 9])
@pytest.mark.parametrize(
    ("method", "graph", "mixer"),
    [(PAIRS, CUBE, plain_one_bit.Pairs), (ROTATED, "one-peer-exponential", plain_one_bit.Links)],
)
def test_the_simulator_equals_a_plain_loop(method, graph, mixer, n):
    task = UnevenQuadratics(n, 300, start=1.0)
    curvature, centre, start = map(torch.tensor, (task.curvature, task.centre, task.start))
    loop = rounds(task, method, graph)
    for _ in range(25):
        loop._advance()
    expected = plain_one_bit.train(
        mixer, start.repeat(n, 1), lambda x, step: curvature * (x - centre), 0.02, 25
    )
    np.testing.assert_allclose(loop.models(), expected, rtol=0, atol=1e-11)


@BOTH
def test_mixing_leaves_pretrained_weights_as_they_are(method):
    task = UnevenQuadratics(6, 300, start=100.0)
    task.centre[:] = task.start
    result = offbeat.run(task, method, 6, CUBE, stop={"steps": 5})
    assert result.final["consensus"] < 1e-10


@pytest.mark.parametrize(
    ("n", "graph", "loss", "slice_size"),
    [(2, CUBE, 0, 64), (5, CUBE, 0.3, 64), (7, "base", 0, 10**6)],
)
@pytest.mark.parametrize(
    "method",
    [PAIRS, ROTATED, *(motef_pairs(compressor=one) for one in ("identity", "int4", "randk(0.5)"))],
    ids=lambda method: f"{method.spec.name}, {method.compressor}",
)
def test_live_nodes_equal_the_simulator(method, n, graph, loss, slice_size, monkeypatch):
    monkeypatch.setattr(formulas, "SLICE_SIZE", slice_size)
    task = UnevenQuadratics(n, 150, start=1.0)
    loop = rounds(task, method, graph, Fleet(workers=n, loss=loss))
    for _ in range(15):
        loop._advance()
    live = Simulation(experiment(task, method, graph, loss), 1, 15, drop=0.2, double=0.2).run()
    np.testing.assert_allclose(live.x, loop.models(), rtol=0, atol=1e-11)
    assert sum(node.counts["bytes"] for node in live.nodes.values()) == loop.bytes


@BOTH
@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 60), marks=pytest.mark.wide)])
def test_live_nodes_track_the_mean_through_kills_and_partitions(method, seeds):
    def check(simulation, i):
        copies_agree(simulation, i)
        check_sums(simulation, i)

    counts = Counter()
    for seed in seeds:
        settings = experiment(canonical(noise=0.1), method, CUBE)
        live = Simulation(settings, seed, 20, drop=0.05, double=0.05, check=check)
        live.faults(5, 35.0)
        assert live.run().settled, seed
        nodes = live.nodes.values()
        v = sum(node.node.v + method.gamma * node.node._lines["v"].owed for node in nodes)
        np.testing.assert_allclose(v, sum(map(put_in, nodes)), atol=1e-9, err_msg=f"seed {seed}")
        counts += live.counts
    assert all(counts[event] for event in ("killed", "restarted", "parted", "copies compared"))


@BOTH
def test_the_simulator_tracks_the_mean_through_outages_and_lost_messages(method):
    outages = [Outage(worker=2, from_s=0.5, to_s=9.0), Outage(worker=5, from_s=3.5, to_s=30.0)]
    fleet = Fleet(workers=6, loss=0.2, outages=outages, on_outage="lose")
    loop = rounds(UnevenQuadratics(6, 150), method, CUBE, fleet)
    for _ in range(40):
        loop._advance()
        np.testing.assert_allclose(loop.node.v.mean(0), loop.node.m.mean(0), atol=1e-12)
    assert loop.messages_lost > 0


@BOTH
def test_live_nodes_resume_with_messages_in_flight(method):
    def run(cuts):
        live = Simulation(experiment(UnevenQuadratics(6, 150, start=1.0), method, CUBE), 5, 15)
        for cut in cuts:
            live.run(until_s=cut)
            for i, old in list(live.nodes.items()):
                live.nodes[i] = live._made(i, 0, False)
                live._do(i, live.nodes[i].restore(copy.deepcopy(old.state())))
        return live.run().x

    np.testing.assert_array_equal(run([3.0, 9.5, 17.0]), run([]))


@BOTH
@pytest.mark.parametrize("first_steps", [1, 7])  # before and after all pairs have met
def test_a_run_continues_from_its_checkpoint(method, first_steps, tmp_path):
    parts, options = ("mlp:iris", method, 6, CUBE), {"optimizer": "AdamW(lr=0.01)"}
    offbeat.run(*parts, **options, stop={"steps": first_steps}, folder=tmp_path / "run")
    resumed = offbeat.resume(tmp_path / "run", overrides=["stop.steps=12"])
    np.testing.assert_array_equal(resumed.x, offbeat.run(*parts, **options, stop={"steps": 12}).x)


def test_pairs_derive_the_settings_of_motef_auto():
    options = {"optimizer": "AdamW(lr=0.01, betas=[0.8, 0.99])", "stop": {"steps": 12}}
    pairs = offbeat.run("mlp:iris", "motef-pairs(compressor=identity)", 4, **options)
    auto = offbeat.run("mlp:iris", "motef-auto(compressor=identity)", 4, CUBE, **options)
    np.testing.assert_array_equal(pairs.x, auto.x)
    assert pairs.final["rate_factor"] < 1


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"topology": "ring"}, "node 0 has 2 neighbours. Leave topology out"),
        ({"topology": "one-peer-exponential"}, "directed in round 0.*motef-auto"),
        ({"topology": "matching"}, "never repeats"),
        ({"topology": nx.star_graph(5)}, "node 0 has 5 neighbours"),
        ({"mode": "asynchronous"}, "run it synchronously"),
        ({"replicas": "global"}, "one reference for each pair"),
    ],
)
def test_pairs_refuse_what_they_cannot_run(settings, message):
    with pytest.raises(offbeat.ConfigError, match=message):
        offbeat.run("quadratic", "motef-pairs", 6, stop={"steps": 1}, **settings)


def test_pairs_keep_their_own_graph_in_a_comparison():
    runs = from_table({"task": "quadratic", "algorithm": ["motef-pairs", "dsgd"], "fleet": 6})
    assert [run.topology.spec.name for run in runs] == [CUBE, "ring"]
