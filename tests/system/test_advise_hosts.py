"""``offbeat advise --hosts`` and its driver, on localhost and over a real sshd."""

import math
import os
import subprocess
from pathlib import Path

import namespaces
import pytest
from cluster import wait_for
from processes import command
from ssh_hosts import SSHD, start_ssh_hosts

from offbeat.deploy.remote.measuring import driving_temporarily
from offbeat.deploy.remote.racing import RacingDriver
from offbeat.runtime.calibration.step_times import summarize_steps
from offbeat.runtime.cli.calibrate import make_timing_request

# On its virtual clock, a step takes 1 s on a gloo group of both ranks, and otherwise 0.25 s.
SCRIPT = """
import os, types
import torch
import torch.distributed as dist
import offbeat
from offbeat.runtime.distributed.peers.fleet import timed

assert not os.path.exists("checkpoint.pt"), "it would resume from another method's run"
now_s = 0.0
timed.time = types.SimpleNamespace(perf_counter=lambda: now_s)
dist.init_process_group("gloo")
is_native = dist.get_world_size() == 2 and dist.group.WORLD.name() == "gloo"
model = torch.nn.Linear(4, 3)
optimizer = torch.optim.SGD(model.parameters(), 0.05)
if os.environ["FORM"] == "ddp":
    model = torch.nn.parallel.DistributedDataParallel(model)
    batches = lambda make: [make()]
else:
    optimizer = offbeat.DistributedOptimizer(model, optimizer, "motef-auto", "ring")
    batches = optimizer.batches
for step in range(10**6):
    for inputs in batches(lambda: torch.randn(8, 4)):
        now_s += 1.0 if is_native else 0.25
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()
    torch.save({}, "checkpoint.pt")
"""


@pytest.mark.wide
@pytest.mark.parametrize("form", ["ddp", "script"])
def test_only_ddp_runs_on_its_own_back_end_and_nothing_is_left(form, tmp_path, monkeypatch):
    if namespaces.WHY or not SSHD:
        pytest.skip(namespaces.WHY or "not installed: sshd (Debian: apt install openssh-server)")
    (project := tmp_path / "project").mkdir()
    (project / "train.py").write_text(SCRIPT)
    monkeypatch.chdir(project)
    script, ddp = (None, "train.py") if form == "ddp" else (Path("train.py"), None)
    request = make_timing_request(script, ddp, "gpu1,gpu2", [], None, None, [f"FORM={form}"])
    with start_ssh_hosts(tmp_path / "hosts", monkeypatch) as hosts:
        with driving_temporarily(RacingDriver, request) as driver:
            for algorithm, step_s in ("ddp", 1.0), ("allreduce(compressor=int4)", 0.25):
                options = {"algorithm": algorithm, "time_batches": 2, "race_steps": 4}
                entries = driver.time_run(options, math.inf)
                assert summarize_steps(entries, 4, True) == (step_s, max(4, 2 / step_s), 1, False)
        wait_for(lambda: not any(host.count_user_processes() for host in hosts.values()))
        assert not any((host.home / "offbeat-runs").exists() for host in hosts.values())
    assert os.listdir(project) == ["train.py"]


@pytest.mark.wide
@pytest.mark.parametrize(
    ("options", "text"),
    [
        (["--metric", "loss"], "--metric cannot be combined with --hosts"),
        (["--minutes", "0"], "--minutes must be a positive number"),
        (["4 50ms"], '"4 50ms" has no use'),
        ([], "one worker has nothing to exchange"),
    ],
)
def test_mistakes_are_reported_before_the_script_starts(tmp_path, options, text):
    (tmp_path / "train.py").write_text("raise SystemExit(1)")
    words = command("advise", "--hosts", "localhost", "--ddp", "train.py", *options)
    done = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 2, done.stderr
    assert text in " ".join(done.stderr.split())
