"""The Slurm and ssh recipes on real Slurm and OpenSSH; see ``tests/support/cluster.py``."""

import json
import re
import subprocess
import sys
from pathlib import Path

import cluster as clusters
import deploying
import numpy as np
import pytest
import task_files
from cluster import wait_for
from machines import OFFBEAT, SCRIPT, Machines

import offbeat
from offbeat.runtime.api import api
from offbeat.runtime.run.records import read_trace

sys.path.insert(0, str(Path(__file__).parents[2] / "benchmarks"))
import storm

# It never ends, and its only checkpoints are the first and the one of an orderly stop.
ENDLESS = """
task = "quadratic(20, noise=0.3)"
engine = {name = "zmq", suspect_after_s = 10}
pace = 0.2
fleet = {workers = 2}
stop = {steps = 1000000}
record = {save_every_s = 100000}
"""
SERVER = ENDLESS + 'algorithm = "pure(lr=0.01)"\n'
PEERS = ENDLESS + 'algorithm = "dsgd(lr=0.01)"\ntopology = "complete"\n'
TASK_FILE = """
task = "torch('model.py', batch=4)"
algorithm = "minibatch(lr=0.5)"
engine = {name = "zmq", suspect_after_s = 20}
pace = 0.01
fleet = {workers = 2}
stop = {steps = 10}
"""
LOOPS = """
task = "external(4)"
algorithm = "diloco"
work = "own-loop(steps=2)"
engine = {name = "zmq", suspect_after_s = 20}
fleet = {workers = 1}
stop = {steps = 5}
"""
# It has a fixed address and no keys, as on a laptop.
ISLAND = """
import os

import torch
import torch.distributed as dist

import offbeat

os.environ["GLOO_SOCKET_IFNAME"] = "lo"
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with offbeat.join("tcp://127.0.0.1:5555", model, optimizer, suspect_after_s=20) as run:
    while not run.over:
        optimizer.zero_grad()
        loss = model(torch.randn(8, 3)).pow(2).mean()
        loss.backward()
        optimizer.step()
        run.step(loss)
print(f"rank {dist.get_rank()} of {dist.get_world_size()} made {run.jobs} jobs", flush=True)
dist.destroy_process_group()
"""
SLOW_TO_SAVE = """
import glob, time

try:
    print("training", flush=True)
    time.sleep(600)
finally:
    time.sleep(10)
    print("saved; secret keys:", glob.glob("/tmp/offbeat-*/*/*.key_secret"), flush=True)
"""
SEPARATE_SERVER = "--server-memory", "16G"  # makes the job heterogeneous, as GPUs do


@pytest.fixture(scope="module")
def daemons(tmp_path_factory):
    if obstacle := clusters.find_obstacle():
        pytest.skip(obstacle)
    with clusters.start_cluster(tmp_path_factory.mktemp("cluster")) as started:
        yield started


@pytest.fixture
def cluster(daemons):
    yield daemons
    daemons.run("scancel", "--user=root")
    wait_for(lambda: not daemons.run("squeue", "--noheader"))


def submit(cluster, folder, text, *options):
    return cluster.submit(deploying.deploy(folder, "slurm", "server", *options, text=text))


def count_updates(run):
    trace = run / "trace.jsonl"
    return trace.read_text().count("\n[") if trace.exists() else 0


def assert_saved(run, at_least):
    """Check that the checkpoint has each of the updates that were applied, once."""
    state = api.read_checkpoint(run)
    assert json.loads((run / "summary.json").read_text())["reason"] == "interrupted"
    assert state["step"] == count_updates(run) >= at_least
    assert storm.unsound(read_trace(run / "trace.jsonl"), state) == []
    np.testing.assert_array_equal(offbeat.replay(run).x, state["x"])
    return state["step"]


def assert_nothing_is_left(cluster, job):
    assert cluster.list_secret_files() == []
    assert [*job.folder.rglob("*.key*"), *job.folder.glob(".ended*")] == []
    assert cluster.find_processes() == []


