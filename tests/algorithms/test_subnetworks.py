"""Independent subnetwork training partitions the neurons of a network among the workers."""

from copy import deepcopy

import numpy as np
import pytest
import torch
from torch import nn

import offbeat
from offbeat.workers.tasks import TorchTask, lm, mlp
from offbeat.workers.tasks.convnets import build_resnet
from offbeat.workers.work.subnetworks import find_hidden_layers


def make_task(module, shape, **options):
    inputs = torch.randn(12, *shape, dtype=torch.float64, generator=torch.manual_seed(0))
    data = torch.utils.data.TensorDataset(inputs, torch.arange(12) % 3)
    return TorchTask(module.double(), nn.functional.cross_entropy, data, **options)


def test_a_round_equals_training_small_torch_networks_and_putting_them_back():
    torch.manual_seed(0)
    module = nn.Sequential(nn.Conv2d(1, 5, 2), nn.Tanh(), nn.Flatten(), nn.Linear(20, 3)).double()
    sample = torch.randn(1, 1, 3, 3, dtype=torch.float64), torch.tensor([1])
    data = torch.utils.data.TensorDataset(*(part.repeat_interleave(2, 0) for part in sample))
    task = TorchTask(deepcopy(module), nn.functional.cross_entropy, data, workers=2, batch=1)
    result = offbeat.run(task, "ist(lr=0.1, steps=3, cohort=2)", stop={"steps": 1})
    trained = result.model()
    kernel, bias, weight, last_bias = (p.detach() for p in module.parameters())
    weight = weight.view(3, 5, 4)

    def train(channels):
        own = [kernel[channels], bias[channels], weight[:, channels].flatten(1), last_bias]
        own = [p.clone().requires_grad_() for p in own]
        for _ in range(3):
            hidden = nn.functional.conv2d(sample[0], own[0], own[1]).tanh().flatten(1)
            loss = nn.functional.cross_entropy(2 * hidden @ own[2].T + own[3], sample[1])
            with torch.no_grad():
                for p, g, factor in zip(
                    own, torch.autograd.grad(loss, own), (1, 1, 0.5, 1), strict=True
                ):
                    p -= 0.1 * factor * g
        return [p.detach() for p in own]

    errors = []
    for first in torch.combinations(torch.arange(5), 2).tolist():  # the division is random
        parts = [first, sorted({*range(5)} - {*first})]
        expected = [kernel.clone(), bias.clone(), weight.clone(), 0 * last_bias]
        for channels in parts:
            own = train(channels)
            expected[0][channels], expected[1][channels] = own[:2]
            expected[2][:, channels] = own[2].view(3, -1, 4)
            expected[3] += own[3] / 2
        pairs = zip(expected, trained.parameters(), strict=True)
        errors.append(max((a.flatten() - b.detach().flatten()).abs().max() for a, b in pairs))
    assert sorted(errors)[0] < 1e-12 < 1e-4 < sorted(errors)[1]


@pytest.mark.wide
def test_ist_trains_a_perceptron_and_sends_only_subnetworks():
    task = mlp(workers=4, hidden=[64, 32], holdout=0.2)
    result = offbeat.run(task, "ist", stop={"steps": 150}, evaluate={})
    assert result.final["accuracy"] > 0.85
    numbers = 64 * 16 + 16 + 16 * 8 + 8 + 8 * 10 + 10
    assert result.final["bytes"] == 150 * 4 * 4 * numbers


def test_ist_on_a_network_resumes_and_takes_a_schedule(tmp_path):
    arguments = "mlp(hidden=[10, 7])", "ist(steps=2, cohort=3)", "4 1..3"
    options = {"scheduler": "cosine(total=40)", "weight_decay": 0.01}
    offbeat.run(*arguments, stop={"gradients": 20}, folder=tmp_path / "run", **options)
    resumed = offbeat.resume(tmp_path / "run", overrides=["stop.gradients=60"])
    whole = offbeat.run(*arguments, stop={"gradients": 60}, **options)
    np.testing.assert_array_equal(resumed.x, whole.x)


