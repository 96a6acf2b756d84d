"""Which writes of a script ``advise`` and ``calibrate`` let through."""

import subprocess
import sys

import pytest

from offbeat.core import system

# An audit hook cannot be removed, so it needs a process of its own.
PROGRAM = """
import os, shutil, subprocess, sys, torch
from pathlib import Path
from offbeat.runtime.launch.write_guard import WriteGuard

def refuse(path):
    raise PermissionError

def run(command):
    if subprocess.run(command, shell=True).returncode:
        raise PermissionError

root = Path(sys.argv[1])
own, other, scratch = root / "own", root / "other", root / "scratch"
kept = [other / "last.pt", scratch / "run/last.pt", root / "home/.cache/run/last.pt"]
os.environ |= {"HOME": str(root / "home"), "HF_HOME": str(scratch), "DATA_CACHE": str(root / "new")}
for path in *kept, own / "old", scratch / "hub/models--a--b/refs/main":
    path.parent.mkdir(parents=True)
    path.write_text("real")
(own / "link").symlink_to(other)
os.chdir(own)
guard = WriteGuard([], own, refuse)
guard.install()
sys.addaudithook(guard.on_event)
for line in sys.argv[2:]:
    try:
        exec(line)
        print("allowed")
    except PermissionError:
        print("refused")
assert os.listdir(other) == ["last.pt"] and [path.read_text() for path in kept] == 3 * ["real"]
"""
CASES = {
    "torch.save(1, 'new.pt')": "allowed",
    "open(other / 'last.pt').read()": "allowed",
    "open(os.devnull, 'w')": "allowed",
    "open(root / 'home/.cache/download', 'w')": "allowed",
    "os.makedirs('a/b'); shutil.rmtree('a')": "allowed",
    "os.mkdir(root / 'outputs')": "allowed",
    "open(scratch / 'part', 'w'); os.rename(scratch / 'part', scratch / 'run/data')": "allowed",
    "open(scratch / 'hub/models--a--b/refs/main', 'w')": "allowed",
    "import tempfile; tempfile.NamedTemporaryFile(dir=scratch).close()": "allowed",
    "open(root / 'outputs/log', 'w')": "refused",
    "torch.save(1, other / 'last.pt')": "refused",
    "torch.save(1, f='../other/last.pt')": "refused",
    "torch.save(1, root / 'home/.cache/last.pt')": "refused",
    "open('link/last.pt', 'a')": "refused",
    "os.replace('new.pt', other / 'last.pt')": "refused",
    "shutil.copy('new.pt', other)": "refused",
    "(other / 'last.pt').unlink()": "refused",
    "os.unlink('last.pt', dir_fd=os.open(other, os.O_RDONLY))": "refused",
    "shutil.rmtree(other, ignore_errors=True)": "refused",
    "open(kept[1], 'wb')": "refused",
    "kept[1].unlink()": "refused",
    "os.replace(scratch / 'run/data', kept[1])": "refused",
    "shutil.rmtree(kept[2].parent)": "refused",
}
SUBPROCESSES = {
    "run('echo 1 > made; rm old')": "allowed",
    "run('echo 1 > $DATA_CACHE/download')": "allowed",
    "run(f'rm {kept[0]}')": "refused",
    "run(f'echo 1 >> {kept[1]}')": "refused",
    "os.system(f'rm -r {kept[2].parent}')": "allowed",  # the call, and not the removal
    "open(root / 'home/.cache/after-a-subprocess', 'w')": "allowed",
}
HAS_LANDLOCK = pytest.mark.skipif(not system.can_restrict_writes(), reason="needs Landlock")


@pytest.mark.wide
@pytest.mark.parametrize("cases", [CASES, pytest.param(SUBPROCESSES, marks=HAS_LANDLOCK)])
def test_no_file_that_it_has_found_can_be_changed(tmp_path, cases):
    command = [sys.executable, "-c", PROGRAM, str(tmp_path), *cases]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert dict(zip(cases, done.stdout.split(), strict=True)) == cases
