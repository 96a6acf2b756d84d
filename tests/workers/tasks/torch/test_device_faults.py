"""What only goes wrong on a device: placement, ignored labels, memory, and waiting."""

import copy
import io
import pickle

import numpy as np
import pytest
import torch
from devices import DEVICES, count_transfers, simulate_named_device, track_memory  # noqa: F401
from simulated_device import simulate
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

import offbeat
from offbeat.core import tensors
from offbeat.workers.tasks import TorchTask, lm
from offbeat.workers.tasks.torch import device as devices
from offbeat.workers.tasks.torch import gradients as task_gradients
from offbeat.workers.tasks.torch import shortcuts
from offbeat.workers.tasks.torch.execution import Execution
from offbeat.workers.tasks.torch.task_file import torch_file

QUIET = {"progress": False}
FIRST = np.array([0])


def make_data(ignored=0.0, samples=64):
    generator = torch.Generator().manual_seed(0)
    labels = torch.randint(3, (samples,), generator=generator)
    labels[torch.rand(samples, generator=generator) < ignored] = -100
    return TensorDataset(torch.randn(samples, 5, generator=generator), labels)


def make_model(width=4):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, width), nn.Tanh(), nn.Linear(width, 3))


def get_devices(module):
    return {parameter.device for parameter in module.parameters()}


# -- Where a model is trained ------------------------------------------------------------------


@pytest.mark.parametrize("name", DEVICES)
def test_a_model_on_a_device_is_trained_there_and_stays_there(name):
    model = make_model().to(name)
    there = get_devices(model)
    task = TorchTask(model, cross_entropy, make_data(), batch=4)
    result = offbeat.run(task, "pure(lr=0.1)", 2, stop={"steps": 10}, **QUIET)
    assert {task.device} == get_devices(model) == get_devices(result.model()) == there
    on_cpu = TorchTask(make_model(), cross_entropy, make_data(), batch=4)
    expected = offbeat.run(on_cpu, "pure(lr=0.1)", 2, stop={"steps": 10}, **QUIET)
    np.testing.assert_allclose(result.x, expected.x, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize("name", DEVICES)
def test_an_explicit_cpu_is_the_cpu(name):
    model = make_model().to(name)
    task = TorchTask(model, cross_entropy, make_data(), device="cpu")
    assert {task.device} == get_devices(model) == {torch.device("cpu")}


@pytest.mark.parametrize("name", DEVICES)
def test_a_model_on_several_devices_is_reported_unless_one_is_chosen(name, caplog):
    for device in (name, None):
        model = make_model()
        model[0].to(name)
        task = TorchTask(model, cross_entropy, make_data(), device=device)
        assert task.computes_on_device == (device is not None)
        assert ("has parameters on cpu and" in caplog.text) == (device is None)


@pytest.mark.parametrize("name", DEVICES)
def test_a_task_file_whose_model_is_moved_to_the_cpu_says_so(name, tmp_path, caplog):
    file = tmp_path / "model.py"
    file.write_text(
        "import torch\n"
        "def make():\n"
        "    data = torch.utils.data.TensorDataset(torch.randn(20, 2), torch.randn(20, 1))\n"
        f"    return torch.nn.Linear(2, 1).to('{name}'), torch.nn.MSELoss(), data\n"
    )
    assert torch_file(str(file), device=name).computes_on_device
    assert not caplog.text
    assert not torch_file(str(file)).computes_on_device
    assert f'device="{name}' in caplog.text


@pytest.mark.parametrize("target", ["cuda:0", "cpu"])
def test_a_pickled_task_takes_no_memory_on_the_senders_gpu(target):
    """The class weights are captured in a way that ``to`` cannot reach."""
    with simulate("cuda") as simulated:
        loss = nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 3.0]).to("cuda:1")).__call__
        task = TorchTask(make_model().to("cuda:1"), loss, make_data(), batch=4)
        x = task.initial(0)[None]
        expected = task.gradient(x, FIRST, FIRST)[1]
        data = pickle.dumps(task)
        simulated.used.clear()
        unpickler = devices.choose_unpickler("cuda:1", target)(io.BytesIO(data))
        received = devices.adopt_task(unpickler.load(), target)
        np.testing.assert_array_equal(received.gradient(x, FIRST, FIRST)[1], expected)
        assert simulated.used == ({0} if target == "cuda:0" else set())


# -- Ignored labels ----------------------------------------------------------------------------


