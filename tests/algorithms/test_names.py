"""Methods start by name alone, under the names that the literature uses."""

import numpy as np
import pytest
import torch

import offbeat
from offbeat.algorithms.base import ALGORITHMS
from offbeat.runtime.formats.corrections import REVISION
from offbeat.runtime.studies.study_table import expand_part
from offbeat.workers.tasks import quadratic

LOCAL_METHODS = [
    "async-local-sgd",
    "decoupled-diloco",
    "delayed-nesterov",
    "diloco",
    "eager-diloco",
    "halos",
    "heloco",
    "look-ahead",
    "qsr",
    "streaming-diloco",
    "fedavg",
    "fedavgm",
    "fedadam",
    "dylu",
]


@pytest.mark.parametrize("name", LOCAL_METHODS)
def test_a_local_step_method_defaults_to_local_steps(name):
    alone = offbeat.run("quadratic(5)", name, 4, stop={"gradients": 400})
    spelled_out = offbeat.run("quadratic(5)", name, 4, work="local-steps", stop={"gradients": 400})
    assert alone.experiment.work.spec.name == "local-steps"
    np.testing.assert_array_equal(alone.x, spelled_out.x)


def test_dipaco_defaults_to_path_steps():
    result = offbeat.run("quadratic(5)", "dipaco", 4, stop={"steps": 1})
    assert result.experiment.work.spec.name == "path-steps"


@pytest.mark.parametrize("task", ["mlp", "quadratic(50)"])
def test_muloco_defaults_to_compressed_muon_steps(task):
    result = offbeat.run(task, "muloco", 2, stop={"steps": 2})
    work = result.experiment.work
    assert (work.work.inner.spec.name, work.steps, work.feedback.decay) == ("muon", 30, 0.9)
    assert result.final["loss"] < result.metrics[0]["loss"]


def test_muloco_compresses_the_steps_of_a_torch_optimiser():
    result = offbeat.run("mlp", "muloco", 2, optimizer="SGD(lr=0.1)", stop={"steps": 1})
    assert result.final["gradients"] == 60
    assert result.final["bytes"] < 2 * result.x.nbytes / 10


@pytest.mark.parametrize("workers", [4, 12])
@pytest.mark.parametrize(("name", "topology"), [("sgd", None), ("dsgd", "ring")])
@pytest.mark.parametrize("fleet", [None, {"speeds": "1..3"}])
def test_the_task_sets_the_number_of_workers(workers, name, topology, fleet):
    task = f"quadratic(20, workers={workers})"
    result = offbeat.run(task, name, fleet, topology, stop={"steps": 3})
    assert result.experiment.fleet.workers == workers
    assert result.experiment.table()["task"]["workers"] == workers


def test_a_fleet_that_contradicts_the_task_is_refused():
    with pytest.raises(offbeat.ConfigError, match="among 4 workers, but the fleet has 10"):
        offbeat.run("quadratic(20, workers=4)", "sgd", 10)


@pytest.mark.parametrize(
    ("alias", "name"),
    [*ALGORITHMS.aliases.items(), ("D-PSGD", "dsgd"), ("FedAvg", "fedavg"), ("DiLoCo", "diloco")],
)
def test_an_alias_builds_the_registered_method(alias, name):
    assert ALGORITHMS.parse(f"{alias}(lr=0.25)").spec == ALGORITHMS[name](lr=0.25).spec


@pytest.mark.parametrize(
    ("name", "make_server"),
    [
        ("fedavg", lambda x: torch.optim.SGD(x, lr=1.0)),
        ("fedavgm", lambda x: torch.optim.SGD(x, lr=1.0, momentum=0.9)),
        ("fedadam", lambda x: torch.optim.Adam(x, lr=0.03, betas=(0.9, 0.99), eps=1e-3)),
    ],
)
def test_federated_averaging_equals_a_torch_loop_with_adam_inside(name, make_server):
    task = quadratic(5, workers=3)
    x = torch.tensor(task.initial(0))
    server = make_server([x])
    for _ in range(6):
        models = [x.clone() for _ in range(3)]
        for worker, y in enumerate(models):
            local = torch.optim.Adam([y], lr=0.05)
            for _ in range(4):
                gradient = task.gradient(y.numpy()[None], np.array([worker]), np.array([0]))[1]
                y.grad = torch.tensor(gradient[0])
                local.step()
        x.grad = x - torch.stack(models).mean(0)
        server.step()
    work = "local-steps(adam(0.05), steps=4, fresh=true)"
    result = offbeat.run(task, name, work=work, stop={"steps": 6})
    np.testing.assert_allclose(result.x, x.numpy(), rtol=1e-10)


@pytest.mark.parametrize("name", ALGORITHMS.presets)
def test_a_preset_is_its_method_with_other_defaults(name):
    preset = ALGORITHMS.presets[name]
    spelt_out = ALGORITHMS[preset.name](**{**preset.options, "lr": 0.25}).spec
    assert spelt_out != ALGORITHMS[preset.name](lr=0.25).spec
    assert ALGORITHMS.parse(f"{name}(lr=0.25)").spec == spelt_out
    in_study = expand_part("algorithm", f"{name}(lr=0.25)", REVISION)
    assert ALGORITHMS.table(in_study).spec == spelt_out
