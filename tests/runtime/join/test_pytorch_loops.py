"""Common PyTorch loop patterns, each compared with the same loop without offbeat."""

import copy
import logging
import threading
import time

import numpy as np
import pytest
import torch
from loops import serving, together
from safetensors.torch import save_model
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, prune, vector_to_parameters

import offbeat
from offbeat.runtime.compute.flat import JobExchange

STEPS = 15  # three jobs of five steps
X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()


def make_net(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 2))


def serve(net, workers=1, **options):
    dim = sum(p.numel() for p in net.parameters() if p.requires_grad)
    return serving(f"external({dim})", "local-sgd(lr=1.0)", f"{workers} real", **options)


def take_step(net, optimizer, inputs=X, labels=Y):
    optimizer.zero_grad()
    loss = cross_entropy(net(inputs), labels)
    loss.backward()
    optimizer.step()
    return loss


def train(address, net, step=None, **options):
    """Join and call ``step(net, optimizer, index)`` until the run is over."""
    optimizer, index = torch.optim.SGD(net.parameters(), 0.3), 0
    with offbeat.join(address, net, optimizer, **{"patience_s": 20.0, **options}) as run:
        while not run.over:
            run.step(step(net, optimizer, index) if step else take_step(net, optimizer))
            index += 1
    return run


def rebind_data(net, optimizer, index):
    for p in net.parameters():
        p.data = p.data.clamp(-0.4, 0.4)
    return take_step(net, optimizer)


def rebind_through_a_vector(net, optimizer, index):
    vector_to_parameters(parameters_to_vector(net.parameters()) * 0.99, net.parameters())
    return take_step(net, optimizer)


def transpose_storage(net, optimizer, index):
    net[0].weight.data = net[0].weight.data.t().contiguous().t()
    return take_step(net, optimizer)


def replace_parameters(net, optimizer, index):
    net.load_state_dict(copy.deepcopy(net.state_dict()), assign=True)
    return take_step(net, torch.optim.SGD(net.parameters(), 0.3))


def freeze_then_unfreeze(net, optimizer, index):
    net[0].requires_grad_(index >= 7)
    return take_step(net, optimizer)


def ignore_all_labels_once(net, optimizer, index):
    return take_step(net, optimizer, labels=torch.full_like(Y, -100) if index == 12 else Y)


def overflow_once(net, optimizer, index):
    scaler = torch.amp.GradScaler("cpu", init_scale=16.0)
    optimizer.zero_grad()
    with torch.autocast("cpu", dtype=torch.float16):
        loss = cross_entropy(net(X * (1e6 if index == 12 else 1)), Y)
    scaler.scale(loss).backward()
    scaler.step(optimizer)
    return loss


@pytest.mark.each(3)
@pytest.mark.parametrize(
    "step",
    [
        *(rebind_data, rebind_through_a_vector, transpose_storage, replace_parameters),
        *(freeze_then_unfreeze, ignore_all_labels_once, overflow_once),
    ],
)
def test_one_worker_gives_the_model_and_loss_of_the_plain_loop(step):
    plain = make_net()
    optimizer = torch.optim.SGD(plain.parameters(), 0.3)
    losses = np.array([step(plain, optimizer, index).item() for index in range(STEPS)])
    assert np.isnan(losses).sum() == (step in (ignore_all_labels_once, overflow_once))
    net = make_net()
    with serve(net) as (address, ended):
        train(address, net, step)
    np.testing.assert_allclose(
        ended["result"].x, JobExchange(plain.requires_grad_()).values(), atol=1e-6
    )
    assert ended["result"].final["loss"] == pytest.approx(np.nanmean(losses[-5:]), rel=1e-5)


def test_a_joined_model_can_be_saved_with_safetensors(tmp_path):
    def save(net, optimizer, index):
        save_model(net, tmp_path / "model.safetensors")  # refuses tensors that share a storage
        return take_step(net, optimizer)

    net = make_net()
    with serve(net) as (address, _):
        train(address, net, save)
    assert len({p.untyped_storage().data_ptr() for p in net.parameters()}) == 4


