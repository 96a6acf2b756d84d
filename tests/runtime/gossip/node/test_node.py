"""Gossip nodes match the stacked run without faults, and keep their invariants with faults."""

import copy
import pickle
from collections import Counter

import numpy as np
import pytest
from canonical import GRAPHS, METHODS, bears, canonical, on, rounds
from simulated import (
    Simulation,
    check_moves,
    check_sums,
    copies_agree,
    ends_agree,
    experiment,
    put_in,
)

from offbeat.algorithms.gossip import ad_psgd, dsgt, motef
from offbeat.algorithms.gossip.push import RESERVE
from offbeat.core.errors import PeerError
from offbeat.runtime.gossip.live.make import make_node
from offbeat.runtime.gossip.node.node import MAX_OPENINGS, OPEN, OPENING
from offbeat.runtime.gossip.node.synchronous import MAX_EARLY
from offbeat.workers.fleet.fleet import Fleet

NOISY = canonical(noise=0.1)
SEEDS = 120  # per kind of faulty run


CASES = [
    (name, graph, loss)
    for name, method in METHODS.items()
    for graph in GRAPHS
    for loss in (0.0, 0.3)
    if (not loss or graph in ("ring", "base", "matching")) and bears(method, graph, loss)
]


@pytest.mark.cover("name loss", "graph loss")
@pytest.mark.each(337)
@pytest.mark.parametrize(("name", "graph", "loss"), CASES)
def test_without_faults_nodes_match_the_stacked_run(name, graph, loss):
    """Late, reordered, duplicated and retransmitted messages change nothing."""
    whole = rounds(NOISY, METHODS[name], graph, Fleet(workers=8, loss=loss))
    for _ in range(20):
        whole._advance()
    live = Simulation(experiment(NOISY, METHODS[name], graph, loss), 1, 20, drop=0.2, double=0.2)
    live.run()
    assert live.counts["lost"] > 0
    assert live.counts["doubled"] > 0
    np.testing.assert_allclose(live.x, whole.method.models(whole.node), rtol=0, atol=1e-12)
    counts = sum((node.counts for node in live.nodes.values()), start=Counter())
    for key in ("bytes", "messages", "messages_lost"):
        assert counts[key] == getattr(whole, key)


@pytest.mark.parametrize("name", ["dsgd", "dsgt"])
def test_mixing_in_chunks_is_bit_identical(name, monkeypatch):
    whole, pieces = (Simulation(experiment(NOISY, METHODS[name]), 1, 5) for _ in range(2))
    whole.run()
    monkeypatch.setattr("offbeat.core.tensors.PIECE", 3)
    pieces.run()
    np.testing.assert_array_equal(pieces.x, whole.x)


BEARS = [
    (name, graph)
    for name, method in METHODS.items()
    for graph in ("ring", "random-regular", "matching", "exponential")
    if method.pushes or (method.varying and not on(graph).directed)
]


def check(simulation, i):
    copies_agree(simulation, i)
    check_sums(simulation, i)


def faulty(seed, drop=0.05, **more):
    """Run a simulation with faults to its end."""
    name, graph = BEARS[seed % len(BEARS)]
    live = Simulation(
        experiment(NOISY, METHODS[name], graph), seed, 20, drop=drop, double=0.05, **more
    )
    live.faults(5, 35.0)
    live.run()
    assert live.settled, f"tests/runtime/gossip/node/test_node.py: faulty({seed})"
    assert {node.round for node in live.nodes.values()} == {20}
    if "v" in (channels := METHODS[name].channels):  # over all nodes, including those that died
        nodes = live.nodes.values()  # a link that closed after the last round is not settled yet
        v = sum(node.node.v + channels["v"].gain * node.node._lines["v"].owed for node in nodes)
        np.testing.assert_allclose(v, sum(map(put_in, nodes)), atol=1e-9)
    return live


@pytest.mark.each(10)
@pytest.mark.parametrize("first", range(10))
def test_invariants_hold_under_faults(first):
    """A failure names its seed, which reproduces it."""
    runs = (faulty(seed, check=check) for seed in range(first, SEEDS, 10))
    counts = sum((run.counts for run in runs), Counter())
    for happened in ("killed", "restarted", "parted", "lost", "doubled"):
        assert counts[happened] > 1
    assert counts["copies compared"] > 40
    assert counts["sums compared"] > 6


def test_regression_seed_for_a_message_from_an_earlier_incarnation():
    assert faulty(1333, drop=0.2, check=check).settled


