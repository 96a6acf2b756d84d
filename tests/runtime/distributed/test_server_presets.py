"""What "asgrad" and "delayed-nesterov-auto" derive, in a script and in ``offbeat.run``."""

import numpy as np
import pytest
import torch
from gossip_ranks import N, flatten, make_problem
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, TensorDataset

import offbeat

ADAM = {"lr": 0.01, "betas": [0.8, 0.99], "weight_decay": 0.1}
SGD = {"lr": 0.01, "momentum": 0.8}
UNCORRECTED = "delayed-nesterov-auto(correct_drift=false)"
# A preset and its optimiser, and then the method and the options that take the same steps.
CASES = [
    ("asgrad", "SGD", {"lr": 0.01}, "shuffled(lr=1)", {"lr": 0.01 / N}),
    (UNCORRECTED, "AdamW", ADAM, "dylu(lr=1, momentum=0.21)", ADAM),
    (UNCORRECTED, "SGD", SGD, "dylu(lr=1, momentum=0.37)", SGD),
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
    task = offbeat.TorchTask(
        model, mse_loss, [*map(TensorDataset, inputs, targets, strict=True)], batch=8
    )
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
    [("asgrad()", "gradient"), (UNCORRECTED, "local-steps(steps=8)")],
)
def test_the_simulator_compresses_with_error_feedback(method, work):
    options = method.removesuffix(")") + ("" if method.endswith("()") else ", ")
    got, exact = simulate(f"{options}compressor=int4)", "SGD", SGD), simulate(method, "SGD", SGD)
    expected = simulate(method, "SGD", SGD, work=f"compressed(int4, {work}, feedback=ef14)")
    np.testing.assert_array_equal(flatten(got.model()), flatten(expected.model()))
    assert got.final["bytes"] == expected.final["bytes"]
    assert 0 < np.abs(np.asarray(flatten(got.model()) - flatten(exact.model()))).max() < 0.1


def has_control_variates(rank, method, is_shared):
    """Return whether its state has them, with a loader that is shared or the rank's own."""
    model, inputs, targets = make_problem()
    data = TensorDataset(inputs[rank], targets[rank])
    if is_shared:
        data = TensorDataset(torch.cat(list(inputs)), torch.cat(list(targets)))
    sampler = {"batch_sampler": offbeat.SharedBatchSampler(data, 4)} if is_shared else {}
    loader, inner = DataLoader(data, **sampler), torch.optim.SGD(model.parameters(), **SGD)
    with offbeat.DistributedOptimizer(model, inner, method, local_steps=2) as optimizer:
        for _ in range(24):
            for x, y in optimizer.batches(loader):
                optimizer.zero_grad()
                mse_loss(model(x), y).backward()
                optimizer.step()
        state = optimizer.gather_state_dict()["param_groups"][0]["offbeat"][f"rank {rank}"][0]
    return "drift" in state["server"]


@pytest.mark.parametrize("is_shared", [True, False], ids=["shared", "own"])
@pytest.mark.parametrize("method", ["delayed-nesterov-auto", "dylu", UNCORRECTED])
def test_a_script_corrects_the_drift_unless_its_data_are_shared(method, is_shared, pool):
    is_expected = not is_shared and method != UNCORRECTED
    assert pool.run(has_control_variates, method, is_shared) == [is_expected] * N


def test_a_run_corrects_the_drift_unless_its_data_are_shared_or_stops_if_it_cannot():
    def run(task, method="delayed-nesterov-auto", **settings):
        return offbeat.run(
            task, method, N, optimizer="SGD(lr=0.01)", stop={"steps": 12}, **settings
        )

    for task, corrects in ("logistic:digits", "false"), ("quadratic(5)", "true"):
        explicit = run(task, f"delayed-nesterov-auto(correct_drift={corrects})")
        np.testing.assert_array_equal(run(task).x, explicit.x)
    work = "compressed(int8, local-steps(steps=2))"
    with pytest.raises(offbeat.ConfigError, match="correct_drift=false"):
        run("quadratic(5)", work=work)
    run("quadratic(5)", UNCORRECTED, work=work)


def test_with_balance_the_simulated_jobs_no_longer_queue_at_a_slow_worker():
    settings = {"fleet": "4 1.0 stragglers=1x4", "stop": {"steps": 240}}
    plain, divided = (
        simulate("shuffled-auto", balance=balance, **settings).final["time_s"]
        for balance in (None, "micro-batches")
    )
    assert plain / divided == pytest.approx(4 / 1.25, rel=0.2)  # 5, 5, 5 and 1 micro-batches
