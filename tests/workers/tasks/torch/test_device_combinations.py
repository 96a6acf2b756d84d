"""Whatever runs on the CPU gives the same result on a simulated device, also if it is moved there
after it was built, as workers do. Planted mistakes show that the simulation notices them."""

from functools import partial

import numpy as np
import pytest
import torch
from devices import SIMULATED, simulate_named_device  # noqa: F401
from torch import nn
from torch.nn import functional

import offbeat
from offbeat.runtime.compute.flat import JobExchange
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.compute.runner import Runner
from offbeat.runtime.experiment.loading import from_table
from offbeat.runtime.server import loop as server_loop
from offbeat.workers.tasks import (
    TorchTask,
    noisy,
    noisy_softmax,
    target_projection,
    wasserstein,
)
from offbeat.workers.tasks.crop_flip import RandomCropFlip
from offbeat.workers.tasks.torch import metrics, model, samples
from offbeat.workers.work.fedbr import TwoPartTask

EACH_DEVICE = pytest.mark.parametrize("name", SIMULATED)
WEIGHTS = [1.0, 2.0, 0.5]


class Scaled(nn.Module):
    """An augmentation and a metric that have a buffer."""

    def __init__(self, size):
        super().__init__()
        self.register_buffer("scale", torch.linspace(0.5, 1.5, size))

    def forward(self, values, _):
        return values * self.scale


def make_data():
    torch.manual_seed(0)
    return torch.utils.data.TensorDataset(torch.randn(30, 5), torch.randint(3, (30,)))


def make_task(*layers, loss=None, **options):
    data = make_data()
    module = nn.Sequential(nn.Linear(5, 4), *layers, nn.Tanh(), nn.Linear(4, 3))
    loss = loss or nn.CrossEntropyLoss(torch.tensor(WEIGHTS))
    return TorchTask(module, loss, data, workers=4, batch=4, **options)


def make_two_part_task():
    data = make_data()
    parts = nn.Linear(5, 4), nn.Linear(4, 3), nn.CrossEntropyLoss()
    return TwoPartTask(*parts, data, workers=4, batch=4, pseudo=3)


TASKS = {
    "class weights": make_task,
    "partial loss": lambda: make_task(
        loss=partial(functional.cross_entropy, weight=torch.tensor(WEIGHTS))
    ),
    "augmentation module": lambda: make_task(augment=Scaled(5)),
    "metric module": lambda: make_task(metrics={"scaled": Scaled(3)}, test=make_data()),
    "batch norm": lambda: make_task(
        nn.Tanh(), nn.BatchNorm1d(4), recompute_buffers=True, holdout=0.2
    ),
    "averaged buffers": lambda: make_task(nn.BatchNorm1d(4), buffers="average"),
    "weighted workers": lambda: make_task(mean="samples"),
    "accumulation": lambda: make_task(accumulate=2, collate=torch.utils.data.default_collate),
    "wasserstein": lambda: wasserstein(make_task(), ascent=2, workers=4),
    "target projection": lambda: target_projection(
        make_task(loss=nn.CrossEntropyLoss()), workers=4
    ),
}
RANDOM_TASKS = {
    "dropout": lambda: make_task(nn.Dropout()),
    "noisy": lambda: noisy(make_task(), workers=4),
    "noisy softmax": lambda: noisy_softmax(make_task(loss=nn.CrossEntropyLoss()), workers=4),
}
WORKS = [
    "gradient",
    "local-steps(adamw, steps=2, clip=0.1)",
    "local-steps(coordinate-clip, steps=2)",
    "delta-steps(steps=2)",
    "entropy-sgd(steps=2)",
    "extragradient",
    "fedprox(steps=2)",
    "fedbr(steps=2)",
    "personal('0:5', fit=2)",
    "personal('0:5', local-steps(momentum, steps=2), fit=1)",
]
WRAPPERS = [
    "{}",
    "compressed(topk(0.2), {})",
    "compressed(scaled-sign, {}, feedback=ef14(noise=0.1))",
    "compressed(natural, {}, feedback=diana)",
]
OTHER_WORKS = [
    "mast",
    "low-rank",
    "compressed(identity, feedback=clip-noise(noise=0.1, seeded=true))",
    "compressed(identity, feedback=clip21-sgd2m(noise=0.1, seeded=true))",
    "compressed(topk(0.2), feedback=econtrol)",
    "compressed(topk(0.2), feedback=ef21-sgd2m)",
    "compressed(natural, feedback=gdci)",
]


