"""Test sets, metrics, epochs and the cost of evaluating a torch task."""

import json
import math

import numpy as np
import psutil
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import Dataset, TensorDataset, default_collate
from torch_models import WEIGHTS, build, mlp, tokens, vectors

import offbeat
from offbeat import ConfigError
from offbeat.workers.tasks.torch import evaluation as torch_evaluation


def recall(outputs, targets):
    """A metric that is not a mean over samples."""
    return (outputs.argmax(1)[targets == 2] == 2).double().mean()


def confidence(outputs, targets):
    return outputs.softmax(1).max(1).values


def test_final_test_metrics_are_those_of_the_returned_model_on_the_whole_test_set():
    test = vectors(3000, seed=1)
    metrics = {"recall": recall, "confidence": confidence}
    task = offbeat.TorchTask(*build("batch norm"), test=test, metrics=metrics, batch=8)
    result = offbeat.run(task, "dsgd", 4, "ring", stop={"epochs": 10})
    with torch.no_grad():
        outputs = result.model().eval()(test.tensors[0])
        targets = test.tensors[1]
    expected = {
        "test_loss": F.cross_entropy(outputs, targets).item(),
        "test_accuracy": (outputs.argmax(1) == targets).double().mean().item(),
        "test_recall": recall(outputs, targets).item(),
        "test_confidence": confidence(outputs, targets).mean().item(),
    }
    assert {name: result.final[name] for name in expected} == pytest.approx(expected, rel=1e-10)
    assert result.column("test_loss")[-1] == result.final["test_loss"]
    assert (result.reason, result.final["epoch"], result.final["step"]) == ("epochs", 10, 30)
    assert result.notes == [
        "Test metrics are measured on a fixed random subset of about 128 of 3,000 samples; the "
        "final ones on all."
    ]


LOSSES = {
    "class weights": nn.CrossEntropyLoss(WEIGHTS),
    "within a function": lambda z, y: F.cross_entropy(z, y, weight=WEIGHTS, ignore_index=0),
    "by hand": lambda z, y: (F.cross_entropy(z, y, reduction="none") * y).sum() / (y.sum() + 1e-30),
}


@pytest.mark.parametrize("batch", [2, 7, "full"])
@pytest.mark.parametrize(
    ("name", "joined_bytes"),
    [*((name, 2**26) for name in LOSSES), ("class weights", 0), ("within a function", 0)],
)
def test_the_loss_depends_on_neither_storage_order_nor_chunk_size(
    name, joined_bytes, batch, monkeypatch
):
    monkeypatch.setattr(torch_evaluation, "JOINED_BYTES", joined_bytes)
    inputs, targets = vectors().tensors
    model = mlp()
    order = targets.argsort()
    data = TensorDataset(inputs[order], targets[order])
    task = offbeat.TorchTask(
        model, LOSSES[name], data, workers=1, partition="contiguous", batch=batch
    )
    found = task.evaluate(task.initial(0))
    loss = LOSSES[name](model(inputs), targets)
    assert found["loss"] == pytest.approx(loss.item(), rel=1e-10)
    if name != "by hand":
        gradient = nn.utils.parameters_to_vector(torch.autograd.grad(loss, [*model.parameters()]))
        assert found["grad_norm"] == pytest.approx(gradient.norm().item(), rel=1e-10)


@pytest.mark.parametrize("lists", [False, True])
def test_perplexity_counts_tokens_not_batches(lists):
    model, _, train = build("own loss")
    test = tokens(50, seed=1)
    expected = model(**default_collate(test))["loss"].exp().item()
    if lists:
        train, test = (
            [{k: v.tolist() for k, v in one.items()} for one in s] for s in (train, test)
        )
    metrics = {"perplexity": "perplexity", "mine": lambda outputs, labels: outputs["loss"].exp()}
    task = offbeat.TorchTask(model, None, train, test=test, metrics=metrics, batch=3)
    found = task.evaluate(task.initial(0))
    assert [found["test_perplexity"], found["test_mine"]] == pytest.approx(
        [expected] * 2, rel=1e-10
    )


