"""One data set per client, dict samples, and partitions by the classes that collate produces."""

import networkx as nx
import numpy as np
import pytest
import torch
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset, default_collate, random_split
from torch_models import mlp, vectors

import offbeat

SIZES = [20, 7, 13]


def make_clients():
    return [vectors(size, seed=size) for size in SIZES]


def make_task(data, **options):
    torch.manual_seed(0)
    return offbeat.TorchTask(mlp(), F.cross_entropy, data, **options)


FORMS = {
    "list": lambda clients: clients,
    "dict": lambda clients: dict(zip("cab", clients, strict=True)),
    "dict by number": lambda clients: dict(enumerate(clients)),
    "lists of pairs": lambda clients: [[*client] for client in clients],
    "mixed": lambda clients: (clients[0], [*clients[1]], random_split(clients[2], [1.0])[0]),
    "subsets": lambda clients: [random_split(client, [1.0])[0] for client in clients],
}


@pytest.mark.parametrize("form", FORMS)
def test_each_worker_has_the_data_set_of_one_client(form):
    clients = make_clients()
    task = make_task(FORMS[form](clients), test=FORMS[form](clients), batch="full")
    assert task.sizes.tolist() == SIZES
    losses, _ = task.gradient(np.tile(task.initial(0), (3, 1)), np.arange(3), np.zeros(3, int))
    expected = [F.cross_entropy(task.module(c.tensors[0]), c.tensors[1]).item() for c in clients]
    np.testing.assert_allclose(losses, expected, rtol=1e-12)
    test_loss = task.evaluate(task.initial(0))["test_loss"]
    assert test_loss == pytest.approx(np.average(expected, weights=SIZES))


def test_named_clients_sit_at_the_nodes_of_their_names():
    task = make_task(FORMS["dict"](make_clients()))
    result = offbeat.run(task, "dsgd", topology=nx.path_graph("abc"), stop={"steps": 1})
    assert list(result.experiment.topology.names) == ["c", "a", "b"]


def test_held_out_samples_leave_the_others_with_their_clients():
    division = make_task(make_clients(), holdout=0.25).data_division
    owners = np.repeat(np.arange(3), SIZES)
    assert [set(owners[shard]) for shard in division.shards] == [{0}, {1}, {2}]
    assert sorted([*division.order, *division.holdout_rows]) == list(range(40))


TASK_FILE = """
import torch

def make():
    clients = [[(torch.ones(2), 0)] * size for size in (3, 5)]
    return torch.nn.Linear(2, 2), torch.nn.functional.cross_entropy, clients
"""


def test_the_clients_of_a_task_file_set_the_size_of_the_fleet(tmp_path):
    (tmp_path / "clients.py").write_text(TASK_FILE)
    task = f"torch:{tmp_path / 'clients.py'}"
    offbeat.run(task, "minibatch", stop={"steps": 1}, folder=tmp_path / "run")
    result = offbeat.resume(tmp_path / "run", overrides=["stop.steps=2"])
    assert result.experiment.task.sizes.tolist() == [3, 5]
    with pytest.raises(offbeat.ConfigError, match="among 2 workers, but the fleet has 3"):
        offbeat.run(task, "minibatch", 3)


@pytest.mark.parametrize(
    ("data", "options", "message"),
    [
        (make_clients(), {"workers": 2}, "workers=2, but there are 3 data sets"),
        (make_clients(), {"partition": "sorted"}, "cannot be combined with one data set per"),
        ({"a": vectors(), "b": []}, {}, "the data set of client b is empty"),
        ({"train": vectors(), "test": vectors()}, {}, "has the splits train, test"),
        ([DataLoader(vectors())] * 2, {}, "is a DataLoader. Pass its .dataset"),
        ([vectors(1)] * 10, {"holdout": 0.5}, r"holdout leaves client \d without samples"),
    ],
)
def test_conflicting_settings_for_clients_are_refused(data, options, message):
    with pytest.raises(offbeat.ConfigError, match=message):
        make_task(data, **options)


def test_samples_that_are_lists_are_not_taken_for_clients():
    rows = [[{"x": x}, {"y": y}, {}] for x, y in vectors()]
    collate = lambda samples: default_collate([(s[0]["x"], s[1]["y"]) for s in samples])  # noqa: E731
    assert make_task(rows, collate=collate, workers=2).sizes.tolist() == [48, 48]


def test_the_only_input_of_a_dict_sample_may_have_any_name():
    task = make_task([{"img": x, "label": y} for x, y in vectors()], target="label")
    assert task.evaluate(task.initial(0)) == make_task(vectors()).evaluate(task.initial(0))
    with pytest.raises(offbeat.ConfigError, match=r"a dict of img, id; .* collate="):
        make_task([{"img": x, "id": 0, "label": y} for x, y in vectors()], target="label")


INPUTS, TARGETS = vectors().tensors
NAMES = ["cat", "dog", "fox"]
SAMPLES = {  # how a sample is stored, and how collate reads it
    "dicts": (lambda i: {"x": INPUTS[i], "y": TARGETS[i]}, lambda s: (s["x"], s["y"])),
    "names": (lambda i: (INPUTS[i], NAMES[TARGETS[i]]), lambda s: (s[0], NAMES.index(s[1]))),
    "triples": (lambda i: (i, TARGETS[i], INPUTS[i]), lambda s: (s[2], s[1])),
    "ids": (lambda i: (INPUTS[i], i), lambda s: (s[0], TARGETS[s[1]])),
    "indices": (lambda i: i, lambda i: (INPUTS[i], TARGETS[i])),
}


@pytest.mark.parametrize("kind", SAMPLES)
def test_a_partition_by_class_uses_the_targets_that_collate_makes(kind):
    store, read = SAMPLES[kind]

    def collate(samples):
        return default_collate(sorted(map(read, samples), key=lambda pair: float(pair[0][0])))

    options = {"partition": "dirichlet(0.5)", "workers": 3}
    task = make_task([store(i) for i in range(len(INPUTS))], collate=collate, **options)
    expected = make_task(TensorDataset(INPUTS, TARGETS), **options)
    np.testing.assert_array_equal(task.data_division.order, expected.data_division.order)
