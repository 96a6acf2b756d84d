"""A script that ``offbeat launch`` forks behaves as it does under a plain ``python``."""

import json
import lzma
import os
import signal
import subprocess
import sys
import zipfile
from pathlib import Path

import psutil
import pytest
from fleets import count_starts, launch_fleet
from forks import run_forked
from machines import LAUNCH, Machines

from offbeat import ConfigError
from offbeat.core import system
from offbeat.runtime.launch.start_method import StartMethod, choose_start_method

FORK, SPAWN = "--start-method=fork", "--start-method=spawn"
FACTS = """
import atexit, ctypes, gc, json, logging, lzma, os, signal, sys, threading, time, zipfile
os.environ["OMP_NUM_THREADS"] = os.environ["MKL_NUM_THREADS"] = "2"
os.environ["PYTHONHASHSEED"] = os.environ["CUDA_VISIBLE_DEVICES"] = "0"
os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"  # as Lightning does
import sympy  # the script's own, although torch imports one too
import torch

def refer_to_the_globals(): ...

out = sys.argv[1]
os.mkdir(out)
left_open = open(f"{out}/open.txt", "w")
left_open.write("text")
packed = lzma.open(f"{out}/packed.xz", "wt")
packed.write("packed")
archive = zipfile.ZipFile(f"{out}/archive.zip", "w")
archive.writestr("name", "stored")
libc = ctypes.CDLL(None)
libc.fopen.restype = ctypes.c_void_p
libc.fputs(b"from C", ctypes.c_void_p(libc.fopen(f"{out}/c.txt".encode(), b"w")))
atexit.register(os.mkdir, f"{out}/exit-handler")
threading.Timer(0.3, os.mkdir, [f"{out}/thread"]).start()
sys.stdout.reconfigure(encoding="latin-1")
facts = {
    "argv": sys.argv[2:],
    "name": __name__,
    "path": sys.path[0],
    "own module": sympy.IS_OWN,
    "threads": torch.get_num_threads(),
    "parallel sum": torch.ones(2**20).sum().item(),
    "handlers": len(logging.root.handlers),
    "hook": sys.excepthook is sys.__excepthook__,
    "collects": gc.isenabled(),
    "sigterm": signal.getsignal(signal.SIGTERM) is signal.SIG_DFL,
    "blocked": list(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
    "streams": [(one.name, one.mode, one.fileno()) for one in (sys.stdin, sys.stdout, sys.stderr)],
    "title": "script.py" in open("/proc/self/cmdline").read(),
}
with open(f"{out}/facts.json", "w") as file:
    json.dump(facts, file)
"""
EARLY_VARIABLE = """
import os, time
with open(f"starts-{os.environ['RANK']}", "a") as file:
    print(os.environ["TORCHELASTIC_RESTART_COUNT"], file=file)
if os.environ["RANK"] == "0":
    os.environ["PYTORCH_JIT"] = "0"
    os.environ["TORCH_UNKNOWN"] = str(time.time())  # another value at each start
import torch

torch.distributed.init_process_group("gloo")
print(f"rank {os.environ['RANK']} has the JIT: {bool(torch.jit._state._enabled)}")
torch.distributed.barrier()
"""
DRAWS = """
import json, os, random, sys, tempfile
was_forked = "torch._dynamo" in sys.modules
import numpy as np, torch, offbeat

draws = [torch.rand(1).item(), np.random.rand(), random.random(), tempfile.mktemp()]
with open("draws.jsonl", "a") as file:
    print(json.dumps([was_forked, hash("seed"), *draws]), file=file)
if offbeat.get_rank() == 0 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    os.kill(os.getpid(), 9)
torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(2, 1)
sgd = torch.optim.SGD(model.parameters(), 0.1)
optimizer = offbeat.DistributedOptimizer(model, sgd, "allreduce")
for batch in optimizer.batches([torch.ones(2)]):
    model(batch).backward()
    optimizer.step()
optimizer.close()
"""


@pytest.fixture
def launch(tmp_path):
    """Return a function that runs a script's text as the only machine of a host file."""
    machines = Machines(tmp_path)
    machines.configure("a")

    def launch(text, *options, arguments=(), run=run_forked):
        (tmp_path / "script.py").write_text(text)
        words = [machines.hosts, "--name=a", "--max-restarts=0", "--script=script.py", *options]
        command = [*LAUNCH, *map(str, words), "--", *arguments]
        return run(command, cwd=tmp_path, capture_output=True, text=True, timeout=150)

    return launch


def read_results(folder):
    return json.loads((folder / "facts.json").read_text()) | {
        "files": sorted(path.name for path in folder.iterdir()),
        "texts": [(folder / name).read_text() for name in ("open.txt", "c.txt")],
        "packed": lzma.decompress((folder / "packed.xz").read_bytes()),
        "archive": zipfile.Path(folder / "archive.zip", "name").read_text(),
    }


