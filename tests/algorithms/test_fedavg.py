"""Sampled clients and local epochs, against a plain PyTorch loop."""

import copy
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import parameters_to_vector
from torch.utils.data import TensorDataset

import offbeat
from offbeat import ConfigError
from offbeat.workers.tasks.shards import draw_in_epochs

SIZES = [23, 9, 16, 3, 31]
BATCH = 8
OWNERS = np.repeat(np.arange(len(SIZES)), SIZES)
X = torch.randn(len(OWNERS), 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
Y = torch.arange(len(OWNERS)) % 3


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3)).double()


def make_task(**options):
    options = {"partition": "column", "labels": OWNERS, "batch": BATCH} | options
    return offbeat.TorchTask(make_model(), F.cross_entropy, TensorDataset(X, Y), **options)


def list_epoch(task, client, number):
    """Return the minibatches of one pass. Only their order comes from offbeat."""
    counts = -(-np.array(SIZES) // BATCH)
    draws = np.arange(number * counts[client], (number + 1) * counts[client])
    with draw_in_epochs(counts):
        order = np.concatenate(task.rows(np.full(len(draws), client), draws))
    assert sorted(order) == np.flatnonzero(client == OWNERS).tolist()
    return torch.from_numpy(order).split(BATCH)


def train_plainly(result, make_server_optimizer, weights, momentum):
    model = make_model()
    server = make_server_optimizer(model.parameters())
    _, clients, jobs, rounds = result.trace[:, :4].astype(int).T
    for k in np.unique(rounds):
        server.zero_grad()
        cohort = clients[rounds == k]
        assert len(set(cohort)) == len(cohort) == 3
        for client, job in zip(cohort, jobs[rounds == k], strict=True):
            local = copy.deepcopy(model)
            optimizer = torch.optim.SGD(local.parameters(), lr=0.1, momentum=momentum)
            for number in (2 * job, 2 * job + 1):
                for rows in list_epoch(result.experiment.task, client, number):
                    optimizer.zero_grad()
                    F.cross_entropy(local(X[rows]), Y[rows]).backward()
                    optimizer.step()
            for old, new in zip(model.parameters(), local.parameters(), strict=True):
                change = weights[client] / weights[cohort].sum() * (old - new).detach()
                old.grad = change if old.grad is None else old.grad + change
        server.step()
    return parameters_to_vector(model.parameters()).detach()


SERVERS = {
    "fedavg": partial(torch.optim.SGD, lr=1.0),
    "fedavgm": partial(torch.optim.SGD, lr=1.0, momentum=0.9),
    "fedadam": partial(torch.optim.Adam, lr=0.03, betas=(0.9, 0.99), eps=1e-3),
}


@pytest.mark.parametrize(
    ("name", "momentum", "options"),
    [
        ("fedavg", 0.5, {"mean": "samples"}),
        ("fedavgm", 0.0, {"mean": "samples"}),
        ("fedadam", 0.0, {"sampling": "passes"}),
        ("fedavg", 0.5, {"batch": BATCH // 4, "accumulate": 4}),
    ],
)
def test_sampled_clients_with_local_epochs_equal_a_plain_loop(name, momentum, options):
    result = offbeat.run(
        make_task(**options),
        f"{name}(cohort=3)",
        "5 1..3",
        work="local-steps(epochs=2, fresh=true)",
        optimizer=f"SGD(lr=0.1, momentum={momentum})" if momentum else None,
        stop={"steps": 4},
    )
    weights = np.array(SIZES) if "mean" in options else np.ones(len(SIZES))
    expected = train_plainly(result, SERVERS[name], weights, momentum)
    np.testing.assert_allclose(result.x, expected, rtol=0, atol=1e-12)


@pytest.mark.parametrize(
    ("drop_last", "steps"), [("false", [3, 2, 2, 1, 4]), ("true", [2, 1, 2, 1, 3])]
)
def test_time_and_epochs_follow_the_clients_minibatches(drop_last, steps):
    work = f"local-steps(epochs=1, drop_last={drop_last})"
    result = offbeat.run(make_task(), "fedavg", 5, work=work, stop={"epochs": 3})
    assert (result.final["step"], result.final["epoch"]) == (3, 3)
    _, client, _, _, _, start_s, end_s = result.trace.T
    np.testing.assert_allclose(end_s - start_s, np.array(steps)[client.astype(int)])


@pytest.mark.parametrize("on_outage", ["lose", "reassign", "pause"])
def test_a_cohort_with_outages_resumes_and_replays_exactly(on_outage, tmp_path):
    outages = [offbeat.Outage(worker=i, from_s=10 * i + 3.5, to_s=10 * i + 30) for i in range(8)]
    run = partial(
        offbeat.run,
        "logistic(iris, batch=4, partition=dirichlet(1.0), mean=samples)",
        "fedavgm(cohort=3)",
        offbeat.Fleet(workers=8, outages=outages, on_outage=on_outage),
        work="compressed(bf16, local-steps(epochs=1))",
        scheduler="step(milestones=[3], unit=epochs)",
        evaluate={"steps": 5},
    )
    whole = run(stop={"steps": 20})
    assert on_outage == "pause" or whole.facts["lost"] + whole.facts["reassigned"] > 0
    run(stop={"steps": 7}, folder=tmp_path)
    np.testing.assert_array_equal(offbeat.resume(tmp_path, overrides=["stop.steps=20"]).x, whole.x)
    np.testing.assert_array_equal(offbeat.replay(tmp_path).x, whole.x)


def test_a_cosine_spans_the_rounds_however_rarely_a_client_is_sampled():
    model = nn.Linear(1, 1, bias=False).double()
    data = TensorDataset(torch.ones(200, 1).double(), torch.zeros(200))
    task = offbeat.TorchTask(model, lambda out, _: out.mean(), data, batch=1)
    options = {"work": "local-steps(sgd(lr=1), epochs=1)", "scheduler": "cosine"}
    result = offbeat.run(task, "fedavg(cohort=2)", 50, stop={"steps": 10}, **options)
    rates = (1 + np.cos(np.pi * np.arange(40) / 40)) / 2
    assert model.weight.item() - result.x[0] == pytest.approx(rates.sum())


def test_the_forward_passes_of_a_round_do_not_grow_with_the_number_of_clients():
    class Counted(nn.Linear):
        calls = 0

        def forward(self, x):
            Counted.calls += 1
            return super().forward(x)

    class Watch:
        def __init__(self):
            self.calls = []

        def on_evaluation(self, row):
            self.calls.append(Counted.calls)

    data = TensorDataset(X.repeat(10, 1)[:800], Y.repeat(10)[:800])
    task = offbeat.TorchTask(Counted(4, 3).double(), F.cross_entropy, data, batch=4)
    watch = Watch()
    options = {"stop": {"steps": 3}, "evaluate": {"steps": 1}, "execution": {"path": "serial"}}
    work = "local-steps(epochs=1)"
    result = offbeat.run(task, "fedavg(cohort=5)", 200, work=work, callbacks=[watch], **options)
    assert np.diff(watch.calls)[-1] == 5 + 32  # the cohort's steps, and the evaluated clients
    loss = F.cross_entropy(result.model()(data.tensors[0]), data.tensors[1])
    assert result.final["loss"] == pytest.approx(loss.item())


@pytest.mark.parametrize(
    ("task", "method", "work", "message"),
    [
        ("logistic:iris", "fedavg(cohort=9)", None, "exceeds the 4 workers"),
        ("logistic:iris", "fedavg", "local-steps(steps=3, epochs=1)", "Remove one"),
        ("logistic:iris", "fedavg", "local-steps(drop_last=true)", "applies to epochs"),
        ("logistic:iris", "dylu", "local-steps(epochs=1)", "chooses each job's number"),
        ("quadratic(3)", "fedavg", "local-steps(epochs=1)", "needs a TorchTask"),
        ("logistic(iris, batch=1)", "local-sgd(allreduce=ring)", "local-steps(epochs=1)", "37 to"),
    ],
)
def test_mistakes_are_named(task, method, work, message):
    with pytest.raises(ConfigError, match=message):
        offbeat.run(task, method, 4, work=work, stop={"steps": 1})
