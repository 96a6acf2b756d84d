"""A signal to any process of a run, or a full disk, ends it with an exit code that is true."""

import json
import shutil
import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path
from signal import SIGINT, SIGKILL, SIGTERM

import psutil
import pytest
from fleets import FleetRun

STEPS = 40
# In step 10, it waits for the file "go". With "handler", it ends by itself after SIGTERM.
SCRIPT = f"""
import os, signal, sys, time
from pathlib import Path
import torch
import offbeat

notes, habits, signals = Path(sys.argv[1]), sys.argv[2:], []
if "handler" in habits:
    signal.signal(signal.SIGTERM, lambda number, frame: signals.append(number))
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
if is_ported := "--script" in habits:
    optimizer = offbeat.DistributedOptimizer(model, optimizer, "allreduce")
    rank, first, deal = offbeat.get_rank(), optimizer.run_step, optimizer.batches
else:
    model = torch.nn.parallel.DistributedDataParallel(model)
    rank, first, deal = torch.distributed.get_rank(), 0, lambda make: [make()]
(notes / f"first-{{rank}}").write_text(str(first))
for step in range(first, {STEPS}):
    for inputs in deal(lambda: torch.rand(8, 4) + rank):
        optimizer.zero_grad()
        (model(inputs) - 3).square().mean().backward()
        optimizer.step()
    print("step", step, "." * 200, flush=True)
    while step == 10 and not (notes / "go").exists():
        (notes / f"waiting-{{rank}}-{{os.getpid()}}").touch()
        time.sleep(0.05)
    if step >= 10 and not (notes / "hurry").exists():
        time.sleep(0.1)
    if signals or (is_ported and optimizer.should_stop):
        break
else:
    (notes / f"finished-{{rank}}").touch()
if is_ported:
    optimizer.close()
"""
FLEET, HOSTS = ("--fleet", "2"), ("--hosts", "localhost,localhost")
PORTED, DDP = "--script", "--ddp"
SIGNALS = SIGTERM, SIGINT, SIGKILL
# The exit codes after each of the SIGNALS. With 0, the run has gone on to its end.
CODES = {
    (FLEET, PORTED, "command"): (130, 130, -9),
    (FLEET, PORTED, "starter"): (1, 1, 1),
    (FLEET, PORTED, "guard"): (0, 0, 0),
    (FLEET, PORTED, "supervisor"): (130, 130, 1),
    (FLEET, PORTED, "script"): (130, 0, 0),
    (FLEET, DDP, "command"): (130, 130, -9),
    (FLEET, DDP, "starter"): (1, 1, 1),
    (FLEET, DDP, "guard"): (0, 0, 0),
    (FLEET, DDP, "supervisor"): (130, 130, 1),
    (FLEET, DDP, "script"): (1, 1, 1),
    (HOSTS, PORTED, "command"): (-15, 130, -9),
    (HOSTS, PORTED, "reader"): (0, 0, 0),
    (HOSTS, PORTED, "starter"): (130, 0, 0),
    (HOSTS, PORTED, "supervisor"): (130, 130, 0),
    (HOSTS, PORTED, "script"): (130, 0, 0),
    (HOSTS, DDP, "command"): (-15, 130, -9),
    (HOSTS, DDP, "reader"): (0, 0, 0),
    (HOSTS, DDP, "starter"): (130, 0, 0),
    (HOSTS, DDP, "supervisor"): (130, 130, 137),
    (HOSTS, DDP, "script"): (1, 1, 1),
}
DISKS = {"out": "run", "host": "run/ssh/local", "temporary": "tmp"}
CODES_WITH_FULL_DISK = {
    (FLEET, PORTED, "out"): 6,
    (FLEET, PORTED, "temporary"): 0,
    (FLEET, DDP, "out"): 0,
    (FLEET, DDP, "temporary"): 0,
    (HOSTS, PORTED, "out"): 6,
    (HOSTS, PORTED, "host"): 6,
    (HOSTS, PORTED, "temporary"): 0,
    (HOSTS, DDP, "out"): 6,
    (HOSTS, DDP, "host"): 6,
    (HOSTS, DDP, "temporary"): 0,
}
IN_CI = {"fleet-script-script-SIGTERM"}


def make_row(machines, mode, *values):
    words = [getattr(value, "name", value) for value in values if type(value) is not int]
    name = "-".join([machines[0][2:], mode[2:], *words])
    marks = [] if name in IN_CI else [pytest.mark.wide]
    return pytest.param(machines, mode, *values, id=name, marks=marks)