@pytest.mark.parametrize(("jobs", "accumulate"), [(4, 1), (4, 2), (20, 1)])  # 20 are vmapped
@pytest.mark.parametrize("name", DEVICES)
def test_a_batch_of_ignored_labels_has_no_loss_and_no_gradient(name, jobs, accumulate):
    data = make_data(ignored=0.7)
    options = {"workers": 2, "batch": 2, "accumulate": accumulate, "device": name}
    task = TorchTask(make_model(), cross_entropy, data, **options)
    x = np.tile(task.initial(0), (jobs, 1))
    worker, draw = np.arange(jobs) % 2, np.arange(jobs)
    losses, gradients = task.gradient(x, worker, draw)
    empty = 0
    for rows, loss, gradient in zip(task.rows(worker, draw), losses, gradients, strict=True):
        model = make_model()
        values = []
        for part in np.split(rows, accumulate):
            value = cross_entropy(model(data.tensors[0][part]), data.tensors[1][part])
            (value / accumulate).backward()
            values.append(value.item())
        empty += np.isnan(values).sum()
        expected = torch.cat([parameter.grad.ravel() for parameter in model.parameters()])
        assert loss == pytest.approx(np.nansum(values) / accumulate, rel=1e-4)
        np.testing.assert_allclose(gradient, expected, rtol=1e-4, atol=1e-6)
    assert 0 < empty < jobs * accumulate
    assert np.isnan(task.gradient(x * np.nan, worker, draw)[0]).all()  # divergence still shows


def test_a_compiled_call_survives_a_batch_of_ignored_labels(monkeypatch):
    uncompiled = task_gradients._vmap_gradients  # compiling takes a minute
    monkeypatch.setattr(task_gradients, "_compile_vmap_gradients", lambda: uncompiled)
    found = []
    for compile in (True, False):
        options = {"workers": 16, "batch": 2, "compile": compile}
        task = TorchTask(make_model(), cross_entropy, make_data(ignored=0.7), **options)
        found.append(offbeat.run(task, "minibatch", 16, stop={"steps": 2}, **QUIET).x)
    np.testing.assert_array_equal(*found)


# -- Waiting for the device --------------------------------------------------------------------


@pytest.mark.parametrize(("jobs", "waits"), [(3, 0), (20, 1)])
@pytest.mark.parametrize("name", DEVICES)
def test_gradients_wait_for_the_device_at_most_once_per_vmapped_call(name, jobs, waits):
    task = TorchTask(make_model(), cross_entropy, make_data(), workers=2, batch=4, device=name)
    job = task.load(np.tile(task.initial(0), (jobs, 1))), np.arange(jobs) % 2, np.arange(jobs)
    task.gradient(*job)  # includes the trials
    with count_transfers() as moved:
        task.gradient(*job)
    assert moved.synchronizations == waits


@pytest.mark.parametrize("name", DEVICES)
def test_all_buffers_are_read_in_two_copies(name):
    model = nn.Sequential(make_model(), *(nn.BatchNorm1d(3) for _ in range(10)))
    reference = copy.deepcopy(model)
    task = TorchTask(model, cross_entropy, make_data(), device=name)
    inputs = make_data().tensors[0]
    with task.torch_model.loaded(task.load(task.initial(0))):
        model(inputs.to(name))
        with count_transfers() as moved:
            row = task.torch_model.read_buffers()
    assert moved.synchronizations == 2  # the statistics, and the counters
    reference(inputs)
    found = task.buffer_layout.unpack(row)
    for key, buffer in reference.named_buffers():
        np.testing.assert_allclose(found[key], buffer, rtol=1e-4, atol=1e-6)


# -- Memory ------------------------------------------------------------------------------------


def test_a_large_block_is_pinned_in_pieces(monkeypatch):
    monkeypatch.setattr(tensors, "OVERLAPPED_BYTES", 400)
    monkeypatch.setattr(tensors, "MAX_PINNED_BYTES", 400)
    with simulate("cuda") as simulated:
        for shape, pinned in (((100,), [400, 400]), ((5, 50), [400, 400, 200] * 2)):
            x = np.random.default_rng(0).random(shape, np.float32)
            simulated.pinned_sizes.clear()
            there = tensors.to_device(x, torch.device("cuda:1"))
            np.testing.assert_array_equal(tensors.to_numpy(there), x)
            assert there.is_cuda
            assert simulated.pinned_sizes == pinned


@pytest.mark.parametrize(
    ("workers", "batch", "width", "path"),
    [
        (16, 32, 4096, "vmap"),
        (16, 4096, 4096, "serial"),  # 2 GB of activations, and as much of their gradients
        (2048, 32, 4096, "serial"),
    ],
)
@pytest.mark.parametrize("name", DEVICES)
def test_vmap_is_chosen_on_a_device_only_below_a_fixed_size(name, workers, batch, width, path):
    data = make_data(samples=2048)
    options = {"workers": workers, "batch": batch, "device": name}
    task = TorchTask(make_model(width), cross_entropy, data, **options)
    assert task.with_execution(Execution(), 1, batched=True).execution.path == path
    assert task._gradients.vmaps == (path == "vmap")  # outside a run
    recorded = task.with_execution(Execution(path="vmap"), 1, batched=True)
    assert recorded._gradients.vmaps


