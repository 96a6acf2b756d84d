"""All-reduce and per-neighbour messages between real processes over ZeroMQ, and their failures."""

import json
import os
import shutil
import signal

import numpy as np
import psutil
import pytest
from baselines import BASELINES
from outer_reference import PAIRS, assert_live_run_is_exact
from peering import Ring, table
from torch_models import build

import offbeat
from offbeat.runtime.api.callbacks import Callback
from offbeat.runtime.run.records import TRACE_COLUMNS, read_trace

TASK = "quadratic(20, noise=0.1)"


def train(method, topology=None, task=TASK, steps=12, **options):
    options = {"stop": {"steps": steps}, "evaluate": {"steps": 4}, "progress": False, **options}
    return offbeat.run(task, method, "4 0.002", topology, **options)


@pytest.mark.each(len(BASELINES))
@pytest.mark.parametrize("name", BASELINES)
def test_processes_match_the_simulator_also_when_resumed(name, tmp_path):
    simulated = train(*BASELINES[name])
    train(*BASELINES[name], steps=6, engine="zmq", folder=tmp_path)
    live = offbeat.resume(tmp_path, overrides=["stop.steps=12"], progress=False)
    np.testing.assert_allclose(live.x, simulated.x, rtol=0, atol=1e-12)
    assert live.facts["bytes"] == simulated.facts["bytes"]


@pytest.mark.cover
@pytest.mark.wide
@pytest.mark.parametrize("clock", ["real", "virtual"])
@pytest.mark.parametrize("model", ["mlp(digits, dtype=float64)", "batch norm"])
def test_the_optimiser_is_applied_once_to_the_mean(model, clock):
    task = model if "(" in model else offbeat.TorchTask(*build(model), batch=8)
    options = {"task": task, "optimizer": "Adam(lr=0.01)", "weight_decay": 0.01}
    live = train("allreduce", engine="zmq", clock=clock, **options)
    np.testing.assert_allclose(live.x, train("allreduce", **options).x, rtol=0, atol=1e-8)


class KillANode(Callback):
    def __init__(self):
        self.others = set(psutil.Process().children(recursive=True))
        self.is_done = False

    def on_evaluation(self, row):
        if row["step"] >= 20 and not self.is_done:
            self.is_done = True
            started = set(psutil.Process().children(recursive=True)) - self.others
            os.kill(max(started, key=psutil.Process.create_time).pid, signal.SIGKILL)


@pytest.mark.wide
@pytest.mark.parametrize("has_folder", [True, False])
def test_after_a_dead_node_all_return_to_a_checkpoint(has_folder, tmp_path):
    options = {"steps": 300, "engine": "zmq(suspect_after_s=2)"}
    folder = tmp_path if has_folder else None
    healed = train("allreduce", callbacks=[KillANode()], folder=folder, **options)
    whole = train("allreduce", steps=300)
    assert healed.facts["restarts"] == 1
    assert any("All nodes continue from the checkpoint" in note for note in healed.notes)
    np.testing.assert_allclose(healed.x, whole.x, rtol=0, atol=1e-12)
    np.testing.assert_allclose(healed.column("loss"), whole.column("loss"), rtol=0, atol=1e-12)
    assert len(healed.trace) == len(whole.trace)
    assert healed.facts["bytes"] == whole.facts["bytes"]


@pytest.mark.wide
@pytest.mark.parametrize("name", ["allreduce", "gossip-pga"])
def test_separate_peers_are_stopped_and_continue(name, tmp_path):
    method, graph = BASELINES[name]
    with Ring(table(400, method, graph or "complete"), tmp_path, suspect_after_s=3) as ring:
        ring.start()
        ring.await_(lambda: ring.round(0) > 20)
        for i in range(4):
            ring.signal(i, signal.SIGTERM)
        ring.join()
        assert ring.state(0)["step"] < 400
        assert ring.start().join() == [0] * 4
        models = [ring.state(i)["x"] for i in range(4)]
    expected = train(method, graph, steps=400, seed=3).x
    np.testing.assert_allclose(np.mean(models, axis=0), expected, rtol=0, atol=1e-12)


def read_models(ring):
    return [ring.state(i)["x"] for i in range(4)]


def list_jobs(ring, i):
    return read_trace(ring.folder / f"n{i}" / "trace.jsonl")[:, TRACE_COLUMNS.index("job")].tolist()


NEED_ALL = {**BASELINES, "exact-diffusion": ("exact-diffusion(0.03)", "ring")}


