"""Properties that every asynchronous gossip run must have."""

import heapq
import itertools
from dataclasses import replace

import numpy as np
import pytest
from canonical import METHODS, canonical, pairs

import offbeat
from offbeat.algorithms.gossip import (
    ad_psgd,
    beer,
    deepsqueeze,
    dsgd,
    dsgt,
    momentum_tracking,
    motef,
)
from offbeat.core.errors import ConfigError
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.settings import Evaluate, Stop
from offbeat.runtime.gossip.live.make import make_node
from offbeat.runtime.gossip.node.network import Uplink
from offbeat.runtime.messaging.effects import Compute
from offbeat.topologies import TOPOLOGIES, from_matrix
from offbeat.workers.fleet.fleet import Fleet, Outage

EXACT = canonical()
L = EXACT.smoothness
TRACKING = [
    dsgt(lr=0.2 / L),
    dsgt(lr=0.2 / L, order="combine-then-adapt"),
    momentum_tracking(lr=0.04 / L),
    beer(lr=0.2 / L, gamma=0.5, compressor="topk(10)"),
    motef(lr=0.2 / L, gamma=0.5, lam=0.2, compressor="topk(10)"),
]


@pytest.mark.cover
@pytest.mark.each(5)
@pytest.mark.each(8)
@pytest.mark.parametrize(
    "fleet", ["6 1..6", "6 lognormal(0.5) loss=0.3", "6 1..4 latency_s=0.3 jitter_s=0.2"]
)
@pytest.mark.parametrize("method", TRACKING, ids=lambda method: str(method.spec))
def test_tracking_finds_the_optimum_at_any_speeds(method, fleet):
    task = canonical(n=6)
    made = pairs(task, method, "ring", fleet, steps=350, every=350)
    made.run()
    assert np.linalg.norm(made.models() - task.optimum) / 6**0.5 < 2e-4


def test_nobody_waits_for_a_straggler():
    slow = Fleet.parse("8 stragglers=1x10")
    made = pairs(EXACT, dsgd(lr=0.01), "ring", slow, steps=200, every=200)
    _, final = made.run()
    assert final["busy"] == pytest.approx(1.0)
    done = made.records.done
    assert done.sum() == final["gradients"] == 1600
    assert set(done[:7].tolist()) <= {225, 226}
    assert done[7] == 22
    # Nine times out of ten, the straggler's neighbours find its model unchanged.
    of_straggler = [age for i, j, _, _, age in made.facts()["edges"] if j == 7]
    assert max(of_straggler) == 9
    assert max(age for i, j, _, _, age in made.facts()["edges"] if 7 not in (i, j)) == 0


def test_a_node_loses_its_work_in_an_outage_and_rejoins():
    fleet = Fleet(
        workers=8,
        outages=[Outage(worker=1, from_s=10.5, to_s=30), Outage(worker=2, from_s=50.5)],
        on_outage="lose",
    )
    made = pairs(EXACT, dsgt(lr=0.1 / L), "ring", fleet, steps=100, every=100)
    made.run()
    done = made.records.done
    assert done[2] == 50
    assert done[0] - done[1] == pytest.approx(19.5, abs=0.6)
    assert [event["worker"] for event in made.records.events] == [1, 2]
    assert [event["time_s"] for event in made.records.events] == [10.5, 50.5]
    spent = 6 * made.now_s + (made.now_s - 19.5 - 1) + 50  # lost work does not count as busy time
    assert made._measure()["busy"] == pytest.approx(spent / (8 * made.now_s), abs=0.01)
    before = made.nodes[2].model
    assert not np.array_equal(before, made.nodes[1].model)


@pytest.mark.parametrize("name", [n for n, m in METHODS.items() if not m.asynchronous])
def test_synchronous_only_methods_are_refused(name):
    with pytest.raises(ConfigError, match="equally many rounds"):
        pairs(EXACT, METHODS[name], "ring")


def test_directed_graphs_require_a_push_method():
    with pytest.raises(ConfigError, match="directed"):
        pairs(EXACT, dsgd(), "exponential")
    made = pairs(EXACT, METHODS["gradient-push"], "exponential", "8 1..8", steps=50, every=50)
    assert made.run()[0] == "steps"


