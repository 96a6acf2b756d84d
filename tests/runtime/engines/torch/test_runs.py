"""``engine="torch"`` on real ranks: results, folders, stop rules and errors."""

import json
import os
import re
import signal
from contextlib import closing

import numpy as np
import pytest
import torch
import torch.distributed as dist
from ranks import RankPool
from torch import nn

import offbeat
from offbeat.algorithms.gossip import Channel, Gossip
from offbeat.runtime.run.lock import RunLock

pytestmark = pytest.mark.wide

N = 3
ADAMW = {"optimizer": "AdamW(lr=0.01)"}
LOCAL = ADAMW | {"work": "local-steps(steps=3)"}
MOTEF = "motef(lr=0.05, gamma=0.3, compressor='qsgd(16)')"


class Lazy(Gossip):
    """A user's method with state on the instance, which can fail on one rank."""

    def __init__(self, fails_at=0):
        super().__init__({"x": Channel()})
        self.calls = 0
        self.fails_at = fails_at

    def init(self, node):
        node.publish("x", node.x)

    def ask(self, node):
        node.x = np.add(node.x, 0.5 * node.mix("x"))
        return node.x

    def tell(self, node, gradient):
        self.calls += 1
        if self.calls == self.fails_at and dist.get_rank() == 2:
            raise KeyError("a bug")
        node.x -= 0.05 / np.sqrt(self.calls) * gradient
        node.publish("x", node.x)


CASES = {
    "motef": (MOTEF, "ring", {}),
    "allreduce": ("allreduce", None, ADAMW),
    "dsgd": ("dsgd", "ring", ADAMW | {"scheduler": "cosine(total=20)"}),
    "dsgd, averaged buffers": ("dsgd", "ring", LOCAL | {"buffers": "average"}),
    "dsgd, overlapped": ("dsgd(order=combine-then-adapt)", "matching", ADAMW),
    "dsgd, lost messages": ("dsgd(lr=0.05)", "ring", {"fleet": {"workers": N, "loss": 0.3}}),
    "dsgt": ("dsgt(lr=0.05)", "one-peer-exponential", {}),
    "choco": ("choco(gamma=0.3, compressor='topk(0.25)')", "ring", ADAMW),
    "choco, overlapped": ("choco(compressor='qsgd(16)', order=overlapped)", "matching", LOCAL),
    "beer": ("beer(lr=0.05, compressor='randk(0.5)')", "ring", {}),
    "motef, time-varying": (MOTEF, "matching", {}),
    "motef-vr": ("motef-vr(lr=0.05, gamma=0.3)", "ring", {}),
    "exact-diffusion": ("exact-diffusion(lr=0.05)", "ring", {}),
    "graph-scaffnew": ("graph-scaffnew(lr=0.05, p=0.6)", "ring", {}),
    "gradient-push": ("gradient-push", "one-peer-exponential", ADAMW),
    "relaysgd": ("relaysgd", "ring", ADAMW),
    "slowmo": ("slowmo(period=3)", "ring", ADAMW),
    "diloco": ("diloco(allreduce=ring)", None, LOCAL | {"buffers": "average"}),
    "custom": (Lazy(), "ring", {}),
}
FAST = ("motef", "allreduce")


@pytest.fixture(scope="module")
def pool():
    with closing(RankPool(N)) as ranks:
        yield ranks


def make_task(seed=0, loss=nn.functional.mse_loss):
    generator = torch.Generator().manual_seed(1)
    inputs = torch.randn(48, 5, generator=generator, dtype=torch.float64)
    targets = torch.randn(48, 2, generator=generator, dtype=torch.float64)
    torch.manual_seed(seed)
    layers = nn.Linear(5, 6, bias=False), nn.BatchNorm1d(6), nn.Tanh(), nn.Linear(6, 2)
    data = torch.utils.data.TensorDataset(inputs, targets)
    return offbeat.TorchTask(nn.Sequential(*layers).double(), loss, data, batch=8)


def train(name, engine="torch", task=None, **changes):
    method, graph, options = CASES[name]
    options = {"fleet": N, "stop": {"steps": 10}, "evaluate": {"steps": 4}} | options | changes
    return offbeat.run(task or make_task(), method, topology=graph, engine=engine, **options)


def summarise(result):
    buffers = [buffer.double().flatten() for buffer in result.model().buffers()]
    rows = [[row[key] for key in ("step", "gradients", "bytes")] for row in result.rows]
    losses = [*result.column("loss"), *result.column("consensus")]
    return np.concatenate([result.x, *buffers, losses]), rows, result.facts["messages"]