def test_a_metric_over_all_outputs_is_refused_if_they_exceed_memory(monkeypatch):
    monkeypatch.setattr(torch_evaluation, "METRIC_BYTES", 0)
    monkeypatch.setattr(torch_evaluation, "JOINED_BYTES", 0)
    task = offbeat.TorchTask(*build("plain"), metrics={"recall": recall})
    with pytest.raises(
        ConfigError, match=r'"recall" fails on the training set.* do not fit in memory'
    ):
        offbeat.run(task, "pure", 2, stop={"steps": 2})


class Recording(nn.Linear):
    seen = None

    def forward(self, inputs):
        if Recording.seen is not None:
            Recording.seen.append((self.training, torch.is_grad_enabled(), len(inputs)))
        return super().forward(inputs)


@pytest.mark.wide
@pytest.mark.parametrize(
    "options",
    [
        {"algorithm": "shuffled", "stop": {"steps": 1500}},
        {"algorithm": "dsgd", "topology": "ring", "stop": {"epochs": 2}},
        {"algorithm": "diloco", "work": "local-steps(steps=20)", "stop": {"steps": 20}},
    ],
    ids=lambda options: options["algorithm"],
)
def test_default_evaluation_costs_about_a_tenth_of_training(options, monkeypatch):
    task = offbeat.TorchTask(Recording(6, 3).double(), F.cross_entropy, vectors(25_000), batch=32)
    monkeypatch.setattr(Recording, "seen", seen := [])
    result = offbeat.run(task, fleet=4, **options)
    trained = 3 * 32 * result.final["gradients"]
    evaluations = [(with_grad, size) for training, with_grad, size in seen if not training]
    cost = sum(size * (3 if with_grad else 1) for with_grad, size in evaluations)
    assert 0.08 < cost / trained < 0.12
    assert max(size for _, size in evaluations) <= 64
    subset = result.experiment.evaluate.samples
    assert sum(size for with_grad, size in evaluations if with_grad) == pytest.approx(subset, abs=4)
    assert len(result.metrics) >= 9
    assert f"subset of about {subset:,} of 25,000 samples" in result.notes[0]


@pytest.mark.wide
def test_lazy_grad_norm_is_available_to_every_reader(tmp_path):
    task = offbeat.TorchTask(*build("batch norm"), batch=8)
    options = {"algorithm": "pure", "fleet": 2, "stop": {"steps": 20}}
    heard = []
    callback = type("Reader", (), {"on_evaluation": lambda _, row: heard.append(row["grad_norm"])})
    lazy = offbeat.run(task, **options, evaluate={"steps": 5}, callbacks=[callback()])
    eager = offbeat.run(task, **options, evaluate={"steps": 5}, folder=tmp_path)
    lines = (tmp_path / "metrics.jsonl").read_text().splitlines()
    expected = [json.loads(line)["grad_norm"] for line in lines]
    assert heard == lazy.column("grad_norm").tolist() == lazy.frame()["grad_norm"].tolist()
    assert heard == expected == [row["grad_norm"] for row in lazy.metrics]
    assert (lazy.final, lazy.metrics) == (eager.final, eager.metrics)
    stop = {"steps": 500, "grad_norm": 0.9 * expected[0]}
    assert offbeat.run(task, "pure", 2, stop=stop).reason == "target grad_norm"


def test_gossip_reports_the_averaged_model_the_mean_over_nodes_and_the_worst_node():
    """Without links, each node trains a separate model with its own statistics."""
    test = vectors(200, seed=1)
    task = offbeat.TorchTask(*build("batch norm"), test=test, partition="sorted", batch="full")
    options = {"stop": {"steps": 10}, "record": {"nodes": True}}
    result = offbeat.run(task, "dsgd", 3, np.eye(3), **options)
    accuracies = []
    for rows in result.experiment.task.rows(np.arange(3), np.zeros(3, int)):
        model, loss, data = build("batch norm")
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for _ in range(10):
            optimizer.zero_grad()
            loss(model(data[rows][0]), data[rows][1]).backward()
            optimizer.step()
        right = model.eval()(test.tensors[0]).argmax(1) == test.tensors[1]
        accuracies.append(right.double().mean().item())
    assert result.final["test_accuracy_node_mean"] == pytest.approx(np.mean(accuracies))
    assert result.final["test_accuracy_node_worst"] == pytest.approx(min(accuracies))
    assert min(accuracies) < max(accuracies)


