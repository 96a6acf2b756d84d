"""Live nodes that all-reduce or address their neighbours, on an unreliable simulated network."""

from collections import Counter
from dataclasses import replace

import numpy as np
import pytest
from baselines import BASELINES
from canonical import canonical
from simulated import Simulation, experiment
from torch_models import build

import offbeat
from offbeat.algorithms.gossip import ALGORITHMS, allreduce, relaysgd
from offbeat.core.errors import PeerError
from offbeat.runtime.api import api
from offbeat.runtime.experiment.settings import Stop
from offbeat.runtime.gossip.live.make import make_node
from offbeat.workers.tasks import Quadratic

NOISY = canonical(noise=0.1)
ROUNDS = 9


def make(name, task=NOISY, **options):
    method, graph = BASELINES[name]
    return experiment(task, ALGORITHMS.parse(method), graph, **options)


def assert_matches_the_simulator(live, atol=1e-12):
    simulated = api.execute(replace(live.experiment, stop=Stop(steps=ROUNDS)))
    np.testing.assert_allclose(live.x.mean(axis=0), simulated.x, rtol=0, atol=atol)
    counts = sum((node.counts for node in live.nodes.values()), Counter())
    for key in ("bytes", "messages", "messages_lost"):
        assert counts[key] == simulated.facts[key]
    return simulated


@pytest.mark.each(6)
@pytest.mark.parametrize("name", BASELINES)
def test_late_lost_and_doubled_messages_change_nothing(name):
    live = Simulation(make(name), 1, ROUNDS, drop=0.2, double=0.2).run()
    assert live.counts["lost"] > 0
    assert_matches_the_simulator(live)


@pytest.mark.each(5)
@pytest.mark.parametrize(("n", "d"), [(1, 3), (2, 1), (3, 20), (6, 4), (7, 15)])
@pytest.mark.parametrize("name", ["allreduce", "allreduce, tree", "relaysgd, two trees"])
def test_any_numbers_of_nodes_and_parameters_work(name, n, d):
    live = Simulation(make(name, canonical(n, d, noise=0.1)), 2, ROUNDS, drop=0.1).run()
    assert_matches_the_simulator(live)
    if name.startswith("allreduce"):
        assert (live.x == live.x[0]).all()


def test_relaysgd_loses_the_same_messages_as_in_the_simulator():
    live = Simulation(make("relaysgd, two trees", loss=0.3), 1, ROUNDS).run()
    assert assert_matches_the_simulator(live).facts["messages_lost"] > 0


@pytest.mark.each(9)
@pytest.mark.parametrize("name", BASELINES)
def test_nodes_resume_from_the_middle_of_a_round(name):
    live = Simulation(make(name), 5, ROUNDS)
    for cut_s in (3.0, 9.5, 17.0, 40.0):
        live.run(until_s=cut_s)
        live.heap = [event for event in live.heap if event[2] != live._arrive]  # in flight
        for i, old in list(live.nodes.items()):
            live.nodes[i] = live._made(i, 0, False)
            live._do(i, live.nodes[i].restore(old.state()))
    np.testing.assert_array_equal(live.run().x, Simulation(make(name), 6, ROUNDS).run().x)


def test_buffers_and_a_torch_optimiser_take_part():
    task = offbeat.TorchTask(*build("batch norm"), batch=8, workers=3)
    options = {"optimizer": "Adam(lr=0.01)", "buffers": "average", "stop": {"steps": 1}}
    made = offbeat.run(task, "allreduce", 3, progress=False, **options).experiment
    live = Simulation(made, 0, ROUNDS, drop=0.1).run()
    simulated = assert_matches_the_simulator(live, atol=1e-8)
    for node in live.nodes.values():
        for name, buffer in made.task.buffer_layout.unpack(node.buffers).items():
            np.testing.assert_allclose(buffer, simulated.model().state_dict()[name], atol=1e-8)


def test_an_all_reduce_waits_for_a_dead_node():
    live = Simulation(make("gossip-pga"), 0, ROUNDS)
    live.kill(3)
    live.run(until_s=200.0)
    assert max(node.round for node in live.nodes.values()) < 3


def test_relaysgd_goes_on_while_a_node_restarts():
    task = Quadratic(np.random.default_rng(0).standard_normal((8, 4)) + 50)
    live = Simulation(experiment(task, relaysgd(lr=0.2), "double-binary-tree"), 0, 300)
    live.later(20.0, live.kill, 2)
    live.later(90.0, live.restart, 2)
    live.run()
    assert live.counts["restarted"] == 1
    assert task.evaluate(live.x.mean(axis=0))["grad_norm"] < 1e-6


@pytest.mark.parametrize(
    ("sender", "number", "items"),
    [
        (1, 0, (np.zeros(3),)),  # node 0 receives from node 7 only
        (7, -1, (np.zeros(3),)),
        (7, 0, (np.zeros(20),)),
        (7, 0, (np.full(3, np.inf),)),
        (7, 0, (None,)),
        (7, 0, ()),
    ],
)
def test_invalid_pieces_are_rejected(sender, number, items):
    node = make_node(experiment(NOISY, allreduce(), None), 0)
    node.start()
    with pytest.raises(PeerError):
        node.receive(sender, "pieces", number, items)
    assert node.receive(7, "pieces", 0, (np.zeros(3),)) == []


@pytest.mark.parametrize("item", [np.zeros(21), np.zeros((2, 2)), np.zeros(0), b"text"])
def test_invalid_messages_to_one_neighbour_are_rejected(item):
    node = make_node(experiment(NOISY, relaysgd(), "path"), 0)
    node.start()
    with pytest.raises(PeerError):
        node.receive(1, "mail", 0, (item, None, None, None))


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(10))
def test_the_result_is_the_same_for_many_orders_of_messages(seed):
    for name in BASELINES:
        assert_matches_the_simulator(Simulation(make(name), seed, ROUNDS, 0.3, 0.3).run())
