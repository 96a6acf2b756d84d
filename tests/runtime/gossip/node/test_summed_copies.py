"""One sum in place of the neighbours' copies: the same mix, no drift, and older states."""

import numpy as np
import pytest
import torch
from simulated import experiment

from offbeat.algorithms.compression.compiled import LOADING_ENTRIES
from offbeat.algorithms.gossip import ALGORITHMS
from offbeat.core.state import deserialize_tree, serialize_tree
from offbeat.runtime.gossip.live.make import make_node
from offbeat.runtime.gossip.node.channels import NodeChannels, SummedCopyChannel
from offbeat.workers.tasks import quadratic

N = 4


class Nodes:
    """MoTEF's channels on a graph, driven without any protocol."""

    def __init__(self, method, graph, d, sums_copies, convert=np.asarray):
        made = experiment(quadratic(4, workers=N), ALGORITHMS.parse(method), graph)
        gossip_nodes = [make_node(made, i) for i in range(N)]
        self.network = gossip_nodes[0].network
        self.views = [node.view(0) for node in gossip_nodes]
        self.start = convert(np.ones(d, np.float32))
        self.nodes = self.make_channels(sums_copies)
        for node in self.nodes:
            self.network.method.init(node)
            node.end_start_phase()

    def make_channels(self, sums_copies):
        return [
            NodeChannels(self.network, i, self.start, True, False, sums_copies) for i in range(N)
        ]

    def exchange(self, name):
        sent = [
            node.outbox(view, (), [name]) for node, view in zip(self.nodes, self.views, strict=True)
        ]
        for i, (node, view) in enumerate(zip(self.nodes, self.views, strict=True)):
            node.inbox(view, {j: node.read(sent[j][i]) for j in view.takes}, [name])

    def publish(self, name, values):
        """Publish a row for each node, and return their mixes."""
        for node, value in zip(self.nodes, values, strict=True):
            node.publish(name, value)
        self.exchange(name)
        return np.stack([np.asarray(node.mix(name)) for node in self.nodes])

    def get_totals(self, name):
        return np.stack([np.asarray(node._lines[name].total) for node in self.nodes])


def draw_values(rounds, d):
    return np.random.default_rng(0).standard_normal((rounds, N, d), np.float32)


@pytest.mark.parametrize(
    ("graph", "expected"),
    [
        ("ring", [["float32", None]] * 4),
        ("complete", [["float32", "float64"]] * 4),
        ("star", [["float32", "float64"]] + [[None, None]] * 3),
        ("one-peer-exponential", [[None, None]] * 4),
    ],
)
def test_a_node_sums_only_where_that_takes_less_memory(graph, expected):
    nodes = Nodes("motef-auto", graph, 8, sums_copies=True).nodes
    found = [[getattr(end, "_total_dtype", None) for end in one._lines.values()] for one in nodes]
    assert [[None if one is None else one.name for one in row] for row in found] == expected


@pytest.mark.parametrize("convert", [np.asarray, torch.from_numpy])
@pytest.mark.parametrize(
    ("compressor", "d"),
    [
        *(
            (one, 300)
            for one in (
                "int4",
                "int8",
                "int1",
                "rotated1",
                "topk(0.3)",
                "randk(0.3, unbiased=false)",
            )
        ),
        ("bf16", 300),
        *(
            pytest.param(one, LOADING_ENTRIES + 1, marks=pytest.mark.wide)
            for one in ("int4", "int1", "rotated1")
        ),
    ],
)
def test_the_sum_is_the_mix_of_the_copies_and_a_conserved_one_adds_up_to_zero(
    compressor, d, convert
):
    method = f"motef(compressor='{compressor}')"
    summed, apart = (Nodes(method, "complete", d, sums, convert) for sums in (True, False))
    for values in draw_values(3, d):
        for name in "xv":
            found, expected = (one.publish(name, convert(values)) for one in (summed, apart))
            np.testing.assert_allclose(found, expected, rtol=0, atol=2e-6)
            assert found.dtype == np.float32
    assert abs(summed.get_totals("v").sum(0)).max() < 1e-14


@pytest.mark.parametrize("rounds", [0, 1, 3])
@pytest.mark.parametrize("graph", ["ring", "complete", "star"])
def test_a_state_with_copies_continues_with_sums(graph, rounds):
    migrated, apart = (Nodes("motef-auto", graph, 300, sums_copies=False) for _ in range(2))
    values = draw_values(rounds + 2, 300)
    for one in migrated, apart:
        for row in values[:rounds]:
            for name in "xv":
                one.publish(name, row)
    for row in values[rounds:]:  # the second state has sums already
        states = [serialize_tree(node.state()) for node in migrated.nodes]
        migrated.nodes = migrated.make_channels(sums_copies=True)
        for node, state in zip(migrated.nodes, states, strict=True):
            node.restore(deserialize_tree(state))
        for name in "xv":
            expected = apart.publish(name, row)
            np.testing.assert_allclose(migrated.publish(name, row), expected, rtol=0, atol=2e-6)
    end = migrated.nodes[0]._lines["x"]
    assert isinstance(end, SummedCopyChannel)
    assert not end.copies
    if graph == "complete":
        assert abs(migrated.get_totals("v").sum(0)).max() < 1e-14


def train_quadratic(nodes, steps):
    """Return how far mean(V) is from mean(M), and the models from their mean and the optimum."""
    method, rng = nodes.network.method, np.random.default_rng(1)
    centres = rng.standard_normal((N, 128), np.float32)

    def find_gradients():
        x = np.stack([node.x for node in nodes.nodes])
        return zip(nodes.nodes, x - centres + rng.standard_normal(x.shape, np.float32), strict=True)

    for node, gradient in find_gradients():
        method.begin(node, gradient)
    for step in range(steps):
        method.lr = 0.02 * (1 - step / steps) ** 2
        nodes.exchange("x")
        nodes.exchange("v")
        for node in nodes.nodes:
            method.ask(node)
        for node, gradient in find_gradients():
            method.tell(node, gradient)
    x, m, v = (np.stack([getattr(node, name) for node in nodes.nodes]) for name in "xmv")
    return abs((v - m).mean(0)).max(), x.std(0).max(), abs((x - centres).mean(0)).max()


@pytest.mark.parametrize(
    "steps",
    [
        pytest.param(1000, marks=[pytest.mark.wide, pytest.mark.brief]),
        pytest.param(100_000, marks=pytest.mark.soak),
    ],
)
def test_the_tracked_mean_does_not_drift(steps):
    """Rounding V itself makes a random walk. A total of float32 would add steps ** 1.5 to it."""
    nodes = Nodes("motef-auto", "complete", 128, sums_copies=True)
    gap, spread, error = train_quadratic(nodes, steps)
    print(f"after {steps} steps: gap {gap:.1e}, spread {spread:.1e}, error {error:.1e}")
    assert gap < 2 * np.finfo(np.float32).eps * steps**0.5
    assert spread < 1e-4
    assert error < 4 * steps**-0.4  # the noise of SGD
