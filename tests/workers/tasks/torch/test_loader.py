"""``num_workers`` loads batches in other processes, and changes no result."""

import gc
import logging
import multiprocessing
import os
import random
import signal

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import Dataset
from torch_models import mlp, vectors

import offbeat
from offbeat.core import system
from offbeat.workers.tasks.torch.loader import BatchLoader, Request
from offbeat.workers.tasks.torch.loader_processes import LoaderProcesses
from offbeat.workers.tasks.torch.samples import Samples, generators


class Augmented(Dataset):
    """Draws from all three global generators, and counts what its own process has loaded."""

    def __init__(self):
        self.data = vectors()
        self.loaded = 0

    def __len__(self):
        return len(self.data)

    def __getitem__(self, row):
        self.loaded += 1
        inputs, target = self.data[row]
        return inputs + 0.1 * (torch.randn(6) + np.random.randn() + random.gauss()), target


class Noise(nn.Dropout):
    def forward(self, inputs):
        return super().forward(inputs) + self.training * (np.random.randn() + random.gauss())


def make_task(data=None, noisy=True, **options):
    torch.manual_seed(0)
    data = data or Augmented()
    model = mlp(Noise(0.2)) if noisy else mlp()
    return offbeat.TorchTask(model, F.cross_entropy, data, test=data, batch=4, **options)


def assert_same_run(one, other):
    np.testing.assert_array_equal(one.x, other.x)
    assert one.final == other.final


RUNS = {
    "asynchronous": ({}, {"algorithm": "shuffled", "fleet": "3 1..3"}),
    "local steps": (
        {"accumulate": 2},
        {"algorithm": "diloco", "fleet": 2, "work": "local-steps(steps=3)", "optimizer": "Adam"},
    ),
    "gossip": ({"sampling": "passes"}, {"algorithm": "dsgt", "fleet": 3, "topology": "ring"}),
    "threads": (
        {"noisy": False},
        {"algorithm": "minibatch", "fleet": 3, "execution": {"path": "threads", "threads": 1}},
    ),
    "vmap": ({"noisy": False}, {"algorithm": "minibatch", "fleet": 16}),
}


@pytest.mark.parametrize(
    "name",
    [
        name if name == "local steps" else pytest.param(name, marks=pytest.mark.wide)
        for name in RUNS
    ],
)
def test_loader_processes_load_everything_and_change_nothing(name):
    options, settings = RUNS[name]
    children = set(multiprocessing.active_children())
    data = Augmented()
    task = make_task(data, num_workers=2, **options)

    class Counter:
        def on_start(self, experiment, folder):
            data.loaded = 0

    threads = torch.get_num_threads()
    torch.set_num_threads(2)
    try:
        settings = settings | {"stop": {"steps": 12}, "evaluate": {"steps": 6}}
        result = offbeat.run(task, callbacks=[Counter()], **settings)
        expected = offbeat.run(make_task(**options), **settings)
    finally:
        torch.set_num_threads(threads)
    assert data.loaded <= 16  # the trial of a shortcut
    assert set(multiprocessing.active_children()) == children
    assert_same_run(result, expected)


@pytest.mark.wide
def test_augmentation_between_accumulated_batches_may_use_the_global_generators():
    options = {"accumulate": 3, "augment": lambda inputs, _: inputs + torch.randn(())}
    tasks = [make_task(num_workers=count, **options) for count in (0, 1)]
    assert_same_run(*(offbeat.run(task, "pure", 2, stop={"steps": 6}) for task in tasks))


@pytest.mark.wide
def test_a_batch_arrives_with_its_types_and_memory_formats():
    def collate(samples):
        images = torch.rand(len(samples), 3, 2, 2).to(memory_format=torch.channels_last)
        tensors = [images, images.bfloat16()[:, 1], images > 0.5, images.sum(), images[:0]]
        return [*tensors, images.to_sparse()], ["text"] * len(samples)

    samples = Samples(range(8), None, collate)
    samples.to(torch.device("cpu"))
    request = Request("data", np.arange(4), seed=5)
    batches = []
    for count in (0, 1):
        loader = BatchLoader({"data": samples}, count)
        loader.expect([request])
        with generators(torch.device("cpu")) as seed:
            seed(request.seed)
            batches += loader.load(request)
        assert loader.prefetches("data") == bool(count)  # it has not failed
        loader.close()
    torch.testing.assert_close(batches[0][0], batches[1][0], rtol=0, atol=0, check_stride=True)
    assert batches[1][1] == ["text"] * 4


