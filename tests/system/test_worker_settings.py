"""The processes that a run starts compute what the user has set up."""

import subprocess
import sys
import textwrap

import numpy as np
import pytest
import torch

import offbeat
from offbeat.core.torch_settings import SETTINGS, apply_torch_settings, capture_torch_settings

MODEL = """
import os
from pathlib import Path
import torch

class Net(torch.nn.Linear):
    def forward(self, x):
        flags = (
            torch.are_deterministic_algorithms_enabled(),
            torch.get_float32_matmul_precision(),
            torch.backends.cudnn.allow_tf32,
            torch.get_default_dtype(),
        )
        Path("{folder}", f"flags-{{os.getpid()}}").write_text(str(flags))
        return super().forward(x)

def make():
    torch.manual_seed(0)
    data = torch.utils.data.TensorDataset(torch.randn(64, 4), torch.randint(2, (64,)))
    return Net(4, 2), torch.nn.CrossEntropyLoss(), data
"""
PARTS = """
import numpy as np
from offbeat.algorithms.gossip.dsgd import dsgd
from offbeat.extend import Task
from offbeat.workers.work.contract import Gradient

class Bowl(Task):
    workers, dim = 2, 5

    def initial(self, seed):
        return np.ones(self.dim)

    def gradient(self, x, worker, draw):
        return (x * x).sum(1), 2 * x

    def evaluate(self, x):
        return {"loss": float(x @ x)}

class Halved(Gradient):
    def update(self, task, x, worker, draw, steps, kept):
        losses, gradients = task.gradient(x, worker, draw)
        return losses, gradients / 2

def gossip():
    return dsgd(lr=0.1)
"""
SERVER = {"algorithm": "minibatch"}
GOSSIP = {"algorithm": "dsgd", "topology": "complete"}
ENGINES = ["zmq", pytest.param("ray", marks=pytest.mark.wide)]


@pytest.fixture
def restored_settings():
    before = capture_torch_settings()
    yield
    apply_torch_settings(before)
    assert capture_torch_settings() == before


@pytest.fixture
def model_file(tmp_path, restored_settings):
    """Return a task whose model reports the settings, which the program has then changed."""
    (tmp_path / "model.py").write_text(MODEL.format(folder=tmp_path))
    torch.use_deterministic_algorithms(True)
    torch.set_float32_matmul_precision("high")
    torch.backends.cudnn.allow_tf32 = False
    torch.set_default_dtype(torch.float64)
    return f"torch:{tmp_path / 'model.py'}"


def assert_all_had_the_settings(folder, processes):
    flags = [file.read_text() for file in folder.glob("flags-*")]
    assert len(flags) >= processes
    assert set(flags) == {"(True, 'high', False, torch.float64)"}


@pytest.mark.wide
@pytest.mark.parametrize("method", [SERVER, GOSSIP], ids=["server", "gossip"])
@pytest.mark.parametrize("engine", ENGINES)
def test_torch_settings_reach_the_workers(engine, method, model_file, tmp_path):
    offbeat.run(model_file, fleet="2 real", engine=engine, stop={"steps": 3}, **method)
    assert_all_had_the_settings(tmp_path, 3)


@pytest.mark.wide
def test_torch_settings_reach_the_cells_of_a_study(model_file, tmp_path):
    experiment = {"task": model_file, "fleet": {"workers": 2}, "stop": {"steps": 3}}
    grid = {"algorithm": ["pure", "minibatch"]}
    offbeat.study({"experiment": experiment, "grid": grid}, tmp_path / "study", jobs=2)
    assert_all_had_the_settings(tmp_path, 2)


def test_settings_of_precision_survive_in_either_form(restored_settings):
    before = capture_torch_settings()
    torch.set_float32_matmul_precision("medium")
    torch.backends.cudnn.benchmark = True
    torch.backends.cudnn.conv.fp32_precision = "ieee"  # torch then refuses to read allow_tf32
    changed = capture_torch_settings()
    apply_torch_settings(before)
    assert torch.backends.cudnn.allow_tf32
    apply_torch_settings(changed)
    assert torch.backends.cudnn.conv.fp32_precision == "ieee"
    assert capture_torch_settings() == changed


def test_default_settings_do_not_make_a_process_import_torch():
    defaults = {name: setting.default for name, setting in SETTINGS.items()}
    program = f"""
        import sys
        from offbeat.core.torch_settings import apply_torch_settings
        apply_torch_settings({defaults!r})
        sys.exit("torch" in sys.modules)
    """
    command = [sys.executable, "-c", textwrap.dedent(program)]
    assert subprocess.run(command, check=False, timeout=60).returncode == 0


@pytest.mark.cover
@pytest.mark.usefixtures("preload_nothing")
@pytest.mark.parametrize("kind", ["server", "gossip"])
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.wide
def test_parts_named_in_a_file_run_on_real_processes(engine, kind, tmp_path):
    file = tmp_path / "parts.py"
    file.write_text(PARTS)
    method = SERVER if kind == "server" else GOSSIP | {"algorithm": f"{file}:gossip"}
    options = {"work": f"{file}:Halved", "stop": {"steps": 5}, **method}
    real = offbeat.run(f"{file}:Bowl", fleet="2 real", engine=engine, **options)
    np.testing.assert_allclose(real.x, offbeat.run(f"{file}:Bowl", fleet=2, **options).x)
    assert real.x[0] < 1