class Experiment:
    """Starts one command again and again, behind a ``prefix``."""

    def __init__(self, folder):
        self.project, self.notes, self.prefix = folder / "project", folder / "notes", ()
        self.out = self.project / "run"
        self.runs = []
        self.project.mkdir()
        self.notes.mkdir()
        (self.project / "train.py").write_text(SCRIPT)

    def start(self, machines, mode, *habits):
        """Return the process of rank 1, once all ranks wait in step 10."""
        self.words = [*machines, mode, "train.py", "--", self.notes, mode, *habits]
        self.launch().wait_for(lambda: len(list(self.notes.glob("waiting-*"))) == 2)
        return psutil.Process(int(next(self.notes.glob("waiting-1-*")).name.split("-")[2]))

    def launch(self):
        is_cold = self.words[0] == "--hosts" or bool(self.prefix)
        self.runs.append(FleetRun(self.project, self.words, is_cold, self.prefix))
        return self.runs[-1]

    def check_end(self, code):
        (self.notes / "go").touch()
        run = self.runs[-1]
        assert run.process.wait(300) == code, run.output
        is_finished = len(list(self.notes.glob("finished-*"))) == 2
        assert is_finished or code, run.output
        if code >= 0 and not is_finished and (self.out / "summary.json").exists():
            assert json.loads((self.out / "summary.json").read_text())["reason"] != "finished"

    def check_continuation(self, is_saved):
        (self.notes / "hurry").touch()
        self.launch()
        self.check_end(0)
        summary = json.loads((self.out / "summary.json").read_text())
        assert summary["reason"] == "finished"
        if is_saved:
            assert max(int(path.read_text()) for path in self.notes.glob("first-*")) > 0
            assert summary["step"] == STEPS


@pytest.fixture
def experiment(tmp_path):
    yield (experiment := Experiment(tmp_path))
    for run in experiment.runs:
        for process in run.list_processes():  # which only a failed test leaves
            with suppress(psutil.NoSuchProcess):
                process.kill()
        run.process.kill()
        run.process.wait()


def read_command(process):
    with suppress(psutil.NoSuchProcess):  # a zombie, or it has just ended
        return process.cmdline()
    return []


def find_process(role, script, run):
    """The starter is a fleet's fork server, or a host's keep.sh."""
    supervisor, command = script.parent(), psutil.Process(run.process.pid)
    if role == "guard":
        words = ["offbeat-guard", str(supervisor.pid)]
        return next(one for one in psutil.process_iter() if read_command(one)[3:5] == words)
    if role == "reader":
        return next(one for one in command.children() if "follow" in read_command(one))
    known = {"script": script, "supervisor": supervisor, "starter": supervisor.parent()}
    return known.get(role, command)


@pytest.mark.parametrize(
    ("machines", "mode", "role", "number", "code"),
    [make_row(*key, *end) for key in CODES for end in zip(SIGNALS, CODES[key], strict=True)],
)
def test_a_signal(experiment, machines, mode, role, number, code):
    script = experiment.start(machines, mode)
    find_process(role, script, experiment.runs[0]).send_signal(number)
    experiment.check_end(code)
    if code:
        is_saved = mode == PORTED and (code == 130 or role == "supervisor")
        experiment.check_continuation(is_saved)
    experiment.runs[-1].check_end(0)


@pytest.mark.parametrize(
    ("machines", "mode"), [make_row(one, mode) for one in (FLEET, HOSTS) for mode in (PORTED, DDP)]
)
def test_a_script_that_ends_itself_after_sigterm(experiment, machines, mode):
    experiment.start(machines, mode, "handler")
    for path in experiment.notes.glob("waiting-*"):
        psutil.Process(int(path.name.split("-")[2])).terminate()
    experiment.check_end(130)
    experiment.check_continuation(is_saved=mode == PORTED)


@contextmanager
def mount_disks(folders):
    """Yield the id of a process in whose mount namespace each folder is a small disk."""
    if not shutil.which("unshare") or subprocess.call(["unshare", "--mount", "true"]):
        pytest.skip("a mount namespace needs root")
    mounts = 'for f; do mkdir -p "$f"; mount -t tmpfs -o size=16m tmpfs "$f"; done; echo; read _'
    command = ["unshare", "--mount", "sh", "-ec", mounts, "mounts", *folders]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline()
        yield holder.pid


@pytest.mark.parametrize(
    ("machines", "mode", "disk", "code"),
    [make_row(*key, code) for key, code in CODES_WITH_FULL_DISK.items()],
)
def test_a_full_disk(experiment, machines, mode, disk, code):
    project = experiment.project
    names = [name for name in DISKS if name != "host" or machines == HOSTS]
    with mount_disks([project / DISKS[name] for name in names]) as pid:
        variable, seen = f"TMPDIR={project / 'tmp'}", Path(f"/proc/{pid}/root{project}")
        experiment.prefix = "nsenter", "--mount", f"--target={pid}", "env", "-C", project, variable
        experiment.out = seen / "run"
        experiment.start(machines, mode)
        with pytest.raises(OSError, match="No space left"):
            (seen / DISKS[disk] / "filler").write_bytes(bytes(2**25))
        experiment.check_end(code)
        output = experiment.runs[0].output
        assert "started again" not in output
        if code:
            assert "No space left" in output or "is full" in output
            (seen / DISKS[disk] / "filler").unlink()
            experiment.check_continuation(is_saved=False)
