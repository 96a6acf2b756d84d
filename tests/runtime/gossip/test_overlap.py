"""Transfers overlap computation: in the simulator's clock, on live nodes, and in an all-reduce."""

from collections import Counter
from dataclasses import replace

import numpy as np
import pytest
from canonical import METHODS, canonical
from simulated import Simulation, experiment
from torch_models import build

import offbeat
from offbeat.algorithms.gossip import ALGORITHMS, beer
from offbeat.algorithms.gossip.motef import MoTEF
from offbeat.core.errors import PeerError
from offbeat.runtime.api import api
from offbeat.runtime.experiment.settings import Stop
from offbeat.runtime.gossip.live.make import make_node
from offbeat.runtime.gossip.simulated.all_reduce_timing import AllReduceTiming
from offbeat.runtime.messaging.effects import Compute, Send
from offbeat.topologies import all_reduce
from offbeat.topologies.all_reduce import AllReduceSchedule
from offbeat.workers.fleet.fleet import Fleet

VECTOR_BYTES = 8 + 8 * 100
EXACT_BEER = "beer(lr=0.01, compressor=identity)"


def measure_round_s(method, transfer_s, latency_s=0.0):
    """Return the time of a round of two nodes whose gradients take one second."""
    fleet = {"workers": 2, "bandwidth": VECTOR_BYTES / transfer_s, "latency_s": latency_s}
    timing = {"stop": {"steps": 40}, "evaluate": {"steps": 20}}
    result = offbeat.run(
        "quadratic(100)", method, fleet, "complete", work="gradient", progress=False, **timing
    )
    *_, half_s, end_s = result.column("time_s")
    return (end_s - half_s) / 20


@pytest.mark.parametrize(
    ("method", "transfer_s", "latency_s", "expected_s"),
    [
        ("dsgd", 0.4, 0.1, 1.5),  # it mixes what it has just published
        ("dsgd(order=combine-then-adapt)", 0.4, 0.1, 1.0),
        ("choco(order=overlapped, compressor=identity)", 0.4, 0.1, 1.0),
        (EXACT_BEER, 0.4, 0.1, 1.0),  # both vectors fit into one gradient
        (EXACT_BEER, 0.8, 0.0, 1.6),  # the link is the limit
        (EXACT_BEER, 0.001, 3.0, 3.001),  # a model must arrive once per round
        ("dsgt(lr=0.01)", 0.4, 0.1, 1.9),
        ("dsgt(lr=0.01, order=combine-then-adapt)", 0.4, 0.1, 1.0),
        ("noloco(lr=0.01)", 0.4, 0.1, 1.5),  # the model is hidden, and the update is not
    ],
)
def test_a_round_waits_only_for_what_the_method_reads(method, transfer_s, latency_s, expected_s):
    assert measure_round_s(method, transfer_s, latency_s) == pytest.approx(expected_s)


class ReadsInAsk(MoTEF):
    def ask(self, node):
        node.drift = node.mix("v")
        return super().ask(node)


def test_a_subclass_with_its_own_steps_waits_for_all_messages():
    method = ReadsInAsk(0.01, 0.1, 1.0, "identity")
    assert measure_round_s(method, 0.4, 0.1) == pytest.approx(1.9)


def test_a_live_node_sends_its_model_before_the_gradient_and_waits_for_v_after_it():
    nodes = [make_node(experiment(canonical(n=2), beer(), "complete"), i) for i in range(2)]
    sends = []
    for node in nodes:
        (job,) = node.start()
        sends.append({s.kind: s for s in node.computed(job.number, *node.compute_job(job))})
    assert list(sends[0]) == ["early", "late"]
    node = nodes[0]
    early, job = node.receive(1, "early", 0, sends[1]["early"].items)
    assert (type(early), early.kind, early.number, type(job)) == (Send, "early", 1, Compute)
    assert node.computed(job.number, *node.compute_job(job)) == []
    with pytest.raises(PeerError, match="does not belong"):
        node.receive(1, "late", 0, early.items)
    node.receive(1, "late", 0, sends[1]["late"].items)
    assert node.round == 1


