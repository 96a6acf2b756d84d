"""Custom metrics equal scikit-learn's on the whole set, however it is chunked, padded or stored."""

import logging

import numpy as np
import pytest
import torch
from sklearn import metrics as sk
from torch import nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import TensorDataset, default_collate
from torch_models import mlp, vectors

import offbeat
from offbeat.workers.tasks.torch import evaluation as torch_evaluation

CLASSES = 8  # as many as the samples of a trial and of a chunk


def classified(count, seed=0):
    targets = torch.arange(count) % CLASSES
    noise = torch.randn(count, CLASSES, generator=torch.Generator().manual_seed(seed))
    return TensorDataset((F.one_hot(targets) + noise).double(), targets)


def identity():
    model = nn.Linear(CLASSES, CLASSES, bias=False).double()
    nn.init.eye_(model.weight)
    return model


def evaluate(task):
    return task.evaluate(task.initial(0))


METRICS = {
    "f1": lambda z, y: sk.f1_score(y, z.argmax(1), average=None, zero_division=0),
    "recalls": lambda z, y: [float((z.argmax(1)[y == c] == c).double().mean()) for c in range(8)],
    "column_rmse": lambda z, y: (z - F.one_hot(y, CLASSES)).square().mean(0).sqrt(),
    "auc": lambda z, y: sk.roc_auc_score(y, z.softmax(1), multi_class="ovr"),
    "top5": lambda z, y: sk.top_k_accuracy_score(y, z, k=5),
    "rare": lambda z, y: int((z.argmax(1)[y == 7] == 7).sum()) / int((y == 7).sum()),
    "selected": lambda z, y: z.argmax(1)[y == 7] == 7,
    "spread": lambda z, y: (z[:, 0] - z[:, 0].mean()).square(),  # per sample, but of the whole set
}


@pytest.mark.parametrize("batch", [4, 8])
def test_metrics_per_class_or_of_all_classes_are_those_of_the_whole_set(batch):
    test = classified(100, seed=1)
    task = offbeat.TorchTask(
        identity(), F.cross_entropy, classified(60), test=test, metrics=METRICS, batch=batch
    )
    found = evaluate(task)
    for name, metric in METRICS.items():
        expected = np.asarray(metric(*test.tensors)).mean()
        assert found[f"test_{name}"] == pytest.approx(expected, rel=1e-12), name


def test_per_sample_metrics_need_no_memory_for_all_outputs(monkeypatch):
    monkeypatch.setattr(torch_evaluation, "METRIC_BYTES", 0)
    monkeypatch.setattr(torch_evaluation, "JOINED_BYTES", 0)
    data = classified(60)
    metrics = {"selected": METRICS["selected"], "largest": lambda z, y: z.amax(1)}
    found = evaluate(offbeat.TorchTask(identity(), F.cross_entropy, data, metrics=metrics, batch=4))
    for name, metric in metrics.items():
        assert found[name] == pytest.approx(metric(*data.tensors).double().mean().item())


def test_a_subset_without_a_rare_class_is_enlarged():
    inputs, targets = classified(600).tensors
    kept = (targets != 7) | (torch.arange(600) == 7)
    data = TensorDataset(inputs[kept], targets[kept])
    metrics = {name: METRICS[name] for name in ("rare", "recalls", "selected")}
    task = offbeat.TorchTask(identity(), F.cross_entropy, data, test=data, metrics=metrics)
    result = offbeat.run(task, "pure", 2, stop={"steps": 1}, evaluate={"steps": 1, "samples": 8})
    first = result.metrics[0]
    assert first["test_rare"] == first["test_selected"] == METRICS["rare"](*data.tensors)
    assert 0 < first["test_recalls"] < 1


def test_a_metric_that_fails_on_the_whole_set_shows_its_exception():
    test = TensorDataset(*classified(40)[:7])
    metrics = {"rare": METRICS["rare"]}
    task = offbeat.TorchTask(
        identity(), F.cross_entropy, classified(40), test=test, metrics=metrics
    )
    with pytest.raises(offbeat.ConfigError, match=r'"rare" fails on the test set \(ZeroDivision'):
        offbeat.run(task, "pure", 2, stop={"steps": 1})


def test_a_validation_set_is_evaluated_whole_during_a_run():
    validation = classified(300, seed=1)
    task = offbeat.TorchTask(identity(), F.cross_entropy, classified(40), validation=validation)
    result = offbeat.run(task, "pure", 2, stop={"steps": 1}, evaluate={"steps": 1, "samples": 40})
    expected = F.cross_entropy(*validation.tensors).item()
    assert result.metrics[0]["validation_loss"] == pytest.approx(expected, rel=1e-12)
    assert result.notes == []


@pytest.mark.parametrize(
    ("ignored", "side", "batch_first"),
    [(-100, "right", True), (0, "left", True), (-1, "right", False)],
)
def test_token_metrics_see_the_collate_functions_own_padding(ignored, side, batch_first):
    def collate(samples):
        words, tags = zip(*samples, strict=True)
        return (
            pad_sequence(words, batch_first, 0, side),
            pad_sequence(tags, batch_first, ignored, side),
        )

    def loss(z, y):
        return F.cross_entropy(z.flatten(0, 1), y.flatten(), ignore_index=ignored)

    def f1(z, y):
        return sk.f1_score(y[y != ignored], z.argmax(-1)[y != ignored], average="macro")

    metrics = {"f1": f1, "hits": lambda z, y: (z.argmax(-1) == y)[y != ignored]}
    if batch_first:
        metrics["last"] = lambda z, y: (y[:, -1] != ignored).double().mean()
    torch.manual_seed(0)
    sentences = [torch.randint(1, 30, (int(length),)) for length in torch.randint(2, 20, (51,))]
    rows = [(words, 1 + words % 3) for words in sentences]
    model = nn.Embedding(30, 4).double()
    task = offbeat.TorchTask(
        model, loss, rows[:20], test=rows[20:], collate=collate, batch=2, metrics=metrics
    )
    found = evaluate(task)
    words, tags = collate(rows[20:])
    outputs = model(words).detach()
    for name, metric in (metrics | {"loss": loss}).items():
        expected = np.asarray(metric(outputs, tags)).mean()
        assert found[f"test_{name}"] == pytest.approx(expected, rel=1e-12), name


