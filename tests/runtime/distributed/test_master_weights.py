"""Optimisers that step their own copy of the weights, against torch's AdamW, which has none."""

import json
from functools import partial

import master_optimizers as kinds
import numpy as np
import pytest
import torch
from forked_launches import launch_functions
from gossip_ranks import METHODS, N, flatten, make_problem, save_and_load
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import TensorDataset

import offbeat

WIDE = pytest.mark.wide
PLAIN = partial(torch.optim.AdamW, weight_decay=0.0)
MOTEF = "motef-auto(compressor=identity)"
DILOCO = "diloco(allreduce=ring)"
WITHOUT_GRAPH = ("asgrad", "shuffled", "delayed", "allreduce", "diloco", "local-sgd", "async")


def wrap(model, inner, method, **options):
    graph = "chain" if method == "relaysgd" else "ring"
    topology = None if method.startswith(WITHOUT_GRAPH) else graph
    return offbeat.DistributedOptimizer(model, inner, method, topology, **options)


def train(rank, kind, method, local_steps=1, dtype=torch.float64, resume_at=None):
    """Return the weights after nine steps, and one more of the plain optimiser."""
    model, inputs, targets = make_problem()
    next(model.to(dtype).parameters()).data.add_(rank * (kind is kinds.EagerAdamW))
    inner = kind(model.parameters(), 0.01)
    optimizer = wrap(model, inner, method, local_steps=local_steps)
    for step in range(10):
        if step == resume_at:
            saved = save_and_load(optimizer.state_dict())
            inner = kind(model.parameters(), 0.01)
            optimizer = wrap(model, inner, method, local_steps=local_steps)
            optimizer.load_state_dict(saved)
        if step == 9:
            optimizer.close()
            optimizer = inner
            inner.state_dict()
        optimizer.zero_grad()
        mse_loss(model(inputs[rank].to(dtype)), targets[rank].to(dtype)).backward()
        optimizer.step()
    return np.asarray(flatten(model.double()))


@pytest.mark.each(6)
@pytest.mark.parametrize("name", [name for name, row in METHODS.items() if row[1]])
def test_a_synchronous_method_gives_the_weights_of_torchs_adamw(name, pool):
    method, _, local_steps = METHODS[name]
    expected = pool.run(train, PLAIN, method, local_steps)
    found = pool.run(train, kinds.EagerAdamW, method, local_steps)
    np.testing.assert_allclose(found, expected, atol=1e-7)


def push_constantly(rank, kind, dtype, method, local_steps):
    """Return how far weights of 1 move, by steps of a quarter of bfloat16's spacing."""
    model = nn.Linear(8, 1, bias=False, dtype=dtype)
    nn.init.ones_(model.weight)
    with wrap(model, kind(model.parameters(), 2**-10), method, local_steps=local_steps) as wrapper:
        for step in range(1, 65):
            model.weight.grad = torch.ones_like(model.weight)
            wrapper.step()
            if step % 8 == 0:
                wrapper.synchronize()
    return 1 - model.weight.float().mean().item()


@pytest.mark.parametrize(
    ("method", "local_steps"),
    [
        ("asgrad", 1),
        (MOTEF, 1),
        ("delayed-nesterov-auto", 8),
        pytest.param(DILOCO, 8, marks=WIDE),
        pytest.param("async-diloco", 8, marks=WIDE),
        pytest.param("async-allreduce", 1, marks=WIDE),
        pytest.param("dsgd", 1, marks=WIDE),
    ],
)
def test_bfloat16_weights_move_as_far_as_float32_weights(method, local_steps, pool):
    expected = pool.run(push_constantly, PLAIN, torch.float32, method, local_steps)[0]
    found = pool.run(push_constantly, kinds.MasterAdamW, torch.bfloat16, method, local_steps)[0]
    assert expected > 0.03
    assert found == pytest.approx(expected, abs=2**-8)


@pytest.mark.parametrize(
    ("kind", "method", "local_steps"),
    [
        (kinds.MasterAdamW, DILOCO, 3),
        (kinds.MasterAdamW, MOTEF, 1),
        (kinds.StrictAdamW, MOTEF, 1),
    ],
)
def test_a_resumed_run_is_bitwise_identical(kind, method, local_steps, pool):
    run = partial(pool.run, train, kind, method, local_steps, torch.bfloat16)
    np.testing.assert_array_equal(run(6), run(None))