@pytest.mark.brief
def test_a_job_asks_for_its_signal_after_it_has_started(tmp_path):
    for time, seconds in (("1", 15), ("4:00", 60), ("00:05:00", 180), ("0", 180)):
        out = deploying.deploy(tmp_path, "slurm", "server", "--time", time, "--overwrite")
        assert f"--signal=B:USR1@{seconds}\n" in (out / "offbeat.sbatch").read_text()


@pytest.mark.soak
@pytest.mark.parametrize("options", [(), SEPARATE_SERVER], ids=["plain", "heterogeneous"])
def test_a_job_saves_at_its_time_limit_resumes_and_saves_when_cancelled(options, cluster, tmp_path):
    job = submit(cluster, tmp_path, SERVER, "--time", "00:05:00", *options)
    run = job.folder / "run"
    job.wait_for(lambda: count_updates(run) > 5)
    assert len(job.show("JobState")) == (2 if options else 1)
    assert len(cluster.list_secret_files()) == 3  # one key for each task
    job.wait_for(lambda: job.show("Restarts")[0] == "1")
    first = assert_saved(run, at_least=6)
    before = (run / "trace.jsonl").read_text()
    assert cluster.list_secret_files() == []

    def has_resumed():
        # Only the backfill scheduler starts heterogeneous jobs, and it sleeps until a change.
        cluster.run("scontrol", "update", "PartitionName=all", "State=UP")
        return count_updates(run) > first + 5

    job.wait_for(has_resumed)
    cluster.run("scancel", job.number)
    assert job.wait() == "CANCELLED"
    assert_saved(run, at_least=first + 6)
    assert (run / "trace.jsonl").read_text().startswith(before)
    assert "Traceback" not in job.read_log()
    assert_nothing_is_left(cluster, job)


@pytest.mark.soak
def test_peers_save_when_their_job_is_requeued_or_cancelled(cluster, tmp_path):
    job = submit(cluster, tmp_path, PEERS, "--per-machine", "2")
    runs = [job.folder / "run" / name for name in ("n0", "n1")]

    def assert_peers_saved(at_least):
        for run in runs:
            assert api.read_checkpoint(run)["records"]["flushed"] == count_updates(run) >= at_least

    job.wait_for(lambda: min(map(count_updates, runs)) > 5)
    cluster.run("scontrol", "requeue", job.number)
    job.wait_for(lambda: job.show("JobState") == ["PENDING"])
    assert_peers_saved(6)
    first = max(map(count_updates, runs))
    job.wait_for(lambda: min(map(count_updates, runs)) > first + 5)
    cluster.run("scancel", job.number)
    assert job.wait() == "CANCELLED"
    assert_peers_saved(first + 6)
    assert_nothing_is_left(cluster, job)


@pytest.mark.soak
def test_a_job_whose_workers_all_fail_ends_as_failed(cluster, tmp_path):
    script = tmp_path / "train.py"
    script.write_text("raise SystemExit(2)")
    job = submit(cluster, tmp_path, LOOPS, "--script", str(script))
    assert job.wait() == "FAILED"
    assert "all workers have exited before the run ended" in job.read_log()
    assert_nothing_is_left(cluster, job)


@pytest.mark.soak
def test_a_cancelled_node_has_time_to_save_and_drops_its_key_first(cluster, tmp_path):
    script = tmp_path / "train.py"
    script.write_text(SLOW_TO_SAVE)
    job = submit(cluster, tmp_path, LOOPS, "--script", str(script))
    job.wait_for(lambda: "training" in job.read_log().splitlines())
    cluster.run("scancel", job.number)
    assert job.wait() == "CANCELLED"
    assert "saved; secret keys: []" in job.read_log()
    assert_nothing_is_left(cluster, job)


@pytest.mark.soak
def test_a_job_starts_a_script_under_torchrun(cluster, tmp_path):
    script = tmp_path / "train.py"
    script.write_text(ISLAND)
    job = submit(cluster, tmp_path, LOOPS, "--script", str(script), "--nproc-per-node", "2")
    script.unlink()
    assert job.wait() == "COMPLETED", job.read_log()
    jobs = dict(re.findall(r"rank (\d) of 2 made (\d+) jobs", job.read_log()))
    # A sixth job may finish before the news that the run is over arrives.
    assert jobs in ({"0": "5", "1": "5"}, {"0": "6", "1": "6"})
    assert offbeat.weights(job.folder / "run").keys() == {"weight", "bias"}
    assert_nothing_is_left(cluster, job)


