"""Workers' state as the optimiser's storage, on the host and on a device."""

from functools import partial

import numpy as np
import pytest
import torch
from devices import DEVICES, count_transfers, simulate_named_device, track_memory  # noqa: F401
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import parameters_to_vector
from torch.utils.data import TensorDataset

import offbeat
from offbeat.core.tensors import is_tensor, to_numpy
from offbeat.workers.tasks.torch.execution import POOL, JobPool
from offbeat.workers.work.batching import update_jobs
from offbeat.workers.work.contract import SCALARS, TENSORS, Gradient, copy_rows
from offbeat.workers.work.device_state import accepts_tensors, move_worker_state

ADAMW = partial(torch.optim.AdamW, lr=0.01)


class Noise(nn.Module):
    is_on = False

    def forward(self, x):
        return x + torch.randn_like(x) if Noise.is_on else x


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(31, 127), nn.Tanh(), Noise(), nn.Linear(127, 31))


def make_experiment(device="cpu", method="dsgd", n=4, **options):
    model = make_model()
    data = TensorDataset(torch.randn(64, 31), torch.randint(31, (64,)))
    task = offbeat.TorchTask(model, F.cross_entropy, data, batch=2, device=device)
    if method == "dsgd":
        options["topology"] = "ring"
    return offbeat.run(task, method, n, stop={"steps": 1}, **options).experiment


def start(experiment):
    x = experiment.task.initial(0)
    n = experiment.task.workers
    return np.tile(x, (n, 1)), experiment.work.init_state(n, x)


def run_jobs(experiment, x, state, draw=0):
    k = len(x)
    job = np.arange(k), np.full(k, draw), np.full(k, experiment.work.steps)
    return update_jobs(experiment.work, experiment.task, x, *job, state)[1]


def test_the_optimiser_steps_on_the_workers_row_itself():
    addresses = []

    def watched(parameters):
        optimizer = ADAMW(parameters)
        optimizer.register_step_post_hook(
            lambda one, *_: addresses.append(next(iter(one.state.values()))["exp_avg"].data_ptr())
        )
        return optimizer

    experiment = make_experiment(optimizer=watched)
    x, state = start(experiment)
    run_jobs(experiment, x, state)
    addresses.clear()
    run_jobs(experiment, x, state, 1)
    assert addresses == [row.ctypes.data for row in state[TENSORS]]


def test_read_only_inputs_stay_unchanged():
    experiment = make_experiment(optimizer=ADAMW)
    x, state = start(experiment)
    frozen = copy_rows(state)
    given = dict(frozen)
    for array in (x, *frozen.values()):
        array.flags.writeable = False
    for draw in range(2):
        expected = run_jobs(experiment, x, state, draw)
        np.testing.assert_array_equal(run_jobs(experiment, x, given, draw), expected)
    assert not any(rows.any() for rows in frozen.values())
    np.testing.assert_array_equal(x, start(experiment)[0])


def test_jobs_that_threads_repeat_step_their_optimiser_once(monkeypatch):
    experiment = make_experiment(n=11, optimizer=ADAMW)
    monkeypatch.setattr(Noise, "is_on", True)
    x, expected_state = start(experiment)
    state = copy_rows(expected_state)
    expected = run_jobs(experiment, x, expected_state)
    pool = JobPool(experiment.task.torch_model, 2, 1)
    token = POOL.set(pool)
    try:
        updates = run_jobs(experiment, x, state)
    finally:
        POOL.reset(token)
        pool.close()
    assert pool.conflicts == 2
    np.testing.assert_array_equal(updates, expected)
    np.testing.assert_equal(state, expected_state)


@pytest.mark.parametrize("name", DEVICES)
def test_a_batch_on_a_device_holds_one_job_at_a_time_and_copies_no_model(name):
    experiment = make_experiment(name, n=16, optimizer=ADAMW)
    x, state = start(experiment)
    model_bytes = x[0].nbytes
    x = experiment.task.load(x)
    state = move_worker_state(experiment.work, state, x.device)
    run_jobs(experiment, x, state)
    with count_transfers() as moved, track_memory(name) as memory:
        run_jobs(experiment, x, state, 1)
    assert moved.bytes_moved < 0.1 * model_bytes
    assert memory.peak_bytes < (16 + 6) * model_bytes  # the updates, and one job


WORKS = [
    {"work": "gradient", "weight_decay": 0.1},
    {"work": "local-steps(adamw, steps=2, clip=1.0)"},
    {"work": "local-steps(microadam, steps=2)"},
    {"work": "local-steps(steps=2)", "optimizer": ADAMW},
    {"work": "fedprox(steps=2)", "scheduler": "cosine(total=10)"},
    {"work": "extragradient(momentum=-0.5)"},
    {"work": "delta-steps(steps=2)"},
    {"work": "entropy-sgd(steps=2)"},
    {"work": "compressed(topk(0.1), feedback=ef21)"},
    {"work": "compressed(topk(0.1), feedback=ef14)"},
    {"work": "compressed(topk(0.1), feedback=false)"},
]


