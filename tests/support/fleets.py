"""Runs ``offbeat launch --fleet`` on a script that a test steers through files."""

import json
import os
import subprocess
import time
from contextlib import contextmanager

import psutil
from forks import ForkedPopen
from processes import command

from offbeat.runtime.report.recorded import read_rows

SCRIPT = """
import os, subprocess, sys, time
from pathlib import Path

import torch
from torch.utils.data import DataLoader, TensorDataset

import offbeat
from sizes import WIDTH

notes, method, steps = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3])
torch.distributed.init_process_group("gloo")
rank = offbeat.get_rank()
with (notes / f"starts-{rank}").open("a") as file:
    print(os.getpid(), file=file)
subprocess.Popen(["sleep", "1000"])
print(f"hello from {rank}")
torch.manual_seed(0)
x = torch.randn(2048, WIDTH)
data = TensorDataset(x, x.sum(1, keepdim=True))
loader = DataLoader(data, batch_sampler=offbeat.SharedBatchSampler(data, batch_size=16))
model = torch.nn.Linear(WIDTH, 1)
if torch.distributed.get_world_size() > 1:
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = offbeat.DistributedOptimizer(model, torch.optim.SGD(model.parameters(), 0.05), method)
if (notes / f"late-{rank}").exists():
    time.sleep(12)
for step in range(optimizer.run_step, steps):
    for inputs, targets in optimizer.batches(loader):
        assert not (notes / f"fail-{rank}").exists(), "a mistake in the script"
        if (notes / f"hold-{rank}").exists():
            (notes / f"hold-{rank}").rename(notes / "held")
            time.sleep(1000)
        time.sleep(0.02)
        optimizer.zero_grad()
        loss = torch.nn.functional.mse_loss(model(inputs), targets + torch.randn_like(targets) / 10)
        loss.backward()
        optimizer.step()
        optimizer.record(loss=loss, rank=rank)
    if (notes / "stop").exists() or (notes / "pause").exists():
        optimizer.request_stop(resumable=(notes / "pause").exists())
    if optimizer.should_stop:
        break
optimizer.close()
time.sleep(1000 * (notes / "slow-save").exists())
Path(f"model-{rank}.txt").write_text(str([p.tolist() for p in model.parameters()]))
"""
MARK = "OFFBEAT_TEST_FLEET"
LIMIT_S = 600


def write_script(folder):
    (folder / "code").mkdir(exist_ok=True)
    (folder / "code" / "sizes.py").write_text("WIDTH = 8\n")
    (folder / "code" / "train.py").write_text(SCRIPT)
    return folder / "code" / "train.py"


def count_starts(folder):
    return [len(path.read_text().split()) for path in sorted(folder.glob("starts-*"))]


class FleetRun:
    """One command, with its files in ``folder``. Unless it ``is_cold``, it is a fork."""

    def __init__(self, folder, words, is_cold=False, prefix=()):
        self.folder, self.out = folder, folder / "run"
        with (folder / "output").open("w") as output:
            self.process = (subprocess.Popen if is_cold else ForkedPopen)(
                [*prefix, *command("launch", "--out", "run", *map(str, words))],
                cwd=folder,
                env=os.environ | {MARK: str(folder)},
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    @property
    def output(self):
        return (self.folder / "output").read_text()

    @property
    def summary(self):
        return json.loads((self.out / "summary.json").read_text())

    def read_rows(self, name="metrics.jsonl"):
        return read_rows(self.out / name) if (self.out / name).exists() else []

    def wait_for(self, condition):
        end_s = time.monotonic() + LIMIT_S
        while not condition():
            assert self.process.poll() is None, self.output
            assert time.monotonic() < end_s, self.output
            time.sleep(0.1)

    def list_processes(self):
        """The system shows a fork with its parent's environment, so its folder also counts."""
        return [
            process
            for process in psutil.process_iter(["environ", "cwd"])
            if (process.info["environ"] or {}).get(MARK) == str(self.folder)
            or (process.info["cwd"] == str(self.folder) and process.pid != os.getpid())
        ]

    def check_end(self, code):
        """Assert that it ends with this exit code, and leaves no process."""
        assert self.process.wait(LIMIT_S) == code, self.output
        end_s = time.monotonic() + 120
        while left := self.list_processes():
            assert time.monotonic() < end_s, left
            time.sleep(0.1)


@contextmanager
def launch_fleet(
    folder, *options, method="allreduce", steps=10**6, script=None, arguments=None, is_cold=False
):
    arguments = [folder, method, steps] if arguments is None else arguments
    words = [*options, "--script", script or write_script(folder), "--", *arguments]
    run = FleetRun(folder, words, is_cold)
    try:
        yield run
    finally:
        run.process.kill()
        run.process.wait()