def test_channels_last_is_kept():
    net = nn.Conv2d(3, 4, 2).to(memory_format=torch.channels_last)
    flat, strides = JobExchange(net), net.weight.stride()
    flat.receive(x := np.arange(flat.dim, dtype=np.float32))
    flat.load()
    assert net.weight.stride() == strides
    np.testing.assert_array_equal(net.weight.detach().reshape(-1), x[4:])
    assert not flat.moved().any()


def test_a_job_without_a_finite_loss_records_none_and_warns_once(caplog):
    net = make_net()
    with serve(net) as (address, ended):
        train(address, net, lambda *given: float("nan"))
    assert "loss" not in ended["result"].final
    assert caplog.text.count("none of the 5 losses of this job was finite") == 1


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda net: net[0].requires_grad_(), "0.bias, 0.weight: frozen at offbeat.join and train"),
        (lambda net: net.append(nn.Linear(2, 2)), "3.weight was added, 3.bias was added"),
        (lambda net: prune.identity(net[2], "weight"), "2.weight_orig was added, 2.weight was rem"),
        (lambda net: net[2].double(), r"2.bias is now torch.float64\[2\]"),
    ],
)
def test_a_change_to_the_set_of_trained_parameters_is_refused_by_name(change, message):
    def step(net, optimizer, index):
        if index == 4:
            change(net)
            return take_step(net, optimizer) if net[0].bias.requires_grad else 0.0
        return take_step(net, optimizer)

    net, other = make_net(), make_net()
    net[0].requires_grad_(False), other[0].requires_grad_(False)
    with serve(net) as (address, ended):
        with pytest.raises(offbeat.ConfigError, match=message):
            train(address, net, step)
        train(address, other)
    assert ended["result"].reason == "steps"


def test_a_worker_with_other_frozen_weights_is_refused_by_name():
    first, other = make_net(), make_net()
    first[0].requires_grad_(False), other[0].requires_grad_(False)
    other[0].bias[3] += 1e-6
    with serve(first) as (address, ended):
        with offbeat.join(address, first, torch.optim.SGD(first.parameters(), 0.1)):
            pass
        with pytest.raises(offbeat.Refused, match=r"frozen parameters differ .*: 0\.bias\. Frozen"):
            train(address, other)
        train(address, first)
    assert ended["result"].reason == "steps"


def spoil(net, optimizer, index):
    net[0].weight.data.fill_(float("nan"))
    return 1.0


def test_a_loop_whose_update_ends_the_run_is_told_at_once():
    net = make_net()
    message = r"has diverged: .*worker 0's job 0 is not fin"
    with serve(net) as (address, ended), pytest.raises(offbeat.Diverged, match=message):
        train(address, net, spoil, patience_s=30.0)
    assert isinstance(ended["error"], offbeat.Diverged)


def test_a_loop_whose_update_is_duplicated_by_another_is_told_at_once(caplog):
    nets, both_work = [make_net(), make_net()], threading.Barrier(2, timeout=20)
    with serving("external(44)", "async-local-sgd", "2 real", stop={"steps": 8}) as (at, ended):

        def step(net, optimizer, index):
            if index == 0:
                both_work.wait()
            if net is nets[0] and index == 4:
                return spoil(net, optimizer, index)
            time.sleep(0.01)
            return take_step(net, optimizer)

        together(*(lambda net=net: train(at, net, step) for net in nets))
    assert ended["result"].reason == "steps"
    assert caplog.text.count("the server rejected this worker's update") == 1


@pytest.mark.parametrize("same", [True, False])
def test_workers_that_train_on_the_same_batches_are_warned(same, caplog):
    nets, both_work = [make_net(), make_net()], threading.Barrier(2, timeout=20)

    def step(net, optimizer, index):
        if index == 0:
            both_work.wait()
        time.sleep(0.01)  # or one worker may end the run before the other hears from the server
        rows = slice(None) if same or net is nets[0] else slice(12)
        return take_step(net, optimizer, X[rows], Y[rows])

    with serving("external(44)", "async-local-sgd", "2 real", stop={"steps": 20}) as (at, _):
        runs = together(*(lambda net=net: train(at, net, step) for net in nets))
    assert sorted(run.worker for run in runs) == [0, 1]
    warned = [one for one in caplog.records if "same batches" in one.message]
    assert [one.levelno for one in warned] == [logging.WARNING] * 2 * same  # server and worker
