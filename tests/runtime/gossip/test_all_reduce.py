"""The time and the traffic of an all-reduce, and custom methods that use the wider contract."""

import math

import numpy as np
import pytest
from baselines import BASELINES
from canonical import canonical
from simulated import Simulation, experiment

import offbeat
from offbeat.core.errors import ConfigError
from offbeat.extend import Capabilities, Channel, Gossip, NeighbourChannel
from offbeat.testing import verify_capabilities
from offbeat.workers.fleet.links import direct
from offbeat.workers.tasks import quadratic

D = 101
M = 8 * D
LATENCY_S = 0.003
BANDWIDTH = 5e4
ROUNDS = 3
NOISY = canonical(noise=0.1)
CLOSED_FORMS = {
    "ring": lambda n: 2 * (n - 1) * (LATENCY_S + M / (n * BANDWIDTH)),
    "tree": lambda n: 2 * math.ceil(math.log2(n)) * (LATENCY_S + M / BANDWIDTH),
    "halving": lambda n: 2 * math.log2(n) * LATENCY_S + 2 * M * (n - 1) / (n * BANDWIDTH),
}


def train(method, topology=None, fleet=8, task=NOISY, steps=ROUNDS, **options):
    return offbeat.run(
        task, method, fleet, topology, stop={"steps": steps}, progress=False, **options
    )


def measure(scheme, n, **fleet):
    """Return the seconds and the bytes per round."""
    fleet = offbeat.Fleet(workers=n, **fleet)
    final = train(f"allreduce(scheme={scheme})", None, fleet, quadratic(D, workers=n)).final
    return final["time_s"] / ROUNDS, final["bytes"] / ROUNDS


@pytest.mark.parametrize(
    ("scheme", "n"),
    [
        *((scheme, n) for scheme in ("ring", "tree") for n in (1, 2, 5, 12, 16)),
        *(("halving", n) for n in (1, 2, 16)),
    ],
)
def test_times_and_bytes_equal_the_closed_forms(scheme, n):
    link = {"latency_s": LATENCY_S, "bandwidth": BANDWIDTH}
    for fleet in (link, {"links": direct(**link)}, {"links": direct(**link, shared={"server": 1})}):
        seconds, nbytes = measure(scheme, n, **fleet)
        assert seconds == pytest.approx(1 + CLOSED_FORMS[scheme](n), rel=1e-12)
        assert nbytes == 2 * (n - 1) * M


@pytest.mark.parametrize("scheme", CLOSED_FORMS)
def test_all_nodes_wait_for_a_straggler(scheme):
    assert measure(scheme, 8, stragglers="1x7")[0] == 7
    seconds, _ = measure(scheme, 8, stragglers="1x7", latency_s=LATENCY_S, bandwidth=BANDWIDTH)
    assert 7 < seconds <= 7 + CLOSED_FORMS[scheme](8) + 1e-12


def test_all_nodes_wait_for_a_paused_one():
    outage = {"worker": 3, "from_s": 0.5, "to_s": 9.5}
    assert train("allreduce", fleet={"workers": 8, "outages": [outage]}).final["time_s"] == 12


def test_a_ring_goes_at_the_bandwidth_of_its_slowest_link():
    regions = {"west": "0..3", "east": "4..7"}
    for links in (
        direct(bandwidth=[1e12] * 7 + [100.0]),
        direct(bandwidth=1e12, regions=regions, shared={"east": 100.0}),
    ):
        assert measure("ring", 8, links=links)[0] == pytest.approx(1 + 14 * M / (8 * 100))


def test_a_ring_pays_a_long_link_once_per_crossing():
    """A piece travels 14 of the ring's hops, and passes each of the two long links twice."""
    links = direct(latency_s=[[0.0, 5.0], [5.0, 0.0]], regions={"west": "0..3", "east": "4..7"})
    final = train("allreduce", fleet=offbeat.Fleet(workers=8, links=links), steps=1).final
    assert final["time_s"] == 1 + 4 * 5


def test_jitter_delays_every_step_and_repeats():
    seconds = [measure("tree", 2, jitter_s=0.1)[0] for _ in range(2)]
    assert seconds[0] == seconds[1] > 1


@pytest.mark.each(3)
@pytest.mark.parametrize("name", BASELINES)
def test_a_resumed_run_equals_an_uninterrupted_one(name, tmp_path):
    fleet = "8 lognormal(0.5) latency_s=0.01 jitter_s=0.01"
    options = {"task": "quadratic(5, noise=0.1)", "fleet": fleet}
    whole = train(*BASELINES[name], steps=11, **options)
    train(*BASELINES[name], steps=5, folder=tmp_path, **options)
    resumed = offbeat.resume(tmp_path, overrides=["stop.steps=11"], progress=False)
    np.testing.assert_array_equal(resumed.x, whole.x)
    assert resumed.final == whole.final
    np.testing.assert_array_equal(offbeat.replay(tmp_path).x, whole.x)