@pytest.mark.cover
@pytest.mark.each(7)
@pytest.mark.parametrize("name", DEVICES)
@pytest.mark.parametrize("options", WORKS, ids=lambda options: options["work"])
def test_models_and_state_may_each_be_on_the_host_or_the_device(name, options):
    experiment = make_experiment(name, "fedavg", **options)
    assert accepts_tensors(experiment.work)
    results = []
    for moves_models, moves_state in np.ndindex(2, 2):
        x, state = start(experiment)
        if moves_models:
            x = experiment.task.load(x)
        if moves_state:
            state = move_worker_state(experiment.work, state, experiment.task.device)
            assert all(is_tensor(state[key]) == (state[key].nbytes > 1000) for key in state)
        updates = [run_jobs(experiment, x, state, draw) for draw in (0, 2)][-1]
        assert is_tensor(updates) == moves_models
        results.append(to_numpy(updates))
    for result in results[1:]:
        np.testing.assert_allclose(result, results[0], rtol=1e-3, atol=1e-6)


def test_custom_and_host_works_get_numpy():
    class Mine(Gradient):
        def init_state(self, n, x):
            return {TENSORS: np.zeros((n, len(x)))}

    work = Mine()
    state = work.init_state(2, np.zeros(3))
    assert not accepts_tensors(work)
    assert move_worker_state(work, state, torch.device("cpu"))[TENSORS] is state[TENSORS]
    assert not accepts_tensors(make_experiment(method="fedavg", work="personal('3')").work)


@pytest.mark.each(3)
@pytest.mark.parametrize("name", ["cpu", *DEVICES])
@pytest.mark.parametrize(
    ("optimizer", "clip"),
    [
        (ADAMW, None),
        (ADAMW, 1.0),
        (partial(torch.optim.SGD, lr=0.1, momentum=0.9, nesterov=True, foreach=True), None),
    ],
)
def test_the_mean_optimizer_equals_pytorch_and_leaves_its_inputs(name, optimizer, clip):
    work = f"local-steps(steps=1, clip={clip})" if clip else "gradient"
    experiment = make_experiment(name, "allreduce", optimizer=optimizer, work=work)
    mean_optimizer = experiment.mean_optimizer
    load = np.asarray if name == "cpu" else experiment.task.load
    plain = nn.Parameter(parameters_to_vector(make_model().parameters()))
    reference = optimizer([plain])
    x = load(experiment.task.initial(0))
    state = mean_optimizer.init_state(x)
    for index in range(3):
        plain.grad = torch.randn_like(plain)
        gradient = load(plain.grad.numpy().copy())
        if index == 1:  # as after a restore
            state = {key: to_numpy(values).copy() for key, values in state.items()}
            for values in state.values():
                values.flags.writeable = False
        inputs = [x, gradient, *state.values()]
        before = [to_numpy(one).copy() for one in inputs]
        rows, after = mean_optimizer.step(x[None][[0, 0]], gradient[None][[0, 0]], state, index)
        np.testing.assert_equal([to_numpy(one) for one in inputs], before)
        x = mean_optimizer.step_in_place(x, gradient, state, index)
        np.testing.assert_equal([to_numpy(one) for one in inputs[:2]], before[:2])
        np.testing.assert_array_equal(to_numpy(rows), [to_numpy(x)] * 2)
        for key in state:
            np.testing.assert_array_equal(to_numpy(after[key]), to_numpy(state[key]))
        assert is_tensor(x) == is_tensor(state[TENSORS]) == (name != "cpu")
        assert not is_tensor(state[SCALARS])
        if clip:
            nn.utils.clip_grad_norm_([plain], clip)
        reference.step()
        np.testing.assert_allclose(to_numpy(x), plain.detach(), rtol=0, atol=1e-6)


@pytest.mark.parametrize("name", DEVICES)
def test_fused_step_counters_follow_a_model_that_a_peer_has_moved(name):
    devices = []

    def fused(parameters):
        optimizer = ADAMW(parameters, fused=True)
        optimizer.register_step_post_hook(
            lambda one, *_: devices.extend(entry["step"].device for entry in one.state.values())
        )
        return optimizer

    experiment = make_experiment("cpu", "allreduce", optimizer=fused)
    experiment.task.to(name)
    x = experiment.task.initial(0)
    state = experiment.mean_optimizer.init_state(x)
    for index in range(2):
        devices.clear()
        x = experiment.mean_optimizer.step_in_place(x, np.ones_like(x), state, index)
    assert {device.type for device in devices} == {name.partition(":")[0]}
