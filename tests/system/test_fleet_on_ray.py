"""``offbeat launch --fleet`` on a Ray cluster of three nodes, all on the loopback interface."""

import json
import time
from contextlib import contextmanager
from types import SimpleNamespace

import psutil
import pytest
import torch
from fleets import FleetRun, count_starts, launch_fleet
from ray.cluster_utils import Cluster
from ray_nodes import add_node

from offbeat.runtime.cli.new import SCRIPT
from offbeat.runtime.engines.ray import nodes
from offbeat.runtime.engines.ray.actors import place_actors
from offbeat.runtime.engines.ray.loopback import loopback_only
from offbeat.runtime.experiment.engines import Ray
from offbeat.runtime.launch.fleet.states import FleetStates

JOB = '{"runtime_env": {"env_vars": {"A": "1"}}, "metadata": {}}'  # as ray job submit sets it
NODE = {"num_cpus": 1, "object_store_memory": 10**8}
SAVE_EVERY_S = 5
TRANSFER_S = 2  # for a state to be written, noticed and fetched


@contextmanager
def open_cluster():
    with loopback_only():
        made = Cluster()
        add_node(made, **NODE)
        try:
            add_node(made, **NODE)
            made.last = add_node(made, **NODE, resources={"last": 2})
            yield made
        finally:
            made.shutdown()


@pytest.fixture
def cluster(monkeypatch):
    with open_cluster() as made:
        monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", JOB)
        yield made


def kill_node(cluster, node):
    """Kill it with its actors, as a power cut would."""
    raylet = psutil.Process(node.all_processes["raylet"][0].process.pid)
    for process in [*raylet.children(), raylet]:
        process.kill()
    cluster.remove_node(node, allow_graceful=False)


@pytest.mark.parametrize(
    "cpus", [pytest.param(0, marks=pytest.mark.wide), pytest.param(1, marks=pytest.mark.soak)]
)
def test_only_the_machine_of_a_dead_node_restarts_and_all_end_with_one_model(
    cluster, tmp_path, cpus
):
    engine = f"ray(address='{cluster.address}', num_cpus={cpus})"
    with launch_fleet(tmp_path, "--fleet", 3, "--engine", engine) as run:
        run.wait_for(run.read_rows)
        kill_node(cluster, cluster.last)
        run.wait_for(lambda: sum(row["alive"] == 2 for row in run.read_rows()) > 10)
        if cpus:  # the other nodes have no room
            add_node(cluster, **NODE, wait=False)
        run.wait_for(lambda: all(row["alive"] == 3 for row in run.read_rows()[-10:]))
        (tmp_path / "stop").touch()
        run.check_end(0)
    starts = count_starts(tmp_path)
    assert sorted(starts) == [1, 1, 2]
    assert [1 + bool(worker["away_s"]) for worker in run.summary["workers"]] == starts
    models = [path.read_text() for path in run.out.glob("files/w?/*")]
    assert models == models[:1] * 3
    assert not list(tmp_path.glob("code/model-*"))


@pytest.mark.wide
def test_a_module_runs_in_a_copy_of_the_working_directory(cluster, tmp_path):
    (tmp_path / "project").mkdir()
    (tmp_path / "project" / "sizes.py").touch()
    (tmp_path / "project" / "train.py").write_text(f"from . import sizes\n{SCRIPT}")
    options = "--fleet", 1, "--engine", f"ray(address='{cluster.address}')"
    run = FleetRun(tmp_path, [*options, "--module", "project.train", "--", "--steps", 3])
    run.check_end(0)
    assert run.summary["step"] == 3


def drain_node(cluster, node):
    from ray._raylet import GcsClient
    from ray.core.generated.autoscaler_pb2 import DRAIN_NODE_REASON_PREEMPTION as PREEMPTION

    request = node.node_id, PREEMPTION, "preempted", int(1000 * (time.time() + 120))
    assert GcsClient(address=cluster.address).drain_node(*request)[0]


@pytest.mark.wide
def test_a_run_outlasts_a_drained_node_and_the_loss_of_its_cluster(tmp_path):
    options = "--fleet", 3, "--save-every-s", SAVE_EVERY_S, "--engine"
    with open_cluster() as cluster:
        engine = f"ray(address='{cluster.address}')"
        with launch_fleet(tmp_path, *options, engine, method="asgrad") as run:
            run.wait_for(run.read_rows)
            drain_node(cluster, cluster.last)
            run.wait_for(
                lambda: "joined" in [row["event"] for row in run.read_rows("events.jsonl")]
            )
            assert "Ray has drained its node" in run.output
            assert len(list(run.out.glob("files/w?/model-*"))) == 1  # it has left in order
            back_s = run.read_rows()[-1]["time_s"]
            run.wait_for(lambda: run.read_rows()[-1]["time_s"] > back_s + 2 * SAVE_EVERY_S)
            run.process.kill()  # it runs on the head
            cluster.head_node.kill_all_processes(check_alive=False, allow_graceful=False)
    rows, step = run.read_rows(), FleetStates(run.out, "").find_newest().point.step
    lost_s = rows[-1]["time_s"] - max(row["time_s"] for row in rows if row["step"] <= step)
    assert lost_s < SAVE_EVERY_S + TRANSFER_S
    assert sorted(count_starts(tmp_path)) == [1, 1, 2]
    with open_cluster() as cluster:
        engine = f"ray(address='{cluster.address}')"
        with launch_fleet(tmp_path, *options, engine, method="asgrad", steps=step + 30) as run:
            run.check_end(0)
    assert f"the run continues at step {step}." in run.output
    assert step <= run.read_rows()[len(rows)]["step"] < run.summary["step"] == step + 30
    models = [path.read_text() for path in run.out.glob("files/w?/model-*")]
    assert models == models[:1] * 3
    assert json.loads(models[0])[0][0] == pytest.approx([1] * 8, abs=0.05)
    assert len(list(run.out.rglob("state.bin"))) == 1


