"""Independent subnetwork training partitions the neurons of a network among the workers."""

from copy import deepcopy

import numpy as np
import pytest
import torch
from torch import nn

import offbeat
from offbeat.workers.tasks import TorchTask, lm, mlp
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


@pytest.mark.parametrize("norm", [nn.LayerNorm(8), nn.BatchNorm1d(8, affine=False)])
def test_a_network_without_a_divisible_layer_gets_a_warning(norm, caplog):
    task = make_task(nn.Sequential(nn.Linear(4, 8), norm, nn.Linear(8, 3)), [4], batch=3)
    offbeat.run(task, "ist(steps=1)", 4, stop={"steps": 1})
    assert "no hidden layer that can be divided" in caplog.text
