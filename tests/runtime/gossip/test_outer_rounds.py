"""``async-diloco``, and ``diloco`` with compression or a warm-up, in the simulator."""

import random

import numpy as np
import pytest
from canonical import canonical, experiment
from outer_reference import (
    PAIRS,
    SETTINGS,
    VARIANTS,
    assert_equals_plain_loop,
    make_task,
    read_counts,
)
from torch_models import build

import offbeat
from offbeat.algorithms.gossip import async_diloco
from offbeat.core.errors import PeerError
from offbeat.runtime.gossip.live.make import make_node
from offbeat.runtime.gossip.simulated.outer_rounds import OuterRoundsLoop
from offbeat.runtime.messaging.effects import Compute, Send
from offbeat.runtime.run.records import Records, get_column
from offbeat.workers.tasks import LeastSquares
from offbeat.workers.work import local_steps

UNEVEN = "4 lognormal(0.3) stragglers=1x3 latency_s=0.3"
WORK = "local-steps(sgd(lr=0.01), steps=8)"


def train(method="async-diloco", fleet=8, task="quadratic(20, noise=0.1)", rounds=30, **options):
    options = {"work": WORK, "stop": {"steps": rounds}, "progress": False, **options}
    return offbeat.run(task, method, fleet, **options)


@pytest.mark.each(6)
@pytest.mark.parametrize("variant", VARIANTS)
def test_it_equals_a_plain_loop_and_resumes_and_replays_bitwise(variant, tmp_path):
    method = VARIANTS[variant][0]
    whole = train(method, UNEVEN, make_task(), 7, **SETTINGS)
    assert_equals_plain_loop(whole, variant)
    train(method, UNEVEN, make_task(), 4, folder=tmp_path, **SETTINGS)
    resumed = offbeat.resume(tmp_path, overrides=["stop.steps=7"], task=make_task(), progress=False)
    np.testing.assert_array_equal(resumed.x, whole.x)
    np.testing.assert_array_equal(resumed.trace, whole.trace)
    np.testing.assert_array_equal(offbeat.replay(tmp_path, task=make_task()).x, whole.x)


@pytest.mark.parametrize("latency_s", [0, 0.3])
def test_fast_nodes_take_the_local_steps_and_nobody_waits(latency_s):
    result = train(fleet=f"8 stragglers=2x4 latency_s={latency_s}")
    steps = read_counts(result.trace, 30, 8).sum(2)[10:]
    np.testing.assert_allclose(steps.mean(0), [8] * 6 + [2] * 2, atol=0.1)
    assert result.final["busy"] > 0.98


def test_a_straggler_that_moves_makes_nobody_wait():
    outages = [
        {"worker": at // 40 % 8, "from_s": at, "to_s": at + 3} for at in range(0, 320, 4)
    ]  # each node in turn works for only a quarter of the time
    fleet = {"workers": 8, "latency_s": 0.2, "outages": outages, "on_outage": "pause"}
    trace = train(fleet=fleet, rounds=40).trace
    for node in range(8):
        jobs = trace[trace[:, 1] == node]
        np.testing.assert_array_equal(jobs[1:, 5], jobs[:-1, 6])
        assert (jobs[:, 6] - jobs[:, 5]).max() == pytest.approx(4)


def test_nodes_train_for_a_late_mean_up_to_the_limit():
    result = train("async-diloco(max_delay=2)", "8 latency_s=5", rounds=4)
    assert (read_counts(result.trace, 4, 8)[..., 1] == 16).all()
    assert result.final["time_s"] == 2 + 4 * 14 * 5


def test_equal_weights_give_a_slow_nodes_data_its_share():
    task = LeastSquares(np.ones((2, 1, 1)), np.array([[0.0], [1.0]]), 0.0)
    fleet = "2 stragglers=1x4 latency_s=1"
    by_steps, equal = (
        train(f"async-diloco(weights={weights})", fleet, task, 150).x[0]
        for weights in ("steps", "equal")
    )
    assert equal == pytest.approx(0.5, abs=0.02)
    assert by_steps < 0.1


def test_a_schedule_in_steps_follows_the_whole_run():
    asked = []

    def schedule(step):
        asked.append(step)
        return 1.0

    result = train(fleet="8 stragglers=4x8", scheduler=schedule)
    assert np.array(asked[-8:]) == pytest.approx(result.final["gradients"] / 8, abs=9)


@pytest.mark.parametrize("compressor", ["topk(0.1)", "bf16"])
@pytest.mark.wide
def test_compressed_updates_converge_with_less_traffic(compressor):
    method = "diloco(allreduce=ring, momentum=0.3, compressor='{}')"
    task = canonical(n=4, d=100, m=100, het=0.0)
    options = {"work": "local-steps(sgd(lr=0.05), steps=2)"}
    exact, found = (
        train(method.format(c), 4, task, 400, **options) for c in ("identity", compressor)
    )
    assert found.final["loss"] < 1e-3 * found.column("loss")[0]
    assert found.final["bytes"] < 0.5 * exact.final["bytes"]


@pytest.mark.parametrize("method", ["async-diloco", "diloco(allreduce=ring, warmup_steps=2)"])
def test_its_trace_gives_another_run_its_step_times(method, tmp_path):
    train(method, "4 2.0", rounds=4, folder=tmp_path)
    fleet = {"workers": 4, "speeds": f"trace('{tmp_path / 'trace.jsonl'}')"}
    assert train("allreduce", fleet, rounds=5, work=None).final["time_s"] == 10


def test_a_compressor_that_adds_traffic_is_reported(caplog):
    train("async-diloco(compressor='topk(0.5)')", rounds=2)
    assert caplog.text.count("more traffic than an uncompressed") == 1


@pytest.mark.wide
@pytest.mark.parametrize("buffers", ["local", "average"])
def test_the_warm_up_is_allreduce_and_the_rounds_are_diloco(buffers):
    def run(method, work):
        task = offbeat.TorchTask(*build("batch norm"), batch=8, sampling="passes")
        options = {"optimizer": "Adam(lr=0.01, eps=1e-3)", "weight_decay": 0.01, "buffers": buffers}
        model = train(method, 4, task, 4, work=work, scheduler="cosine", **options).model()
        return np.concatenate([one.flatten() for one in model.state_dict().values()])

    work = "local-steps(steps=3, clip=0.5)"
    expected = run("allreduce", "local-steps(steps=1, clip=0.5)")
    np.testing.assert_allclose(run("async-diloco(warmup_steps=4)", work), expected, atol=1e-8)
    found = run("diloco(allreduce=ring, compressor=identity)", work)
    np.testing.assert_allclose(found, run("diloco(allreduce=ring)", work), atol=1e-8)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"work": "local-steps(fresh=true)"}, "one at a time"),
        ({"balance": "batch", "task": "logistic"}, "whole batches"),
        ({"method": "async-diloco(step_counts=[[1, 1]])"}, "does not describe 8 nodes"),
        ({"method": "async-diloco(compressor='topk(2)', allreduce=tree)"}, "round a ring"),
        ({"method": "diloco(warmup_steps=5)"}, 'need allreduce="ring"'),
    ],
)
def test_settings_that_do_not_fit_are_refused(options, text):
    with pytest.raises(offbeat.ConfigError, match=text):
        train(**options)


