"""``offbeat launch --fleet`` on a Ray cluster of three nodes, all on the loopback interface."""

import psutil
import pytest
from fleets import count_starts, launch_fleet
from ray.cluster_utils import Cluster
from ray_nodes import add_node

from offbeat.runtime.engines.ray.loopback import loopback_only

JOB = '{"runtime_env": {"env_vars": {"A": "1"}}, "metadata": {}}'  # as ray job submit sets it
NODE = {"num_cpus": 1, "object_store_memory": 10**8}


@pytest.fixture
def cluster(monkeypatch):
    with loopback_only():
        made = Cluster()
        add_node(made, **NODE)
        try:
            add_node(made, **NODE)
            made.last = add_node(made, **NODE, resources={"last": 2})
            monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", JOB)
            yield made
        finally:
            made.shutdown()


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


@pytest.mark.soak
def test_a_run_that_has_lost_all_machines_does_not_begin_again(cluster, tmp_path):
    engine = f"ray(address='{cluster.address}', resources={{'last': 1}})"
    with launch_fleet(tmp_path, "--fleet", 2, "--engine", engine) as run:
        run.wait_for(run.read_rows)
        kill_node(cluster, cluster.last)
        add_node(cluster, **NODE, resources={"last": 2}, wait=False)
        run.check_end(4)
    assert "all machines have lost the model" in run.output