def test_a_message_to_an_absent_node_is_lost():
    away = [Outage(worker=1, from_s=1.5)]
    fleet = Fleet(workers=2, latency_s=1.0, on_outage="lose", outages=away)
    made = pairs(canonical(n=2), dsgd(lr=0.01), "complete", fleet, steps=20, every=20)
    made.run()
    assert made.counts()["messages"] == 2  # both nodes offered at the same time
    assert made.counts()["messages_lost"] == 1


def test_a_slow_job_that_is_lost_does_not_delay_the_next():
    fleet = Fleet(
        workers=2,
        speeds=[1.0, 100.0],
        on_outage="lose",
        outages=[Outage(worker=1, from_s=10.0, to_s=20.0)],
    )
    made = pairs(canonical(n=2), dsgd(lr=0.01), "complete", fleet, steps=65, every=65)
    made.run()
    assert made.now_s == 129.0
    assert made.records.done.tolist() == [129, 1]  # from 20 s to 120 s


def test_a_push_matrix_without_self_weights_is_refused():
    swap = from_matrix(np.array([[0.0, 1.0], [1.0, 0.0]]))
    with pytest.raises(ConfigError, match="keep a share"):
        pairs(canonical(n=2), METHODS["gradient-push"], swap)


def test_a_sparse_message_carries_at_most_k_values():
    """This holds even if the node has received something since it published."""
    method = deepsqueeze(lr=0.01, compressor="topk(4)")
    made = pairs(EXACT, method, "ring", "8 1..8", steps=50, every=50)
    told = []
    do = made._apply_effects

    def record_effects(i, effects):
        for effect in effects:
            told.extend(map(np.count_nonzero, getattr(effect, "values", {}).values()))
        do(i, effects)

    made._apply_effects = record_effects
    made.run()
    assert max(told) == 4


@pytest.mark.parametrize("name", ["dsgd", "choco", "gradient-push"])
def test_a_link_carries_no_more_than_its_bandwidth(name):
    made = pairs(EXACT, METHODS[name], "complete", "8 bandwidth=100.0", steps=50, every=50)
    made.run()
    free_s = [uplink.free_s for uplink in made.uplinks]
    sent = made.counts()["bytes"]
    assert max(free_s) - made.now_s < 2 * 7 * 2 * 168 / 100  # the send queue is bounded
    assert sent <= 100 * sum(free_s)
    assert sent > 0.5 * 100 * 8 * made.now_s


@pytest.mark.each(3)
@pytest.mark.parametrize("name", ["gradient-push", "dsgt", "motef"])
def test_messages_in_flight_are_bounded_at_any_latency(name):
    made = pairs(EXACT, METHODS[name], "ring", "8 latency_s=60.0", steps=1000, every=1000)
    made._start()
    made._next_s = 0.0  # one event at a time
    most = 0
    for _ in range(8000):
        made._advance()
        most = max(most, len(made.heap))
    assert most <= 8 + 16  # one gradient per node, one message per directed link
    if name == "gradient-push":  # without a limit it would send all its weight before receiving any
        weights = [float(node.node.w[0]) for node in made.nodes]
        assert min(weights) > 0.1


def test_ad_psgd_is_asynchronous_by_default():
    result = offbeat.run("quadratic(5)", "ad-psgd", "8 1..4", "ring", stop={"steps": 20})
    assert result.experiment.asynchronous
    assert result.final["staleness_mean"] > 1


def test_an_exchange_with_one_neighbour_is_the_average():
    """In AD-PSGD both nodes move to (x_i + x_j)/2 and apply the gradient from before."""
    start = np.arange(2.0)[:, None] * np.ones(20)
    task = canonical(n=2)
    made = pairs(task, ad_psgd(lr=0.1), "complete", "2 1..3", steps=10**6, initial=start)
    made._start()
    made._next_s = 0.0  # one event at a time
    for _ in range(4):  # both offer and node 0's offer wins, before any gradient is ready
        made._advance()
    assert made.now_s == 0.0
    made._advance()  # node 0 finishes first
    g = task.gradient(start[:1], np.array([0]), np.array([0]))[1][0]
    told = 0.5 - 0.1 * g
    np.testing.assert_allclose(made.nodes[0].node.x, told, atol=1e-14)
    for _ in range(3):  # offer, reply, confirmation
        made._advance()
    assert made.now_s == 1.0
    mean = (told + 0.5) / 2
    got = [node.node._got["x"] for node in made.nodes]  # mixed in at their next steps
    np.testing.assert_allclose(got[0], mean - told, atol=1e-14)
    np.testing.assert_allclose(start[1] + got[1], mean, atol=1e-14)


