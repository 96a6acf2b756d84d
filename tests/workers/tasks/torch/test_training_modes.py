"""Accumulation equals one large batch, and layers that will not train as usual are reported."""

import logging

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import parameters_to_vector
from torch.utils.data import TensorDataset, default_collate
from torch_models import WEIGHTS, build, mlp, tokens, vectors

import offbeat

JOB = np.array([0]), np.array([0])


def masked_mean(z, y):
    mask = (y > 0).double()
    return (F.cross_entropy(z, y, reduction="none") * mask).sum() / mask.sum()


LOSSES = {
    "class weights": nn.CrossEntropyLoss(WEIGHTS, label_smoothing=0.1),
    "a class of weight 0": nn.CrossEntropyLoss(torch.tensor([0.0, 0.0, 2.0]).double()),
    "ignored labels": lambda z, y: 2 * F.nll_loss(z.log_softmax(1), y, ignore_index=1),
    "masked mean": masked_mean,
    "scaled masked mean": lambda z, y: -(1 - masked_mean(z, y)) / 4,
    "mean of a selection": lambda z, y: z[y == 2].square().mean(),
    "loss of a selection": lambda z, y: F.mse_loss(z[y > 0, 0], y[y > 0].double()),
}


@pytest.mark.parametrize("name", [*LOSSES, "tokens"])
def test_accumulated_batches_have_the_derivatives_of_one_large_batch(name):
    model, loss, data = build("own loss" if name == "tokens" else "plain")
    loss = LOSSES.get(name)
    task = offbeat.TorchTask(model, loss, data, workers=1, batch=2, accumulate=8)
    batch = default_collate([data[row] for row in task.rows(*JOB)[0]])
    value = model(**batch)["loss"] if loss is None else loss(model(batch[0]), batch[1])
    parameters = list(model.parameters())
    gradient = parameters_to_vector(torch.autograd.grad(value, parameters, create_graph=True))
    product = parameters_to_vector(torch.autograd.grad(gradient.sum(), parameters))
    x = task.initial(0)[None]
    losses, gradients = task.gradient(x, *JOB)
    assert losses[0] == pytest.approx(value.item(), rel=1e-12)
    np.testing.assert_allclose(gradients[0], gradient.detach(), atol=1e-12)
    np.testing.assert_allclose(task.hessian(x, np.ones_like(x), *JOB)[0], product, atol=1e-12)


def token_losses(z, y):
    return F.cross_entropy(z.transpose(1, 2), y, reduction="none")


@pytest.mark.parametrize(
    "loss",
    [
        lambda z, y: (token_losses(z, y).sum(1) / (y >= 0).sum(1)).mean(),
        lambda z, y: sum(map(F.cross_entropy, z, y, strict=True)) / len(y),
        lambda z, y: (
            sum(a[b >= 0].mean() for a, b in zip(token_losses(z, y), y, strict=True)) / len(y)
        ),
    ],
)
def test_a_loss_that_counts_all_sequences_equally_still_does_when_accumulated(loss, caplog):
    model = nn.Embedding(11, 11).double()
    data = [(sample["input_ids"], sample["labels"]) for sample in tokens()]
    tasks = [
        offbeat.TorchTask(model, loss, data, **sizes)
        for sizes in ({"batch": 1, "accumulate": 6}, {"batch": 6})
    ]
    found, expected = (task.gradient(task.initial(0)[None], *JOB)[1] for task in tasks)
    np.testing.assert_allclose(found, expected, atol=1e-12)
    assert not caplog.messages


@pytest.mark.wide
def test_a_compiled_model_with_its_own_loss_accumulates_by_tokens():
    model, _, data = build("own loss")
    compiled = torch.compile(model, backend="eager")
    tasks = [
        offbeat.TorchTask(compiled, None, data, batch=2, accumulate=3),
        offbeat.TorchTask(model, None, data, batch=6),
    ]
    found, expected = (task.gradient(task.initial(0)[None], *JOB)[1] for task in tasks)
    np.testing.assert_allclose(found, expected, atol=1e-12)
    found, expected = (task.evaluate(task.initial(0)) for task in tasks)
    assert found == pytest.approx(expected, rel=1e-12)