@pytest.mark.wide
@pytest.mark.parametrize(
    ("name", "fault"),
    [
        ("allreduce", "killed"),
        ("allreduce", "evicted"),
        ("allreduce", "all killed"),
        ("allreduce", "lost its folder"),
        ("gossip-pga", "killed"),
        ("exact-diffusion", "killed"),
    ],
)
def test_separate_peers_continue_when_one_is_started_again(name, fault, tmp_path):
    method, graph = NEED_ALL[name]
    settings = table(500, method, graph or "complete", 0.005, record={"save_every_s": 0.5})
    with Ring(settings, tmp_path, suspect_after_s=2) as ring:
        ring.start()
        ring.await_(lambda: ring.round(2) > 150)
        victims = range(4) if fault == "all killed" else [2]
        for i in victims:
            ring.signal(i, signal.SIGTERM if fault == "evicted" else signal.SIGKILL)
            ring.processes[i].join()
        assert ring.state(2)["step"] < 500
        if fault == "lost its folder":
            shutil.rmtree(tmp_path / "n2")
        assert ring.start(*victims).join() == [0] * 4
        models = read_models(ring)
        assert list_jobs(ring, 0) == list(range(1, 501))
    expected = train(method, graph, steps=500, seed=3).x
    np.testing.assert_allclose(np.mean(models, axis=0), expected, rtol=0, atol=1e-12)
    notes = " ".join(json.loads((tmp_path / "n0" / "summary.json").read_text()).get("notes", []))
    assert "returns from round" not in notes or fault != "evicted"
    assert "to round 0," not in notes
    assert len(list(tmp_path.glob("n0/checkpoint/rounds/*"))) <= 2


@pytest.mark.wide
def test_a_lost_folder_is_refused_if_each_node_has_its_own_state(tmp_path):
    settings = table(10**6, *BASELINES["gossip-pga"], record={"save_every_s": 0.2})
    with Ring(settings, tmp_path, suspect_after_s=2, max_wait_s=4) as ring:
        ring.start()
        ring.await_(lambda: ring.round(2) > 150)
        ring.signal(2, signal.SIGKILL)
        shutil.rmtree(tmp_path / "n2")
        assert ring.start(2).join() == [5, 5, 2, 5]
        assert "restore this peer's folder" in ring.error(2)
        assert "has waited 4 s for n2" in ring.error(1)
        assert ring.state(0)["step"] > 100


@pytest.mark.wide
@pytest.mark.parametrize(
    ("variant", "fleet"), [("plain", "4 real"), ("top-k, warm-up", "4 0.01 stragglers=1x4")]
)
def test_async_diloco_equals_a_plain_loop_and_replays(variant, fleet, tmp_path):
    assert_live_run_is_exact(variant, fleet, tmp_path, engine="zmq")


OUTER_ROUNDS = f"async-diloco(compressor='topk(5)', warmup_steps=2, step_counts={PAIRS})"
LOCAL_STEPS = "local-steps(sgd(lr=0.01), steps=4)"


@pytest.mark.parametrize("clock", ["real", "virtual"])
@pytest.mark.wide
def test_async_diloco_with_given_counts_matches_the_simulator(clock):
    options = {"work": LOCAL_STEPS, "scheduler": "cosine(total=40)"}
    live = train(OUTER_ROUNDS, engine="zmq", clock=clock, **options)
    np.testing.assert_allclose(live.x, train(OUTER_ROUNDS, **options).x, rtol=0, atol=1e-12)


@pytest.mark.wide
def test_async_diloco_returns_to_a_checkpoint_after_a_dead_node():
    options = {"work": LOCAL_STEPS, "steps": 150}
    healed = train(
        OUTER_ROUNDS, engine="zmq(suspect_after_s=2)", callbacks=[KillANode()], **options
    )
    assert healed.facts["restarts"] == 1
    np.testing.assert_allclose(healed.x, train(OUTER_ROUNDS, **options).x, rtol=0, atol=1e-12)


@pytest.mark.wide
def test_separate_peers_of_async_diloco_are_stopped_and_continue(tmp_path):
    settings = table(200, OUTER_ROUNDS, "complete", work=LOCAL_STEPS)
    with Ring(settings, tmp_path, suspect_after_s=3) as ring:
        ring.start()
        ring.await_(lambda: ring.round(0) > 20)
        for i in range(4):
            ring.signal(i, signal.SIGTERM)
        ring.join()
        assert ring.state(0)["step"] < 200
        assert ring.start().join() == [0] * 4
        models = read_models(ring)
    expected = train(OUTER_ROUNDS, steps=200, seed=3, work=LOCAL_STEPS).x
    np.testing.assert_allclose(np.mean(models, axis=0), expected, rtol=0, atol=1e-12)
