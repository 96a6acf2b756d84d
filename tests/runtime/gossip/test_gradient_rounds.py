"""``async-allreduce`` in the simulator, and its live nodes under a seeded order of events."""

import random

import numpy as np
import pytest
import torch
from gradient_reference import (
    VARIANTS,
    assert_equals_plain_loop,
    make_task,
    resume_and_replay,
    train_variant,
)

import offbeat
from offbeat.algorithms.gossip.async_allreduce import AsyncAllReduce
from offbeat.core.state import deserialize_tree, serialize_tree
from offbeat.runtime.allreduce.gradient_round import GradientRound
from offbeat.runtime.gossip.live.node_jobs import NodeJobs
from offbeat.runtime.gossip.node.experiment_network import ExperimentNetwork
from offbeat.runtime.gossip.node.gradient_node import GradientNode
from offbeat.runtime.gossip.simulated.gradient_rounds import GradientRoundsLoop
from offbeat.runtime.messaging.effects import Send
from offbeat.runtime.run.records import Records

UNEVEN = "4 lognormal(0.6) stragglers=1x6 latency_s=0.05"
METHOD = "async-allreduce(lr=0.01)"


def train(method=METHOD, fleet=8, task="quadratic(20, noise=0.1)", gradients=1600, **options):
    options = {"stop": {"gradients": gradients}, "progress": False, **options}
    return offbeat.run(task, method, fleet, **options)


def measure_speedup(fleet, gradients=1600):
    waiting, late = (train(m, fleet, gradients=gradients) for m in ("allreduce(lr=0.01)", METHOD))
    return waiting.final["time_s"] / late.final["time_s"]


@pytest.mark.each(2)
@pytest.mark.parametrize(
    "options",
    [
        {"optimizer": "AdamW(lr=0.01)", "scheduler": "cosine(warmup=3)", "buffers": "average"},
        {"optimizer": "SGD(lr=0.05, momentum=0.9)", "weight_decay": 0.01},
        {"weight_decay": 0.01, "scheduler": "cosine(unit=epochs)"},
        {"work": "local-steps(steps=1, clip=0.1)"},
    ],
)
def test_with_nobody_late_it_is_allreduce(options):
    options = {"stop": {"epochs": 6}, "evaluate": {"epochs": 2}, **options}
    late, waiting = (
        train(method, "4 latency_s=0.1", make_task(dropout=0.2), **options)
        for method in ("async-allreduce", "allreduce")
    )
    states = late.model().state_dict(), waiting.model().state_dict()
    torch.testing.assert_close(*states, rtol=0, atol=1e-12)
    np.testing.assert_allclose(late.column("time_s"), waiting.column("time_s"))


@pytest.mark.each(4)
@pytest.mark.parametrize("variant", VARIANTS)
def test_it_equals_a_plain_loop_and_resumes_and_replays_bitwise(variant, tmp_path):
    whole = train_variant(variant, UNEVEN, 30)
    assert_equals_plain_loop(whole, variant)
    assert whole.final["staleness_max"] > 3
    assert bool(whole.facts["gradients_dropped"]) == (variant == "AdamW")
    train_variant(variant, UNEVEN, 13, folder=tmp_path)
    resumed = resume_and_replay(tmp_path, 30, make_task())
    np.testing.assert_array_equal(resumed.x, whole.x)
    np.testing.assert_array_equal(resumed.trace, whole.trace)


@pytest.mark.each(3)
@pytest.mark.parametrize("compressor", ["bf16", "int8", "int4", "rotated2"])
def test_a_compressed_run_saves_bytes_and_resumes_bitwise(compressor, tmp_path):
    method = f"async-allreduce(lr=0.01, compressor={compressor})"
    settings = UNEVEN, "quadratic(1024, noise=0.1)"
    whole, exact = train(method, *settings, 200), train(METHOD, *settings, 200)
    assert whole.facts["bytes"] < exact.facts["bytes"] / 3
    if compressor == "rotated2":  # its errors are large, and come one round late
        assert (
            exact.final["loss"] < whole.final["loss"] < train(METHOD, *settings, 195).final["loss"]
        )
    else:
        assert whole.final["loss"] == pytest.approx(exact.final["loss"], rel=0.01)
    train(method, *settings, 90, folder=tmp_path)
    resumed = offbeat.resume(tmp_path, overrides=["stop.gradients=200"], progress=False)
    np.testing.assert_array_equal(resumed.x, whole.x)


