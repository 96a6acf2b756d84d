"""All-reduce and per-neighbour messages between real processes over ZeroMQ, and their failures."""

import os
import signal

import numpy as np
import psutil
import pytest
from baselines import BASELINES
from peering import Ring, table
from torch_models import build

import offbeat
from offbeat.core.errors import ComputeError
from offbeat.runtime.run import checkpoint
from offbeat.runtime.run.callbacks import Callback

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
def test_a_dead_node_ends_the_run_which_then_resumes(tmp_path):
    options = {"steps": 300, "engine": "zmq(suspect_after_s=2)", "folder": tmp_path}
    with pytest.raises(ComputeError, match=r"all-reduce needs every node\. Resume the run"):
        train("allreduce", callbacks=[KillANode()], **options)
    resumed = offbeat.resume(tmp_path, progress=False)
    np.testing.assert_allclose(resumed.x, train("allreduce", steps=300).x, rtol=0, atol=1e-12)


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


@pytest.mark.wide
def test_a_separate_peer_that_was_killed_explains_why_it_cannot_continue(tmp_path):
    settings = table(10**6, "allreduce", "complete", record={"save_every_s": 0.1})
    saved = tmp_path / "n2" / "checkpoint"
    with Ring(settings, tmp_path, suspect_after_s=3) as ring:
        ring.start()
        ring.await_(lambda: ring.round(2) > 20 and checkpoint.has_checkpoint(saved))
        ring.signal(2, signal.SIGKILL)
        ring.start(2).processes[2].join(30)
        assert "ended without saving" in ring.error(2)
