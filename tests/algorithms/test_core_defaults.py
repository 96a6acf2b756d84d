"""With DDP's optimiser and no settings of its own, each core method trains about as DDP does."""

from functools import cache, partial
from itertools import product

import numpy as np
import pytest
import torch
from portable_weights import seed_linear_layers
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset
from unusual_optimizers import Fading, Lion, UnusualName

import offbeat
from offbeat.runtime.formats.corrections import REVISION
from offbeat.runtime.studies.study_table import expand_part

WORKERS, STEPS = 4, 150
FLEET = f"{WORKERS} 1.0 stragglers=1x4"  # the last worker is the slow one
PRESETS = {
    "shuffled": "asgrad",
    "delayed-nesterov": "delayed-nesterov-auto",
    "dylu": "delayed-nesterov-auto",
    "motef": "motef-auto",
}
METHODS = [*PRESETS, "random", *sorted(set(PRESETS.values())), "motef-pairs"]
# By its definition, "pure" weights each worker's data by that worker's speed.
CASES = [*product(["shared", "skewed"], METHODS), ("shared", "pure")]
OPTIMIZERS = {
    "SGD": partial(torch.optim.SGD, lr=0.05, momentum=0.9),
    "AdamW": partial(torch.optim.AdamW, lr=0.005),
    "Lion": partial(Lion, lr=0.002),
    "large eps": partial(torch.optim.RMSprop, lr=0.002, alpha=0.9, momentum=0.9, eps=0.0316),
    "own schedule": partial(Fading, total=STEPS, lr=0.01),
    "unknown momentum": lambda parameters: UnusualName(parameters, lr=0.05),
}


@cache
def load_data():
    x, y = load_digits(return_X_y=True)
    order = np.random.RandomState(0).permutation(len(y))
    return torch.tensor(x[order] / 16).float(), torch.tensor(y[order])


@cache
def train(method, optimizer, data, steps=STEPS):
    """Return the model, its held-out loss, and its accuracy on the classes 8 and 9."""
    x, y = load_data()
    given = TensorDataset(x[:1400], y[:1400])
    if data == "skewed":  # only the slow worker has those two classes
        owners = torch.where(y[:1400] >= 8, 3, torch.arange(1400) % 3)
        given = [TensorDataset(*given[owners == worker]) for worker in range(WORKERS)]
    model = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
    seed_linear_layers(model, 0)
    result = offbeat.run(
        offbeat.TorchTask(model, nn.CrossEntropyLoss(), given, batch=16),
        method,
        FLEET,
        "ring" if method in ("motef", "motef-auto") else None,
        optimizer=lambda parameters: OPTIMIZERS[optimizer](parameters),
        stop={"gradients": WORKERS * steps},
        evaluate={},
    )
    logits, labels = result.model()(x[1400:]).detach(), y[1400:]
    accuracy = (logits.argmax(1) == labels)[labels >= 8].float().mean().item()
    return result.x, nn.functional.cross_entropy(logits, labels).item(), accuracy


@pytest.mark.each(13)
@pytest.mark.parametrize(("data", "method"), CASES)
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_a_core_method_trains_like_the_all_reduce(optimizer, data, method):
    _, loss, accuracy = train(method, optimizer, data)
    _, ddp_loss, ddp_accuracy = train("allreduce", optimizer, data)
    assert loss < 1.5 * ddp_loss
    assert accuracy > ddp_accuracy - 0.1


@pytest.mark.parametrize("data", ["shared", "skewed"])
@pytest.mark.parametrize("name", PRESETS)
def test_a_bare_name_takes_the_steps_of_its_preset(name, data):
    bare, preset = (train(method, "AdamW", data, 10)[0] for method in (name, PRESETS[name]))
    np.testing.assert_array_equal(bare, preset)


@pytest.mark.parametrize("name", PRESETS)
def test_a_run_folder_keeps_the_form_and_a_rate_or_a_study_selects_the_papers(name, tmp_path):
    graph = {"topology": "ring"} if name == "motef" else {}
    settings = {"task": "quadratic(6)", "optimizer": "AdamW(lr=0.01)", "stop": {"steps": 12}}
    run = partial(offbeat.run, fleet=WORKERS, **settings | graph)
    paper = f"{name}(lr={0.7 if name.startswith('d') else 1})"
    models = {}
    for index, method in enumerate([name, paper]):
        run(algorithm=method, stop={"steps": 8}, folder=tmp_path / str(index))
        models[method] = offbeat.resume(tmp_path / str(index), overrides=["stop.steps=12"]).x
        np.testing.assert_array_equal(models[method], run(algorithm=method).x)
    assert not np.allclose(models[name], models[paper])
    in_study = run(algorithm=expand_part("algorithm", name, REVISION))
    np.testing.assert_array_equal(in_study.x, models[paper])
