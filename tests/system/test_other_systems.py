"""Whole commands in processes that lack what macOS or Windows lacks; see ``other_systems``."""

import subprocess
import sys

import numpy as np
import psutil
import pytest
from other_systems import make_environment

import offbeat
from offbeat.runtime.cli.start import GROUPS
from offbeat.runtime.cli.strict import POSIX_COMMANDS

SERVER = {"task": "quadratic(8)", "algorithm": "minibatch(lr=0.1)", "fleet": 2}
GOSSIP = {"task": "quadratic(8)", "algorithm": "dsgd(lr=0.1)", "fleet": 2, "topology": "complete"}
LOOP = """
import threading, offbeat, torch
address = "ipc://server"
engine = {"name": "zmq", "bind": address, "processes": 0, "suspect_after_s": 20}
server = threading.Thread(
    target=offbeat.run,
    args=("external(1)", "diloco(lr=1.0, momentum=0.0)", {"workers": 1, "speeds": "real"}),
    kwargs={"work": "own-loop(steps=1)", "engine": engine, "stop": {"steps": 3}, "progress": False},
    daemon=True,
)
server.start()
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.ones_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=0.25)
weights = []
with offbeat.join(address, model, optimizer, patience_s=60) as run:
    while True:
        weights.append(model.weight.item())
        optimizer.zero_grad()
        model.weight.square().sum().backward()
        optimizer.step()
        if not run.step():
            break
server.join()
print(weights[:3])
"""
ORPHANS = """
import time
from offbeat.runtime.engines.zmq.launcher import ProcessLauncher
launcher = ProcessLauncher("worker", "ipc://nobody", "2", "")
time.sleep(600)
"""


def run_python(system, folder, *arguments):
    environment = make_environment(system, folder)
    command = [sys.executable, *arguments]
    return subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=300
    )


def run_offbeat(system, folder, *arguments):
    done = run_python(system, folder, "-m", "offbeat", *arguments)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    return done.stdout


def test_every_cluster_command_is_refused_on_windows():
    assert {"launch", *GROUPS["Clusters"]} == POSIX_COMMANDS


@pytest.mark.wide
@pytest.mark.parametrize(
    ("system", "engine", "settings"),
    [
        ("windows", "virtual", SERVER),
        pytest.param("macos", "zmq", SERVER, marks=pytest.mark.wide),
        pytest.param("macos", "zmq", GOSSIP, marks=pytest.mark.wide),
        pytest.param("macos", "ray", SERVER, marks=pytest.mark.soak),
        pytest.param("macos", "ray", GOSSIP, marks=pytest.mark.soak),
        pytest.param("macos", "virtual", SERVER, marks=[pytest.mark.soak, pytest.mark.brief]),
    ],
)
def test_a_run_gives_the_same_model_as_on_linux(tmp_path, system, engine, settings):
    settings = {**settings, "stop": {"steps": 4}}
    run = f"offbeat.run(**{settings}, engine='{engine}', folder='run')"
    code = f"import numpy, offbeat; numpy.save('x', {run}.x)"
    done = run_python(system, tmp_path, "-c", code)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    stored = np.load(tmp_path / "x.npy")
    np.testing.assert_allclose(stored, offbeat.run(**settings).x, rtol=0, atol=1e-12)


@pytest.mark.wide
def test_a_loop_joins_on_macos(tmp_path):
    done = run_python("macos", tmp_path, "-c", LOOP)
    assert done.stdout == "[1.0, 0.5, 0.25]\n", done.stderr


@pytest.mark.wide
def test_local_workers_exit_when_their_supervisor_is_killed_on_macos(tmp_path):
    environment = make_environment("macos", tmp_path)
    with psutil.Popen([sys.executable, "-c", ORPHANS], cwd=tmp_path, env=environment) as caller:
        try:
            # The supervisor, two workers, and the resource tracker of multiprocessing.
            while len(started := caller.children(recursive=True)) < 4:
                with pytest.raises(psutil.TimeoutExpired):
                    caller.wait(0.1)
            caller.children()[0].kill()
        finally:
            caller.kill()
    _, alive = psutil.wait_procs(started, timeout=20)
    alive = [process for process in alive if process.status() != psutil.STATUS_ZOMBIE]
    for process in alive:
        process.kill()
    assert alive == []


@pytest.mark.wide
def test_windows_compares_resumes_and_reports(tmp_path):
    method = ["--task", "quadratic", "--algorithm", "dsgd", "--set", "stop.steps=3"]
    graphs = ["--topology", "ring:4", "--topology", "complete:4"]
    run_offbeat("windows", tmp_path, "run", *method, *graphs, "--out", "runs")
    run_offbeat("windows", tmp_path, "resume", "runs", "--set", "stop.steps=5")
    run_offbeat("windows", tmp_path, "report", "runs")
    assert "complete: n = 4" in (tmp_path / "runs" / "report.html").read_text()


@pytest.mark.wide
def test_windows_runs_a_study_in_processes(tmp_path):
    (tmp_path / "study.toml").write_text(
        'seeds = 2\n[experiment]\ntask = "quadratic"\nalgorithm = "pure"\nfleet = 2\nstop.steps = 5'
    )
    run_offbeat("windows", tmp_path, "study", "study.toml", "--jobs", "2", "--out", "out")
    lines = (tmp_path / "out" / "cells.jsonl").read_text().splitlines()
    assert len(lines) == 2
    assert all('"final"' in line for line in lines)


@pytest.mark.wide
def test_windows_is_sent_to_wsl_for_a_cluster_command(tmp_path):
    done = run_python("windows", tmp_path, "-m", "offbeat", "join", "ipc://nobody")
    assert done.returncode == 2
    assert "offbeat join needs Linux or macOS. On Windows, run it inside WSL" in done.stderr