def test_a_message_from_an_earlier_incarnation_is_discarded():
    """It arrived while the link was opening, and the next incarnation repeats the round."""
    node = make_node(experiment(NOISY, METHODS["dsgd"]), 0)
    node.start()
    node.down(1)
    node.up(1)
    node.receive(1, "mail", 1, (np.zeros(20),))
    assert 1 in node.inbox[1]
    says = np.array([MAX_OPENINGS + 1, 0, 0, 0])
    node.receive(1, "open", -1, (says, None), incarnation=1)
    assert 1 not in node.inbox[1]


def test_a_late_greeting_does_not_open_the_link():
    node = make_node(experiment(NOISY, METHODS["dsgd"]), 0)
    node.start()
    node.down(1)
    node.up(1)
    mine = node.links[1].mine
    node.receive(1, "open", 1, (np.array([7, 0, 1, 0]), None))
    node.receive(1, "open", 1, (np.array([6, mine, 1, 0]), None))  # from an earlier opening
    assert node.links[1].state is OPENING
    node.receive(1, "open", 1, (np.array([7, mine, 1, 0]), None))
    assert node.links[1].state is OPEN


@pytest.mark.soak
@pytest.mark.parametrize(
    ("first", "count"),
    [
        *((first, 100) for first in range(SEEDS, 5000, 100)),
        pytest.param(6000, 5, marks=pytest.mark.brief),
    ],
)
def test_invariants_hold_under_faults_for_many_seeds(first, count):
    assert all(faulty(first + k, drop=0.2, check=check).settled for k in range(count))


def test_the_same_seed_gives_the_same_bits():
    one, two = faulty(11), faulty(11)
    assert one.counts == two.counts
    np.testing.assert_array_equal(one.x, two.x)


@pytest.mark.wide
@pytest.mark.parametrize(
    ("method", "steps"),
    [(dsgt(lr=0.05), 700), (motef(lr=0.05, gamma=0.5, lam=0.5, compressor="topk(10)"), 600)],
)
def test_gradient_tracking_reaches_the_optimum_despite_failures(method, steps):
    """Survivors undo their exchanges with dead nodes, so no bias remains."""
    task = canonical()
    live = Simulation(experiment(task, method, "random-regular"), 3, steps)
    live.later(30.0, live.kill, 5)
    live.later(300.0, live.restart, 5)
    live.later(50.0, live.part, 0, 1)
    live.later(90.0, live.heal, 0, 1)
    live.run()
    assert live.counts["killed"] == live.counts["restarted"] == live.counts["parted"] == 1
    assert task.evaluate(live.x.mean(axis=0))["grad_norm"] < 1e-8


@pytest.mark.parametrize("name", ["cedas", "exact-diffusion"])
def test_a_method_with_fixed_weights_waits_for_a_dead_neighbour(name):
    live = Simulation(experiment(NOISY, METHODS[name]), 0, 10)
    live.later(5.0, live.kill, 3)
    live.run(until_s=200.0)
    rounds_ = [node.round for node in live.nodes.values()]
    assert max(rounds_) < 10
    assert not any(node.tolerates_failures for node in live.nodes.values())


@pytest.mark.wide
@pytest.mark.parametrize("name", ["motef", "gradient-push", "deepsqueeze", "dsgd, combine first"])
@pytest.mark.parametrize("graph", ["ring", "matching"])
def test_nodes_resume_bit_identically_from_their_state(name, graph):
    """The state of all nodes, including messages in flight, passes through a checkpoint tree."""

    def run(cuts):
        live = Simulation(experiment(NOISY, METHODS[name], graph), 5, 20)
        for cut in cuts:
            live.run(until_s=cut)
            restored(live)
        return live.run()

    np.testing.assert_array_equal(run([]).x, run([3.0, 9.5, 17.0]).x)


def restored(live):
    for i, old in list(live.nodes.items()):
        live.nodes[i] = live._made(i, 0, False)
        live._do(i, live.nodes[i].restore(copy.deepcopy(old.state())))


BAD = [
    (1, "mail", 0, ()),
    (1, "mail", 0, (np.zeros(19),)),
    (1, "mail", 0, (np.zeros(20, np.float32),)),
    (1, "mail", 0, (np.full(20, np.nan),)),
    (1, "mail", 0, (b"what?",)),
    (4, "mail", 0, (np.zeros(20),)),
    (9, "mail", 0, (np.zeros(20),)),
    (0, "mail", 0, (np.zeros(20),)),
    (1, "offer", 0, (np.zeros(20),)),
    (1, "open", 0, ()),
    (1, "open", 5, (np.zeros(4), None)),
    (1, "open", 5, (np.array([1, 0, 9, 0]), None)),
    (1, "open", -1, (np.array([1, 0, 1, 0]), None)),
    (1, "open", 5, (np.array([1, 0, 1, 0]), np.zeros(7))),
]


