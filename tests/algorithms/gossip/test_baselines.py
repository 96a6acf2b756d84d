"""The identities of all-reduce SGD, QG, RelaySGD, Gossip-PGA and SlowMo."""

from functools import partial

import networkx as nx
import numpy as np
import pytest
import torch
from canonical import canonical, rounds
from plain_torch import Worker
from torch_models import build

import offbeat
from offbeat.algorithms.gossip import relaysgd
from offbeat.core.errors import ConfigError
from offbeat.topologies import TOPOLOGIES, from_networkx
from offbeat.workers.tasks import Quadratic

TASK = canonical()  # without noise, since servers and nodes number their minibatches differently
ALONE = from_networkx(nx.empty_graph(8), allow_disconnected=True)


def train(method, topology=None, steps=12, task=TASK, fleet=None, **options):
    fleet = fleet or task.workers
    return offbeat.run(
        task, method, fleet, topology, stop={"steps": steps}, progress=False, **options
    )


def assert_same(one, other):
    assert np.abs(one.x).max() > 0.01
    np.testing.assert_allclose(one.x, other.x, rtol=0, atol=1e-12)


def compute_gradients(models):
    return TASK.full(models, np.arange(8))[1]


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (("allreduce(lr=0.05)",), ("dsgd(lr=0.05)", "complete")),
        (("allreduce(lr=0.05, momentum=0.9)",), ("dsgd(lr=0.05, momentum=0.9)", "complete")),
        (("allreduce(lr=0.08)",), ("minibatch(lr=0.01)", None, 96)),
        (("qg-dsgd(lr=0.05, momentum=0)", "matching"), ("dsgd(lr=0.05)", "matching")),
        (("qg-dsgd(lr=0.05, mu=0)", "complete"), ("allreduce(lr=0.05, momentum=0.9)",)),
        (("gossip-pga(lr=0.05, period=1)", "ring"), ("allreduce(lr=0.05)",)),
        (("gossip-pga(lr=0.05, period=1000)", "ring"), ("dsgd(lr=0.05)", "ring")),
        (("slowmo(lr=0.05, period=3, momentum=0)", "ring"), ("gossip-pga(0.05, 3)", "ring")),
        (
            ("gossip-pga(lr=0.05, period=3)", "ring"),  # round 0 of the cycle precedes any step
            ("dsgd(lr=0.05)", "cycle(['complete(8)', 'ring(8)', 'ring(8)'])"),
        ),
    ],
)
def test_two_methods_coincide(one, other):
    assert_same(train(*one), train(*other))


def test_methods_without_gossip_are_local_sgd_and_diloco():
    local = {"steps": 4, "work": "local-steps(sgd(lr=0.05), steps=3)"}
    local_sgd = train("local-sgd", **local)
    assert_same(train("gossip-pga(lr=0.05, period=3)", ALONE), local_sgd)
    assert_same(train("dsgd(lr=1)", "epidemic(degree=7)", **local), local_sgd)
    assert_same(
        train("slowmo(lr=0.05, period=3, momentum=0.5, outer_lr=0.7)", ALONE),
        train("diloco(lr=0.7, outer=momentum, momentum=0.5)", **local),
    )


@pytest.mark.parametrize(
    "method", ["local-sgd(lr=0.8", "diloco(lr=0.7", "diloco(outer=sgd", "diloco(lr=0.1, outer=adam"]
)
@pytest.mark.parametrize(
    "options",
    [
        {"work": "local-steps(adamw(lr=0.02), steps=3)"},
        {"work": "local-steps(steps=3)", "optimizer": "Adam(lr=0.02)", "scheduler": "cosine"},
    ],
)
def test_an_all_reduce_replaces_the_server(method, options):
    options = options | {"steps": 5, "fleet": "8 1..4"}
    serverless = train(f"{method}, allreduce=tree)", **options)
    with_server = train(f"{method})", **options)
    assert_same(serverless, with_server)
    assert serverless.final["time_s"] == with_server.final["time_s"]
    assert serverless.final["consensus"] < 1e-14


def find_rate(step):
    """A schedule that starts at 0 and drops later."""
    return min(step / 2, 1.0) * (0.1 if step >= 7 else 1.0)


