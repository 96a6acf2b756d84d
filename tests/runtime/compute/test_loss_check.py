"""The comparison of a worker's loss with the driver's finds differences, and nothing else."""

import random

import numpy as np
import pytest
import torch
from devices import simulate
from torch import nn

from offbeat import TorchTask
from offbeat.runtime.compute.loss_check import find_difference, measure_references
from offbeat.workers.tasks.torch.samples import drawn

FIRST = np.zeros(1, int)


class Noisy:
    scale = 1.0

    def __len__(self):
        return 64

    def __getitem__(self, index):
        x = torch.randn(4) + random.random() + np.random.rand()
        return x, self.scale * x[:2]


def augment(inputs, generator):
    return inputs + torch.randn(inputs.shape, generator=generator).to(inputs.device)


def make_task(**options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 2))
    return TorchTask(model, nn.MSELoss(), Noisy(), batch=8, augment=augment, **options)


@pytest.mark.parametrize("options", [{}, {"autocast": "bfloat16"}, {"accumulate": 2}], ids=str)
def test_randomness_is_no_difference_and_the_check_leaves_no_trace(options):
    untouched, driver, worker = (make_task(**options) for _ in range(3))
    before = drawn()
    references = measure_references(driver, 0)
    assert len(references) == 2
    assert find_difference(worker, 0, references) is None
    assert drawn() == before
    job = untouched.initial(0)[None], FIRST, FIRST
    for task in (driver, worker):
        torch.testing.assert_close(task.module.state_dict(), untouched.module.state_dict())
        np.testing.assert_array_equal(task.gradient(*job)[1], untouched.gradient(*job)[1])


def test_a_small_difference_and_one_in_training_only_are_found(monkeypatch):
    references = measure_references(make_task(), 0)
    worker = make_task()
    worker.module[2].p = 0.4
    assert find_difference(worker, 0, references)
    monkeypatch.setattr(Noisy, "scale", 1.002)
    assert find_difference(make_task(), 0, references)


def test_another_device_draws_other_numbers_and_is_still_checked(monkeypatch):
    references = measure_references(make_task(), 0)
    with simulate("cuda"):
        worker = make_task(device="cuda")
        worker.module[2].p = 0.4  # as another generator would, it drops other units
        assert find_difference(worker, 0, references) is None
        monkeypatch.setattr(Noisy, "scale", 1.2)
        assert find_difference(worker, 0, references)


def test_a_model_that_starts_at_zero_hides_nothing():
    def make(scale):
        model = nn.Linear(4, 2)
        nn.init.zeros_(model.weight)
        model.register_forward_pre_hook(lambda _, inputs: scale * inputs[0])
        return TorchTask(model, nn.MSELoss(), Noisy())

    assert find_difference(make(1), 0, measure_references(make(2), 0))