@pytest.mark.parametrize("bad", BAD)
def test_invalid_messages_are_rejected_without_effect(bad):
    node = make_node(experiment(NOISY, METHODS["dsgd"]), 0)
    node.start()
    before = pickle.dumps(node.state())
    with pytest.raises(PeerError):
        node.receive(*bad)
    assert pickle.dumps(node.state()) == before


def test_a_neighbour_cannot_be_far_ahead():
    node = make_node(experiment(NOISY, METHODS["dsgd"]), 0)
    node.start()
    for k in range(MAX_EARLY):
        node.receive(1, "mail", k, (np.zeros(20),))
    with pytest.raises(PeerError, match="node 1 is in round 2"):
        node.receive(1, "mail", MAX_EARLY, (np.zeros(20),))


# -- Asynchronous nodes ----------------------------------------------------------------------------

APACE = [
    (name, graph)
    for name, method in {**METHODS, "ad-psgd": ad_psgd(lr=0.03)}.items()
    for graph in ("ring", "random-regular", "matching", "exponential")
    if method.asynchronous and (method.pushes or not on(graph).directed)
]


def check_apace(simulation, i):
    ends_agree(simulation, i)
    check_moves(simulation, i)


def apace(seed, drop=0.05, **more):
    """Run an asynchronous simulation with faults to its end."""
    name, graph = APACE[seed % len(APACE)]
    method = METHODS.get(name, ad_psgd(lr=0.03))
    setting = experiment(NOISY, method, graph, mode="asynchronous")
    live = Simulation(setting, seed, 20, drop=drop, double=0.05, **more)
    live.faults(5, 25.0)
    live.run()
    assert live.settled, f"tests/runtime/gossip/node/test_node.py: apace({seed})"
    nodes = live.nodes.values()
    # A joining node also computes its initial gradient.
    assert min(node.round for node in nodes) >= 20
    if "v" in method.channels:
        gain = method.channels["v"].gain
        v = sum(node.node.v + gain * node.node._got.get("v", 0.0) for node in nodes)
        np.testing.assert_allclose(v, sum(map(put_in, nodes)), atol=1e-9)
    return live


@pytest.mark.wide
@pytest.mark.parametrize("first", range(11))
def test_asynchronous_invariants_hold_under_faults(first):
    runs = (apace(seed, check=check_apace) for seed in range(first, SEEDS, 11))
    counts = sum((run.counts for run in runs), Counter())
    for happened in ("killed", "restarted", "parted", "lost", "doubled"):
        assert counts[happened] > 5
    assert counts["ends compared"] > 500
    assert counts["sums compared"] > 500


@pytest.mark.parametrize("seed", [3266, 4293])
def test_regression_seeds_for_ending_with_a_half_open_link(seed):
    assert apace(seed, drop=0.2, check=check_apace).settled


@pytest.mark.soak
@pytest.mark.parametrize("first", range(SEEDS, 5000, 100))
def test_asynchronous_invariants_hold_for_many_seeds(first):
    assert all(apace(first + k, drop=0.2, check=check_apace).settled for k in range(100))


@pytest.mark.each(40)
@pytest.mark.parametrize("seed", range(len(APACE)))
def test_lost_messages_preserve_the_sum(seed):
    """Nodes start from different models and only mix, so their sum must not change."""
    name, graph = APACE[seed]
    method = copy.copy(METHODS.get(name, ad_psgd()))
    method.lr = 0.0
    setting = experiment(NOISY, method, graph, mode="asynchronous")
    start = np.arange(8.0)[:, None] + np.zeros(20)
    live = Simulation(setting, seed, 20, drop=0.3, double=0.3, start=start).run()
    assert live.counts["lost"] > 20
    first = next(iter(method.channels))
    gain = 1.0 if method.pushes else method.channels[first].gain
    sums = sum(gain * node.node._got.get(first, 0.0) for node in live.nodes.values())
    for one in live.nodes.values():
        kept = min(1.0, RESERVE / one.node.w.item()) if method.pushes else 1.0
        sums = sums + kept * one.node.x
    np.testing.assert_allclose(sums / 8, 3.5, atol=1e-10)


@pytest.mark.wide
@pytest.mark.parametrize("name", ["motef", "gradient-push", "deepsqueeze", "dsgd, combine first"])
@pytest.mark.parametrize("graph", ["ring", "matching"])
def test_asynchronous_nodes_resume_bit_identically(name, graph):
    """The state is taken while no message is in flight."""

    def run(cut):
        live = Simulation(experiment(NOISY, METHODS[name], graph, mode="asynchronous"), 5, 10)
        live.run()
        if cut:
            restored(live)
        live.limit = 20
        for i, node in live.nodes.items():
            live._do(i, node.extend(20))
        return live.run()

    whole = run(False)
    assert {node.round for node in whole.nodes.values()} == {20}
    np.testing.assert_array_equal(whole.x, run(True).x)
