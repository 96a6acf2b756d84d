"""``offbeat.weights`` returns a model that loads strictly, whatever the module is made of."""

import pickle
import warnings

import numpy as np
import pytest
import safetensors.numpy
import safetensors.torch
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.nn.utils import parametrizations, prune

import offbeat
from offbeat.core import shapes
from offbeat.runtime.compute.loop_model import average_buffers
from offbeat.runtime.run import checkpoint
from offbeat.runtime.run.model_files import CONSTANTS, write_model_files


def stack():
    return nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 3))


def frozen():
    net = stack()
    net[0].requires_grad_(False)
    return net


def frozen_bfloat16():
    net = frozen()
    net[0].bfloat16()
    return net


def tied(trainable=True):
    net = stack()
    net[2].weight = net[0].weight.requires_grad_(trainable)
    return net


def reused_batchnorm():
    net = stack()
    return net.append(net[1])


def odd_buffers():
    net = stack()
    net.register_buffer("mask", torch.rand(3) > 0.5)
    net.register_buffer("scalar", torch.rand(()).half())
    net.register_buffer("transposed", torch.rand(2, 3).t())
    net.register_buffer("empty", torch.empty(0, 2))
    net.register_buffer("cache", torch.rand(2), persistent=False)
    return net


def reparametrised():
    net = stack()
    parametrizations.spectral_norm(net[0])
    prune.random_unstructured(net[2], "weight", 0.5)
    return net


def child_called_module():
    return nn.ModuleDict({"module": stack(), "teacher": stack().requires_grad_(False)})


MODELS = {
    **{make.__name__: make for make in (stack, frozen, frozen_bfloat16, tied, reused_batchnorm)},
    **{make.__name__: make for make in (odd_buffers, reparametrised, child_called_module)},
    "tied_and_frozen": lambda: tied(trainable=False),
    "checkpoint_wrapper": lambda: nn.Sequential(checkpoint_wrapper(frozen())),
}


def save_run(folder, net, extra=()):
    """Write a run folder whose checkpoint holds ``net`` after a change to all that trains."""
    trained = [(name, p) for name, p in net.named_parameters() if p.requires_grad]
    changing = {k: v for k, v in net.named_buffers() if "running" in k or "tracked" in k}
    trained = [*trained, *extra]
    write_model_files(folder, net, [(name, tuple(p.shape)) for name, p in trained], changing)
    for tensor in [*(p for _, p in trained), *changing.values()]:
        tensor.data += 1
    x = torch.cat([p.detach().reshape(-1) for _, p in trained]).numpy()
    buffers = {name: value.numpy() for name, value in changing.items()}
    checkpoint.write(folder / "checkpoint", 1, {"x": x, "buffers": buffers})


