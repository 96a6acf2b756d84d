"""How a model's execution path is chosen, that it changes no result, and buffer edge cases."""

import numpy as np
import pytest
import torch
from plain_torch import Worker
from torch import nn
from torch.nn import functional as F
from torch.utils.data import Dataset
from torch_models import build, convolutional, images, mlp, vectors

import offbeat
from offbeat import ConfigError
from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.compression.contract import HEADER
from offbeat.algorithms.gossip import Gossip
from offbeat.runtime.compute import in_process
from offbeat.runtime.experiment.fitting import get_own_topology
from offbeat.workers.tasks.convnets import build_resnet


@pytest.fixture(autouse=True)
def two_cores():
    before = torch.get_num_threads()
    torch.set_num_threads(2)
    yield
    torch.set_num_threads(before)


def run(parts, fleet=16, **options):
    task = offbeat.TorchTask(*parts, batch=8)
    return offbeat.run(task, "dsgd", fleet, "ring", **{"stop": {"steps": 3}} | options)


@pytest.mark.each(3)
@pytest.mark.parametrize(
    ("kind", "path", "channels_last"),
    [
        ("plain", "vmap", False),
        ("convolutions", "threads", True),
        ("convolutions with view", "threads", False),
        ("dropout", "serial", False),
        ("gradient hooks", "serial", False),
        ("checkpoint", "serial", False),
        ("penalty on parameters", "serial", False),
    ],
)
def test_the_path_follows_a_rule_and_is_recorded(kind, path, channels_last):
    table = run(build(kind)).experiment.table()
    assert table["execution"] == {"path": path, "channels_last": channels_last, "threads": 1}
    assert torch.get_num_threads() == 2


@pytest.mark.wide
@pytest.mark.parametrize("seed", range(3))
def test_a_deep_resnet_gets_channels_last_although_rounding_moves_its_gradient(seed):
    torch.manual_seed(seed)
    data = torch.utils.data.TensorDataset(torch.randn(32, 1, 28, 28), torch.arange(32) % 10)
    task = offbeat.TorchTask(build_resnet((1, 28, 28), 10, 20, "batch"), F.cross_entropy, data)
    assert task.shortcuts.channels_last


@pytest.mark.parametrize("path", ["vmap", "threads"])
@pytest.mark.parametrize("kind", ["dropout", "gradient hooks", "penalty on parameters"])
def test_a_shortcut_that_would_be_wrong_cannot_be_forced(kind, path):
    with pytest.raises(ConfigError, match="would not give this model's true gradient"):
        run(build(kind), execution={"path": path})


@pytest.mark.wide
def test_an_old_run_folder_resumes_with_the_legacy_execution_path(tmp_path):
    """It keeps the task's own seed, and evaluates on all data."""

    def make_task(**options):
        return offbeat.TorchTask(*seeded(convolutional), batch=8, **options)

    options = {"fleet": 2, "seed": 3, "execution": {"path": "legacy"}, "evaluate": {"steps": 2}}
    offbeat.run(make_task(seed=0), "pure", **options, stop={"steps": 3}, folder=tmp_path)
    path = tmp_path / "experiment.toml"
    _, format_1 = path.read_text().split("\n", 1)  # format 1 had no version line
    path.write_text(format_1.replace('[execution]\npath = "legacy"\nchannels_last = false', ""))
    assert "execution" not in path.read_text()
    resumed = offbeat.resume(tmp_path, task=make_task(), overrides=["stop.steps=6"])
    whole = offbeat.run(make_task(seed=0), "pure", **options, stop={"steps": 6})
    np.testing.assert_array_equal(resumed.x, whole.x)
    assert all("grad_norm" in row for row in resumed.metrics)


class Jittered(Dataset):
    def __init__(self):
        self.data = images()

    def __len__(self):
        return len(self.data)

    def __getitem__(self, row):
        image, label = self.data[row]
        return image + torch.randn(()) + np.float32(np.random.rand()), label