@pytest.mark.parametrize(
    ("method", "run"),
    [
        (FORK, run_forked),
        pytest.param(FORK, subprocess.run, marks=pytest.mark.wide),
        pytest.param(SPAWN, run_forked, marks=pytest.mark.wide),
    ],
)
def test_a_script_runs_and_ends_as_under_python(tmp_path, launch, method, run):
    (tmp_path / "sympy.py").write_text("IS_OWN = True")
    done = launch(FACTS, method, arguments=["forked", "-x", "a b"], run=run)
    assert done.returncode == 0, done.stderr
    assert "started again" not in done.stderr
    plain = [sys.executable, "-E", "script.py", "plain", "-x", "a b"]  # without child_site
    subprocess.run(plain, cwd=tmp_path, check=True)
    expected = read_results(tmp_path / "plain")
    assert expected["texts"] == ["text", "from C"]
    assert {"exit-handler", "thread"} < set(expected["files"])
    assert read_results(tmp_path / "forked") == expected


@pytest.mark.parametrize(
    ("ending", "code", "message"),
    [
        ("raise SystemExit(19)", 19, "exit code 19"),
        ("raise SystemExit('a complaint')", 1, "a complaint"),
        ("1 / 0", 1, "ZeroDivisionError"),
        ("import os; os.abort()", 1, "signal 6"),
    ],
)
def test_the_end_of_a_fork_is_reported(launch, ending, code, message):
    done = launch(ending, FORK)
    assert (done.returncode, message in done.stdout + done.stderr) == (code, True), done


@pytest.mark.parametrize("method", [FORK, pytest.param(SPAWN, marks=pytest.mark.wide)])
def test_a_variable_that_is_set_before_importing_torch_applies(tmp_path, launch, method):
    done = launch(EARLY_VARIABLE, method, "--nproc-per-node=2")
    assert done.returncode == 0, done.stderr
    assert "rank 0 has the JIT: False" in done.stdout
    assert "rank 1 has the JIT: True" in done.stdout
    assert "sets PYTORCH_JIT, TORCH_UNKNOWN before it imports torch" in done.stderr
    assert (tmp_path / "starts-0").read_text().split() == ["0", "0"]  # it is no restart


def test_a_variable_of_the_compiler_that_comes_too_late_is_named(launch):
    text = "import os, torch; os.environ['TORCHDYNAMO_VERBOSE'] = os.environ['TORCH_HOME'] = '1'"
    done = launch(text, FORK)
    assert done.returncode == 0
    assert "TORCHDYNAMO_VERBOSE may have no effect" in done.stderr
    assert "TORCH_HOME" not in done.stderr


@pytest.mark.parametrize(
    ("options", "is_forked", "is_cold"),
    [
        ((), True, False),
        pytest.param((), True, True, marks=pytest.mark.wide),
        pytest.param(("--engine=ray",), True, False, marks=pytest.mark.wide),
        pytest.param((SPAWN,), False, True, marks=pytest.mark.wide),
    ],
)
def test_each_start_of_a_fleet_draws_its_own_numbers(tmp_path, options, is_forked, is_cold):
    (tmp_path / "draws.py").write_text(DRAWS)
    given = {"script": "draws.py", "arguments": [], "is_cold": is_cold}
    with launch_fleet(tmp_path, "--fleet", 2, *options, **given) as run:
        run.check_end(0)
    rows = map(json.loads, (tmp_path / "draws.jsonl").read_text().splitlines())
    were_forked, hashes, *draws = zip(*rows, strict=True)
    assert len(set(hashes)) == (1 if is_forked else 3)  # the forks of one server share that seed
    assert were_forked == (is_forked,) * 3  # one of them is a restart
    assert [len(set(column)) for column in draws] == [3] * 4


def test_the_death_of_the_fork_server_ends_the_run_and_its_processes(tmp_path):
    with launch_fleet(tmp_path, "--fleet", 2) as run:
        run.wait_for(run.read_rows)
        script = psutil.Process(int(Path(tmp_path, "starts-0").read_text()))
        os.kill(script.parent().ppid(), signal.SIGKILL)
        run.check_end(1)
    assert "has ended with signal 9" in run.output
    assert count_starts(tmp_path) == [1, 1]


def test_only_a_local_fleet_on_linux_forks_by_default(monkeypatch):
    assert choose_start_method(None, is_local_fleet=True) is StartMethod.FORK
    assert choose_start_method(None, is_local_fleet=False) is StartMethod.SPAWN
    monkeypatch.setattr(system, "can_fork", lambda: False)
    assert choose_start_method(None, is_local_fleet=True) is StartMethod.SPAWN
    with pytest.raises(ConfigError, match="Use --start-method spawn"):
        choose_start_method(StartMethod.FORK, is_local_fleet=True)