def deploy_over_ssh(cluster, folder, text, *options):
    """Start a run on two hosts, and return a function that calls its launcher."""
    (folder / "hosts.toml").write_text(
        'server = "a"\n[[hosts]]\nname = "a"\naddress = "127.0.0.1"\n'
        '[[hosts]]\nname = "b"\naddress = "127.0.0.2"\n'
    )
    places = "--dir", str(folder / "remote"), "--offbeat", str(cluster.folder / "bin" / "offbeat")
    out = deploying.deploy(folder, "ssh", "server", *places, *options, text=text)

    def launch(command):
        return cluster.run(out / "launch.sh", command, check=command != "status")

    for command in ("keys", "push", "start"):
        launch(command)
    return launch


@pytest.mark.soak
def test_a_run_over_ssh_is_stopped_and_resumed_without_loss(cluster, tmp_path):
    launch = deploy_over_ssh(cluster, tmp_path, SERVER)
    run = tmp_path / "remote" / "run"
    wait_for(lambda: count_updates(run) > 5, lambda: launch("logs"))
    launch("stop")
    first = assert_saved(run, at_least=6)
    launch("start")
    wait_for(lambda: count_updates(run) > first + 5, lambda: launch("logs"))
    launch("stop")
    assert_saved(run, at_least=first + 6)
    assert cluster.find_processes() == []


@pytest.mark.soak
def test_a_task_file_over_ssh_matches_the_simulator(cluster, tmp_path):
    task_files.write(tmp_path)
    data = [word for name in task_files.DATA for word in ("--include", str(tmp_path / name))]
    launch = deploy_over_ssh(cluster, tmp_path, TASK_FILE, *data)
    wait_for(lambda: not cluster.find_processes() and "runs on" not in launch("status"))
    task = f"torch('{tmp_path / 'model.py'}', batch=4)"
    simulated = offbeat.run(task, "minibatch(lr=0.5)", 2, stop={"steps": 10})
    deployed = api.read_checkpoint(tmp_path / "remote" / "run")
    np.testing.assert_allclose(deployed["x"], simulated.x, atol=1e-6, err_msg=launch("logs"))


@pytest.mark.soak
@pytest.mark.parametrize("recipe", ["slurm", "ssh"])
def test_a_deployed_script_survives_the_kill_of_a_machine(recipe, cluster, tmp_path):
    machines, out = Machines(tmp_path), tmp_path / "out"
    machines.configure("abc")
    options = ["--nodes=3", "--per-machine=3"]  # this cluster's nodes share their ports
    if recipe == "ssh":
        options = ["--nodes", machines.hosts, "--dir", tmp_path / "remote"]
        options += ["--offbeat", cluster.folder / "bin" / "offbeat"]
    options += ["--out", out, "--script-args", f"{tmp_path} x"]  # all report as "x"
    subprocess.run([*OFFBEAT, "deploy", recipe, SCRIPT, *options], check=True)
    if recipe == "slurm":
        job = cluster.submit(out)
    else:
        for command in ("keys", "push", "start"):
            cluster.run(out / "launch.sh", command)

    def read_log():
        return job.read_log() if recipe == "slurm" else cluster.run(out / "launch.sh", "logs")

    def wait_for_events(event, count):
        wait_for(lambda: len(machines.read("x", event)) >= count, read_log)
        return machines.read("x", event)

    wait_for_events("start", 3)
    wait_for_events("batch", 300)
    cluster.find_processes("launch")[0].kill()
    assert wait_for_events("start", 4)[-1]["step"] > 100
    machines.order("x", "stop")
    assert len({str(end["weights"]) for end in wait_for_events("end", 3)}) == 1
    assert len(machines.read("x", "start")) == 4
    wait_for(lambda: not cluster.find_processes(), read_log)
    if recipe == "slurm":
        assert job.wait() == "COMPLETED", read_log()
        assert_nothing_is_left(cluster, job)
