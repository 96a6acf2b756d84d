"""A user's model and method reach the ZeroMQ processes that a run starts, and no others."""

import subprocess
import sys
import threading
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

import offbeat
from offbeat.core.errors import ConfigError
from offbeat.runtime.engines.zmq.local_objects import (
    dump_objects,
    load_objects,
    may_need_slow_imports,
)
from offbeat.runtime.experiment.engines import Zmq

pytestmark = pytest.mark.usefixtures("spawn_supervisors")  # which have imported nothing yet

MODEL_FILE = """
import torch
from layers import Net

def make():
    data = torch.utils.data.TensorDataset(torch.randn(64, 4), torch.randint(2, (64,)))
    return Net(), torch.nn.functional.cross_entropy, data
"""
LAYERS_FILE = """
import torch

class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(4, 2)
"""
SCRIPT = """
import numpy as np
import offbeat
from model import make

module, loss, data = make()
task = offbeat.TorchTask(module, lambda output, target: loss(output, target), data)
ends = [
    offbeat.run(task, "minibatch(lr=0.1)", 2, stop={"steps": 4}, engine=engine, clock="virtual").x
    for engine in ("virtual", "zmq")
]
np.testing.assert_allclose(*ends, atol=1e-6)
"""


def make_task(module=None):
    torch.manual_seed(0)
    data = torch.utils.data.TensorDataset(torch.randn(96, 4), torch.randint(3, (96,)))
    if module is None:
        module = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))
    return offbeat.TorchTask(module, nn.CrossEntropyLoss(), data, batch=8)


@pytest.fixture
def model_file(tmp_path):
    (tmp_path / "layers.py").write_text(LAYERS_FILE)
    (tmp_path / "model.py").write_text(MODEL_FILE)
    return tmp_path / "model.py"


@pytest.mark.wide
def test_a_server_run_of_a_python_model_matches_the_simulator():
    class Halved(torch.optim.SGD):  # defined here, so no worker could import it
        def __init__(self, parameters, lr):
            super().__init__(parameters, lr=lr / 2, momentum=0.9)

    settings = {"stop": {"steps": 4}, "optimizer": partial(Halved, lr=0.1), "clock": "virtual"}
    simulated = offbeat.run(make_task(), "diloco", 2, **settings)
    real = offbeat.run(make_task(), "diloco", 2, engine="zmq", **settings)
    assert np.abs(simulated.x - make_task().initial(0)).max() > 1e-2
    expected = simulated.model().state_dict()
    torch.testing.assert_close(real.model().state_dict(), expected, atol=1e-5, rtol=1e-5)


@pytest.mark.wide
def test_synchronous_gossip_of_a_python_model_matches_the_simulator():
    settings = {"stop": {"steps": 4}, "topology": "ring", "mode": "synchronous"}
    simulated = offbeat.run(make_task(), "dsgd(lr=0.1)", 3, **settings)
    engine = "zmq(suspect_after_s=10)"
    real = offbeat.run(make_task(), "dsgd(lr=0.1)", 3, engine=engine, pace=0.01, **settings)
    np.testing.assert_allclose(real.x, simulated.x, atol=1e-5)


@pytest.mark.wide
@pytest.mark.parametrize(("method", "topology"), [("minibatch", None), ("dsgd", "ring")])
def test_an_engine_that_was_built_in_python_runs(method, topology):
    run = partial(offbeat.run, "quadratic(5)", method, "3 0.01", topology, stop={"steps": 6})
    np.testing.assert_allclose(run(engine=Zmq()).x, run().x, rtol=1e-12)


@pytest.mark.wide
def test_a_model_file_with_a_helper_module_matches_the_simulator(model_file):
    run = partial(offbeat.run, f"torch:{model_file}", "minibatch(lr=0.1)", 2, stop={"steps": 4})
    np.testing.assert_allclose(run(engine="zmq", clock="virtual").x, run().x, atol=1e-6)


@pytest.mark.wide
def test_a_script_imports_from_its_own_folder_whatever_the_working_directory(model_file):
    script = model_file.with_name("train.py")
    script.write_text(SCRIPT)
    done = subprocess.run([sys.executable, script], cwd="/", capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_the_rows_of_a_tensor_are_sent_once():
    matrix = torch.arange(64_000.0).view(100, 640)
    data = dump_objects([*matrix, matrix[0].view(torch.int32), torch.ones(640)])
    assert len(data) < 3 * matrix.nbytes
    *rows, bits, ones = load_objects(data)
    assert torch.equal(torch.stack(rows), matrix)
    assert torch.equal(bits, matrix[0].view(torch.int32))
    assert torch.equal(ones, torch.ones(640))


def test_a_model_that_cannot_be_pickled_is_refused():
    task = make_task()
    task.lock = threading.Condition()
    with pytest.raises(ConfigError, match="cannot be sent to a worker process"):
        offbeat.run(task, "pure", 2, engine="zmq", stop={"steps": 1})


def test_python_objects_are_refused_when_some_workers_are_remote():
    remote = {"engine": "zmq(processes=1)", "stop": {"steps": 1}}
    with pytest.raises(ConfigError, match="remote workers cannot rebuild"):
        offbeat.run(make_task(), "pure", 2, **remote)


@pytest.mark.parametrize(
    ("task", "options", "expected"),
    [
        ("quadratic(5)", {}, False),
        ("quadratic(5)", {"optimizer": "AdamW"}, True),
        ("quadratic(5)", {"scheduler": "StepLR(step_size=5)"}, True),
        ("lm(length=16, batch=2, evaluated=4)", {}, True),
    ],
)
def test_torch_is_preloaded_only_for_workers_that_may_use_it(task, options, expected):
    result = offbeat.run(task, "minibatch", 2, stop={"steps": 1}, **options)
    assert may_need_slow_imports(result.experiment) == expected