def test_recomputed_statistics_are_reported_returned_and_saved(tmp_path):
    model, loss, data = build("batch norm")
    task = offbeat.TorchTask(model, loss, data, test=data, recompute_buffers=True, batch="full")
    result = offbeat.run(task, "dsgd", 4, "ring", stop={"steps": 3}, folder=tmp_path)
    expected = result.model(recompute_buffers=False)
    assert not torch.allclose(expected[1].running_var, result.model()[1].running_var, atol=0.01)
    torch.optim.swa_utils.update_bn([data.tensors[0]], expected)
    model.load_state_dict(offbeat.weights(tmp_path), strict=True)
    for found in (result.model(), model):
        torch.testing.assert_close(found[1].running_mean, expected[1].running_mean)
        torch.testing.assert_close(found[1].running_var, expected[1].running_var)
    test_loss = loss(expected.eval()(data.tensors[0]), data.tensors[1]).item()
    assert result.final["test_loss"] == pytest.approx(test_loss)


def test_models_with_personal_parts_are_tested_each_with_its_own():
    test = vectors(40, seed=1)
    task = offbeat.TorchTask(*build("plain"), test=test, batch="full")
    work = "personal('2.bias', fit=1, lr=0.5)"
    result = offbeat.run(task, "pure(lr=1e-12)", 1, work=work, stop={"steps": 1})
    model, loss, data = build("plain")
    loss(model(data.tensors[0]), data.tensors[1]).backward()
    torch.optim.SGD([model[2].bias], 0.5).step()
    expected = loss(model(test.tensors[0]), test.tensors[1]).item()
    assert result.final["test_loss"] == pytest.approx(expected)


def test_the_graph_sets_the_number_of_workers_by_default():
    task = offbeat.TorchTask(*build("plain"))
    result = offbeat.run(task, "dsgd", topology=np.full((3, 3), 1 / 3), stop={"steps": 1})
    assert result.experiment.task.sizes.tolist() == [32, 32, 32]


def test_a_subclass_keeps_its_own_evaluation_gradient_and_records():
    class Custom(offbeat.TorchTask):
        evaluations = 0

        def gradient(self, x, worker, draw):
            losses, gradients = super().gradient(x, worker, draw)
            return losses, 2 * gradients

        def evaluate(self, x):
            self.evaluations += 1
            metrics = super().evaluate(x)
            return metrics | {"squared": metrics["grad_norm"] ** 2}

    options = {"algorithm": "dsgd", "fleet": 3, "topology": "ring", "stop": {"steps": 4}}
    task = Custom(*build("batch norm"), batch=8)
    result = offbeat.run(task, optimizer="SGD(lr=0.05)", **options)
    plain = offbeat.TorchTask(*build("batch norm"), batch=8)
    expected = offbeat.run(plain, optimizer="SGD(lr=0.1)", **options)
    torch.testing.assert_close(result.model().state_dict(), expected.model().state_dict())
    assert result.final["squared"] == pytest.approx(expected.final["grad_norm"] ** 2)
    assert task.evaluations > len(result.metrics)


def test_epochs_set_the_end_and_the_evaluations_also_of_a_numpy_task():
    options = {"stop": {"epochs": 6}, "evaluate": {"epochs": 2}}
    result = offbeat.run("logistic(iris, batch=10)", "shuffled", 3, **options)
    assert result.reason == "epochs"
    assert result.column("gradients").tolist() == [0, 30, 60, 90]
    assert result.column("epoch").tolist() == [0, 2, 4, 6]


