"""Memory limits, read from folders that are laid out as Slurm's and Docker's control groups are."""

import os
import subprocess
import sys
from types import SimpleNamespace

import psutil
import pytest

from offbeat.core import limits, system
from offbeat.core.errors import ConfigError

GB = 2**30
NO_LIMIT = {1: 9223372036854771712, 2: "max"}
JOBS = {1: "slurm/uid_1000/job_7", 2: "system.slice/slurmstepd.scope/job_7"}


class Cgroups:
    def __init__(self, folder, version):
        self.folder, self.version, self.top = folder, version, folder / "cgroup fs"

    def enter(self, path, root="/"):
        """Put the process into a group, and mount the tree from ``root`` on."""
        top = str(self.top).replace(" ", r"\040")
        kind = "cgroup cgroup rw,memory" if self.version == 1 else "cgroup2 cgroup2 rw"
        own = f"4:memory:{path}\n3:cpu,cpuacct:/\n0::/" if self.version == 1 else f"0::{path}"
        (self.folder / "cgroup").write_text(own)
        (self.folder / "mountinfo").write_text(
            "22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n"
            f"40 36 0:36 {root} {top} rw,relatime shared:9 - {kind}\n"
        )

    def add(self, path, limit=None, used=0, cached=0, stat=""):
        folder = self.top / path
        folder.mkdir(parents=True, exist_ok=True)
        names = ("limit_in_bytes", "usage_in_bytes") if self.version == 1 else ("max", "current")
        for name, value in zip(names, (limit or NO_LIMIT[self.version], used), strict=True):
            (folder / f"memory.{name}").write_text(f"{value}\n")
        for key in ("active_file", "inactive_file"):
            stat += f"{key} 0\ntotal_" * (self.version == 1) + f"{key} {cached // 2}\n"
        (folder / "memory.stat").write_text(stat)


@pytest.fixture(params=[1, 2])
def cgroups(request, tmp_path, monkeypatch):
    monkeypatch.setattr(system, "OWN_CGROUPS", tmp_path / "cgroup")
    monkeypatch.setattr(system, "MOUNTS", tmp_path / "mountinfo")
    machine = SimpleNamespace(total=512 * GB, available=500 * GB)
    monkeypatch.setattr(psutil, "virtual_memory", lambda: machine)
    monkeypatch.setattr(psutil, "swap_memory", lambda: SimpleNamespace(total=0))
    for name in [name for name in os.environ if name.startswith("SLURM_")]:
        monkeypatch.delenv(name)
    return Cgroups(tmp_path, request.param)


def test_the_group_with_the_least_room_decides_and_cached_files_are_free(cgroups):
    job = JOBS[cgroups.version]
    cgroups.enter(f"/{job}/step_0/task_0")
    cgroups.add("", used=100 * GB)
    cgroups.add(job, 32 * GB, used=31 * GB, cached=4 * GB)  # another step uses most of it
    cgroups.add(f"{job}/step_0", 16 * GB, used=2 * GB)
    cgroups.add(f"{job}/step_0/task_0", used=1 * GB)
    assert limits.find_memory_limit() == 16 * GB
    assert system.find_free_memory() == 5 * GB


@pytest.mark.parametrize(
    ("path", "root"), [("/", "/"), ("/docker/f00", "/docker/f00"), ("/../other", "/"), ("/a", "/b")]
)
def test_a_container_has_its_limit_at_the_top(cgroups, path, root):
    cgroups.enter(path, root)
    cgroups.add("", 8 * GB, used=9 * GB)
    cgroups.add("docker/f00", 1 * GB)
    assert system.read_container_memory_limits() == [8 * GB]
    assert system.find_free_memory() == 0


@pytest.mark.parametrize("cgroups", [1], indirect=True)
def test_the_limit_of_a_hidden_ancestor_counts(cgroups):
    cgroups.enter("/")
    cgroups.add("", used=GB, stat=f"hierarchical_memory_limit {4 * GB}\n")
    assert system.find_free_memory() == 3 * GB


def test_without_groups_or_limits_the_machine_decides(cgroups, monkeypatch):
    monkeypatch.setenv("SLURM_MEM_PER_NODE", "0")  # which grants all
    monkeypatch.setenv("SLURM_MEM_PER_CPU", "much")
    assert system.find_free_memory() == 500 * GB
    cgroups.enter("/user.slice")
    cgroups.add("user.slice", used=GB)
    assert system.read_container_memory_limits() == []


@pytest.mark.parametrize(
    "variables",
    [
        {"MEM_PER_NODE": 65536},
        {"MEM_PER_CPU": 4096, "CPUS_ON_NODE": 16},
        {"MEM_PER_GPU": 32768, "GPUS_ON_NODE": 2, "CPUS_ON_NODE": 16},
    ],
)
def test_slurms_variables_count_unless_a_group_enforces_them(cgroups, monkeypatch, variables):
    for name, value in (variables | {"JOB_ID": 7}).items():
        monkeypatch.setenv(f"SLURM_{name}", str(value))
    job = JOBS[cgroups.version]
    cgroups.enter(f"/{job}")
    cgroups.add(job.partition("/")[0], 480 * GB)  # of all jobs together
    assert limits.find_memory_limit() == 64 * GB
    assert (
        32 * GB < system.find_free_memory() < 64 * GB - psutil.Process().memory_full_info().uss / 2
    )
    with pytest.raises(ConfigError, match="Slurm's --mem"):
        limits.check_memory("fleet.workers", "the workers", 65 * GB)
    cgroups.add(job, 80 * GB)
    assert system.find_free_memory() == 80 * GB


def test_memory_that_forked_workers_share_counts_once():
    script = """
import os
from offbeat.core import system
table = b"x" * 2**27
before = system._measure_slurm_step()
reader, writer = os.pipe()
for _ in range(4):
    if not os.fork():
        os.close(writer)
        os.read(reader, 1)
        os._exit(0)
print(system._measure_slurm_step() - before)
"""
    assert int(subprocess.check_output([sys.executable, "-c", script])) < 2**26
