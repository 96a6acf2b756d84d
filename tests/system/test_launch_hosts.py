"""``offbeat launch --hosts``, over a real sshd and on localhost."""

import os
import re
import signal
import socket
import subprocess
import sys
import tempfile

import namespaces
import pytest
import torch
from cluster import wait_for, write_program
from fleets import FleetRun
from ssh_hosts import SSHD, start_ssh_hosts

from offbeat.deploy.remote.leftovers import open_temporary_runs_folder
from offbeat.runtime.report.report import collect_data
from offbeat.runtime.studies.table import Target

# It trains until the test creates the file in its first argument.
SCRIPT = """
import json, os, sys, time
from pathlib import Path
import torch
import offbeat

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
target = json.loads(Path("conf/task.json").read_text())["target"]
model = torch.nn.Linear(4, 1)
sgd = torch.optim.SGD(model.parameters(), 0.05)
optimizer = offbeat.DistributedOptimizer(model, sgd, "delayed-nesterov-auto")
torch.manual_seed(offbeat.get_rank())
loader = list(torch.randn(16, 8, 4))
print("begins at step", optimizer.run_step, "with target", target)
for step in range(optimizer.run_step, 10**6):
    for inputs in optimizer.batches(loader):
        optimizer.zero_grad()
        loss = (model(inputs) - target).square().mean()
        loss.backward()
        optimizer.record(loss=loss)
        optimizer.step()
        time.sleep(0.01)
    if step > 200 and os.path.exists(sys.argv[1]):
        optimizer.request_stop()
    if optimizer.should_stop:
        break
optimizer.close()
torch.save({"arguments": sys.argv[2:], **model.state_dict()}, "model.pt")
"""
ARGUMENTS = ["$(touch marker)", "`touch marker`", "a; b 'c' \"d\" \\", "\nEND\n", "", "*", "status"]
ARGUMENTS += ["--node", "localhost-1", "{{ x }}", "größe"]
pytestmark = pytest.mark.wide


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    if namespaces.WHY or not SSHD:
        pytest.skip(namespaces.WHY or "not installed: sshd (Debian: apt install openssh-server)")
    with start_ssh_hosts(tmp_path / "hosts", monkeypatch) as started:
        yield started


@pytest.fixture
def project(tmp_path):
    folder = tmp_path / "my project"
    (folder / "conf").mkdir(parents=True)
    (folder / "conf" / "task.json").write_text('{"target": 3}')
    (folder / "train.py").write_text(SCRIPT)
    return folder


@pytest.fixture
def launch(project):
    runs = []

    def launch(hosts, *options, script=("--script", "train.py")):
        words = ["--hosts", hosts, *options, *script, "--", project / "finish", *ARGUMENTS]
        runs.append(FleetRun(project, words, is_cold=True))
        return runs[-1]

    yield launch
    for process in runs[0].list_processes():  # which only a failed test leaves
        process.kill()
    for run in runs:
        run.process.wait()


def wait_for_output(run, pattern):
    run.wait_for(lambda: re.search(pattern, run.output))


def check_one_model(run, names):
    first, *others = (torch.load(run.out / "files" / name / "model.pt") for name in names)
    assert first["bias"].item() == pytest.approx(3, abs=0.01)
    for other in others:
        assert other["arguments"] == ARGUMENTS
        assert all(torch.equal(first[key], other[key]) for key in ("weight", "bias"))
    assert os.listdir(run.out / "files" / names[0]) == ["model.pt"]
    assert run.summary["reason"] == "finished"
    report = collect_data([run.out], target=Target(metric="loss", level=0.1))
    assert report["curves"]
    assert re.search(r"reaches loss 0\.1\b", report["answer"]), report["answer"]