def train_twice(rank, name, folder):
    """Return the summaries of a whole run, and of one that stopped after five rounds."""
    train(name, folder=folder, stop={"steps": 5})
    objects = {"algorithm": Lazy()} if name == "custom" else {}
    resumed = offbeat.resume(folder, overrides=["stop.steps=10"], task=make_task(), **objects)
    return summarise(train(name)), summarise(resumed)


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in FAST else pytest.mark.wide) for name in CASES]
)
def test_a_run_equals_the_simulator_and_resumes_bitwise(pool, tmp_path, name):
    values, rows, messages = summarise(train(name, "virtual"))
    results = pool.run(train_twice, name, tmp_path)
    whole, _ = results[0]
    np.testing.assert_allclose(whole[0], values, rtol=1e-9, atol=1e-12)
    assert whole[1][1:] == rows[1:]  # a live node has its first gradient at round 0
    assert whole[2] == messages
    for summaries in results:
        for summary in summaries:
            np.testing.assert_array_equal(summary[0], whole[0])
            assert summary[1:] == whole[1:]


def train_for_seconds(rank):
    options = {"scheduler": "cosine", "evaluate": {"seconds": 0.2, "monitor": "loss"}}
    result = train("allreduce", stop={"seconds": 2}, **options)
    return result.final["consensus"], result.best.metrics["loss"], result.column("loss").min()


def test_ranks_follow_a_schedule_over_seconds_together_and_all_get_the_best_model(pool):
    for consensus, best, lowest in pool.run(train_for_seconds):
        assert consensus < 1e-12
        assert best == lowest


def train_into(rank, folder, options):
    result = train("motef", folder=folder, **options)
    return result.reason, result.x, result.rows


def test_the_folder_opens_without_torchrun(pool, tmp_path):
    _, x, rows = pool.run(train_into, tmp_path, {})[0]
    summary = (tmp_path / "summary.json").read_bytes()
    loaded = offbeat.resume(tmp_path, task=make_task())
    np.testing.assert_array_equal(loaded.x, x)
    assert loaded.final["loss"] == rows[-1]["loss"] == json.loads(summary)["loss"]
    assert (tmp_path / "summary.json").read_bytes() == summary
    for name, value in offbeat.weights(tmp_path).items():
        np.testing.assert_array_equal(value, loaded.model().state_dict()[name])
    arrived_s = loaded.trace[:, 0]
    assert len(arrived_s) == N * 11
    assert (np.diff(arrived_s) >= 0).all()
    with pytest.raises(offbeat.ConfigError, match="cannot be replayed"):
        offbeat.replay(tmp_path, task=make_task())
    with pytest.raises(offbeat.ConfigError, match="cannot move between the engines"):
        offbeat.resume(tmp_path, engine="zmq", task=make_task())
    with closing(RunLock(tmp_path)), pytest.raises(offbeat.Fenced):
        offbeat.resume(tmp_path, task=make_task())
    with pytest.raises(offbeat.ConfigError, match="not started by torchrun"):
        offbeat.resume(tmp_path, overrides=["stop.steps=20"], task=make_task())


@pytest.mark.wide
@pytest.mark.parametrize("stop", [{"gradients": 40}, {"epochs": 3}, {"loss": 0.9, "steps": 99}])
def test_stop_rules_end_the_run_where_the_simulator_does(pool, stop):
    options = {"stop": stop, "evaluate": {"gradients": 10}}
    expected = train("motef", "virtual", **options)
    for reason, x, rows in pool.run(train_into, None, options):
        assert reason == expected.reason != "steps"
        assert [row["step"] for row in rows] == expected.column("step").tolist()
        np.testing.assert_allclose(x, expected.x, rtol=1e-9)


@pytest.mark.wide
@pytest.mark.parametrize(("key", "expected"), [("seconds", "seconds"), ("wall_s", "wall time")])
def test_a_time_limit_stops_all_ranks_after_the_same_round(pool, tmp_path, key, expected):
    options = {"stop": {key: 0.5}, "evaluate": {"seconds": 0.2}, "record": {"save_every_s": 0.1}}
    reason, x, rows = pool.run(train_into, tmp_path, options)[0]
    assert reason == expected
    steps = {"stop": {"steps": rows[-1]["step"]}, "evaluate": {}}
    np.testing.assert_array_equal(x, pool.run(train_into, None, steps)[0][1])


class Loss:
    """The mean squared error, which misbehaves on one rank from its 30th call in training on."""

    def __init__(self, fault, rank):
        self.fault = fault if dist.get_rank() == rank else None
        self.calls = 0

    def __call__(self, outputs, targets):
        self.calls += torch.is_grad_enabled()
        loss = nn.functional.mse_loss(outputs, targets)
        if self.calls < 30 or self.fault is None:
            return loss
        if self.fault == "exception":
            raise RuntimeError("the disk is on fire")
        if self.fault == "signal":
            os.kill(os.getpid(), signal.SIGTERM)
            return loss
        return loss * float("nan")


class FailingCallback:
    def on_evaluation(self, row):
        if row["step"]:
            raise ValueError("no tracker")