def test_the_optimiser_of_the_mean_gradient_is_resumed(tmp_path):
    options = {"task": "mlp:digits", "optimizer": "Adam(lr=0.01)", "scheduler": "warmup(warmup=8)"}
    train("allreduce", steps=3, folder=tmp_path, **options)
    resumed = offbeat.resume(tmp_path, overrides=["stop.steps=6"], progress=False)
    np.testing.assert_array_equal(resumed.x, train("allreduce", steps=6, **options).x)


class Periodic(Gossip):
    """Gossip-PGA, written with in-place updates and a counter on ``self``."""

    allreduce_scheme = "tree"

    def __init__(self):
        super().__init__({"x": Channel()})
        self.steps = 0

    def init(self, node):
        node.publish("x", node.x)

    def ask(self, node):
        node.x = node.average("x")
        return node.x

    def tell(self, node, gradient):
        node.x -= 0.03 * gradient
        node.publish("x", node.x)
        self.steps += 1
        if self.is_due(node):
            node.all_reduce(node.x)
            node.x *= 0  # must not reach the mean

    def is_due(self, node):
        return self.steps % 3 == 0

    def apply_global_mean(self, node, mean):
        node.x = mean
        node.publish("x", mean)


class Addressed(Gossip):
    """D-SGD in which each sender applies the weight of the link."""

    def __init__(self):
        super().__init__({"pull": NeighbourChannel()})

    def setup(self, topology, task):
        self.topology = topology

    def init(self, node):
        node.steps = 0
        node.received = "a field of the method"

    def compose_message(self, node, channel, sender, receiver):
        node.own = self.topology.matrix(node.steps)[sender, sender]
        return self.topology.matrix(node.steps)[receiver, sender] * node.x

    def ask(self, node):
        node.x = node.own * node.x + sum(node.get_messages("pull").values())
        return node.x

    def tell(self, node, gradient):
        node.x -= 0.03 * gradient
        node.steps += 1


@pytest.mark.parametrize("graph", ["star", "one-peer-exponential"])
@pytest.mark.parametrize(
    ("custom", "builtin"), [(Periodic, "gossip-pga(0.03, 3)"), (Addressed, "dsgd(0.03)")]
)
def test_custom_methods_match_built_in_ones(custom, builtin, graph):
    expected = train(builtin, graph, steps=8).x
    np.testing.assert_allclose(train(custom(), graph, steps=8).x, expected, atol=1e-12)
    live = Simulation(experiment(NOISY, custom(), graph), 0, 8, drop=0.1).run()
    np.testing.assert_allclose(live.x.mean(axis=0), expected, atol=1e-12)


def test_a_method_that_all_reduces_may_declare_stacked_nodes():
    class Stacked(Periodic):
        capabilities = Capabilities(batch_invariant=True)

    verify_capabilities(Stacked(), topology="ring")
    expected = train(Periodic(), "ring", steps=8).x
    np.testing.assert_allclose(train(Stacked(), "ring", steps=8).x, expected, atol=1e-12)


@pytest.mark.parametrize(
    ("base", "members", "problem"),
    [
        (Periodic, {"allreduce_scheme": None}, "Give its class allreduce_scheme"),
        (Periodic, {"allreduce_scheme": "star"}, "must be one of"),
        (Periodic, {"apply_global_mean": Gossip.apply_global_mean}, "no apply_global_mean"),
        (Periodic, {"is_due": lambda self, node: node.x[1] > 0}, "at some nodes but not"),
        (Periodic, {"is_due": lambda self, node: node.all_reduce(node.x) or True}, "twice"),
        (Periodic, {"is_due": lambda self, node: node.all_reduce(node.x[:2])}, "model's shape"),
        (Periodic, {"ask": lambda self, node: node.get_messages("x")}, "no NeighbourChannel"),
        (Addressed, {"compose_message": Gossip.compose_message}, "no compose_message"),
        (Addressed, {"compose_message": lambda *_: np.ones(21)}, "1 to 20 entries"),
        (Addressed, {"ask": lambda self, node: node.mix("pull")}, "no published vector"),
    ],
)
def test_mistakes_in_a_custom_method_are_named(base, members, problem):
    method = type("Mistaken", (base,), members)()
    with pytest.raises(ConfigError, match=problem):
        train(method, "ring")
    with pytest.raises(ConfigError, match=problem):
        Simulation(experiment(NOISY, method), 0, ROUNDS).run()