def test_a_run_outlives_a_machine_and_the_command(hosts, launch, project, tmp_path):
    run = launch("gpu1,gpu2,gpu3")
    wait_for_output(run, r"offbeat: step \d")
    hosts["gpu3"].kill()
    wait_for_output(run, "gpu3 left at step")
    wait_for_output(run, "gpu3 cannot be reached")
    run.process.kill()
    run.check_end(-signal.SIGKILL)

    hosts["gpu3"].boot()
    run = launch("gpu1,gpu2,gpu3")
    wait_for_output(run, "gpu3 joined at step [1-9]")
    assert "attaching" in run.output
    (project / "finish").touch()
    run.check_end(0)
    check_one_model(run, list(hosts))
    logs = [(run.out / "logs" / f"{name}.log").read_text() for name in hosts]
    assert [log.count("begins at step") for log in logs] == [1, 1, 2]
    assert logs[0] == next(hosts["gpu1"].home.rglob("gpu1.log")).read_text()
    for name, host in hosts.items():
        assert [path.stem for path in host.folder.rglob("*.key_secret")] == [name]
    wait_for(lambda: not any(host.count_user_processes() for host in hosts.values()))
    assert not [*project.rglob("*.key_secret"), *tmp_path.rglob("marker")]


def test_a_run_ends_without_a_machine_and_continues_with_another(hosts, launch, project):
    run = launch("gpu[1-3]")
    wait_for_output(run, r"offbeat: step \d")
    hosts["gpu1"].kill()
    wait_for_output(run, "the output of gpu2 follows")
    (project / "finish").touch()
    run.check_end(0)
    assert "the run has ended without gpu1" in run.output
    last_step = run.summary["step"]

    run = launch("localhost,gpu2,gpu3", "--continue")
    run.check_end(0)
    assert int(re.search(r"begins at step (\d+) with", run.output)[1]) >= last_step - 1
    check_one_model(run, ["localhost", "gpu2", "gpu3"])
    assert [path.stem for path in project.rglob("*.key_secret")] == ["localhost"]


def test_every_unusable_host_is_named_before_anything_starts(hosts, launch):
    hosts["gpu1"].kill()
    hosts["gpu2"].program.chmod(0o644)
    hosts["gpu3"].program.write_text("#!/bin/sh\necho offbeat 0.1.0")
    run = launch("gpu1,gpu2,gpu3")
    run.check_end(2)
    assert re.search('gpu1 cannot be reached .*"ssh gpu1 true"', run.output)
    assert re.search("gpu2 has no offbeat .* ~/.local/bin", run.output)
    assert re.search("gpu3 has offbeat 0.1.0 .* Install", run.output)
    assert [os.listdir(host.home) for host in hosts.values()] == 3 * [[".bashrc"]]

    for name in "gpu2", "gpu3":  # the fix that the message gives
        (folder := hosts[name].home / ".local/bin").mkdir(parents=True)
        write_program(folder / "offbeat", sys.executable, "-m", "offbeat")
    hosts["gpu2"].network.fault("in", "tcp dport 5555", "reject")
    with hosts["gpu3"].network.entered():
        other_program = socket.create_server((hosts["gpu3"].network.address, 5555))
    with other_program:
        run = launch("gpu2,gpu3")
        run.check_end(2)
    assert re.search("on gpu3, tcp://10.99.0.3:5555.* open that port", run.output)
    assert re.search("on gpu3, tcp://10.99.0.4:5555 is in use", run.output)
    assert not list(hosts["gpu2"].home.rglob("*.log"))


def test_hosts_behind_a_jump_host_use_their_own_addresses(hosts, launch, project, tmp_path):
    """Here ssh knows gpu2 by an address that the other host cannot reach."""
    hosts["gpu1"].network.run("ip", "route", "add", "unreachable", "10.99.0.99/32")
    path = tmp_path / "hosts" / "ssh.conf"
    proxy = f"ProxyCommand ssh -W {hosts['gpu2'].network.address}:22 gpu3"
    path.write_text(f"Host gpu2\nHostName 10.99.0.99\n{proxy}\n{path.read_text()}")
    (project / "finish").touch()
    run = launch("gpu1,gpu2")
    run.check_end(0)
    check_one_model(run, ["gpu1", "gpu2"])


