"""Properties that every gossip method must have on every graph."""

import copy

import numpy as np
import pytest
from canonical import GRAPHS, METHODS, Peers, bears, canonical, pairs, rounds, under_way

from offbeat.algorithms.gossip import cedas, choco, dsgd, motef
from offbeat.core.errors import ConfigError
from offbeat.topologies import TOPOLOGIES
from offbeat.workers.fleet.fleet import Fleet, Outage
from offbeat.workers.tasks import LeastSquares, Quadratic

NOISY = canonical(noise=0.1)
DISTINCT_STARTS = np.random.default_rng(0).standard_normal((8, 20))  # one initial model per node
LOSSES = (0.0, 0.3)


CASES = [
    (name, graph, loss)
    for name, method in METHODS.items()
    for graph in GRAPHS
    for loss in LOSSES
    if bears(method, graph, loss)
]


def test_the_case_table_is_not_accidentally_small():
    assert len(CASES) > 250


@pytest.mark.cover("name loss", "name start", "graph loss")
@pytest.mark.each(88)
@pytest.mark.parametrize(
    ("name", "graph", "loss", "start"),
    [(*case, DISTINCT_STARTS) for case in CASES]
    + [(*case, None) for case in CASES if case[1] in ("ring", "base")],
)
def test_separate_nodes_match_stacked_nodes(name, graph, loss, start):
    all_at_once = rounds(NOISY, METHODS[name], graph, Fleet(workers=8, loss=loss), initial=start)
    one_by_one = Peers(NOISY, METHODS[name], graph, loss, start)
    for _ in range(12):
        all_at_once._advance()
        one_by_one.advance()
    both = all_at_once.method.models(all_at_once.node), one_by_one.x
    assert np.abs(both[0] - both[1]).max() < 1e-10
    assert np.abs(both[0] - both[0].mean(axis=0)).max() > 1e-6


def with_zero_lr(method):
    """Return a copy of the method that only mixes."""
    made = copy.copy(method)
    made.lr = 0.0
    return made


def combine_duals(made):
    """Return the combination of ADOM's z and zf whose sum over the nodes is always 0."""
    node = made.node
    m = made.method
    if hasattr(m, "tau"):
        step = m.eta * m.a
        share = m.tau
        zf = node.zf
    else:
        step = m.gamma * m.delta
        share = m.s1
        zf = (node.zg - share * node.z) / (1 - share)
    return (share * node.z + step * (1 - share) * zf) / (share + step)


OUTAGES = [
    Outage(worker=2, from_s=3.5, to_s=9.0),
    Outage(worker=5, from_s=3.5, to_s=30.0),
    Outage(worker=6, from_s=20.0),
]


@pytest.mark.cover("name graph", "name loss", "graph loss")
@pytest.mark.each(124)
@pytest.mark.parametrize(("loss", "outages"), [(0.0, []), (0.2, OUTAGES), (0.5, [])])
@pytest.mark.parametrize("graph", GRAPHS)
@pytest.mark.parametrize("name", METHODS)
def test_mixing_preserves_the_mean_or_the_method_refuses(name, graph, loss, outages):
    """The nodes start at different constants and take no gradient steps."""
    method = with_zero_lr(METHODS[name])
    fleet = Fleet(workers=8, loss=loss, outages=outages, on_outage="lose")
    start = np.arange(8.0)[:, None] + np.zeros(20)
    flat = Quadratic(np.zeros((8, 20)))
    directed = TOPOLOGIES.parse(graph, n=8).directed
    has_faults = loss or outages
    if (not method.varying and not bears(method, graph, has_faults)) or (
        has_faults and directed and not method.pushes
    ):
        with pytest.raises(
            ConfigError, match=r"correct only while|preserve the nodes' mean|symmetric"
        ):
            rounds(flat, method, graph, fleet, initial=start)
        return
    made = rounds(flat, method, graph, fleet, initial=start)
    for _ in range(40):
        made._advance()
        if name == "consensus-innovation" and outages:
            continue  # an absent node's gain falls behind the others'
        if not method.pushes:
            mass = made.node.x
            if name == "noloco":  # include the movement that momentum still holds
                mass = mass + method.momentum / (1 - method.momentum) * made.node.m
            if name.startswith("adom"):  # the weighted duals sum to 0
                mass = 3.5 + combine_duals(made)
            # Absent nodes keep drifting, but the drifts sum to 0.
            if name == "graph-scaffnew" and outages:
                mass = 3.5 + made.node.drift
            np.testing.assert_allclose(mass.mean(axis=0), 3.5, atol=1e-11)
    if method.pushes:  # include the mass in flight
        on_the_way = [
            (w.given - w.taken).sum(axis=0) if w.given is not None else 0
            for w in made.node._lines.values()
        ]
        x = made.node.x.sum(axis=0)
        w = made.node.w.sum(axis=0)
        np.testing.assert_allclose(x + on_the_way[0], 28.0, atol=1e-10)
        np.testing.assert_allclose(w + on_the_way[1], 8.0, atol=1e-11)
        if not outages:
            for _ in range(2000 if graph == "random-edge" else 200):
                made._advance()
            np.testing.assert_allclose(method.models(made.node), 3.5, atol=1e-3)
    assert (made.messages_lost > 0) == (loss > 0)


