"""Buffers and optimiser state on Ray and ZeroMQ match the virtual run, also after a resume."""

from functools import partial

import numpy as np
import pytest
import ray
import torch
import torch_models
from image_files import write_idx

import offbeat
from offbeat.runtime.engines.ray.start import start

ADAMW = partial(torch.optim.AdamW, lr=0.01, eps=1e-3)
COMMON = {"fleet": "3 1..2", "optimizer": ADAMW, "scheduler": "cosine(total=20)", "pace": 0.002}
GOSSIP = {"algorithm": "dsgd", "topology": "ring"}
CLIPPED = "local-steps(steps=1, clip=1.0)"
CASES = {
    "gossip, averaged": GOSSIP | {"buffers": "average"},
    "server, averaged": {"algorithm": "diloco", "work": "local-steps(steps=2)"},
    "gossip, local": GOSSIP,
    "overlapped gossip": GOSSIP | {"algorithm": "choco(order=overlapped)", "buffers": "average"},
    "compressed, local": {"algorithm": "local-sgd", "buffers": "local"}
    | {"work": "compressed(bf16, local-steps(steps=2))"},
    "tracked": GOSSIP | {"algorithm": "motef(compressor='randk(0.5)')", "work": CLIPPED},
    "on the server": {"algorithm": "random-reshuffling", "work": CLIPPED},
}
ASYNCHRONOUS = {
    "server": {"algorithm": "delayed-nesterov", "work": "local-steps(steps=2)"},
    "gossip": GOSSIP | {"algorithm": "ad-psgd", "buffers": "average"},
    "tracked": GOSSIP | {"algorithm": "motef", "mode": "asynchronous"},
    "on the server": {"algorithm": "shuffled", "work": "compressed(bf16)"},
    "push": GOSSIP | {"algorithm": "gradient-push", "mode": "asynchronous", "buffers": "average"},
}
ENGINES = [
    pytest.param("zmq", marks=pytest.mark.brief),
    pytest.param("ray", marks=pytest.mark.soak),
]


@pytest.fixture(scope="module")
def one_ray():
    session = start()
    ray.cloudpickle.register_pickle_by_value(torch_models)
    yield
    ray.cloudpickle.unregister_pickle_by_value(torch_models)
    session.stop()


@pytest.fixture
def engine(request):
    if request.param == "ray":
        request.getfixturevalue("one_ray")
    return request.param


@pytest.fixture
def task(tmp_path):
    return f"cnn('{write_idx(tmp_path / 'data')}', batch=8)"


def assert_same_model(found, expected, tolerance):
    states = found.model().state_dict(), expected.model().state_dict()
    torch.testing.assert_close(*states, rtol=0, atol=tolerance)


@pytest.mark.each(5)
@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("engine", ENGINES, indirect=True)
@pytest.mark.wide
def test_a_synchronous_run_matches_the_virtual_one_after_a_resume(engine, case, task, tmp_path):
    options = COMMON | CASES[case] | {"evaluate": {"steps": 2}}
    virtual = offbeat.run(task, **options, stop={"steps": 6})
    folder, record = tmp_path / "run", {"moments": True}
    first = offbeat.run(
        task, **options, engine=engine, stop={"steps": 4}, folder=folder, record=record
    )
    assert_same_model(offbeat.replay(folder), first, 0)
    assert first.metrics[1]["test_loss"] == pytest.approx(virtual.metrics[1]["test_loss"], rel=1e-4)
    resumed = offbeat.resume(folder, overrides=["stop.steps=6"])
    assert_same_model(resumed, virtual, 1e-4)
    assert resumed.final["bytes"] == virtual.final["bytes"]
    loaded = virtual.model()
    loaded.load_state_dict(offbeat.weights(folder), strict=True)
    torch.testing.assert_close(loaded.state_dict(), resumed.model().state_dict(), rtol=0, atol=0)


@pytest.mark.wide
@pytest.mark.parametrize("case", ASYNCHRONOUS)
@pytest.mark.parametrize("engine", ENGINES, indirect=True)
def test_an_asynchronous_run_is_replayed_bitwise(engine, case, task, tmp_path):
    options = COMMON | ASYNCHRONOUS[case]
    result = offbeat.run(task, **options, engine=engine, stop={"steps": 9}, folder=tmp_path / "run")
    assert result.model()[2].num_batches_tracked > 1
    assert_same_model(offbeat.replay(tmp_path / "run"), result, 0)


@pytest.mark.wide
@pytest.mark.parametrize("case", ["gossip, averaged", "server, averaged"])
@pytest.mark.parametrize("engine", ENGINES, indirect=True)
def test_remote_workers_are_bit_identical_under_the_virtual_clock(engine, case, task):
    options = COMMON | CASES[case] | {"stop": {"epochs": 2}}
    elsewhere = offbeat.run(task, **options, engine=engine, clock="virtual")
    assert_same_model(elsewhere, offbeat.run(task, **options), 0)


