"""The all-reduce by parts in the simulator, on live nodes, and between real processes."""

import numpy as np
import pytest
from canonical import canonical
from devices import CUDA_DEVICES, simulate_named_device  # noqa: F401
from outer_reference import make_task
from quantised_reference import CASES, assert_resumed_run_is_exact
from simulated import Simulation, experiment
from torch_models import build

import offbeat
from offbeat.algorithms.gossip import ALGORITHMS, allreduce
from offbeat.core.errors import PeerError
from offbeat.runtime.allreduce.gradient_round import Report
from offbeat.runtime.calibration.measure import measure_compression
from offbeat.runtime.gossip.live.make import make_node
from offbeat.runtime.gossip.node.network import GRADIENT_REPORT_FIELDS


def train(task, method, fleet, steps, **options):
    return offbeat.run(task, method, fleet, stop={"steps": steps}, progress=False, **options)


@pytest.mark.each(2)
@pytest.mark.parametrize("method", CASES)
def test_the_simulator_equals_a_plain_loop(method, tmp_path):
    assert_resumed_run_is_exact(method, tmp_path)


@pytest.mark.wide
@pytest.mark.parametrize("method", [*list(CASES)[::4], "allreduce(compressor=rotated2)"])
@pytest.mark.parametrize("engine", ["zmq", "ray(workers_per_actor=2)"])
def test_processes_equal_a_plain_loop_and_their_replay(method, engine, tmp_path):
    result = assert_resumed_run_is_exact(method, tmp_path, engine=engine)
    np.testing.assert_array_equal(offbeat.replay(tmp_path, task=make_task()).x, result.x)


@pytest.mark.wide
@pytest.mark.parametrize("name", CUDA_DEVICES)
def test_a_run_with_buffers_resumes_on_a_device(name, tmp_path):
    def make(device):
        return offbeat.TorchTask(*build("batch norm"), batch=8, device=device)

    settings = "allreduce(compressor=int4)", 4
    train(make(name), *settings, 3, folder=tmp_path, buffers="average")
    result = offbeat.resume(tmp_path, overrides=["stop.steps=6"], task=make(name), progress=False)
    expected = train(make("cpu"), *settings, 6, buffers="average").x
    np.testing.assert_allclose(result.x, expected, rtol=0, atol=1e-10)


@pytest.mark.parametrize("n", [1, 5, pytest.param(1024, marks=pytest.mark.wide)])
def test_a_round_pays_two_latencies_and_its_bytes(n):
    fleet = f"{n} latency_s=0.5 bandwidth=100"
    result = train("quadratic(640)", "allreduce(compressor=int4)", fleet, 2)
    nbytes = 2 * (n - 1) * 5 * 66
    assert result.final["bytes"] == 2 * nbytes
    assert result.final["time_s"] == pytest.approx(2 * (1 + (n > 1) + nbytes / n / 100))


@pytest.mark.parametrize(("n", "d"), [(1, 3), (2, 1), (5, 300)])
def test_live_nodes_tolerate_a_bad_network_and_restarts(n, d):
    task = canonical(n, d, m=100, noise=0.1)
    method = allreduce(lr=0.001, compressor="int4")
    settings = experiment(task, method, None)
    live = Simulation(settings, 2, 9, drop=0.2, double=0.2)
    for cut_s in (3.0, 9.5, 17.0):
        live.run(until_s=cut_s)
        for i, old in list(live.nodes.items()):
            live.nodes[i] = live._made(i, 0, False)
            live._do(i, live.nodes[i].restore(old.state()))
    assert (live.run().x == live.x[0]).all()
    expected = train(task, method, n, 9, seed=settings.seed).x
    np.testing.assert_allclose(live.x[0], expected, rtol=0, atol=1e-12)


@pytest.mark.parametrize(
    ("number", "items"),
    [(0, [b"short"]), (0, [None]), (0, [np.zeros(66)]), (0, []), (-1, [bytes(66)])],
)
def test_an_invalid_part_is_rejected(number, items):
    node = make_node(experiment(canonical(2, 256, m=200), allreduce(compressor="int4"), None), 0)
    node.start()
    with pytest.raises(PeerError):
        node.receive(1, "pieces", number, items)


@pytest.mark.parametrize(
    ("method", "text"),
    [
        ("allreduce(compressor='topk(0.1)')", 'cannot add gradients of topk.*Use "int8"'),
        ("async-allreduce(compressor=absmax)", "cannot add gradients of absmax"),
        ("allreduce(compressor=int8, scheme=tree)", "Leave scheme out"),
        ("async-diloco(compressor=int4, allreduce=tree)", 'Use allreduce="ring"'),
    ],
)
def test_settings_that_do_not_fit_are_refused(method, text):
    with pytest.raises(offbeat.ConfigError, match=text):
        ALGORITHMS.parse(method)


def test_the_network_has_room_for_a_gradient_rounds_reports():
    assert len(Report._fields) == GRADIENT_REPORT_FIELDS


def test_calibrate_times_rotated_rows_although_they_are_no_message():
    run = experiment(canonical(2, 256, m=200), allreduce(compressor="rotated2"), None)
    assert min(measure_compression(run)) > 0
