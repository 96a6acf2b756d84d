"""The settings that "motef-auto" derives, in a script and in ``offbeat.run``."""

import logging
import math
from unittest.mock import patch

import numpy as np
import pytest
import torch
from gossip_ranks import N, flatten, make_problem
from torch.nn.functional import mse_loss
from torch.utils.data import TensorDataset
from uneven_quadratics import UnevenQuadratics

import offbeat
from offbeat.runtime.experiment.loading import from_table

FACTOR = math.sqrt(0.2 / 1.8)
ADAM = {"lr": 0.01, "betas": [0.8, 0.99], "weight_decay": 0.1}
# The optimiser, its options, and those with which plain "motef" takes the same steps.
CASES = [
    ("AdamW", ADAM, ADAM | {"lr": 0.01 * FACTOR, "weight_decay": 0.1 / FACTOR}),
    ("Adam", ADAM, ADAM | {"lr": 0.01 * FACTOR}),
    ("SGD", {"lr": 0.01, "momentum": 0.8}, {"lr": 0.01, "momentum": 0.8}),
]
METHODS = [
    ("motef-auto(rate=fixed)", "motef(lr=1, gamma=1, compressor=int4)"),
    (
        "motef-auto(compressor=int1, rate=fixed)",
        "motef(lr=1, gamma=0.1, compressor='blocks(scaled-sign, 128)')",
    ),
]


def train_script(rank, method, name, options):
    model, inputs, targets = make_problem()
    inner = getattr(torch.optim, name)(model.parameters(), **options)
    with offbeat.DistributedOptimizer(model, inner, method, "ring") as optimizer:
        for _ in range(8):
            optimizer.zero_grad()
            mse_loss(model(inputs[rank]), targets[rank]).backward()
            optimizer.step()
    assert inner.param_groups[0]["lr"] == options["lr"]
    return np.asarray(flatten(model))


def simulate(method, name, options, **settings):
    model, inputs, targets = make_problem()
    task = offbeat.TorchTask(
        model, mse_loss, [*map(TensorDataset, inputs, targets, strict=True)], batch=8
    )
    settings = {"fleet": N, "topology": "ring", "stop": {"steps": 8}} | settings
    return offbeat.run(task, method, optimizer={"name": name, **options}, **settings)


@pytest.mark.parametrize(("name", "options", "tuned"), CASES)
@pytest.mark.parametrize(("preset", "spelled_out"), METHODS)
def test_it_equals_motef_with_the_settings_spelled_out(
    preset, spelled_out, name, options, tuned, pool
):
    np.testing.assert_allclose(
        pool.run(train_script, preset, name, options),
        pool.run(train_script, spelled_out, name, tuned),
        atol=1e-10,
    )
    got, expected = simulate(preset, name, options), simulate(spelled_out, name, tuned)
    np.testing.assert_allclose(flatten(got.model()), flatten(expected.model()), atol=1e-10)
    assert sum("lam=0.2 in place of" in note for note in got.notes) == 1
    assert any("motef-auto" in note for note in expected.notes) == (name != "SGD")


def test_the_simulator_divides_the_steps_of_gossip():
    settings = {"fleet": "4 1.0 stragglers=1x4", "stop": {"steps": 60}}
    plain, divided = (
        simulate("motef-auto", "AdamW", ADAM, balance=balance, **settings).final["time_s"]
        for balance in (None, "micro-batches")
    )
    assert plain / divided == pytest.approx(4 / 1.25, rel=0.15)  # 5, 5, 5 and 1 micro-batches


def train_with_a_slow_rank(rank, balance):
    model, inputs, targets = make_problem()
    sgd = torch.optim.SGD(model.parameters(), 0.05)
    method = "motef-auto(compressor=identity)"
    with offbeat.DistributedOptimizer(model, sgd, method, "ring", balance=balance) as optimizer:
        if balance:
            optimizer._replica.stepper.divider._timer.stop = lambda: 4.0 if rank == 0 else 1.0
        for _ in range(8):
            for batches in optimizer.batches([(inputs[rank], targets[rank])], accumulate=4):
                optimizer.zero_grad()
                sum(mse_loss(model(x), y) / 4 for x, y in batches).backward()
                optimizer.step()
    return len(batches), np.asarray(flatten(model))


def test_with_balance_a_node_with_its_own_data_keeps_its_weight(pool):
    counts, models = zip(*pool.run(train_with_a_slow_rank, "micro-batches"), strict=True)
    assert counts == (1, 5, 5, 5)
    np.testing.assert_allclose(models[0], pool.run(train_with_a_slow_rank, None)[0][1], atol=1e-12)


@pytest.mark.parametrize("method", ["motef", "dsgd", "shuffled"])
def test_a_run_of_joined_loops_warns_if_a_default_rate_scales_their_steps(method):
    def has_warning(algorithm):
        table = {"task": "external(20)", "algorithm": algorithm, "work": "own-loop(steps=1)"}
        table |= {"fleet": "2 real", "engine": "zmq", "stop": {"steps": 1}}
        table |= {"topology": "complete"} if algorithm.startswith(("motef", "dsgd")) else {}
        return any("lr=1" in note for note in from_table(table)[0].notes)

    assert has_warning(method)
    assert not has_warning(f"{method}(lr=1)")
    assert not has_warning(f"{method}(lr=0.37)")
    assert not has_warning("diloco")


def count_drift_warnings(rank, method):
    task, model = UnevenQuadratics(4), torch.nn.ParameterList([torch.zeros(512).double()])
    curvature, centre = torch.tensor(task.curvature[rank]), torch.tensor(task.centre[rank])
    sgd = torch.optim.SGD(model.parameters(), 0.01)
    with (
        patch.object(logging.getLogger("offbeat"), "warning") as warn,
        offbeat.DistributedOptimizer(model, sgd, method, "complete") as optimizer,
    ):
        for _ in range(160):
            model[0].grad = curvature * (model[0].detach() - centre)
            optimizer.step()
    return str(warn.call_args_list).count("the nodes are drifting apart")


@pytest.mark.parametrize(
    ("method", "count"), [("motef(gamma=2)", 1), ("choco(gamma=2)", 1), ("motef(gamma=0.2)", 0)]
)
def test_a_script_without_evaluations_says_that_it_drifts_apart(method, count, pool):
    assert pool.run(count_drift_warnings, method) == [count] * 4