@pytest.mark.each(3)
@pytest.mark.parametrize("graph", ["ring", "one-peer-exponential", "matching"])
@pytest.mark.parametrize("name", ["motef", "motef-vr", "dsgt, combine first", "noloco"])
def test_parts_give_the_simulators_numbers_on_an_unreliable_network(name, graph):
    made = experiment(canonical(noise=0.1), METHODS[name], graph)
    live = Simulation(made, 3, 12, drop=0.2, double=0.2).run()
    simulated = api.execute(replace(made, stop=Stop(steps=12)))
    np.testing.assert_allclose(live.x.mean(axis=0), simulated.x, rtol=0, atol=1e-10)
    counts = sum((node.counts for node in live.nodes.values()), Counter())
    assert counts["bytes"] == simulated.facts["bytes"]
    assert counts["messages"] == simulated.facts["messages"]


def test_averaged_buffers_are_mixed_before_the_job_as_without_overlap():
    def run(method):
        task = offbeat.TorchTask(*build("batch norm"), batch=8, workers=3)
        options = {"buffers": "average", "stop": {"steps": 5}, "progress": False}
        return offbeat.run(task, method, 3, "ring", **options)

    overlapped, waiting = (run(cls(0.05, 0.3, 0.5, "topk(0.5)")) for cls in (MoTEF, ReadsInAsk))
    live = Simulation(overlapped.experiment, 0, 5, drop=0.1).run()
    layout = overlapped.experiment.task.buffer_layout
    of_nodes = layout.unpack(layout.average(np.stack([n.buffers for n in live.nodes.values()])))
    for name, buffer in of_nodes.items():
        expected = waiting.model().state_dict()[name]
        np.testing.assert_array_equal(overlapped.model().state_dict()[name], expected)
        np.testing.assert_allclose(buffer, expected, atol=1e-8)


@pytest.mark.parametrize("latency_s", [0.001, 0.5])
def test_a_pipelined_ring_takes_the_time_of_its_formula(latency_s):
    n, nbytes, bandwidth = 4, 32 * 2**20, 1e7
    schedule = AllReduceSchedule("ring", n)
    segments = schedule.count_segments(nbytes)
    fleet = Fleet(workers=n, latency_s=latency_s, bandwidth=bandwidth)
    found_s = AllReduceTiming(schedule, fleet, 0, None).compute_end_times(np.zeros(n), nbytes, 0)
    piece_s = nbytes / (n * bandwidth * segments)
    by_latency_s = 2 * (n - 1) * (latency_s + piece_s) + (segments - 1) * piece_s
    by_bandwidth_s = latency_s + 2 * (n - 1) * nbytes / (n * bandwidth)
    assert segments == 8
    np.testing.assert_allclose(found_s, max(by_latency_s, by_bandwidth_s))
    assert found_s.max() < 2 * (n - 1) * (latency_s + nbytes / (n * bandwidth))


@pytest.mark.parametrize(("scheme", "n"), [("ring", 3), ("tree", 5), ("halving", 4)])
def test_segments_may_be_lost_reordered_and_saved(scheme, n, monkeypatch):
    monkeypatch.setattr(all_reduce, "TRANSFER_BYTES", 16)
    method = ALGORITHMS.parse(f"allreduce(lr=0.03, scheme={scheme})")
    made = experiment(canonical(n, 23, noise=0.1), method, None)
    live = Simulation(made, 1, 4, drop=0.2, double=0.2)
    assert len(live.nodes[0]._all_reduce.step) > 2
    for cut_s in (3.0, 9.5, 30.0):
        live.run(until_s=cut_s)
        for i, old in list(live.nodes.items()):
            live.nodes[i] = live._made(i, 0, False)
            live._do(i, live.nodes[i].restore(old.state()))
    simulated = api.execute(replace(made, stop=Stop(steps=4)))
    assert (live.run().x == live.x[0]).all()
    np.testing.assert_allclose(live.x[0], simulated.x, rtol=0, atol=1e-12)
    counts = sum((node.counts for node in live.nodes.values()), Counter())
    assert [counts[key] for key in ("bytes", "messages")] == [
        simulated.facts[key] for key in ("bytes", "messages")
    ]
