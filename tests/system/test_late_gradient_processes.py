"""``async-allreduce`` on ZeroMQ and on the torch engine."""

import signal
from contextlib import closing

import numpy as np
import pytest
from gradient_reference import (
    VARIANTS,
    N,
    assert_compressed_run_replays,
    assert_stalled_run_is_exact,
)
from peering import Ring, table
from ranks import RankPool

import offbeat

pytestmark = pytest.mark.wide

METHOD = "async-allreduce(lr=0.01)"
TASK = "quadratic(20, noise=0.1)"
FLEET = "4 0.005 stragglers=1x8"
COMPRESSORS = "bf16", "int8", "int4"


def test_nodes_stop_at_the_gradients_and_are_replayed(tmp_path):
    options = {"stop": {"gradients": 150}, "scheduler": "cosine", "progress": False}
    offbeat.run(TASK, METHOD, FLEET, engine="zmq", folder=tmp_path, **options)
    result = offbeat.resume(tmp_path, overrides=["stop.gradients=200"], progress=False)
    assert 200 <= result.final["gradients"] < 200 + 4 * N
    assert result.final["consensus"] == 0
    np.testing.assert_array_equal(offbeat.replay(tmp_path).x, result.x)


@pytest.mark.parametrize("stop", [{"seconds": 2}, {"steps": 100}])
def test_all_nodes_follow_the_same_estimate_of_the_end(stop, tmp_path):
    options = {"stop": stop, "scheduler": "cosine", "progress": False}
    result = offbeat.run(TASK, METHOD, FLEET, engine="zmq", folder=tmp_path, **options)
    assert result.final["consensus"] == 0
    np.testing.assert_array_equal(offbeat.replay(tmp_path).x, result.x)


def test_under_the_virtual_clock_processes_match_the_simulator():
    options = {"stop": {"steps": 20}, "optimizer": "Adam", "clock": "virtual", "progress": False}
    live = offbeat.run(TASK, METHOD, FLEET, engine="zmq", **options)
    np.testing.assert_array_equal(live.x, offbeat.run(TASK, METHOD, FLEET, **options).x)


@pytest.mark.parametrize("variant", ["AdamW", "overlap"])
def test_zmq_nodes_go_on_without_a_stalled_one(variant, tmp_path):
    assert_stalled_run_is_exact(variant, tmp_path, engine="zmq")


@pytest.mark.parametrize("compressor", COMPRESSORS)
def test_zmq_nodes_compress(compressor, tmp_path):
    assert_compressed_run_replays(compressor, tmp_path, engine="zmq")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_separate_peers_continue_when_one_is_started_again(number, tmp_path):
    speeds = [0.005, 0.005, 0.005, 0.03]
    settings = table(400, METHOD, "complete", speeds, record={"save_every_s": 0.5})
    with Ring(settings, tmp_path, suspect_after_s=2) as ring:
        ring.start()
        ring.await_(lambda: ring.round(2) > 100)
        ring.signal(2, number)
        ring.processes[2].join()
        assert ring.start(2).join() == [0] * N
        assert all((ring.state(i)["x"] == ring.state(0)["x"]).all() for i in range(N))


@pytest.fixture(scope="module")
def pool():
    with closing(RankPool(N)) as ranks:
        yield ranks


def assert_on_rank(rank, check, name, folder):
    check(name, folder, 1e-10, engine="torch")  # a replay adds in another order than gloo


@pytest.mark.parametrize("variant", VARIANTS)
def test_ranks_go_on_without_a_stalled_one(pool, variant, tmp_path):
    pool.run(assert_on_rank, assert_stalled_run_is_exact, variant, tmp_path)


@pytest.mark.parametrize("compressor", COMPRESSORS)
def test_ranks_compress(pool, compressor, tmp_path):
    pool.run(assert_on_rank, assert_compressed_run_replays, compressor, tmp_path)
