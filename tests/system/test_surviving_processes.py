"""``async-allreduce`` and ``async-diloco`` on ZeroMQ, while processes are killed and frozen."""

import signal

import pytest
from outer_reference import assert_live_run_is_exact
from peering import Ring, table
from survival import METHODS, N, assert_others_go_on, make_task, train_with_fault

import offbeat

pytestmark = [pytest.mark.wide, pytest.mark.usefixtures("preload_nothing")]


@pytest.mark.parametrize("fault", ["killed", "frozen", "thawed", "nan"])
@pytest.mark.parametrize("method", METHODS)
def test_the_others_go_on_and_the_node_heals(method, fault, tmp_path):
    engine = "zmq(job_timeout_s=4)" if fault == "frozen" else "zmq"
    result = assert_others_go_on(method, fault, engine, tmp_path)
    steps = result.final["step"] + 5
    task = make_task(tmp_path)
    resumed = offbeat.resume(tmp_path / "run", overrides=[f"stop.steps={steps}"], task=task)
    assert (resumed.final["step"], resumed.facts["joined"]) == (steps, 1)
    if fault == "thawed":  # all inputs are known
        assert (offbeat.replay(tmp_path / "run", task=task).x == resumed.x).all()


@pytest.mark.parametrize("method", METHODS)
def test_one_survivor_pauses_and_then_heals_all_others(method, tmp_path):
    result = assert_others_go_on(method, "killed", "zmq", tmp_path, victims=(0, 1, 2))
    assert any("pauses" in note and "min_replicas is 3" in note for note in result.notes)


@pytest.mark.parametrize("method", METHODS)
def test_a_hung_job_is_replaced_without_a_setting(method, tmp_path, monkeypatch):
    monkeypatch.setattr("offbeat.runtime.compute.watchdog.HANG_S", 4.0)
    assert_others_go_on(method, "hung", "zmq", tmp_path)


@pytest.mark.parametrize("method", METHODS)
def test_a_rate_that_is_too_high_ends_the_run_as_diverged(method):
    options = {"optimizer": "SGD(lr=1e30)", "min_replicas": 3, "stop": {"steps": 1000}}
    with pytest.raises(offbeat.Diverged, match="smaller learning rate"):
        offbeat.run("quadratic(6)", method, f"{N} 0.005", engine="zmq", **options)


def test_without_a_survivor_the_run_returns_to_its_checkpoint(tmp_path):
    result = train_with_fault("async-allreduce", "killed", "zmq", tmp_path, range(N))
    assert any("continue from the checkpoint" in note for note in result.notes)


@pytest.mark.parametrize("variant", ["plain", "top-k, warm-up"])
def test_async_diloco_without_failures_equals_a_plain_loop_and_replays(variant, tmp_path):
    fleet = "4 0.01 stragglers=1x4 jitter_s=0.002"
    assert_live_run_is_exact(variant, fleet, tmp_path, engine="zmq", min_replicas=3)


@pytest.mark.parametrize("victims", [[0], range(N)], ids=["one", "all"])
@pytest.mark.parametrize("method", METHODS)
def test_separate_peers_go_on_and_heal(method, victims, tmp_path):
    options = {"record": {"save_every_s": 0.3}, **METHODS[method]}
    speed = 0.015 if "diloco" in method else 0.06
    settings = table(100, f"{method}(lr=0.01)", "complete", [speed] * N, **options)
    with Ring(settings, tmp_path) as ring:
        ring.start()
        ring.await_(lambda: ring.round(0) > 20)
        for i in victims:
            ring.signal(i, signal.SIGKILL)
            ring.processes[i].join()
        if len(victims) == 1:
            goal = ring.round(1) + 10
            ring.await_(lambda: ring.round(1) > goal)
        assert ring.start(*victims).join() == [0] * N
        fields = [ring.state(i)["node"]["node"]["node"]["peer"]["fields"] for i in range(N)]
        assert len({one.get("anchor", one["x"]).tobytes() for one in fields}) == 1
