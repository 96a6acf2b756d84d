"""A partition that lists the samples of each worker."""

import numpy as np
import pytest
import torch
from sklearn.datasets import load_digits
from torch.utils.data import Subset, TensorDataset

import offbeat
from offbeat.extend import TASKS

X = torch.arange(40.0).view(20, 2) / 40
DATA = TensorDataset(X, X.sum(1, keepdim=True))


def make_task(data=DATA, **options):
    torch.manual_seed(0)
    return offbeat.TorchTask(torch.nn.Linear(2, 1), torch.nn.MSELoss(), data, batch=2, **options)


def test_lists_train_as_one_data_set_per_worker_does():
    lists = [[7, 3, 5], np.array([0, 19]), range(10, 15), torch.tensor([1, 2])]
    subsets = [Subset(DATA, [int(index) for index in one]) for one in lists]
    listed, separate = (
        offbeat.run(task, "pure", stop={"steps": 12}).x
        for task in (make_task(partition=lists), make_task(subsets))
    )
    np.testing.assert_array_equal(listed, separate)


def test_indices_refer_to_the_data_before_some_are_held_out(tmp_path):
    digits = load_digits().target
    lists = [np.flatnonzero(digits == digit) for digit in range(10)]
    task = TASKS["logistic"]("digits", workers=10, partition=lists, holdout=0.5)
    assert ((task.held() > 0) == np.eye(10)).all()
    result = offbeat.run(task, "pure", stop={"steps": 20}, folder=tmp_path / "run")
    np.testing.assert_array_equal(offbeat.replay(tmp_path / "run").x, result.x)


@pytest.mark.parametrize(
    ("partition", "problem"),
    [
        ([[0], [20]], "worker 1 has the index 20"),
        ([[-1], [2]], "worker 0 has the index -1"),
        ([[0, 1], [1]], "the index 1 more than once"),
        ([[0], []], "worker 1 without samples"),
        ([[0], [1], [2]], "3 lists of indices, but there are 2 workers"),
        ([[0.5] * 50_000, [1]], "valid integer"),
        ({0: set(range(50_000))}, "valid list"),
    ],
)
def test_wrong_lists_get_a_short_error(partition, problem):
    with pytest.raises(offbeat.ConfigError, match=problem) as raised:
        make_task(partition=partition, workers=2)
    assert len(str(raised.value)) < 800


def test_an_error_shortens_any_large_value_and_keeps_its_advice():
    with pytest.raises(offbeat.ConfigError, match="is not a fleet; pass a spec string") as raised:
        offbeat.run("quadratic", "pure", list(range(50_000)))
    assert len(str(raised.value)) <= 2000
