"""Selecting parts of a model by name."""

import torch

from offbeat.workers.tasks import TorchTask, least_squares, mlp
from offbeat.workers.work.parts import positions


def test_parts_are_the_tensors_in_order():
    module = torch.nn.Sequential(torch.nn.Linear(4, 5), torch.nn.ReLU(), torch.nn.Linear(5, 3))
    data = torch.utils.data.TensorDataset(torch.randn(9, 4), torch.arange(9) % 3)
    task = TorchTask(module, torch.nn.functional.cross_entropy, data, workers=2)
    for name, part in task.parts.items():
        own = module.get_parameter(name).detach().reshape(-1).numpy()
        assert (task.initial(0)[part] == own).all()
    assert positions(task.parts, "2").tolist() == list(range(25, 43))
    ours = mlp("iris", workers=2, hidden=[5])
    assert [*ours.parts] == ["0.weight", "0.bias", "1.weight", "1.bias"]
    assert ours.parts["1.bias"] == slice(40, 43)
    assert least_squares(7).parts == {"0": slice(0, 7)}
