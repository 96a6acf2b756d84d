"""Every method under ``DistributedOptimizer`` equals the simulator, and resumes bitwise."""

import networkx as nx
import numpy as np
import pytest
import torch
import torch.distributed as dist
from gossip_ranks import METHODS, TABLE, N, Trainer, flatten, make_problem, train
from torch import nn

import offbeat
from offbeat.runtime.gossip.simulated.synchronous import SynchronousLoop
from offbeat.runtime.run.records import Records
from offbeat.topologies.convert import from_networkx

ROUNDS = 7
ADAMW = "AdamW(lr=0.01)"


def run_simulator(name, graph):
    method, wraps, local_steps = METHODS[name]
    model, inputs, targets = make_problem()
    data = torch.utils.data.TensorDataset(inputs.flatten(0, 1), targets.flatten(0, 1))
    task = offbeat.TorchTask(model, nn.MSELoss(), data, partition="contiguous", batch="full")
    options = {"optimizer": ADAMW, "work": f"local-steps(steps={local_steps})"} if wraps else {}
    return offbeat.run(task, method, N, graph, stop={"steps": ROUNDS}, progress=False, **options)


def simulate(name, graph):
    result = run_simulator(name, graph)
    if name != "relaysgd":
        return result.x
    # Its mixing moves the mean, so the parameters are compared with the next round's points.
    loop = SynchronousLoop(result.experiment, Records(result.experiment.fleet, None))
    loop.run()
    loop._send(loop.network.round(ROUNDS))
    return loop.arithmetic.separate.ask().mean(axis=0)


# After a step, the parameters are the next point. These methods move their mean in ``ask``, or
# take a first gradient, so the same model is reached one step sooner or later.
EXTRA_STEPS = {"dsgt": 1, "dsgt, AdamW": 1, "noloco": -1, "exact-diffusion": -1}


@pytest.mark.cover
@pytest.mark.each(39)
@pytest.mark.parametrize(("name", "graph"), TABLE)
def test_a_method_equals_the_simulator_and_resumes_bitwise(name, graph, pool):
    local_steps = METHODS[name][2]
    steps = (ROUNDS + EXTRA_STEPS.get(name, 0)) * local_steps
    whole = pool.run(train, name, graph, steps)
    simulated = simulate(name, graph)
    for mean, _, _ in whole:
        np.testing.assert_allclose(mean, simulated, rtol=0, atol=1e-10)
    resumed = pool.run(train, name, graph, steps, 4)
    for expected, found in zip(whole, resumed, strict=True):
        np.testing.assert_array_equal(found[1], expected[1])
        assert found[2] == expected[2] > 0


def make_star(k):
    return nx.Graph([(k % N, j) for j in range(N) if j != k % N])


def make_directed(chords):
    graph = nx.cycle_graph(N, nx.DiGraph)
    graph.add_edges_from(chords)
    return from_networkx(graph, weights="uniform")


GRAPH_FORMS = {
    "networkx": ("motef", lambda: nx.path_graph(N)),
    "list": ("dsgd", lambda: [nx.path_graph(N), nx.star_graph(N - 1)]),
    "function": ("choco", lambda: make_star),
    "directed": ("gradient-push", lambda: make_directed([(0, 2), (1, 3), (2, 0), (3, 1)])),
    "directed ring": ("dsgd, overlapped", lambda: make_directed([])),
}


@pytest.mark.each(6)
@pytest.mark.parametrize("form", GRAPH_FORMS)
def test_a_graph_in_any_form_equals_the_simulator(form, pool):
    name, make_graph = GRAPH_FORMS[form]
    expected = simulate(name, make_graph())
    for mean, _, _ in pool.run(lambda rank: train(rank, name, make_graph(), ROUNDS, save_after=3)):
        np.testing.assert_allclose(mean, expected, rtol=0, atol=1e-10)


def count_bytes(rank, name, graph, steps):
    trainer = Trainer(rank, name, graph)
    trainer.run(steps)
    before = trainer.optimizer.bytes_sent
    trainer.read_mean()
    assert trainer.optimizer.bytes_sent == before
    return before


# A node with channels has begun the next round when a step returns, and counts its messages.
@pytest.mark.each(3)
@pytest.mark.parametrize(
    ("name", "graph", "steps"),
    [
        ("motef", "ring", ROUNDS),  # its first step only initialises it
        ("dsgd", "one-peer-exponential", ROUNDS - 1),
        ("choco", "ring", ROUNDS - 1),
        ("allreduce", None, ROUNDS),
        ("diloco", None, 3 * ROUNDS),
    ],
)
def test_bytes_sent_are_the_simulators(name, graph, steps, pool):
    expected = run_simulator(name, graph).facts["bytes"]
    assert sum(pool.run(count_bytes, name, graph, steps)) == expected


def train_alone(rank, name, graph):
    group, _ = dist.new_subgroups(1)
    mean, own, nbytes = train(rank, name, graph, 5, save_after=2, group=group)
    model, inputs, targets = make_problem(seed=rank)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    for _ in range(5):
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs[rank]), targets[rank]).backward()
        optimizer.step()
    return mean, own, nbytes, flatten(model)


@pytest.mark.each(4)
@pytest.mark.parametrize(
    ("name", "graph"),
    [("dsgd", "ring"), ("dsgd", "one-peer-exponential"), ("choco", "ring"), ("allreduce", None)],
)
def test_a_single_rank_trains_as_the_plain_optimiser(name, graph, pool):
    for mean, own, nbytes, plain in pool.run(train_alone, name, graph):
        np.testing.assert_allclose([mean, own], [plain, plain], rtol=0, atol=1e-12)
        assert nbytes == 0