def assert_same_state(one, other):
    torch.testing.assert_close(one.state_dict(), other.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("kind", MODELS)
@pytest.mark.parametrize("saved_wrapped", [False, True])
def test_the_saved_model_loads_strictly(kind, saved_wrapped, tmp_path):
    net = MODELS[kind]()
    save_run(tmp_path, nn.DataParallel(net) if saved_wrapped else net)
    plain, wrapped, converted = (MODELS[kind]() for _ in range(3))
    plain.load_state_dict(offbeat.weights(tmp_path), strict=True)
    parallel = nn.DataParallel(wrapped)
    parallel.load_state_dict(offbeat.weights(tmp_path, parallel), strict=True)
    arrays = offbeat.weights(tmp_path, converted)
    converted.load_state_dict({k: torch.from_numpy(v) for k, v in arrays.items()}, strict=True)
    for loaded in (plain, wrapped, converted):
        assert_same_state(loaded, net)


@pytest.mark.each(3)
@pytest.mark.parametrize("make", [frozen, tied, reused_batchnorm, odd_buffers, reparametrised])
@pytest.mark.parametrize(("method", "topology"), [("pure(lr=0.05)", None), ("dsgd", "ring")])
def test_a_torch_tasks_folder_has_the_results_model(make, method, topology, tmp_path):
    torch.manual_seed(0)
    data = torch.utils.data.TensorDataset(torch.randn(48, 3) + 2, torch.arange(48) % 3)
    task = offbeat.TorchTask(make(), nn.functional.cross_entropy, data, batch=8)
    result = offbeat.run(task, method, 3, topology, stop={"steps": 6}, folder=tmp_path)
    loaded = make()
    loaded.load_state_dict(offbeat.weights(tmp_path), strict=True)
    assert_same_state(loaded, result.model())
    assert loaded[1].running_mean.any()


def test_parameters_of_the_loss_are_left_out(tmp_path):
    save_run(tmp_path, net := stack(), extra=[("<loss>.scale", torch.ones(2))])
    assert set(offbeat.weights(tmp_path)) == set(offbeat.weights(tmp_path, net))
    assert set(offbeat.weights(tmp_path)) == set(net.state_dict())


def test_values_still_behave_as_numpy_arrays(tmp_path):
    save_run(tmp_path, net := stack())
    bias = offbeat.weights(tmp_path)["0.bias"]
    assert isinstance(bias.sum(), np.float32)
    assert type(pickle.loads(pickle.dumps(bias))) is np.ndarray
    for convert in (torch.from_numpy, torch.as_tensor, torch.tensor, lambda v: torch.cat([v])):
        assert torch.equal(convert(bias), net[0].bias)


def test_the_state_is_saved_and_loaded_by_torch_and_safetensors(tmp_path):
    for index, make in enumerate((stack, tied)):
        (folder := tmp_path / str(index)).mkdir()
        save_run(folder, net := make())
        state = offbeat.weights(folder)
        torch.save({"model": state}, tmp_path / "model.pt")
        safetensors.numpy.save_file(state, tmp_path / "arrays")
        safetensors.torch.save_file(offbeat.weights(folder, tensors=True), tmp_path / "tensors")
        for loaded in (
            torch.load(tmp_path / "model.pt")["model"],
            safetensors.torch.load_file(tmp_path / "arrays"),
            safetensors.torch.load_file(tmp_path / "tensors"),
        ):
            torch.testing.assert_close(loaded, dict(net.state_dict()), rtol=0, atol=0)


def test_an_older_folder_returns_what_it_has_and_names_the_rest(tmp_path):
    net, loaded = tied(), tied()
    save_run(tmp_path, net)
    (tmp_path / CONSTANTS).unlink()
    x = checkpoint.read(tmp_path / "checkpoint")[0]["x"]
    checkpoint.write(tmp_path / "checkpoint", 2, {"x": x})
    with warnings.catch_warnings(action="error"):
        assert list(offbeat.weights(tmp_path)) == [name for name, _ in net.named_parameters()]
    with pytest.warns(UserWarning, match="did not save 1.running_mean, 1.running_var, 1.num_b"):
        state = offbeat.weights(tmp_path, loaded)
    assert not loaded.load_state_dict(state, strict=False).unexpected_keys
    assert torch.equal(loaded[2].weight, net[0].weight)


def test_state_that_is_not_a_dense_tensor_is_reported_as_missing(tmp_path):
    class Unusual(nn.Linear):
        def get_extra_state(self):
            return {"version": 2}

    net = Unusual(2, 2)
    net.register_buffer("adjacency", torch.eye(2).to_sparse())
    save_run(tmp_path, net)
    with pytest.warns(UserWarning, match="did not save adjacency, _extra_state"):
        assert list(offbeat.weights(tmp_path, net)) == ["weight", "bias"]


@pytest.mark.parametrize("name", [CONSTANTS, shapes.FILE])
def test_a_damaged_file_is_reported(name, tmp_path):
    save_run(tmp_path, frozen())
    (tmp_path / name).write_bytes((tmp_path / name).read_bytes()[:-5])
    with pytest.raises(offbeat.StorageError, match=f"{name}: cannot be read"):
        offbeat.weights(tmp_path)


def test_buffers_are_averaged_over_the_workers_whose_values_are_finite():
    def worker(mean, count):
        constants = {"mask": np.array([0, -np.inf]), "third": np.array(0.1)}
        return {"mean": np.float32([mean]), "count": np.array(count), **constants}

    average = average_buffers([worker(1, 5), worker(np.nan, 6), worker(4, 9)])
    np.testing.assert_equal(average, worker(2.5, 5))
    assert average["mean"].dtype == np.float32
