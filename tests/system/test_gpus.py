"""Which GPU each process of a run computes on. Without real GPUs, two are simulated."""

import os
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from child_devices import count_in_children
from devices import CUDA_DEVICES, simulate_named_device  # noqa: F401
from processes import start
from simulated_device import simulate
from torch.utils.data import TensorDataset

import offbeat
from offbeat.runtime.engines.ray import gpus
from offbeat.runtime.engines.ray.actors import place_actors
from offbeat.runtime.engines.ray.start import start as start_ray
from offbeat.runtime.experiment.engines import ENGINES
from offbeat.workers.tasks import quadratic

pytestmark = pytest.mark.wide

LIMIT_S = 180.0
SERVER = {"algorithm": "minibatch(lr=0.1)", "stop": {"steps": 4}, "progress": False}
GOSSIP = SERVER | {"algorithm": "dsgd(lr=0.1)", "topology": "complete", "mode": "synchronous"}
LM = {"name": "lm", "length": 16, "batch": 2, "evaluated": 4}


def make_task(model_on="cpu", **options):
    torch.manual_seed(0)
    model = torch.nn.Linear(5, 3).to(model_on)
    data = TensorDataset(torch.randn(60, 5), torch.randint(3, (60,)))
    return offbeat.TorchTask(model, torch.nn.functional.cross_entropy, data, batch=4, **options)


def assert_close(result, expected):
    np.testing.assert_allclose(result.x, expected.x, rtol=1e-3, atol=1e-5)


# -- ZeroMQ ------------------------------------------------------------------------------------


@pytest.mark.cover
@pytest.mark.each(3)
@pytest.mark.parametrize("settings", [SERVER, GOSSIP], ids=["server", "gossip"])
@pytest.mark.parametrize("given_as", ["object", "spec"])
@pytest.mark.parametrize("name", CUDA_DEVICES)
def test_zmq_spreads_its_processes_over_the_gpus(name, given_as, settings):
    task = make_task(name) if given_as == "object" else LM
    with count_in_children(name) as children:
        result = offbeat.run(task, fleet=3, engine="zmq(device='cuda')", **settings)
    expected = sorted([i % torch.cuda.device_count()] for i in range(3))
    assert sorted(child.devices for child in children.read()) == expected
    assert_close(result, offbeat.run(task, fleet=3, **settings))


@pytest.mark.wide
@pytest.mark.parametrize("settings", [SERVER, GOSSIP], ids=["server", "gossip"])
@pytest.mark.parametrize("name", CUDA_DEVICES)
def test_zmq_processes_follow_the_model_unless_the_cpu_is_chosen(name, settings):
    for engine, expected in (("zmq", [[int(name[-1])]] * 2), ("zmq(device='cpu')", [])):
        with count_in_children(name) as children:
            result = offbeat.run(make_task(name), fleet=2, engine=engine, **settings)
        assert [child.devices for child in children.read()] == expected
        assert_close(result, offbeat.run(make_task(), fleet=2, **settings))


@pytest.mark.parametrize("name", CUDA_DEVICES)
def test_a_server_evaluates_on_its_own_device_and_returns_the_task(name):
    seen = set()

    def note_device(outputs, targets):
        seen.add(str(outputs.device))
        return outputs.argmax(1) == targets

    task = make_task(metrics={"hits": note_device})
    seen.clear()
    with count_in_children(name) as children:
        result = offbeat.run(task, fleet=2, engine=f"zmq(server_device='{name}')", **SERVER)
    assert (seen, children.read()) == ({name}, [])
    assert task.module.weight.is_cpu
    expected = offbeat.run(task, fleet=2, **SERVER)
    assert result.final["loss"] == pytest.approx(expected.final["loss"], rel=1e-4)


@pytest.mark.wide
@pytest.mark.parametrize("name", CUDA_DEVICES)
def test_serve_evaluates_on_a_device(name, tmp_path):
    file = tmp_path / "lm.toml"
    file.write_text(
        'task = "lm(length=16, batch=2, evaluated=4)"\nalgorithm = "pure"\nfleet = 1\n'
        "[stop]\nsteps = 2\n"
    )
    words = ["--bind", "tcp://127.0.0.1:*", "--processes", "1", "--out", str(tmp_path / "run")]
    with count_in_children(name) as children:
        server = start("serve", str(file), *words, "--device", name)
        try:
            assert server.wait(LIMIT_S) == 0
        finally:
            server.kill()
            server.communicate()
    assert [child.devices for child in children.read()] == [[int(name[-1])]]


@pytest.mark.parametrize(
    ("task", "engine", "settings", "message"),
    [
        ("quadratic", "zmq(device='cuda')", SERVER, "quadratic is computed by NumPy"),
        ("quadratic", "zmq(server_device='cuda')", SERVER, "quadratic is computed by NumPy"),
        (LM, "zmq(device='cuda:99')", GOSSIP, '"cuda:99" is not available'),
        (LM, "zmq(server_device='cuda:99')", SERVER, '"cuda:99" is not available'),
        (LM, "zmq(server_device='cuda')", GOSSIP, "a gossip method has no server"),
    ],
)
def test_zmq_refuses_a_device_before_it_starts_a_process(task, engine, settings, message):
    with pytest.raises(offbeat.ConfigError, match=message):
        offbeat.run(task, fleet=2, engine=engine, **settings)