class DrawsLater(nn.Module):
    """Uses random numbers only after the validation batch."""

    def __init__(self):
        super().__init__()
        self.register_buffer("calls", torch.tensor(0))

    def forward(self, inputs):
        self.calls += 1
        return F.dropout(inputs, 0.5, self.training and self.calls.item() > 2)


def seeded(make):
    torch.manual_seed(0)
    return make()


THREADED = {
    "batch norm": convolutional,
    "data that draws": lambda: (*convolutional()[:2], Jittered()),
    "model that draws later": lambda: (
        nn.Sequential(*convolutional()[0], DrawsLater()),
        F.cross_entropy,
        images(),
    ),
}


@pytest.mark.each(7)
@pytest.mark.parametrize("optimizer", [None, "Adam"])
@pytest.mark.parametrize("case", THREADED)
def test_threaded_and_serial_execution_are_bitwise_equal(case, optimizer):
    options = {"fleet": 4, "stop": {"steps": 8}, "optimizer": optimizer}
    threaded = run(seeded(THREADED[case]), **options)
    serial = run(seeded(THREADED[case]), **options, execution={"path": "serial"})
    assert threaded.experiment.execution.path == "threads"
    assert threaded.final == serial.final
    states = threaded.model().state_dict(), serial.model().state_dict()
    torch.testing.assert_close(*states, rtol=0, atol=0)


def test_a_loss_that_reads_state_from_the_forward_pass_runs_serially():
    left = {}

    class Leaving(nn.Module):
        def forward(self, inputs):
            left["penalty"] = inputs.pow(2).mean()
            return inputs

    model = nn.Sequential(*seeded(convolutional)[0], Leaving())
    result = run((model, lambda z, y: F.cross_entropy(z, y) + left["penalty"], images()), fleet=4)
    assert result.experiment.execution.path == "serial"
    inputs, targets = images().tensors
    outputs = result.model().eval()(inputs)
    expected = F.cross_entropy(outputs, targets) + outputs.pow(2).mean()
    assert result.final["loss"] == pytest.approx(expected.item(), rel=1e-5)


@pytest.mark.parametrize("optimizer", [None, "SGD(lr=0.1)"])
def test_accumulation_and_autocast_are_those_of_a_plain_loop(optimizer):
    model, loss, data = seeded(convolutional)
    task = offbeat.TorchTask(model, loss, data, batch=4, accumulate=3, autocast="bfloat16")
    options = {"optimizer": optimizer, "execution": {"channels_last": False}}
    method = "fedasync(lr=0.1)"
    result = offbeat.run(task, method, 1, stop={"epochs": 0.5}, **options)
    assert result.final["gradients"] == 4
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for draw in range(4):
        optimizer.zero_grad()
        for rows in np.split(result.experiment.task.rows(np.array([0]), np.array([draw]))[0], 3):
            with torch.autocast("cpu", torch.bfloat16):
                value = loss(model(data[rows][0]), data[rows][1]) / 3
            value.backward()
        optimizer.step()
    torch.testing.assert_close(result.model().state_dict(), model.state_dict(), rtol=0, atol=1e-5)


@pytest.mark.each(2)
@pytest.mark.parametrize("fleet", [2, 16])
def test_a_batch_of_ignored_labels_is_not_divergence(fleet):
    inputs, targets = vectors().tensors
    data = torch.utils.data.TensorDataset(inputs, targets.masked_fill(targets > 0, -100))
    task = offbeat.TorchTask(mlp(), F.cross_entropy, data, batch=1)
    result = offbeat.run(task, "dsgd", fleet, "complete", stop={"steps": 20})
    assert result.final["loss"] < result.metrics[0]["loss"]


class Late(nn.Module):
    """Changes its buffer only for a large input, which the validation batch lacks."""

    def __init__(self):
        super().__init__()
        self.register_buffer("largest", torch.tensor(100.0))

    def forward(self, inputs):
        if self.training and inputs.max() > self.largest:
            self.largest.fill_(inputs.max().item())
        return inputs


