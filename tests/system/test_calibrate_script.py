"""``offbeat calibrate --hosts``, on localhost and over a real sshd."""

import os
import shlex
import signal
import subprocess
import tempfile
from pathlib import Path

import namespaces
import psutil
import pytest
from cluster import wait_for
from fleets import launch_fleet
from forks import ForkedPopen
from processes import command
from ssh_hosts import SSHD, start_ssh_hosts

from offbeat.runtime.emulation.fleets import parse_fleet
from offbeat.runtime.report.collection import collect_runs, describe_stand_ins

# Its clock is virtual, so the times that calibrate must find are exact. A micro-batch takes 0.1 s
# on rank 0 and 0.3 s on the others, and a step of two micro-batches 0.02 s more.
SCRIPT = """
import atexit, os, subprocess, sys, time, types
from pathlib import Path
import torch
import offbeat
from offbeat.runtime.distributed import batch_timer

case, notes, out, seed = sys.argv[1:5]
os.environ["NOTES_CACHE"] = notes  # so that it may add files there
torch.distributed.init_process_group("gloo")
rank, size, now_s = offbeat.get_rank(), offbeat.get_world_size(), 0.0
batch_timer.time = types.SimpleNamespace(perf_counter=lambda: now_s)
assert seed == "0" and os.path.isdir(out) and sys.argv[5:] == ["a b", "{x}"]
subprocess.Popen(["sleep", "1000"], start_new_session=True)
Path(notes, f"started-{rank}-of-{size}").touch()
if case == "fills a cache":
    Path(notes, "tokens").write_text("each machine of the host writes the same file")
atexit.register(lambda: open(f"{notes}/exited", "w").close())
os.makedirs(f"{notes}/new/folder", exist_ok=True)
model = torch.nn.Linear(4, 3)
model.bias.requires_grad = False
optimizer = torch.optim.SGD(model.parameters(), 0.05)
while case == "unported":
    model(torch.ones(4)).sum().backward()
    optimizer.step()
optimizer = offbeat.DistributedOptimizer(model, optimizer, "motef-auto", "ring:3")
assert (optimizer.rank, optimizer.world_size) == (rank, size)
data = torch.randn(100, 4)
loader = torch.utils.data.DataLoader(data, batch_sampler=offbeat.SharedBatchSampler(data, 8))
for step in range(2 if case == "short" else 10**6):
    for micro_batches in optimizer.batches(loader, accumulate=2):
        now_s += 5.0 * (step < 3)  # it compiles
        optimizer.zero_grad()
        for inputs in micro_batches:
            model(inputs).square().mean().backward()
            now_s += 0.3 if rank else 0.1
        optimizer.step()
        assert not (case == "crashes" and rank == 1), "a mistake in the script"
        time.sleep(1000 * (case in ("hangs", "crashes")))
    now_s += 0.02
    if step % 3 == 0:
        with optimizer.averaged():
            now_s += 7.0
        now_s += 2.0
        torch.save(model.state_dict(), "model.pt")
        if case == "safetensors":
            from safetensors.torch import save_file
            save_file(model.state_dict(), f"{notes}/model.pt")
        torch.save(model.state_dict(), f"{notes if case == 'saves' else out}/model.pt")
"""
# The same for --ddp: a pass takes 0.1 s or 0.3 s, and the loader and the optimiser 0.02 s each.
UNCHANGED = """
import atexit, os, subprocess, sys, time, types
import torch
import torch.distributed as dist
from offbeat.runtime.distributed import batch_timer
from offbeat.runtime.distributed.peers import backend

case, notes, out = sys.argv[1:4]
os.environ["NOTES_CACHE"] = notes
assert (case, os.environ["RANK"]) != ("fails early", "1"), "a mistake in the script"
now_s = waited_s = 0.0
batch_timer.time = types.SimpleNamespace(perf_counter=lambda: now_s + waited_s)
backend.read_collective_s = lambda: waited_s
dist.init_process_group("gloo")
rank = dist.get_rank()
atexit.register(lambda: open(f"{notes}/exited", "w").close())
model = torch.nn.Linear(4, 3)
model.bias.requires_grad = False
model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), 0.05)
for step in range(2 if case == "short" else 10**6):
    for _ in range(2):
        now_s += 0.02
        loss = model(torch.randn(8, 4)).square().mean()
        now_s += (0.3 if rank else 0.1) + 5.0 * (step < 3)  # it compiles
        loss.backward()
    optimizer.step()
    now_s += 0.02
    dist.all_reduce(loss.detach())
    waited_s += 1.0
    assert not (case == "crashes" and rank == 1), "a mistake in the script"
    if step % 4 == 0 and rank == 0:
        now_s += 2.0
        torch.save(model.state_dict(), "model.pt")
        torch.save(model.state_dict(), f"{notes if case == 'saves' else out}/model.pt")
"""
TWO_SLOTS = "localhost slots=2"


