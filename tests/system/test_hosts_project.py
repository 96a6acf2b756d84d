"""``offbeat launch --hosts`` with projects as people keep them, and hosts as they are set up."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import namespaces
import pytest
import torch
from compat.tools.write_fixtures import export_release
from fleets import FleetRun
from safetensors.torch import load_file
from ssh_hosts import SSHD, start_ssh_hosts

from offbeat.runtime.report.watch import render_status

MODEL = """
import torch

def build():
    torch.manual_seed(0)
    layers = [torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 4)]
    layers[2].weight = layers[0].weight
    layers[0].bias.requires_grad_(False)
    return torch.nn.Sequential(*layers)
"""
# It trains until the test creates the file in its argument.
SCRIPT = """
import glob, json, os, sys, time
from pathlib import Path
import torch
import offbeat
from mylab.models import build

torch.distributed.init_process_group("gloo")
target = sum(float(Path(name).read_text()) for name in glob.glob("../corpus/*/*.txt"))
seen = {"target": target, "token": os.environ.get("LAB_TOKEN"), "umask": os.umask(0o22)}
os.umask(seen["umask"])
status = os.stat("tool.sh")
seen |= {"time": status.st_mtime_ns, "mode": status.st_mode & 0o777}
model = build()
optimizer = offbeat.DistributedOptimizer(model, torch.optim.SGD(model.parameters(), 0.05), "asgrad")
torch.manual_seed(offbeat.get_rank())
loader = list(torch.randn(16, 8, 4))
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
if optimizer.is_main:
    os.makedirs("../outputs", exist_ok=True)
    torch.save(model.state_dict(), "../outputs/model.pt")
Path("seen.json").write_text(json.dumps(seen))
os.utime("seen.json", (10**9, 10**9))
"""
OLD_SCRIPT = """
import sys, torch, offbeat
from pathlib import Path

torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(4, 1)
sgd = torch.optim.SGD(model.parameters(), 0.05)
optimizer = offbeat.DistributedOptimizer(model, sgd, "allreduce")
first = optimizer.run_step
for step in range(first, int(Path("steps.txt").read_text())):
    for inputs in optimizer.batches(lambda: torch.ones(8, 4)):
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()
optimizer.close()
with open("history.txt", "a") as file:
    print(first, optimizer.run_step, file=file)