def make_nodes(compressor):
    method = async_diloco(compressor=compressor, warmup_steps=1, step_counts=PAIRS)
    work = local_steps("sgd(lr=0.01)", steps=8)
    settings = experiment(canonical(n=4, noise=0.1), method, "complete", "4", work=work)
    return settings, [make_node(settings, i) for i in range(4)]


@pytest.mark.parametrize("compressor", ["identity", "topk(5)", "bf16", "int4"])
def test_live_nodes_tolerate_lost_repeated_and_reordered_messages_and_restarts(compressor):
    settings, nodes = make_nodes(compressor)
    generator = random.Random(0)
    for node in nodes:
        node.limit = 6
    events = [(node.i, effect) for node in nodes for effect in node.start()]
    while not all(node.is_paused for node in nodes):
        events = events or [(node.i, effect) for node in nodes for effect in node.again()]
        i, event = events.pop(generator.randrange(len(events)))
        if isinstance(event, Compute) and nodes[i].job and nodes[i].job.number == event.number:
            effects = nodes[i].computed(event.number, *nodes[i].compute_job(event))
        elif isinstance(event, Send) and generator.random() < 0.9:
            effects = nodes[event.to].receive(i, event.kind, event.number, event.items)
            i = event.to
        elif generator.random() < 0.3:
            state, nodes[i] = nodes[i].state(), make_node(settings, i)
            nodes[i].limit = 6
            effects = nodes[i].restore(state)
        else:
            continue
        events += [(i, effect) for effect in effects]
    np.testing.assert_array_equal([node.node.anchor for node in nodes], [nodes[0].node.anchor] * 4)
    simulated = train(settings.algorithm, 4, settings.task, 6)
    tolerance = 2**-7 * np.abs(simulated.x).max() if compressor == "bf16" else 1e-12
    mean = np.mean([node.model for node in nodes], axis=0)
    np.testing.assert_allclose(mean, simulated.x, rtol=0, atol=tolerance)
    assert sum(node.counts["bytes"] for node in nodes) == simulated.facts["bytes"]


@pytest.mark.parametrize(("sender", "number"), [(1, 5), (3, 4), (3, 5)])
def test_an_invalid_compressed_update_is_rejected(sender, number):
    node = make_nodes("topk(5)")[1][0]
    node.start()
    with pytest.raises(PeerError):
        node.receive(sender, "frames", number, [np.zeros(20), np.zeros(12)])


def test_a_replay_stops_after_a_round_without_jobs_or_time():
    """Real ranks that are behind their deadline send only the steps that they have carried."""
    result = train("async-diloco(step_counts=[[2, 1], [2, 1]])", 2, rounds=4)
    trace = result.trace[get_column(result.trace, "read_step") != 2]
    loop = OuterRoundsLoop(result.experiment, Records(result.experiment.fleet, None))
    loop.replay(trace, [])
    loop.stop = offbeat.Stop(steps=3)
    loop.run()
    assert (loop.step, loop.gradients) == (3, 12)
