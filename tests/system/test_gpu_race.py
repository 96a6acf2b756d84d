"""The race of `make gpu`, on the CPU with gloo and on simulated GPUs."""

import os
import re
import subprocess
import sys
import warnings
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
from ranks import RankPool
from strict_group import simulate_cuda

SCRIPT = Path(__file__).parents[2] / "benchmarks" / "gpu_race.py"
SMALL = ["--device=cpu", "--size=0.1M", "--batch=2", "--length=16", "--steps=8"]


@pytest.fixture
def gpu_race(monkeypatch):
    monkeypatch.syspath_prepend(SCRIPT.parent)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # from torch.distributed.optim
        import gpu_race
    return gpu_race


def read_rows(output):
    lines = [line.strip("|").split("|") for line in output.splitlines() if line.startswith("| ")]
    return {name.strip(): [cell.strip() for cell in cells] for name, *cells in lines[1:]}


def test_the_table_has_the_hardware_the_speeds_and_the_failures(gpu_race, monkeypatch, capsys):
    gpu = SimpleNamespace(name="Test GPU", total_memory=80 * 2**30)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda index: gpu)
    monkeypatch.setattr(torch.cuda, "can_device_access_peer", lambda *pair: True)
    monkeypatch.setattr(torch.cuda.nccl, "version", lambda: (2, 27, 5))
    shared = {"loss": 3.0, "parameters": 10**8, "dtype": "bfloat16"}
    runs = [("DDP", "equal", 0.2), ("DDP", "straggler", 0.8), ("allreduce", "equal", 0.25)]
    records = [{"contender": name, "case": case, "step_s": s, **shared} for name, case, s in runs]
    gpu_race.print_report(records, ["DDP", "allreduce"], 2, gpu_race.Settings())
    output = capsys.readouterr().out
    for part in ("2 x Test GPU (80 GiB), with peer access", "NCCL 2.27.5", torch.__version__):
        assert part in output
    assert read_rows(output)["allreduce"] == ["0.250", "0.80", "3.000", "failed", "", ""]


def test_the_race_has_every_method_of_the_readme_in_all_its_settings(gpu_race):
    readme = (SCRIPT.parents[1] / "README.md").read_text()
    tables = "".join(line for line in readme.splitlines() if line.startswith("|"))
    methods = set(re.findall(r'`"?([\w-]+)', tables))
    rows = {name for name in gpu_race.CHOICES if name.split(",")[0] in methods}
    assert "motef-pairs" in rows
    assert rows <= set(gpu_race.FIELD)


def run_race(*options):
    environment = os.environ | {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
    command = [sys.executable, SCRIPT, *SMALL, *options]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=600)


@pytest.mark.wide
def test_the_race_runs_on_the_cpu_and_balance_has_the_loss_of_ddp():
    done = run_race("--contenders", "allreduce, balance")
    assert done.returncode == 0, done.stderr
    rows = read_rows(done.stdout)
    assert list(rows) == ["DDP", "allreduce, balance"]
    (loss,) = {cell for cells in rows.values() for cell in cells[2::3]}
    assert float(loss) < 5.4  # guessing bytes gives 5.55


@pytest.mark.wide
def test_an_unchanged_script_learns_with_two_bits_beside_ddp(gpu_race):
    assert gpu_race.UNCHANGED in set(gpu_race.FIELD) & set(gpu_race.QUICK_FIELD)
    done = run_race("--contenders", gpu_race.UNCHANGED)
    assert done.returncode == 0, done.stderr
    assert "rotated2" in done.stderr.replace(gpu_race.UNCHANGED, "")  # what was taken over
    ddp, unchanged = (list(map(float, cells[2::3])) for cells in read_rows(done.stdout).values())
    assert unchanged != ddp
    assert unchanged == pytest.approx(ddp, abs=0.05)
    assert max(unchanged) < 5.4


@pytest.mark.wide
def test_a_contender_that_does_not_end_costs_only_its_row():
    done = run_race("--contenders", "allreduce", "--timeout=0.1")
    assert done.returncode == 1
    assert done.stderr.count("has not ended within --timeout") == 2
    assert [cells[0] for cells in read_rows(done.stdout).values()] == ["failed"] * 2


def time_contenders(rank, folder, simulated=None):
    with patch.object(sys, "path", [folder, *sys.path]), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        import gpu_race

        settings = gpu_race.Settings("cpu", "0.1M", batch=2, length=16, steps=8)
        if simulated is None:
            names, cpu = ["DDP", *gpu_race.FIELD], torch.device("cpu")
            return [gpu_race.time_contender(name, "straggler", settings, cpu) for name in names]
        with (
            simulate_cuda(),
            patch.object(torch.cuda, "get_device_capability", lambda device: (7, 5)),
        ):
            return gpu_race.time_contender(simulated, "straggler", settings, torch.device("cuda:1"))


@pytest.mark.wide
def test_each_contender_learns_and_a_simulated_gpu_has_the_loss_of_the_cpu(gpu_race):
    pool = RankPool(2)
    try:
        on_gpu, _ = pool.run(time_contenders, str(SCRIPT.parent), "allreduce, balance")
        records, _ = pool.run(time_contenders, str(SCRIPT.parent))
        unchanged, _ = pool.run(time_contenders, str(SCRIPT.parent), gpu_race.UNCHANGED)
    finally:
        pool.close()
    assert all(one["step_s"] > 0 and one["loss"] < 5.4 for one in records), records
    assert on_gpu["loss"] == pytest.approx(records[0]["loss"], abs=1e-4)
    assert unchanged["loss"] == pytest.approx(records[-1]["loss"], abs=0.01)