def test_metrics_of_a_model_with_its_own_loss_get_the_logits_or_all_outputs():
    data = classified(40)
    rows = [{"inputs": inputs, "labels": label} for inputs, label in data]
    metrics = {
        "plain": METRICS["auc"],
        "by_key": lambda outputs, labels: METRICS["auc"](outputs["logits"], labels),
    }
    model = WithLogits(CLASSES, CLASSES).double()
    found = evaluate(offbeat.TorchTask(model, None, rows, metrics=metrics, batch=3))
    assert found["plain"] == found["by_key"] == pytest.approx(METRICS["auc"](*data.tensors))


class WithLogits(nn.Linear):
    def forward(self, inputs, labels):
        return {"loss": F.cross_entropy(super().forward(inputs), labels), "logits": inputs}


def make_task_with_logits(metric):
    rows = [{"inputs": inputs, "labels": label} for inputs, label in classified(40)]
    model = WithLogits(CLASSES, CLASSES).double()
    return offbeat.TorchTask(model, None, rows, test=rows, metrics={"own": metric}, batch=3)


@pytest.mark.parametrize("error", [TypeError, AttributeError, UnboundLocalError, ValueError])
def test_the_type_of_a_metrics_exception_decides_nothing(error):
    def metric(logits, labels):
        scores = logits[:, 0]  # on a dict this is a KeyError since Python 3.12
        if len(labels) < 40:
            raise error("too few samples")
        return scores.max()

    task = make_task_with_logits(metric)
    result = offbeat.run(task, "pure", 2, stop={"steps": 1}, evaluate={"steps": 1, "samples": 8})
    assert result.metrics[0]["test_own"] == metric(*classified(40).tensors)


def test_a_broken_metric_is_reported_before_training(monkeypatch):
    with pytest.raises(offbeat.ConfigError, match="cannot be called with outputs and targets"):
        make_task_with_logits(lambda logits: 0.0)
    task = make_task_with_logits(lambda logits, labels: logits.argmux(1))
    monkeypatch.setattr(type(task), "gradient", lambda *_: pytest.fail("training has started"))
    with pytest.raises(offbeat.ConfigError, match=r"'Tensor'.*argmux.*'dict'.*argmux") as raised:
        offbeat.run(task, "pure", 2, stop={"steps": 1})
    assert "joined" not in str(raised.value)


def test_lists_with_one_item_per_sample_are_joined():
    inputs, targets = classified(20).tensors
    names = [f"sample {index}" for index in range(20)]
    rows = [(x, {"class": y, "name": n}) for x, y, n in zip(inputs, targets, names, strict=True)]
    metrics = {"in_order": lambda z, y: y["name"] == names}
    loss = lambda z, y: F.cross_entropy(z, y["class"])  # noqa: E731
    task = offbeat.TorchTask(identity(), loss, rows, test=rows, metrics=metrics, batch=2)
    assert evaluate(task)["test_in_order"] == 1


def mixup(samples):
    inputs, targets = default_collate(samples)
    soft = F.one_hot(targets, 3).double()
    share = np.random.beta(1, 1)
    return torch.lerp(inputs, inputs.roll(1, 0), share), torch.lerp(soft, soft.roll(1, 0), share)


def test_eval_collate_keeps_mixup_out_of_evaluation(caplog):
    def make_task(**options):
        torch.manual_seed(0)
        return offbeat.TorchTask(mlp(), F.cross_entropy, vectors(), test=vectors(40, 1), **options)

    with caplog.at_level(logging.WARNING, "offbeat"):
        task = make_task(collate=mixup, eval_collate=default_collate)
        assert not caplog.messages
        mixed = make_task(collate=mixup)
    assert "Pass eval_collate=" in caplog.text
    assert evaluate(task) == evaluate(make_task())
    trained = [offbeat.run(one, "pure", 2, stop={"steps": 3}).x for one in (task, mixed)]
    np.testing.assert_array_equal(*trained)


class Centred(nn.Module):
    def forward(self, inputs):
        return inputs - inputs.mean(0)


@pytest.mark.parametrize("as_list", [False, True])
@pytest.mark.parametrize("layer", [nn.BatchNorm1d(8, track_running_stats=False), Centred()])
def test_statistics_of_the_batch_do_not_make_results_depend_on_storage_order(layer, as_list):
    torch.manual_seed(0)
    model = mlp(layer)
    inputs, targets = vectors(100).tensors
    results = []
    for order in (torch.arange(100), targets.argsort()):
        data = TensorDataset(inputs[order], targets[order])
        data = [*data] if as_list else data
        metrics = {"in_order": lambda z, y, order=order: torch.equal(y, targets[order])}
        task = offbeat.TorchTask(
            model, F.cross_entropy, data, test=data, workers=1, batch=8, metrics=metrics
        )
        marks = np.empty(100, bool)
        marks[order[task.data_division.order]] = task.correct_predictions(task.initial(0))
        results.append(evaluate(task) | dict(enumerate(marks.tolist())))
    assert results[0] == results[1]
    assert results[0]["test_in_order"] == 1