def test_a_server_that_starts_no_workers_says_that_its_device_is_unused(caplog):
    engine = "zmq(device='cuda', processes=0, most_idle_s=0.1)"
    with pytest.raises(offbeat.ComputeError, match="no worker has been connected"):
        offbeat.run(LM, fleet=2, engine=engine, **SERVER)
    assert "Pass --device to offbeat join" in caplog.text


# -- Ray ---------------------------------------------------------------------------------------


def make_cluster(*gpus_per_machine):
    nodes = [
        {"NodeID": str(index), "Alive": True, "Resources": {"GPU": float(count)}}
        for index, count in enumerate(gpus_per_machine)
    ]
    return SimpleNamespace(nodes=lambda: nodes, is_initialized=lambda: True)


@pytest.mark.parametrize(
    ("task", "options", "device", "warning"),
    [
        ({}, "", "cpu", ""),
        ({}, "num_gpus=1", "cuda", ""),
        ({"device": "cpu"}, "num_gpus=0.5", "cuda", ""),
        ({}, "num_gpus=1, device='cpu'", "cpu", "reserve GPUs, but compute on"),
        ({}, "num_gpus=2", "cuda", "computes on one"),
        ({}, "device='cuda:1'", "cuda:1", ""),
        ({"model_on": "cuda:1"}, "", "cuda:1", ""),
        ({"model_on": "cuda:1"}, "num_gpus=1", "cuda", ""),
        ({"model_on": "cuda:1"}, "device='cpu'", "cpu", ""),
        ({"device": "cuda"}, "num_gpus=1, device='cpu'", "cuda", ""),  # as earlier runs record it
        (None, "num_gpus=1", "cpu", ""),  # a custom task or loop may use the GPU by itself
    ],
)
def test_ray_actors_compute_where_they_reserve(task, options, device, warning, caplog):
    with simulate("cuda"):
        made = quadratic(5) if task is None else make_task(**task)
    assert (
        gpus.choose_actor_device(make_cluster(), made, ENGINES.parse(f"ray({options})")) == device
    )
    assert warning in caplog.text if warning else not caplog.text


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("num_gpus=1, device='cuda:1'", 'it has no "cuda:1". Use device="cuda"'),
        ("num_gpus=1.5", "must be a whole number"),
    ],
)
def test_ray_refuses_a_gpu_that_an_actor_cannot_have(options, message):
    with pytest.raises(offbeat.ConfigError, match=message):
        gpus.choose_actor_device(make_cluster(), make_task(), ENGINES.parse(f"ray({options})"))


@pytest.mark.parametrize(
    ("machines", "actors", "share"), [((4,), 2, 1), ((2, 2), 8, 0.5), ((1,), 3, 0.3333)]
)
def test_cuda_alone_reserves_a_share_with_which_all_actors_fit(machines, actors, share):
    cluster = make_cluster(*machines)
    options = gpus.reserve_gpus(cluster, actors, ENGINES.parse("ray(device='cuda')"))
    assert [one["num_gpus"] for one in place_actors(cluster, actors, options)] == [share] * actors
    with pytest.raises(offbeat.ConfigError, match="knows of none"):
        gpus.reserve_gpus(make_cluster(0), actors, ENGINES.parse("ray(device='cuda')"))


def test_a_fraction_of_a_gpu_is_not_made_up_of_several():
    options = ENGINES.parse("ray(num_gpus=0.4)")
    assert len(place_actors(make_cluster(2), 4, options)) == 4
    with pytest.raises(offbeat.ConfigError, match="there is room for 4"):
        place_actors(make_cluster(2), 5, options)


@pytest.mark.wide
@pytest.mark.parametrize("name", CUDA_DEVICES)
def test_each_ray_actor_gets_its_own_gpu(name, monkeypatch):
    """With ``device`` alone, and with ``num_gpus`` alone for a model that is on another GPU."""
    ray = pytest.importorskip("ray")
    count = min(2, torch.cuda.device_count())
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "0,1").split(",")[:count]
    runs = [("cpu", "device='cuda'", SERVER), (name, f"num_gpus={count / 2}", GOSSIP)]
    monkeypatch.setattr(ray, "init", partial(ray.init, num_gpus=count))
    with count_in_children(name) as children:
        session = start_ray()
        try:
            for model_on, options, settings in runs:
                task = make_task(model_on)
                result = offbeat.run(task, fleet=2, engine=f"ray({options})", **settings)
                assert_close(result, offbeat.run(make_task(), fleet=2, **settings))
        finally:
            session.stop()
    assert [child.devices for child in children.read()] == [[0]] * 4
    assert sorted(child.visible for child in children.read()) == sorted(visible * (4 // count))


@pytest.mark.parametrize("name", CUDA_DEVICES)
def test_an_actor_that_reserves_no_gpu_sees_its_device(name, monkeypatch):
    ray = pytest.importorskip("ray")
    monkeypatch.setenv("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "1")  # as in older versions of Ray
    monkeypatch.setattr(ray, "init", partial(ray.init, num_gpus=torch.cuda.device_count()))
    every_gpu = ",".join(map(str, range(torch.cuda.device_count())))
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", every_gpu)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    device = f"cuda:{torch.cuda.device_count() - 1}"
    with count_in_children(name) as children:
        offbeat.run(make_task(), fleet=1, engine=f"ray(device='{device}')", **SERVER)
    assert [child.visible for child in children.read()] == [visible]