class Calibration:
    """One command in ``project``, which has its temporary files in ``temporary``."""

    def __init__(self, project, temporary, hosts, case, *options, is_unchanged=False):
        self.project, self.temporary = project, temporary
        self.words = [case, str(project / "notes"), "{out}", "{seed}", "a b", "{x}"]
        text = UNCHANGED if is_unchanged else SCRIPT
        if case == "unported":  # in a script that names the wrapper, its steps would be a warm-up
            text = text.partition("optimizer = offbeat.DistributedOptimizer")[0]
        (project / "train.py").write_text(text)
        option = "--ddp" if is_unchanged else "--script"
        words = [option, "train.py", "--hosts", hosts, "--seconds", "2", *options]
        with (project.parent / "output").open("w") as output:
            self.process = ForkedPopen(
                command("calibrate", *words, "--", *self.words),
                cwd=project,
                env=os.environ | {"TMPDIR": str(temporary)},
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    @property
    def output(self):
        return (self.project.parent / "output").read_text()

    def list_processes(self):
        return [
            process
            for process in psutil.process_iter(["cwd"])
            if (process.info["cwd"] or "").startswith(str(self.temporary))
        ]

    def check_end(self, code):
        """Assert the exit code, and that no process or file is left."""
        assert self.process.wait(600) == code, self.output
        wait_for(lambda: not self.list_processes())
        assert not [path for path in self.temporary.iterdir() if "offbeat" in path.name]
        written = set() if code else {"fleet.toml"}
        assert set(os.listdir(self.project)) == {"train.py", "model.pt", "notes", *written}
        for folder in self.project, self.project / "notes":
            assert (folder / "model.pt").read_text() == "of a real run"
        assert not (self.project / "notes" / "new").exists()


@pytest.fixture
def calibrate(tmp_path):
    project, runs = tmp_path / "my project", []
    (project / "notes").mkdir(parents=True)
    for folder in project, project / "notes":
        (folder / "model.pt").write_text("of a real run")

    with tempfile.TemporaryDirectory() as temporary:

        def calibrate(*arguments, **named):
            runs.append(Calibration(project, Path(temporary), *arguments, **named))
            return runs[-1]

        yield calibrate
        for run in runs:  # only a failed test leaves a process
            run.process.kill()
            run.process.wait()
            for process in run.list_processes():
                process.kill()


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    if namespaces.WHY or not SSHD:
        pytest.skip(namespaces.WHY or "not installed: sshd (Debian: apt install openssh-server)")
    with start_ssh_hosts(tmp_path / "hosts", monkeypatch) as started:
        yield started


def check_hosts_are_clean(hosts):
    wait_for(lambda: not any(host.count_user_processes() for host in hosts.values()))
    for host in hosts.values():
        assert not (host.home / "offbeat-runs").exists()
        assert not list(host.folder.glob("offbeat-*"))


def read_fleet(run, means):
    fleet = parse_fleet(str(run.project / "fleet.toml"))
    assert fleet.speeds == f"calibrated(mean={means}, sigma={[0.0] * len(means)})"
    assert (fleet.workers, fleet.parameters, fleet.device) == (len(means), 12, "cpu")
    return fleet


def test_it_times_micro_batches_without_warm_up_and_evaluations(calibrate):
    run = calibrate(TWO_SLOTS, "fills a cache")
    run.check_end(0)
    fleet = read_fleet(run, [0.11, 0.31])
    assert fleet.bandwidth == fleet.rates.gloo
    assert "3 parameters were frozen" in run.output
    started = {"model.pt", "tokens", "started-0-of-2", "started-1-of-2"}
    assert set(os.listdir(run.project / "notes")) == started
    words = shlex.split(run.output.splitlines()[-1])
    assert words[:5] == ["offbeat", "advise", "--script", "train.py", "fleet.toml"]
    assert words[words.index("--") + 1 :] == run.words


@pytest.mark.wide
@pytest.mark.parametrize(
    ("case", "code", "text"),
    [
        ("crashes", 5, "a mistake in the script"),
        ("short", 2, "has ended after 2 of the 4 steps"),
        ("unported", 2, "pass --ddp train.py in place of --script"),
        ("saves", 2, "was about to change"),
        ("safetensors", 2, "was about to change"),
    ],
)
def test_a_script_that_cannot_be_timed_leaves_nothing(calibrate, case, code, text):
    if case == "safetensors":
        pytest.importorskip("safetensors")
    run = calibrate(TWO_SLOTS, case)
    run.check_end(code)
    assert text in run.output


@pytest.mark.wide
def test_it_times_an_unchanged_script_without_evaluations_and_waits(hosts, calibrate):
    run = calibrate("gpu1:2,gpu2", "trains", is_unchanged=True)
    run.check_end(0)
    check_hosts_are_clean(hosts)
    read_fleet(run, [0.13, 0.33, 0.33])
    assert "gpu1-0: long pauses" in run.output
    assert "gpu2: long pauses" not in run.output
    assert not (run.project / "notes" / "exited").exists()
    words = shlex.split(run.output.splitlines()[-1])
    advise = ["offbeat", "advise", "--ddp", "train.py", "fleet.toml", "--metric", "val loss"]
    assert words == [*advise, "--", *run.words]


@pytest.mark.wide
@pytest.mark.parametrize(
    ("case", "code", "text"),
    [
        ("fails early", 5, "a mistake in the script"),
        ("crashes", 5, "a mistake in the script"),
        ("short", 2, "after 2 of the 5 steps"),
        ("saves", 2, "was about to change"),
    ],
)
def test_an_unchanged_script_that_cannot_be_timed_leaves_nothing(calibrate, case, code, text):
    run = calibrate(TWO_SLOTS, case, is_unchanged=True)
    run.check_end(code)
    assert text in run.output


@pytest.mark.parametrize(
    ("options", "text"),
    [
        (["--out", "train.py"], 'ends in ".toml"'),
        (["--workers", "4"], "--workers is for an experiment"),
        (["--ddp", "train.py"], "either --ddp or --script"),
        (["gpu2"], '"gpu2" has no use'),
    ],
)
def test_mistakes_are_reported_before_anything_starts(calibrate, options, text):
    run = calibrate(TWO_SLOTS, "trains", *options)
    run.check_end(2)
    assert text in run.output
    assert "checking" not in run.output


def test_an_earlier_calibration_is_kept_without_overwrite(calibrate, tmp_path):
    earlier = tmp_path / "earlier.toml"
    earlier.write_text("# Measured by offbeat calibrate\n")
    run = calibrate(TWO_SLOTS, "trains", "--out", str(earlier))
    run.check_end(2)
    assert "--overwrite" in run.output
    assert earlier.read_text() == "# Measured by offbeat calibrate\n"


@pytest.mark.wide
def test_it_copies_and_exports_as_launch_does(tmp_path):
    checks = "assert os.path.exists('.root') and not os.path.exists('big.txt')\n"
    checks += "assert os.environ['STAGE'] == 'two'\n"
    (tmp_path / "train.py").write_text(f"import os\n{checks}{SCRIPT}")
    for name in ".root", "big.txt":
        (tmp_path / name).touch()
    words = ["--script", "train.py", "--hosts", "localhost", "--seconds", "2"]
    words += ["--include", ".root", "--exclude", "big.txt", "--env", "STAGE=two"]
    words += ["--", "trains", "{out}", "{out}", "{seed}", "a b", "{x}"]
    subprocess.run(command("calibrate", *words), cwd=tmp_path, check=True)
    assert parse_fleet(str(tmp_path / "fleet.toml")).parameters == 12


@pytest.mark.wide
def test_it_finds_the_slow_link_among_hosts_with_slots(hosts, calibrate):
    hosts["gpu1"].network.limit("80mbit")
    hosts["gpu2"].network.limit("8mbit")
    run = calibrate("gpu1:2,gpu2,localhost", "trains")
    run.check_end(0)
    check_hosts_are_clean(hosts)
    links = read_fleet(run, [0.11, 0.31, 0.31, 0.31]).links
    assert links.regions == [[0, 1], [2], [3]]
    # The limits bound the rates from above; a busy machine can only lower them.
    for pair in (0, 2), (2, 1), (2, 3), (3, 2):
        assert links.route(*pair).bandwidth < 1.1e6
    assert links.route(0, 2).bandwidth < links.route(0, 3).bandwidth < 1.1e7
    assert not links.route(0, 1).shared


@pytest.mark.wide
def test_a_lost_host_ends_the_others_and_is_named(hosts, calibrate):
    run = calibrate("gpu1,gpu2", "hangs")
    wait_for(lambda: (run.project / "notes" / "started-1-of-2").exists())
    hosts.pop("gpu2").kill()
    assert run.process.wait(600) == 1, run.output
    check_hosts_are_clean(hosts)
    assert "gpu2 no longer replies" in run.output
    assert "on gpu2 yourself" in run.output


@pytest.mark.wide
@pytest.mark.parametrize(
    ("number", "stage"), [(signal.SIGINT, "links"), (signal.SIGINT, ""), (signal.SIGTERM, "")]
)
def test_an_interrupt_leaves_nothing_on_the_hosts(hosts, calibrate, number, stage):
    run = calibrate("gpu1,gpu2", "hangs")
    if stage:
        wait_for(lambda: list(hosts["gpu2"].home.rglob("doctor.hosts.toml")))
    else:
        wait_for(lambda: (run.project / "notes" / "started-1-of-2").exists())
    os.killpg(run.process.pid, number)
    run.check_end(130)
    check_hosts_are_clean(hosts)
    assert not (run.project / "notes" / "exited").exists()


@pytest.mark.wide
@pytest.mark.parametrize(("parameters", "has_stand_in"), [(9, False), (900, True)])
def test_a_fleet_with_the_size_of_the_script_has_no_stand_in(tmp_path, parameters, has_stand_in):
    with launch_fleet(tmp_path, "--fleet", f"2 10ms parameters={parameters}", steps=3) as run:
        run.check_end(0)
    assert bool(describe_stand_ins(collect_runs([run.out]).runs)) == has_stand_in