@pytest.mark.each(3)
@pytest.mark.parametrize("stop", [{"gradients": 400}, {"steps": 100}, {"seconds": 200}])
def test_a_cosine_ends_with_the_run_and_is_replayed(stop, tmp_path, monkeypatch):
    rates = []
    step = AsyncAllReduce.apply_global_mean

    def record(method, node, mean):
        rates.append(method.lr)
        step(method, node, mean)

    monkeypatch.setattr(AsyncAllReduce, "apply_global_mean", record)
    train(fleet=UNEVEN, stop=stop, scheduler="cosine", folder=tmp_path)
    assert rates[len(rates) // 2] == pytest.approx(0.005, rel=0.2)
    assert 0 < rates[-1] < 1e-4
    overrides = [f"stop.{key}={value + 30}" for key, value in stop.items()]
    resumed = offbeat.resume(tmp_path, overrides=overrides, progress=False)
    np.testing.assert_array_equal(offbeat.replay(tmp_path).x, resumed.x)


def test_workers_have_the_weights_of_the_task():
    task = "logistic(iris, partition='dirichlet(0.5)', mean=samples, dtype=float64)"
    late, waiting = (train(method, 4, task, 40) for method in (METHOD, "allreduce(lr=0.01)"))
    assert np.ptp(late.experiment.task.worker_weights) > 0.1
    np.testing.assert_allclose(late.x, waiting.x, rtol=0, atol=1e-12)


def test_two_slow_nodes_of_eight_cost_only_their_own_samples():
    assert 3.15 < measure_speedup("8 stragglers=2x4") <= 3.25


def test_it_follows_a_straggler_that_moves():
    outages = [
        {"worker": at // 80, "from_s": at, "to_s": at + 3} for at in range(8, 320, 4)
    ]  # each node in turn works for only a quarter of the time
    trace = train(fleet={"workers": 8, "outages": outages}, stop={"seconds": 320}).trace
    assert len(trace) > 0.95 * 7.25 * 320
    recovered = trace[(trace[:, 1] < 3) & (trace[:, 5] > 250)]
    assert (recovered[:, 3] == recovered[:, 4]).all()


@pytest.mark.each(3)
@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("latency_s", [0, 0.03, 0.2])
def test_a_stall_costs_the_others_under_two_steps(latency_s, overlap):
    method = f"async-allreduce(lr=0.01, overlap={str(overlap).lower()})"
    fleet = {"workers": 8, "latency_s": latency_s}
    outages = {"outages": [{"worker": 3, "from_s": 19.5, "to_s": 50.2}]}
    smooth, stalled = (train(method, one, stop={"steps": 70}) for one in (fleet, fleet | outages))
    assert stalled.final["staleness_max"] > 5
    assert stalled.final["time_s"] < smooth.final["time_s"] * 72 / 70
    last = stalled.trace[(stalled.trace[:, 4] >= 60) & (stalled.trace[:, 4] < 70)]
    assert (last[:, 4] - last[:, 3]).tolist() == [overlap] * 80


def test_no_step_has_too_few_or_mostly_stale_gradients(monkeypatch):
    stepped = []  # the number of rounds before each step
    take = GradientRound.take_held
    monkeypatch.setattr(GradientRound, "take_held", lambda r: stepped.append(r.number) or take(r))
    result = train(fleet="8 lognormal(1.5) stragglers=3x3")
    read, used = np.searchsorted(stepped, result.trace[:, 3:5].T, side="right")
    assert 100 < len(stepped) < result.final["step"]
    for step in range(len(stepped)):
        ages = step - read[(used == step) & (used - read <= 32)]
        assert len(ages) >= 4
        assert (ages > 0).mean() <= 0.5


def test_on_slow_links_a_straggler_sends_no_more_than_the_others():
    result = train(fleet="8 stragglers=3x1.5 latency_s=0.3", stop={"steps": 40})
    assert np.bincount(result.trace[:, 1].astype(int)).max() <= 41


@pytest.mark.each(5)
@pytest.mark.parametrize("latency_s", [0, 0.2])
@pytest.mark.parametrize(
    "speeds",
    ["lognormal(0.25)", "lognormal(0.5)", "lognormal(1)", "markov(3,5,3)", "markov(10,20,5)"],
)
def test_with_random_step_times_it_is_no_slower_than_allreduce(speeds, latency_s):
    assert measure_speedup(f"8 {speeds} latency_s={latency_s}", 3200) > 0.99


def test_equal_weights_remove_the_bias_towards_fast_nodes():
    def find_error(weights):
        method = f"async-allreduce(lr=0.003, weights={weights})"
        return train(method, "4 stragglers=1x4", "quadratic(4)", 4000).final["grad_norm"]

    assert find_error("equal") < find_error("samples") / 5


@pytest.mark.each(3)
@pytest.mark.parametrize("seed", range(6))
def test_nodes_in_any_order_of_events_equal_the_simulator_with_their_trace(seed):
    method = f"async-allreduce(overlap={str(seed % 2 > 0).lower()}, max_delay=2)"
    options = {"optimizer": "AdamW(lr=0.01)", "buffers": "average"}
    experiment = train(method, 4, make_task(dropout=0.2), 4, **options).experiment
    draw = random.Random(seed)
    nodes = [GradientNode(ExperimentNetwork(experiment), i) for i in range(4)]
    jobs, rows, mail = NodeJobs(experiment), [], []
    for node in nodes:
        node.limit = 15
        node.start()
    while not all(node.is_paused for node in nodes):
        node, chance, effects = draw.choice(nodes), draw.random(), []
        if chance < 0.01:
            state = deserialize_tree(serialize_tree(node.state()))
            node = nodes[node.i] = GradientNode(ExperimentNetwork(experiment), node.i)
            node.limit = 15
            effects = node.restore(state)
        elif chance < 0.1 and node.job is not None:
            result = node.compute_job(node.job)
            row, effects = jobs.end_job(node, node.job.number, result, 0.0, 1.0 + node.i)
            rows.append(row)
        elif chance < 0.2 and node.deadline_s < np.inf:
            effects = node.close_round()
        elif mail:
            sender, send = mail.pop(draw.randrange(len(mail)))
            node = nodes[send.to]
            effects = node.receive(sender, send.kind, send.number, send.items)
        mail += [(node.i, effect) for effect in effects if isinstance(effect, Send)]
    simulator = GradientRoundsLoop(experiment, Records(experiment.fleet, None))
    simulator.replay(np.array(rows), [])
    simulator.stop = offbeat.Stop(steps=15)
    simulator.run()
    np.testing.assert_allclose(nodes[0].model, simulator.x, rtol=0, atol=1e-10)
    assert all((node.model == nodes[0].model).all() for node in nodes)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"work": "local-steps(steps=4)"}, "use async-diloco"),
        ({"balance": "batch", "task": "mlp(digits)"}, "Remove balance"),
        ({"mode": "asynchronous"}, "synchronous rounds only"),
        ({"fleet": "4 loss=0.1"}, "needs every message"),
    ],
)
def test_what_cannot_work_is_refused(options, message):
    with pytest.raises(offbeat.ConfigError, match=message):
        train(**options)


class NoisySGD(torch.optim.SGD):
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            parameter.data += torch.randn_like(parameter)


def test_live_nodes_refuse_an_optimiser_that_draws_random_numbers():
    with pytest.raises(offbeat.ConfigError, match="draws random numbers"):
        train("async-allreduce", optimizer=NoisySGD, engine="zmq")