@pytest.mark.soak
@pytest.mark.parametrize("kind", ["gradient hooks", "weight norm", "pruning", "learnable loss"])
def test_a_users_model_reaches_rays_actors_whole(kind, one_ray):
    options = COMMON | GOSSIP | {"stop": {"steps": 4}, "scheduler": lambda step: 0.9**step}
    options["optimizer"] = lambda parameters: ADAMW(parameters)
    results = [
        offbeat.run(offbeat.TorchTask(*torch_models.build(kind), batch=8), **options, engine=engine)
        for engine in ("virtual", "ray")
    ]
    assert_same_model(*results, 1e-10)


SLOPE = """
import numpy as np

class Slope:
    "Its gradient is 1, so it moves by the sum of its learning rates."

    workers = 3
    dim = 1

    def initial(self, seed):
        return np.zeros(1)

    def gradient(self, x, worker, draw):
        return np.zeros(len(x)), np.ones_like(x)

    def evaluate(self, x):
        return {"loss": 1.0}
"""


@pytest.mark.wide
@pytest.mark.parametrize(
    ("method", "topology", "stop"),
    [
        ("fedasync", None, "steps"),
        ("ad-psgd", "ring", "steps"),
        ("allreduce", None, "seconds"),
        ("dsgd", "ring", "steps"),
    ],
)
@pytest.mark.parametrize("engine", ENGINES, indirect=True)
def test_a_schedule_follows_a_live_run_that_is_extended_and_replayed(
    engine, method, topology, stop, tmp_path
):
    (tmp_path / "slope.py").write_text(SLOPE)
    options = {"optimizer": "SGD(lr=1)", "scheduler": "cosine", "stop": {stop: 100}, "pace": 0.04}
    run = partial(offbeat.run, f"{tmp_path / 'slope.py'}:Slope", method, "3 1..3", topology)
    folder = tmp_path / "run"
    live = run(**options, engine=engine, folder=folder)
    expected = run(**options).x[0]
    if stop == "seconds":  # the machine's load decides when the rounds begin
        began_s = live.trace[live.trace[:, 1] == 0, 5]
        expected = -(1 + np.cos(np.pi * np.minimum(began_s / 100, 1))).sum() / 2
    assert live.x[0] == pytest.approx(expected, rel=0.2)  # without a decay it is doubled
    extended = offbeat.resume(folder, overrides=[f"stop.{stop}=150"])
    assert len(extended.trace) > len(live.trace)
    min_descent = 0.1
    if stop == "seconds":  # a round's rate is at least the cosine at the next round's beginning
        next_began_s = extended.trace[extended.trace[:, 1] == 0, 5][len(began_s) + 1 :]
        min_descent = 0.8 * (1 + np.cos(np.pi * np.minimum(next_began_s / 150, 1))).sum() / 2
    assert live.x[0] - extended.x[0] >= min_descent
    assert offbeat.replay(folder).x == extended.x
    if method == "allreduce":
        assert extended.final["consensus"] < 1e-12


def make_augmented_task(**options):
    class Augmented(torch.utils.data.TensorDataset):
        def __getitem__(self, row):
            inputs, target = super().__getitem__(row)
            return inputs + 0.1 * torch.randn(6), target

    model, loss, data = torch_models.build("dropout")
    return offbeat.TorchTask(model, loss, Augmented(*data.tensors), batch=4, **options)


@pytest.mark.wide
@pytest.mark.parametrize("case", ["gossip, local", "server, averaged"])
@pytest.mark.parametrize("engine", ENGINES, indirect=True)
def test_loader_processes_change_no_result_on_real_engines(engine, case, tmp_path, capfd, caplog):
    settings = CASES[case] | {"fleet": 3, "stop": {"steps": 6}}
    task = make_augmented_task(num_workers=2)
    offbeat.run(task, **settings | {"stop": {"steps": 3}}, engine=engine, folder=tmp_path)
    resumed = offbeat.resume(tmp_path, task=task, overrides=["stop.steps=6"])
    assert_same_model(resumed, offbeat.run(make_augmented_task(), **settings), 1e-12)
    assert "has no effect" not in capfd.readouterr().err + caplog.text


@pytest.mark.cover
@pytest.mark.wide
@pytest.mark.parametrize(
    "options",
    [
        {"algorithm": "fedavgm(cohort=2)", "work": "local-steps(epochs=1)", "optimizer": "SGD"},
        {"algorithm": "allreduce", "work": "local-steps(steps=1, clip=0.1)"},
        GOSSIP | {"work": "local-steps(steps=2)", "optimizer": "SGD(lr=0.1)"},
    ],
)
@pytest.mark.parametrize("clock", ["real", "virtual"])
def test_cohorts_epochs_clipping_and_the_best_model_match_the_virtual_run(options, clock):
    task = "logistic(iris, sampling=passes, batch=8, mean=samples, dtype=float64)"
    evaluate = {"steps": 4, "initial": 1, "monitor": "loss"}
    options = options | {"scheduler": "cosine", "stop": {"steps": 30}, "evaluate": evaluate}
    run = partial(offbeat.run, task, fleet="3 1..2", pace=0.002, **options)
    live, virtual = run(engine="zmq", clock=clock), run()
    assert live.column("step").tolist() == virtual.column("step").tolist()
    assert abs(live.x - virtual.x).max() < 1e-12
    assert abs(live.best.x - virtual.best.x).max() < 1e-12