def compute_results(name, task, topology=None, **settings):
    """Return the model and metrics of a short run, and what a worker process computes in it."""
    settings = {"task": task, "algorithm": "dsgd" if topology else "pure", "fleet": 4} | settings
    settings |= {"stop": {"steps": 3}} | ({"topology": topology} if topology else {})
    (experiment,) = from_table(settings)
    runner = Runner(experiment.task.to(name), experiment.work)
    for k in range(2):
        (job,) = runner.compute([Job(k, 1, k, task.initial(0)).set_input(1, 3 * k, 3)])
    result = offbeat.run(**settings | {"task": task.to(name)}, progress=False)
    final = {key: result.final[key] for key in task.evaluate(result.x)}
    return {"x": result.x, "job loss": job.loss, **job.worker_state, **final}


def assert_same_on_device(name, make, **settings):
    expected = compute_results("cpu", make(), **settings)
    found = compute_results(name, make(), **settings)
    assert found.keys() == expected.keys()
    for key, value in expected.items():
        np.testing.assert_allclose(found[key], value, rtol=1e-4, atol=1e-6, err_msg=key)


@pytest.mark.each(27)
@EACH_DEVICE
@pytest.mark.parametrize("task", TASKS)
def test_each_part_of_a_task_moves_to_the_device(name, task):
    assert_same_on_device(name, TASKS[task])


@pytest.mark.cover("work wrapper", "work name")
@pytest.mark.each(111)
@EACH_DEVICE
@pytest.mark.parametrize("wrapper", [*WRAPPERS, "gossip"])
@pytest.mark.parametrize("work", WORKS)
def test_each_update_rule_runs_on_the_device(name, work, wrapper):
    make = make_two_part_task if "fedbr" in work else partial(make_task, mean="samples")
    if wrapper != "gossip":
        assert_same_on_device(name, make, work=wrapper.format(work))
    elif not work.startswith("personal"):  # which gossip refuses
        assert_same_on_device(name, make, work=work, topology="ring")


@pytest.mark.wide
@EACH_DEVICE
@pytest.mark.parametrize("work", OTHER_WORKS)
def test_sketches_and_other_error_feedback_run_on_the_device(name, work):
    assert_same_on_device(name, make_task, work=work)


class CountingSGD(torch.optim.SGD):
    """Keeps an integer tensor next to each parameter, as 8-bit optimisers do."""

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            zeros = torch.zeros_like(parameter, dtype=torch.int16)
            self.state[parameter].setdefault("count", zeros).add_(1)
            parameter -= 0.1 * parameter.grad / self.state[parameter]["count"]


@pytest.mark.each(30)
@EACH_DEVICE
@pytest.mark.parametrize("work", ["local-steps(steps=2)", "compressed(bf16, local-steps(steps=2))"])
@pytest.mark.parametrize("optimizer", ["AdamW(lr=0.01)", "NAdam", "Adafactor", CountingSGD])
def test_torch_optimizers_run_on_the_device(name, optimizer, work):
    settings = {"algorithm": "local-sgd", "work": work, "optimizer": optimizer}
    assert_same_on_device(name, TASKS["batch norm"], **settings)


@pytest.mark.wide
@EACH_DEVICE
@pytest.mark.parametrize(
    "probe", ["biased", "certify(draws=4)", "noise-scale(draws=4)", "sharpness"]
)
def test_probes_run_on_the_device(name, probe):
    task = make_task(loss=nn.CrossEntropyLoss())
    run = partial(offbeat.run, stop={"steps": 2}, evaluate={"probe": [probe]})
    expected = run(task, "pure").final
    assert run(task.to(name), "pure").final == pytest.approx(expected, rel=1e-3, nan_ok=True)