@pytest.mark.parametrize(
    "error",
    [
        torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB"),
        RuntimeError("MPS backend out of memory (MPS allocated: 9 GB)"),
        RuntimeError("DefaultCPUAllocator: can't allocate memory: you tried to allocate 9 bytes"),
    ],
)
def test_running_out_of_memory_does_not_change_the_path(monkeypatch, error):
    def fail(*args):
        raise error

    def make_task():
        return TorchTask(make_model(), cross_entropy, make_data(), workers=16, batch=2)

    monkeypatch.setattr(task_gradients, "_vmap_gradients", fail)
    with pytest.raises(offbeat.ComputeError, match=r'16 jobs .* execution.path = "serial"'):
        offbeat.run(make_task(), "minibatch", 16, stop={"steps": 1}, **QUIET)
    monkeypatch.setattr(shortcuts, "stacked", fail)  # in the trial, which decides the path
    with pytest.raises(RuntimeError) as caught:
        make_task().with_execution(Execution(), 1, batched=True)
    assert caught.value is error


@pytest.mark.parametrize("name", DEVICES)
def test_one_gradient_needs_two_models_of_memory(name):
    """These are the result, which first holds the module's copy of x, and autograd's gradients."""
    model = nn.Sequential(make_model(), nn.Linear(3, 512), nn.Linear(512, 512), nn.Linear(512, 3))
    task = TorchTask(model, cross_entropy, make_data(), batch=2, device=name)
    x = task.load(task.initial(0)[None])
    with track_memory(name) as memory:
        task.gradient(x, FIRST, FIRST)
    assert 2 <= memory.peak_bytes / x.nbytes < 2.1


class HalfSquare(torch.autograd.Function):
    """Its gradient is the parameter's own memory."""

    @staticmethod
    def forward(context, weight):
        context.weight = weight
        return weight.square().sum() / 2

    @staticmethod
    def backward(context, grad):
        return context.weight.detach()


class Aliasing(nn.Module):
    def __init__(self, loss):
        super().__init__()
        self.first = nn.Parameter(torch.tensor([1.0, 2.0]))
        self.second = nn.Parameter(torch.tensor([3.0, 4.0]))
        self.loss = loss

    def forward(self, inputs):
        return self.loss(self).expand(len(inputs))


@pytest.mark.parametrize(
    ("loss", "value", "gradient"),
    [
        (lambda model: HalfSquare.apply(model.second), 12.5, [0, 0, 3, 4]),
        (lambda model: model.second[1], 4.0, [0, 0, 0, 1]),
    ],
)
def test_a_loss_or_gradient_may_be_a_view_of_a_parameter(loss, value, gradient):
    task = TorchTask(Aliasing(loss), lambda outputs, targets: outputs[0], make_data(), batch=2)
    losses, gradients = task.gradient(task.initial(0)[None], FIRST, FIRST)
    assert (losses.tolist(), gradients.tolist()) == ([value], [gradient])


def test_only_a_private_task_keeps_its_initial_parameters_once():
    def shares(task):
        parameters = task.module.parameters()
        return {np.shares_memory(p.detach().numpy(), task._initial) for p in parameters}

    task = TorchTask(make_model(), cross_entropy, make_data(), batch=4)
    private = devices.adopt_task(pickle.loads(pickle.dumps(task)))
    assert (shares(task), shares(private)) == ({False}, {True})
    assert shares(lm(length=16, batch=2)) == {True}
    found = [offbeat.run(one, "pure", 2, stop={"steps": 5}, **QUIET) for one in (task, private)]
    np.testing.assert_array_equal(found[0].x, found[1].x)
    found[1].model()
    np.testing.assert_array_equal(private.initial(0), task.initial(0))


@pytest.mark.parametrize("name", DEVICES)
def test_a_finite_tensor_is_recognised_without_a_temporary(name):
    x = torch.ones(2**16, device=name)
    with track_memory(name) as memory:
        assert tensors.is_finite(x)
    assert memory.peak_bytes < len(x) / 8
    assert tensors.is_finite(x * 3e38)  # the sum overflows
    for values in ([np.nan, 1], [np.inf, 1], [np.inf, -np.inf]):
        x[5], x[-1] = values
        assert not tensors.is_finite(x)