TASK_FILE = """
import torch

class Augmented:
    def __len__(self):
        return 40

    def __getitem__(self, row):
        return torch.randn(2) + row % 2, row % 2

def make():
    model = torch.nn.Sequential(torch.nn.Dropout(0.2), torch.nn.Linear(2, 2))
    return model, torch.nn.functional.cross_entropy, Augmented()
"""


@pytest.mark.wide
def test_a_run_of_a_task_file_resumes_with_another_number_of_loaders(tmp_path):
    (tmp_path / "model.py").write_text(TASK_FILE)
    task = f"torch('{tmp_path / 'model.py'}', num_workers=%d)"
    offbeat.run(task % 2, "pure", 2, stop={"steps": 5}, folder=tmp_path / "run")
    resumed = offbeat.resume(tmp_path / "run", task=task % 1, overrides=["stop.steps=10"])
    assert_same_run(resumed, offbeat.run(task % 0, "pure", 2, stop={"steps": 10}))


@pytest.mark.wide
def test_loaders_do_not_share_the_position_of_an_open_file(tmp_path):
    inputs, targets = vectors().tensors
    inputs.numpy().tofile(tmp_path / "inputs")

    class Records(Augmented):
        def __getitem__(self, row):
            file.seek(48 * row)
            return torch.tensor(np.frombuffer(file.read(48))), targets[row]

    with (tmp_path / "inputs").open("rb", buffering=0) as file:
        task = make_task(Records(), num_workers=2)
        file.seek(7)
        found = task.evaluate(task.initial(0))
        task.stop_loading()
        file.seek(7)
        task.gradient(task.initial(0)[None], np.array([0]), np.array([0]))
        assert file.tell() == 7
        task.stop_loading()
    assert found == make_task(vectors()).evaluate(task.initial(0))


@pytest.mark.wide
def test_a_data_sets_exception_is_raised_by_the_job_that_needs_the_sample():
    class Damaged(Augmented):
        def __getitem__(self, row):
            if row == 50:
                raise FileNotFoundError("50.jpg")
            return super().__getitem__(row)

    with pytest.raises(FileNotFoundError, match=r"50\.jpg"):
        offbeat.run(make_task(Damaged(), num_workers=2), "pure", 2, stop={"steps": 5})


@pytest.mark.wide
def test_a_run_continues_when_its_loaders_are_killed(caplog):
    others = set(multiprocessing.active_children())

    class Killer:
        def on_evaluation(self, row):
            for child in set(multiprocessing.active_children()) - others:
                os.kill(child.pid, signal.SIGKILL)

    settings = {"stop": {"steps": 12}, "evaluate": {"steps": 6}}
    with caplog.at_level(logging.WARNING, "offbeat"):
        result = offbeat.run(make_task(num_workers=2), "pure", 2, callbacks=[Killer()], **settings)
    (warning,) = caplog.messages
    assert "num_workers=2 has no effect from now on" in warning
    assert_same_run(result, offbeat.run(make_task(), "pure", 2, **settings))


def test_a_request_to_a_dead_loader_leaves_no_error_for_the_garbage_collector(monkeypatch):
    ignored = []
    monkeypatch.setattr("sys.unraisablehook", ignored.append)
    others = set(multiprocessing.active_children())
    processes = LoaderProcesses({"data": Samples(Augmented(), None, None)}, 1)
    (child,) = set(multiprocessing.active_children()) - others
    child.kill()
    child.join()
    cycle = [processes.submit("data", [np.arange(4)], 0).exception()]
    assert "it has ended" in str(cycle[0])
    processes.close()
    cycle.append(cycle)
    del cycle, processes
    gc.collect()
    assert ignored == []


@pytest.mark.wide
def test_loaders_work_without_fork_and_in_a_daemon_process(monkeypatch, caplog):
    class Local(Augmented):  # sent by value
        __init__ = lambda self: vars(self).update(data=vectors(), loaded=0)  # noqa: E731

    monkeypatch.setattr(system, "can_fork", lambda: False)
    monkeypatch.setattr(multiprocessing.current_process(), "daemon", True)
    tasks = [make_task(Local(), num_workers=count) for count in (0, 1)]
    assert_same_run(*(offbeat.run(task, "pure", 2, stop={"steps": 6}) for task in tasks))
    assert not caplog.messages