@pytest.mark.parametrize("nesterov", [False, True])
def test_quasi_global_momentum_uses_the_rate_of_each_step(nesterov):
    mixing = TOPOLOGIES.parse("ring(8)").matrix().toarray()
    x = np.tile(TASK.initial(0), (8, 1))
    m = np.zeros_like(x)
    for step in range(12):
        lr = 0.05 * find_rate(step)
        g = compute_gradients(x)
        u = g + 0.9 * (0.9 * m + g) if nesterov else 0.9 * m + g
        new = mixing @ (x - lr * u)
        m = 0.9 * m + (0.1 * (x - new) / lr if lr else 0)
        x = new
    method = f"qg-dsgd(lr=0.05, nesterov={str(nesterov).lower()})"
    result = train(method, "ring", scheduler=find_rate)
    np.testing.assert_allclose(result.x, x.mean(axis=0), rtol=0, atol=1e-12)


@pytest.mark.parametrize("optimizer", [None, "SGD(lr=0.05)"])
def test_slow_momentum_follows_the_schedule(optimizer):
    mixing = TOPOLOGIES.parse("ring(8)").matrix().toarray()
    z = TASK.initial(0)
    x = np.tile(z, (8, 1))
    u = 0.0
    for step in range(12):
        lr = 0.05 * find_rate(step)
        x = mixing @ (x - lr * compute_gradients(x))
        if step % 3 == 2:
            u = 0.6 * u + (z - x.mean(axis=0)) / lr
            z = z - lr * u
            x = np.tile(z, (8, 1))
    method = f"slowmo(lr={1 if optimizer else 0.05}, period=3, momentum=0.6)"
    result = train(method, "ring", scheduler=find_rate, optimizer=optimizer)
    np.testing.assert_allclose(result.x, z, rtol=0, atol=1e-12)


@pytest.mark.parametrize("graph", ["path", "star", "random-tree", "double-binary-tree", "ring"])
def test_relaysgd_averages_models_that_are_late_by_their_distance(graph):
    loop = rounds(TASK, relaysgd(lr=0.1), graph)
    trees = loop.network.topology.trees
    distances = [
        nx.floyd_warshall_numpy(nx.Graph(enumerate(parents.tolist())), range(8)).astype(int)
        for parents in trees
    ]
    x = start = np.tile(TASK.initial(0), (8, 1))
    stepped = []
    for t in range(20):
        stepped.append(x - 0.1 * compute_gradients(x))
        loop._advance()
        np.testing.assert_allclose(loop.models(), stepped[t], rtol=0, atol=1e-12)
        x = np.empty_like(x)
        for tree, distance in enumerate(distances):
            part = slice(tree, None, len(trees))
            for i in range(8):
                ages = t - np.maximum(distance[i] - 1, 0)
                late = [(stepped[age] if age >= 0 else start)[j] for j, age in enumerate(ages)]
                x[i, part] = np.mean(late, axis=0)[part]


@pytest.mark.parametrize("d", [1, 5])
def test_relaysgd_on_two_nodes_is_all_reduce(d):
    task = Quadratic(np.arange(2.0 * d).reshape(2, d))
    assert_same(train("relaysgd", "double-binary-tree", task=task), train("allreduce", task=task))