def test_the_run_gives_a_task_its_workers_and_seed_unless_it_has_its_own():
    def run(run_seed, **options):
        task = offbeat.TorchTask(*build("dropout"), batch=8, **options)
        return offbeat.run(task, "dsgd", 3, "ring", stop={"steps": 3}, seed=run_seed)

    np.testing.assert_array_equal(run(4).x, run(0, seed=4, workers=3).x)
    assert not np.array_equal(run(4).x, run(5).x)
    np.testing.assert_array_equal(run(5, seed=4).x, run(4).x)
    assert "has its own seed=4" in run(5, seed=4).notes[0]
    with pytest.raises(ConfigError, match="divided among 5 workers, but the fleet has 3"):
        run(0, workers=5)


def test_augmentation_is_for_training_only_and_repeats():
    sizes = []

    def shift(inputs, generator):
        sizes.append(len(inputs))
        return inputs + torch.randn((), generator=generator)

    plain = offbeat.TorchTask(*build("plain"), workers=2, batch=8)
    task = offbeat.TorchTask(*build("plain"), workers=2, batch=8, augment=shift)
    sizes.clear()
    assert task.evaluate(task.initial(0)) == plain.evaluate(plain.initial(0))
    assert sizes == []
    runs = [offbeat.run(one, "pure", stop={"steps": 9}).x for one in (task, task, plain)]
    np.testing.assert_array_equal(runs[0], runs[1])
    assert not np.allclose(runs[0], runs[2])


@pytest.mark.parametrize("direct", [True, False])
def test_a_memory_mapped_data_set_is_not_read_at_the_start(direct, tmp_path):
    """A sparse file of 4 GB, partitioned by class."""
    count = 100_000
    width = 10_000
    inputs = np.memmap(tmp_path / "inputs", np.float32, "w+", shape=(count, width))
    labels = torch.arange(count) % 3
    read = []

    class Mapped(Dataset):
        targets = labels

        def __len__(self):
            return count

        def __getitem__(self, row):
            read.append(row)
            return torch.from_numpy(inputs[row]), labels[row]

    data = TensorDataset(torch.from_numpy(inputs), labels) if direct else Mapped()
    task = offbeat.TorchTask(nn.Linear(width, 3), F.cross_entropy, data, partition="dirichlet(1)")
    before = psutil.Process().memory_info().rss
    result = offbeat.run(task, "pure", 4, stop={"steps": 5})
    assert psutil.Process().memory_info().rss - before < 2**30
    assert len(read) < 2000
    assert math.isfinite(result.final["loss"])


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"metrics": ["f1"]}, 'only "perplexity" is built in'),
        ({"metrics": {"loss": recall}}, 'cannot define "loss"'),
        ({"metrics": {"text": lambda z, y: "good"}}, '"text" must return a number'),
        ({"test": TensorDataset(torch.ones(4, 2), torch.ones(4))}, "fails on the test set"),
        ({"augment": lambda inputs: inputs}, r"augment\(inputs, generator\) fails"),
        ({"accumulate": 2, "batch": "full"}, "accumulate needs a batch size"),
        ({"autocast": "float16"}, "autocast.*bfloat16"),
        ({"stateful_buffers": ["mean"]}, "not a buffer of the model"),
    ],
)
def test_invalid_settings_are_refused_when_the_task_is_created(options, message):
    with pytest.raises(ConfigError, match=message):
        offbeat.TorchTask(*build("plain"), **options)


def test_a_validation_set_has_metrics_of_its_own_and_can_end_a_run(tmp_path):
    sets = {"validation": vectors(70, seed=1), "test": vectors(50, seed=2)}
    task = offbeat.TorchTask(
        *build("plain"), **sets, metrics={"recall": recall}, better={"recall": "higher"}
    )
    stop = {"steps": 2000, "validation_recall": 0.5}
    result = offbeat.run(task, "allreduce", 2, stop=stop, folder=tmp_path / "run")
    for name, data in sets.items():
        inputs, targets = data.tensors
        outputs = result.model()(inputs).detach()
        expected = {
            f"{name}_loss": F.cross_entropy(outputs, targets).item(),
            f"{name}_accuracy": (outputs.argmax(1) == targets).double().mean().item(),
            f"{name}_recall": recall(outputs, targets).item(),
        }
        assert {key: result.final[key] for key in expected} == pytest.approx(expected, rel=1e-10)
    assert ", validation_loss" in str(result)
    assert result.final["step"] < 2000