def expect_refusal(rank, kind, method):
    with pytest.raises(offbeat.ConfigError) as caught:
        train(rank, kind, method, dtype=torch.bfloat16)
    return str(caught.value)


@pytest.mark.each(4)
@pytest.mark.parametrize(
    ("kind", "method", "text"),
    [
        (kinds.FlatAdamW, "dsgd", "in optimizer.flat,"),
        (kinds.OtherKeyAdamW, MOTEF, "in optimizer.state[...]['exact'],"),
        (kinds.NestedAdamW, DILOCO, "in optimizer.inner.param_groups"),
        (kinds.ScaledAdamW, "dsgd", "not a float32 copy"),
    ],
)
def test_master_weights_that_cannot_be_updated_are_refused(kind, method, text, pool):
    assert all(text in message for message in pool.run(expect_refusal, kind, method))
    pool.restart()


@pytest.mark.parametrize(
    ("kind", "like", "method"),
    [
        (kinds.AveragingAdamW, torch.optim.AdamW, "dsgd"),
        (kinds.FlatAdamW, kinds.MasterAdamW, "allreduce"),
    ],
)
def test_a_harmless_copy_is_left_alone(kind, like, method, pool):
    found, expected = (pool.run(train, one, method, 1, torch.bfloat16) for one in (kind, like))
    np.testing.assert_array_equal(found, expected)


@WIDE
@pytest.mark.parametrize("method", ["allreduce", "shuffled-auto"])
def test_a_launched_run_resumes_with_all_digits_of_its_master_weights(method, tmp_path):
    for pause_at in 8, None:
        options = {"kind": "MasterAdamW", "method": method, "pause_at": pause_at}
        codes = launch_functions(tmp_path, "master_optimizers.train_machine", options, options)
        assert codes == [0, 0]
    # Under AsGrad, both machines may begin the run's last batch, and both gradients are applied.
    gradients = json.loads((tmp_path / "a" / "summary.json").read_text())["gradients"]
    assert gradients in ((48,) if method == "allreduce" else (48, 49))
    for name in "ab":
        found = torch.load(tmp_path / f"{name}.pt")
        np.testing.assert_allclose(found, 1 - gradients / 2 * 0.003, atol=1e-5)


@WIDE
@pytest.mark.parametrize(
    ("kind", "method", "text"),
    [
        ("FlatAdamW", "allreduce", "state_dict() lacks them"),
    ],
)
def test_launch_refuses_master_weights_that_would_be_wrong(kind, method, text, tmp_path):
    options = {"kind": kind, "method": method}
    assert launch_functions(tmp_path, "master_optimizers.train_machine", options, options) == [2, 2]
    assert text in (tmp_path / "a.log").read_text()


def simulate(kind, method):
    model, inputs, targets = make_problem()
    task = offbeat.TorchTask(
        model, mse_loss, [*map(TensorDataset, inputs, targets, strict=True)], batch=12
    )
    options = {} if method.startswith(WITHOUT_GRAPH) else {"topology": "ring"}
    optimizer = partial(kind, lr=0.01)
    return offbeat.run(task, method, N, optimizer=optimizer, stop={"steps": 8}, **options).x


@pytest.mark.parametrize("method", ["dsgd", MOTEF, "asgrad", "delayed-nesterov-auto"])
def test_the_simulator_gives_the_weights_of_torchs_adamw(method):
    found = simulate(kinds.MasterAdamW, method)
    subclass = partial(kinds.StrictAdamW, weight_decay=0)  # which takes whole steps too
    plain = subclass if method == "asgrad" else PLAIN
    np.testing.assert_allclose(found, simulate(plain, method), atol=1e-9)


@pytest.mark.parametrize("method", ["dsgd", MOTEF, "delayed-nesterov-auto"])
def test_the_simulator_refuses_a_copy_that_would_undo_the_averaging(method):
    with pytest.raises(offbeat.ConfigError, match="OtherKeyAdamW overwrites the weights"):
        simulate(kinds.OtherKeyAdamW, method)


def test_the_all_reduce_takes_a_copy_that_the_simulator_cannot_update():
    found = simulate(kinds.OtherKeyAdamW, "allreduce")
    np.testing.assert_allclose(found, simulate(PLAIN, "allreduce"), atol=1e-9)