def simulate_live_nodes(made, rounds):
    """Run the experiment of ``made`` on separate node objects, and return their models."""
    fleet = made.fleet
    heap = []
    order = itertools.count()
    clock = fleet.timing(0, 0).clock
    options = {"mode": "asynchronous", "stop": Stop(steps=1), "evaluate": Evaluate(steps=1)}
    options |= {"task": made.task, "algorithm": made.method, "topology": made.network.topology}
    e = Experiment(fleet=fleet, seed=0, **options)
    nodes = [make_node(e, i) for i in range(made.n)]
    uplinks = [Uplink(fleet, 0, i) for i in range(made.n)]

    def do(i, effects, now_s):
        for effect in effects:
            if isinstance(effect, Compute):
                event = clock.finish(i, effect.number, now_s, 1), effect
            else:
                to = effect.to
                serial = uplinks[i].next_serial(to)
                event = now_s + uplinks[i].delay_s(now_s, to, effect.nbytes, serial), effect
            heapq.heappush(heap, (event[0], next(order), i, effect))

    for i, node in enumerate(nodes):
        do(i, node.start(), 0.0)
    while heap and sum(node.round for node in nodes) < rounds * made.n:
        now_s, _, i, event = heapq.heappop(heap)
        if isinstance(event, Compute):
            do(i, nodes[i].computed(event.number, *nodes[i].compute_job(event)), now_s)
        else:
            effects = nodes[event.to].receive(i, event.kind, event.number, event.items)
            do(event.to, effects, now_s)
    return np.stack([node.model for node in nodes])


FLEETS = ["8 1..3", "8 lognormal(0.5) latency_s=0.3 jitter_s=0.2 bandwidth=2000.0"]
PAUSE = [Outage(worker=2, from_s=2.5, to_s=6.0)]


@pytest.mark.cover
@pytest.mark.each(39)
@pytest.mark.parametrize("graph", ["ring", "exponential", "random-regular"])
@pytest.mark.parametrize("name", [n for n, m in METHODS.items() if m.asynchronous] + ["ad-psgd"])
def test_live_nodes_match_virtual_ones_exactly(name, graph):
    """Checked with and without latency, message loss and outages."""
    method = METHODS.get(name) or ad_psgd(lr=0.03)
    made = TOPOLOGIES.parse(graph, n=8)
    if made.directed and not method.pushes:  # pairwise exchanges need an undirected graph
        made = from_matrix((made.matrix(0) + made.matrix(0).T).toarray() / 2)
    for text, loss, outages in itertools.product(FLEETS, (0.0, 0.3), ([], PAUSE)):
        fleet = replace(Fleet.parse(text), loss=loss, outages=outages)
        virtual = pairs(canonical(noise=0.1), method, made, fleet, steps=4, every=4)
        virtual.run()
        assert (virtual.counts()["messages_lost"] > 0) == (loss > 0)
        assert virtual.heap
        np.testing.assert_array_equal(virtual.models(), simulate_live_nodes(virtual, 4))


@pytest.mark.wide
@pytest.mark.parametrize("name", ["dsgd", "dsgt", "beer", "gradient-push"])
def test_zero_latency_is_the_limit_of_small_latencies(name):
    ends = []
    for latency_s in (0.0, 1e-9):
        fleet = Fleet(workers=8, latency_s=latency_s)
        made = pairs(canonical(noise=0.1), METHODS[name], "ring", fleet, steps=100, every=100)
        made.run()
        ends.append(made.models())
    np.testing.assert_allclose(*ends, atol=1e-6, rtol=0)