def test_a_torch_optimizer_steps_on_the_gradient_of_one_large_batch():
    def train(**sizes):
        task = offbeat.TorchTask(*build("own loss"), **sizes)
        return offbeat.run(task, "fedavg", 2, optimizer="Adam(lr=0.1)", stop={"steps": 1}).x

    np.testing.assert_allclose(train(batch=2, accumulate=3), train(batch=6), atol=1e-9)


def list_warnings(caplog, model, loss=F.cross_entropy, **options):
    with caplog.at_level(logging.WARNING, "offbeat"):
        offbeat.TorchTask(model, loss, vectors(), **options)
    return caplog.messages


def test_accumulation_refuses_terms_whose_different_denominators_vary():
    loss = lambda z, y: F.cross_entropy(z, y) + F.cross_entropy(z, y, WEIGHTS)  # noqa: E731
    with pytest.raises(offbeat.ConfigError, match="several cross-entropies"):
        offbeat.TorchTask(mlp(), loss, vectors(), accumulate=2)


def test_terms_with_different_but_fixed_denominators_accumulate_exactly():
    def loss(z, y):
        return F.cross_entropy(z, y) + F.cross_entropy(torch.cat([z, -z]), torch.cat([y, y]))

    def train(**sizes):
        torch.manual_seed(0)
        task = offbeat.TorchTask(mlp(), loss, vectors(), **sizes)
        return offbeat.run(task, "fedavg", 2, optimizer="SGD(lr=0.1)", stop={"steps": 1}).x

    np.testing.assert_allclose(train(batch=2, accumulate=3), train(batch=6), atol=1e-9)


def test_a_parameter_outside_the_model_and_the_loss_is_refused_unless_it_is_frozen(caplog):
    temperature = nn.Parameter(torch.ones(()))
    loss = lambda z, y: F.cross_entropy(z / temperature, y)  # noqa: E731
    with pytest.raises(offbeat.ConfigError, match="would not be trained"):
        offbeat.TorchTask(mlp(), loss, vectors())
    temperature.requires_grad_(False)
    assert list_warnings(caplog, mlp(), loss) == []


@pytest.mark.parametrize("layer", [nn.BatchNorm1d(8), nn.Dropout(0.1)])
def test_a_trainable_part_in_eval_mode_is_reported(layer, caplog):
    backbone = mlp(layer).requires_grad_(True).eval()
    (warning,) = list_warnings(caplog, nn.Sequential(backbone, nn.Linear(3, 3).double()))
    assert '"0.1"' in warning
    assert "model.train()" in warning
    caplog.clear()
    frozen = nn.Sequential(backbone.requires_grad_(False), nn.Linear(3, 3).double())
    assert list_warnings(caplog, frozen) == []
    assert list_warnings(caplog, backbone.requires_grad_(True)) == []  # it is put in training mode


def test_sync_batchnorm_needs_a_single_worker_and_stays_local_in_a_process_group(
    caplog, monkeypatch
):
    plain, _, data = build("batch norm")
    model = nn.SyncBatchNorm.convert_sync_batchnorm(build("batch norm")[0])
    assert list_warnings(caplog, model, workers=1) == []
    with pytest.raises(offbeat.ConfigError, match='"1" is a SyncBatchNorm'):
        offbeat.TorchTask(model, F.cross_entropy, data)
    tasks = [offbeat.TorchTask(one, F.cross_entropy, data, workers=1) for one in (model, plain)]
    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: True)
    found, expected = (task.gradient(task.initial(0)[None], *JOB)[1] for task in tasks)
    np.testing.assert_array_equal(found, expected)
    assert "forward" not in vars(model[1])


def test_a_model_may_return_a_scalar():
    class Energy(nn.Linear):
        def forward(self, inputs):
            return super().forward(inputs).square().mean()

    model = Energy(6, 1).double()
    data = TensorDataset(vectors().tensors[0], torch.zeros(96))
    task = offbeat.TorchTask(model, lambda energy, _: energy, data, workers=1, batch=5)
    expected = model(data.tensors[0]).item()
    assert task.evaluate(task.initial(0))["loss"] == pytest.approx(expected, rel=1e-12)