@EACH_DEVICE
def test_images_are_cropped_and_flipped_on_the_device(name):
    images = torch.rand(3, 1, 8, 8)
    crop = RandomCropFlip(2)
    here, there = (crop(images.to(at), torch.Generator().manual_seed(0)) for at in ("cpu", name))
    assert torch.equal(there.cpu(), here)


def assert_jobs_repeat(name, make):
    task = make().to(name)
    job = task.initial(0)[None], np.array([0]), np.array([0])
    first = task.gradient(*job)[1]
    between = torch.rand(3, device=name).cpu()
    np.testing.assert_array_equal(task.gradient(*job)[1], first)
    assert not torch.equal(torch.rand(3, device=name).cpu(), between)  # its state was restored


@pytest.mark.each(3)
@EACH_DEVICE
@pytest.mark.parametrize("task", RANDOM_TASKS)
def test_random_draws_on_the_device_depend_only_on_the_job(name, task):
    assert_jobs_repeat(name, RANDOM_TASKS[task])


@EACH_DEVICE
def test_a_training_loops_parameters_are_exchanged_on_the_device(name):
    module = nn.Linear(2, 1).to(name)
    flat = JobExchange(module, False)
    received = np.array([1, 2, 3], np.float32)
    flat.receive(received)
    flat.load()
    module.bias.data -= 0.5
    assert flat.values().tolist() == [0.5, 2, 3]  # in the order of their names
    assert flat.moved().tolist() == [0.5, 0, 0]
    assert received.tolist() == [1, 2, 3]


class OnCurrentGpu(nn.Module):
    def forward(self, x):
        return x + torch.ones(4, device="cuda" if x.is_cuda else "cpu")


@pytest.mark.parametrize("name", ["cuda:1"])
def test_the_tasks_gpu_is_the_current_one_only_while_it_computes(name):
    assert_same_on_device(name, partial(make_task, OnCurrentGpu()))
    assert torch.cuda.current_device() == 0


@pytest.mark.parametrize("name", ["mps"])
def test_mps_converts_float64_data_and_refuses_a_float64_model(name):
    inputs, labels = make_data().tensors
    for data in (torch.utils.data.TensorDataset, lambda *parts: list(zip(*parts, strict=True))):
        module = nn.Linear(5, 3)
        tasks = [
            TorchTask(module, functional.cross_entropy, data(x, labels), device=name)
            for x in (inputs, inputs.double())
        ]
        assert tasks[0].evaluate(tasks[0].initial(0)) == tasks[1].evaluate(tasks[0].initial(0))
    with pytest.raises(offbeat.ConfigError, match=r'"mps" has no float64, which "weight" is'):
        TorchTask(nn.Linear(5, 3).double(), functional.cross_entropy, make_data(), device=name)


def leave_in_place(value, *args, **options):
    return value


@pytest.mark.parametrize(
    ("name", "module", "function", "mistake", "task", "message"),
    [
        ("cuda:1", model, "move_function", leave_in_place, "partial loss", "same device"),
        ("cuda:1", samples, "move_tensor", leave_in_place, "class weights", "same device"),
        ("mps", metrics.torch, "as_tensor", torch.Tensor.double, "class weights", "float64"),
        ("mps", server_loop, "to_numpy", np.asarray, "class weights", "to numpy"),
    ],
)
def test_the_simulation_notices_a_planted_mistake(
    monkeypatch, name, module, function, mistake, task, message
):
    made = TASKS[task]()
    monkeypatch.setattr(module, function, mistake)
    with pytest.raises((RuntimeError, TypeError), match=message):
        compute_results(name, made)


@pytest.mark.parametrize("name", ["mps"])
def test_the_simulation_notices_a_generator_that_is_not_seeded(monkeypatch, name):
    monkeypatch.setattr(torch.mps, "manual_seed", lambda seed: None)
    with pytest.raises(AssertionError, match="Arrays are not equal"):
        assert_jobs_repeat(name, RANDOM_TASKS["dropout"])
