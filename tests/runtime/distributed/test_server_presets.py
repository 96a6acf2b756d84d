"""What "shuffled-auto" and "delayed-nesterov-auto" derive, in a script and in ``offbeat.run``."""

import numpy as np
import pytest
import torch
from gossip_ranks import N, flatten, make_problem
from torch.nn.functional import mse_loss
from torch.utils.data import TensorDataset

import offbeat

ADAM = {"lr": 0.01, "betas": [0.8, 0.99], "weight_decay": 0.1}
SGD = {"lr": 0.01, "momentum": 0.8}
# A preset and its optimiser, and then the method and the options that take the same steps.
CASES = [
    (
        "shuffled-auto(rate=fixed)",
        "AdamW",
        ADAM,
        "shuffled",
        ADAM | {"lr": 0.01 / N, "betas": [0.0, 0.99]},
    ),
    ("shuffled-auto", "SGD", SGD, "shuffled", {"lr": 0.01 / 0.36 / N}),
    ("delayed-nesterov-auto", "AdamW", ADAM, "dylu(lr=1, momentum=0.21)", ADAM),
    ("delayed-nesterov-auto", "SGD", SGD, "dylu(lr=1, momentum=0.37)", SGD),
]


def train_script(rank, method, name, options):
    model, inputs, targets = make_problem()
    inner = getattr(torch.optim, name)(model.parameters(), **options)
    steps = {"local_steps": 8} if method.startswith("dylu") else {}
    with offbeat.DistributedOptimizer(model, inner, method, **steps) as optimizer:
        for _ in range(20):
            optimizer.zero_grad()
            mse_loss(model(inputs[rank]), targets[rank]).backward()
            optimizer.step()
    assert inner.param_groups[0]["lr"] == options["lr"]
    return np.asarray(flatten(model))


def simulate(method, name="AdamW", options=ADAM, **settings):
    model, inputs, targets = make_problem()
    task = offbeat.TorchTask(model, mse_loss, [*map(TensorDataset, inputs, targets)], batch=8)
    work = {"work": "local-steps(steps=8)"} if method.startswith("dylu") else {}
    settings = {"fleet": N, "stop": {"steps": 16}} | work | settings
    return offbeat.run(task, method, optimizer={"name": name, **options}, **settings)


@pytest.mark.parametrize(("preset", "name", "options", "spelled_out", "tuned"), CASES)
def test_a_preset_equals_its_settings_spelled_out(preset, name, options, spelled_out, tuned, pool):
    np.testing.assert_allclose(
        pool.run(train_script, preset, name, options),
        pool.run(train_script, spelled_out, name, tuned),
        atol=1e-10,
    )
    got, expected = simulate(preset, name, options), simulate(spelled_out, name, tuned)
    np.testing.assert_allclose(flatten(got.model()), flatten(expected.model()), atol=1e-10)
    assert sum(note.startswith(f"{preset.partition('(')[0]}: ") for note in got.notes) == 1


@pytest.mark.parametrize(
    ("method", "work"),
    [("shuffled-auto", "gradient"), ("delayed-nesterov-auto", "local-steps(steps=8)")],
)
def test_the_simulator_compresses_with_error_feedback(method, work):
    got, exact = simulate(f"{method}(compressor=int4)"), simulate(method)
    expected = simulate(method, work=f"compressed(int4, {work}, feedback=ef14)")
    np.testing.assert_array_equal(flatten(got.model()), flatten(expected.model()))
    assert got.final["bytes"] == expected.final["bytes"]
    assert 0 < np.abs(np.asarray(flatten(got.model()) - flatten(exact.model()))).max() < 0.1


def test_with_balance_the_simulated_jobs_no_longer_queue_at_a_slow_worker():
    settings = {"fleet": "4 1.0 stragglers=1x4", "stop": {"steps": 240}}
    plain, divided = (
        simulate("shuffled-auto", balance=balance, **settings).final["time_s"]
        for balance in (None, "micro-batches")
    )
    assert plain / divided == pytest.approx(4 / 1.25, rel=0.2)  # 5, 5, 5 and 1 micro-batches