def test_a_transformer_is_divided_in_its_feed_forward_blocks_only():
    task = lm(size="0.1M", length=8, batch=2, workers=4, evaluated=1)
    names = [task.tensor_names[layer.outgoing.tensor] for layer in find_hidden_layers(task)]
    assert names == [name for name in task.tensor_names if name.endswith("down.weight")]
    assert names


def test_batch_norm_is_divided_with_its_neurons_and_gets_the_whole_networks_statistics():
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(4, 2), nn.BatchNorm1d(2), nn.Tanh(), nn.Linear(2, 3)).double()
    inputs, labels = torch.randn(6, 4, dtype=torch.float64), torch.arange(6) % 3
    shards = [torch.utils.data.TensorDataset(inputs, labels)] * 2
    task = TorchTask(deepcopy(module), nn.functional.cross_entropy, shards, batch="full")
    trained = offbeat.run(task, "ist(lr=0.1, steps=3, cohort=2)", stop={"steps": 1}).model()

    def select(network, neuron):
        *incoming, outgoing, last_bias = (p.detach().clone() for p in network.parameters())
        return [*(p[[neuron]] for p in incoming), outgoing[:, [neuron]], last_bias]

    for neuron in range(2):
        own = [p.requires_grad_() for p in select(module, neuron)]
        for _ in range(3):
            hidden = inputs @ own[0].T + own[1]
            hidden = nn.functional.batch_norm(hidden, None, None, own[2], own[3], training=True)
            loss = nn.functional.cross_entropy(2 * hidden.tanh() @ own[4].T + own[5], labels)
            for p, g in zip(own, torch.autograd.grad(loss, own), strict=True):
                p.data -= (0.05 if p is own[4] else 0.1) * g
        torch.testing.assert_close(select(trained, neuron)[:5], own[:5], rtol=0, atol=1e-12)
    hidden = trained[0](inputs.repeat(2, 1))
    torch.testing.assert_close(trained[1].running_mean, hidden.mean(0))
    torch.testing.assert_close(trained[1].running_var, hidden.var(0))
    assert not task.recompute_buffers


@pytest.mark.parametrize(
    ("norm", "tensors"),
    [
        (nn.BatchNorm1d(8, affine=False), [2]),
        (nn.InstanceNorm1d(8, affine=True), [4]),
        (nn.InstanceNorm1d(8, track_running_stats=True), []),
        (nn.GroupNorm(2, 8), []),
        (nn.RMSNorm([8, 3], elementwise_affine=False), []),
        (nn.LocalResponseNorm(2), []),
    ],
)
def test_only_normalisations_of_single_channels_are_divided(norm, tensors):
    module = nn.Sequential(nn.Conv1d(1, 8, 2), norm, nn.Flatten(), nn.Linear(24, 3))
    layers = find_hidden_layers(make_task(module, [1, 4], workers=2), batch_norm=True)
    assert [len(layer.incoming) for layer in layers] == tensors


def test_a_resnet_is_divided_within_its_residual_blocks_only():
    task = make_task(build_resnet([1, 8, 8], 3, 8, "batch"), [1, 8, 8], workers=2, batch=2)
    layers = find_hidden_layers(task, batch_norm=True)
    names = [task.tensor_names[layer.outgoing.tensor] for layer in layers]
    assert names == [f"{block}.residual.3.weight" for block in (3, 4, 5)]
    assert find_hidden_layers(task) == []  # as in runs that were stored without batch_norm


@pytest.mark.parametrize("norm", [nn.LayerNorm(8), nn.GroupNorm(2, 8)])
def test_a_network_without_a_divisible_layer_gets_a_warning(norm, caplog):
    task = make_task(nn.Sequential(nn.Linear(4, 8), norm, nn.Linear(8, 3)), [4], batch=3)
    offbeat.run(task, "ist(steps=1)", 4, stop={"steps": 1})
    assert "no hidden layer that can be divided" in caplog.text