def test_ctrl_c_saves_and_the_same_command_continues_with_changed_files(launch, project):
    (project / "conf" / "task.json").write_text('{"target": 3.001}')
    module = "--module", "train"
    run = launch("localhost,localhost", script=module)
    wait_for_output(run, r"offbeat: step \d")
    os.killpg(run.process.pid, signal.SIGINT)
    run.check_end(130)
    last_step = run.read_rows()[-1]["step"]

    run = launch("localhost", script=module)
    run.check_end(2)
    assert "none of these machines has its state" in run.output

    (project / "conf" / "task.json").write_text('{"target": 3}')
    run = launch("localhost:2", script=module)
    wait_for_output(run, r"offbeat: step \d")
    first_step = int(re.search(r"begins at step (\d+) with target 3\n", run.output)[1])
    assert 0 < last_step <= first_step + 20  # a round may have been under way
    os.killpg(run.process.pid, signal.SIGHUP)
    run.process.wait()

    other = launch("localhost:2", "--timeout-s", 20, script=module)
    assert other.process.wait() == 2
    assert "is still going on localhost-0, localhost-1, with -m train" in other.output
    (project / "finish").touch()
    wait_for(lambda: not run.list_processes())
    run = launch("localhost:2", script=module)  # which only fetches
    run.check_end(0)
    assert "begins at step" not in run.output
    check_one_model(run, ["localhost-0", "localhost-1"])


def test_a_machine_that_returns_too_late_is_stopped(launch, project):
    waits = "if offbeat.get_rank() == 2:\n    time.sleep(3600)\ntorch.manual_seed(0)"
    (project / "train.py").write_text(SCRIPT.replace("torch.manual_seed(0)", waits))
    (project / "finish").touch()
    run = launch("localhost:3", "--timeout-s", 3)
    run.check_end(0)
    assert "the run has ended without localhost-2" in run.output


@pytest.mark.parametrize("line", ["torch.manual_seed(0)", "torch.save("])
def test_an_error_before_or_after_the_training_is_shown_and_fails_the_run(line, launch, project):
    fails = f'assert offbeat.get_rank() == 0, "no disk"\n{line}'
    (project / "train.py").write_text(SCRIPT.replace(line, fails))
    (project / "finish").touch()
    run = launch("localhost:2", "--max-restarts", 0)
    run.check_end(1)
    assert re.search(r"\[localhost-1\] .*AssertionError: no disk", run.output)


KILLED_WHILE_PREPARING = """
import os
from pathlib import Path
from offbeat.deploy.remote.driver import HostsDriver
from offbeat.deploy.remote.leftovers import open_temporary_runs_folder
from offbeat.deploy.remote.request import HostsRequest

HostsDriver._run_doctor = lambda *_: os.kill(os.getpid(), 9)
with open_temporary_runs_folder() as folder:
    options = {"module": "", "arguments": (), "processes": 1, "grace_s": None, "forwarded": {}}
    request = HostsRequest(hosts="gpu1,gpu2", script=Path("train.py"), out=folder / "a", **options)
    (driver := HostsDriver(request)).local_home.mkdir(parents=True)
    driver.run()
"""


def test_what_a_killed_temporary_run_has_left_is_removed(hosts, project, monkeypatch):
    (temporary := project.parent / "temporary").mkdir()
    monkeypatch.setenv("TMPDIR", str(temporary))
    monkeypatch.setattr(tempfile, "tempdir", None)
    assert subprocess.call([sys.executable, "-c", KILLED_WHILE_PREPARING], cwd=project) == -9
    homes = [hosts[name].home for name in ("gpu1", "gpu2")]
    assert all(any(home.rglob("*.key_secret")) and any(home.rglob("train.py")) for home in homes)
    with open_temporary_runs_folder():
        assert not any((home / "offbeat-runs").exists() for home in homes)
    assert not list(temporary.glob("offbeat-*"))