"""
TOKEN = "s3cr3t '$value\""
pytestmark = pytest.mark.wide


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    if namespaces.WHY or not SSHD:
        pytest.skip(namespaces.WHY or "not installed: sshd (Debian: apt install openssh-server)")
    with start_ssh_hosts(tmp_path / "hosts", monkeypatch) as started:
        yield started


def wait_for_output(run, pattern):
    run.wait_for(lambda: re.search(pattern, run.output))


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def test_a_project_trains_and_its_model_comes_home_without_the_first_host(
    hosts,
    tmp_path,
    monkeypatch,
):
    root = tmp_path / "my project"
    write(root, {"pyproject.toml": "", "src/mylab/__init__.py": "", "src/mylab/models.py": MODEL})
    write(root, {f"corpus/{kind}/{part}.txt": "0.5" for kind in "ab" for part in range(3)})
    write(root, {"jobs/train.py": SCRIPT, "jobs/tool.sh": "", ".env": "KEY=1", ".git/HEAD": ""})
    (root / "jobs/tool.sh").chmod(0o751)
    os.utime(root / "jobs/tool.sh", ns=(0, 1234567890_123456789))
    (hosts["gpu2"].home / ".bashrc").write_text("printf 'no newline'\n")
    if shutil.which("tcsh"):
        passwd = hosts["gpu3"].folder / "passwd"
        passwd.write_text(passwd.read_text().replace("/bin/bash", shutil.which("tcsh")))
    monkeypatch.setenv("LAB_TOKEN", TOKEN)
    words = ["--hosts", "gpu[1-3]", "--env", "LAB_TOKEN", "--script", "train.py"]
    umask = os.umask(0o027)
    run = FleetRun(root / "jobs", [*words, "--", tmp_path / "finish"], is_cold=True)
    os.umask(umask)
    try:
        wait_for_output(run, r"offbeat: step \d")
        run.wait_for(run.read_rows)
        assert render_status(run.out)[1] is False  # it shows a run that has not ended
        assert b"s3cr3t" not in subprocess.check_output(["ps", "-eww", "-o", "args"])
        hosts["gpu1"].kill()
        wait_for_output(run, "the output of gpu2 follows")
        (tmp_path / "finish").touch()
        run.check_end(0)
    finally:
        run.process.kill()
        run.process.wait()

    expected = {"target": 3, "token": TOKEN, "umask": 0o027, "mode": 0o751}
    for name in "gpu2", "gpu3":
        path = run.out / "files" / name / "seen.json"
        assert json.loads(path.read_text()) == expected | {"time": 1234567890_123456789}
        assert (path.stat().st_mtime, path.stat().st_mode & 0o777) == (10**9, 0o640)
        assert hosts[name].folder.joinpath("sshd.log").read_text().count("Accepted") == 2
    (saved,) = run.out.glob("files/*/outside/outputs/model.pt")
    namespace = {}
    exec(MODEL, namespace)
    model = namespace["build"]()
    model.load_state_dict(load_file(run.out / "model.safetensors"))
    torch.testing.assert_close(model.state_dict(), torch.load(saved), rtol=0, atol=0)
    assert model[2].bias.mean().item() > 1
    assert "gpu1 has rank 0 but has not finished" in run.output
    assert not list((tmp_path / "hosts").rglob(".env"))
    others = [path for path in run.out.rglob("*") if path.is_file() and path.name != "seen.json"]
    assert not any(b"s3cr3t" in path.read_bytes() for path in [*others, run.folder / "output"])


def test_a_dry_run_lists_the_files_and_starts_nothing(tmp_path):
    write(tmp_path, {"train.py": "", "data/a.txt": "", ".env": ""})
    words = ["--hosts", "gpu1.invalid", "--dry-run", "--exclude", "output", "--script", "train.py"]
    run = FleetRun(tmp_path, words)
    run.check_end(0)
    assert [line for line in run.output.splitlines() if ":" not in line] == [
        "data/a.txt",
        "train.py",
    ]
    assert not run.out.exists()


def test_a_run_that_release_0_9_has_started_continues_with_its_files(tmp_path):
    if subprocess.run(["git", "cat-file", "-e", "f6812d40"], cwd=Path(__file__).parent).returncode:
        pytest.skip("it needs the project's history")
    folder = tmp_path / "project" / "jobs"
    write(folder, {"train.py": OLD_SCRIPT, "steps.txt": "5", "../.git/HEAD": ""})
    words = ["--hosts", "localhost:2", "--script", "train.py"]
    command = [sys.executable, "-P", "-m", "offbeat", "launch", "--out", "run", *words]
    environment = export_release("f6812d40", tmp_path / "release")
    subprocess.run(command, cwd=folder, env=environment, check=True)
    assert "format = 1" in (folder / "run/ssh/launch.toml").read_text()
    for steps, history in (8, "0 5\n5 8\n"), (9, "0 5\n5 8\n8 9\n"):
        write(folder, {"steps.txt": str(steps), "history.txt": "a trial here"})
        run = FleetRun(folder, words, is_cold=True)
        run.check_end(0)
        assert (run.out / "files/localhost-1/history.txt").read_text() == history
        assert "the run has written history.txt" in run.output


def test_the_hosts_run_a_method_from_a_file_outside_the_project(tmp_path):
    rule = (
        "from offbeat.extend import Algorithm\nfrom factors import FACTOR\n"
        "class Rule(Algorithm):\n    optimizer_use = 'server'\n"
        "    def arrive(self, server, update):\n"
        "        server.apply(update.payload, FACTOR)\n        server.assign(update.worker)\n"
    )
    write(tmp_path / "rules", {"rule.py": rule, "factors.py": "FACTOR = 0.5"})
    write(tmp_path / "project", {"train.py": OLD_SCRIPT, "steps.txt": "5"})
    words = ["--hosts", "localhost:2", "--algorithm", f"{tmp_path}/rules/rule.py:Rule"]
    run = FleetRun(tmp_path / "project", [*words, "--script", "train.py"], is_cold=True)
    run.check_end(0)
    assert "--algorithm ../rules/rule.py:Rule replaces" in run.output  # which is the copy


def test_a_crash_of_rank_0_fails_the_command_if_nobody_saves_in_its_place(tmp_path):
    crash = "optimizer.step()\n    assert step < 20 or offbeat.get_rank(), 'no GPU'"
    script = OLD_SCRIPT.replace("optimizer.step()", crash).partition("with open")[0]
    write(tmp_path, {"train.py": script, "steps.txt": "40"})
    words = ["--hosts", "localhost:3", "--max-restarts", 0, "--script", "train.py"]
    run = FleetRun(tmp_path, words, is_cold=True)
    run.check_end(1)
    assert load_file(run.out / "model.safetensors").keys() == {"weight", "bias"}
    assert "the weights of step 40 are in" in run.output


def test_hosts_behind_a_jump_host_share_one_login_to_it(hosts, tmp_path):
    path = tmp_path / "hosts" / "ssh.conf"
    path.write_text(f"Host gpu1 gpu2\nProxyJump gpu3\n{path.read_text()}")
    write(tmp_path / "project", {"train.py": OLD_SCRIPT, "steps.txt": "3"})
    run = FleetRun(tmp_path / "project", ["--hosts", "gpu1,gpu2", "--script", "train.py"], True)
    run.check_end(0)
    assert hosts["gpu3"].folder.joinpath("sshd.log").read_text().count("Accepted") == 1


def test_a_host_that_ends_processes_at_logout_is_named(hosts, tmp_path):
    session = tmp_path / "session"
    session.write_text(
        'export LOGIN_ID=$$; bash -c "$SSH_ORIGINAL_COMMAND"; trap "" TERM\n'
        "for process in /proc/[0-9]*; do\n"
        '    grep -qszx "LOGIN_ID=$$" $process/environ && kill ${process#/proc/}\n'
        "done 2>/dev/null; true\n"
    )
    with (hosts["gpu2"].folder / "sshd.conf").open("a") as file:
        file.write(f"ForceCommand bash {session}\n")
    hosts["gpu2"].kill()
    hosts["gpu2"].boot()
    write(tmp_path / "project", {"train.py": OLD_SCRIPT})
    run = FleetRun(tmp_path / "project", ["--hosts", "gpu1,gpu2", "--script", "train.py"], True)
    run.check_end(2)
    assert re.findall(r"(\w+) ends a user's processes at logout", run.output) == ["gpu2"]


def test_slots_get_their_own_gpus_from_a_torch_that_needs_a_login_shell(hosts, tmp_path):
    host = hosts["gpu1"]
    (host.home / ".bash_profile").write_text("export MODULE_IS_LOADED=1\ncd /\n")
    host.program.write_text(
        '#!/bin/sh\n[ -n "$MODULE_IS_LOADED" ] || exit 127\n'
        '[ "$1" != count-gpus ] || exec echo offbeat-gpus 2\n'
        f'exec {sys.executable} -P -m offbeat "$@"\n'
    )
    script = "import os, time\nprint('sees', os.environ['CUDA_VISIBLE_DEVICES'], flush=True)\n"
    write(tmp_path / "project", {"train.py": f"{script}time.sleep(1000)"})
    run = FleetRun(tmp_path / "project", ["--hosts", "gpu1:2", "--script", "train.py"], True)

    def read_gpus():
        logs = sorted(run.out.glob("logs/*.log"))
        return re.findall(r"sees (\d)", "".join(log.read_text() for log in logs))

    run.wait_for(lambda: len(read_gpus()) == 2)
    os.killpg(run.process.pid, signal.SIGINT)
    run.check_end(130)
    assert read_gpus() == ["0", "1"]