def test_a_buffer_that_changes_only_later_is_reported_and_can_be_declared():
    data = vectors()
    data.tensors[0][1, 0] = 500.0
    options = {"algorithm": "pure", "fleet": 1, "stop": {"steps": 2}}
    task = offbeat.TorchTask(nn.Sequential(Late(), mlp()), F.cross_entropy, data, batch="full")
    with pytest.raises(ConfigError, match=r'stateful_buffers=\["0\.largest"\]'):
        offbeat.run(task, **options)
    model = nn.Sequential(Late(), mlp())
    task = offbeat.TorchTask(
        model, F.cross_entropy, data, batch="full", stateful_buffers=["0.largest"]
    )
    assert offbeat.run(task, **options).model()[0].largest == 500
    assert model[0].largest == 100


def test_averaging_buffers_counts_their_bytes_and_their_time():
    task = offbeat.TorchTask(*build("batch norm"), batch=8)
    buffers = 2 * 8 * 8  # the mean and the variance of 8 features in float64
    gossip = [
        offbeat.run(task, "dsgd", 4, "ring", buffers=mode, stop={"steps": 5}).final["bytes"]
        for mode in ("local", "average")
    ]
    assert gossip[1] - gossip[0] == 5 * 4 * 2 * (HEADER + buffers)
    fleet = {"workers": 1, "bandwidth": 1000.0}
    local, average = (
        offbeat.run(task, "pure", fleet, buffers=mode, stop={"steps": 5}).final
        for mode in ("local", "average")
    )
    assert average["bytes"] == 5 * (8 * task.dim + buffers)
    assert average["time_s"] - local["time_s"] == pytest.approx(5 * 2 * buffers / 1000)


def test_a_server_averages_the_last_cohorts_buffers_not_those_of_absent_workers():
    task = offbeat.TorchTask(*build("batch norm"), batch=8)
    result = offbeat.run(task, "scaffold(cohort=2, steps=1, lr=1e-12)", 12, stop={"steps": 3})
    mean = torch.zeros(8, dtype=torch.float64)
    for cohort in result.trace[:, 1:3].astype(int).reshape(3, 2, 2):
        means = []
        for index, job in cohort.tolist():
            worker = Worker("batch norm", result.experiment.task, index)
            worker.model[1].running_mean.copy_(mean)
            worker.backward(job)
            means.append(worker.model[1].running_mean)
        mean = torch.stack(means).mean(0)
    torch.testing.assert_close(result.model()[1].running_mean, mean)


NOT_FOR_MODULES = {"5gcs", "adom", "adom-plus", "consensus-admm", "dipaco", "halos"}


@pytest.mark.each(40)
@pytest.mark.parametrize("name", sorted(set(ALGORITHMS) - NOT_FOR_MODULES))
def test_every_method_updates_the_running_statistics(name):
    method = ALGORITHMS[name]()
    options = {}
    if isinstance(method, Gossip):
        options["topology"] = get_own_topology(method) or "ring"
    if (
        method.compatible_work
        and "(" not in method.compatible_work[0]
        and method.compatible_work[0] != "gradient"
    ):
        steps = "local-steps(sgd(0.05), steps=2)"
        options["work"] = f"compressed(topk(0.5), {steps})" if name == "muloco" else steps
    task = offbeat.TorchTask(*build("batch norm"), batch=8)
    model = offbeat.run(task, name, "8 1..2", stop={"steps": 2}, **options).model()
    assert model[1].num_batches_tracked > 0
    assert model[1].running_mean.abs().max() > 1e-3


def test_state_that_work_replaces_is_kept_for_large_models_too(monkeypatch):
    """Large models are computed one at a time, on views of the workers' state."""
    options = {"task": "logistic(iris, partition=sorted)", "fleet": 3, "stop": {"steps": 4}}
    together = offbeat.run(algorithm="scaffold(steps=3)", **options)
    monkeypatch.setattr(in_process, "LARGE_MODEL_BYTES", 1)
    np.testing.assert_array_equal(
        offbeat.run(algorithm="scaffold(steps=3)", **options).x, together.x
    )
