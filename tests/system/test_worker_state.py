"""On every engine, the processes that a run starts train what the script has set up."""

import json
import logging
import string
import threading
from functools import partial

import numpy as np
import pytest
import torch
from projects import open_project

import offbeat
from offbeat.runtime.engines.ray.start import start

BOWL = """
import os, string
import numpy as np
from bowl_config import cfg
from offbeat.extend import Task

class Bowl(Task):
    workers, dim = 2, 3

    def initial(self, seed):
        return np.zeros(self.dim)

    def gradient(self, x, worker, draw):
        centre = cfg["centre"] + float(os.environ["BOWL_SHIFT"]) + np.load("shift.npy")
        error = x - centre - hasattr(string, "patched") - ("lock" in cfg)
        return (error * error).sum(1), error

    def evaluate(self, x):
        return {"loss": float(self.gradient(x[None], 0, 0)[0][0]), "x": float(x[0])}

def decay(step):
    return 1 / cfg["centre"]
"""
NETWORK = """
import torch
from random import gauss
import offbeat
from bowl_config import cfg

class Network(torch.nn.Linear):
    def forward(self, x):
        return super().forward(torch.dropout(x * cfg["centre"], 0.2, self.training))

class Rows:
    def __init__(self, rows):
        self.rows, self.draw = rows, gauss

    def __len__(self):
        return 32

    def __getitem__(self, index):
        with open("/proc/self/maps") as maps:
            assert "rows.npy" in maps.read()
        x = torch.tensor(self.rows[index, :3]) + self.draw(0, 1)
        return x, x[:1]

def loop(address):
    assert cfg["centre"] == 4
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with offbeat.join(address, model, optimizer) as run:
        while True:
            model(torch.ones(1)).sum().backward()
            optimizer.step()
            if not run.step():
                break
"""
SERVER = {"algorithm": "minibatch(lr=0.5)"}
GOSSIP = {"algorithm": "dsgd(lr=0.5)", "topology": "complete"}
wide = pytest.mark.wide
EVERYWHERE = pytest.mark.parametrize(
    ("engine", "method"),
    [
        pytest.param("zmq", SERVER, id="zmq-server"),
        pytest.param("zmq", GOSSIP, id="zmq-gossip"),
        pytest.param("ray(workers_per_actor=2)", SERVER, id="ray-server"),
        pytest.param("ray", GOSSIP, id="ray-gossip", marks=wide),
        pytest.param("ray(transport='torch')", GOSSIP, id="ray-ranks", marks=wide),
    ],
)
pytestmark = pytest.mark.usefixtures("preload_nothing")


@pytest.fixture(scope="module", autouse=True)
def one_ray():
    """A Ray that runs before the script has set anything up, so that actors inherit nothing."""
    session = start()
    yield
    session.stop()


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Set up a project whose bowl has its centre at 4 + 2 + 1, and return its import function."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BOWL_SHIFT", "2")
    np.save("shift.npy", 1.0)
    sources = {"bowl": BOWL, "bowl_config": "cfg = {'centre': 1}", "bowl_network": NETWORK}
    with open_project(tmp_path / "src", **sources) as load:
        load("bowl_config").cfg["centre"] = 4
        yield load


def run(task, engine, method, steps=30, **options):
    fleet = 2 if engine == "virtual" else "2 real"
    return offbeat.run(task, fleet=fleet, engine=engine, stop={"steps": steps}, **method, **options)


@EVERYWHERE
def test_workers_have_the_scripts_variables_paths_and_environment(engine, method, load):
    result = run(load("bowl").Bowl(), engine, method)
    np.testing.assert_allclose(result.x, 7, rtol=1e-6)
    assert result.notes == []


@EVERYWHERE
def test_state_that_does_not_arrive_is_reported_once(engine, method, load, caplog):
    load("bowl_config").cfg["lock"] = threading.Lock()
    (note,) = run(load("bowl").Bowl(), engine, method, steps=1).notes
    assert "loss differs" in note
    assert "cfg['lock']" in note
    assert caplog.messages.count(note) == 1