def test_relaysgd_sends_one_model_per_tree_edge():
    for graph, trees in (("complete", 1), ("double-binary-tree", 2)):
        per_edge = (8 + 20 * 8 // trees) + (8 + 8)  # the sum and the count, with their headers
        assert train("relaysgd", graph).final["bytes"] == 11 * trees * 2 * 7 * per_edge


@pytest.mark.each(2)
@pytest.mark.parametrize(
    "fleet",
    ["8 loss=0.1", {"workers": 8, "availability": "failures(50, 5)", "on_outage": "lose"}],
)
def test_relaysgd_is_not_drawn_back_to_the_start_by_lost_messages(fleet):
    task = Quadratic(np.full((8, 4), 100.0))
    result = train("relaysgd(lr=0.3)", "tree", steps=400, task=task, fleet=fleet)
    np.testing.assert_allclose(result.x, 100.0, rtol=1e-6)


@pytest.mark.parametrize(
    ("optimizer", "clip"),
    [
        (partial(torch.optim.AdamW, lr=0.01), None),
        (partial(torch.optim.SGD, lr=0.1, momentum=0.9, nesterov=True, weight_decay=0.01), 0.1),
    ],
)
@pytest.mark.parametrize("kind", ["plain", "batch norm"])
def test_the_optimiser_steps_on_the_mean_gradient_as_under_ddp(kind, optimizer, clip):
    scheduler = partial(torch.optim.lr_scheduler.StepLR, step_size=3, gamma=0.5)
    result = offbeat.run(
        offbeat.TorchTask(*build(kind), batch=8),
        "allreduce",
        3,
        optimizer=optimizer,
        scheduler=scheduler,
        work=clip and f"local-steps(steps=1, clip={clip})",
        stop={"steps": 7},
        progress=False,
    )
    task = result.experiment.task
    workers = [Worker(kind, task, i) for i in range(3)]
    shared = Worker(kind, task, 0, optimizer, scheduler)
    for step in range(7):
        mean = torch.stack([w.gradient(shared.get(), step + 1) for w in workers]).mean(0)
        pieces = mean.split([p.numel() for p in shared.parameters])
        for parameter, piece in zip(shared.parameters, pieces, strict=True):
            parameter.grad = piece.view(parameter.shape)
        if clip:
            torch.nn.utils.clip_grad_norm_(shared.parameters, clip)
        shared.optimizer.step()
        shared.scheduler.step()
    np.testing.assert_allclose(result.x, shared.get(), rtol=0, atol=1e-9)


def test_sparse_adam_steps_on_the_rows_that_some_node_used():
    torch.manual_seed(0)
    model = torch.nn.EmbeddingBag(40, 3, sparse=True).double()
    data = torch.utils.data.TensorDataset(torch.randint(40, (12, 2)), torch.randint(3, (12,)))
    loss = torch.nn.functional.cross_entropy
    task = offbeat.TorchTask(model, loss, data, batch=2)
    result = offbeat.run(task, "allreduce", 2, optimizer=torch.optim.SparseAdam, stop={"steps": 5})
    optimizer = torch.optim.SparseAdam(model.parameters())
    for step in range(5):
        rows = result.experiment.task.rows(np.arange(2), np.full(2, step + 1))
        inputs, targets = data[np.ravel(rows)]
        optimizer.zero_grad()
        loss(model(inputs), targets).backward()
        optimizer.step()
    np.testing.assert_allclose(result.x, model.weight.detach().flatten(), rtol=0, atol=1e-12)


@pytest.mark.parametrize(
    ("method", "options", "problem"),
    [
        ("allreduce", {"fleet": "8 loss=0.1"}, "needs every message"),
        ("allreduce", {"mode": "asynchronous"}, "synchronous rounds only"),
        ("allreduce(nesterov=true)", {}, "no effect without momentum"),
        ("allreduce(scheme=halving)", {"task": canonical(n=6)}, r"needs 2\^k nodes, not 6"),
        ("allreduce", {"optimizer": "SGD(lr=0.1)", "work": "local-steps"}, "several local steps"),
        ("allreduce(momentum=0.9)", {"optimizer": "SGD(lr=0.1)"}, "in the optimiser only"),
        ("allreduce", {"optimizer": "LBFGS", "work": "local-steps(steps=1, fresh=true)"}, "again"),
        ("allreduce", {"optimizer": "AdamW", "weight_decay": 0.1}, "set twice"),
        ("local-sgd(allreduce=ring)", {"work": "compressed(topk(2))"}, "sums dense vectors"),
        ("diloco(allreduce=ring)", {"work": "fedbr"}, "fedbr|half"),
        ("diloco(allreduce=ring, dylu=true)", {}, "dylu needs a server"),
        ("robust('local-sgd(allreduce=ring)')", {}, "round"),
        ("relaysgd", {"topology": "matching"}, "spanning tree needs a fixed"),
        ("relaysgd", {"topology": "tree", "mode": "asynchronous"}, "synchronous rounds only"),
        ("qg-dsgd", {"topology": "ring", "optimizer": "Adam"}, "its own optimiser"),
        ("slowmo", {}, "set a topology"),
        (
            "gossip-pga",
            {
                "topology": "ring",
                "fleet": {"workers": 8, "availability": "failures(9, 2)", "on_outage": "lose"},
            },
            "needs every node",
        ),
        ("allreduce", {"fleet": {"workers": 8, "outages": [{"worker": 2, "from_s": 1}]}}, "never"),
    ],
)
def test_unsupported_settings_are_refused(method, options, problem):
    with pytest.raises(ConfigError, match=problem):
        train(method, **options)


def test_a_topology_for_all_reduce_is_reported_as_unused():
    assert not train("allreduce").notes
    assert "the topology has no effect" in train("allreduce", "ring").notes[0]