@pytest.mark.each(33)
@pytest.mark.parametrize("loss", [0.0, 0.3])
@pytest.mark.parametrize("name", [n for n, m in METHODS.items() if m.asynchronous])
def test_asynchronous_mixing_preserves_the_mean(name, loss):
    """The sum of models, received values and values in flight is constant after every event."""
    method = with_zero_lr(METHODS[name])
    start = np.arange(8.0)[:, None] + np.zeros(20)
    fleet = Fleet.parse(f"8 lognormal(0.7) stragglers=2x5 loss={loss}")
    made = pairs(Quadratic(np.zeros((8, 20))), method, "ring", fleet, initial=start)
    made._start()
    made._next_s = 0.0  # one event at a time
    first = next(iter(method.channels))
    gain = 1.0 if method.pushes else method.channels[first].gain
    for _ in range(1500):
        made._advance()
        got = sum(node.node._got.get(first, 0.0) for node in made.nodes) + under_way(made, first)
        mean = (sum(node.node.x for node in made.nodes) + gain * got) / 8
        np.testing.assert_allclose(mean, 3.5, atol=1e-10)
    assert made.records.arrivals > 100


def test_every_replica_equals_its_owners_public_vector():
    """The replicas are updated only by messages, and must be bitwise equal."""
    dual = [cedas(lr=0.03, damping=damping, compressor="qsgd(4)") for damping in (1.0, 0.5)]
    for made in (*dual, METHODS["choco"], METHODS["motef"]):
        run = Peers(NOISY, made, "random-regular", initial=DISTINCT_STARTS)
        for _ in range(12):
            run.advance()
            for name in made.channels:
                ends = [node._lines[name] for node in run.nodes]
                copies = [(j, h) for end in ends for j, h in end.copies.items()]
                assert len(copies) in (0, 8 * 3)
                for j, h in copies:
                    assert np.array_equal(h, ends[j].h)


@pytest.mark.wide
def test_both_ends_of_a_link_hold_the_same_replicas():
    run = Peers(NOISY, METHODS["motef"], "matching", loss=0.3)
    for _ in range(60):
        run.advance()
    for name in ("x", "v"):
        ends = [node._lines[name] for node in run.nodes]
        links = [(i, j) for i, end in enumerate(ends) for j in end.back]
        assert len(links) > 40
        for i, j in links:
            assert np.array_equal(ends[i].back[j], ends[j].out[i])


@pytest.mark.parametrize("name", METHODS)
def test_float32_state_stays_float32(name):
    task = LeastSquares(NOISY.a.astype(np.float32), NOISY.b.astype(np.float32))
    task.initial = lambda seed: np.zeros(20, np.float32)
    made = rounds(task, METHODS[name], "ring")
    for _ in range(5):
        made._advance()
    assert {v.dtype.name for v in made.node.fields().values()} == {"float32"}
    if METHODS[name].asynchronous:
        asynchronous_loop = pairs(task, METHODS[name], "ring", steps=5, every=5)
        asynchronous_loop.run()
        assert {
            v.dtype.name for node in asynchronous_loop.nodes for v in node.node.fields().values()
        } == {"float32"}


def test_counted_bytes_equal_the_message_sizes():
    """A dense message (header and values) goes to each neighbour, per channel and round."""
    made = rounds(NOISY, dsgd(lr=0.01), "star")
    for _ in range(10):
        made._advance()
    # The first round sends no bytes, because all nodes start from the same model.
    assert made.bytes == 9 * 14 * (8 + 20 * 8)
    assert made.messages == 10 * 14
    one = choco(compressor="topk(4)").compressor.compress(np.arange(1.0, 21.0), None)
    made = rounds(NOISY, choco(compressor="topk(4)"), "ring")
    for _ in range(10):
        made._advance()
    assert 0.8 < made.bytes / (9 * 16 * one.nbytes) < 1.2


def test_global_replicas_cost_the_predicted_extra_bytes():
    """With global replicas, each round's message goes to every node that is ever a neighbour."""
    method = motef(compressor="topk(4)")
    # Ratio of all-time neighbours to neighbours per round: 3 to 1, and 7 to 0.25.
    for graph, more in (("one-peer-exponential", 3), ("random-edge", 7 / 0.25)):
        sent = {}
        for replicas in ("links", "global"):
            made = rounds(NOISY, method, graph, replicas=replicas)
            for _ in range(50):
                made._advance()
            sent[replicas] = made.bytes
        assert sent["global"] / sent["links"] == pytest.approx(more, rel=0.1)
