"""Training loops that join a server run: their results and their error messages."""

import itertools
import threading
import time
from types import SimpleNamespace

import numpy as np
import pytest
import tomli_w
import torch
from loops import digits_loop, little, serving, together
from safetensors.torch import save_file
from torch import nn

import offbeat
from offbeat.algorithms.compression import COMPRESSORS
from offbeat.core.errors import ComputeError, Refused
from offbeat.runtime.api import api
from offbeat.runtime.compute.flat import JobExchange, map_parameter_names
from offbeat.runtime.engines.zmq.worker import build_from_welcome
from offbeat.runtime.experiment.loading import from_table
from offbeat.runtime.join.client import BackgroundClient
from offbeat.runtime.network.protocol.messages import Welcome
from offbeat.runtime.report import report
from offbeat.workers.tasks import TASKS

ROUNDS = {"stop": {"steps": 6}, "evaluate": {"steps": 2}, "clock": "real"}


class Plain(torch.optim.Optimizer):
    """p -= lr g, with the same rounding as the built-in inner optimiser."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.1})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for p in group["params"]:
                p.sub_(p.grad * group["lr"])


DIGITS = "mlp(digits, hidden=[16], batch=16, dtype={})"
OUTER = "diloco(lr=0.7, momentum=0.5)"
CASES = {
    "sgd": ("float32", "sgd(lr=0.1)", Plain, True, 0.0),
    "momentum": (
        "float64",
        "momentum(lr=0.1, beta=0.9)",
        lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9),
        False,
        1e-10,
    ),
    "adamw": (
        "float64",
        "adamw(lr=0.01, weight_decay=0.1)",
        lambda p: torch.optim.AdamW(p, lr=0.01, weight_decay=0.1),
        False,
        1e-6,
    ),
}


@pytest.mark.each(2)
@pytest.mark.parametrize("case", CASES)
def test_a_custom_loop_matches_the_builtin_worker(case):
    """The same draws and optimiser give the same models, bit for bit if the arithmetic is equal."""
    dtype, inner, optimizer, exact, tolerance = CASES[case]
    text = DIGITS.format(dtype)
    built_in = offbeat.run(
        text, OUTER, "2", work=f"local-steps({inner}, steps=5)", **(ROUNDS | {"clock": "virtual"})
    )
    task = TASKS.parse(text, workers=2)
    with serving(text, OUTER, "2 real", **ROUNDS) as (address, ended):
        jobs = together(*[lambda: digits_loop(address, task, optimizer, exact)] * 2)
    assert min(jobs) >= 6  # a job that started as the run ended may also have finished
    result = ended["result"]
    assert result.reason == "steps"
    np.testing.assert_allclose(result.x, built_in.x, rtol=tolerance, atol=tolerance)
    mine, theirs = result.column("loss"), built_in.column("loss")
    np.testing.assert_allclose(mine, theirs, rtol=max(tolerance, 1e-12))


def fit(address, net, **options):
    """Train on noise, and return the run."""
    steps = torch.optim.SGD(net.parameters(), lr=0.01)
    with offbeat.join(address, net, steps, **{"patience_s": 20.0, **options}) as run:
        while not run.over:
            inputs = torch.randn(8, 3)
            loss = net(inputs).pow(2).mean()
            steps.zero_grad()
            loss.backward()
            steps.step()
            run.step(loss)
    return run


def flat(net):
    named = sorted(net.named_parameters())
    return np.concatenate([p.detach().numpy().reshape(-1) for _, p in named])


@pytest.mark.wide
def test_the_first_loop_supplies_the_model(tmp_path):
    net, folder = little(), tmp_path / "run"
    begin = flat(net)
    task = f"external({len(begin)})"
    with serving(task, "diloco", "1 real", folder=folder, record={"trace": True}) as (at, ended):
        run = fit(at, net)
    result = ended["result"]
    assert (run.jobs >= 3, run.over, result.reason) == (True, True, "steps")
    assert "loss" not in result.metrics[0]  # no loss had been reported yet
    assert 0 < result.final["loss"] < 10
    shift = np.abs(result.x - begin).max()
    assert 0 < shift < 0.5  # 15 small steps from the loop's initial model
    last = offbeat.weights(folder)
    assert {name: part.shape for name, part in last.items()} == {
        name: tuple(value.shape) for name, value in net.state_dict().items()
    }
    pieces = [last[name].ravel() for name, _ in sorted(net.named_parameters())]
    np.testing.assert_array_equal(np.concatenate(pieces), result.x)
    assert api.read_checkpoint(folder)["step"] == 3
    report.write([folder], tmp_path / "page.html", figures=True)  # the first loss is not known
    (loss,) = report.collect_data([folder])["curves"][0]["bands"]["loss"]
    assert loss[0] is None
    assert loss[-1] == pytest.approx(result.final["loss"], rel=1e-4)
    with pytest.raises(offbeat.ConfigError, match="only training loops that join can compute"):
        api.replay(folder)


@pytest.mark.wide
def test_a_new_loop_receives_the_model_of_a_resumed_run(tmp_path):
    """After the server and all loops end, a new server resumes with a different initial model."""
    net, folder, seen = little(), tmp_path / "run", []
    with serving(f"external({len(flat(net))})", "diloco", "1 real", folder=folder) as (at, ended):
        fit(at, net)
    newborn = little()
    with torch.no_grad():
        newborn[0].bias.fill_(9.0)

    def joins():
        with offbeat.join(at, newborn, sgd(newborn)) as run:
            seen.append(flat(newborn))
            while run.step():
                pass

    engine = {"name": "zmq", "bind": at, "processes": 0}
    together(lambda: offbeat.resume(folder, engine=engine, overrides=["stop.steps=4"]), joins)
    np.testing.assert_array_equal(seen[0], ended["result"].x)


def test_the_server_can_supply_the_model(tmp_path):
    torch.manual_seed(1)
    theirs = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
    path = tmp_path / "model.safetensors"
    save_file(dict(theirs.named_parameters()), path)
    net, seen = little(), []
    with (
        serving(f"external(file='{path}')", "diloco", "1 real") as (at, ended),
        offbeat.join(at, net, torch.optim.SGD(net.parameters(), lr=0.1)) as run,
    ):
        seen.append(flat(net))
        while run.step():
            pass
    np.testing.assert_array_equal(seen[0], flat(theirs))
    assert "loss" not in ended["result"].final  # no loss was reported
    np.testing.assert_array_equal(ended["result"].x, seen[0])  # and the model did not change


WRAPPERS = {
    "whole": lambda net: torch.compile(net, backend="eager"),
    "part": lambda net: nn.Sequential(torch.compile(net[0], backend="eager"), *net[1:]),
    "parallel": nn.DataParallel,
    "both": lambda net: torch.compile(nn.DataParallel(net), backend="eager"),
}


@pytest.mark.each(2)
@pytest.mark.parametrize("wrap", WRAPPERS)
def test_parameter_names_are_those_of_the_wrapped_module(wrap, tmp_path):
    """The saved model loads strictly into the plain module, and by name into the wrapped one."""
    plain, folder = little(), tmp_path / "run"
    wrapped = WRAPPERS[wrap](little())
    save_file({k: p.detach().clone() for k, p in wrapped.named_parameters()}, tmp_path / "begin")
    task = f"external(file='{tmp_path / 'begin'}')"
    with (
        serving(task, "diloco", "1 real", folder=folder) as (at, ended),
        offbeat.join(at, plain, torch.optim.SGD(plain.parameters(), lr=0.1)) as run,
    ):
        while run.step(0.0):
            pass
    assert ended["result"].reason == "steps"
    last = offbeat.weights(folder)
    assert [*last][:6] == sorted(name for name, _ in plain.named_parameters())
    plain.load_state_dict(last, strict=True)
    with torch.no_grad():
        for p in wrapped.parameters():
            p.fill_(7.0)
    there = {k: torch.from_numpy(v) for k, v in offbeat.weights(folder, wrapped).items()}
    wrapped.load_state_dict(there, strict=True)
    np.testing.assert_array_equal(JobExchange(wrapped).values(), ended["result"].x)
    with pytest.raises(offbeat.ConfigError, match=r"differs from the run's: .* is only there"):
        offbeat.weights(folder, nn.Linear(1, 1))


def test_only_wrapper_prefixes_are_removed_from_names():
    class Holder(nn.Module):
        def __init__(self):
            super().__init__()
            self.module = nn.utils.parametrizations.weight_norm(nn.Linear(2, 1))

    holder = Holder()
    assert [*map_parameter_names(holder)] == [name for name, _ in holder.named_parameters()]
    with pytest.raises(offbeat.ConfigError, match="the model is lazy"):
        JobExchange(nn.LazyLinear(2))


def test_bfloat16_halves_the_traffic():
    net = little(64)
    with serving(f"external({len(flat(net))})", "local-sgd", "1 real") as (at, ended):
        run = fit(at, net, bf16=True)
    assert run.jobs >= 3
    assert np.isfinite(ended["result"].x).all()
    one = JobExchange(little(64), bf16=True)
    one.receive(np.zeros(one.dim, np.float32))
    assert len(one.moved()) < 2 * one.dim + 64
    raw = JobExchange(little(64))
    raw.receive(np.zeros(raw.dim, np.float32))
    moved = raw.moved()
    np.testing.assert_array_equal(moved, -flat(little(64)))


@pytest.mark.parametrize(
    ("options", "text"), [({"bf16": True}, "bf16"), ({"bits": 4}, "absmax(4)")], ids=str
)
def test_differences_are_quantised_and_the_first_model_is_not(monkeypatch, options, text):
    monkeypatch.setattr("offbeat.runtime.network.protocol.wire.PIECE_BYTES", 100)
    net = little(64)
    begin, steps = flat(net), torch.optim.SGD(net.parameters(), lr=0.1)
    parts = f"external({len(begin)})", "pure(lr=1.0)", "1 real", "own-loop(steps=1)"
    with (
        serving(*parts, stop={"steps": 1}) as (at, ended),
        offbeat.join(at, net, steps, patience_s=20.0, **options) as run,
    ):
        given = flat(net)
        net(torch.ones(2, 3).cumsum(0)).pow(2).mean().backward()
        steps.step()
        moved = given - flat(net)
        run.step(1.0)
    np.testing.assert_array_equal(given, begin)
    rounded = COMPRESSORS.parse(text).compress(moved).dense()
    assert (rounded != moved).any()
    np.testing.assert_array_equal(ended["result"].x, begin - rounded)


def test_parameters_are_copied_and_keep_their_own_storage():
    net = little()
    before = flat(net)
    starts = [p.data_ptr() for _, p in sorted(net.named_parameters())]
    vector = JobExchange(net)
    np.testing.assert_array_equal(vector.values(), before)
    x = np.arange(vector.dim, dtype=np.float32)
    vector.receive(x)
    vector.load()
    np.testing.assert_array_equal(flat(net), x)
    assert [p.data_ptr() for _, p in sorted(net.named_parameters())] == starts
    with torch.no_grad():
        net[0].bias += 1
    moved = vector.moved()
    assert sorted(set(moved.tolist())) == [-1.0, 0.0]
    assert (moved == -1).sum() == 4


# -- Mistakes ------------------------------------------------------------------------------------


def sgd(net):
    return torch.optim.SGD(net.parameters(), lr=0.1)


def test_another_model_is_refused_with_the_difference(tmp_path):
    path, net = tmp_path / "model.safetensors", little()
    save_file(dict(net.named_parameters()), path)
    turned = nn.Sequential(nn.Linear(4, 1), nn.BatchNorm1d(4), nn.Linear(3, 4))
    wider = little(5)
    with serving(f"external(file='{path}')", "diloco", "1 real") as (at, ended):
        with pytest.raises(offbeat.ConfigError, match=r"<f4\[36\], the server has .*<f4\[29\]"):
            fit(at, wider)
        said = r"0\.bias is \[1\] here, \[4\] there; 0\.weight is \[1, 4\] here, \[4, 3\] there"
        with pytest.raises(Refused, match=said):
            fit(at, turned)
        assert fit(at, net).jobs >= 3
    assert ended["result"].reason == "steps"


def test_a_missing_server_times_out_after_its_patience(monkeypatch):
    """Each time that the waiting script looks at the clock, 1,000 s have passed."""
    script, ticks_s = threading.current_thread(), itertools.count(time.monotonic(), 1000)

    def read_s():
        return next(ticks_s) if threading.current_thread() is script else time.monotonic()

    def wait_in_emulated_time(client, timeout_s, next_job=BackgroundClient.next_job):
        with monkeypatch.context() as context:
            context.setattr("offbeat.runtime.join.client.time", SimpleNamespace(monotonic=read_s))
            return next_job(client, timeout_s)

    monkeypatch.setattr(BackgroundClient, "next_job", wait_in_emulated_time)
    message = r"no server at tcp://127\.0\.0\.1:1 for (3\d{3}|4000) s\. Start it with"
    with pytest.raises(ComputeError, match=message):
        fit("tcp://127.0.0.1:1", little(), patience_s=3000)


def test_a_server_with_other_work_is_refused():
    like, table = np.zeros(3, np.float32), {"work": {"name": "local-steps"}}
    courier = BackgroundClient(
        "tcp://127.0.0.1:1", "me", None, like, "", lambda n: np.empty(n, np.uint8)
    )
    welcome = Welcome(1, 1, 0, 1.0, tomli_w.dumps(table), "")
    with pytest.raises(offbeat.ConfigError, match='needs work = "own-loop'):
        courier._build(welcome)
    courier.leave("the test is done")


def test_the_join_command_refuses_a_run_of_loops():
    text = tomli_w.dumps({"work": {"name": "own-loop"}})
    with pytest.raises(offbeat.ConfigError, match=r"Join it from one, with offbeat\.join"):
        build_from_welcome(text, "cpu")


def test_steps_outside_a_run_are_refused():
    net = little()
    with serving(f"external({len(flat(net))})", "diloco", "1 real") as (at, _):
        run = offbeat.join(at, net, sgd(net))
        with pytest.raises(offbeat.ConfigError, match="inside the block"):
            run.step()
        with run:
            again = offbeat.join(at, net, sgd(net))
            with pytest.raises(offbeat.ConfigError, match="is already in a run"):
                again.__enter__()
            while run.step(1.0):
                pass
            assert run.over
            with pytest.raises(offbeat.ConfigError, match=r"the run is over\. End the loop"):
                run.step()
        with pytest.raises(offbeat.ConfigError, match="inside the block"):
            run.step()


@pytest.mark.parametrize(
    ("change", "said"),
    [
        (lambda net: sgd(little()), "no optimiser steps 0.weight, 0.bias, 1.weight, 1.bias..."),
        (lambda net: [sgd(net), sgd(little())], "steps 6 tensors that are not the model's"),
        (lambda net: sgd(net.half()), "Keep them in torch.float32"),
        (lambda net: sgd(net.requires_grad_(False)), "no trainable parameters"),
        (lambda net: [sgd(net), net[0].double()][0], "several dtypes"),
    ],
)
def test_unsupported_models_are_refused(change, said):
    net = little()
    optimizer = change(net)
    with (
        pytest.raises(offbeat.ConfigError, match=said),
        offbeat.join("tcp://127.0.0.1:1", net, optimizer),
    ):
        assert not said


@pytest.mark.parametrize(
    ("task", "work", "engine", "said"),
    [
        ("external(5)", "own-loop", "virtual", "only training loops that join can compute"),
        ("external(5)", "own-loop", "zmq(processes=2)", "processes = 2: only training loops"),
        ("quadratic(5)", "own-loop", "virtual", "own-loop: only training loops"),
        ("external(5)", "gradient", "virtual", "external: only training loops"),
        ("external", "own-loop", "zmq", "pass either dim, .*parameters.*, or a file"),
        ("external(file=no.safetensors)", "own-loop", "zmq", "no.safetensors: cannot be read"),
    ],
)
def test_runs_that_a_loop_cannot_join_are_refused(task, work, engine, said):
    with pytest.raises(offbeat.ConfigError, match=said):
        offbeat.run(task, "local-sgd", "2", work=work, engine=engine, clock=None, stop={"steps": 2})


@pytest.mark.parametrize(
    ("more", "law"),
    [
        ({"engine": "zmq"}, "real"),
        ({"engine": "zmq", "fleet": {"workers": 2, "speeds": "2.0"}}, "constant"),
        ({"engine": "zmq", "fleet": {"workers": 2, "stragglers": "1x10"}}, "constant"),
        ({"engine": "zmq", "clock": "virtual"}, "constant"),
        (
            {"engine": "zmq", "work": "gradient", "task": "quadratic", "algorithm": "pure"},
            "constant",
        ),
    ],
)
def test_custom_loops_run_at_their_real_speed(more, law):
    """No speed is emulated by default, because every step would otherwise take 1 s."""
    table = {"task": "external(5)", "algorithm": "diloco", "work": "own-loop"}
    (experiment,) = from_table({**table, "fleet": {"workers": 2}, **more})
    assert experiment.fleet.law().spec.name == law


def test_a_run_survives_loops_that_leave_or_fail():
    """Their jobs go to another loop."""
    net, task = little(), f"external({len(flat(little()))})"
    with serving(task, "async-local-sgd(lr=0.5)", "1 real", stop={"steps": 6}) as (at, ended):
        with offbeat.join(at, net, sgd(net), name="first") as run:
            for _ in range(7):
                run.step(2.0)
        with (
            pytest.raises(ZeroDivisionError),
            offbeat.join(at, net, sgd(net), name="second") as run,
        ):
            run.step(1 / 0)
        assert fit(at, little(), name="third").jobs >= 5
    gone = [event["why"] for event in ended["result"].events if event["event"] == "gone"]
    assert "its loop ended" in gone
    assert "its loop ended: ZeroDivisionError" in gone