@pytest.mark.soak
def test_a_fleet_waits_for_a_node_and_outlasts_the_loss_of_all_its_machines(cluster, tmp_path):
    engine = f"ray(address='{cluster.address}', resources={{'new': 1}})"
    with launch_fleet(tmp_path, "--fleet", 2, "--engine", engine, "--save-every-s", 1) as run:
        run.wait_for(lambda: "with 1 new each: the cluster's nodes hold 0 of 2" in run.output)
        node = add_node(cluster, **NODE, resources={"new": 2}, wait=False)
        run.wait_for(lambda: len(run.read_rows()) > 100)
        kill_node(cluster, node)
        add_node(cluster, **NODE, resources={"new": 2}, wait=False)
        (tmp_path / "stop").touch()
        run.check_end(0)
    assert count_starts(tmp_path) == [2, 2]
    assert run.summary["step"] > 50


def test_a_head_without_cpus_gets_no_machine_unless_it_is_the_whole_cluster(monkeypatch):
    head = {"NodeID": "a" * 56, "Alive": True, "Resources": {nodes.HEAD: 1}}
    worker = {"NodeID": "b" * 56, "Alive": True, "Resources": {"CPU": 1}}
    monkeypatch.setattr(nodes, "list_draining_nodes", set)
    monkeypatch.setattr("ray._private.state.state.get_cluster_config", lambda: None)

    def place(*found):
        context = SimpleNamespace(get_node_id=lambda: head["NodeID"])
        ray = SimpleNamespace(nodes=lambda: found, get_runtime_context=lambda: context)
        return place_actors(ray, 2, Ray(), waits_for_nodes=True)

    assert [one["scheduling_strategy"].node_id for one in place(head, worker)] == ["b" * 56] * 2
    assert [one["scheduling_strategy"].node_id for one in place(head)] == ["a" * 56] * 2
    assert [one["num_cpus"] for one in place(head, worker | {"Alive": False})] == [1, 1]


@pytest.mark.soak
def test_without_saves_a_run_that_has_lost_all_machines_does_not_begin_again(cluster, tmp_path):
    engine = f"ray(address='{cluster.address}', resources={{'last': 1}})"
    with launch_fleet(tmp_path, "--fleet", 2, "--engine", engine, "--save-every-s", 0) as run:
        run.wait_for(run.read_rows)
        kill_node(cluster, cluster.last)
        add_node(cluster, **NODE, resources={"last": 2}, wait=False)
        run.check_end(4)
    assert "all machines have lost the model" in run.output


CHECKPOINTING = """
import os, time
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer, first = torch.optim.SGD(model.parameters(), 0.01), 0
if os.path.exists("last.pt"):
    first, weights = torch.load("last.pt")
    model.load_state_dict(weights)
print(f"rank {dist.get_rank()} starts at {first}", flush=True)
for step in range(first + 1, 30 if first else 10**6):
    optimizer.zero_grad()
    model(torch.ones(2, 4)).square().mean().backward()
    optimizer.step()
    time.sleep(0.05)
    if step == 20 and dist.get_rank() == 0:
        torch.save((step, model.state_dict()), "last.pt")
torch.save(model.state_dict(), f"final-{dist.get_rank()}.pt")
"""


@pytest.mark.wide
def test_an_unchanged_scripts_checkpoint_outlives_its_node(cluster, tmp_path):
    (tmp_path / "code").mkdir()
    (tmp_path / "code" / "train.py").write_text(CHECKPOINTING)
    engine = f"ray(address='{cluster.address}', num_cpus=1)"
    words = ["--fleet", 3, "--engine", engine, "--ddp", "code/train.py"]
    run = FleetRun(tmp_path, words)
    run.wait_for((run.out / "files/w0/last.pt").exists)  # while it trains
    kill_node(cluster, cluster.last)
    run.check_end(5)
    assert torch.load(run.out / "last_state.pt")["step"] >= 20

    add_node(cluster, **NODE)
    run = FleetRun(tmp_path, words)
    run.check_end(0)
    assert all("starts at 20" in (run.out / f"logs/w{k}.log").read_text() for k in range(3))
    first, *others = map(torch.load, sorted(run.out.glob("files/w?/final-?.pt")))
    torch.testing.assert_close(others, [first, first], rtol=0, atol=0)
