"""The benchmarks divide their data as they state."""

from pathlib import Path

import torch


def test_only_the_stragglers_have_their_classes(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "benchmarks")
    from race_problems import PROBLEMS

    labels = torch.arange(700) % 10
    data = torch.utils.data.TensorDataset(torch.nn.functional.one_hot(labels).float(), labels)
    problem = PROBLEMS["long own classes"]._replace(load_data=lambda: (data, data))
    shards = problem.divide_rows(8, seed=1)
    assert sorted(torch.cat(shards).tolist()) == list(range(700))
    own = problem.draw_own_classes(seed=1).tolist()
    classes = [set(labels[rows].tolist()) for rows in shards]
    assert classes == [set(range(10)) - set(own)] * 6 + [{one} for one in own]

    model = torch.nn.Linear(10, 10, bias=False)
    model.weight.data = torch.eye(10)
    model.weight.data[own[0], own[0]] = -1  # it mistakes only this class
    assert problem.evaluate_own_classes(model, seed=1) == 0.5
