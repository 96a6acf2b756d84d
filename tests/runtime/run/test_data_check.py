"""A run of a TorchTask resumes only with the data that it started with."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import Dataset, TensorDataset, random_split
from torch_models import mlp, vectors

import offbeat
from offbeat.runtime.run.data_check import check_same_data, write_data_record

INPUTS, TARGETS = vectors(1000).tensors


def make_task(inputs=INPUTS, targets=TARGETS, data=None, frozen=1.0, **options):
    torch.manual_seed(0)
    model = mlp()
    nn.init.constant_(model[0].bias.requires_grad_(False), frozen)
    data = TensorDataset(inputs, targets) if data is None else data
    return offbeat.TorchTask(model, F.cross_entropy, data, **{"workers": 2} | options)


def edit_row(tensor, value):
    edited = tensor.clone()
    edited[501] = value  # not among the samples that are loaded from any data set
    return edited


def split(seed):
    train, test = random_split(vectors(), [0.8, 0.2], torch.Generator().manual_seed(seed))
    return {"data": train, "test": test}


CHANGES = {
    "the training samples have": ({}, {"inputs": edit_row(INPUTS, 0.0)}),
    "the training labels have": ({}, {"targets": edit_row(TARGETS, (TARGETS[501] + 1) % 3)}),
    "run: the training labels have": (
        {"data": [*zip(INPUTS, TARGETS, strict=True)]},
        {"data": [*zip(INPUTS, edit_row(TARGETS, (TARGETS[501] + 1) % 3), strict=True)]},
    ),
    "training samples is 999, and was 1000": ({}, {"inputs": INPUTS[1:], "targets": TARGETS[1:]}),
    "the test samples have": (split(0), split(1)),
    "validation samples is 0, and was 96": ({"validation": vectors()}, {}),
    "batch is 8, and was 32": ({}, {"batch": 8}),
    "accumulate is 2, and was 1": ({}, {"accumulate": 2}),
    "sampling is passes": ({}, {"sampling": "passes"}),
    "mean is samples": ({}, {"mean": "samples"}),
    "holdout is 0.1": ({}, {"holdout": 0.1}),
    "seed is 1, and was 0": ({}, {"seed": 1}),
    "shares of the partition have": ({}, {"partition": "sorted"}),
    "frozen parameters have": ({}, {"frozen": 0.9}),
}


@pytest.mark.each(3)
@pytest.mark.parametrize("message", CHANGES)
def test_each_change_is_refused_by_name(message, tmp_path):
    before, after = CHANGES[message]
    write_data_record(tmp_path, make_task(**before))
    check_same_data(tmp_path, make_task(**before))
    with pytest.raises(offbeat.ConfigError, match=f"{message}.*changed=True"):
        check_same_data(tmp_path, make_task(**after))


def test_rounding_and_the_class_of_the_data_set_do_not_count(tmp_path):
    write_data_record(tmp_path, make_task())
    check_same_data(tmp_path, make_task(INPUTS.float().double()))
    check_same_data(tmp_path, make_task(data=[*zip(INPUTS, TARGETS.tolist(), strict=True)]))
    (tmp_path / "data.json").write_text("[]")
    with pytest.raises(offbeat.StorageError, match=r"data\.json: cannot be read"):
        check_same_data(tmp_path, make_task())


class Augmented(Dataset):
    def __init__(self, draw, shift=0):
        self.draw, self.shift, self.loaded = draw, shift, 0

    def __len__(self):
        return 200_000

    def __getitem__(self, row):
        self.loaded += 1
        return torch.from_numpy(self.draw(size=6)), (row + self.shift) % 3


def test_a_large_augmented_data_set_is_checked_on_a_few_samples(tmp_path):
    def make(shift=0):
        test = Augmented(np.random.default_rng().normal, shift)  # its own, unseeded generator
        return make_task(data=data, test=test)

    data = Augmented(lambda size: np.random.normal(size=size))
    write_data_record(tmp_path, make())
    task = make()
    data.loaded = 0
    check_same_data(tmp_path, task)
    assert data.loaded < 300
    with pytest.raises(offbeat.ConfigError, match=r"run: the test labels have changed\."):
        check_same_data(tmp_path, make(shift=1))


def test_resume_and_replay_refuse_other_data_until_the_change_is_accepted(tmp_path):
    offbeat.run(make_task(**split(0)), "pure", stop={"steps": 2}, folder=tmp_path)
    other = make_task(**split(1))
    for call in (offbeat.resume, offbeat.replay):
        with pytest.raises(offbeat.ConfigError, match="the training samples have changed"):
            call(tmp_path, task=other)
    offbeat.resume(tmp_path, task=other, changed=True, overrides=["stop.steps=3"])
    assert offbeat.resume(tmp_path, task=other, overrides=["stop.steps=4"]).final["step"] == 4
    (tmp_path / "data.json").unlink()  # as in a folder of an earlier release
    assert offbeat.resume(tmp_path, task=make_task(**split(0))).final["step"] == 4