def fail(rank, fault, folder):
    """Return the error of a faulty run, and show that the script's own group still works."""
    long = {"stop": {"steps": 100}, "evaluate": {}}
    runs = {
        "exception": lambda: train("motef", task=make_task(loss=Loss(fault, 1)), **long),
        "on rank 0": lambda: train("allreduce", task=make_task(loss=Loss("exception", 0)), **long),
        "nan": lambda: train("allreduce", task=make_task(loss=Loss(fault, 2)), **long),
        "method": lambda: offbeat.run(make_task(), Lazy(50), N, "ring", engine="torch", **long),
        "callback": lambda: train("motef", callbacks=[FailingCallback()]),
        "folder": lambda: train("motef", folder=folder),
        "size": lambda: train("motef", fleet=N + 1),
        "seed": lambda: train("motef", seed=rank // 2),
        "model": lambda: train("motef", task=make_task(seed=rank)),
        "device": lambda: train("motef", "torch(device='cuda:99')" if rank == 1 else "torch"),
    }
    with pytest.raises(Exception) as raised:  # noqa: PT011
        runs[fault]()
    dist.barrier()
    return f"{raised.type.__name__}: {raised.value}"


@pytest.mark.each(3)
@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("exception", "the disk is on fire"),
        ("on rank 0", "the disk is on fire"),
        ("nan", "Diverged: .*node 2 is not finite"),
        ("method", "a bug"),
        ("callback", "no tracker"),
        ("folder", "ConfigError: .*is not empty"),
        ("size", "ConfigError: .*the fleet has 4 workers, but the job has 3 ranks"),
        ("seed", "ConfigError: .*seed is 0 on rank 0, but 1 on rank 2"),
        ("model", "ConfigError: .*the initial models of ranks 0 and 1 differ"),
        ("device", 'ConfigError: .*"cuda:99" is not available'),
    ],
)
def test_an_error_on_one_rank_is_raised_on_all(pool, tmp_path, fault, message):
    (tmp_path / "notes.txt").touch()
    for error in pool.run(fail, fault, tmp_path):
        assert re.search(message, error), error


def interrupt(rank, folder):
    task = make_task(loss=Loss("signal", 1))
    result = train("motef", task=task, folder=folder, stop={"steps": 10**6})
    return result.reason, result.final["step"]


@pytest.mark.wide
def test_sigterm_to_one_rank_saves_and_ends_all(pool, tmp_path):
    ((reason, step),) = set(pool.run(interrupt, tmp_path))
    assert reason == "interrupted"
    assert offbeat.runtime.api.api.read_checkpoint(tmp_path)["step"] == step


def train_on_device(rank, name, device):
    from simulated_device import simulate

    os.environ["LOCAL_RANK"] = str(rank % 2)
    with simulate("cuda"):
        result = train(name, f"torch(device={device})")
        return result.x, str(result.experiment.task.device)


@pytest.mark.wide
@pytest.mark.parametrize("name", FAST)
def test_each_rank_computes_on_the_gpu_of_its_local_rank(name):
    with closing(RankPool(N)) as pool:
        results = pool.run(train_on_device, name, "cuda")
    assert [device for _, device in results] == ["cuda:0", "cuda:1", "cuda:0"]
    np.testing.assert_allclose(results[0][0], train(name, "virtual").x, rtol=1e-9)


@pytest.mark.parametrize("engine", ["torch", "ray(transport='torch')"])
@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"algorithm": "shuffled", "topology": None}, "shuffled needs a parameter server"),
        ({"algorithm": "ad-psgd"}, "asynchronous ad-psgd"),
        ({"mode": "asynchronous"}, "asynchronous dsgd"),
        ({"work": "own-loop"}, "DistributedOptimizer"),
        ({"fleet": "3 1..10"}, "fleet.speeds"),
        ({"fleet": {"workers": 3, "speeds": 1.0}}, "fleet.speeds"),
        ({"fleet": "3 stragglers=1x2 latency_s=0.1"}, "fleet.stragglers, fleet.latency_s"),
        ({"fleet": {"workers": 3, "links": "direct(latency_s=0.1)"}}, "fleet.links"),
        ({"fleet": "3 availability=failures(100,1)"}, "fleet.availability"),
        ({"pace": 0.1}, "pace"),
        ({"clock": "virtual"}, "only the real clock"),
        ({"replicas": "global"}, "replicas"),
    ],
)
def test_unsupported_settings_are_refused_by_name(engine, changes, message):
    settings = {"algorithm": "dsgd", "fleet": 3, "topology": "ring"} | changes
    with pytest.raises(offbeat.ConfigError, match=message):
        offbeat.run("quadratic(5)", engine=engine, **settings)


def test_without_torchrun_no_folder_is_made(tmp_path):
    with pytest.raises(offbeat.ConfigError, match="not started by torchrun"):
        offbeat.run("quadratic(5)", "dsgd", 3, "ring", engine="torch", folder=tmp_path / "run")
    assert not (tmp_path / "run").exists()