@pytest.mark.parametrize("place", ["zmq", "study", pytest.param("ray", marks=wide)])
def test_replaced_names_are_logged_once_and_can_be_kept(place, load, caplog, monkeypatch, tmp_path):
    def train(folder):
        """Return the centre of the bowl that the workers see."""
        caplog.clear()
        if place != "study":
            return run(load("bowl").Bowl(), place, SERVER).final["x"]
        experiment = {"task": "src/bowl.py:Bowl", "fleet": 2, "stop": {"steps": 1}}
        table = {"experiment": experiment | {"algorithm": "pure(lr=0.5)"}, "seeds": 2}
        loss = offbeat.study(table, tmp_path / folder).rows[0]["loss"]
        return 2 * (loss / 3) ** 0.5  # the one step has gone half the way

    def list_levels(text):
        return [one.levelname for one in caplog.records if text in one.getMessage()]

    caplog.set_level(logging.INFO, "offbeat")
    load("bowl")
    load("bowl_config").cfg["rng"] = np.random.default_rng()
    assert train("replaced") == pytest.approx(7)
    assert list_levels("bowl_config.cfg. To keep") == ["INFO"]
    assert list_levels("random generator in bowl") == ["WARNING"]
    monkeypatch.setenv("OFFBEAT_KEEP_GLOBALS", "*.cfg")
    assert train("kept") == pytest.approx(4)
    assert list_levels("cfg") == []


@wide
def test_a_patched_library_is_reported(load, monkeypatch):
    monkeypatch.setattr(string, "patched", True, raising=False)
    (note,) = run(load("bowl").Bowl(), "zmq", SERVER).notes
    assert "cause is global state that the script has changed in an installed package" in note


@wide
@EVERYWHERE
def test_a_task_that_is_named_by_its_file_has_them_too(engine, method, load):
    np.testing.assert_allclose(run("src/bowl.py:Bowl", engine, method).x, 7, rtol=1e-6)


@wide
@pytest.mark.parametrize("reduced", ["1 / 0", "(int, (None,))"], ids=["pickling", "unpickling"])
def test_peers_build_a_task_from_its_file_if_it_cannot_be_sent(reduced, load, tmp_path):
    handle = f"type('Handle', (), dict(__reduce__=lambda self: {reduced}))()"
    source = BOWL.replace("    workers,", f"    handle = {handle}\n    workers,")
    (tmp_path / "src" / "locked.py").write_text(source)
    np.testing.assert_allclose(run("src/locked.py:Bowl", "zmq", GOSSIP).x, 7, rtol=1e-6)


@wide
@pytest.mark.parametrize("engine", ["processes", "ray"])
def test_the_cells_of_a_study_have_them_too(engine, load, tmp_path):
    experiment = {"task": "src/bowl.py:Bowl", "fleet": {"workers": 2}, "stop": {"steps": 30}}
    study = {"experiment": experiment, "grid": {"algorithm": ["minibatch(lr=0.5)"]}}
    offbeat.study(study, tmp_path / "study", engine=engine)
    (line,) = (tmp_path / "study" / "cells.jsonl").read_text().splitlines()
    assert json.loads(line)["final"]["x"] == pytest.approx(7)


@wide
@EVERYWHERE
def test_a_random_model_on_mapped_data_trains_as_in_the_simulator(engine, method, load):
    np.save("rows.npy", np.random.default_rng(0).random((32, 2**14), np.float32))
    network = load("bowl_network")
    data = network.Rows(np.load("rows.npy", "r"))
    task = offbeat.TorchTask(network.Network(3, 1), torch.nn.L1Loss(), data, batch=4)
    # Whole rounds, since either worker may be the first of a round.
    real, simulated = (run(task, one, method, steps=4) for one in (engine, "virtual"))
    np.testing.assert_allclose(real.x, simulated.x, atol=1e-5)
    assert [note for note in real.notes if "worker" in note] == []


@wide
def test_a_schedule_of_a_built_in_task_has_them_too(load):
    options = {
        "optimizer": partial(torch.optim.SGD, lr=0.1),
        "scheduler": partial(torch.optim.lr_scheduler.LambdaLR, lr_lambda=load("bowl").decay),
    }
    method = {"algorithm": "dsgd", "topology": "complete"}
    real, simulated = (run("quadratic", one, method, 5, **options) for one in ("ray", "virtual"))
    np.testing.assert_allclose(real.x, simulated.x)


@wide
def test_a_training_loop_on_ray_has_them_too(load):
    load("bowl_network")
    work = "own-loop(loop='bowl_network:loop')"
    assert run("external(2)", "ray", {"algorithm": "fedavg"}, 2, work=work).reason == "steps"
